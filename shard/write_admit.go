package shard

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/admission"
)

// Admission of writes (docs/design/write-path.md). Sample: after each flush, and steadily while compactions are behind, the
// controller gives the rate that this store takes from each leader. Tell: the heartbeats of store liveness carry it to the other
// stores. Hold: a leader lets a write wait until every store of its shard has room for it. Release: the write goes through
// Write's checks again. Nothing that waits is in a log, so a crash loses only the request, and every refusal is definite.
//
// A foreground write does not wait for a slow or drained follower that the quorum can spare. Flow control then keeps the appends
// to that follower within its rate (pass_flow.go).

const (
	// sampleEvery is the time between two samples of a store that is behind.
	sampleEvery = 500 * time.Millisecond
	// sampleFlushEvery is the same for a store that is flushing, whose memtables can fill up much faster than L0.
	sampleFlushEvery = 100 * time.Millisecond
	// releaseEvery is the least time between two releases: writes that leave together share log entries and syncs.
	releaseEvery = 4 * time.Millisecond
	// maxAdmissionWait bounds the queue in time. A write that would wait longer gets Busy.
	maxAdmissionWait = 2 * time.Second
	// maxPrepareWait is when a Prepare goes on although its turn has not come; later writes wait for its bytes instead. The
	// other parts of its batch hold their locks meanwhile, and have it aborted after a second.
	maxPrepareWait = 250 * time.Millisecond
	// limitHeartbeats is after how many missed heartbeats the limit of another store lapses, and limitLifetime the least time for that.
	limitHeartbeats = 4
	limitLifetime   = 3 * time.Second
)

// TargetSublevels is the depth of L0 at which admission control keeps a store under too much load.
const TargetSublevels = admission.TargetSublevels

// WriteLimit is the rate at which a store takes writes from each leader.
type WriteLimit = admission.Limit

// Admission says whether and why a store delays writes. Rates are in bytes per second.
type Admission struct {
	Off      bool // by Config.NoAdmission
	Backlog  engine.Backlog
	Pressure float64 // 1 is where a store settles under too much load
	Capacity float64 // what its compactions keep up with; 0: not known
	Rate     float64 // what it takes from all leaders together; 0: no limit

	// Limits are those that the leaders on this store keep to: its own, and those of other stores.
	Limits []WriteLimit
	// Wait is for how long the write that was released last has waited, or 0 if that was more than a second ago.
	Wait time.Duration

	// FlushCapacity is what flushes keep up with, if it is they that limit Rate; otherwise 0.
	FlushCapacity float64
	// Shedding says that the store has just rejected writes because a shard's backlog was too long.
	Shedding bool
	// LowRate is the pace of low-priority writes while they pause for foreground requests, otherwise 0. LowBytes are waiting.
	LowRate  float64
	LowBytes int64
	// Pausing says that a backup, a restore or a sweep has just paused for foreground requests.
	Pausing bool
}

// admissions applies backpressure: it delays writes while compactions are behind. It is safe for concurrent use.
type admissions struct {
	store   *Store
	backlog func() (engine.Backlog, bool) // the engine's; tests have their own
	wake    chan struct{}                 // capacity 1: the loop has to set its timer again

	limiting atomic.Bool   // there is a limit, or a write waits
	written  atomic.Uint64 // bytes of entries applied
	ownRate  atomic.Uint64 // for each sender

	governor   *governor.Governor // nil with NoAdmission
	foreground lately             // a replica has had a foreground write
	slow       lately             // the governor runs a trial of the commits of such writes
	shed       lately             // a write was rejected for a shard's backlog
	yielding   lately             // a low-priority write has waited
	pausing    lately             // background work has paused

	waitSeconds, lowWaitSeconds prometheus.Histogram
	pausedSeconds               prometheus.Counter

	mu struct { // only the governor's lock is taken under it
		sync.Mutex
		queue      admission.Queue[WriteRequest]
		background admission.Background[WriteRequest]
		control    admission.Controller
		sampled    time.Duration // when last
		released   time.Duration // the same
		waited     time.Duration // by the last write then
		limitSince time.Duration // of this store's own limit
		lowYields  bool          // see paceLowLocked
		strained   bool          // at the last sample, the backlog was at least strainedPressure
		closed     bool
	}
}

