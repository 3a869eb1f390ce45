package shard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Merge of a shard R into its left neighbour L. R is frozen first (see Freeze below), and every replica of it has
// confirmed that. L's log decides about the merge: CommitMerge and AbortMerge both carry L's exact Epoch and both
// change it, so only one of them is accepted for a merge (docs/design/placement.md#merge).
//
// CommitMerge. Ask: L's leader checks the command against its own replicas of both shards. Propose: one boundary entry.
// Apply: R's replica on each store is parked. Commit: one synced batch with L's new descriptor and applied state, R's
// sessions, which now belong to L, and R's id record, by which R never comes back. R's records go, and its data stays where
// it is. Publish: R vanishes and L grows under one lock, and requests that wait at R are sent to L. A crash before
// Commit leaves both shards, R frozen, and the entry in L's log. A crash after it leaves L alone.
//
// If the replica of R on a store is not frozen by exactly the entry that the command names, it has not confirmed the
// freeze or the store has lost that state. L's replica there cannot have R's data and is faulted. It must not refuse
// the command, since the other replicas have not refused it.
//
// AbortMerge only changes L's Version. R's own leader then thaws R (tickFrozen).

// merges freezes, merges and thaws shards. Methods that modify a replica run on its worker.
type merges struct {
	store   *Store
	waiters boundaryWaiters // who waits for the next boundary step of a shard
}

const (
	commitMergeName = "merge"
	abortMergeName  = "abort merge"
)

// CommitMerge merges the right neighbour of a shard that this store leads into it, by the shard's log. Every replica of
// the neighbour has confirmed that it is frozen (AppliedState on each of its stores). CommitMerge returns the new
// descriptor once the merge is applied here. Errors are those of Freeze. After ErrAmbiguousBoundary, and after a
// refusal because of the epoch, MergeDecision tells what became of the merge.
func (s *Store) CommitMerge(ctx context.Context, left base.ShardID, c *wire.CommitMerge) (*base.Descriptor, error) {
	d, _, err := s.onLeader(ctx, left, commitMergeName, func(r *replica, done boundaryDone) {
		if err := s.merges.checkCommitMerge(r, c); err != nil {
			done(nil, 0, err)
		} else {
			r.proposeBoundary(wire.EntryCommitMerge, commitMergeName, c.Append, done)
		}
	})
	return d, err
}

// checkCommitMerge refuses a command that apply would refuse, or that would make apply fault replicas.
func (m *merges) checkCommitMerge(l *replica, c *wire.CommitMerge) error {
	if c.Right == nil {
		return l.reject(commitMergeName, false, "no right-hand shard is given")
	}
	if err := c.Right.Validate(); err != nil {
		return l.reject(commitMergeName, false, "%s", err)
	}
	st := l.appliedState()
	if _, err := apply.DecideCommitMerge(l.desc.Load(), &st, c); err != nil {
		return l.reject(commitMergeName, false, "%s", err)
	}
	r, err := m.store.replicas.find(c.Right.Shard)
	if err != nil {
		return l.reject(commitMergeName, true, "%s", err)
	}
	have := appliedStateOf(r)
	if !have.Confirms(c.ID, c.Frozen) {
		return l.reject(commitMergeName, false, "%s is not frozen at index %d for merge %d on this store: %+v",
			r, c.Frozen, c.ID, have.Freeze)
	}
	if err := fits(l.shard, c, have.Freeze, have.Desc); err != nil {
		return l.reject(commitMergeName, false, "%s", err)
	}
	return nil
}

// fits checks that a CommitMerge matches what R was frozen for. If R's replica is frozen by the entry that the command
// names, all replicas get the same result.
func fits(left base.ShardID, c *wire.CommitMerge, f *engine.Freeze, right *base.Descriptor) error {
	switch {
	case f.Into != left || f.IntoEpoch != c.Epoch:
		return fmt.Errorf("%s was frozen to be merged into %s at epoch %s, but this merge is into %s at epoch %s",
			right.Shard, f.Into, f.IntoEpoch, left, c.Epoch)
	case !bytes.Equal(right.Append(nil), c.Right.Append(nil)):
		return fmt.Errorf("%s was frozen with the descriptor %s, but the merge expects the descriptor %s", right.Shard, right, c.Right)
	}
	return nil
}

