package shard

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/sched"
	"github.com/shardd/shardd/shard/internal/space"
	"github.com/shardd/shardd/shard/liveness"
)

// Store owns the replicas of one node. Its methods are safe for concurrent use.
type Store struct {
	cfg     Config
	engine  *engine.Engine
	clock   clock.Clock
	log     *slog.Logger
	metrics *metrics
	live    *liveness.Monitor // nil: no leases, and nothing quiesces

	replicas replicaTable

	// The parts. Each owns the state of one subject; doc.go lists them with their files.
	lifecycle  lifecycle
	admissions admissions
	ceiling    ceiling
	claims     claims
	installs   installs
	ingestions ingestions
	faults     faults
	feeds      feeds
	pauses     pauses
	locks      locks
	merges     merges
	space      *space.Policy
	peerStores peerStores
	suspects   suspects
	sweeper    sweeper

	asks             asks          // requests for read indexes
	quiescedReplicas atomic.Int64  // their number
	leaseReads       atomic.Uint64 // answered by ReadNow

	pool      *sched.Pool
	workers   []*worker
	applyPool *sched.Pool
	appliers  []*applyWorker

	// used is what the store-wide limits count.
	used struct {
		inbox, queue, uncommitted, apply, reads atomic.Int64
	}
	changes changes // replicas that Changed has to look at

	syncedSteps atomic.Uint64 // with votes, terms or log entries
	proposals   atomic.Uint64 // ids, unique in this incarnation
	contexts    atomic.Uint64 // of read indexes, unique in this incarnation
	sends       atomic.Uint64 // ids of snapshots in flight
	started     atomic.Bool
	stalled     atomic.Bool                                    // the disk has not synced for a while, as of the last tick
	syncTimes   atomic.Pointer[map[base.StoreID]time.Duration] // see SetSyncTimes; nil while all are short

	split    atomic.Pointer[SplitLimits]
	paused   atomic.Bool     // leads only where nobody else can
	logBytes []atomic.Uint64 // of the raft logs, by worker, as of its last tick

	wakeTicker chan struct{} // capacity 1: a worker without awake replicas needs ticks again
}

// controlKey returns the key that wakes worker i of n without naming a shard. Shard ids never come near these keys.
func controlKey(i, n int) uint64 {
	top := uint64(math.MaxUint64)
	return top - top%uint64(n) - uint64(n) + uint64(i)
}

// New loads the replicas of the engine and returns a stopped store. Errors are those of the engine, with their exit
// code, or name the replica that cannot be loaded.
func New(cfg Config) (*Store, error) {
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	s := &Store{cfg: cfg, engine: cfg.Engine, clock: cfg.Clock, log: cfg.Logger, live: cfg.Liveness}
	if cfg.Agreed != nil {
		s.clock = cfg.Agreed.Earliest()
	}
	s.replicas.byShard = make(map[base.ShardID]*replica)
	s.replicas.ranges = newRanges()
	s.SetSplitLimits(cfg.Split)
	s.initParts()
	s.pool = sched.New(cfg.Workers, func(i int, keys []uint64) { s.workers[i].process(keys) })
	s.logBytes = make([]atomic.Uint64, cfg.Workers)
	s.wakeTicker = make(chan struct{}, 1)
	for i := range cfg.Workers {
		s.workers = append(s.workers, newWorker(s, i))
	}
	s.applyPool = sched.New(cfg.ApplyWorkers, func(i int, keys []uint64) { s.appliers[i].process(keys) })
	for range cfg.ApplyWorkers {
		s.appliers = append(s.appliers, newApplyWorker(s))
	}
	s.metrics = newMetrics(s, cfg.Registerer)
	if s.live != nil {
		s.live.Attach(s.hooks())
	}
	if err := s.lifecycle.boot(); err != nil {
		return nil, err
	}
	return s, nil
}

