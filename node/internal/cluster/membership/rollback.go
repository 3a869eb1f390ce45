package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/transport"
)

// RollbackConfig holds the dependencies of a [RollbackDetector].
type RollbackConfig struct {
	Addr     string   // the advertised address of this node
	Join     []string // the addresses of --join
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
// records before they exchange any Raft message. A record comes from the store that it describes, so a single one is proof. The node
// that has lost state exits, however many others have accepted it. They may be old copies too, so their number proves nothing.
//
// The comparison can also pass because the right peer was not asked. Suppose that n3 starts on an old copy while it is cut off, and
// that n2 was down when the lost writes were made. If the network returns and n2 responds first, n2 records the incarnation of the
// copy, and would then refuse the latest directory of n3. So one acceptance is not enough. A process is witnessed only once a peer has
// accepted it, and it has asked all the other witnesses that it can reach. Until then it takes no part in the cluster. witnesses.go
// has these rounds, twins.go the case of two processes with one id, and forks.go that of two clusters with one id.
type RollbackDetector struct {
	cfg      RollbackConfig
	serving  atomic.Pointer[attached] // nil until Attach
	requests sync.WaitGroup
	counter  atomic.Pointer[engine.Tally] // this store's write counter, as on disk

	nonce     uint64 // lets this process recognize its own request
	witnessed atomic.Bool
	askNow    cluster.Wakeup // wakes Run
	join      []string       // the addresses of --join that have not responded; only the rounds use it

	counters  *prometheus.GaugeVec   // by node
	rollbacks *prometheus.CounterVec // by outcome

	mu struct {
		sync.Mutex
		verified map[base.StoreID]bool         // peers whose records agree with this store
		asking   map[base.StoreID]bool         // peers with a request in flight
		counters map[base.StoreID]engine.Tally // the write counters of peers, from their pings
		refuse   error                         // why this node must exit
	}
}

// checkedStore is the part of shard.Store that rollback detection uses.
type checkedStore interface {
	peerLister
	Promises() uint64
	KeptAside() (out []string)
	Forget(what shard.Forgotten) (stopped bool, err error)
}

// attached holds the dependencies that exist only while the node serves.
type attached struct {
	ctx       context.Context // of the requests to peers
	peers     *cluster.Peers
	store     checkedStore
	transport *transport.Transport
}

// NewRollbackDetector returns a detector that has verified no peer.
func NewRollbackDetector(cfg RollbackConfig) *RollbackDetector {
	r := &RollbackDetector{cfg: cfg, nonce: rand.Uint64(), askNow: cluster.NewWakeup()}
	r.join = slices.DeleteFunc(slices.Clone(cfg.Join), func(addr string) bool { return addr == cfg.Addr })
	f := promutil.With(cfg.Registerer)
	r.counters = f.GaugeVec("shardd_node_tally",
		"Each node's write counter as last seen by this node, used to detect a node that runs on an old copy of its data. The "+
			"counter grows while the node stores Raft log entries or votes.", "node")
	r.rollbacks = f.CounterVec("shardd_node_old_copies_total",
		"Times that a peer was found to run on an old copy of its data. The outcome label is `refused`.", "outcome")
	r.mu.verified, r.mu.asking = make(map[base.StoreID]bool), make(map[base.StoreID]bool)
	r.mu.counters = make(map[base.StoreID]engine.Tally)
	return r
}

// Attach tells the detector that the node serves. Its requests to peers end with ctx.
func (r *RollbackDetector) Attach(ctx context.Context, peers *cluster.Peers, store checkedStore, t *transport.Transport) {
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

// compareTimeout bounds one request. The peer may first have to listen for another process of the same store.
const compareTimeout = 8 * time.Second

func isFenced(id *engine.Ident, s base.StoreID) bool {
	return slices.ContainsFunc(id.Fences, func(f engine.Fence) bool { return f.Store == s })
}

// toProgress converts the incarnation and write counter of a store to their message.
func toProgress(incarnation uint64, t engine.Tally) *pb.Memory {
	out := &pb.Memory{Incarnation: incarnation, Tally: t.Count}
	for _, l := range t.Incarnations {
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
			t.Incarnations = append(t.Incarnations, engine.Incarnation{ID: l.Id, From: l.From})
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

// mustExit reports whether err is a reason for this node to exit.
func mustExit(err error) bool {
	_, ok := errors.AsType[*engine.OpenError](err)
	return ok
}

// exit stops this node, and returns err.
func (r *RollbackDetector) exit(err error) error {
	err = r.cfg.ExitError(engine.ExitOtherStore, err)
	r.mu.Lock()
	r.mu.refuse = cmp.Or(r.mu.refuse, err)
	r.mu.Unlock()
	r.cfg.Fail(err)
	return err
}

// refusal returns the first error of exit, or nil.
func (r *RollbackDetector) refusal() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.refuse
}

// ask compares the records of this node and of one peer. It stops this node if the peer refuses it. After any other error, the two
// nodes exchange no Raft messages for now.
func (r *RollbackDetector) ask(ctx context.Context, conns *cluster.ConnPool, peer cluster.NodeAddr) error {
	cc, err := conns.To(peer.Addr)
	if err != nil {
		return err
	}
	id, _ := r.cfg.Engine.Ident()
	req := &pb.RecallRequest{
		ClusterId: id.Cluster[:], NodeId: uint64(id.Store), Address: r.cfg.Addr, AskedNodeId: uint64(peer.ID),
		Own: ownProgress(&id), Remembered: r.progressOf(&id, peer.ID), Access: r.cfg.Engine.Access(),
	}
	if m := r.serving.Load(); m != nil {
		req.Serving, req.Process = true, m.transport.Process()
	}
	resp, err := pb.NewInternalServiceClient(cc).Recall(ctx, req)
	if err != nil {
		return err
	}
	r.cfg.OnAccess(resp.Access)
	where := fmt.Sprintf("%s at %s", peer.ID, peer.Addr)
	id, _ = r.cfg.Engine.Ident() // the write counter may have risen during the RPC
	req.Own = ownProgress(&id)
	forked := isFork(req, resp)
	switch {
	case resp.Removed:
		return r.exit(fmt.Errorf("%s says: %s: %w", where, id.Store, transport.ErrRemoved))
	case forked && req.Serving && !resp.Confirmed:
		return fmt.Errorf("%s belongs to another cluster with the same id, and exits", where)
	case forked:
		return r.exitAsFork(where)
	case behind(req.Own, resp.Remembered):
		return r.exitAsOldCopy(id.Store, peer, req.Own, resp.Remembered)
	case resp.Running:
		return r.exit(fmt.Errorf("another process runs as %s and is connected to %s, so this directory is a copy of its data. %s",
			id.Store, where, r.twinAdvice()))
	case behind(resp.Own, req.Remembered): // the peer exits
		r.rollbacks.WithLabelValues("refused").Inc()
		return fmt.Errorf("%s runs on an older copy of its data: it is at %s, but this node has seen it at %s", where,
			progressText(resp.Own), progressText(req.Remembered))
	}
	r.confirm(peer.ID)
	return nil
}

// exitAsOldCopy stops this node because a witness remembers more of it than its directory has.
func (r *RollbackDetector) exitAsOldCopy(self base.StoreID, witness cluster.NodeAddr, own, remembered *pb.Memory) error {
	// A copy from before the witness joined would otherwise serve again after each restart, until the witness has called it.
	if m := r.serving.Load(); m != nil {
		known := engine.PeerRecord{Store: witness.ID, Addr: witness.Addr, Incarnation: m.peers.Book.Incarnation(witness.ID)}
		if err := r.cfg.Engine.RecordPeer(known); err != nil {
			r.cfg.Logger.Warn("cannot record the address of a peer", "peer", witness.ID.String(), "err", err)
		}
	}
	return r.exit(fmt.Errorf("this is an old copy of the data of %s: it ends at %s, but %s at %s has seen %s. "+
		"The copy lacks acknowledged writes or votes, so the node must not run on it. It may hold new writes if the node has served "+
		"on it, so keep it and follow docs/runbooks/alerts.md#sharddoldcopy",
		self, progressText(own), witness.ID, witness.Addr, progressText(remembered)))
}

// confirm records that the records of this node and of a peer agree.
func (r *RollbackDetector) confirm(s base.StoreID) {
	r.mu.Lock()
	fresh := !r.mu.verified[s]
	r.mu.verified[s] = true
	r.mu.Unlock()
	if !r.Witnessed() {
		r.askNow.Poke()
	} else if m := r.serving.Load(); m != nil && fresh {
		m.transport.Retry(s)
	}
}

// isVerified reports whether Raft messages may pass between this node and a peer.
func (r *RollbackDetector) isVerified(s base.StoreID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.verified[s] && r.Witnessed()
}

// verifySoon starts the check with a peer in the background, unless the check has passed or is in flight.
func (r *RollbackDetector) verifySoon(peer cluster.NodeAddr) {
	r.mu.Lock()
	passed := r.mu.verified[peer.ID]
	r.mu.Unlock()
	if !passed {
		r.Recheck(peer)
	}
}

// Recheck starts the check with a peer in the background, even if an earlier process of that peer has passed it.
func (r *RollbackDetector) Recheck(peer cluster.NodeAddr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	m := r.serving.Load()
	if m == nil || r.mu.asking[peer.ID] || peer.Addr == "" || r.cfg.Stopping() {
		return
	}
	r.mu.asking[peer.ID] = true
	r.requests.Go(func() {
		ctx, cancel := context.WithTimeout(m.ctx, compareTimeout)
		defer cancel()
		err := r.ask(ctx, r.cfg.Conns, peer)
		r.mu.Lock()
		delete(r.mu.asking, peer.ID)
		r.mu.Unlock()
		if err == nil || mustExit(err) {
			return
		}
		r.identify(peer.Addr)
		if ctx.Err() == nil && status.Code(err) != codes.Unavailable {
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
	case asker == 0:
		return nil, status.Errorf(codes.InvalidArgument, "rollback check: %s cannot be asked by n0", id.Store)
	case asker == id.Store:
		return r.meetTwin(&id, req), nil
	}
	resp := &pb.RecallResponse{
		Own: ownProgress(&id), Remembered: r.progressOf(&id, asker), Serving: r.serving.Load() != nil, Removed: isFenced(&id, asker),
	}
	if resp.Removed {
		return resp, nil
	}
	resp.Access = r.cfg.Engine.Access()
	r.cfg.OnAccess(req.Access)
	where, forked := fmt.Sprintf("%s at %s", asker, req.Address), isFork(req, resp)
	switch {
	case forked && req.Serving && !r.Witnessed():
		_ = r.exitAsFork(where) // the response tells the peer
	case forked:
		resp.Confirmed = true
		r.cfg.Logger.Warn("a node of another cluster with the same id was refused", "peer", where)
	case behind(resp.Own, req.Remembered):
		_ = r.exitAsOldCopy(id.Store, cluster.NodeAddr{ID: asker, Addr: req.Address}, resp.Own, req.Remembered) // the response tells the peer
	case behind(req.Own, resp.Remembered):
		r.rollbacks.WithLabelValues("refused").Inc()
		r.cfg.Logger.Warn("a node was started on an old copy of its data", "peer", where, "has", progressText(req.Own),
			"remembered", progressText(resp.Remembered))
	case r.otherProcessRuns(ctx, req):
		resp.Running = true
	default:
		r.confirm(asker)
	}
	return resp, nil
}

// RollbackCheck is the name of the health check that [RollbackDetector.Check] implements.
const RollbackCheck = "copies"

// Check fails if a local replica is kept aside, because it has writes that its shard has lost. The node keeps serving.
func (r *RollbackDetector) Check() error {
	var all []error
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
func Forgotten(store checkedStore, req *pb.ForgottenRequest) (*pb.ForgottenResponse, error) {
	stopped, err := store.Forget(shard.Forgotten{
		Shard: base.ShardID(req.ShardId), Replica: base.ReplicaID(req.ReplicaId), Term: req.Term, Index: req.Index,
	})
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return &pb.ForgottenResponse{Stopped: stopped}, nil
}
