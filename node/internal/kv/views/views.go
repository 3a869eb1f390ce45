// Package views opens and serves views. A view is a consistent snapshot of any number of shards (docs/design/reads.md). The Go
// client calls it a Snapshot.
//
// A view consists of a plan, which lists its shards and where they are, and of a copy on each node that has replicas of those
// shards. The node that opens a view has no special role afterwards.
//
//	take.go     the coordinator's attempts, and their last phases: pin, publish
//	cut.go      their first phases, which find the shards' positions at one instant: survey, drain, hold (the write pause), release
//	census.go   the shards that the leaders have described, and whether they cover the keys
//	plan.go     the plan, its parts, and the search for a shard in the parts of other nodes
//	batches.go  decides which unfinished cross-shard batches belong to the view
//	peer.go     the RPCs between nodes
//	reserved.go each node's side of the phases
//	table.go    a node's plans and copies, with their lifetimes and limits
//	serve.go    the readers' RPCs, which any node forwards to a node with a copy
//	read.go     gets and scans in a copy
//	walk.go     reads of whole shards, for backups
//	calls.go    concurrent calls to many nodes
//
// The package writes nothing to disk, and runs no timer while the node has no view.
package views

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/changelog"
)

// viewedStore is the part of shard.Store that a Service uses.
type viewedStore interface {
	Reserve() *shard.Reservation
	History() *changelog.Log
	Descriptor(id base.ShardID) (*base.Descriptor, bool)
	Status(id base.ShardID) (shard.Status, bool)
}

// Config says for which node views are served. All fields but Scans and Governor are required.
type Config struct {
	Node   base.StoreID
	Store  viewedStore
	Engine *engine.Engine
	Router *router.Router
	Seal   SealFunc
	Scans  *scanqueue.Queue
	// Peers returns the other nodes of the cluster, and Dial the connection to one.
	Peers func() []base.StoreID
	Dial  func(base.StoreID) (grpc.ClientConnInterface, error)

	// MaxViews bounds the copies on this node.
	MaxViews int
	// Governor hears how much of the disk the waiting of a backup has cost.
	Governor *governor.Governor

	Clock      clock.Clock
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Service implements ViewService and ViewPeerService.
type Service struct {
	pb.UnimplementedViewServiceServer
	pb.UnimplementedViewPeerServiceServer

	cfg     Config
	metrics *metrics
	table   *table

	slowUntil atomic.Int64 // on the boot clock; see slowFor

	ctx     context.Context // ends with Run
	cancel  context.CancelFunc
	running sync.WaitGroup // goroutines, and calls that use the engine

	mu struct {
		sync.Mutex
		reservations map[string]*reservation
		shunned      map[base.StoreID]bool // have failed their last read, and are asked last
	}
}

// New returns a Service. It takes calls until Run has ended.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, metrics: newMetrics(cfg.Registerer)}
	s.table = newTable(&s.cfg, s.metrics)
	s.mu.reservations, s.mu.shunned = make(map[string]*reservation), make(map[base.StoreID]bool)
	s.ctx, s.cancel = context.WithCancel(context.Background())
	return s
}

// Run frees the views that are over, until ctx ends. Then it frees all.
func (s *Service) Run(ctx context.Context) error {
	s.table.run(ctx)
	s.mu.Lock()
	s.cancel()
	s.mu.Unlock()
	s.running.Wait()
	s.table.close()
	return nil
}

// enter adds one to running, unless the node is stopping.
func (s *Service) enter() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return status.Errorf(codes.Unavailable, "%s is stopping", s.cfg.Node)
	}
	s.running.Add(1)
	return nil
}

// Caller is who makes a call of ViewService. The node has checked its rights on the keys of the request.
type Caller struct {
	Name      string // for people
	Principal string
	Admin     bool // may use the views of others
	Backup    bool // its views need not be free of prepared stamped puts (C7), because a restore continues above all their timestamps
}

type callerKey struct{}

// WithCaller returns the context for a call of ViewService.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

func callerOf(ctx context.Context) Caller {
	c, _ := ctx.Value(callerKey{}).(Caller)
	return c
}

func spansOf(ranges []*pb.ViewRange) wire.Spans {
	spans := make([]wire.Span, len(ranges))
	for i, r := range ranges {
		spans[i] = wire.UserSpan(r.Start, r.End)
	}
	return wire.Union(spans)
}

func rangesOf(spans wire.Spans) []*pb.ViewRange {
	ranges := make([]*pb.ViewRange, len(spans))
	for i, s := range spans {
		ranges[i] = &pb.ViewRange{Start: s.Start[1:], End: s.End[1:]}
	}
	return ranges
}

// checkRange refuses a range of user keys that holds none. A bound may be the successor of the longest key.
func checkRange(start, end []byte) error {
	if n := max(len(start), len(end)); n > base.MaxKeySize+1 {
		return status.Errorf(codes.InvalidArgument, "a range bound has %d bytes, but the limit is %d", n, base.MaxKeySize+1)
	}
	if len(end) > 0 && string(start) >= string(end) {
		return status.Errorf(codes.InvalidArgument, "range [%.64q, %.64q): the start must be less than the end", start, end)
	}
	return nil
}

type metrics struct {
	attempts, ended *prometheus.CounterVec
	pauseSeconds    prometheus.Histogram
	phaseSeconds    *prometheus.HistogramVec
	open, kept      prometheus.Gauge
}

func newMetrics(reg prometheus.Registerer) *metrics {
	buckets := prometheus.ExponentialBuckets(0.0005, 2, 12)
	f := promutil.With(reg)
	m := &metrics{
		attempts: f.CounterVec("shardd_view_tries_total",
			"Attempts of this node to open a view, by result: ok, or the phase that failed. Elections cause "+
				"a few failures. If all attempts fail, see `shardctl health`.", "outcome"),
		ended: f.CounterVec("shardd_view_ended_total",
			"Copies of views that this node has freed, by reason: closed, unused, expired (the reader did not renew it) or "+
				"evicted (the disk was low on space, or view-disk-limit was reached).", "reason"),
		pauseSeconds: f.Histogram("shardd_view_hold_seconds",
			"Duration of the write pauses that this node made to open views. If they are long, see shardd_view_phase_seconds.",
			buckets),
		phaseSeconds: f.HistogramVec("shardd_view_phase_seconds",
			"Time per phase of the views that this node has opened. Writes wait during the phase hold, and until release reaches them.",
			buckets, "phase"),
		open: f.Gauge("shardd_view_open",
			"Views that this node has a copy of. The limit is max-views. `shardctl views list` shows their owners."),
		kept: f.Gauge("shardd_view_kept_bytes", "Obsolete files that open views keep on disk. `shardctl views close` frees them."),
	}
	return m
}