func (g *admissions) init(s *Store) {
	g.store, g.wake = s, make(chan struct{}, 1)
	g.backlog = func() (engine.Backlog, bool) { return s.engine.Backlog() }
	if !s.cfg.NoAdmission {
		g.governor = cmp.Or(s.cfg.Governor, governor.New(s.cfg.Clock, nil, false))
	}
	f := promutil.With(s.cfg.Registerer)
	g.waitSeconds = f.Histogram("shardd_admission_wait_seconds",
		"Time that admission control delayed writes because a store's compactions were behind. `shardctl why writes` "+
			"names the store.", prometheus.ExponentialBuckets(0.002, 2, 11))
	g.lowWaitSeconds = f.Histogram("shardd_admission_low_priority_wait_seconds",
		"Time that low-priority writes waited for a turn, because of foreground writes or compactions.",
		prometheus.ExponentialBuckets(0.002, 2, 13))
	g.pausedSeconds = f.Counter("shardd_admission_background_pause_seconds_total",
		"Time that backups, restores and expiry sweeps paused because foreground requests were delayed.")
	gauge := func(name, help string, read func() float64) {
		f.GaugeFunc("shardd_admission_"+name, help, func() float64 {
			g.mu.Lock()
			defer g.mu.Unlock()
			return read()
		})
	}
	gauge("limit_bytes_per_second", "Write rate that this store accepts while its compactions or flushes are behind; "+
		"0 means no limit. If the limit persists, add nodes, or give this node a faster disk or more CPUs.",
		func() float64 { return g.mu.control.Rate })
	gauge("capacity_bytes_per_second", "Write rate that this store's compactions can sustain, as last measured.",
		func() float64 { return g.mu.control.Capacity })
	gauge("waiting_bytes", "Bytes of writes that admission control is delaying on this store.",
		func() float64 { return float64(g.mu.queue.Bytes() + g.mu.background.Bytes()) })
	gauge("low_priority_bytes_per_second", "Rate at which this store's leaders accept low-priority writes while those yield to "+
		"foreground requests; 0 means that none are yielding.", func() float64 { return g.lowRateLocked(s.clock.Boot()) })
}

// mustBeAdmitted reports whether admission control may delay a write. The meta shard is exempt, because everything waits for it.
func mustBeAdmitted(op *wire.Op) bool { return op.Code.Throttled() && op.Shard != base.MetaShard }

// receive decides about a valid write. If taken is false it goes on now. Otherwise it waits here if ok, or a refuses it.
func (g *admissions) receive(r *replica, op *wire.Op, req *WriteRequest, now time.Duration) (resp wire.Response, ok, taken bool) {
	if req.state = (writeState{}); !mustBeAdmitted(op) {
		return resp, true, false
	}
	if req.state = (writeState{class: foreground, sheddable: op.Sheddable()}); req.Low {
		req.state.class = lowPriority
	}
	switch {
	case g.store.cfg.NoAdmission || !r.lead.Load().leads:
		return resp, true, false
	case req.Low:
		return g.delayLow(r, req, now)
	}
	g.noteForeground(now)
	if !g.limiting.Load() {
		return resp, true, false
	}
	return g.delayWrite(r, req, now)
}

// behind is the response to a write that would wait too long for the write rate limit of a store.
func (s *Store) behind(slowest base.StoreID, shard base.ShardID, wait time.Duration) wire.Response {
	ms := uint64(max(wait/4/time.Millisecond, busyStoreMs))
	if slowest == 0 {
		return s.overloaded("admission", ms, "too many writes to %s are waiting; write more slowly, or see shardctl why writes", shard)
	}
	return s.overloaded("admission", ms, "the flushes or compactions of %s are behind, and writes to %s wait for %s; "+
		"write more slowly, or see shardctl why writes", slowest, shard, wait.Round(time.Millisecond))
}

// delayWrite is receive for a foreground write while there are write rate limits.
func (g *admissions) delayWrite(r *replica, req *WriteRequest, now time.Duration) (resp wire.Response, ok, taken bool) {
	s, d, size := g.store, r.desc.Load(), int64(len(req.Raw))
	var few [4]base.StoreID
	spared := g.appendSpared(few[:0], d)
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.mu.closed {
		return resp, true, false
	}
	q := &g.mu.queue
	turn, slowest, wait := q.Turn(d, spared, now)
	if !wait {
		q.Charge(d, spared, size, now)
		return resp, true, false
	}
	ahead := turn - now
	if !req.state.sheddable { // others wait for its locks, or its claim would lapse
		turn = min(turn, now+maxPrepareWait)
	}
	if ahead > maxAdmissionWait || turn >= req.Deadline || q.Bytes() > 0 && q.Bytes()+size > s.cfg.Limits.StoreQueue {
		return s.behind(slowest, r.shard, ahead), false, true
	}
	if first, waits := q.Next(); !waits || turn < first {
		ctxutil.Poke(g.wake)
	}
	q.Charge(d, spared, size, now)
	req.state.granted = true
	q.Add(admission.Waiting[WriteRequest]{Write: *req, Shard: r.shard, Size: size, Since: now, Turn: turn})
	return resp, true, true
}

