package shard

import (
	"context"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/admission"
)

// Priorities (docs/design/write-path.md#priorities). Notice: a store sees the foreground writes that it leads, learns of those that it
// follows from a hint in their log entries, and tells the governor of their delays. Hold: low-priority writes wait at their leader for
// a turn. Nothing that waits is in a log, so every rejection is definite.

const (
	// linger is for how long after a foreground write the store expects another.
	linger = 500 * time.Millisecond
	// longestYield bounds a pause of background work, because a long stretch of it has mostly waited for a remote service.
	longestYield = 50 * time.Millisecond
)

// lately remembers whether something has happened within the last linger. It is safe for concurrent use.
type lately struct{ until atomic.Int64 }

func (l *lately) note(now time.Duration) { l.noteUntil(now + linger) }

func (l *lately) noteUntil(until time.Duration) {
	if int64(until)-l.until.Load() > int64(linger/64) { // most calls only read the shared cache line
		l.until.Store(int64(until))
	}
}

func (l *lately) at(now time.Duration) bool { return int64(now) < l.until.Load() }

// noteForeground records a foreground write to one of the store's replicas.
func (g *admissions) noteForeground(now time.Duration) {
	g.foreground.note(now)
	g.governor.NoteRequest()
}

// hint returns what a proposal tells the followers.
func (g *admissions) hint(r *replica, p *proposal, now time.Duration) wire.EntryHint {
	switch {
	case r.shard == base.MetaShard:
		return wire.HintNone
	case !p.foreground:
		return wire.HintBackground
	case g.slow.at(now):
		return wire.HintSlow
	}
	return wire.HintNone
}

// noteHints learns from the entries that a follower appends. It may apply them much later.
func (g *admissions) noteHints(r *replica, ents []raftpb.Entry, now time.Duration) {
	if r.shard == base.MetaShard {
		return
	}
	for i := range ents {
		if e := &ents[i]; e.Type == raftpb.EntryNormal && wire.KindOf(e.Data) == wire.EntryData {
			switch wire.HintOf(e.Data) {
			case wire.HintSlow:
				g.governor.NoteSlowLeader()
				fallthrough
			case wire.HintNone:
				g.noteForeground(now)
			}
		}
	}
}

// delayLow is delayWrite for a low-priority write.
func (g *admissions) delayLow(r *replica, req *WriteRequest, now time.Duration) (resp wire.Response, ok, taken bool) {
	yield := g.foreground.at(now) || g.governor.Share(governor.LowWrite) < 1
	if !yield && !g.limiting.Load() {
		return resp, true, false
	}
	d, size := r.desc.Load(), int64(len(req.Raw))
	if req.state.sheddable {
		req.state.granted = yield
		return g.queueLow(d, admission.Waiting[WriteRequest]{Write: *req, Size: size}, now)
	}
	// Foreground writes may be waiting for its locks or its claim, so it goes on now or not at all.
	g.mu.Lock()
	defer g.mu.Unlock()
	if turn, slowest := g.mu.queue.LowTurn(d); turn-now > maxAdmissionWait {
		return g.store.behind(slowest, r.shard, turn-now), false, true
	}
	g.mu.queue.ChargeLow(d, size, now)
	return resp, true, false
}

// queueLow lets a low-priority write pass, wait or fail. Its results are those of delayWrite.
func (g *admissions) queueLow(d *base.Descriptor, w admission.Waiting[WriteRequest], now time.Duration) (resp wire.Response, ok, taken bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	q, b := &g.mu.queue, &g.mu.background
	yield := g.paceLowLocked(now)
	if g.mu.closed || b.Pass(q, d, &w, yield, now) {
		return resp, true, false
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
	return resp, true, true
}

// paceLowLocked brings the pace of low-priority writes up to date, and reports whether it applies.
func (g *admissions) paceLowLocked(now time.Duration) bool {
	share, used := g.governor.Share(governor.LowWrite), &g.store.used
	g.mu.background.Pacer.SetShare(share, used.queue.Load()+used.uncommitted.Load())
	g.mu.lowYields = share < 1 || g.foreground.at(now)
	return g.mu.lowYields
}

// finishLow records that low-priority writes were applied, after so much time in queues. That makes room for those that wait.
func (g *admissions) finishLow(queued time.Duration, size int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	b := &g.mu.background
	b.Pacer.Observe(queued, size)
	if b.Bytes() > 0 {
		ctxutil.Poke(g.wake)
	}
}

// yielded is the response to a low-priority write that gets no turn in time.
func (s *Store) yielded(shard base.ShardID) wire.Response {
	return s.overloaded("low-priority", overloadPauseMs, "low-priority writes to %s are waiting for other writes, and this one would "+
		"miss its deadline; retry it, allow more time, or use normal priority", shard)
}

// releaseLow hands on the low-priority writes whose turn has come, and rejects those that have waited too long.
func (g *admissions) releaseLow(now time.Duration) (worked bool) {
	g.mu.Lock()
	yield := g.mu.background.Bytes() > 0 && g.paceLowLocked(now)
	due, late := g.mu.background.Take(&g.mu.queue, yield, now)
	g.mu.Unlock()
	if len(due)+len(late) == 0 {
		return false
	}
	var reqs []WriteRequest
	for i := range due {
		g.lowWaitSeconds.Observe((now - due[i].Since).Seconds())
		if req := &due[i].Write; due[i].ChargedLater {
			req.Waiter.Complete(req.Req, wire.Response{Code: wire.OK})
		} else {
			req.state.granted = yield
			reqs = append(reqs, *req)
		}
	}
	g.store.write(reqs, true)
	for i := range late {
		req, resp := &late[i].Write, g.store.yielded(late[i].Shard)
		resp.Req = req.Req
		req.Waiter.Complete(req.Req, resp)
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
func (s *Store) AwaitLowTurn(op *wire.Op, deadline time.Duration, done func(wire.Response)) {
	if r := s.replicas.serving(op.Shard); r != nil && r.lead.Load().leads && !s.cfg.NoAdmission {
		w := admission.Waiting[WriteRequest]{
			Write: WriteRequest{Deadline: deadline, Waiter: waiterFunc(done)}, Size: int64(op.Size()), ChargedLater: true,
		}
		if resp, ok, taken := s.admissions.queueLow(r.desc.Load(), w, s.clock.Boot()); taken {
			if !ok {
				done(resp)
			}
			return
		}
	}
	done(wire.Response{Code: wire.OK})
}

// pauseAfter returns how long background work should pause after it has worked for some time, and counts that pause.
func (g *admissions) pauseAfter(kind governor.Kind, worked time.Duration) time.Duration {
	pause := min(g.governor.Pause(kind, worked), longestYield)
	if pause > 0 {
		g.pausing.note(g.store.clock.Boot())
		g.pausedSeconds.Add(pause.Seconds())
	}
	return pause
}

// Yield pauses a backup or a restore while foreground requests are delayed, in proportion to how long it has worked since its last call.
// Call it about once per millisecond of work. It returns early when ctx ends.
func (s *Store) Yield(ctx context.Context, worked time.Duration) {
	if pause := s.admissions.pauseAfter(governor.Backup, worked); pause > 0 {
		ctxutil.Sleep(ctx, pause)
	}
}
