package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/transport"
)

// addressBook has the addresses of the other stores, and the highest incarnation seen of each. It begins with what the
// ident has, and writes every change to the ident. After a restart of all nodes they therefore find each other. It
// implements transport.Peers.
type addressBook struct {
	eng *engine.Engine
	log *slog.Logger
	met atomic.Bool // another node has answered, or has come, in this life

	mu struct {
		sync.Mutex
		peers  map[base.StoreID]engine.PeerRecord
		fenced map[base.StoreID]bool // gone for good; see refreshFences
	}
}

func newAddressBook(eng *engine.Engine, log *slog.Logger, id engine.Ident) *addressBook {
	b := &addressBook{eng: eng, log: log}
	b.mu.peers = make(map[base.StoreID]engine.PeerRecord)
	for _, p := range id.Peers {
		b.mu.peers[p.Store] = p
	}
	b.refreshFences()
	return b
}

// Addr implements transport.Peers.
func (b *addressBook) Addr(id base.StoreID) (string, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	p, ok := b.mu.peers[id]
	return p.Addr, ok && p.Addr != "" && !b.mu.fenced[id]
}

// Hello implements transport.Peers. It syncs the incarnation before the connection is accepted. An older life of that
// store is therefore never accepted afterwards.
func (b *addressBook) Hello(id base.StoreID, addr string, incarnation uint64) error {
	if b.isFenced(id) {
		return fmt.Errorf("%s: %w", id, transport.ErrRemoved)
	}
	if err := b.record(engine.PeerRecord{Store: id, Addr: addr, Incarnation: incarnation}); err != nil {
		return err
	}
	b.met.Store(true)
	return nil
}

// learn takes addresses from another node's book for stores that are unknown here. It returns the addresses that
// contradict this book, because it cannot tell which of the two is older.
func (b *addressBook) learn(addrs map[base.StoreID]string) (doubtful []string) {
	for id, addr := range addrs {
		b.mu.Lock()
		p, ok := b.mu.peers[id]
		fenced := b.mu.fenced[id]
		b.mu.Unlock()
		if fenced || addr == "" || ok && p.Addr == addr {
			continue
		}
		if p.Addr != "" {
			doubtful = append(doubtful, addr)
			continue
		}
		p.Store, p.Addr = id, addr
		if err := b.record(p); err != nil {
			b.log.Warn("cannot record address", "node", id.String(), "addr", addr, "err", err)
		}
	}
	return doubtful
}

func (b *addressBook) record(p engine.PeerRecord) error {
	b.mu.Lock()
	old, ok := b.mu.peers[p.Store]
	b.mu.Unlock()
	switch {
	case p.Incarnation < old.Incarnation:
		return fmt.Errorf("%s incarnation %d, seen %d: %w", p.Store, p.Incarnation, old.Incarnation, transport.ErrStale)
	case ok && old == p:
		return nil
	}
	// Not under the lock: this syncs. The engine keeps the highest incarnation of concurrent calls.
	if err := b.eng.RecordPeer(p); err != nil {
		return fmt.Errorf("record %s: %w", p.Store, err)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if p.Incarnation >= b.mu.peers[p.Store].Incarnation {
		b.mu.peers[p.Store] = p
	}
	return nil
}

// all returns every known address by store, but for those of stores that are gone for good.
func (b *addressBook) all() map[base.StoreID]string {
	b.mu.Lock()
	defer b.mu.Unlock()
	out := make(map[base.StoreID]string, len(b.mu.peers))
	for id, p := range b.mu.peers {
		if !b.mu.fenced[id] {
			out[id] = p.Addr
		}
	}
	return out
}

// connPool keeps one connection per address. Connections redial by themselves. A node has one pool for calls and
// operation streams to other nodes, and one for snapshots.
type connPool struct {
	options []grpc.DialOption

	mu     sync.Mutex
	open   map[string]*transport.Conn
	closed bool
}

func newConnPool(options []grpc.DialOption) *connPool {
	return &connPool{options: options, open: make(map[string]*transport.Conn)}
}

// to returns the connection to an address, without waiting for it to be up.
func (c *connPool) to(addr string) (*transport.Conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, fmt.Errorf("connect to %s: the node is stopping", addr)
	}
	if cc, ok := c.open[addr]; ok {
		return cc, nil
	}
	cc, err := grpc.NewClient("passthrough:///"+addr, c.options...)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", addr, err)
	}
	c.open[addr] = transport.NewConn(addr, cc)
	return c.open[addr], nil
}

// redial tells the connection to an address, if there is one, that its node is back.
func (c *connPool) redial(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cc, ok := c.open[addr]; ok {
		cc.Redial()
	}
}

