package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/shard/liveness"
)

// Nodes promise each other support, and record when they last heard from each other. The protocol is in package
// shard/liveness. This file gives it a clock, the disk, the network and the peers.

// support is the Monitor of this life, with the list of its peers.
type support struct {
	*liveness.Monitor
	m    *member
	wake chan struct{} // capacity 1: the peers may have changed
}

// newSupport makes the Monitor. The store syncs what it may promise before it promises anything. It also keeps the
// promises of earlier lives (V7), with leases or without.
func newSupport(m *member) (*support, error) {
	n, s := m.n, &m.n.cfg.Settings
	promise := s.LeaseSupport
	if s.NoLeases {
		promise = 0
	}
	recorded, err := n.eng.RaisePromise(promise)
	if err != nil {
		return nil, fmt.Errorf("raise lease promise: %w", err)
	}
	monitor := liveness.New(liveness.Config{
		Store: m.self, Incarnation: m.incarnation, Promise: promise, MaxPromise: maxPromise(promise), Recorded: recorded, Margin: s.ClockMargin,
		Clock: m.clock, Healthy: func() bool { return n.eng.SyncAge() <= syncLimit },
		Send:      func(to base.StoreID, payload []byte) { m.transport.SendLiveness(to, payload) },
		Unreached: m.reachability.cannotReach, Disk: m.diskForPeers, OnDisk: func(s base.StoreID, level uint8) { m.store.OnDisk(s, level) },
		WriteRate:   func() uint64 { return writeRateForPeers(m.gate, m.store) },
		OnWriteRate: func(s base.StoreID, rate uint64) { m.store.OnWriteRate(s, rate) },
		// The store is made after the Monitor, and before either runs.
		OnLapse:    func(s base.StoreID, epoch uint64) { m.store.OnLapse(s, epoch) },
		OnSupport:  func(s base.StoreID, epoch uint64, fresh bool) { m.store.OnSupport(s, epoch, fresh) },
		OnReleased: func(s base.StoreID, gs []liveness.Group) { m.store.OnReleased(s, gs) },
		Leads:      func(g liveness.Group) bool { return m.store.Leads(g) },
		Follows:    func(s base.StoreID) []liveness.Group { return m.store.Follows(s) },
		Logger:     m.log, Registerer: n.reg,
	})
	return &support{Monitor: monitor, m: m, wake: make(chan struct{}, 1)}, nil
}

// maxPromise is how long support may last where it lapses again and again: four times as long, up to some seconds.
func maxPromise(promise time.Duration) time.Duration {
	return max(promise, min(4*promise, 5*time.Second))
}

// The loop looks up every second which stores share a shard with this one. It also does so soon after a local replica has
// learned of a leader, because that leader wants a promise.
const (
	peersPoll = time.Second
	peersGap  = 100 * time.Millisecond
)

// run keeps the Monitor's list of peers.
func (su *support) run(ctx context.Context) {
	t := time.NewTimer(0)
	defer t.Stop()
	for ; ; su.recordPromises() {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		case <-su.wake:
			pause(ctx, peersGap) // many shards elect at the same time
		}
		su.SetPeers(su.m.store.PeerStores())
		t.Reset(clock.UntilAligned(peersPoll))
	}
}

// recordPromises syncs what this store may promise before it promises it.
func (su *support) recordPromises() {
	if err := su.KeepRecord(su.m.n.eng); err != nil {
		su.m.log.Warn("cannot record for how long this store promises support", "err", err)
	}
}

// wakePeers has the list of peers looked up soon. It never blocks.
func (su *support) wakePeers() { poke(su.wake) }

// A node may be connected to others while nobody can open a new connection to it, because of a firewall, a wrong
// --advertise or a hanging listener. The stores then go on supporting each other, and clients wait for leaders that they
// cannot reach. Each node therefore opens a connection to its peers now and then. With the heartbeats of store liveness
// it tells a peer that it could not connect. A node that most of its peers cannot reach leads no shards and says so.
//
// Where it never could be reached no beat tells it that: then peers answer it, and nothing of theirs arrives.

const (
	// reachPoll is the time between two tries of all peers.
	reachPoll = 2 * time.Second
	// reachTimeout bounds a try: a firewall that drops answers nothing.
	reachTimeout = time.Second
	// reachMisses is how many tries in a row have to fail.
	reachMisses = 2
)

// reachability records which new connections succeed, from this node and to it.
type reachability struct {
	m         *member
	misses    map[base.StoreID]missed                 // the loop's
	unreached atomic.Pointer[map[base.StoreID]missed] // those with reachMisses tries; replaced, never changed
	// oneWay has the peers that answer calls while no heartbeats arrive from them, and for how many tries in a row. It is
	// nil before the first try.
	oneWay atomic.Pointer[map[base.StoreID]int] // replaced, never changed
	cutOff atomic.Pointer[string]               // who cannot reach this node, nil: most can
}

// missed describes the tries of a peer that have failed in a row.
type missed struct {
	tries       int
	since       time.Duration // end of the first one
	incarnation uint64        // of the peer, as known before each of them
	// alive says that the peer was heard between two of the tries. Otherwise it may have been down or cut off, and its
	// address is not to blame.
	alive bool
}

// add counts a try that has failed. p is what was known of the peer when the try began.
func (m missed) add(p liveness.Peer, began, ended time.Duration) missed {
	if m.tries == 0 || m.incarnation != p.Incarnation {
		return missed{tries: 1, since: ended, incarnation: p.Incarnation}
	}
	m.tries++
	m.alive = p.Incarnation != 0 && began-p.Heard > m.since
	return m
}