// commitCommand is a committed CommitMerge entry that is ready to be applied.
type commitCommand struct {
	*wire.CommitMerge
	right *replica // parked
}

func (c *commitCommand) touches() []base.ShardID { return []base.ShardID{c.Right.Shard} }

func (c *commitCommand) othersLocked(s *Store) []*replica {
	if c.right = s.replicas.byShard[c.Right.Shard]; c.right == nil {
		return nil
	}
	return []*replica{c.right}
}

// decide implements boundaryCommand.
func (c *commitCommand) decide(h *halt, b *engine.Batch) (boundaryOutcome, error) {
	l, s := h.r, h.store
	d, st := l.machine.Descriptor(), l.machine.Applied()
	wide, refused := apply.DecideCommitMerge(d, &st, c.CommitMerge)
	if refused != nil {
		return boundaryOutcome{refused: refused}, nil
	}
	r := c.right
	name := fmt.Sprintf("merge %d of %s (frozen at index %d)", c.ID, c.Right.Shard, c.Frozen)
	if r == nil || r.uninitialised() {
		return boundaryOutcome{}, fmt.Errorf("%s: this store has no replica of the right-hand shard", name)
	}
	if why, bad := r.faultReason(); bad {
		return boundaryOutcome{}, fmt.Errorf("%s: replica %s is faulted: %s", name, r, why)
	}
	right, rd := r.appliedState(), r.desc.Load()
	if f := right.Freeze; f == nil || f.ID != c.ID || f.Index != c.Frozen {
		return boundaryOutcome{}, fmt.Errorf("%s: replica %s, applied to index %d, is not frozen for this merge: %+v",
			name, r, right.Index, f)
	}
	if err := fits(l.shard, c.CommitMerge, right.Freeze, rd); err != nil {
		return boundaryOutcome{refused: err}, nil
	}
	next := apply.MergeStates(d, &st, &right, c.CommitMerge)
	l.machine.RecordJump(b, wire.Span{Start: d.Start, End: d.End}, st.Timestamp, next.Timestamp)
	l.machine.RecordJump(b, wire.Span{Start: rd.Start, End: rd.End}, right.Timestamp, next.Timestamp)
	b.MergeReplica(r.shard, l.shard)
	if err := l.machine.MergeSessions(b, r.shard); err != nil {
		return boundaryOutcome{}, fmt.Errorf("%s: %w", name, err)
	}
	return boundaryOutcome{
		applied: &next, desc: wide, participants: l.machine.Participants().Merge(r.isolation.Participants()),
		publish: func(ownLocked func()) { s.lifecycle.publishMerged(r, l, ownLocked) },
		after: func() {
			s.metrics.merges.WithLabelValues("committed").Inc()
			s.log.Info("shard merged", "replica", r.String(), "merge", c.ID, "into", wide.String(), "index", h.entry.Index)
			s.merges.waiters.notify(r.shard)
			s.merges.wakeFrozenInto(r.shard, l.shard)
			if s.cfg.OnMerge != nil {
				s.cfg.OnMerge(wide, r.shard)
			}
		},
	}, nil
}

// publishMerged takes R out of the maps and makes L as wide as it is on disk.
func (l *lifecycle) publishMerged(r, left *replica, ownLocked func()) {
	s := l.store
	s.replicas.Lock()
	l.unpublishLocked(r, engine.IDRecord{NextReplicaID: engine.MergedAway})
	ownLocked()
	// No write behind the freeze had an effect or ever will, so requests that still wait get a definite response.
	response := wire.Response{Code: wire.EpochMismatch, Payload: wire.AppendDescriptors(nil, left.desc.Load())}
	r.merged.Store(&response)
	w := s.workerOf(r.shard)
	w.retireGone(r, "merged into "+left.shard.String())
	s.replicas.Unlock()
	s.absorbLoad(left, r)
	s.pool.Enqueue(w.control)
}