func (c *connPool) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, cc := range c.open {
		cc.Close() // fails only on a second close
	}
	clear(c.open)
}

// Another node may have taken over an address. Every call to another node therefore names the cluster and the node that
// is meant, and any other node refuses it (see transport.Doorman). The refusal also says who is there, which is how a
// node with a new address is found.

// identity says who this node is when others call it. It is zero while the node belongs to no cluster.
func (n *Node) identity() transport.Identity {
	if m := n.member.Load(); m != nil {
		return transport.Identity{Cluster: m.cluster, Node: m.self, Incarnation: m.incarnation}
	}
	if !isClosed(n.identSet) {
		return transport.Identity{}
	}
	id, _ := n.eng.Ident()
	return transport.Identity{Cluster: id.Cluster, Node: id.Store, Incarnation: id.Incarnation}
}

// peers is how a member calls the other nodes of its cluster, and finds those that have moved.
type peers struct {
	m       *member
	caller  *transport.Caller // names the cluster to them
	looking sync.Map          // addresses at which it is asked who is there
}

func newPeers(m *member) *peers {
	p := &peers{m: m}
	p.caller = transport.NewCaller(m.cluster, p.misdirected)
	return p
}

// to returns the way to a node of this cluster; id 0 is whichever is at the address.
func (ps *peers) to(p nodeAddr) (grpc.ClientConnInterface, error) {
	cc, err := ps.m.n.conns.to(p.addr)
	if err != nil {
		return nil, err
	}
	return ps.caller.To(cc, p.id), nil
}

// ids returns the nodes in the address book.
func (ps *peers) ids() []base.StoreID { return slices.Collect(maps.Keys(ps.m.addresses.all())) }

// dial returns the connection to a node in the address book.
func (ps *peers) dial(id base.StoreID) (grpc.ClientConnInterface, error) {
	addr, ok := ps.m.addresses.Addr(id)
	if !ok {
		return nil, fmt.Errorf("address of %s is unknown", id)
	}
	return ps.to(nodeAddr{id, addr})
}

// internal returns the client of another node's InternalService.
func (ps *peers) internal(id base.StoreID) (pb.InternalServiceClient, error) {
	addr, ok := ps.m.addresses.Addr(id)
	if !ok {
		return nil, fmt.Errorf("address of %s is unknown", id)
	}
	return ps.internalAt(nodeAddr{id, addr})
}

func (ps *peers) internalAt(p nodeAddr) (pb.InternalServiceClient, error) {
	cc, err := ps.to(p)
	if err != nil {
		return nil, err
	}
	return pb.NewInternalServiceClient(cc), nil
}

// internalOf returns the InternalService of any node, this one included.
func (ps *peers) internalOf(at base.StoreID) (pb.InternalServiceClient, error) {
	m := ps.m
	if at == m.self {
		return ps.internalAt(nodeAddr{m.self, m.n.addr})
	}
	return ps.internal(at)
}

// openStream opens a batched stream of operations to another node, for the router.
func (ps *peers) openStream(ctx context.Context, to base.StoreID) (router.FrameStream, error) {
	addr, ok := ps.m.addresses.Addr(to)
	if !ok {
		return nil, fmt.Errorf("address of %s is unknown", to)
	}
	cc, err := ps.m.n.conns.to(addr)
	if err != nil {
		return nil, err
	}
	if cc.GetState() == connectivity.TransientFailure {
		cc.ResetConnectBackoff() // for the try after this one: the Mux has its own pace
	}
	return transport.OpenBatch(ctx, ps.caller.To(cc, to), transport.ClassNode)
}

// dialSnapshots returns the connection for snapshots to a node. It is a connection of its own, so that bulk data delays
// nothing else (L1).
func (ps *peers) dialSnapshots(id base.StoreID) (grpc.ClientConnInterface, error) {
	addr, ok := ps.m.addresses.Addr(id)
	if !ok {
		return nil, fmt.Errorf("address of %s is unknown", id)
	}
	cc, err := ps.m.n.bulk.to(addr)
	if err != nil {
		return nil, err
	}
	return ps.caller.To(cc, id), nil
}

