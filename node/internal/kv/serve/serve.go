// Package serve handles client requests on a node: the unary KV service, and batched streams of operations, which nodes also use
// with each other. It limits the total memory of all requests.
//
//	submit.go     the one path on which operations reach the store
//	stream.go     one batched stream: submits frames of operations, and sends the responses
//	inbound.go    decodes and validates a stream's frames
//	gets.go       the fast path of a stream's Gets, and running them concurrently when they wait for the disk
//	scans.go      passes scans through the node's queue of range reads
//	kv.go         KVService: each call goes through the node's router to the leader
//	callservice.go, callstream.go  CallService: the calls of KVService on one shared stream
//	commit.go     transactions in KVService
//	lock.go       the locks of those transactions
//	requestid.go  request ids, which make the writes of KVService idempotent
//	token.go      the read tokens and claims that callers keep between the calls of a transaction
//	responses.go    the memory limit for responses to unary reads
//	local.go      receives the operations of the node's own router
//	rowguard.go      passes operations that may meet the rows of keyspaces to the client's Row guard
//	priority.go   how callers ask for low priority
//	share.go      per-client limits on bytes in flight and requests per second
//	metrics.go    counts operations, and times the stages of sampled operations
//	spans.go      OpenTelemetry spans of sampled requests
//
// The package sees the node only through Config and Member, and the cluster only through the router.
package serve

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/traffic"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

// Config says for which node requests are served, and what they may take. All fields but Tracer, Traffic and RowGuard are required.
type Config struct {
	// Member returns what requests are served with, or the status with which they are refused as long as the node is no
	// member.
	Member func() (*Member, error)
	Clock  clock.Clock
	// Drain is closed when streams are to end as soon as all that came in is answered, Halt when they are to end at once.
	Drain, Halt <-chan struct{}
	// Gone reports whether the connection from an address is closed. It closes a connection on which nothing could be sent
	// for so long.
	Gone func(from string, still time.Duration) bool

	// Authorizer returns what decides about the operations of a client's stream, by the context of that.
	Authorizer func(stream context.Context) Authorizer
	// RowGuard returns what keeps a client's stream away from the rows of keyspaces. It may be nil.
	RowGuard func(stream context.Context) RowGuard
	// Account returns what counts the operations of a client's stream and bounds them, nil if nothing does.
	Account func(stream context.Context) *quota.Account

	// StreamOps bounds the operations of one stream that have no response yet, StreamBytes their bytes. More are answered
	// Busy.
	StreamOps, StreamBytes int
	// ScanWorkers bounds the pages of each class of scans that are read at the same time.
	ScanWorkers int
	// Governor says how far scans yield to other requests. It may be nil.
	Governor *governor.Governor
	// Pages bounds the pages of scans that all streams hold together, beyond one each.
	Pages int64
	// ResponseBytes bounds the responses to unary reads together, until clients have read them.
	ResponseBytes int64
	// FirstKeys is how many keys a MultiGet reads before it knows how large the values are, at most FirstKeys.
	FirstKeys int

	Registerer prometheus.Registerer
	Tracer     *Tracer // nil: tracing is off
	// Traffic counts the requests of clients for the web console. It may be nil.
	Traffic *traffic.Meter
}

// Member is the member of a cluster that requests are served with.
type Member struct {
	Cluster base.ClusterID
	Node    base.StoreID
	Store   *shard.Store
	Router  *router.Router
	Batches Coordinator
}

// observe gives the later writes that enter this node higher versions than their sender has seen (T25). The node's router passes the
// version on to the other shards of a batch. observe may block while it asks other nodes whether a client's version is real. After an
// error, the sender's writes must be refused.
func (m *Member) observe(ctx context.Context, seen wire.Seen, from rpc.Class) (err error) {
	if from == rpc.ClassClient && !m.Store.Trusts(seen.Version) {
		seen, err = m.Router.Verify(ctx, seen)
	}
	if err == nil {
		m.Store.RaiseFloor(seen.Version)
		m.Router.Observe(seen)
	}
	return err
}

// Coordinator runs batches over several shards.
type Coordinator interface {
	// Coordinate runs a valid Transact for a client at an address, and calls done once. It does not block, and keeps what op
	// points to until then.
	Coordinate(op wire.Op, client string, done func(wire.Response))
}

// clientOf returns the address of the caller.
func clientOf(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok {
		return p.Addr.String()
	}
	return ""
}

