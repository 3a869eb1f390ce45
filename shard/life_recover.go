package shard

import (
	"context"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard/apply"
)

// Recovery of a shard that has lost its quorum for ever: one replica becomes the only voter. This operation breaks
// raft's guarantees on purpose. The caller answers for three things: every remaining store fences the lost ones, this
// replica has the longest log of those that are left, and no other replica is chosen.
//
// Settle: everything in the log counts as committed, even what no quorum has confirmed, since lost stores may have
// acknowledged it. The HardState is synced with that commit index. The replica is opened again and applies the whole
// log, with its splits, merges and conf changes, but not its own removal or anything behind that. Renew: once all is
// applied, one synced batch writes the new descriptor, a configuration with this replica alone, an id record, and a term
// above every known one. Publish: a replica over that state takes the place of the old one and leads at once. It
// refuses the rest of the log by its epoch.
//
// All shards of a recovery are settled before the first is renewed or any replica is dropped, since a merge in one log
// needs the frozen replica of the other shard on the same store.
//
// A crash before Settle or Renew leaves a replica without a quorum, and the call is repeated. After Renew, the repeated
// call finds the descriptor and does nothing. The new descriptor gives out higher replica ids and lists no other
// replica. So it proves to every other replica that it was removed (I5).

// RecoverError says why a replica cannot become its shard's only voter. The only possible effect of the failed call is that the
// replica's whole Raft log was marked as committed.
type RecoverError struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	Reason  string
}

func (e *RecoverError) Error() string {
	return fmt.Sprintf("recover replica %s: %s", base.ReplicaName(e.Shard, e.Replica), e.Reason)
}

// recoverPause is the time between two looks at a replica that has not applied its log yet.
const recoverPause = 10 * time.Millisecond

// Recovery describes how a replica becomes the only voter of its shard.
type Recovery struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	// SettleOnly stops after the first half, in which the replica takes its log for committed and applies all of it. The fields
	// below are then unused.
	SettleOnly bool

	// Desc must list this replica alone, be newer in both parts of its epoch, and keep the start of the shard. It may end earlier;
	// the data behind its end is deleted, since a newer shard owns it.
	Desc *base.Descriptor
	// Version is that of the descriptor for which Desc was made. If the log holds a split or a merge behind that, the range has
	// changed, and the caller has to plan again.
	Version uint64
	Term    uint64 // the least term in which the replica goes on
	// Lossless is for one of two voters whose other one is faulted; the caller has asked that one's store. The recovery then fails
	// if the shard has other voters or may get them, and while this replica has granted a leader a lease, since that leader may
	// answer reads by it.
	Lossless bool
}

// Recover carries out a recovery. It returns nil once the result is durable and the replica campaigns, or if it was done before.
// Errors: *RecoverError, *NotFoundError, ErrStopping, the engine's, or ctx's; after ctx's it may still happen.
func (s *Store) Recover(ctx context.Context, rec Recovery) error {
	switch {
	case rec.SettleOnly:
		return s.lifecycle.recover(ctx, &renewal{shard: rec.Shard, id: rec.Replica})
	case rec.Desc == nil:
		return &RecoverError{Replica: rec.Replica, Reason: "no descriptor is given"}
	}
	return s.lifecycle.recover(ctx, &renewal{
		shard: rec.Desc.Shard, id: rec.Replica, desc: rec.Desc.Clone(), version: rec.Version, term: rec.Term, alone: rec.Lossless,
	})
}

func (l *lifecycle) recover(ctx context.Context, want *renewal) error {
	type outcome struct {
		again bool
		err   error
	}
	for {
		ch := make(chan outcome, 1)
		busy, err := l.recoverStep(want, func(again bool, err error) { ch <- outcome{again, err} })
		if err != nil {
			return err
		}
		pause := time.After(recoverPause)
		select {
		case out := <-ch:
			if !out.again {
				return out.err
			}
			select {
			case <-pause:
			case <-ctx.Done():
			}
		case <-busy:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return fmt.Errorf("recover replica %s: %w", base.ReplicaName(want.shard, want.id), ctx.Err())
		}
	}
}

