package node

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/transport"
)

// A data directory may be an old copy: a snapshot of a volume, or a restored backup. Its store has forgotten votes and
// log entries that others count on. Every node therefore records how far it has seen the others come, by their
// incarnation and their tally. Two nodes ask each other for that record before they exchange any raft message. A node
// asks at its start, before it writes anything, and later asks those that did not answer then. Which of two nodes ends,
// and why, is in docs/design/membership.md#old-copies-of-a-data-directory.

// copyDetector finds out whether this data directory, or that of another node, is an old copy.
type copyDetector struct {
	n    *Node
	asks sync.WaitGroup
	ctx  context.Context // of the questions of a member; set before it serves

	tallies *prometheus.GaugeVec   // by node
	copies  *prometheus.CounterVec // by outcome

	mu struct {
		sync.Mutex
		met    map[base.StoreID]bool         // their memory has nothing against this store: raft messages pass
		asking map[base.StoreID]bool         // a question is in flight
		told   map[base.StoreID]engine.Tally // of others, by their pings
		apart  map[base.StoreID]string       // nodes that keep out, since they remember more of this one than it has
		refuse error                         // found before this node serves: it must not
	}
}

func newCopyDetector(n *Node) *copyDetector {
	r := &copyDetector{n: n}
	r.tallies = prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "shardd_node_tally", Help: "How much a node has promised, as this one knows: grows while it accepts log entries and votes.",
	}, []string{"node"})
	r.copies = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "shardd_node_old_copies_total",
		Help: "Nodes that were found to run on an old copy of their data: refused, or this one, while others keep out.",
	}, []string{"outcome"})
	n.reg.MustRegister(r.tallies, r.copies)
	r.mu.met, r.mu.asking = make(map[base.StoreID]bool), make(map[base.StoreID]bool)
	r.mu.told, r.mu.apart = make(map[base.StoreID]engine.Tally), make(map[base.StoreID]string)
	return r
}

const (
	// recallDial is how long a start waits for nodes that cannot be reached. They are asked when they can be.
	recallDial = time.Second
	// recallLimit bounds a question. The node that answers may first have to listen for another process of the same
	// store.
	recallLimit = 8 * time.Second
	// hearLimit bounds that listening. hearPings is how many pings prove that a process lives. One ping proves nothing,
	// since it may have been in flight when the process ended.
	hearLimit = 5 * time.Second
	hearPings = 2
)

// toMemory turns the incarnation and tally of a store into their message.
func toMemory(incarnation uint64, t engine.Tally) *pb.Memory {
	out := &pb.Memory{Incarnation: incarnation, Tally: t.Count}
	for _, l := range t.Lives {
		out.Lives = append(out.Lives, &pb.Life{Id: l.ID, From: l.From})
	}
	return out
}

func ownMemory(id *engine.Ident) *pb.Memory { return toMemory(id.Incarnation, id.TallyOf(id.Store)) }

// memoryOf returns how far another node had come when this one last heard of it.
func (r *copyDetector) memoryOf(id *engine.Ident, s base.StoreID) *pb.Memory {
	t := id.TallyOf(s)
	r.mu.Lock()
	if told := r.mu.told[s]; told.Count > t.Count {
		t = told
	}
	r.mu.Unlock()
	i := slices.IndexFunc(id.Peers, func(p engine.PeerRecord) bool { return p.Store == s })
	if i < 0 {
		return toMemory(0, t)
	}
	return toMemory(id.Peers[i].Incarnation, t)
}

// behind reports whether a store has forgotten something that is remembered of it.
func behind(own, remembered *pb.Memory) bool {
	tally := func(m *pb.Memory) *engine.Tally {
		t := &engine.Tally{Count: m.GetTally()}
		for _, l := range m.GetLives() {
			t.Lives = append(t.Lives, engine.Life{ID: l.Id, From: l.From})
		}
		return t
	}
	return own.GetIncarnation() < remembered.GetIncarnation() || !tally(own).Has(tally(remembered))
}

func memoryText(m *pb.Memory) string {
	return fmt.Sprintf("incarnation %d, tally %d", m.GetIncarnation(), m.GetTally())
}

// question is one node to ask.
type question struct {
	store base.StoreID
	addr  string
}