// AbortMerge lets the log of a shard that this store leads decide against a merge. It returns what became of the merge,
// which is MergeCommitted if that was quicker. Errors are those of Freeze. A *BoundaryError means that the log could
// not decide and that MergeDecision knows no final outcome either.
func (s *Store) AbortMerge(ctx context.Context, left base.ShardID, a wire.AbortMerge) (MergeOutcome, error) {
	q := MergeOutcomeRequest{ID: a.ID, Left: left, Epoch: a.Epoch}
	if out, err := s.MergeDecision(q); err != nil || out.Final() {
		return out, err
	}
	_, _, err := s.onLeader(ctx, left, abortMergeName, func(r *replica, done boundaryDone) {
		r.proposeBoundary(wire.EntryAbortMerge, abortMergeName, a.Append, done)
	})
	if err == nil {
		return apply.MergeAborted, nil
	}
	if out, lost := s.MergeDecision(q); lost == nil && out.Final() {
		return out, nil
	}
	return apply.MergeUnknown, err
}

// abortCommand is a committed AbortMerge entry that is ready to be applied.
type abortCommand struct{ solo[wire.AbortMerge] }

// decide implements boundaryCommand.
func (c *abortCommand) decide(h *halt, _ *engine.Batch) (boundaryOutcome, error) {
	l, s := h.r, h.store
	st := l.machine.Applied()
	d, next, refused := apply.DecideAbortMerge(l.machine.Descriptor(), &st, &c.cmd)
	if refused != nil {
		return boundaryOutcome{refused: refused}, nil
	}
	return boundaryOutcome{applied: &next, desc: d, after: func() {
		s.metrics.merges.WithLabelValues("aborted").Inc()
		s.log.Info("merge aborted", "replica", l.String(), "merge", c.cmd.ID, "of", c.cmd.Right, "index", h.entry.Index)
		s.merges.wakeFrozenInto(l.shard, 0)
	}}, nil
}

// MergeOutcome says whether a merge was committed or aborted. apply.Outcome explains why any replica's Committed or Aborted is
// reliable, however far behind the replica is.
type MergeOutcome = apply.MergeOutcome

// MergeDecision returns what a local replica of L, the left-hand shard, knows of a merge for which R was frozen at L's
// epoch. Only Pending and Unknown depend on how far the replica has applied; a leader knows most. If L itself was
// merged away, the shard that took it in is asked. It returns a *NotFoundError if neither is here. If the request also says
// where R begins, the replica of R's left neighbour can answer for merges that no replica remembers.
func (s *Store) MergeDecision(q MergeOutcomeRequest) (MergeOutcome, error) {
	return s.merges.decision(q)
}

func (m *merges) decision(q MergeOutcomeRequest) (MergeOutcome, error) {
	f := &engine.Freeze{ID: q.ID, Into: q.Left, IntoEpoch: q.Epoch}
	l := m.store.replicas.serving(q.Left)
	if l != nil {
		if out := m.outcomeOf(l, f, q.Start); out != apply.MergeUnknown || q.Start == "" {
			return out, nil
		}
	}
	for _, o := range m.store.replicas.all() {
		if o.uninitialised() {
			continue
		}
		if out := m.outcomeOf(o, f, q.Start); out.Final() {
			return out, nil
		}
	}
	if l != nil {
		return apply.MergeUnknown, nil
	}
	return apply.MergeUnknown, &NotFoundError{Shard: q.Left}
}

// outcomeOf reads descriptor and state under the lock under which a boundary step publishes both. The end of a shard
// and the time since it ends there must belong together.
func (m *merges) outcomeOf(r *replica, f *engine.Freeze, start string) MergeOutcome {
	m.store.replicas.RLock()
	d, st := r.desc.Load(), r.appliedState()
	m.store.replicas.RUnlock()
	return apply.OutcomeFor(d, &st, f, start)
}