// initParts gives each part what it uses. A part gets the whole store only if it coordinates the workers or other parts.
func (s *Store) initParts() {
	cfg := &s.cfg
	s.feeds.init(cfg)
	s.claims.init(&cfg.Compaction, s.engine)
	s.ingestions = ingestions{engine: s.engine, onMissing: cfg.OnMissingTables}
	s.locks.init(s)
	s.space = space.New(space.Config{
		Self: cfg.Store, Leases: s.hasLeases(), Alive: s.responds, Upkeep: cfg.Upkeep, Describe: s.engine.DescribeSpace,
	})
	s.suspects = suspects{replicas: &s.replicas, tick: cfg.Tick, electionTick: cfg.ElectionTick}
	s.sweeper = sweeper{engine: s.engine, replicas: &s.replicas, write: s.Write, admissions: &s.admissions, clock: s.clock, log: s.log}
	s.sweeper.init(cfg.Registerer)

	s.admissions.init(s)
	s.asks.init(s)
	s.lifecycle.init(s)
	s.faults.store, s.pauses.store, s.merges.store = s, s, s
	s.ceiling.store, s.ceiling.wake = s, make(chan struct{}, 1)
	s.installs = installs{store: s, wake: make(chan struct{}, 1)}
	s.peerStores.store, s.peerStores.supporters.held = s, make(map[base.StoreID]bool)
}

// Run drives the groups until ctx ends. Then it answers every request that still waits: Unavailable if it was never
// proposed, Ambiguous if it was. It starts and joins all goroutines of the store, and can be called once.
func (s *Store) Run(ctx context.Context) error {
	if s.started.Swap(true) {
		return errors.New("shard: Run was already called")
	}
	var wg sync.WaitGroup
	wg.Go(func() { _ = s.pool.Run(ctx) })
	wg.Go(func() { _ = s.applyPool.Run(ctx) })
	wg.Go(func() { runQueue(ctx, s.lifecycle.poll, s.lifecycle.wake) })
	wg.Go(func() { runQueue(ctx, s.installs.poll, s.installs.wake) })
	wg.Go(func() { runQueue(ctx, s.ceiling.poll, s.ceiling.wake) })
	wg.Go(func() { s.tickLoop(ctx) })
	wg.Go(func() { s.admissions.run(ctx) })
	s.sweeper.start(ctx, &wg)
	wg.Go(func() { (&rotator{replicas: &s.replicas, write: s.Write, clock: s.clock}).run(ctx) })
	wg.Go(func() { followCompactions(ctx, s) })
	wg.Wait()
	s.stop()
	return nil
}

func (s *Store) tickLoop(ctx context.Context) {
	timer := time.NewTimer(clock.UntilAligned(s.cfg.Tick))
	defer timer.Stop()
	var last time.Time // last tick for workers without awake replicas, by the clock of the timers
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.wakeTicker: // the timer was set for a store without awake replicas
			timer.Reset(clock.UntilAligned(s.cfg.Tick))
			continue
		case <-timer.C:
		}
		now := time.Now()
		turn := now.Sub(last) >= idleRate*s.cfg.Tick-s.cfg.Tick/2
		if turn {
			last = now
		}
		s.tick(turn)
		step := s.cfg.Tick
		if s.idle() {
			step = s.idleStep()
		}
		timer.Reset(clock.UntilAligned(step))
	}
}

// idleRate is the number of ticks of which one wakes a worker whose replicas are all quiesced.
const idleRate = 10

// idleStep is the time between two ticks of a store whose replicas are all quiesced. It is the time between the heartbeats
// of store liveness, so that both wake the process together.
func (s *Store) idleStep() time.Duration {
	if s.live != nil && s.live.Interval() > s.cfg.Tick {
		return min(s.live.Interval(), idleRate*s.cfg.Tick)
	}
	return 2 * s.cfg.Tick
}

// idle reports whether no worker has anything to tick.
func (s *Store) idle() bool {
	for _, w := range s.workers {
		if !w.idle.Load() {
			return false
		}
	}
	return true
}

// tick gives the workers a tick. Workers without awake replicas get it only if idle is true.
func (s *Store) tick(idle bool) {
	s.peerStores.findLostSupport()
	s.claims.decide(s.clock)
	for _, w := range s.workers {
		if w.idle.Load() && !idle {
			continue
		}
		w.mu.Lock()
		w.mu.ticks++
		w.mu.Unlock()
		s.pool.Enqueue(w.control)
	}
	s.asks.tick()
	if s.ceiling.inDemand() {
		ctxutil.Poke(s.ceiling.wake)
	}
}

// Stepper drives a store on the caller's goroutine, for tests and benchmarks that own the schedule. It must not be mixed with Run.
type Stepper struct{ Store *Store }

// Tick gives every awake replica one tick of raft's clock, with one wake-up per worker.
func (st Stepper) Tick() { st.Store.tick(true) }