// whyNoNewConnection opens a connection to a peer and closes it again. It returns why that fails, or "". An open connection
// proves nothing about the next one: it outlives a change of certificates, of a firewall and of DNS.
func (ps *peers) whyNoNewConnection(ctx context.Context, addr string) string {
	const roundTrips = 3 // TCP, TLS and the call
	ctx, cancel := context.WithTimeout(ctx, roundTrips*probeTimeout)
	defer cancel()
	pool := newConnPool(ps.m.n.conns.options)
	defer pool.close()
	cc, err := pool.to(addr)
	if err != nil {
		return verdict.NoNewConnection + err.Error()
	}
	// A call of InternalService gets one of the connections that the peer keeps for nodes.
	_, err = pb.NewInternalServiceClient(cc).Ping(ctx, &pb.PingRequest{ClusterId: ps.m.cluster[:]})
	s := status.Convert(err)
	if cause := verdict.TLSCause(s.Message()); cause != "" {
		return verdict.NoNewConnection + cause
	}
	if (s.Code() == codes.Unavailable || s.Code() == codes.DeadlineExceeded) && transport.OutcomeIn(err) == "" {
		return verdict.NoNewConnection + s.Message()
	}
	return "" // any answer of the peer will do: it may be starting, or run a release without Ping
}

// connected is called when a node has connected to this one. Calls and snapshots have connections of their own, which
// would go on reporting it as down.
func (ps *peers) connected(addr string) {
	ps.m.n.conns.redial(addr)
	ps.m.n.bulk.redial(addr)
}

// misdirected is called when another node answers than the one that was meant.
func (ps *peers) misdirected(e *transport.MisdirectedError) {
	ps.m.n.metrics.misdirected.WithLabelValues("caller").Inc()
	if e.Got.Cluster == ps.m.cluster {
		ps.identify(e.Addr)
	}
}

// learnAddress keeps the address of another node of this cluster that has answered, as the node itself gives it.
func (ps *peers) learnAddress(st *pb.NodeStatusResponse) {
	if id := base.StoreID(st.NodeId); id != 0 && id != ps.m.self && st.Address != "" {
		ps.m.addresses.relocate(id, st.Incarnation, st.Address)
	}
}

// learnAddresses takes the address book of another node. If it contradicts this node's book, this node asks the store
// itself: right after a change of addresses most books are old.
func (ps *peers) learnAddresses(addrs map[base.StoreID]string) {
	delete(addrs, ps.m.self)
	for _, addr := range ps.m.addresses.learn(addrs) {
		ps.identify(addr)
	}
}

// identify is look for a node that may not be a member yet.
func (n *Node) identify(addr string) {
	if m := n.member.Load(); m != nil && addr != "" && !n.stopping.Load() {
		m.peers.identify(addr)
	}
}

// identify asks who is at an address, and records the answer. Only one question per address is in flight.
func (ps *peers) identify(addr string) {
	m := ps.m
	if _, busy := ps.looking.LoadOrStore(addr, true); busy {
		return
	}
	m.background.Add(func(ctx context.Context) {
		defer ps.looking.Delete(addr)
		if st, err := m.n.askStatus(ctx, addr); err == nil && st.ClusterId == m.cluster.String() {
			ps.learnAddress(st)
		}
	})
}

// relocate records a new address of a node that was found there by chance. It does not believe a life that is older than
// the recorded one. A newer life is recorded only when the node says hello itself.
func (b *addressBook) relocate(id base.StoreID, incarnation uint64, addr string) {
	b.mu.Lock()
	p := b.mu.peers[id]
	fenced := b.mu.fenced[id]
	b.mu.Unlock()
	if fenced || p.Addr == addr || incarnation < p.Incarnation {
		return
	}
	b.log.Info("found a node at another address", "peer", id.String(), "addr", addr, "was", p.Addr)
	if err := b.record(engine.PeerRecord{Store: id, Addr: addr, Incarnation: p.Incarnation}); err != nil {
		b.log.Warn("cannot record address", "peer", id.String(), "addr", addr, slog.Any("error", err))
	}
}

// A member may have to find the others again after their addresses have changed while it was down. If another node of the
// cluster is at an old address, its answer leads on. The others may also find this node. If all addresses are new, --join
// names one or more of them.

