package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard/liveness"
)

const (
	probeInterval = 2 * time.Second // between two rounds of probes, at most
	probeFailures = 2               // consecutive failures after which a peer counts as unreachable
)

// peerLister is the part of shard.Store that Reachability and Liveness use.
type peerLister interface {
	PeerStores() []base.StoreID
}

// pingCounter is the part of transport.Transport that Reachability uses.
type pingCounter interface {
	Pings(s base.StoreID) (n, process uint64)
}

// ReachabilityConfig holds the dependencies of [Reachability].
type ReachabilityConfig struct {
	Peers     *cluster.Peers
	Store     peerLister
	Transport pingCounter
	Liveness  *Liveness // tells the peers about the failed probes
	Rollback  *RollbackDetector
	Dial      func(ctx context.Context, addr string) (net.Conn, error) // nil means TCP

	ReportInterval time.Duration
	OnChange       func() // called when CutOff has changed

	Clock  clock.Clock
	Logger *slog.Logger
}

// Reachability detects that a node accepts no new connections, because of a firewall, a wrong --advertise or a hanging listener.
// Existing connections hide that: the nodes keep supporting each other's leases while clients wait for leaders that they cannot
// reach.
//
// Each node therefore probes its peers with a new connection, and reports failures to them in its liveness heartbeats. A node
// that was never reachable receives no heartbeats at all. It notices instead that its peers respond to RPCs but send nothing.
// A node that most of its peers cannot reach gives up its leaderships and fails a health check.
//
// Reachability also probes the other links on which requests have failed (see cluster.Peers.ProbeFailing). No heartbeats pass there,
// so those probes only feed ReachesOthers.
type Reachability struct {
	cfg    ReachabilityConfig
	misses map[base.StoreID]missed // owned by Run

	// Run replaces these values and never modifies them. oneWay is nil before the first round.
	oneWay atomic.Pointer[map[base.StoreID]int] // the peers that respond but send nothing, with the number of rounds
	cutOff atomic.Pointer[string]               // names the peers that cannot reach this node; nil if most peers can

	requestsFail atomic.Bool // a link on which requests have failed has also failed its last probe
}

// NewReachability returns the Reachability of a node. Probing starts with Run.
func NewReachability(cfg ReachabilityConfig) *Reachability { return &Reachability{cfg: cfg} }

// CutOff reports whether most peers cannot connect to this node.
func (rc *Reachability) CutOff() bool { return rc.cutOff.Load() != nil }

// ReachesOthers reports whether this node can connect to all its peers, and to the nodes that its requests need. known is false
// before the first round of probes.
func (rc *Reachability) ReachesOthers() (ok, known bool) {
	u := rc.cfg.Liveness.unreached.Load()
	return u != nil && len(*u) == 0 && !rc.requestsFail.Load(), u != nil
}

// LivePeers reports for this node and its peers whether they show signs of life. It returns nil if that is unknown.
func (rc *Reachability) LivePeers() map[base.StoreID]bool {
	live, oneWay := rc.heardPeers(), rc.oneWay.Load()
	if live == nil || oneWay == nil {
		return nil
	}
	for s := range *oneWay {
		live[s] = true
	}
	return live
}

// Contacts returns the nodes that share a shard with this node, except for those whose support has run out. Without leases it
// returns all of them, and the leaders, which are then always awake, notice a silent follower themselves.
func (rc *Reachability) Contacts() map[base.StoreID]cluster.Contact {
	out := make(map[base.StoreID]cluster.Contact)
	for _, s := range rc.cfg.Store.PeerStores() {
		out[s] = cluster.Contact{Incarnation: rc.cfg.Peers.Book.Incarnation(s)}
	}
	for _, p := range rc.cfg.Liveness.Status(rc.cfg.Clock.Boot()) {
		switch c, ok := out[p.Store]; {
		case !ok || c.Incarnation != p.Incarnation:
		case p.HeldEpoch == 0 && rc.cfg.Liveness.Held(p.Store) != nil:
			delete(out, p.Store)
		default:
			out[p.Store] = cluster.Contact{Incarnation: c.Incarnation, Epoch: p.HeldEpoch}
		}
	}
	return out
}

// missed describes consecutive failed probes of a peer.
type missed struct {
	probes      int
	since       time.Duration // when the first probe ended
	incarnation uint64        // of the peer, as known before each probe
	// alive says that a heartbeat of the peer arrived between two probes. Otherwise the peer may have been down or partitioned,
	// and the failures say nothing about its address.
	alive bool
}

// add counts a failed probe. p is the state of the peer when the probe began.
func (m missed) add(p liveness.Peer, began, ended time.Duration) missed {
	if m.probes == 0 || m.incarnation != p.Incarnation {
		return missed{probes: 1, since: ended, incarnation: p.Incarnation}
	}
	m.probes++
	m.alive = p.Incarnation != 0 && began-p.Heard > m.since
	return m
}

// blames reports whether the probes show that this incarnation of the peer runs but is unreachable.
func (m missed) blames(incarnation uint64) bool { return m.alive && m.incarnation == incarnation }

// Run probes the peers and acts on their reports about this node, until ctx ends.
func (rc *Reachability) Run(ctx context.Context) {
	every := min(probeInterval, 2*rc.cfg.ReportInterval)
	for ctx.Err() == nil {
		again := rc.connect(ctx)
		rc.apply()
		if again {
			ctxutil.Sleep(ctx, every/4)
		} else {
			ctxutil.Sleep(ctx, clock.UntilAligned(every))
		}
	}
}

