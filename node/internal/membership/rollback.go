package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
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
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/transport"
)

// RollbackConfig holds the dependencies of a [RollbackDetector].
type RollbackConfig struct {
	Addr     string // the advertised address of this node
	Engine   *engine.Engine
	Conns    *cluster.ConnPool
	OnAccess func(document []byte) // receives the access documents that peers send along

	// ExitError adds an exit code to an error, and Fail stops the node with such an error.
	ExitError func(code int, err error) error
	Fail      func(error)
	Stopping  func() bool
	Draining  <-chan struct{} // closed when the node ends its streams
	Killed    <-chan struct{} // closed when a test kills the node

	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// RollbackDetector finds out whether the data directory of this node or of a peer is an old copy, such as a restored volume
// snapshot. A store on an old copy has lost votes and log entries that other nodes rely on.
//
// Every node records the progress of its peers: their incarnation and their write counter (engine.Tally). Two nodes compare these
// records before they exchange any Raft message. A node does so at its start, before it writes anything, and later with the peers
// that did not respond then. docs/design/membership.md explains which of two nodes exits if the records disagree.
type RollbackDetector struct {
	cfg      RollbackConfig
	serving  atomic.Pointer[attached] // nil until Attach
	requests sync.WaitGroup
	counter  atomic.Pointer[engine.Tally] // this store's write counter, as on disk

	counters  *prometheus.GaugeVec   // by node
	rollbacks *prometheus.CounterVec // by outcome

	mu struct {
		sync.Mutex
		verified map[base.StoreID]bool         // peers whose records agree with this store: Raft messages may pass
		asking   map[base.StoreID]bool         // peers with a request in flight
		counters map[base.StoreID]engine.Tally // the write counters of peers, from their pings
		refusing map[base.StoreID]string       // peers that refuse to start because they have seen newer state of this store
		refuse   error                         // a rollback that was found before this node began to serve
	}
}

// attached holds the dependencies that exist only while the node serves.
type attached struct {
	ctx       context.Context // of the requests to peers
	peers     *cluster.Peers
	store     *shard.Store
	transport *transport.Transport
}

// NewRollbackDetector returns a detector that has verified no peer.
func NewRollbackDetector(cfg RollbackConfig) *RollbackDetector {
	r := &RollbackDetector{cfg: cfg}
	f := promutil.With(cfg.Registerer)
	r.counters = f.GaugeVec("shardd_node_tally",
		"Each node's write counter as last seen by this node, used to detect a node that runs on an old copy of its data. The "+
			"counter grows while the node stores Raft log entries or votes.", "node")
	r.rollbacks = f.CounterVec("shardd_node_old_copies_total",
		"Times that a node was found to run on an old copy of its data. The outcome label is `refused` for a peer, and "+
			"`others-keep-out` for this node.", "outcome")
	r.mu.verified, r.mu.asking = make(map[base.StoreID]bool), make(map[base.StoreID]bool)
	r.mu.counters, r.mu.refusing = make(map[base.StoreID]engine.Tally), make(map[base.StoreID]string)
	return r
}

// Attach tells the detector that the node serves. Its requests to peers end with ctx.
func (r *RollbackDetector) Attach(ctx context.Context, peers *cluster.Peers, store *shard.Store, t *transport.Transport) {
	r.serving.Store(&attached{ctx, peers, store, t})
}

// Wait waits for the requests that are in flight.
func (r *RollbackDetector) Wait() { r.requests.Wait() }

// identify has the address book look up the node at an address, if this node serves.
func (r *RollbackDetector) identify(addr string) {
	if m := r.serving.Load(); m != nil && addr != "" && !r.cfg.Stopping() {
		m.peers.Identify(addr)
	}
}

const (
	// dialTimeout is how long a starting node waits for unreachable peers. It asks them later instead.
	dialTimeout = time.Second
	// compareTimeout bounds one request. The peer may first have to listen for another process of the same store.
	compareTimeout = 8 * time.Second
	// listenTimeout bounds that listening.
	listenTimeout = 5 * time.Second
	// pingsOfLiveProcess is how many pings prove that a process runs. A slow link delivers pings after their process has ended, so the
	// last one must have been sent at least pingMargin after the listening began.
	pingsOfLiveProcess = 2
	pingMargin         = 500 * time.Millisecond
)

// keepAdvice names no quick remedy, because further nodes may run on old copies, and may have accepted new writes.
const keepAdvice = "To keep those writes, follow docs/runbooks/alerts.md#sharddoldcopy."

func isFenced(id *engine.Ident, s base.StoreID) bool {
	return slices.ContainsFunc(id.Fences, func(f engine.Fence) bool { return f.Store == s })
}

// toProgress converts the incarnation and write counter of a store to their message.
func toProgress(incarnation uint64, t engine.Tally) *pb.Memory {
	out := &pb.Memory{Incarnation: incarnation, Tally: t.Count}
	for _, l := range t.Lives {
		out.Lives = append(out.Lives, &pb.Life{Id: l.ID, From: l.From})
	}
	return out
}

func ownProgress(id *engine.Ident) *pb.Memory {
	return toProgress(id.Incarnation, id.TallyOf(id.Store))
}

// progressOf returns the newest incarnation and write counter that this node has seen of a peer.
func (r *RollbackDetector) progressOf(id *engine.Ident, s base.StoreID) *pb.Memory {
	t := id.TallyOf(s)
	r.mu.Lock()
	if told := r.mu.counters[s]; told.Count > t.Count {
		t = told
	}
	r.mu.Unlock()
	i := slices.IndexFunc(id.Peers, func(p engine.PeerRecord) bool { return p.Store == s })
	if i < 0 {
		return toProgress(0, t)
	}
	return toProgress(id.Peers[i].Incarnation, t)
}

// behind reports whether a store has lost state that a peer has seen.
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

func progressText(m *pb.Memory) string {
	text := fmt.Sprintf("incarnation %d, write counter %d", m.GetIncarnation(), m.GetTally())
	if runs := m.GetLives(); len(runs) > 0 { // a copy that has run may reach the same numbers
		text += fmt.Sprintf(" in process run %x", runs[len(runs)-1].Id)
	}
	return text
}

// CheckAtStart compares this store with the records of its witnesses. Call it before the process raises its incarnation or sends
// anything. After an error the node must exit. Nothing was changed in that case, so the next start fails in the same way.
func (r *RollbackDetector) CheckAtStart(ctx context.Context) error {
	id, _ := r.cfg.Engine.Ident()
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer r.requests.Wait()
	defer cancel()
	type answer struct {
		store base.StoreID
		err   error
	}
	answers := make(chan answer, len(id.Peers))
	open := r.witnesses(&id)
	for store, addr := range open {
		r.requests.Go(func() { answers <- answer{store, r.ask(ctx, cluster.NodeAddr{ID: store, Addr: addr}, false)} })
	}
	dial := time.NewTicker(dialTimeout)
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
				if cc, err := r.cfg.Conns.To(addr); err != nil || cc.GetState() != connectivity.Ready {
					delete(open, s)
				}
			}
		case <-r.cfg.Killed:
			return nil
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.refuse
}