// Freeze is the first step of a merge of R into its left neighbour L. Ask: R's leader checks both epochs, that the
// shards are neighbours on the same stores, and that every replica of R keeps up, since each has to confirm. Propose:
// one boundary entry; from then on this leader holds its writes back. Apply: every replica of R alike. Commit: one
// synced batch, so that a replica that has confirmed the freeze cannot forget it. Publish: R refuses reads, writes,
// changes of replicas and splits, until it is thawed or merged away.
//
// A read checks for the freeze after it has opened its view (V6). A view that is older than the freeze is also older
// than everything that L does with the range. Leadership transfers still work, and each leader of a frozen shard sees
// to it that the merge is decided. A crash before Commit leaves the entry in the log, and a crash after it a frozen
// shard.

const freezeCommandName = "freeze"

// Freeze freezes a shard that this store leads for a merge. Once that is applied here, it returns the index of the
// freeze in the shard's log and the descriptor for CommitMerge. It is idempotent: a shard that is already frozen for
// this merge gives the same result. Errors: *NotFoundError, *NotLeaderError, *FaultedError, *BoundaryError (refused),
// ErrAmbiguousBoundary (proposed, and the leadership was lost or ctx ended), ErrStopping.
func (s *Store) Freeze(ctx context.Context, shard base.ShardID, f wire.Freeze) (index uint64, d *base.Descriptor, err error) {
	d, index, err = s.onLeader(ctx, shard, freezeCommandName, func(r *replica, done boundaryDone) {
		s.merges.startFreeze(r, f, done)
	})
	return index, d, err
}

// boundaryDone takes the outcome of a boundary command: the descriptor after it and the index of its entry. It is
// called once, on the worker, and must not block.
type boundaryDone = func(d *base.Descriptor, index uint64, err error)

// onLeader runs start on the worker of a shard that this store leads, and waits for the outcome.
func (s *Store) onLeader(
	ctx context.Context, shard base.ShardID, command string, start func(r *replica, done boundaryDone),
) (*base.Descriptor, uint64, error) {
	return callAndWait(ctx, s, shard, command, ErrAmbiguousBoundary, func(r *replica, done boundaryDone) {
		if err := r.mayPropose(command); err != nil {
			done(nil, 0, err)
			return
		}
		start(r, done)
	})
}

func (m *merges) startFreeze(r *replica, f wire.Freeze, done boundaryDone) {
	st, d := r.appliedState(), r.desc.Load()
	if have := st.Freeze; have != nil && have.ID == f.ID {
		done(d, have.Index, nil)
		return
	}
	refuse := func(retry bool, format string, args ...any) {
		done(nil, 0, r.reject(freezeCommandName, retry, format, args...))
	}
	if _, err := apply.DecideFreeze(d, &st, &f, r.commit.Load()+1); err != nil {
		refuse(false, "%s", err)
		return
	}
	if r.worker.freezing {
		refuse(true, "the shard is being frozen")
		return
	}
	left, here := m.store.Descriptor(f.Into)
	switch {
	case !here || f.IntoEpoch.Newer(left.Epoch):
		refuse(true, "the replica of %s on this store is not at epoch %s", f.Into, f.IntoEpoch)
		return
	case left.Epoch != f.IntoEpoch:
		refuse(false, "the request is for epoch %s of %s, but the shard is at epoch %s", f.IntoEpoch, f.Into, left.Epoch)
		return
	}
	if err := apply.Mergeable(left, d); err != nil {
		refuse(false, "%s", err)
		return
	}
	if why := lagging(r, d, m.store.workerOf(r.shard).now); why != "" {
		refuse(true, "%s: every replica must confirm the freeze", why)
		return
	}
	// Apply would refuse writes behind the entry. They wait until the freeze is decided.
	r.worker.freezing = true
	ended := func(d *base.Descriptor, index uint64, err error) {
		r.worker.freezing = false
		m.store.pool.Enqueue(uint64(r.shard))
		done(d, index, err)
	}
	r.proposeBoundary(wire.EntryFreeze, freezeCommandName, f.Append, ended)
}