// renewal is a call of Recover in progress.
type renewal struct {
	op      *boundary
	r       *replica
	shard   base.ShardID
	id      base.ReplicaID
	desc    *base.Descriptor // nil: only settle
	version uint64           // of the descriptor for which desc was made
	term    uint64
	again   bool // the log was settled, or has not been applied: another step is needed
	alone   bool // only if nothing can be lost by it; see Recovery.Lossless
}

// recoverStep takes one step. done is called once, unless recoverStep returns an error or another step of the shard to
// wait for. With again set, the replica has to apply its log first.
func (l *lifecycle) recoverStep(want *renewal, done func(again bool, err error)) (busy <-chan struct{}, err error) {
	s := l.store
	fail := func(format string, args ...any) (<-chan struct{}, error) {
		return nil, &RecoverError{Shard: want.shard, Replica: want.id, Reason: fmt.Sprintf(format, args...)}
	}
	if d := want.desc; d != nil {
		if err := d.Validate(); err != nil {
			return fail("%s", err)
		}
		self, ok := d.Replica(want.id)
		if !ok || len(d.Replicas) != 1 || self.Store != s.cfg.Store || self.Role != base.RoleVoter {
			return fail("%s does not list this replica as the only voter", d)
		}
	}
	step := *want
	in := &step
	in.op = newBoundary(func(err error) { done(in.again, err) }, nil, in.shard)
	s.replicas.Lock()
	r, other := s.replicas.byShard[in.shard], l.conflictLocked(in.op)
	switch {
	case s.replicas.stopped:
		err = ErrStopping
	case other != nil:
		busy = other.ended
	case r == nil:
		err = &NotFoundError{Shard: in.shard}
	case r.id != in.id:
		_, err = fail("this store holds replica %s instead", r.id)
	case r.uninitialised():
		_, err = fail("the replica is uninitialised")
	default:
		in.r = r
		l.reserveLocked(in.op)
	}
	s.replicas.Unlock()
	if busy != nil || err != nil {
		return busy, err
	}
	l.whenParked(in.op, []*replica{r}, l.post, &NotFoundError{Shard: in.shard}, func() { l.renew(in) })
	return nil, nil
}

// renew decides about the next step while the replica is parked, and takes it.
func (l *lifecycle) renew(in *renewal) {
	r := in.r
	fail := func(format string, args ...any) {
		l.endBoundary(in.op, &RecoverError{Shard: r.shard, Replica: r.id, Reason: fmt.Sprintf(format, args...)})
	}
	if why, bad := r.faultReason(); bad {
		fail("the replica is faulted: %s", why)
		return
	}
	old := r.desc.Load()
	switch d := in.desc; {
	case d == nil:
	case old.Equal(d):
		l.endBoundary(in.op, nil) // done before
		return
	case d.Epoch.ConfVer <= old.Epoch.ConfVer || d.Epoch.Version <= old.Epoch.Version:
		fail("the new epoch %s is not above the current epoch %s", d.Epoch, old.Epoch)
		return
	case d.NextReplicaID < old.NextReplicaID:
		fail("the new descriptor would reuse replica ids: its next replica id must be at least %s", old.NextReplicaID)
		return
	}
	if in.alone {
		if why := mayGoAlone(r); why != "" {
			fail("%s", why)
			return
		}
	}
	if f := r.frozen.Load(); f != nil && l.mayMerge(f) {
		fail("merge %d may be in the Raft log of %s on this store and needs this replica unchanged: recover that shard first",
			f.ID, f.Into)
		return
	}
	target, err := committableEnd(r)
	if err != nil {
		fail("read the replica's Raft log: %s", err)
		return
	}
	st := r.worker.rn.BasicStatus()
	switch applied, d := r.appliedState(), in.desc; {
	case applied.Index >= target && d == nil:
		l.endBoundary(in.op, nil)
	case applied.Index >= target && old.Epoch.Version != in.version:
		fail("the replica's Raft log has brought it to %s, but the new descriptor was made for version %d", old, in.version)
	case applied.Index >= target && (string(d.Start) != string(old.Start) || string(d.End) > string(old.End)):
		fail("the new descriptor %s is not in the range of the current descriptor %s", d, old)
	case applied.Index >= target:
		l.commitRenewal(in, applied, max(st.Term+1, in.term))
	case r.commit.Load() >= target:
		in.again = true // it only has to apply
		l.endBoundary(in.op, nil)
	default:
		l.commitWholeLog(in, raftpb.HardState{Term: st.Term, Vote: st.Vote, Commit: target})
	}
}

