package shard

import (
	"context"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// Deferred apply. Each time that a replica applies entries, it also writes its applied state and the records of the client
// sessions. With one or two writes in an entry, that costs as much as the rows do. A leader has to apply at once, because its
// clients wait. Usually nobody waits for a follower. So on a busy worker, a follower leaves committed Puts and Deletes in its
// apply queue until it has deferBytes of them, or for a little less than the settle time (pass_steady.go). It then applies them together.
// A shard that takes part in two-phase commits defers these and batches too. Most of their records then come and go within one call, and
// are never written. That takes a transfer from 0.61 to 0.53 of etcd's CPU time (make bench-atomic).
//
// To the rest of the store this looks like a slow apply worker, so no rule depends on it. Whatever waits for the follower ends
// the delay at once: a read, a view, a request to park the replica, and any entry of another kind, such as the first entry of
// a new leader. Changes of watched keys are never deferred. There is no timer, because the worker gets ticks while a replica has queued entries.

// deferBytes is the amount of committed entries at which a follower applies them without further delay.
const deferBytes = 64 << 10

// deferredApplies tracks the followers of one worker that delay applying their entries.
type deferredApplies struct {
	w         *worker
	committed int64           // bytes since the last tick
	busy      bool            // the worker committed Config.BusyBytes between the last two ticks
	queue     []deferredApply // oldest first
	keys      []uint64        // scratch of releaseDue
}

type deferredApply struct {
	r     *replica
	since time.Duration
}

// tick decides whether the worker is busy until the next tick. It returns the bytes committed since the last one.
func (d *deferredApplies) tick() (committed int64) {
	limit := d.w.store.cfg.BusyBytes
	committed, d.committed = d.committed, 0
	d.busy = limit > 0 && committed >= limit
	return committed
}

// accepts counts a task that is about to be queued, and reports whether it may be applied later.
func (d *deferredApplies) accepts(r *replica, t *applyTask) bool {
	s := d.w.store
	d.committed += t.bytes
	if !d.busy || r.worker.leads || r.worker.run != nil || len(t.waits) > 0 || r.readsNeedApply() || !plain(t.ents) ||
		r.applyQueue.bytes.Load()+t.bytes >= min(deferBytes, s.cfg.Limits.GroupApply) || s.used.apply.Load() > s.cfg.Limits.StoreApply/4 {
		return false
	}
	for i := range t.ents {
		if data := t.ents[i].Data; !wire.Blind(data) && (!r.isolation.HasLocks() || !readsSingleRows(data)) {
			return false
		}
	}
	return !s.feeds.mayChangeWatched(r, t.ents)
}

// readsSingleRows reports whether a data entry has only writes of clients and steps of two-phase commit, whose work its size bounds.
func readsSingleRows(data []byte) bool {
	var op wire.Op
	for ops := data[wire.EntryHeaderSize:]; len(ops) > 0; {
		var err error
		_, ops, err = wire.DecodeOp(ops, &op)
		ordinary := op.Code.GetsSession() || op.Code == wire.OpPrepare || op.Code.EndsLocks() || op.Code == wire.OpRaise
		if err != nil || !ordinary || op.Code.OnRange() || op.MeetsKeyspaceRoot() {
			return false
		}
		for _, s := range wire.Steps(op.Steps()) {
			if s.End() != nil || s.CopiesRow() {
				return false
			}
		}
	}
	return true
}

// readsNeedApply reports whether reads wait for a replica, or stale reads will soon need an index that the leader has confirmed.
func (r *replica) readsNeedApply() bool {
	fresh := r.followerReads.fresh.Load()
	return r.in.readCount.Load() > 0 || fresh != nil && fresh.latest.index > r.applied.Load()
}

// add notes that a replica has queued a task without waking an apply worker.
func (d *deferredApplies) add(r *replica, entries int) {
	q := &r.applyQueue
	q.deferred.Store(true)
	r.store.metrics.deferred.Add(float64(entries))
	if !q.listed {
		q.listed = true
		d.queue = append(d.queue, deferredApply{r, d.w.now})
	}
	if r.readsNeedApply() { // checked again, since a read may have come just before deferred was set
		r.applyDeferred()
	}
}

// releaseDue has the entries applied that have waited long enough. It takes those that are nearly due as well, so that the apply
// workers wake up only a few times per tick.
func (d *deferredApplies) releaseDue() {
	tick := d.w.store.cfg.Tick
	delay := time.Duration(d.w.steady.settle-1) * tick
	if len(d.queue) == 0 || d.busy && d.w.now-d.queue[0].since < delay {
		return
	}
	n := 0
	for ; n < len(d.queue) && (!d.busy || d.w.now-d.queue[n].since >= delay-tick/8); n++ {
		r := d.queue[n].r
		if r.applyQueue.listed = false; r.applyQueue.deferred.Swap(false) {
			d.keys = append(d.keys, uint64(r.shard))
		}
	}
	d.queue = slices.Delete(d.queue, 0, n)
	d.w.store.applyPool.EnqueueMany(d.keys)
	d.keys = d.keys[:0]
}

// applyDeferred has the replica's deferred entries applied now. Any goroutine may call it.
func (r *replica) applyDeferred() {
	if q := &r.applyQueue; q.deferred.Load() && q.deferred.Swap(false) {
		r.store.applyPool.Enqueue(uint64(r.shard))
	}
}

// ApplyCommitted ends all delays, and waits until the entries that are now queued for apply have been applied, or ctx ends.
func (s *Store) ApplyCommitted(ctx context.Context) {
	commits := make(map[*replica]uint64)
	for _, r := range s.replicas.unordered() {
		if r.applyQueue.bytes.Load() > 0 {
			commits[r] = r.commit.Load()
			r.applyDeferred()
		}
	}
	for r, commit := range commits {
		for r.applied.Load() < commit && r.applyQueue.bytes.Load() > 0 && ctx.Err() == nil {
			ctxutil.Sleep(ctx, time.Millisecond)
		}
	}
}