// isWeak reports whether another store is drained, slow or short of space. A rate limit alone does not make a store weak: under
// a bulk load every store has one at times, and whichever was left behind would need Raft snapshots.
func (g *admissions) isWeak(store base.StoreID) bool {
	cfg := &g.store.cfg
	return store != cfg.Store && cfg.MayLead != nil && !cfg.MayLead(store)
}

// appendSpared appends the weak stores of a shard, as far as it has a live quorum without them.
func (g *admissions) appendSpared(spared []base.StoreID, d *base.Descriptor) []base.StoreID {
	for i := range d.Replicas {
		store := d.Replicas[i].Store
		if g.isWeak(store) && base.HasQuorum(d, func(o base.StoreID) bool {
			return o != store && !slices.Contains(spared, o) && g.store.space.TakesEntries(o)
		}) {
			spared = append(spared, store)
		}
	}
	return spared
}

// pacesAppends reports whether appends to a store have to ask mayAppend. lags says that the store is catching up.
func (g *admissions) pacesAppends(store base.StoreID, lags bool) bool {
	return g.limiting.Load() && (lags || g.isWeak(store))
}

func (g *admissions) mayAppend(store base.StoreID, now time.Duration) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.mu.queue.MayAppend(store, now)
}

func (g *admissions) chargeAppend(store base.StoreID, size int64, now time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.queue.ChargeAppend(store, size, now)
}

// onWriteRate is liveness.Hooks.OnWriteRate. The limit of a store that falls silent lapses.
func (g *admissions) onWriteRate(store base.StoreID, rate uint64) {
	s := g.store
	if s.cfg.NoAdmission {
		return
	}
	lifetime := limitLifetime
	if s.live != nil {
		lifetime = max(lifetime, limitHeartbeats*s.live.Interval())
	}
	until := s.clock.Boot() + lifetime
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.queue.SetLimit(store, float64(rate), until)
	if rate > 0 && !g.limiting.Swap(true) {
		ctxutil.Poke(g.wake)
	}
}

// run samples and releases until ctx ends. It has no timer while no store is behind.
func (g *admissions) run(ctx context.Context) {
	if g.store.cfg.NoAdmission {
		return
	}
	timer := time.NewTimer(never)
	defer timer.Stop()
	for grown := true; ; { // a store may start with a backlog
		if next, _ := g.poll(grown); next == never {
			timer.Stop()
		} else {
			timer.Reset(next)
		}
		grown = false
		select {
		case <-ctx.Done():
			return
		case <-g.store.engine.BacklogGrown():
			grown = true
		case <-g.wake:
		case <-timer.C:
		}
	}
}

// poll does what is due, and returns after how long it wants to be called again. One goroutine calls it.
func (g *admissions) poll(grown bool) (next time.Duration, worked bool) {
	s := g.store
	now := s.clock.Boot()
	g.mu.Lock()
	every, sampled := g.samplePeriodLocked(), g.mu.sampled
	g.mu.Unlock()
	if now-sampled >= every || grown && every != sampleEvery {
		g.sample(now)
	}

	g.mu.Lock()
	q := &g.mu.queue
	q.Expire(now)
	due := q.Take(now)
	g.mu.Unlock()
	if len(due) > 0 {
		reqs := make([]WriteRequest, len(due))
		for i := range due {
			reqs[i] = due[i].Write
			g.waitSeconds.Observe((now - due[i].Since).Seconds())
		}
		s.write(reqs, true)
	}
	worked = g.releaseLow(now) || len(due) > 0

	g.mu.Lock()
	defer g.mu.Unlock()
	if q.Done(due); len(due) > 0 {
		g.mu.released, g.mu.waited = now, now-due[len(due)-1].Since
	}
	g.limiting.Store(!q.Idle() || g.mu.background.Bytes() > 0)
	next = never
	if every := g.samplePeriodLocked(); every != never {
		next = g.mu.sampled + every - now
	} else if !q.Idle() {
		next = sampleEvery // for limits that lapse
	}
	if turn, ok := q.Next(); ok {
		next = min(next, max(turn-now, releaseEvery))
	}
	if turn, ok := g.mu.background.Next(q, g.mu.lowYields); ok {
		next = min(next, max(turn-now, releaseEvery), linger/4) // foreground writes may end, or a limit may be lifted
	}
	return next, worked
}