// mayMerge reports whether a local replica of L has entries to apply that may contain the merge that a freeze is for.
func (l *lifecycle) mayMerge(f *engine.Freeze) bool {
	left := l.store.replicas.serving(f.Into)
	if left == nil || !l.awaitsMerge(f) {
		return false
	}
	_, last := left.worker.log.Bounds()
	return left.applied.Load() < last
}

// committableEnd returns the index up to which a recovery takes the log for committed: its end, or the entry before the
// removal of this very replica. The replica is parked.
func committableEnd(r *replica) (uint64, error) {
	_, last := r.worker.log.Bounds()
	for e, err := range r.entries(r.applied.Load()+1, last) {
		if err != nil {
			return 0, err
		}
		if removes(r, e) {
			return e.Index - 1, nil
		}
	}
	return last, nil
}

// removes reports whether an entry asks for the removal of this replica.
func removes(r *replica, e *raftpb.Entry) bool {
	if e.Type == raftpb.EntryNormal {
		return false
	}
	cc, err := decodeConf(e)
	if err != nil {
		return false // apply has its say on it
	}
	return slices.ContainsFunc(cc.Changes, func(c raftpb.ConfChangeSingle) bool {
		return c.Type == raftpb.ConfChangeRemoveNode && base.ReplicaID(c.NodeID) == r.id
	})
}

// commitWholeLog takes the log for committed and opens the replica again.
func (l *lifecycle) commitWholeLog(in *renewal, hard raftpb.HardState) {
	r := in.r
	b := l.store.engine.NewBatch()
	b.SetHardState(r.shard, hard)
	err := l.commitBoundary(b, func() {
		l.store.log.Warn("recovery treats the whole Raft log as committed, without a quorum",
			"replica", r.String(), "commit", hard.Commit,
			"was", r.commit.Load())
		in.again = true
		l.reopen(in, false)
	})
	if err != nil {
		l.endBoundary(in.op, fmt.Errorf("recover replica %s: %w", r, err))
	}
}

// commitRenewal writes the shard's new descriptor, configuration and term.
func (l *lifecycle) commitRenewal(in *renewal, applied engine.AppliedState, term uint64) {
	r, d, old := in.r, in.desc, in.r.desc.Load()
	applied.Conf = engine.ConfStateOf(d)
	cut := string(d.End) < string(old.End)
	if applied.EndSince = apply.EndSince(old, &applied); cut {
		applied.EndSince = 0
	}
	b := l.store.engine.NewBatch()
	b.SetIDRecord(r.shard, engine.IDRecord{ReplicaID: r.id, NextReplicaID: d.NextReplicaID})
	if participants := r.isolation.Participants(); cut {
		applied.Atomic.Participants = participants.Within(d).Write(b, r.shard, participants)
	}
	b.SetDescriptor(d)
	b.SetApplied(r.shard, &applied)
	b.SetHardState(r.shard, raftpb.HardState{Term: term, Commit: max(r.commit.Load(), applied.Index)})
	if cut {
		b.DropRange(d.End, old.End)
		r.dataGoing.Store(true) // before it shows: a read that was confirmed earlier must not find the keys gone
	}
	err := l.commitBoundary(b, func() {
		l.store.log.Warn("replica made the only voter of its shard", "replica", r.String(), "index", applied.Index, "term", term,
			"was", old.String(), "is", d.String())
		l.reopen(in, true)
	})
	if err != nil {
		r.dataGoing.Store(false)
		l.endBoundary(in.op, fmt.Errorf("recover replica %s: %w", r, err))
	}
}

// reopen puts a replica over the state that is on disk now in the place of the old one. If the state cannot be opened,
// the old replica is faulted, since its state is gone.
func (l *lifecycle) reopen(in *renewal, campaign bool) {
	r := in.r
	st, _, err := l.store.engine.ReplicaState(r.shard)
	var next *replica
	if err == nil {
		next, err = l.newReplica(st)
	}
	if err != nil {
		l.store.faults.fault(r, "open the recovered replica: "+err.Error(), nil)
		l.endBoundary(in.op, fmt.Errorf("recover replica %s: %w", r, err))
		return
	}
	if next.in.campaign = campaign; !campaign {
		next.worker.predecessor = r
	}
	l.publish(next, r, "the shard is being recovered")
	l.endBoundary(in.op, nil)
}

