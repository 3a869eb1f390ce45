package shard

import (
	"slices"
)

// Readies that overlap (rule R1; package overlap decides). A group is stepped in one of two ways. The whole step takes
// everything, and needs a group without a write in flight in a pass that may start a sync. Otherwise the group takes only
// what replication consists of, and the rest waits for the end of a sync. So all that is rare (ticks, elections,
// transfers, calls, snapshots, truncation, parking) finds the whole log durable.

// overlaps reports whether groups are stepped while a sync is in flight. That ends when a sync has lasted a tick, so
// that a store with a stalled disk falls silent (L2).
func (w *worker) overlaps() bool {
	return !w.store.cfg.NoOverlap && w.now-w.syncMoved < w.store.cfg.Tick
}

// stepDuringSync steps into a group what need not wait for a sync, and takes its Ready. New entries wait if the pass
// gathers, and also behind anything else that waits, so that the group's writes come to an end and that gets its turn.
func (w *worker) stepDuringSync(r *replica) {
	rw, in := &r.worker, &r.in
	if !w.overlaps() || rw.inflight() || rw.parked() || rw.disposed() || rw.leading.yielded || rw.transfer != nil ||
		in.parking.Load() || r.faulted.Load() != nil || r.uninitialised() {
		w.awaitSync(r)
		return
	}
	in.Lock()
	waits := in.rare != nil || in.campaign || rw.campaign != noCampaign || rw.ticks > 0 || len(rw.reports()) > 0
	mayWrite := !w.gathering && !waits
	n := 0
	for ; n < len(in.msgs); n++ {
		if m := &in.msgs[n].msg; !rw.disk.MayStep(m, rw.term) || len(m.Entries) > 0 && !mayWrite {
			waits, mayWrite = true, false
			break
		}
	}
	w.msgs = append(w.msgs[:0], in.msgs[:n]...)
	in.msgs = slices.Delete(in.msgs, 0, n)
	bytes := int64(0)
	for i := range w.msgs {
		bytes += messageBytes(&w.msgs[i].msg)
	}
	in.msgBytes -= bytes
	in.takeRequestsLocked(rw)
	in.Unlock()
	w.store.used.inbox.Add(-bytes)

	if waits || len(rw.writes) > 0 && !mayWrite {
		w.awaitSync(r)
	}
	r.beginStepping()
	w.stepMessages(r)
	if len(rw.writes) > 0 && mayWrite {
		w.propose(r)
	}
	if len(rw.reads) > 0 {
		w.askIndex(r)
	}
	rw.stepping = false
	if w.ready(r) {
		w.store.metrics.overlapped.Inc()
	}
}

// awaitSync has a group visited again when the next sync ends.
func (w *worker) awaitSync(r *replica) {
	if !r.worker.awaitsSync {
		r.worker.awaitsSync = true
		w.awaitingSync = append(w.awaitingSync, r)
	}
}