// samplePeriodLocked returns the time from one sample to the next, or never if the next flush is soon enough.
func (g *admissions) samplePeriodLocked() time.Duration {
	switch c := &g.mu.control; {
	case c.Behind:
		return sampleEvery
	case c.Flushing:
		return sampleFlushEvery
	case g.mu.strained: // the governor must hear when that ends
		return 2 * sampleEvery
	}
	return never
}

func (g *admissions) lowRateLocked(now time.Duration) float64 {
	if !g.yielding.at(now) || !g.mu.lowYields {
		return 0
	}
	return g.mu.background.Pacer.Rate()
}

func sampleOf(b *engine.Backlog) admission.Sample {
	return admission.Sample{
		Sublevels: b.Sublevels, Debt: float64(b.DebtBytes) / float64(max(b.DebtLimit, 1)), Blocked: b.Blocked != "",
		Backlog: b.L0Bytes + b.DebtBytes, MemTable: b.MemTableBytes, Flushed: b.FlushedBytes, Ingested: b.IngestedBytes, Busy: b.Busy,
		MemTables: b.FullMemTables, FlushBusy: b.FlushBusy,
	}
}

// sample shows the engine to the controller, and sets this store's own limit.
func (g *admissions) sample(now time.Duration) {
	s := g.store
	b, ok := g.backlog()
	if !ok {
		b.Blocked = "the store has stopped"
	}
	sample := sampleOf(&b)
	sample.At, sample.Written, sample.Senders = now, g.written.Load(), len(s.PeerStores())+1

	strained := !sample.Blocked && sample.Pressure() >= strainedPressure

	g.mu.Lock()
	g.mu.strained = strained
	was := g.mu.control
	c := was.Next(sample)
	g.mu.control, g.mu.sampled = c, now
	g.mu.queue.SetLimit(s.cfg.Store, c.SenderRate(), never)
	if was.Rate == 0 {
		g.mu.limitSince = now
	}
	lasted := now - g.mu.limitSince
	g.mu.Unlock()
	g.ownRate.Store(uint64(c.SenderRate()))
	g.governor.SetBehind(c.Rate > 0 || strained)

	switch {
	case c.Rate > 0 && was.Rate == 0 && c.FlushCapacity > 0:
		s.log.Info("writes are limited: flushes are behind", "bytes_per_second", uint64(c.Rate), "full_memtables", b.FullMemTables)
	case c.Rate > 0 && was.Rate == 0:
		s.log.Info("writes are limited: compactions are behind", "bytes_per_second", uint64(c.Rate), "l0_sublevels", b.Sublevels,
			"debt_bytes", b.DebtBytes)
	case c.Rate == 0 && was.Rate > 0 && b.Blocked != "":
		s.log.Warn("writes are no longer limited: compactions cannot run", "reason", b.Blocked, "l0_sublevels", b.Sublevels)
	case c.Rate == 0 && was.Rate > 0:
		s.log.Info("writes are no longer limited: flushes and compactions have caught up", "after", lasted.Round(time.Second))
	}
}

// close answers the writes that wait, once the loop has ended. Later ones pass, and are refused by their replicas.
func (g *admissions) close() {
	g.mu.Lock()
	g.mu.closed = true
	left := g.mu.queue.Take(never)
	g.mu.queue.Done(left)
	low := g.mu.background.Expire(never)
	g.mu.background.Done(low)
	left = append(left, low...)
	g.mu.Unlock()
	for i := range left {
		req, resp := &left[i].Write, textResponse(wire.Unavailable, "store is stopping")
		resp.Req = req.Req
		req.Waiter.Complete(req.Req, resp)
	}
}

// Admission returns the state of admission now.
func (s *Store) Admission() Admission { return s.admissions.state() }

func (g *admissions) state() Admission {
	b, _ := g.backlog()
	now := g.store.clock.Boot()
	g.mu.Lock()
	defer g.mu.Unlock()
	a := Admission{
		Off: g.store.cfg.NoAdmission, Backlog: b, Pressure: sampleOf(&b).Pressure(),
		Capacity: g.mu.control.Capacity, Rate: g.mu.control.Rate, Limits: g.mu.queue.Limits(),
		FlushCapacity: g.mu.control.FlushCapacity, Shedding: g.shed.at(now), Pausing: g.pausing.at(now),
		LowRate: g.lowRateLocked(now), LowBytes: g.mu.background.Bytes(),
	}
	if now-g.mu.released <= time.Second {
		a.Wait = g.mu.waited
	}
	return a
}