// Poll runs everything that is due: one pass of every worker and apply worker, the queued life-cycle steps, and one install. It
// reports whether there was anything to do. Syncs still finish on the engine's goroutine.
func (st Stepper) Poll() (worked bool) { return st.Store.poll() }

func (s *Store) poll() (worked bool) {
	for i := range s.workers {
		worked = s.pool.Poll(i) || worked
	}
	for i := range s.appliers {
		worked = s.applyPool.Poll(i) || worked
	}
	_, released := s.admissions.poll(false)
	worked = s.lifecycle.poll() || released || worked
	worked = s.ceiling.poll() || worked
	return s.installs.poll() || worked
}

// stop ends every replica. The pools have stopped before, so nobody else touches the state of the workers.
func (s *Store) stop() {
	s.admissions.close()
	s.replicas.Lock()
	s.replicas.stopped = true
	all, steps := slices.Collect(maps.Values(s.replicas.byShard)), slices.Collect(maps.Values(s.lifecycle.steps))
	s.replicas.Unlock()
	s.lifecycle.close()
	for _, op := range steps {
		s.lifecycle.endBoundary(op, ErrStopping)
	}
	for _, w := range s.workers { // replicas that were replaced or removed since the worker's last pass are in no map
		w.mu.Lock()
		left, peeks := w.mu.retiring, w.mu.peeks
		w.mu.retiring, w.mu.peeks, w.mu.stopped = nil, nil, true
		w.mu.Unlock()
		if w.out.timer != nil {
			w.out.timer.Stop()
		}
		for _, l := range left {
			l.r.dispose(l.code, l.reason, l.err)
			l.r.applyQueue.close(l.r, l.reason)
		}
		for _, f := range peeks {
			f() // its caller waits for it
		}
	}
	for _, r := range all {
		r.dispose(wire.Unavailable, "store is stopping", ErrStopping)
		r.applyQueue.close(r, "store is stopping")
	}
	s.feeds.log.Close()
	s.log.Info("store stopped", "store", s.cfg.Store, "replicas", len(all))
}

func (s *Store) workerOf(id base.ShardID) *worker { return s.workers[s.pool.Worker(uint64(id))] }

// deadline returns a request's deadline, or the default one if the request has none.
func (s *Store) deadline(d, now time.Duration) time.Duration {
	if d == 0 {
		return now + s.cfg.RequestTimeout
	}
	return d
}

// maxMismatchDescs is the most descriptors that a response carries. A client asks piece by piece for a range that was
// split into more shards.
const maxMismatchDescs = 64

// absent is the response for a shard without a replica here. If other shards here own a part of [lo, hi), or the key lo,
// the shard was merged into one of them or was split off here. The response names them, so that the client can ask them
// instead.
func (s *Store) absent(lo, hi []byte) wire.Response {
	s.metrics.refused(wire.ShardNotFound)
	var others []*base.Descriptor
	if len(lo) > 0 {
		s.replicas.RLock()
		s.replicas.ranges.overlapping(lo, hi, func(d *base.Descriptor) bool {
			others = append(others, d)
			return len(others) < maxMismatchDescs
		})
		s.replicas.RUnlock()
	}
	if len(others) == 0 {
		return wire.Response{Code: wire.ShardNotFound}
	}
	return wire.Response{Code: wire.EpochMismatch, Payload: wire.AppendDescriptors(nil, others...)}
}

// absentFor is absent for the keys of an operation.
func (s *Store) absentFor(op *wire.Op) wire.Response {
	if op.Code.OnRange() {
		return s.absent(op.Key, op.Value)
	}
	return s.absent(op.Key, nil)
}

// routes returns the descriptor of the replica and those of all other shards on this store that own a part of [lo, hi),
// or the key lo if hi is empty. A client with an old descriptor learns all of them without asking the directory.
func (s *Store) routes(r *replica, lo, hi []byte) []*base.Descriptor {
	out := []*base.Descriptor{r.desc.Load()}
	if len(lo) == 0 {
		return out
	}
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	// Loaded again: a split publishes both of its sides under this lock.
	out[0] = r.desc.Load()
	s.replicas.ranges.overlapping(lo, hi, func(d *base.Descriptor) bool {
		if d.Shard != r.shard {
			out = append(out, d)
		}
		return len(out) < maxMismatchDescs
	})
	return out
}
