// Package txn runs batches that span several shards, using two-phase commit (docs/design/atomic.md#batches).
//
// A batch is committed as soon as all its participants are prepared. So the coordinator keeps nothing on disk. If it dies, the
// leader of any participating shard can determine the outcome and finish the batch.
//
//	batch.go       the coordinator: divides a batch by shard, prepares the participants, responds, and retries
//	contention.go  predicts which keys a batch will have to wait for, waits for locks, and keeps its counters free meanwhile
//	group.go       commits batches that add to one counter together
//	intent.go      commits transactions that write one shard, with one log entry
//	stamped.go     keeps stamped keys in the order of their acknowledgments
//	resolve.go     determines the outcome of an attempt, and applies it in all shards
//	recover.go     finishes attempts that their coordinator has abandoned
//
// The outcome of a batch never depends on a clock. Timeouts only decide when recovery starts.
package txn

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

// Config says for which node batches are run. All fields but Gate and Registerer are required.
type Config struct {
	Node       base.StoreID
	Store      *shard.Store
	Router     *router.Router
	Clock      clock.Clock
	Gate       *clusterversion.Gate
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Coordinator runs the batches that come to one node, and recovers those that have participants in shards which it leads.
type Coordinator struct {
	cfg     Config
	metrics *metrics
	born    atomic.Uint64 // of the last attempt, or the highest seal floor that was met
	round   atomic.Int64  // how long the last Prepare took that could not wait for a lock, in nanoseconds
	writers writers
	awaited writers // counts only the keys that batches have stepped aside for
	lines   lines

	ctx     context.Context // ends with Run
	cancel  context.CancelFunc
	running sync.WaitGroup // batches
	wake    chan struct{}  // capacity 1: there is something to forget

	mu struct {
		sync.Mutex
		closed   bool
		resolved []resolvedParticipant
	}
	watching struct {
		sync.Mutex
		attempts map[wire.TxnID]*watched // only recoverLoop changes it
	}
}

// New returns a Coordinator. It takes batches until Run has ended.
func New(cfg Config) *Coordinator {
	c := &Coordinator{cfg: cfg, metrics: newMetrics(cfg.Registerer), wake: make(chan struct{}, 1)}
	c.lines.of = make(map[string]*line)
	c.writers.init()
	c.awaited.init()
	c.watching.attempts = make(map[wire.TxnID]*watched)
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Run recovers and forgets batches until ctx ends. Then it calls off those that it coordinates, and joins them.
func (c *Coordinator) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	wg.Go(func() { c.forgetLoop(ctx) })
	wg.Go(func() { c.recoverLoop(ctx) })
	<-ctx.Done()
	c.Drain(0)
	wg.Wait()
	return nil
}

// Drain refuses new batches, and gives the others some time to release their locks.
func (c *Coordinator) Drain(limit time.Duration) {
	c.mu.Lock()
	c.mu.closed = true
	c.mu.Unlock()
	defer time.AfterFunc(limit, c.cancel).Stop()
	c.running.Wait()
}

// defaultTimeout is the timeout of a batch that names none.
const defaultTimeout = 10 * time.Second

// Coordinate runs a valid Transact for a client at an address, and calls done once with its response. It does not block.
func (c *Coordinator) Coordinate(op wire.Op, client string, done func(wire.Response)) {
	if resp, ok := c.cfg.Store.Coordinates(&op); !ok {
		done(resp)
		return
	}
	timeout := cmp.Or(time.Duration(op.Timeout)*time.Millisecond, defaultTimeout)
	b := &batch{c: c, op: op, client: client[:min(len(client), wire.MaxClientLen)]}
	c.mu.Lock()
	closed := c.mu.closed
	if !closed {
		c.running.Go(func() {
			ctxutil.GrowStack()
			b.run(timeout, c.afterRaising(op.Value, timeout, done))
		})
	}
	c.mu.Unlock()
	if closed {
		done(textResponse(wire.Unavailable, "the node is stopping"))
	}
}

func textResponse(code wire.Code, text string) wire.Response {
	return wire.Response{Code: code, Payload: []byte(text)}
}

type metrics struct {
	batches, attempts, recoveries *prometheus.CounterVec
	fallbacks                     *prometheus.CounterVec
	intents, grouped              prometheus.Counter
	lockSeconds                   prometheus.Histogram
	oldest                        prometheus.Gauge
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.With(reg)
	return &metrics{
		batches: f.CounterVec("shardd_txn_batches_total",
			"Cross-shard batches that this node has coordinated, by result. The result "+
				"condition-failed includes transaction conflicts.", "code"),
		attempts: f.CounterVec("shardd_txn_tries_total",
			"Two-phase commit attempts of cross-shard batches, by outcome. If the outcome is often `locked`, batches are competing for "+
				"the same keys.", "outcome"),
		recoveries: f.CounterVec("shardd_txn_recoveries_total",
			"Cross-shard batches that this node recovered because their coordinator had not finished them, by outcome. Failures mean "+
				"that a shard of the batch has no quorum: see `shardctl health`.", "outcome"),
		intents: f.Counter("shardd_txn_intent_commits_total", "Cross-shard transactions that committed without two-phase commit."),
		grouped: f.Counter("shardd_txn_group_commits_total", "Transactions that added to a counter and committed in a group of two or more."),
		fallbacks: f.CounterVec("shardd_txn_fallbacks_total",
			"Transactions that needed a two-phase commit of their own, by the cheaper path that they could not take (`group` or `intent`) "+
				"and the reason.", "path", "reason"),
		lockSeconds: f.Histogram("shardd_txn_lock_seconds",
			"Time from the first Prepare of a two-phase commit attempt until its last lock is released.",
			prometheus.ExponentialBuckets(0.00025, 2.5, 12)),
		oldest: f.Gauge("shardd_txn_oldest_lock_seconds",
			"Age of the oldest lock in the shards that this node leads. If it exceeds a few seconds, see `shardctl locks`."),
	}
}

// fallback counts a batch that cannot take a cheaper path, "group" or "intent".
func (m *metrics) fallback(path, reason string) {
	m.fallbacks.WithLabelValues(path, reason).Inc()
}
