package shard

import (
	"context"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/admission"
)

// Priorities (docs/design/admission.md#priorities). Notice: a store sees the foreground writes that it leads, and learns of those
// that it follows from a hint in their log entries. Hold: while there are any, or while compactions are behind, low-priority writes
// wait at their leader for a turn, which comes sooner the fewer foreground writes there are. Pause: backups, restores and sweeps
// pause while foreground writes are slow. Nothing that waits is in a log, so every rejection is definite.

const (
	// linger is for how long after a foreground write the store expects another.
	linger = 500 * time.Millisecond
	// smallWrite is the number of bytes for which a large foreground write counts as one write.
	smallWrite = 1 << 10
	// A foreground write is slow if it takes more than twice the base latency plus slowMargin. Foreground writes suffer while more
	// than one in sufferingShare is slow.
	slowMargin     = time.Millisecond
	sufferingShare = 10
	// Background work pauses for yieldFactor times as long as it has worked, so it keeps a quarter of its speed. longestYield
	// bounds a pause, because a long stretch of work has mostly waited for a remote service.
	yieldFactor  = 3
	longestYield = 50 * time.Millisecond
)

// lately remembers whether something has happened within the last linger. It is safe for concurrent use.
type lately struct{ until atomic.Int64 }

func (l *lately) note(now time.Duration) {
	if until := int64(now + linger); until-l.until.Load() > int64(linger/64) { // most calls only read the shared cache line
		l.until.Store(until)
	}
}

func (l *lately) at(now time.Duration) bool { return int64(now) < l.until.Load() }

// foregroundWrites is what a store knows of the foreground writes to its replicas. It is safe for concurrent use.
type foregroundWrites struct {
	present       lately
	slowHere      lately // of the shards that this store leads
	slowElsewhere lately // of those that it follows
	slowShare     atomic.Int32
	count         atomic.Int64 // in small writes
}

// countEntry records a log entry of foreground writes that this store has proposed or appended.
func (f *foregroundWrites) countEntry(writes uint32, bytes int) {
	f.count.Add(max(int64(writes), int64(bytes/smallWrite)))
}

// noteLatency records a commit of foreground writes that this store has led.
func (f *foregroundWrites) noteLatency(latency, unloaded, now time.Duration) {
	const all = 1 << 16
	share := f.slowShare.Load()
	if share -= share / 32; latency > 2*unloaded+slowMargin {
		share += all / 32
	}
	if f.slowShare.Store(share); share > all/sufferingShare { // of concurrent calls any may win
		f.slowHere.note(now)
	}
}

// hint returns what a proposal tells the followers.
func (g *admissions) hint(r *replica, p *proposal, now time.Duration) wire.EntryHint {
	switch {
	case r.shard == base.MetaShard || !g.store.cfg.Gate.Allows(clusterversion.V4):
		return wire.HintNone
	case !p.foreground:
		return wire.HintBackground
	case g.foreground.slowHere.at(now):
		return wire.HintSlow
	}
	return wire.HintNone
}

// noteHints learns from the entries that a follower appends. It may apply them much later.
func (g *admissions) noteHints(r *replica, ents []raftpb.Entry, now time.Duration) {
	if r.shard == base.MetaShard || !g.store.cfg.Gate.Allows(clusterversion.V4) {
		return
	}
	for i := range ents {
		if e := &ents[i]; e.Type == raftpb.EntryNormal && wire.KindOf(e.Data) == wire.EntryData {
			switch wire.HintOf(e.Data) {
			case wire.HintSlow:
				g.foreground.slowElsewhere.note(now)
				fallthrough
			case wire.HintNone:
				g.foreground.present.note(now)
				if h, _, err := wire.DecodeEntry(e.Data); err == nil { // apply reports the error
					g.foreground.countEntry(h.Count, len(e.Data))
				}
			}
		}
	}
}

// holdLow is holdBack for a low-priority write.
func (g *admissions) holdLow(r *replica, req *WriteRequest, now time.Duration) (a wire.Answer, ok, taken bool) {
	if !g.foreground.present.at(now) && !g.limiting.Load() {
		return a, true, false
	}
	d, size := r.desc.Load(), int64(len(req.Raw))
	if req.state.sheddable {
		req.state.granted = g.foreground.present.at(now)
		return g.queueLow(d, admission.Waiting[WriteRequest]{Write: *req, Size: size}, now)
	}
	// Foreground writes may be waiting for its locks or its claim, so it goes on now or not at all.
	g.mu.Lock()
	defer g.mu.Unlock()
	if turn, slowest := g.mu.queue.LowTurn(d); turn-now > maxAdmissionWait {
		return g.store.behind(slowest, r.shard, turn-now), false, true
	}
	g.mu.queue.ChargeLow(d, size, now)
	return a, true, false
}