// witnesses returns the nodes that a starting node asks: those that it has ever exchanged Raft messages with, the replicas of the meta
// shard, and a few more. Any other node is asked before its first Raft message.
func (r *RollbackDetector) witnesses(id *engine.Ident) map[base.StoreID]string {
	others := make(map[base.StoreID]string)
	var needed []base.StoreID
	for _, p := range id.Peers {
		if !isFenced(id, p.Store) && p.Addr != "" && p.Addr != r.cfg.Addr {
			others[p.Store] = p.Addr
		}
		if p.Incarnation > 0 {
			needed = append(needed, p.Store)
		}
	}
	if id.Meta != nil {
		for _, replica := range id.Meta.Replicas {
			needed = append(needed, replica.Store)
		}
	}
	return cluster.ChooseNeighbours(id.Store, others, needed)
}

// ask compares the records of this node and of one peer. After an *engine.OpenError this node must exit. After any other error,
// the two nodes exchange no Raft messages for now.
func (r *RollbackDetector) ask(ctx context.Context, peer cluster.NodeAddr, serving bool) error {
	cc, err := r.cfg.Conns.To(peer.Addr)
	if err != nil {
		return err
	}
	id, _ := r.cfg.Engine.Ident()
	req := &pb.RecallRequest{
		ClusterId: id.Cluster[:], NodeId: uint64(id.Store), Address: r.cfg.Addr, AskedNodeId: uint64(peer.ID),
		Own: ownProgress(&id), Remembered: r.progressOf(&id, peer.ID), Serving: serving,
		Access: r.cfg.Engine.Access(),
	}
	if m := r.serving.Load(); m != nil {
		req.Process = m.transport.Process()
	}
	resp, err := pb.NewInternalServiceClient(cc).Recall(ctx, req)
	if status.Code(err) == codes.Unimplemented { // an older release, which checks only the incarnation, in the handshake
		r.confirm(peer.ID)
		return nil
	}
	if err != nil {
		r.identify(peer.Addr)
		return err
	}
	r.cfg.OnAccess(resp.Access)
	where := fmt.Sprintf("%s at %s", peer.ID, peer.Addr)
	id, _ = r.cfg.Engine.Ident() // the write counter may have risen during the RPC
	own := ownProgress(&id)
	switch {
	case resp.Removed:
		return r.cfg.ExitError(engine.ExitOtherStore, fmt.Errorf("%s says: %s: %w", where, id.Store, transport.ErrRemoved))
	case behind(own, resp.Remembered):
		if serving && !resp.Serving && r.confirmed() {
			return fmt.Errorf("%s has seen newer state of this node than the node has on disk, and refuses to start", where)
		}
		return r.oldCopy(id.Store, where, own, resp.Remembered)
	case resp.Running:
		return r.cfg.ExitError(engine.ExitOtherStore, fmt.Errorf(
			"another process runs as %s and is connected to %s, so this directory is a copy of its data. Nothing here was changed. "+
				"To add a node, start on an empty directory with --join", id.Store, where))
	case behind(resp.Own, req.Remembered):
		text := fmt.Sprintf("%s runs on an older copy of its data: it is at %s, but this node has seen it at %s", where,
			progressText(resp.Own), progressText(req.Remembered))
		if serving || !resp.Serving || !resp.Confirmed {
			return errors.New(text) // the peer exits
		}
		return r.cfg.ExitError(engine.ExitOtherStore, fmt.Errorf("%s. The other nodes accepted that peer while this node was down. "+
			"Starting this node would overwrite writes that exist only in this directory, so the directory was left unchanged, and "+
			"`shardd debug store` shows its contents. %s To discard them, "+
			"start on an empty directory with --join and run `shardctl nodes remove %s --dead`", text, keepAdvice, id.Store))
	}
	r.confirm(peer.ID)
	return nil
}