// lagging names a replica of the group that would delay a freeze, or returns an empty string.
func lagging(r *replica, d *base.Descriptor, now time.Duration) (why string) {
	first, _ := r.worker.log.FirstIndex()
	last, commit := r.lastIndex(), r.commit.Load()
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if base.ReplicaID(id) == r.id || why != "" {
			return
		}
		pr.RecentActive = r.isActive(id, &pr, now)
		if lag := lags(&pr, first, last, commit); lag != "" {
			rep, _ := d.Replica(base.ReplicaID(id))
			why = fmt.Sprintf("the replica on %s %s", rep.Store, lag)
		}
	})
	return why
}

// freezeCommand is a committed Freeze entry that is ready to be applied.
type freezeCommand struct{ solo[wire.Freeze] }

// solo is a boundary command that touches no other shard.
type solo[T any] struct{ cmd T }

func (solo[T]) touches() []base.ShardID        { return nil }
func (solo[T]) othersLocked(*Store) []*replica { return nil }

// decide implements boundaryCommand.
func (c *freezeCommand) decide(h *halt, _ *engine.Batch) (boundaryOutcome, error) {
	st := h.r.machine.Applied()
	next, refused := apply.DecideFreeze(h.r.machine.Descriptor(), &st, &c.cmd, h.entry.Index)
	if refused != nil {
		return boundaryOutcome{refused: refused}, nil
	}
	return boundaryOutcome{applied: &next, after: func() {
		h.store.metrics.freezes.WithLabelValues("frozen").Inc()
		h.store.log.Info("shard frozen for a merge", "replica", h.r.String(), "merge", c.cmd.ID, "into", c.cmd.Into,
			"index", h.entry.Index)
	}}, nil
}

// refuseFrozen answers the requests that wait at a shard that has just been frozen. It runs on the worker.
func (m *merges) refuseFrozen(r *replica) {
	r.refuseWrites(m.frozenResponse())
	r.refuseReads(m.frozenResponse())
}

// frozenResponse is what a frozen shard answers to reads and writes.
func (m *merges) frozenResponse() wire.Response {
	m.store.metrics.busy.WithLabelValues("frozen").Inc()
	return apply.Frozen()
}

// AwaitFreeze waits until the local replica confirms a freeze at an index, has applied that index without being frozen,
// or wait is over. It returns the replica's state. Errors are those of AppliedState, or ctx's.
func (s *Store) AwaitFreeze(ctx context.Context, shard base.ShardID, id, index uint64, wait time.Duration) (AppliedState, error) {
	limit := time.NewTimer(wait)
	defer limit.Stop()
	for {
		ended := s.merges.waiters.next(shard)
		st, err := s.AppliedState(shard)
		if err != nil || st.Confirms(id, index) || st.Applied >= index {
			return st, err
		}
		select {
		case <-ended:
		case <-limit.C:
			return st, nil
		case <-ctx.Done():
			return st, fmt.Errorf("freeze of %s: %w", shard, ctx.Err())
		}
	}
}

// boundaryWaiters holds the channels of callers that wait for a shard's next boundary step.
type boundaryWaiters struct {
	sync.Mutex
	shards map[base.ShardID]chan struct{}
}

// next returns a channel that is closed once the next boundary step of a shard is visible here.
func (b *boundaryWaiters) next(shard base.ShardID) <-chan struct{} {
	b.Lock()
	defer b.Unlock()
	ch := b.shards[shard]
	if ch == nil {
		ch = make(chan struct{})
		if b.shards == nil {
			b.shards = make(map[base.ShardID]chan struct{})
		}
		b.shards[shard] = ch
	}
	return ch
}