// queueLow lets a low-priority write pass, wait or fail. Its results are those of holdBack.
func (g *admissions) queueLow(d *base.Descriptor, w admission.Waiting[WriteRequest], now time.Duration) (a wire.Answer, ok, taken bool) {
	yield := g.foreground.present.at(now)
	g.mu.Lock()
	defer g.mu.Unlock()
	q, b := &g.mu.queue, &g.mu.background
	g.measureLoadLocked(now)
	if g.mu.closed || b.Pass(q, d, &w, yield, now) {
		return a, true, false
	}
	w.Shard, w.Since, w.Turn = d.Shard, now, now+(w.Write.Deadline-now)*2/3 // the rest of its time is for the commit
	if turn, slowest := q.LowTurn(d); turn > w.Turn {
		return g.store.behind(slowest, d.Shard, turn-now), false, true
	}
	if yield && now+b.Wait(now) > w.Turn || b.Bytes() > 0 && b.Bytes()+w.Size > g.store.cfg.Limits.StoreQueue/4 {
		return g.store.yielded(d.Shard), false, true
	}
	b.Add(d, w)
	g.limiting.Store(true)
	g.yielding.note(now)
	ctxutil.Poke(g.wake)
	return a, true, true
}

func (g *admissions) measureLoadLocked(now time.Duration) {
	used := &g.store.used
	g.mu.background.Pacer.SetLoad(g.foreground.count.Load(), used.queue.Load()+used.uncommitted.Load(), now)
}

// finishLow records that low-priority writes were applied, after so much time in queues. That makes room for those that wait.
func (g *admissions) finishLow(queued time.Duration, size int64, now time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	b := &g.mu.background
	b.Pacer.Observe(queued, size)
	g.measureLoadLocked(now) // or the first foreground writes would be averaged over all the time without any
	if b.Bytes() > 0 {
		ctxutil.Poke(g.wake)
	}
}

// yielded is the answer to a low-priority write that gets no turn in time.
func (s *Store) yielded(shard base.ShardID) wire.Answer {
	return s.overloaded("low-priority", overloadPauseMs, "low-priority writes to %s are waiting for other writes, and this one would "+
		"miss its deadline; retry it, allow more time, or use normal priority", shard)
}

// releaseLow hands on the low-priority writes whose turn has come, and rejects those that have waited too long.
func (g *admissions) releaseLow(now time.Duration) (worked bool) {
	yield := g.foreground.present.at(now)
	g.mu.Lock()
	g.measureLoadLocked(now)
	due, late := g.mu.background.Take(&g.mu.queue, yield, now)
	g.mu.Unlock()
	if len(due)+len(late) == 0 {
		return false
	}
	var reqs []WriteRequest
	for i := range due {
		g.lowWaitSeconds.Observe((now - due[i].Since).Seconds())
		if req := &due[i].Write; due[i].ChargedLater {
			req.Waiter.Complete(req.Req, wire.Answer{Code: wire.OK})
		} else {
			req.state.granted = yield
			reqs = append(reqs, *req)
		}
	}
	g.store.write(reqs, true)
	for i := range late {
		req, a := &late[i].Write, g.store.yielded(late[i].Shard)
		a.Req = req.Req
		req.Waiter.Complete(req.Req, a)
	}
	g.yielding.note(now)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.background.Done(due)
	g.mu.background.Done(late)
	return true
}

// AwaitLowTurn makes a low-priority batch over several shards wait for its turn before it takes any lock. It calls done once,
// with OK if the batch may begin, or with a definite rejection. done must not block. The deadline is on Clock.Boot.
func (s *Store) AwaitLowTurn(op *wire.Op, deadline time.Duration, done func(wire.Answer)) {
	if r := s.replicas.serving(op.Shard); r != nil && r.lead.Load().leads && !s.cfg.NoAdmission {
		w := admission.Waiting[WriteRequest]{
			Write: WriteRequest{Deadline: deadline, Waiter: waiterFunc(done)}, Size: int64(op.Size()), ChargedLater: true,
		}
		if a, ok, taken := s.admissions.queueLow(r.desc.Load(), w, s.clock.Boot()); taken {
			if !ok {
				done(a)
			}
			return
		}
	}
	done(wire.Answer{Code: wire.OK})
}

// HasForegroundWrites reports whether the store has lately led or followed a write of normal priority.
func (s *Store) HasForegroundWrites() bool { return s.admissions.foreground.present.at(s.clock.Boot()) }

// suffering reports whether foreground writes to this store's replicas are slow or limited.
func (g *admissions) suffering(now time.Duration) bool {
	f := &g.foreground
	return !g.store.cfg.NoAdmission && (f.slowHere.at(now) || f.slowElsewhere.at(now) || f.present.at(now) && g.ownRate.Load() > 0)
}

// pauseAfter returns how long background work should pause after it has worked for some time, and counts that pause.
func (g *admissions) pauseAfter(worked time.Duration) time.Duration {
	now := g.store.clock.Boot()
	if worked <= 0 || !g.suffering(now) {
		return 0
	}
	pause := min(yieldFactor*worked, longestYield)
	g.pausing.note(now)
	g.pausedSeconds.Add(pause.Seconds())
	return pause
}

// Yield pauses background work while foreground writes are slow, in proportion to how long it has worked since its last call.
// Call it about once per millisecond of work. It returns early when ctx ends.
func (s *Store) Yield(ctx context.Context, worked time.Duration) {
	if pause := s.admissions.pauseAfter(worked); pause > 0 {
		ctxutil.Sleep(ctx, pause)
	}
}