// oldCopy returns the error with which a node exits if its directory is an old copy.
func (r *RollbackDetector) oldCopy(self base.StoreID, where string, own, remembered *pb.Memory) error {
	return r.cfg.ExitError(engine.ExitOtherStore, fmt.Errorf("this is an old copy of the data of %s: "+
		"it ends at %s, but %s has seen %s. The copy lacks acknowledged writes or votes, so the node must not run on it. "+
		"Start the node on its latest directory. If that directory is lost, start on an empty directory with --join "+
		"and run `shardctl nodes remove %[1]s --dead`", self, progressText(own), where, progressText(remembered)))
}

// confirm lets Raft messages pass between this node and a peer.
func (r *RollbackDetector) confirm(s base.StoreID) {
	r.mu.Lock()
	fresh := !r.mu.verified[s]
	r.mu.verified[s] = true
	delete(r.mu.refusing, s)
	r.mu.Unlock()
	if m := r.serving.Load(); m != nil && fresh {
		m.transport.Retry(s)
	}
}

func (r *RollbackDetector) isVerified(s base.StoreID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.verified[s]
}

// confirmed reports whether this node serves and a majority of the nodes that share shards with it, itself included, accepts it.
func (r *RollbackDetector) confirmed() bool {
	m := r.serving.Load()
	if m == nil {
		return false
	}
	peers := m.store.PeerStores()
	r.mu.Lock()
	defer r.mu.Unlock()
	met := 0
	for _, s := range peers {
		if r.mu.verified[s] {
			met++
		}
	}
	return 2*met >= len(peers)
}

