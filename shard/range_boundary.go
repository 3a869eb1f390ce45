package shard

import (
	"cmp"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Boundary commands in the log: splits, ingestions, and the steps of a merge. Such an entry changes more than the state machine of
// its shard, so the apply worker cannot apply it alone (rule I2). Halt: apply takes the entry off the queue and nothing
// more of that replica. Reserve: the life-cycle goroutine reserves the shards that the step touches. If another step
// holds one of them, this step waits for its end. Park: the other replicas that the step touches are parked on their
// own workers (rule I7). Decide: the decision is a pure function of the log; a refused command only moves the applied
// index. Commit: one synced batch. Publish: the maps, the descriptor, the applied index, and then the waiters. Resume:
// apply goes on behind the entry. A crash before Commit leaves the entry in the log, and everything is done again. A
// crash after it leaves the finished step.
//
// The replica in whose log the entry stands is not parked. Its apply has halted, so the step owns its machine. The step
// does not touch its HardState or log, with which raft goes on (docs/design/placement.md). For a step that wants to
// park this replica, a halted queue counts as an empty one. So a snapshot may replace the replica, or a removal end it.
// This step gives up then.

// halt is a boundary entry, such as a split, at which a replica has stopped applying until the store carries it out.
//
// INVARIANT(halt): while replica.applyQueue.halt is set, the machine belongs to the step of that entry.
// The script split/halted in package shardtest tests that no later entry is applied meanwhile.
type halt struct {
	store *Store
	r     *replica
	entry raftpb.Entry
	bytes int64
	cmd   boundaryCommand
	op    *boundary // the reservation; nil until there is one
}

// boundaryCommand is one kind of boundary entry. Its methods run on the life-cycle goroutine.
type boundaryCommand interface {
	// touches lists the shards that the step may change on this store, except that of the log itself.
	touches() []base.ShardID
	// othersLocked lists the replicas that have to be parked for it. Store.replicas is held, the shards are reserved.
	othersLocked(s *Store) []*replica
	// decide adds the effects of the command to b, all but the descriptor and the AppliedState of the log's own shard. An
	// error means that the replica must be faulted; b is dropped then.
	decide(h *halt, b *engine.Batch) (boundaryOutcome, error)
}

// boundaryOutcome is the result of a boundary command.
type boundaryOutcome struct {
	refused      error                // deterministic: the same on every replica; nothing else is set
	applied      *engine.AppliedState // after it; nil: only the index moves
	desc         *base.Descriptor     // after it; nil: unchanged
	participants *apply.Participants  // the same

	// publish makes the other shards' part visible, once the batch is durable. ownLocked makes that of the log's own shard
	// visible and must be called under Store.replicas, which both share. nil: there is no other part.
	publish func(ownLocked func())
	// after is told once everything is visible and apply goes on. It must not block. nil: nobody is.
	after func()
}

// decodeBoundary reads the command of an entry. An unknown command faults the replica.
func decodeBoundary(e *raftpb.Entry) (boundaryCommand, error) {
	h, body, err := wire.DecodeEntry(e.Data)
	if err == nil && h.Count != 0 {
		err = fmt.Errorf("a boundary entry (such as a split) has %d operations, want none: %w", h.Count, base.ErrCorrupt)
	}
	if err != nil {
		return nil, err
	}
	switch h.Kind {
	case wire.EntrySplit:
		cmd, err := wire.DecodeSplit(body)
		return &splitCommand{Split: cmd}, err
	case wire.EntryFreeze:
		cmd, err := wire.DecodeFreeze(body)
		return &freezeCommand{solo[wire.Freeze]{cmd}}, err
	case wire.EntryThaw:
		cmd, err := wire.DecodeThaw(body)
		return &thawCommand{solo[wire.Thaw]{cmd}}, err
	case wire.EntryCommitMerge:
		cmd, err := wire.DecodeCommitMerge(body)
		return &commitCommand{CommitMerge: cmd}, err
	case wire.EntryIngest:
		cmd, err := wire.DecodeIngest(body)
		return &ingestCommand{solo: solo[wire.Ingest]{cmd}}, err
	case wire.EntryAbortMerge:
		cmd, err := wire.DecodeAbortMerge(body)
		return &abortCommand{solo[wire.AbortMerge]{cmd}}, err
	}
	return nil, fmt.Errorf("entry of kind %d is not a boundary command: %w", h.Kind, base.ErrCorrupt)
}

func isBoundary(e *raftpb.Entry) bool {
	return e.Type == raftpb.EntryNormal && wire.KindOf(e.Data).Boundary()
}

// haltLocked takes the boundary entry at the front of a replica's queue and halts its apply there. applyQueue is
// locked.
func (q *applyQueue) haltLocked(r *replica) *halt {
	t := &q.tasks[0]
	head := t.split(1)
	if len(t.ents) == 0 {
		n := copy(q.tasks, q.tasks[1:])
		q.tasks[n] = applyTask{}
		q.tasks = q.tasks[:n]
	}
	h := &halt{store: r.store, r: r, entry: head.ents[0], bytes: head.bytes}
	q.halt = h
	q.halted.Store(true)
	return h
}

// unhaltLocked ends the halt and no longer counts its entry. applyQueue is locked.
func (q *applyQueue) unhaltLocked(s *Store) {
	q.bytes.Add(-q.halt.bytes)
	s.used.apply.Add(-q.halt.bytes)
	q.halt = nil
	q.halted.Store(false)
}

// holds reports whether the replica is still halted at this entry and still is the store's replica of its shard.
func (h *halt) holds() bool {
	h.r.applyQueue.Lock()
	held := h.r.applyQueue.halt == h
	h.r.applyQueue.Unlock()
	return held && h.store.replicas.lookup(h.r.shard) == h.r
}

// resume lets apply go on behind the entry.
func (h *halt) resume() {
	r := h.r
	r.applyQueue.Lock()
	more := false
	if r.applyQueue.halt == h {
		r.applyQueue.unhaltLocked(h.store)
		more = len(r.applyQueue.tasks) > 0
	}
	r.applyQueue.Unlock()
	if more {
		h.store.applyPool.Enqueue(uint64(r.shard))
	}
	if r.applyQueue.wakeWorker.Swap(false) {
		h.store.pool.Enqueue(uint64(r.shard))
	}
}

// fail faults the replica, since it cannot know what the entry means or could not write its effects.
func (h *halt) fail(err error) {
	reason := fmt.Sprintf("boundary entry %d: %s", h.entry.Index, faultText(err))
	h.store.faults.fault(h.r, reason, nil)
	h.r.applyQueue.close(h.r, reason)
	h.store.pool.Enqueue(uint64(h.r.shard)) // the worker cleans up what is its own
	h.end(err)
}

// end releases the reservation.
func (h *halt) end(err error) {
	if h.op != nil {
		h.store.lifecycle.endBoundary(h.op, err)
	}
}

var errGaveUp = errors.New("the replica was replaced or removed")

// start reserves what the step touches, or waits for the step that is in the way.
func (h *halt) start() {
	s := h.store
	if h.cmd == nil {
		cmd, err := decodeBoundary(&h.entry)
		if err != nil {
			h.fail(err)
			return
		}
		h.cmd = cmd
	}
	if !h.holds() {
		return // the replica has ended, and its waiters have been answered
	}
	shards := append([]base.ShardID{h.r.shard}, h.cmd.touches()...)
	op := newBoundary(nil, nil, shards...)
	s.replicas.Lock()
	if s.replicas.stopped {
		s.replicas.Unlock()
		return
	}
	if o := s.lifecycle.conflictLocked(op); o != nil {
		o.behind = append(o.behind, h.start)
		s.replicas.Unlock()
		return
	}
	s.lifecycle.reserveLocked(op)
	others := h.cmd.othersLocked(s)
	s.replicas.Unlock()
	h.op = op
	slices.SortFunc(others, func(a, b *replica) int { return cmp.Compare(a.shard, b.shard) })
	s.lifecycle.parkAll(op, others, func(ok bool) {
		s.lifecycle.post(func() {
			switch {
			case !ok:
				h.end(errGaveUp) // one of them has ended: look again
				s.lifecycle.post(h.start)
			case s.lifecycle.beginBoundary(op):
				if c, slow := h.cmd.(*ingestCommand); slow {
					s.installs.post(func() { c.run(h) })
				} else {
					h.decide()
				}
			}
		})
	})
}

// decide works out the step once all replicas are parked, and commits it.
func (h *halt) decide() {
	r, s := h.r, h.store
	if !h.holds() {
		h.end(errGaveUp)
		return
	}
	b := s.engine.NewBatch()
	out, err := h.outcome(b)
	if err != nil {
		b.Close()
		h.fail(err)
		return
	}
	if out.refused != nil {
		s.log.Warn("boundary command refused", "replica", r.String(), "index", h.entry.Index, "reason", out.refused)
		err := s.engine.Commit(b, false) // no sync: the batch has only an applied index, and the log can replay it
		b.Close()
		if err != nil {
			h.fail(err)
			return
		}
		h.publish(&out)
		return
	}
	if err := s.lifecycle.commitBoundary(b, func() { h.publish(&out) }); err != nil {
		h.fail(err)
	}
}

// outcome runs the command. A panic counts as an error and stops only this replica.
func (h *halt) outcome(b *engine.Batch) (out boundaryOutcome, err error) {
	defer func() {
		if v := recover(); v != nil {
			err = fmt.Errorf("panic: %v\n%s", v, debug.Stack())
		}
	}()
	if out, err = h.cmd.decide(h, b); err != nil {
		return out, err
	}
	if out.refused != nil {
		b.Reset()
		out = boundaryOutcome{refused: out.refused}
	}
	if m := h.r.machine; out.participants != nil {
		out.applied.Atomic.Participants = out.participants.Write(b, h.r.shard, m.Participants())
		m.SetParticipants(out.participants)
	}
	return out, h.r.machine.ApplyBoundary(b, h.entry.Index, h.entry.Term, out.applied, out.desc)
}

// publish makes a committed step visible, in the order of apply: descriptor, freeze, applied index, waiters.
func (h *halt) publish(out *boundaryOutcome) {
	r, s := h.r, h.store
	st := r.machine.Applied()
	own := func() {
		r.announceSkips()
		r.state.Lock()
		r.state.applied = st
		r.state.Unlock()
		// The published locks must cover the published range at any moment (T7).
		s.locks.announce(r)
		s.locks.shared.NoteBoundary()
		if string(r.machine.Descriptor().End) > string(r.desc.Load().End) {
			s.locks.publish(r)
		}
		if d := r.machine.Descriptor(); d != r.desc.Load() {
			r.desc.Store(d)
			s.peerStores.changed()
			r.size.Forget()
		}
		s.locks.publish(r)
		r.setFrozen(st.Freeze)
		if st.Freeze != nil {
			h.store.suspects.add(r)
		}
		r.applied.Store(st.Index)
		s.changes.markUrgent(r)
	}
	if out.publish != nil {
		out.publish(own)
	} else {
		s.replicas.Lock()
		own()
		s.replicas.Unlock()
	}
	s.metrics.applied.Inc()
	index, term, d, refused := h.entry.Index, h.entry.Term, r.desc.Load(), out.refused
	s.call(r, func(r *replica) {
		r.worker.decideTracked(r.shard, index, term, d, refused)
		if r.frozen.Load() != nil {
			s.merges.refuseFrozen(r)
		}
	})
	r.releaseReads()
	s.merges.waiters.notify(r.shard)
	h.resume() // before the reservation ends: the next step would take the halt for an empty queue
	h.end(nil)
	if out.after != nil {
		out.after()
	}
}

// BoundaryError rejects a boundary command: the command has had no effect and never will. Retry says that the same request may
// succeed later.
type BoundaryError struct {
	Shard   base.ShardID
	Command string // split, ...
	Reason  string
	Retry   bool
}

func (e *BoundaryError) Error() string {
	return fmt.Sprintf("%s %s: %s", e.Command, e.Shard, e.Reason)
}

// ErrAmbiguousBoundary says that the outcome of a proposed boundary command is not known here. The shard's descriptor
// shows it.
var ErrAmbiguousBoundary = errors.New("it is not known whether the shard was changed")

// boundaryError turns the error of a tracked entry into that of a boundary command.
func boundaryError(shard base.ShardID, command string, err error) error {
	var ch *ChangeError
	switch {
	case errors.As(err, &ch):
		return &BoundaryError{Shard: shard, Command: command, Reason: ch.Reason, Retry: ch.Retry}
	case errors.Is(err, ErrAmbiguousChange):
		return fmt.Errorf("%s %s: %w: %w", command, shard, ErrAmbiguousBoundary, err)
	}
	return err
}