// blames reports whether the tries show that this incarnation of the peer cannot be reached.
func (m missed) blames(incarnation uint64) bool { return m.alive && m.incarnation == incarnation }

// cannotReach is liveness.Config.Unreached. A member of the first release does not understand that message, so it is not
// sent then.
func (rc *reachability) cannotReach(s base.StoreID, incarnation uint64) bool {
	u := rc.unreached.Load()
	if u == nil || !rc.m.gate.Allows(clusterversion.V2) {
		return false
	}
	return (*u)[s].blames(incarnation)
}

// run connects to the peers, and acts on what they say about this node.
func (rc *reachability) run(ctx context.Context) {
	every := min(reachPoll, 2*rc.m.n.cfg.Settings.ReportInterval)
	for ctx.Err() == nil {
		failed := rc.connect(ctx)
		rc.apply()
		if failed { // a second try soon
			pause(ctx, every/4)
			continue
		}
		pause(ctx, clock.UntilAligned(every))
	}
}

// connect opens a connection to each peer. It reports whether a peer that could be reached so far has failed for the
// first time.
func (rc *reachability) connect(ctx context.Context) (again bool) {
	peers := rc.m.store.PeerStores()
	heard := rc.heardPeers()
	began, known := rc.m.clock.Boot(), make(map[base.StoreID]liveness.Peer, len(peers))
	for _, p := range rc.m.liveness.Status(began) {
		known[p.Store] = p
	}
	errs := make([]error, len(peers))
	mute := make([]bool, len(peers))
	var wg sync.WaitGroup
	for i, s := range peers {
		addr, ok := rc.m.addresses.Addr(s)
		if !ok {
			continue
		}
		wg.Go(func() {
			errs[i] = dialOnce(ctx, rc.m.n.cfg.Dial, addr)
			mute[i] = errs[i] == nil && heard != nil && !heard[s] && rc.answersWithoutBeingHeard(ctx, s, addr)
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
			again = again || oneWay[s] < reachMisses
		}
		if errs[i] == nil || ownFault(errs[i]) {
			continue
		}
		misses[s] = rc.misses[s].add(known[s], began, rc.m.clock.Boot())
		if misses[s].tries >= reachMisses {
			next[s] = misses[s]
		}
		again = again || misses[s].tries < reachMisses
	}
	rc.misses = misses
	rc.unreached.Store(&next)
	rc.oneWay.Store(&oneWay)
	return again
}

// heardPeers returns the stores whose heartbeats arrive, and this one. It returns nil without store liveness, because no
// heartbeats are sent then.
func (rc *reachability) heardPeers() map[base.StoreID]bool {
	m := rc.m
	if m.liveness.Promise() == 0 {
		return nil
	}
	out := map[base.StoreID]bool{m.self: true}
	for _, p := range m.liveness.Status(m.clock.Boot()) {
		out[p.Store] = p.Heard >= 0 && p.Heard <= 4*m.liveness.Interval()
	}
	return out
}

// answersWithoutBeingHeard reports whether a silent peer answers calls, but has no connection to this node. A peer that
// keeps out on purpose (see copyDetector) does not count.
func (rc *reachability) answersWithoutBeingHeard(ctx context.Context, s base.StoreID, addr string) bool {
	m := rc.m
	if _, process := m.transport.Pings(s); process != 0 || !m.n.copies.hasMet(s) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, reachTimeout)
	defer cancel()
	st, err := m.n.conns.NodeStatus(ctx, addr)
	return err == nil && st.GetClusterId() == m.cluster.String() && base.StoreID(st.GetNodeId()) == s
}

// dialOnce opens a connection and closes it. A nil dial means TCP.
func dialOnce(ctx context.Context, dial func(context.Context, string) (net.Conn, error), addr string) (err error) {
	ctx, cancel := context.WithTimeout(ctx, reachTimeout)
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

// ownFault reports whether a connection failed for want of something here, which says nothing about the peer.
func ownFault(err error) bool {
	for _, e := range []error{syscall.EMFILE, syscall.ENFILE, syscall.ENOBUFS, syscall.ENOMEM, syscall.EADDRNOTAVAIL} {
		if errors.Is(err, e) {
			return true
		}
	}
	return false
}

// apply gives all leaderships away while most of the live peers cannot connect to this node.
func (rc *reachability) apply() {
	m := rc.m
	var who []string
	live := 0
	oneWay := rc.oneWay.Load()
	for _, p := range m.liveness.Status(m.clock.Boot()) {
		heard := p.Heard >= 0 && p.Heard <= 4*m.liveness.Interval() // else its last heartbeat is old
		mute := !heard && oneWay != nil && (*oneWay)[p.Store] >= reachMisses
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
			m.log.Info("other nodes can open connections to this one again")
			m.store.PauseLeading(m.drained.Load() || m.n.leaving.Load())
			m.reporter.sendNow()
		}
		return
	}
	slices.Sort(who)
	text := strings.Join(who, " and ")
	if old != nil && *old == text {
		return
	}
	rc.cutOff.Store(&text)
	m.log.Warn("other nodes cannot open connections to this one: it leads no shards", "nodes", text, "addr", m.n.addr)
	m.store.PauseLeading(true)
	m.reporter.sendNow()
}

// check returns an error with the peers that cannot connect to this node, if they are most of them.
func (rc *reachability) check() error {
	if who := rc.cutOff.Load(); who != nil {
		return fmt.Errorf("%s cannot reach this node at %s, the address that it gives out, and neither can clients, it seems: "+
			"it leads no shards; look at --advertise, and at the firewall", *who, rc.m.n.addr)
	}
	return nil
}