// verifySoon starts the check with a peer in the background, unless the check has passed or is in flight.
func (r *RollbackDetector) verifySoon(peer cluster.NodeAddr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	m := r.serving.Load()
	if m == nil || r.mu.verified[peer.ID] || r.mu.asking[peer.ID] || peer.Addr == "" || r.cfg.Stopping() {
		return
	}
	r.mu.asking[peer.ID] = true
	r.requests.Go(func() {
		ctx, cancel := context.WithTimeout(m.ctx, compareTimeout)
		defer cancel()
		err := r.ask(ctx, peer, true)
		r.mu.Lock()
		delete(r.mu.asking, peer.ID)
		r.mu.Unlock()
		if refused := new(engine.OpenError); errors.As(err, &refused) {
			r.cfg.Fail(err)
		} else if err != nil && ctx.Err() == nil && status.Code(err) != codes.Unavailable {
			m.peers.Logger.Warn("the rollback check with a peer failed, so no Raft messages are exchanged with it",
				"peer", peer.ID.String(), "err", err)
		}
	})
}

// verifiedPeers implements transport.Peers.
type verifiedPeers struct {
	detector *RollbackDetector
	peers    *cluster.Peers
}

// VerifiedPeers returns the address book for the Raft transport. It admits a peer only after the rollback check with that peer.
func (r *RollbackDetector) VerifiedPeers(peers *cluster.Peers) transport.Peers {
	return verifiedPeers{r, peers}
}

// Addr implements transport.Peers.
func (p verifiedPeers) Addr(id base.StoreID) (string, bool) {
	addr, ok := p.peers.Book.Addr(id)
	if ok && !p.detector.isVerified(id) {
		p.detector.verifySoon(cluster.NodeAddr{ID: id, Addr: addr})
		return "", false
	}
	return addr, ok
}

// Hello implements transport.Peers.
func (p verifiedPeers) Hello(id base.StoreID, addr string, incarnation uint64) error {
	if !p.detector.isVerified(id) && !p.peers.Book.IsFenced(id) {
		p.detector.verifySoon(cluster.NodeAddr{ID: id, Addr: addr})
		return fmt.Errorf("the rollback check with %s has not finished yet", id)
	}
	if err := p.peers.Book.Hello(id, addr, incarnation); err != nil {
		return err
	}
	p.peers.Redial(addr)
	return nil
}

// Recall implements the RPC of InternalService, the peer's side of ask. It works before the node serves, because all nodes of a
// cluster may start at the same time.
func (r *RollbackDetector) Recall(ctx context.Context, req *pb.RecallRequest) (*pb.RecallResponse, error) {
	asker := base.StoreID(req.NodeId)
	want, err := cluster.ParseID(req.ClusterId)
	if err != nil {
		return nil, err
	}
	id, ok := r.cfg.Engine.Ident()
	switch {
	case ok && id.Cluster != want:
		return nil, cluster.WrongCluster(r.cfg.Addr, id.Cluster, want)
	case !ok || req.AskedNodeId != uint64(id.Store) || r.cfg.Stopping():
		if ok {
			r.identify(req.Address)
		}
		return nil, status.Errorf(codes.Unavailable, "n%[2]d is not running at %[1]s", r.cfg.Addr, req.AskedNodeId)
	case asker == 0 || asker == id.Store:
		return nil, status.Errorf(codes.InvalidArgument, "rollback check: %s cannot be asked by n%d", id.Store, req.NodeId)
	}
	resp := &pb.RecallResponse{
		Own: ownProgress(&id), Remembered: r.progressOf(&id, asker), Serving: r.serving.Load() != nil, Confirmed: r.confirmed(),
		Removed: isFenced(&id, asker),
	}
	if !resp.Removed {
		resp.Access = r.cfg.Engine.Access()
		r.cfg.OnAccess(req.Access)
	}
	where := fmt.Sprintf("%s at %s", asker, req.Address)
	switch {
	case resp.Removed:
	case behind(req.Own, resp.Remembered):
		r.rollbacks.WithLabelValues("refused").Inc()
		r.cfg.Logger.Warn("a node was started on an old copy of its data", "peer", where, "has", progressText(req.Own),
			"remembered", progressText(resp.Remembered))
	case behind(resp.Own, req.Remembered):
		r.peerSawNewerState(asker, where, &id, req, resp)
	default:
		if resp.Running = r.otherProcessRuns(ctx, asker, req.Process); !resp.Running {
			r.confirm(asker)
		}
	}
	return resp, nil
}