// Server serves the requests of one node. It stops in this order: Refuse, Config.Drain is closed, Idle, the gRPC server
// ends, Wait.
type Server struct {
	cfg       Config
	metrics   *metrics
	calls     calls
	responses *responseBudget
	pages     atomic.Int64   // of scans of streams until they are sent, and of Gets that run beside a stream or are large
	readers   sync.WaitGroup // of streams, and what runs their Gets and scans
	gets      coldness
	renewals  renewals
	silences  silences
	refuse    chan struct{}
	scans     *scanqueue.Queue
}

// New returns a Server. It has no goroutines before the first request.
func New(cfg Config) *Server {
	return &Server{
		cfg: cfg, metrics: newMetrics(cfg.Registerer), refuse: make(chan struct{}),
		responses: newResponseBudget(cfg.ResponseBytes, cfg.Gone),
		scans:     scanqueue.New(scanqueue.Config{Workers: cfg.ScanWorkers, Governor: cfg.Governor, Registerer: cfg.Registerer}),
	}
}

// Scans returns the queue that all range reads of the node have to pass.
func (s *Server) Scans() *scanqueue.Queue { return s.scans }

// Register adds the services to a gRPC server, which needs Unary among its interceptors.
func (s *Server) Register(r grpc.ServiceRegistrar) {
	pb.RegisterKVServiceServer(r, &kvService{s: s})
	rpcserver.BatchService{Accept: s.acceptStream, TraceContext: s.cfg.Tracer != nil}.Register(r)
}

// Unary is the interceptor of all calls of the node's gRPC server. It counts them, and bounds the memory of their responses.
func (s *Server) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	s.calls.enter()
	defer s.calls.leave()
	if kind, ok := unaryKind(info.FullMethod); ok {
		defer s.cfg.Traffic.Time(kind, time.Now())
	}
	ctx, err := withPriority(ctx)
	if err := cmp.Or(err, checkFields(info.FullMethod, req)); err != nil {
		return nil, err
	}
	if t := s.cfg.Tracer; t != nil {
		return t.unary(ctx, req, info.FullMethod, func(ctx context.Context, req any) (any, error) {
			return s.responses.unary(ctx, req, info, next)
		})
	}
	return s.responses.unary(ctx, req, info, next)
}

// Refuse has the operations of streams refused from now on. It is called once.
func (s *Server) Refuse() { close(s.refuse) }

// Idle returns a channel that is closed once no call or stream is open. It is called once, when nothing new is let in.
func (s *Server) Idle() <-chan struct{} { return s.calls.wait() }

// Wait waits for the goroutines of streams, after the gRPC server has ended.
func (s *Server) Wait() { s.readers.Wait() }

// Pages returns how many pages the streams hold now.
func (s *Server) Pages() int64 { return s.pages.Load() }

// ResponseBytes returns how many bytes the responses to unary reads take now.
func (s *Server) ResponseBytes() int64 { return s.responses.all.Used() }

// calls counts the unary calls and operation streams, for which a graceful stop waits. It leaves out the raft streams of
// other nodes, which last as long as the process.
type calls struct {
	mu   sync.Mutex
	open int
	idle chan struct{} // closed when open comes to 0; nil if nobody waits
}

func (c *calls) enter() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.open++
}

func (c *calls) leave() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.open--
	if c.open == 0 && c.idle != nil {
		close(c.idle)
		c.idle = nil
	}
}

func (c *calls) wait() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	done := make(chan struct{})
	if c.open == 0 {
		close(done)
	} else {
		c.idle = done
	}
	return done
}

// Authorizer decides what the client of one stream may do. Its methods may be called at the same time.
type Authorizer interface {
	// Denied says why the client may not do an operation, "" if it may. The operation is valid. Denied also sets its Readable.
	Denied(op *wire.Op) string
	// Redact takes out of a response what the client may not know.
	Redact(resp *wire.Response)
}

// deny marks the operations of a frame that the client may not do, and those that have to pass the row guard before they run.
func (st *opStream) deny(in *inbound) {
	if st.authorizer == nil {
		return
	}
	for i := range in.ops {
		if p := &in.ops[i]; p.refused == "" {
			p.refused = st.authorizer.Denied(&p.op)
			p.denied = p.refused != ""
			p.guarded = p.op.Code != wire.OpScan && p.op.MeetsKeyspaceRoot() && st.rowGuard != nil
		}
	}
}