// Inventory describes a store's replica of a shard, for planning a recovery.
type Inventory struct {
	Summary
	Commit    uint64
	LastIndex uint64
	LastTerm  uint64 // of the last entry of the log
	// Settled says that everything in the log that a recovery would take for committed is applied.
	Settled bool
	// Changes says that the log has, behind what is applied, a change of replicas.
	Changes bool
	// Silent is the time since the last message of a leader, counted in ticks of this store.
	Silent time.Duration
	// MergingInto is set while the shard is frozen.
	MergingInto base.ShardID
	// Busy: the replica did not answer in time; what its worker knows is not filled in.
	Busy bool
}

// Inventory returns up to limit replicas of shards above after, by shard. It has each leader check its quorum, because a
// recovery waits for leaders to step down.
func (s *Store) Inventory(ctx context.Context, after base.ShardID, limit int) []Inventory {
	var out []Inventory
	var waits []chan Inventory
	for _, r := range s.replicas.all() {
		if r.shard <= after {
			continue
		}
		if len(out) == limit {
			break
		}
		inv := Inventory{
			Summary: s.summary(r), Commit: r.commit.Load(), Silent: time.Duration(r.silent.Load()) * s.cfg.Tick,
		}
		if f := r.appliedState().Freeze; f != nil {
			inv.MergingInto = f.Into
		}
		var ch chan Inventory
		if inv.Desc != nil && inv.Faulted == "" {
			ch = make(chan Inventory, 1)
			if !s.call(r, func(r *replica) {
				s.workerOf(r.shard).checkQuorum(r)
				ch <- inventory(r, inv)
			}) {
				ch <- inv
			}
		}
		out, waits = append(out, inv), append(waits, ch)
	}
	for i, ch := range waits {
		if ch == nil {
			continue
		}
		select {
		case out[i] = <-ch:
		case <-ctx.Done():
			out[i].Busy = true
		}
	}
	return out
}

// inventory fills in what only the worker knows.
func inventory(r *replica, inv Inventory) Inventory {
	if r.worker.disposed() || r.worker.rn == nil {
		inv.Busy = true // another object takes its place
		return inv
	}
	first, last := r.worker.log.Bounds()
	inv.LastIndex = last
	term, err := r.worker.log.Term(last)
	var end uint64
	if err == nil {
		end, err = committableEnd(r)
	}
	if err != nil {
		inv.Busy = true
		return inv
	}
	inv.LastTerm, inv.Settled = term, r.applied.Load() >= end
	for e, err := range r.entries(max(r.applied.Load()+1, first), last) {
		inv.Busy = inv.Busy || err != nil
		inv.Changes = inv.Changes || err == nil && e.Type != raftpb.EntryNormal
	}
	return inv
}

// Going on alone. With two voters, each is in every quorum. Every acknowledged write is in both logs, and no leader was
// elected and no member changed without both. So if one replica has stopped for good, the other can become the only
// voter and nothing is lost. With three voters that is not so: the other two may have acknowledged writes that this one
// never had.

// mayGoAlone returns why the replica must not go on alone, or an empty string. The replica is parked.
func mayGoAlone(r *replica) string {
	rw, live := &r.worker, r.store.live
	now := r.store.clock.Boot()
	st := rw.rn.BasicStatus()
	switch {
	case len(rw.conf.Voters) != 2 || len(rw.conf.VotersOutgoing) != 0 || rw.nonvoter:
		return fmt.Sprintf("the replica is not one of exactly two voters: %v", rw.conf.Voters)
	case r.mayChange():
		return "the replica's Raft log holds a change of replicas"
	case r.frozen.Load() != nil:
		return "the replica is frozen for a merge"
	case st.RaftState == raft.StateLeader || st.Lead != raft.None:
		return "the replica has a leader"
	case live != nil && (r.activeGrant(now) != nil || now < live.QuietUntil()):
		return "the replica may still be supporting a leader's lease"
	}
	return ""
}