// rejoin asks who is at the addresses of --join. It ends when all have answered, or when one has and the leader of the
// meta shard is found. If all of them belong to another cluster, the node ends: either the directory or the flag is a
// mistake. If only some do, another cluster has taken over their addresses.
func (ps *peers) rejoin(ctx context.Context) {
	m := ps.m
	open := slices.DeleteFunc(slices.Clone(m.n.cfg.Join), func(a string) bool { return a == m.n.addr })
	var stranger error // the first node of another cluster
	ours := false
	t := time.NewTicker(time.Second)
	defer t.Stop()
	for len(open) > 0 {
		open = slices.DeleteFunc(open, func(addr string) bool {
			st, err := m.n.askStatus(ctx, addr)
			switch {
			case err != nil || st.ClusterId == "":
				return false
			case st.ClusterId == m.cluster.String():
				ours = true
				ps.learnAddress(st)
			case stranger == nil:
				stranger = fmt.Errorf("told to join %s of cluster %s, but this directory belongs to cluster %s: "+
					"use an empty directory, or the addresses of its own cluster", addr, st.ClusterId, m.cluster)
			}
			return true
		})
		switch {
		case len(open) == 0 && !ours && stranger != nil:
			m.n.failWith(m.n.exitError(engine.ExitOtherCluster, stranger))
			return
		case len(open) == 0, m.meta.answered.Load() != 0 && (ours || stranger != nil):
			if stranger != nil {
				m.log.Warn("an address of --join belongs to another cluster", "err", stranger)
			}
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
	}
}

// misplaced is called by the transport when a node of this cluster answers in place of another one. Nodes of older
// versions do not learn this node's address from that, so this node has to find them.
func (ps *peers) misplaced(id base.StoreID, addr string) {
	if known, _ := ps.m.addresses.Addr(id); id == ps.m.self || known == addr {
		return
	}
	ps.identify(addr)
}

const (
	// aloneAfter is how long a started node looks for the others before it says that it finds none.
	aloneAfter = 5 * time.Second
	aloneAgain = time.Minute
)

// warnWhileAlone logs the remedy while no other node is found at its old address.
func (ps *peers) warnWhileAlone(ctx context.Context) {
	for wait := aloneAfter; ; wait = aloneAgain {
		pause(ctx, wait)
		err := ps.findsNobody()
		if ctx.Err() != nil || err == nil {
			return // who has met the others once is found by them
		}
		ps.m.log.Warn("no other node was found", "err", err)
	}
}

// findsNobody returns an error with the remedy if this node has heard of no other node since its start, and nil if it
// has, or if there is no other.
func (ps *peers) findsNobody() error {
	m := ps.m
	if m.addresses.met.Load() || m.meta.answered.Load() != 0 || m.clock.Boot()-m.n.born < time.Second {
		return nil
	}
	others := m.addresses.all()
	delete(others, m.self)
	if len(others) == 0 {
		return nil
	}
	var where []string
	for _, id := range slices.Sorted(maps.Keys(others)) {
		if len(where) == 5 {
			where = append(where, fmt.Sprintf("%d more", len(others)-5))
			break
		}
		where = append(where, fmt.Sprintf("%s at %s", id, others[id]))
	}
	return errors.New("no other node answers at its last address (" + strings.Join(where, ", ") +
		"): start them, or, if their addresses have changed, start this node with --join ADDRESS of one that runs")
}

// labelCache has the labels of all nodes, with which clients find the replicas near them. The meta leader takes them from
// the node records, and the others from its answers. They may be old.
type labelCache struct {
	m  *member
	mu sync.Mutex
	of map[base.StoreID]map[string]string // the inner maps are never changed
}

// learn takes the labels of a node.
func (b *labelCache) learn(id base.StoreID, labels map[string]string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.of == nil {
		b.of = make(map[base.StoreID]map[string]string)
	}
	if !maps.Equal(b.of[id], labels) {
		b.of[id] = maps.Clone(labels)
	}
}

// all returns the labels of every node that has some.
func (b *labelCache) all() map[uint64]*pb.NodeLabels {
	b.mu.Lock()
	defer b.mu.Unlock()
	out := make(map[uint64]*pb.NodeLabels, len(b.of))
	for id, labels := range b.of {
		if len(labels) > 0 {
			out[uint64(id)] = &pb.NodeLabels{Labels: labels}
		}
	}
	return out
}

// at returns the labels of one node.
func (b *labelCache) at(id base.StoreID) map[string]string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.of[id]
}

// refresh brings the book up to date where the records are at hand.
func (b *labelCache) refresh(ctx context.Context) {
	m := b.m
	b.learn(m.self, m.n.cfg.Labels)
	if _, leads := m.meta.leads(); !leads {
		return
	}
	read, cancel := context.WithTimeout(ctx, forwardTimeout)
	defer cancel()
	nodes, err := m.reports.nodes(read)
	if err != nil {
		return // the old labels stay; they only decide which replica is asked first
	}
	for _, n := range nodes {
		b.learn(n.ID, n.Labels)
	}
}

// distance ranks nodes for reads of this node's own router: itself, then by how many labels they share with it.
func (b *labelCache) distance(id base.StoreID) int {
	m := b.m
	if id == m.self {
		return len(m.n.cfg.Labels) + 1
	}
	n := 0
	for k, v := range b.at(id) {
		if own, ok := m.n.cfg.Labels[k]; ok && own == v {
			n++
		}
	}
	return n
}