// checkAtStart asks all known nodes what they remember of this store, before this life raises its incarnation or sends
// anything. If it returns an error, the node ends and has changed nothing, so the next start finds the same.
func (r *copyDetector) checkAtStart(ctx context.Context) error {
	id, _ := r.n.eng.Ident()
	ctx, cancel := context.WithTimeout(ctx, recallLimit)
	defer r.asks.Wait()
	defer cancel()
	type answer struct {
		store base.StoreID
		err   error
	}
	answers := make(chan answer, len(id.Peers))
	open := make(map[base.StoreID]string)
	for _, p := range id.Peers {
		gone := slices.ContainsFunc(id.Fences, func(f engine.Fence) bool { return f.Store == p.Store })
		if gone || p.Addr == "" || p.Addr == r.n.addr {
			continue
		}
		open[p.Store] = p.Addr
		r.asks.Go(func() { answers <- answer{p.Store, r.ask(ctx, question{p.Store, p.Addr}, false)} })
	}
	dial := time.NewTicker(recallDial)
	defer dial.Stop()
	for len(open) > 0 {
		select {
		case a := <-answers:
			delete(open, a.store)
			if refused := new(engine.OpenError); errors.As(a.err, &refused) {
				return a.err
			}
		case <-dial.C:
			for s, addr := range open {
				if cc, err := r.n.conns.To(addr); err != nil || cc.GetState() != connectivity.Ready {
					delete(open, s)
				}
			}
		case <-r.n.halt:
			return nil
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.refuse
}

// ask asks one node and compares both memories. An *engine.OpenError ends this node. After any other error the two nodes
// do not exchange raft messages for now.
func (r *copyDetector) ask(ctx context.Context, q question, serving bool) error {
	cc, err := r.n.conns.To(q.addr)
	if err != nil {
		return err
	}
	id, _ := r.n.eng.Ident()
	req := &pb.RecallRequest{
		ClusterId: id.Cluster[:], NodeId: uint64(id.Store), Address: r.n.addr, AskedNodeId: uint64(q.store),
		Own: ownMemory(&id), Remembered: r.memoryOf(&id, q.store), Serving: serving,
		Access: r.n.eng.Access(),
	}
	if m := r.n.member.Load(); m != nil {
		req.Process = m.transport.Process()
	}
	resp, err := pb.NewInternalServiceClient(cc).Recall(ctx, req)
	if status.Code(err) == codes.Unimplemented { // an older version: what it knows it says in the handshake
		r.confirm(q.store)
		return nil
	}
	if err != nil {
		r.n.identify(q.addr)
		return err
	}
	r.n.hearAccess(resp.Access)
	where := fmt.Sprintf("%s at %s", q.store, q.addr)
	id, _ = r.n.eng.Ident() // again: this node may have promised more since
	own := ownMemory(&id)
	switch {
	case resp.Removed:
		return r.n.exitError(engine.ExitOtherStore, fmt.Errorf("%s says: %s: %w", where, id.Store, transport.ErrRemoved))
	case behind(own, resp.Remembered):
		if serving && !resp.Serving && r.confirmed() {
			return fmt.Errorf("%s remembers more of this node than it has, and keeps out", where)
		}
		return r.oldCopy(id.Store, where, own, resp.Remembered)
	case resp.Running:
		return r.n.exitError(engine.ExitOtherStore, fmt.Errorf("another process runs as %s, %s hears it: this directory is a copy "+
			"of its data. Nothing here was changed. For another node, start on an empty directory with --join", id.Store, where))
	case behind(resp.Own, req.Remembered):
		text := fmt.Sprintf("%s runs on an older copy of its data: it has %s, this node remembers %s", where,
			memoryText(resp.Own), memoryText(req.Remembered))
		if serving || !resp.Serving || !resp.Confirmed {
			return errors.New(text) // it ends itself
		}
		return r.n.exitError(engine.ExitOtherStore, fmt.Errorf("%s. Others have let it in while this node was away, so writes "+
			"that only this directory has would be overwritten: it stays as it is. `shardd debug store` shows what it has. To "+
			"keep them, stop %s and start this node first. To give them up, start on an empty directory with --join, and take "+
			"%s out with `shardctl nodes remove %[3]s --dead`", text, q.store, id.Store))
	}
	r.confirm(q.store)
	return nil
}

// oldCopy returns the error with which a node ends whose directory is an old copy.
func (r *copyDetector) oldCopy(self base.StoreID, where string, own, remembered *pb.Memory) error {
	return r.n.exitError(engine.ExitOtherStore, fmt.Errorf("this is an old copy of the data of %s: it ends at %s, %s remembers %s. "+
		"What the node has promised since is not here, so it must not run. Start it on its latest directory; if that is lost, "+
		"start on an empty one with --join, and take %[1]s out with `shardctl nodes remove %[1]s --dead`",
		self, memoryText(own), where, memoryText(remembered)))
}

// confirm lets raft messages pass between this store and another.
func (r *copyDetector) confirm(s base.StoreID) {
	r.mu.Lock()
	fresh := !r.mu.met[s]
	r.mu.met[s] = true
	delete(r.mu.apart, s)
	r.mu.Unlock()
	if m := r.n.member.Load(); m != nil && fresh {
		m.transport.Retry(s)
	}
}

func (r *copyDetector) hasMet(s base.StoreID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.met[s]
}

// confirmed reports whether this node serves, and whether most of the stores that share shards with it, itself included,
// accept it.
func (r *copyDetector) confirmed() bool {
	m := r.n.member.Load()
	if m == nil {
		return false
	}
	peers := m.store.PeerStores()
	r.mu.Lock()
	defer r.mu.Unlock()
	met := 0
	for _, s := range peers {
		if r.mu.met[s] {
			met++
		}
	}
	return 2*met >= len(peers)
}

// wanted has a node asked that raft messages are to go to, or come from.
func (r *copyDetector) wanted(q question) {
	r.mu.Lock()
	defer r.mu.Unlock()
	m := r.n.member.Load()
	if m == nil || r.mu.met[q.store] || r.mu.asking[q.store] || q.addr == "" || r.n.stopping.Load() {
		return
	}
	r.mu.asking[q.store] = true
	r.asks.Go(func() {
		ctx, cancel := context.WithTimeout(r.ctx, recallLimit)
		defer cancel()
		err := r.ask(ctx, q, true)
		r.mu.Lock()
		delete(r.mu.asking, q.store)
		r.mu.Unlock()
		if refused := new(engine.OpenError); errors.As(err, &refused) {
			r.n.failWith(err)
		} else if err != nil && ctx.Err() == nil && status.Code(err) != codes.Unavailable {
			m.log.Warn("no raft messages pass between this node and another", "peer", q.store.String(), "err", err)
		}
	})
}

// metPeers is the address book for raft messages. It gives out a store only after the two have compared their memories.
type metPeers struct {
	*cluster.AddressBook
	recall    *copyDetector
	connected func(addr string)
}

// Addr implements transport.Peers.
func (p metPeers) Addr(id base.StoreID) (string, bool) {
	addr, ok := p.AddressBook.Addr(id)
	if ok && !p.recall.hasMet(id) {
		p.recall.wanted(question{id, addr})
		return "", false
	}
	return addr, ok
}

// Hello implements transport.Peers.
func (p metPeers) Hello(id base.StoreID, addr string, incarnation uint64) error {
	if !p.recall.hasMet(id) && !p.AddressBook.IsFenced(id) {
		p.recall.wanted(question{id, addr})
		return fmt.Errorf("%s has not said yet what it remembers of this node", id)
	}
	if err := p.AddressBook.Hello(id, addr, incarnation); err != nil {
		return err
	}
	p.connected(addr)
	return nil
}

// Recall implements InternalService. It works before the node serves: a cluster may start as a whole.
func (s *internalService) Recall(ctx context.Context, req *pb.RecallRequest) (*pb.RecallResponse, error) {
	r, asker := s.n.copies, base.StoreID(req.NodeId)
	cluster, err := clusterID(req.ClusterId)
	if err != nil {
		return nil, err
	}
	id, ok := s.n.eng.Ident()
	switch {
	case ok && id.Cluster != cluster:
		return nil, otherCluster(s.n.addr, id.Cluster, cluster)
	case !ok || req.AskedNodeId != uint64(id.Store) || s.n.stopping.Load():
		if ok {
			s.n.identify(req.Address)
		}
		return nil, status.Errorf(codes.Unavailable, "the node at %s is not n%d now", s.n.addr, req.AskedNodeId)
	case asker == 0 || asker == id.Store:
		return nil, status.Errorf(codes.InvalidArgument, "recall: %s asked by n%d", id.Store, req.NodeId)
	}
	resp := &pb.RecallResponse{
		Own: ownMemory(&id), Remembered: r.memoryOf(&id, asker), Serving: s.n.member.Load() != nil, Confirmed: r.confirmed(),
		Removed: slices.ContainsFunc(id.Fences, func(f engine.Fence) bool { return f.Store == asker }),
	}
	if !resp.Removed {
		resp.Access = s.n.eng.Access()
		s.n.hearAccess(req.Access)
	}
	where := fmt.Sprintf("%s at %s", asker, req.Address)
	switch {
	case resp.Removed:
	case behind(req.Own, resp.Remembered):
		r.copies.WithLabelValues("refused").Inc()
		s.n.log.Warn("a node was started on an old copy of its data", "peer", where, "has", memoryText(req.Own),
			"remembered", memoryText(resp.Remembered))
	case behind(resp.Own, req.Remembered):
		r.remembersMore(asker, where, &id, req, resp)
	default:
		if resp.Running = r.hears(ctx, asker, req.Process); !resp.Running {
			r.confirm(asker)
		}
	}
	return resp, nil
}

// remembersMore handles that another node remembers more of this one than it has. The rule in ask decides which of them
// ends.
func (r *copyDetector) remembersMore(asker base.StoreID, where string, id *engine.Ident, req *pb.RecallRequest, resp *pb.RecallResponse) {
	if !req.Serving && resp.Serving && resp.Confirmed {
		text := fmt.Sprintf("%s remembers more of this node than it has (%s, not %s) and keeps out: it may have acknowledged "+
			"writes that are lost here. To keep them, stop this node and start %[4]s first; to give them up, run "+
			"`shardctl nodes remove %[4]s --dead`", where, memoryText(req.Remembered), memoryText(resp.Own), asker)
		r.copies.WithLabelValues("others-keep-out").Inc()
		r.n.log.Error("this node runs on an older copy of its data", "detail", text)
		r.mu.Lock()
		r.mu.apart[asker] = text
		r.mu.Unlock()
		return
	}
	err := r.oldCopy(id.Store, where, resp.Own, req.Remembered)
	r.mu.Lock()
	r.mu.refuse = err
	r.mu.Unlock()
	if resp.Serving {
		r.n.failWith(err)
	}
}

// hears reports whether another process of the asking store lives and is connected to this node.
func (r *copyDetector) hears(ctx context.Context, s base.StoreID, asks uint64) bool {
	m := r.n.member.Load()
	if m == nil {
		return false
	}
	first, process := m.transport.Pings(s)
	t := time.NewTicker(20 * time.Millisecond)
	defer t.Stop()
	for end := time.Now().Add(hearLimit); process != 0 && process != asks && time.Now().Before(end); {
		select {
		case <-ctx.Done():
			return false
		case <-r.n.drain:
			return false
		case <-t.C:
		}
		now, same := m.transport.Pings(s)
		if same != process {
			return false
		}
		if now >= first+hearPings {
			return true
		}
	}
	return false
}

// copiesCheck is the name of a check. It fails if another node keeps out because it remembers more, or if a replica here
// is kept aside for that reason. This node serves all the same.
const copiesCheck = "copies"

// check names the nodes that keep away from this one, except for removed ones.
func (r *copyDetector) check() error {
	id, _ := r.n.eng.Ident()
	r.mu.Lock()
	defer r.mu.Unlock()
	var all []error
	for s, text := range r.mu.apart {
		if !slices.ContainsFunc(id.Fences, func(f engine.Fence) bool { return f.Store == s }) {
			all = append(all, errors.New(text))
		}
	}
	if m := r.n.member.Load(); m != nil {
		for _, text := range m.store.KeptAside() {
			all = append(all, errors.New(text))
		}
	}
	return errors.Join(all...)
}

// tallyPoll is how often a store checks whether it has promised anything. A copy of its directory that lacks only what
// came after the last check is not detected. A busy store syncs one more record each time, an idle one none.
const tallyPoll = time.Second

// tally is how much this store has promised.
type tally struct {
	m       *member
	kept    atomic.Pointer[engine.Tally] // as on disk; sent to others
	counted uint64                       // promises, at the last count; owned by the loop
}

func newTally(m *member) *tally {
	// The first look counts in any case, since each life does that others have let in.
	return &tally{m: m, counted: math.MaxUint64}
}

// run raises the tally of this store while it makes promises, and records the tallies of the others.
func (tl *tally) run(ctx context.Context) {
	t := time.NewTimer(clock.UntilAligned(tallyPoll))
	defer t.Stop()
	for {
		select {
		case <-ctx.Done(): // raft messages still go out, so this count must reach the others
			tl.keep()
			tl.m.n.copies.recordTallies()
			return
		case <-t.C:
		}
		tl.keep()
		tl.m.n.copies.recordTallies()
		t.Reset(clock.UntilAligned(tallyPoll))
	}
}

// keep counts what the store has promised since the last call. It counts nothing if most of the other stores have not
// accepted this one yet, or if it shares no shard.
func (tl *tally) keep() {
	m := tl.m
	now := m.store.Promises()
	if now == tl.counted || len(m.store.PeerStores()) == 0 || !m.n.copies.confirmed() {
		return
	}
	t, err := m.n.eng.RaiseTally(m.transport.Process())
	if err != nil {
		m.log.Warn("cannot raise the tally of what this store has promised", "err", err)
		return
	}
	tl.counted = now
	m.n.copies.tallies.WithLabelValues(m.self.String()).Set(float64(t.Count))
	if old := tl.kept.Swap(&t); old == nil || old.Count != t.Count {
		m.transport.TellTally()
	}
}

// own returns the tally for the transport's pings. An earlier life has sent its own.
func (tl *tally) own() (count, life uint64) {
	t := tl.kept.Load()
	if t == nil || len(t.Lives) == 0 {
		return 0, 0
	}
	return t.Count, t.Lives[len(t.Lives)-1].ID
}

// rememberTally takes the tally of another store from one of its pings.
func (r *copyDetector) rememberTally(s base.StoreID, count, life uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if count > r.mu.told[s].Count {
		r.tallies.WithLabelValues(s.String()).Set(float64(count))
		r.mu.told[s] = engine.Tally{Store: s, Count: count, Lives: []engine.Life{{ID: life}}}
	}
}

// recordTallies writes the tallies to disk that have arrived since the last call.
func (r *copyDetector) recordTallies() {
	id, _ := r.n.eng.Ident()
	var news []engine.Tally
	r.mu.Lock()
	for s, t := range r.mu.told {
		if t.Count > id.TallyOf(s).Count {
			news = append(news, t)
		}
	}
	r.mu.Unlock()
	for _, t := range news {
		if err := r.n.eng.RecordTally(t); err != nil {
			r.n.log.Warn("cannot record how much another store has promised", "peer", t.Store.String(), "err", err)
		}
	}
}

// reportForgotten tells another node that its replica lacks log entries that it has acknowledged to a leader here. The
// leader's worker calls it. If the call is lost, nothing breaks: the leader no longer counts what the replica had
// acknowledged.
func (r *copyDetector) reportForgotten(m *member, on base.StoreID, f shard.Forgotten) {
	r.asks.Go(func() {
		ctx, cancel := context.WithTimeout(r.ctx, recallLimit)
		defer cancel()
		c, err := m.peers.Internal(on)
		var resp *pb.ForgottenResponse
		if err == nil {
			resp, err = c.Forgotten(ctx, &pb.ForgottenRequest{
				ClusterId: m.cluster[:], ShardId: uint64(f.Shard), ReplicaId: uint64(f.Replica), Term: f.Term, Index: f.Index,
			})
		}
		m.log.Warn("told a node that a replica of its has forgotten log entries", "peer", on.String(),
			"replica", base.ReplicaName(f.Shard, f.Replica), "stopped", resp.GetStopped(), "err", err)
	})
}

// Forgotten implements InternalService.
func (s *internalService) Forgotten(ctx context.Context, req *pb.ForgottenRequest) (*pb.ForgottenResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	stopped, err := m.store.Forget(shard.Forgotten{
		Shard: base.ShardID(req.ShardId), Replica: base.ReplicaID(req.ReplicaId), Term: req.Term, Index: req.Index,
	})
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return &pb.ForgottenResponse{Stopped: stopped}, nil
}