// peerSawNewerState handles a peer that has seen newer state of this store than is on disk. It applies the same rule as ask to
// decide which of the two nodes exits.
func (r *RollbackDetector) peerSawNewerState(asker base.StoreID, where string, id *engine.Ident, req *pb.RecallRequest,
	resp *pb.RecallResponse) {
	if !req.Serving && resp.Serving && resp.Confirmed {
		text := fmt.Sprintf("%s has seen newer state of this node (%s) than the node has on disk (%s), and refuses to start. "+
			"It may hold acknowledged writes that are lost here. %s To discard them, run `shardctl nodes remove %s --dead`",
			where, progressText(req.Remembered), progressText(resp.Own), keepAdvice, asker)
		r.rollbacks.WithLabelValues("others-keep-out").Inc()
		r.cfg.Logger.Error("this node runs on an older copy of its data", "detail", text)
		r.mu.Lock()
		r.mu.refusing[asker] = text
		r.mu.Unlock()
		return
	}
	err := r.oldCopy(id.Store, where, resp.Own, req.Remembered)
	r.mu.Lock()
	r.mu.refuse = err
	r.mu.Unlock()
	if resp.Serving {
		r.cfg.Fail(err)
	}
}

// otherProcessRuns reports whether a process of store s other than the asking process runs and is connected to this node.
func (r *RollbackDetector) otherProcessRuns(ctx context.Context, s base.StoreID, asks uint64) bool {
	m := r.serving.Load()
	if m == nil {
		return false
	}
	first, process := m.transport.Pings(s)
	for began := time.Now(); process != 0 && process != asks && time.Since(began) < listenTimeout; {
		if !ctxutil.SleepOrWake(ctx, 20*time.Millisecond, r.cfg.Draining) || ctxutil.IsClosed(r.cfg.Draining) {
			return false
		}
		sent := time.Since(began) - m.transport.PingAge(s)
		now, same := m.transport.Pings(s)
		if same != process {
			return false
		}
		if now >= first+pingsOfLiveProcess && sent >= pingMargin {
			return true
		}
	}
	return false
}

// RollbackCheck is the name of the health check that [RollbackDetector.Check] implements.
const RollbackCheck = "copies"

// Check fails if a peer that was not removed refuses to start because it has seen newer state of this node, or if a local replica
// is kept aside for a similar reason. The node keeps serving in both cases.
func (r *RollbackDetector) Check() error {
	id, _ := r.cfg.Engine.Ident()
	r.mu.Lock()
	defer r.mu.Unlock()
	var all []error
	for s, text := range r.mu.refusing {
		if !isFenced(&id, s) {
			all = append(all, errors.New(text))
		}
	}
	if m := r.serving.Load(); m != nil {
		for _, text := range m.store.KeptAside() {
			all = append(all, errors.New(text))
		}
	}
	return errors.Join(all...)
}