// notify wakes everybody who waits for a boundary step of a shard.
func (b *boundaryWaiters) notify(shard base.ShardID) {
	b.Lock()
	defer b.Unlock()
	if ch := b.shards[shard]; ch != nil {
		close(ch)
		delete(b.shards, shard)
	}
}

// FrozenShard is a shard that is frozen for a merge.
type FrozenShard struct {
	Request MergeOutcomeRequest // what became of it
	For     time.Duration       // as far as this store knows; it may be longer
	Leads   bool                // this store leads it
}

func (m *merges) frozenShard(r *replica, f *engine.Freeze) FrozenShard {
	return FrozenShard{
		Request: mergeOutcomeRequest(r, f), Leads: r.lead.Load().leads,
		For: m.store.clock.Boot() - time.Duration(r.frozenAt.Load()),
	}
}

// longestFreeze returns the longest time for which a shard that this store leads has been frozen.
func (m *merges) longestFreeze() (out time.Duration) {
	for _, f := range m.store.Census().Frozen {
		if f.Leads {
			out = max(out, f.For)
		}
	}
	return out
}

// Thaw ends the freeze of a shard that this store leads. The caller knows that the merge was aborted, since
// MergeDecision has said so for any replica. A shard that is not frozen for this merge is left as it is. Errors are
// those of Freeze.
func (s *Store) Thaw(ctx context.Context, shard base.ShardID, merge uint64) error {
	_, _, err := s.onLeader(ctx, shard, thawCommandName, func(r *replica, done boundaryDone) {
		if f := r.frozen.Load(); f == nil || f.ID != merge {
			done(r.desc.Load(), 0, nil)
			return
		}
		thaw := wire.Thaw{ID: merge}
		r.proposeBoundary(wire.EntryThaw, thawCommandName, thaw.Append, done)
	})
	var refused *BoundaryError
	if errors.As(err, &refused) {
		if st, serr := s.AppliedState(shard); serr == nil && (st.Freeze == nil || st.Freeze.ID != merge) {
			return nil // its leader has thawed it already
		}
	}
	return err
}

// How a frozen shard thaws, whichever nodes fail. Each new leader of R finds out what L's log has decided. It asks its
// own replica of L, which wakes it when a merge is committed or aborted, and every few seconds L's leader. Pending: it
// waits, and after Config.MergeTimeout has L's leader propose AbortMerge. Committed: it waits until its own replica of
// L applies the merge, which takes R away. Aborted: it proposes Thaw. Unknown is never taken for aborted. The boundary
// entry of Thaw is applied like that of Freeze. A crash at any point leaves a frozen shard, whose next leader starts
// over.

const thawCommandName = "thaw"

// MergeAsker requests the outcome of a merge from the leader of the left shard. If abort is set and the merge is undecided, that
// leader aborts it first. AskMerge must not block. It calls done once, from any goroutine, with MergeUnknown if no leader was
// reachable.
type MergeAsker interface {
	AskMerge(q MergeOutcomeRequest, abort bool, done func(MergeOutcome))
}

// MergeOutcomeRequest identifies the merge whose outcome is requested.
type MergeOutcomeRequest struct {
	ID    uint64
	Left  base.ShardID // L
	Epoch base.Epoch   // L's, for which R was frozen
	Right base.ShardID // R
	Start string       // the routing key at which R begins, where its left neighbour ends
}

// thawing tracks a leader's progress in ending the freeze of its shard. It belongs to the worker.
type thawing struct {
	id       uint64 // of the merge
	term     uint64 // of the leadership
	ticks    int    // since this leader knows of the freeze
	wait     int    // ticks until the next request
	asked    int    // requests so far
	asking   bool   // one is in flight
	proposed bool   // a Thaw is
}

// askPause is the time between the first two requests of a leader. Each later pause is longer, up to maxAskPause.
const (
	askPause    = time.Second
	maxAskPause = 5 * time.Second
)