// connect probes each peer once. It reports whether a peer has failed for the first time, so that a second probe should follow soon.
func (rc *Reachability) connect(ctx context.Context) (again bool) {
	peers := rc.cfg.Store.PeerStores()
	heard := rc.heardPeers()
	began, known := rc.cfg.Clock.Boot(), make(map[base.StoreID]liveness.Peer, len(peers))
	for _, p := range rc.cfg.Liveness.Status(began) {
		known[p.Store] = p
	}
	errs := make([]error, len(peers))
	mute := make([]bool, len(peers))
	var wg sync.WaitGroup
	wg.Go(func() { rc.requestsFail.Store(len(rc.cfg.Peers.ProbeFailing(ctx)) > 0) })
	for i, s := range peers {
		addr, ok := rc.cfg.Peers.Book.Addr(s)
		if !ok {
			continue
		}
		wg.Go(func() {
			errs[i] = dialOnce(ctx, rc.cfg.Dial, addr)
			mute[i] = errs[i] == nil && heard != nil && !heard[s] && rc.respondsWithoutBeingHeard(ctx, s, addr)
		})
	}
	wg.Wait()
	if ctx.Err() != nil {
		return false
	}
	next := make(map[base.StoreID]missed)
	misses := make(map[base.StoreID]missed)
	oneWay := make(map[base.StoreID]int)
	old := rc.oneWay.Load()
	for i, s := range peers {
		if mute[i] {
			oneWay[s] = 1
			if old != nil {
				oneWay[s] += (*old)[s]
			}
			again = again || oneWay[s] < probeFailures
		}
		if errs[i] == nil || ownFault(errs[i]) {
			continue
		}
		misses[s] = rc.misses[s].add(known[s], began, rc.cfg.Clock.Boot())
		if misses[s].probes >= probeFailures {
			next[s] = misses[s]
		}
		again = again || misses[s].probes < probeFailures
	}
	rc.misses = misses
	rc.cfg.Liveness.unreached.Store(&next)
	rc.oneWay.Store(&oneWay)
	return again
}

// heardPeers reports for each peer whether its heartbeats arrive, and includes this node. It returns nil if store liveness is off.
func (rc *Reachability) heardPeers() map[base.StoreID]bool {
	if rc.cfg.Liveness.Promise() == 0 {
		return nil
	}
	out := map[base.StoreID]bool{rc.cfg.Peers.Self.Store: true}
	for _, p := range rc.cfg.Liveness.Status(rc.cfg.Clock.Boot()) {
		out[p.Store] = p.Heard >= 0 && p.Heard <= 4*rc.cfg.Liveness.Interval()
	}
	return out
}

// respondsWithoutBeingHeard reports whether a silent peer responds to RPCs but has no connection to this node. A peer that has not
// passed the rollback check is silent on purpose and does not count.
func (rc *Reachability) respondsWithoutBeingHeard(ctx context.Context, s base.StoreID, addr string) bool {
	if _, process := rc.cfg.Transport.Pings(s); process != 0 || !rc.cfg.Rollback.isVerified(s) {
		return false
	}
	return rc.cfg.Peers.Responds(ctx, cluster.NodeAddr{ID: s, Addr: addr})
}

// dialOnce opens a connection and closes it. A nil dial means TCP.
func dialOnce(ctx context.Context, dial func(context.Context, string) (net.Conn, error), addr string) (err error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.ProbeTimeout)
	defer cancel()
	var c net.Conn
	if dial != nil {
		c, err = dial(ctx, addr)
	} else {
		c, err = new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
	if err != nil {
		return err
	}
	return c.Close()
}

// ownFault reports whether a connection failed because this machine ran out of a resource, which says nothing about the peer.
func ownFault(err error) bool {
	shortages := []error{syscall.EMFILE, syscall.ENFILE, syscall.ENOBUFS, syscall.ENOMEM, syscall.EADDRNOTAVAIL}
	return slices.ContainsFunc(shortages, func(e error) bool { return errors.Is(err, e) })
}

// apply gives up all leaderships while most of the live peers cannot connect to this node.
func (rc *Reachability) apply() {
	var who []string
	live := 0
	oneWay := rc.oneWay.Load()
	for _, p := range rc.cfg.Liveness.Status(rc.cfg.Clock.Boot()) {
		heard := p.Heard >= 0 && p.Heard <= 4*rc.cfg.Liveness.Interval()
		mute := !heard && oneWay != nil && (*oneWay)[p.Store] >= probeFailures
		if !p.Listed || !heard && !mute {
			continue
		}
		if live++; mute || p.Unreached {
			who = append(who, p.Store.String())
		}
	}
	old := rc.cutOff.Load()
	if 2*len(who) <= live {
		if old != nil {
			rc.cutOff.Store(nil)
			if live > 0 {
				rc.cfg.Logger.Info("other nodes can open connections to this node again")
			} else {
				// Only peers report failed probes. If the verdict stayed, the node would get no replicas, and so no peers, for ever.
				rc.cfg.Logger.Warn("no peer is left to say whether other nodes can open connections to this node")
			}
			rc.cfg.OnChange()
		}
		return
	}
	slices.Sort(who)
	text := strings.Join(who, " and ")
	if old != nil && *old == text {
		return
	}
	rc.cutOff.Store(&text)
	rc.cfg.Logger.Warn("other nodes cannot open connections to this node, so it gives up its leaderships",
		"nodes", text, "addr", rc.cfg.Peers.Self.Addr)
	rc.cfg.OnChange()
}

// Check fails if most peers cannot connect to this node. The error names those peers.
func (rc *Reachability) Check() error {
	if who := rc.cutOff.Load(); who != nil {
		return fmt.Errorf("%s cannot reach this node at its advertised address %s, and clients probably cannot either, "+
			"so the node leads no shards: check --advertise and the firewall", *who, rc.cfg.Peers.Self.Addr)
	}
	return nil
}