// ReportForgotten tells another node that its replica lacks log entries that it has acknowledged to a leader here. It does not
// block, because the leader's worker calls it. A lost RPC is harmless: the leader no longer counts those acknowledgements.
func ReportForgotten(peers *cluster.Peers, on base.StoreID, f shard.Forgotten) {
	peers.Background.Add(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, compareTimeout)
		defer cancel()
		resp, err := peers.Internal(on).Forgotten(ctx, &pb.ForgottenRequest{
			ClusterId: peers.Self.Cluster[:], ShardId: uint64(f.Shard), ReplicaId: uint64(f.Replica),
			Term: f.Term, Index: f.Index,
		})
		peers.Logger.Warn("told a peer that its replica has lost acknowledged log entries", "peer", on.String(),
			"replica", base.ReplicaName(f.Shard, f.Replica), "stopped", resp.GetStopped(), "err", err)
	})
}

// Forgotten implements the RPC of InternalService that ReportForgotten sends.
func Forgotten(store *shard.Store, req *pb.ForgottenRequest) (*pb.ForgottenResponse, error) {
	stopped, err := store.Forget(shard.Forgotten{
		Shard: base.ShardID(req.ShardId), Replica: base.ReplicaID(req.ReplicaId), Term: req.Term, Index: req.Index,
	})
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return &pb.ForgottenResponse{Stopped: stopped}, nil
}

// counterInterval is how often a store checks whether it has accepted log entries or votes. A copy of the directory that lacks
// only the writes since the last check is not detected. A busy store syncs one extra record per interval, and an idle store none.
const counterInterval = time.Second

// RunCounter raises the write counter of this store while the store accepts log entries or votes, and records the counters of
// the peers. Call it after Attach.
func (r *RollbackDetector) RunCounter(ctx context.Context) {
	counted := uint64(math.MaxUint64) // the first check always counts, so every accepted incarnation leaves a trace
	// The last round runs after ctx has ended: Raft messages still go out, so the final count must reach the peers.
	for live := true; live; {
		live = ctxutil.Sleep(ctx, clock.UntilAligned(counterInterval))
		counted = r.raiseCounter(counted)
		r.recordPeerCounters()
	}
}

// raiseCounter raises the write counter if shard.Store.Promises has changed from counted, and returns the value that is now
// counted. It does nothing while the store shares no shard or a majority of its peers has not accepted it.
func (r *RollbackDetector) raiseCounter(counted uint64) uint64 {
	m := r.serving.Load()
	now := m.store.Promises()
	if now == counted || len(m.store.PeerStores()) == 0 || !r.confirmed() {
		return counted
	}
	t, err := r.cfg.Engine.RaiseTally(m.transport.Process())
	if err != nil {
		m.peers.Logger.Warn("cannot raise the write counter of this store", "err", err)
		return counted
	}
	r.counters.WithLabelValues(m.peers.Self.Store.String()).Set(float64(t.Count))
	if old := r.counter.Swap(&t); old == nil || old.Count != t.Count {
		m.transport.TellTally()
	}
	return now
}

// Counter returns the write counter and the id of this process run, for the transport's pings. Both are 0 until this process has
// raised the counter.
func (r *RollbackDetector) Counter() (count, run uint64) {
	t := r.counter.Load()
	if t == nil || len(t.Lives) == 0 {
		return 0, 0
	}
	return t.Count, t.Lives[len(t.Lives)-1].ID
}

// NotePeerCounter keeps the write counter from a ping of a peer.
func (r *RollbackDetector) NotePeerCounter(s base.StoreID, count, run uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if count > r.mu.counters[s].Count {
		r.counters.WithLabelValues(s.String()).Set(float64(count))
		r.mu.counters[s] = engine.Tally{Store: s, Count: count, Lives: []engine.Life{{ID: run}}}
	}
}

// recordPeerCounters writes the counters that have arrived since the last call to disk.
func (r *RollbackDetector) recordPeerCounters() {
	id, _ := r.cfg.Engine.Ident()
	var news []engine.Tally
	r.mu.Lock()
	for s, t := range r.mu.counters {
		if t.Count > id.TallyOf(s).Count {
			news = append(news, t)
		}
	}
	r.mu.Unlock()
	for _, t := range news {
		if err := r.cfg.Engine.RecordTally(t); err != nil {
			r.cfg.Logger.Warn("cannot record the write counter of a peer", "peer", t.Store.String(), "err", err)
		}
	}
}
