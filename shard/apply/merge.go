package apply

import (
	"errors"
	"fmt"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Decisions of a merge. Each is a pure function of the entry and the state at the entry, so that all replicas come to
// the same result: a new state, or the reason for a refusal. A refused command only moves the applied index.
//
// Freeze, CommitMerge and AbortMerge carry L's exact Epoch, and the latter two change it. So L's log accepts at most
// one of them for a Freeze, and none once anything else has changed its Epoch.

// Frozen is the response of a frozen shard to every request: nothing has happened, and the shard will soon be thawed or
// be part of its left neighbour.
func Frozen() wire.Response {
	return wire.Response{Code: wire.Busy, Arg: frozenMs, Payload: []byte("frozen for a merge")}
}

// frozenMs is the back-off that the response suggests. A merge that goes well takes a few syncs and round trips.
const frozenMs = 10

// DecideFreeze returns the state of R after a Freeze at index.
func DecideFreeze(
	d *base.Descriptor, st *engine.AppliedState, f *wire.Freeze, index uint64,
) (next engine.AppliedState, refused error) {
	switch {
	case f.ID == 0 || f.Into == 0 || f.Into == d.Shard || d.Shard == base.MetaShard || f.Into == base.MetaShard:
		return next, fmt.Errorf("invalid merge %d of %s into %s", f.ID, d.Shard, f.Into)
	case st.Freeze != nil:
		return next, fmt.Errorf("%s is already frozen for merge %d into %s", d.Shard, st.Freeze.ID, st.Freeze.Into)
	case f.Epoch != d.Epoch:
		return next, fmt.Errorf("the request is for epoch %s, but the shard is at epoch %s", f.Epoch, d.Epoch)
	}
	if err := allVoters(d); err != nil {
		return next, err
	}
	next = *st
	next.Freeze = &engine.Freeze{ID: f.ID, Into: f.Into, IntoEpoch: f.IntoEpoch, Index: index}
	return next, nil
}

// DecideThaw returns the state of R after a Thaw.
func DecideThaw(st *engine.AppliedState, t *wire.Thaw) (next engine.AppliedState, refused error) {
	switch {
	case st.Freeze == nil:
		return next, errors.New("the shard is not frozen")
	case st.Freeze.ID != t.ID:
		return next, fmt.Errorf("the shard is frozen for merge %d, not %d", st.Freeze.ID, t.ID)
	}
	next = *st
	next.Freeze = nil
	return next, nil
}

// DecideCommitMerge returns L's descriptor after a CommitMerge. It looks at L alone. Every replica of R has confirmed,
// before the command was proposed, that R is frozen at the index that the command names.
func DecideCommitMerge(
	d *base.Descriptor, st *engine.AppliedState, c *wire.CommitMerge,
) (next *base.Descriptor, refused error) {
	if err := decidable(d, st, c.ID, c.Epoch); err != nil {
		return nil, err
	}
	if err := Mergeable(d, c.Right); err != nil {
		return nil, err
	}
	next = d.Clone()
	next.End = append([]byte(nil), c.Right.End...)
	next.Epoch.Version = max(d.Epoch.Version, c.Right.Epoch.Version) + 1
	return next, nil
}

// MergeStates returns L's state after an accepted CommitMerge; ApplyBoundary fills in index and term. left is L's state
// before it. right is that of R, which is the same on every replica while R is frozen. The merges that R has decided
// are kept, since requests about them go to L from now on.
func MergeStates(
	d *base.Descriptor, left, right *engine.AppliedState, c *wire.CommitMerge,
) (next engine.AppliedState) {
	next = *left
	next.Timestamp = max(left.Timestamp, right.Timestamp)
	next.Stats = engine.Stats{
		PutBytes:  left.Stats.PutBytes + right.Stats.PutBytes,
		PutOps:    left.Stats.PutOps + right.Stats.PutOps,
		DeleteOps: left.Stats.DeleteOps + right.Stats.DeleteOps,
	}
	next.Atomic = engine.Atomic{ // Participants is the caller's to count
		SessionFloor: max(left.Atomic.SessionFloor, right.Atomic.SessionFloor),
		SealFloor:    max(left.Atomic.SealFloor, right.Atomic.SealFloor),
		Sessions:     min(left.Atomic.Sessions+right.Atomic.Sessions, 1<<30),
		Rotations:    left.Atomic.Rotations,
		Generations:  left.Atomic.Generations | right.Atomic.Generations,
		ReplayEpoch:  max(left.Atomic.ReplayEpoch, right.Atomic.ReplayEpoch),
		Closed:       newerClosed(left.Atomic.Closed, right.Atomic.Closed),
		Restoring:    wire.Union(append(restoringIn(d, left), restoringIn(c.Right, right)...)).Pack(),
	}
	next.MergesForgotten = max(left.MergesForgotten, right.MergesForgotten)
	next.EndSince = EndSince(c.Right, right)
	more := append([]engine.MergeRecord(nil), right.Merges...)
	more = append(more, engine.MergeRecord{
		ID: c.ID, Shard: c.Right.Shard, Version: d.Epoch.Version, Committed: true,
	})
	next.Merges, next.MergesForgotten = next.Decided(more...)
	return next
}

// DecideAbortMerge returns L's descriptor and state after an AbortMerge.
func DecideAbortMerge(
	d *base.Descriptor, st *engine.AppliedState, a *wire.AbortMerge,
) (desc *base.Descriptor, next engine.AppliedState, refused error) {
	if err := decidable(d, st, a.ID, a.Epoch); err != nil {
		return nil, next, err
	}
	desc = d.Clone()
	desc.Epoch.Version++
	next = *st
	next.EndSince = EndSince(d, st)
	next.Merges, next.MergesForgotten = st.Decided(engine.MergeRecord{
		ID: a.ID, Shard: a.Right, Version: d.Epoch.Version,
	})
	return desc, next, nil
}

// decidable reports whether L can decide a merge that was asked for at an epoch.
func decidable(d *base.Descriptor, st *engine.AppliedState, id uint64, epoch base.Epoch) error {
	switch {
	case id == 0:
		return errors.New("invalid merge id 0")
	case epoch != d.Epoch:
		return fmt.Errorf("the request is for epoch %s, but the shard is at epoch %s", epoch, d.Epoch)
	case st.Freeze != nil:
		return fmt.Errorf("%s is itself frozen for merge %d into %s", d.Shard, st.Freeze.ID, st.Freeze.Into)
	}
	return nil
}

// Mergeable returns why two shards cannot be merged as they are, or nil. They must be neighbours in one key space, on
// the same stores, and have only voters.
func Mergeable(left, right *base.Descriptor) error {
	switch {
	case left.Shard == right.Shard || left.Shard == base.MetaShard || right.Shard == base.MetaShard:
		return fmt.Errorf("invalid merge of %s into %s", right.Shard, left.Shard)
	case string(left.End) != string(right.Start) || left.Start[0] != right.Start[0]:
		return fmt.Errorf("%s is not the right-hand neighbour of %s", right, left)
	case len(left.Replicas) != len(right.Replicas):
		return fmt.Errorf("%s and %s are not on the same stores", left, right)
	}
	if err := errors.Join(allVoters(left), allVoters(right)); err != nil {
		return err
	}
	for _, rep := range left.Replicas {
		if _, ok := right.ReplicaOn(rep.Store); !ok {
			return fmt.Errorf("%s has no replica on %s, where %s has one", right.Shard, rep.Store, left.Shard)
		}
	}
	return nil
}

func allVoters(d *base.Descriptor) error {
	for _, rep := range d.Replicas {
		if rep.Role != base.RoleVoter {
			return fmt.Errorf("%s: replica %s is %s, but a merge needs voters only", d.Shard, rep.Replica, rep.Role)
		}
	}
	return nil
}

// MergeOutcome says whether a merge was committed or aborted.
type MergeOutcome uint8

// Outcomes. Committed and Aborted are final, whichever replica answers and however old its state is. Pending and
// Unknown are what that replica knows now.
const (
	MergeUnknown   MergeOutcome = 0 // this state does not tell
	MergePending   MergeOutcome = 1 // not decided at this state
	MergeCommitted MergeOutcome = 2
	MergeAborted   MergeOutcome = 3 // by AbortMerge, or L's epoch has moved on without the merge
)

// Final reports whether the merge is decided.
func (o MergeOutcome) Final() bool { return o == MergeCommitted || o == MergeAborted }

// String returns the lower-case word.
func (o MergeOutcome) String() string {
	names := [...]string{"unknown", "pending", "committed", "aborted"}
	if int(o) < len(names) {
		return names[o]
	}
	return fmt.Sprintf("outcome(%d)", uint8(o))
}

// Outcome says what became of the merge for which a shard was frozen, by one applied state of L, or of the shard that L
// has been merged into, since that takes L's decisions along. An applied state is a prefix of the log: what it has
// decided stays so. It never takes an unknown for an abort:
//
//	the merge is in the list                      committed or aborted, as it says
//	a merge that old may have left the list       unknown
//	L at the epoch of the Freeze                  pending
//	L beyond it                                   aborted: neither command can be accepted any more
//	L before it                                   unknown: an old replica
//	L was merged away                             aborted: its log has ended
//
// OutcomeFor knows more, and is bounded by nothing.
func Outcome(d *base.Descriptor, st *engine.AppliedState, f *engine.Freeze) MergeOutcome {
	ended := false
	for _, m := range st.Merges {
		switch {
		case m.ID == f.ID && m.Committed:
			return MergeCommitted
		case m.ID == f.ID:
			return MergeAborted
		case m.Shard == f.Into && m.Committed:
			ended = true
		}
	}
	switch {
	case f.IntoEpoch.Version <= st.MergesForgotten:
		return MergeUnknown
	case ended:
		return MergeAborted
	case d.Shard != f.Into || f.IntoEpoch.Newer(d.Epoch):
		return MergeUnknown
	case d.Epoch == f.IntoEpoch:
		return MergePending
	}
	return MergeAborted
}

// EndSince returns a Version since which the keys below a shard's end have ended there, whichever shard owned them.
// That is AppliedState.EndSince, or the present Version if that is not set. Every step that raises the Version of a
// shard and leaves its end in place records it, so a value that an older release did not record becomes known with
// time.
func EndSince(d *base.Descriptor, st *engine.AppliedState) uint64 {
	if st.EndSince > 0 {
		return st.EndSince
	}
	return d.Epoch.Version
}

// OutcomeFor is Outcome for a frozen shard R whose start is known. It can also tell from the shard N that ends there
// now, R's left neighbour, that the merge was aborted, however many merges have followed.
//
// Proof. Consider the owners of the keys just below R's start, one after the other. Every step that passes these keys
// on, or moves the end of their owner, raises the owner's Version: a split, merge, abort or recovery. L, at the epoch
// of the Freeze, is one of these owners. If L had committed the merge, its next state would not end at R's start. A
// later state may end there again after a split, but only since a Version above that of the Freeze. So if N has a
// higher Version than the Freeze, and has ended at R's start since a Version that is not higher, L has not committed
// the merge. L cannot commit it any more either, since its epoch is past.
//
// While R is frozen, its start stays a boundary. So either N is L, which can be made to decide, or N knows the outcome.
func OutcomeFor(d *base.Descriptor, st *engine.AppliedState, f *engine.Freeze, start string) MergeOutcome {
	out := Outcome(d, st, f)
	if out == MergeUnknown && start != "" && string(d.End) == start && d.Epoch.Version > f.IntoEpoch.Version &&
		EndSince(d, st) <= f.IntoEpoch.Version {
		return MergeAborted
	}
	return out
}
