package shard

import (
	"cmp"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Apply. The worker puts committed entries, with the proposals that wait for them, into the replica's queue for the
// apply workers. A small part that reads nothing the worker applies itself at the end of its pass, after the pass's
// commit has started. That saves two wake-ups and takes no longer than it took to encode the pass
// (docs/design/write-path.md#apply). An apply worker puts the entries of all groups that it is given into one batch,
// and commits that without a sync, since the log can replay it. Then it publishes descriptor and applied index, and
// answers the waiters. After a crash before the commit is durable, the next start applies the entries again.

// applyQueue holds a replica's committed entries until they are applied.
type applyQueue struct {
	sync.Mutex
	tasks      []applyTask
	closed     bool         // faulted or stopped
	listed     bool         // in deferredApplies.queue; only the worker uses it
	deferred   atomic.Bool  // it has tasks that no apply worker was woken for (write_deferred.go)
	halt       *halt        // the boundary entry at which apply has halted; no task is taken until it is done
	halted     atomic.Bool  // halt is set
	wakeWorker atomic.Bool  // the worker waits for room in the queue, or for apply to finish
	bytes      atomic.Int64 // in the queue or being applied, with the entry of halt
}

// isIdle reports whether apply does nothing for the replica: it has no entries, or has halted at a boundary entry.
func (h *applyQueue) isIdle() bool { return h.bytes.Load() == 0 || h.halted.Load() }

type applyTask struct {
	ents  []raftpb.Entry
	waits []*proposal // by index
	bytes int64
}

const entryOverhead = 64

// overApply reports whether a group has to wait before it may hand over more committed entries. A group without entries
// in apply never waits, so that there always is a finished apply that wakes it.
func (w *worker) overApply(r *replica) bool {
	over := func() bool {
		n := r.applyQueue.bytes.Load()
		lim := &w.store.cfg.Limits
		return n > 0 && (n > lim.GroupApply || w.store.used.apply.Load() > lim.StoreApply)
	}
	if !over() {
		return false
	}
	r.applyQueue.wakeWorker.Store(true)
	r.applyDeferred()
	return over() // checked again, since apply may have finished just before wakeWorker was set
}

// handToApply queues committed entries for apply and returns the number of conf changes among them.
func (w *worker) handToApply(r *replica, ents []raftpb.Entry) (confs int) {
	rw, s := &r.worker, w.store
	t := applyTask{ents: ents}
	for i := range ents {
		e := &ents[i]
		t.bytes += int64(len(e.Data)) + entryOverhead
		if e.Type != raftpb.EntryNormal {
			confs++
		}
		if len(rw.tracked) > 0 {
			rw.resolveTracked(r.shard, e)
		}
		if len(rw.pending) > 0 {
			if p := w.resolve(r, e); p != nil {
				t.waits = append(t.waits, p)
			}
		}
	}
	rw.committedTerm = max(rw.committedTerm, ents[len(ents)-1].Term)
	later := w.deferred.accepts(r, &t)
	inline := !later && w.inlines(r, &t)
	if rw.run != nil && !inline {
		w.applyNow() // earlier entries are applied first
	}
	r.applyQueue.bytes.Add(t.bytes)
	s.used.apply.Add(t.bytes)
	r.applyQueue.Lock()
	closed := r.applyQueue.closed
	if !closed && !inline {
		r.applyQueue.tasks = append(r.applyQueue.tasks, t)
	}
	r.applyQueue.Unlock()
	switch {
	case closed:
		r.applyQueue.drop(r, &t, "replica is faulted")
	case inline:
		w.applier.add(r, &t)
	case later:
		w.deferred.add(r, len(ents))
	default:
		s.applyPool.Enqueue(uint64(r.shard))
	}
	if rw.blocked || len(rw.reads) > 0 {
		s.pool.Enqueue(uint64(r.shard)) // there is room for proposals now, or the term has its first commit
	}
	return confs
}

// inlines reports whether the worker applies a task itself at the end of this pass. The task must be small and read
// nothing, and the apply workers must have nothing of the group. They do not touch the machine after bytes has fallen
// to 0. Applying here saves two wake-ups, which gains about 9 % with 64 clients.
func (w *worker) inlines(r *replica, t *applyTask) bool {
	held := t.bytes
	if r.worker.run != nil {
		held += r.worker.run.bytes
	} else if r.applyQueue.bytes.Load() != 0 {
		return false
	}
	if held > w.store.cfg.InlineBytes {
		return false
	}
	for i := range t.ents {
		if e := &t.ents[i]; e.Type != raftpb.EntryNormal || !wire.Blind(e.Data) {
			return false
		}
	}
	return true
}

// applyNow applies what the pass has kept for the worker itself.
func (w *worker) applyNow() {
	aw := w.applier
	if len(aw.runs) == 0 {
		return
	}
	slices.SortFunc(aw.runs, func(a, b *applyRun) int { return cmp.Compare(a.r.shard, b.r.shard) })
	for _, run := range aw.runs {
		run.r.worker.run = nil
	}
	aw.applyRuns()
}

// drop gives up entries whose outcome nobody here will learn.
func (q *applyQueue) drop(r *replica, t *applyTask, reason string) {
	q.bytes.Add(-t.bytes)
	r.store.used.apply.Add(-t.bytes)
	resp := textResponse(wire.Ambiguous, reason)
	if merged := r.merged.Load(); merged != nil {
		resp = *merged
	}
	for _, p := range t.waits {
		r.respondToOpen(p, resp)
		p.free()
	}
}

// close closes the queue and gives up what is in it.
func (q *applyQueue) close(r *replica, reason string) {
	q.Lock()
	q.closed = true
	tasks := q.tasks
	q.tasks = nil
	if q.halt != nil {
		q.unhaltLocked(r.store)
	}
	q.Unlock()
	for i := range tasks {
		q.drop(r, &tasks[i], reason)
	}
}

// applyWorker applies the entries of the shards that the apply pool gives it. All its fields belong to process.
type applyWorker struct {
	store *Store
	runs  []*applyRun
	free  []*applyRun
	busy  ctxutil.Mutex // held from the first entry of a batch until it is published
}

// await returns once the batch that is in flight is published. Any goroutine may call it.
func (aw *applyWorker) await() {
	aw.busy.Lock()
	defer aw.busy.Unlock()
}

// applyRun is the part of a batch that belongs to one group.
type applyRun struct {
	r         *replica
	tasks     []applyTask
	ents      []raftpb.Entry // normal entries, or one conf change
	scratch   []raftpb.Entry
	waits     []*proposal
	next      int // of waits
	responses []appliedResponse
	events    []feed.Event       // if feeds collects them
	sink      apply.Sink         // bound once: onResponse
	observe   func(apply.Change) // bound once: onChange
	conf      *confResult
	removed   bool // the conf change is the removal of this replica
	bytes     int64
	copies    int64 // bytes of stored values that it may write again
}

type appliedResponse struct {
	waiter   Waiter
	req      uint64
	response wire.Response
}

func newApplyWorker(s *Store) *applyWorker { return &applyWorker{store: s, busy: ctxutil.NewMutex()} }

// applyBytes is about what one group adds to a batch. applyBatchBytes is what a batch of several groups may hold. Deferred
// entries come in bursts, and the pooled batches and the buffers of the write-ahead log stay as large as the largest batch.
const (
	applyBytes      = 4 << 20
	applyBatchBytes = 512 << 10
)

func (aw *applyWorker) process(keys []uint64) {
	slices.SortFunc(keys, cmp.Compare[uint64]) // state is written in shard order
	for _, k := range keys {
		if r := aw.store.replicas.lookup(base.ShardID(k)); r != nil {
			if run := aw.take(r); run != nil {
				aw.runs = append(aw.runs, run)
			}
		}
	}
	aw.applyRuns()
}

// add adds a task to the run of its group.
func (aw *applyWorker) add(r *replica, t *applyTask) {
	run := r.worker.run
	if run == nil {
		run = aw.newRun(r)
		run.ents = t.ents
		r.worker.run = run
		aw.runs = append(aw.runs, run)
	} else {
		run.scratch = append(append(run.scratch[:0], run.ents...), t.ents...)
		run.ents = run.scratch
	}
	run.tasks = append(run.tasks, *t)
	run.waits = append(run.waits, t.waits...)
	run.bytes += t.bytes
}

func (aw *applyWorker) newRun(r *replica) *applyRun {
	var run *applyRun
	if n := len(aw.free); n > 0 {
		run, aw.free = aw.free[n-1], aw.free[:n-1]
	} else {
		run = &applyRun{}
		run.sink, run.observe = run.onResponse, run.onChange
	}
	run.r = r
	return run
}

// applyRuns applies the runs in as few batches as their sizes allow.
func (aw *applyWorker) applyRuns() {
	for rest := aw.runs; len(rest) > 0; {
		n, bytes := 1, rest[0].bytes+rest[0].copies
		for n < len(rest) && bytes+rest[n].bytes+rest[n].copies <= applyBatchBytes {
			bytes += rest[n].bytes + rest[n].copies
			n++
		}
		aw.busy.Lock()
		aw.applyAll(rest[:n])
		aw.busy.Unlock()
		rest = rest[n:]
	}
	for _, run := range aw.runs {
		run.reset()
		aw.free = append(aw.free, run)
	}
	clear(aw.runs)
	aw.runs = aw.runs[:0]
}

// take moves tasks of a group into a run: ordinary entries up to a size, or a single entry of another kind. The rest
// stays in the queue, and the group is queued again. At a boundary entry the group halts.
func (aw *applyWorker) take(r *replica) *applyRun {
	r.applyQueue.Lock()
	if r.applyQueue.closed || r.applyQueue.halt != nil || len(r.applyQueue.tasks) == 0 {
		r.applyQueue.Unlock()
		return nil
	}
	if isBoundary(&r.applyQueue.tasks[0].ents[0]) {
		h := r.applyQueue.haltLocked(r)
		r.applyQueue.Unlock()
		aw.store.lifecycle.post(h.start)
		if r.applyQueue.wakeWorker.Swap(false) {
			aw.store.pool.Enqueue(uint64(r.shard))
		}
		return nil
	}
	run := aw.newRun(r)
	tasks := r.applyQueue.tasks
	done := 0
	for done < len(tasks) && (done == 0 || run.bytes < applyBytes) {
		t := &tasks[done]
		cut := cutAlone(t.ents)
		if cut < len(t.ents) { // t has an entry that is applied alone, so only a part of t goes into this run
			if cut == 0 && done > 0 {
				break
			}
			if cut == 0 && wire.EntryCopiesRows(t.ents[0].Data) {
				run.copies = applyBytes
			}
			run.tasks = append(run.tasks, t.split(max(cut, 1)))
			if len(t.ents) == 0 {
				done++
			}
			break
		}
		run.tasks = append(run.tasks, *t)
		run.bytes += t.bytes
		done++
	}
	rest := copy(tasks, tasks[done:])
	clear(tasks[rest:])
	r.applyQueue.tasks = tasks[:rest]
	r.applyQueue.Unlock()
	if rest > 0 {
		aw.store.applyPool.Enqueue(uint64(r.shard))
	}
	run.bytes = 0
	for i := range run.tasks {
		run.bytes += run.tasks[i].bytes
		run.waits = append(run.waits, run.tasks[i].waits...)
	}
	if len(run.tasks) == 1 {
		run.ents = run.tasks[0].ents
	} else {
		run.scratch = run.scratch[:0]
		for i := range run.tasks {
			run.scratch = append(run.scratch, run.tasks[i].ents...)
		}
		run.ents = run.scratch
	}
	return run
}

// cutAlone returns the number of ordinary entries at the front. A conf change or a verification is applied in a run of
// its own, and so is an entry whose size does not bound what it writes. Apply halts at a boundary entry.
func cutAlone(ents []raftpb.Entry) int {
	for i := range ents {
		if ents[i].Type != raftpb.EntryNormal || isVerify(&ents[i]) || isBoundary(&ents[i]) || wire.EntryCopiesRows(ents[i].Data) {
			return i
		}
	}
	return len(ents)
}

// split cuts the first n entries off a task and returns them as a task.
func (t *applyTask) split(n int) applyTask {
	head := applyTask{ents: t.ents[:n]}
	for i := range head.ents {
		head.bytes += int64(len(head.ents[i].Data)) + entryOverhead
	}
	last := head.ents[n-1].Index
	k := 0
	for k < len(t.waits) && t.waits[k].index <= last {
		k++
	}
	head.waits, t.waits = t.waits[:k], t.waits[k:]
	t.ents = t.ents[n:]
	t.bytes -= head.bytes
	return head
}

// maxKeptEvents is the room for events that a run keeps for the next one.
const maxKeptEvents = 512

func (run *applyRun) reset() {
	clear(run.tasks)
	clear(run.scratch)
	clear(run.waits)
	clear(run.events)
	if cap(run.events) > maxKeptEvents {
		run.events = nil
	}
	clear(run.responses)
	*run = applyRun{
		tasks: run.tasks[:0], scratch: run.scratch[:0], waits: run.waits[:0], responses: run.responses[:0], sink: run.sink,
		events: run.events[:0], observe: run.observe,
	}
}

// onResponse keeps the response of an operation until the batch is committed, if somebody waits for it.
func (run *applyRun) onResponse(ent, op int, _ uint64, resp wire.Response) {
	index := run.ents[ent].Index
	for run.next < len(run.waits) && run.waits[run.next].index < index {
		run.next++
	}
	if run.next == len(run.waits) || run.waits[run.next].index != index {
		return
	}
	// The entry's operations are the proposal's requests, in order.
	if req := &run.waits[run.next].reqs[op]; req.Waiter != nil {
		resp.Req = req.Req
		run.responses = append(run.responses, appliedResponse{req.Waiter, req.Req, resp})
	}
}

func (run *applyRun) onChange(c apply.Change) { run.events = append(run.events, eventOf(c)) }

// applyAll commits the runs in one batch. If one replica has to be faulted, half of its effects must not reach the
// disk. Then the batch is dropped, all machines go back to the committed state, and each group is applied alone.
func (aw *applyWorker) applyAll(runs []*applyRun) {
	began := aw.store.clock.Boot()
	b := aw.store.engine.NewBatch()
	defer b.Close()
	for _, run := range runs {
		if err := run.apply(b); err != nil {
			if len(runs) == 1 {
				aw.fail(run, faultText(err))
				return
			}
			for _, again := range runs {
				again.rewind()
				aw.applyAll([]*applyRun{again})
			}
			return
		}
	}
	for _, run := range runs {
		aw.store.locks.announce(run.r)
		run.r.announceSkips()
	}
	aw.store.feeds.prepare(runs)
	if err := aw.store.engine.Commit(b, false); err != nil {
		for _, run := range runs {
			aw.fail(run, "commit applied entries: "+err.Error())
		}
		return
	}
	m := aw.store.metrics
	entries, bytes := 0, int64(0)
	for _, run := range runs {
		entries += len(run.ents)
		bytes += run.bytes
	}
	aw.store.admissions.written.Add(uint64(bytes))
	m.applied.Add(float64(entries))
	m.applyEntries.Observe(float64(entries))
	m.applyGroups.Observe(float64(len(runs)))
	now := aw.store.clock.Boot()
	for _, run := range runs {
		// All runs share the commit, so each bears a part of its time.
		took := time.Duration(float64(now-began) * float64(run.bytes) / float64(bytes))
		aw.publish(run, took, now)
	}
}

// rewind puts the machine back to the committed state.
func (run *applyRun) rewind() {
	r := run.r
	r.machine = r.newMachine(r.desc.Load(), r.appliedState())
	run.events = nil
	clear(run.responses)
	run.responses, run.next, run.conf, run.removed = run.responses[:0], 0, nil, false
}

// publish makes a committed run visible, in this order: histories, descriptor, locks, applied index, waiters.
func (aw *applyWorker) publish(run *applyRun, took, now time.Duration) {
	r, s := run.r, aw.store
	if run.removed {
		aw.endApply(run)
		return
	}
	grown := s.feeds.log.Append(r.desc.Load(), run.events)
	st := r.machine.Applied()
	r.state.Lock()
	before, rotations := r.state.applied.Stats, r.state.applied.Atomic.Rotations
	r.state.applied = st
	r.state.Unlock()
	if d := r.machine.Descriptor(); d != r.desc.Load() {
		r.desc.Store(d)
		s.changes.markUrgent(r)
		s.peerStores.changed()
		s.feeds.log.Wake(d.Start, d.End) // so that a new replica stands by before its snapshot comes
	}
	unlocked := s.locks.publish(r)
	r.applied.Store(st.Index)
	if unlocked {
		r.isolation.Advance()
	}
	for _, p := range run.waits {
		if p.trace != nil {
			p.trace.applied.set(now)
		}
		p.entry.End()
	}
	if len(run.waits) > 0 {
		r.measureDelay(run.waits, now)
	}
	for i := range run.responses {
		a := &run.responses[i]
		a.waiter.Complete(a.req, a.response)
	}
	for _, p := range run.waits {
		p.free()
	}
	r.releaseReads()
	for _, h := range grown {
		h.Wake()
	}
	s.countApplied(r, run.ents, took, now)
	if st.Atomic.Rotations != rotations {
		r.size.Forget()
	}
	r.countWritten(&before, &st.Stats, r.machine.TakeRequestBytes(), now)
	if isVerify(&run.ents[0]) {
		s.openVerify(r, &run.ents[0])
	}
	r.applyQueue.bytes.Add(-run.bytes)
	s.used.apply.Add(-run.bytes)
	wake := r.applyQueue.wakeWorker.Swap(false)
	if run.conf != nil {
		r.in.Lock()
		r.in.confs = append(r.in.confs, *run.conf)
		r.in.Unlock()
		wake = true
	}
	if wake {
		s.pool.Enqueue(uint64(r.shard))
	}
}

// endApply stops the state machine of a replica that its own log has removed. Everything before the removal is
// committed. The removal is a step of its own, which deletes all of it.
func (aw *applyWorker) endApply(run *applyRun) {
	r := run.r
	r.applyQueue.close(r, "the replica was removed from the shard") // before bytes may fall to 0, which would let the worker apply
	r.applyQueue.bytes.Add(-run.bytes)
	aw.store.used.apply.Add(-run.bytes)
	r.in.Lock()
	r.in.confs = append(r.in.confs, *run.conf)
	r.in.Unlock()
	aw.store.pool.Enqueue(uint64(r.shard))
}

// fail faults the replica of a run that cannot be applied.
func (aw *applyWorker) fail(run *applyRun, reason string) {
	r := run.r
	aw.store.faults.fault(r, reason, nil)
	r.applyQueue.close(r, reason) // before bytes may fall to 0, which would let the worker apply what follows
	r.applyQueue.bytes.Add(-run.bytes)
	aw.store.used.apply.Add(-run.bytes)
	for _, p := range run.waits {
		r.respondToOpen(p, textResponse(wire.Ambiguous, reason))
		p.free()
	}
	aw.store.pool.Enqueue(uint64(r.shard)) // the worker cleans up what is its own
}

// apply adds the run's effects to the batch. A panic counts as an error and stops only this replica.
func (run *applyRun) apply(b *engine.Batch) (err error) {
	defer func() {
		if v := recover(); v != nil {
			err = fmt.Errorf("apply: panic: %v\n%s", v, debug.Stack())
		}
	}()
	if e := &run.ents[0]; e.Type != raftpb.EntryNormal {
		return run.applyConf(b, e)
	}
	sink := run.sink
	if len(run.waits) == 0 {
		sink = nil
	}
	if run.r.machine.Observe = nil; run.r.store.feeds.collects(run.r) {
		run.r.machine.Observe = run.observe
	}
	return run.r.machine.Apply(b, run.ents, sink)
}