// tickFrozen is called at each tick of a leader, and when a local replica of L has applied a decision.
func (m *merges) tickFrozen(r *replica, ticks int) {
	f := r.frozen.Load()
	rw := &r.worker
	if f == nil {
		rw.leading.thaw = nil
		return
	}
	cfg := &m.store.cfg
	t := rw.leading.thaw
	if t == nil || t.id != f.ID || t.term != rw.term {
		// The first request waits, since a merge that goes well is over long before.
		t = &thawing{id: f.ID, term: rw.term, wait: ticksOf(cfg, askPause)}
		rw.leading.thaw = t
	}
	t.ticks += ticks
	t.wait -= ticks
	if t.proposed {
		return
	}
	q := mergeOutcomeRequest(r, f)
	if out, _ := m.decision(q); out.Final() {
		m.onMergeOutcome(r, f, out)
		return
	}
	if t.wait > 0 || t.asking || cfg.Merges == nil {
		return
	}
	t.asking = true
	abort := t.ticks >= ticksOf(cfg, cfg.MergeTimeout)
	cfg.Merges.AskMerge(q, abort, func(out MergeOutcome) {
		m.store.call(r, func(r *replica) {
			if r.worker.leading.thaw != t {
				return // another leadership, or another merge
			}
			t.asking = false
			t.wait = ticksOf(cfg, ctxutil.Backoff{First: askPause, Most: maxAskPause}.At(t.asked))
			t.asked++
			m.onMergeOutcome(r, f, out)
		})
	})
}

// mergeOutcomeRequest asks what became of the merge that the replica's shard is frozen for.
func mergeOutcomeRequest(r *replica, f *engine.Freeze) MergeOutcomeRequest {
	return MergeOutcomeRequest{
		ID: f.ID, Left: f.Into, Epoch: f.IntoEpoch, Right: r.shard, Start: string(r.desc.Load().Start),
	}
}

func ticksOf(cfg *Config, d time.Duration) int { return max(1, int(d/cfg.Tick)) }

// onMergeOutcome acts on what the leader of a frozen shard has learned.
func (m *merges) onMergeOutcome(r *replica, f *engine.Freeze, out MergeOutcome) {
	t := r.worker.leading.thaw
	if out != apply.MergeAborted || t == nil || t.proposed || r.frozen.Load() != f {
		return
	}
	if r.mayPropose(thawCommandName) != nil {
		return // the next tick tries again, if this still is the leader
	}
	thaw := wire.Thaw{ID: f.ID}
	t.proposed = true
	ended := func(_ *base.Descriptor, _ uint64, err error) {
		if err != nil {
			t.proposed = false
		}
	}
	r.proposeBoundary(wire.EntryThaw, thawCommandName, thaw.Append, ended)
}

// wakeFrozenInto has the leaders of shards that are frozen to be merged into one of the two given shards look for a
// decision now.
func (m *merges) wakeFrozenInto(left, taken base.ShardID) {
	for _, r := range m.store.replicas.unordered() {
		if f := r.frozen.Load(); f != nil && (f.Into == left || f.Into == taken) {
			m.store.call(r, func(r *replica) {
				if r.worker.leads && !r.worker.disposed() {
					m.tickFrozen(r, 0)
				}
			})
		}
	}
}

// thawCommand is a committed Thaw entry that is ready to be applied.
type thawCommand struct{ solo[wire.Thaw] }

// decide implements boundaryCommand.
func (c *thawCommand) decide(h *halt, _ *engine.Batch) (boundaryOutcome, error) {
	st := h.r.machine.Applied()
	next, refused := apply.DecideThaw(&st, &c.cmd)
	if refused != nil {
		return boundaryOutcome{refused: refused}, nil
	}
	return boundaryOutcome{applied: &next, after: func() {
		h.store.metrics.freezes.WithLabelValues("thawed").Inc()
		h.store.log.Info("shard thawed", "replica", h.r.String(), "merge", c.cmd.ID, "index", h.entry.Index)
	}}, nil
}
