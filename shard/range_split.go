package shard

import (
	"context"
	"errors"
	"fmt"
	"math/bits"
	"slices"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Split. Ask: the leader checks epoch and keys, and that nothing else is in progress. Propose: one boundary entry with
// the complete command, which says what the left shard keeps and has the descriptors of the right-hand shards. Apply:
// the replica halts at the entry (range_boundary.go), and the command is checked again against the descriptor, alike on every
// replica. Commit: one synced batch with the left shard's new descriptor and applied state and the whole first state of
// every right-hand replica. No data moves. Publish: everything at once. Where the left shard is led, the right-hand
// replicas campaign at once. A crash before Commit leaves the undivided shard and the entry in its log. A crash after
// it leaves both sides.
//
// What this store has of a right-hand shard decides what happens to its half (rule I4):
//
//	nothing                             the replica is created
//	uninitialised, the same replica     the replica is created and keeps term and vote, which still bind it
//	initialised                         it came by a snapshot, and is kept
//	a higher id, recorded or present    it was removed in the meantime: the half is dropped, with its data

// SplitSide requests one right-hand shard. The shard starts at the routing key Start, and ends at the next side's start or at the
// end of the original shard. Share is its fraction of the statistics, in millionths.
type SplitSide struct {
	ID    base.ShardID
	Start []byte
	Share uint32
}

const splitCommandName = "split"

// Split divides a shard that this store leads, and returns the descriptors of all parts once that is applied here.
// epoch is the shard's epoch as the caller knows it, and rights are ascending. Split is idempotent: if the right-hand
// shards are already here and begin where they should, they are the result. Errors: *NotFoundError, *NotLeaderError,
// *FaultedError, *BoundaryError (refused), ErrAmbiguousBoundary (proposed, and the leadership was lost or ctx ended),
// ErrStopping.
func (s *Store) Split(
	ctx context.Context, shard base.ShardID, epoch base.Epoch, rights []SplitSide,
) (left *base.Descriptor, out []*base.Descriptor, err error) {
	return callAndWait(ctx, s, shard, "split", ErrAmbiguousBoundary, func(r *replica, done splitDone) {
		s.startSplit(r, epoch, rights, done)
	})
}

// splitDone receives the outcome of a split.
type splitDone = func(left *base.Descriptor, rights []*base.Descriptor, err error)

// startSplit checks and proposes a split on the worker. done is called once and must not block.
func (s *Store) startSplit(r *replica, epoch base.Epoch, sides []SplitSide, done splitDone) {
	refuse := func(retry bool, format string, args ...any) {
		done(nil, nil, r.reject(splitCommandName, retry, format, args...))
	}
	if _, err := r.leaderStatus(); err != nil {
		done(nil, nil, err)
		return
	}
	d := r.desc.Load()
	if left, rights, ok := s.splitDone(d, sides); ok {
		done(left, rights, nil)
		return
	}
	applied := r.appliedState()
	if why := unsplittable(d, &applied); why != nil {
		refuse(r.shard != base.MetaShard, "%s", why)
		return
	}
	if err := r.mayPropose(splitCommandName); err != nil {
		done(nil, nil, err)
		return
	}
	cmd, err := planSplit(d, epoch, sides)
	if err == nil {
		err = cmd.Validate(d)
	}
	for i := 0; i < len(sides) && err == nil; i++ {
		err = s.cutsNextStamps(d, sides[i].Start, applied.Timestamp)
	}
	if err != nil {
		refuse(false, "%s", err)
		return
	}
	r.proposeBoundary(wire.EntrySplit, splitCommandName, cmd.Append, func(left *base.Descriptor, _ uint64, err error) {
		if err != nil {
			done(nil, nil, err)
			return
		}
		done(left, descsOf(cmd), nil)
	})
}

// unsplittable returns why no split of a shard can be applied now, or nil.
func unsplittable(d *base.Descriptor, st *engine.AppliedState) error {
	switch {
	case d.Shard == base.MetaShard:
		return errors.New("the meta shard is never split")
	case st.Freeze != nil:
		return fmt.Errorf("the shard is frozen, to be merged into %s", st.Freeze.Into)
	}
	return nil
}

// splitDone reports whether a shard has already been divided as asked, and returns the present descriptors of its
// parts.
func (s *Store) splitDone(d *base.Descriptor, sides []SplitSide) (left *base.Descriptor, rights []*base.Descriptor, ok bool) {
	for i := range sides {
		right, here := s.Descriptor(sides[i].ID)
		if !here || string(right.Start) != string(sides[i].Start) {
			return nil, nil, false
		}
		rights = append(rights, right)
	}
	return d, rights, len(sides) > 0
}

// planSplit builds the command. Validate decides whether it is allowed.
func planSplit(d *base.Descriptor, epoch base.Epoch, sides []SplitSide) (*wire.Split, error) {
	if len(sides) == 0 {
		return nil, errors.New("no key is given")
	}
	cmd := &wire.Split{Epoch: epoch, LeftEnd: sides[0].Start}
	for i := range sides {
		right := &base.Descriptor{
			Shard: sides[i].ID, Start: sides[i].Start, End: d.End,
			Epoch: base.Epoch{ConfVer: 1, Version: epoch.Version + 1}, NextReplicaID: base.ReplicaID(len(d.Replicas) + 1),
		}
		if i+1 < len(sides) {
			right.End = sides[i+1].Start
		}
		for j, rep := range d.Replicas {
			right.Replicas = append(right.Replicas, base.ReplicaDesc{
				Replica: base.ReplicaID(j + 1), Store: rep.Store, Role: rep.Role,
			})
		}
		if err := right.Validate(); err != nil { // a descriptor that apply cannot decode would fault the replicas
			return nil, err
		}
		cmd.Rights = append(cmd.Rights, wire.SplitRight{Share: sides[i].Share, Desc: right.Clone()})
	}
	if len(cmd.Rights) > wire.MaxSplitRights || len(cmd.LeftEnd) > wire.MaxSplitBound {
		return nil, fmt.Errorf("got %d split keys, the first of %d bytes; the limits are %d keys of %d bytes",
			len(sides), len(cmd.LeftEnd)-1, wire.MaxSplitRights, wire.MaxSplitBound-1)
	}
	return cmd, nil
}

func descsOf(cmd *wire.Split) (out []*base.Descriptor) {
	for i := range cmd.Rights {
		out = append(out, cmd.Rights[i].Desc)
	}
	return out
}

// splitCommand is a committed Split entry that is ready to be applied.
type splitCommand struct {
	*wire.Split
	over map[base.ShardID]*replica // uninitialised replicas of right-hand shards, parked
}

func (c *splitCommand) touches() (out []base.ShardID) {
	for i := range c.Rights {
		if id := c.Rights[i].Desc.Shard; !slices.Contains(out, id) {
			out = append(out, id)
		}
	}
	return out
}

func (c *splitCommand) othersLocked(s *Store) (others []*replica) {
	c.over = make(map[base.ShardID]*replica)
	for _, id := range c.touches() {
		if r := s.replicas.byShard[id]; r != nil && r.uninitialised() {
			c.over[id] = r
			others = append(others, r)
		}
	}
	return others
}

// half is a right-hand side that is created on this store.
type half struct {
	desc     *base.Descriptor
	state    engine.ReplicaState
	share    float64  // part of load and statistics that it gets
	replaces *replica // uninitialised replica whose place it takes; nil: none
}

// decide implements boundaryCommand.
func (c *splitCommand) decide(h *halt, b *engine.Batch) (boundaryOutcome, error) {
	r, s := h.r, h.store
	d, st := r.machine.Descriptor(), r.machine.Applied()
	if err := c.Validate(d); err != nil {
		return boundaryOutcome{refused: err}, nil
	}
	if err := unsplittable(d, &st); err != nil {
		return boundaryOutcome{refused: err}, nil
	}
	if err := cutsPreparedStamps(c.Split, r.machine.Participants()); err != nil {
		return boundaryOutcome{refused: err}, nil
	}
	left := c.Left(d)
	whole, endSince := st.Stats, apply.EndSince(d, &st)
	st.EndSince = 0 // the left part has a new end
	inherited, err := r.machine.SplitAtomic(len(c.Rights))
	if err != nil {
		return boundaryOutcome{}, fmt.Errorf("split: %w", err)
	}
	var made []half
	dropped, stays := false, 1.0
	for i := range c.Rights {
		stays -= float64(c.Rights[i].Share) / wire.SplitShares
		right := c.Rights[i].Desc
		share := shareOf(whole, c.Rights[i].Share)
		st.Stats = minus(st.Stats, share)
		self, ok := right.ReplicaOn(s.cfg.Store)
		if !ok {
			return boundaryOutcome{}, fmt.Errorf("split: %s does not list %s", right, s.cfg.Store)
		}
		fate, hard, err := s.lifecycle.fateOf(right, self.Replica)
		if err == nil {
			err = s.lifecycle.checkFree(right, r.shard)
		}
		if err != nil {
			return boundaryOutcome{}, fmt.Errorf("split: %w", err)
		}
		switch fate {
		case halfDropped:
			dropped = true
			b.DropRange(right.Start, right.End)
			s.log.Info("dropping the right-hand side of a split, because its replica was already removed", "replica",
				base.ReplicaName(right.Shard, self.Replica), "range", right.String())
		case halfMade:
			side := engine.SplitRight{Desc: right, Replica: self.Replica, Timestamp: st.Timestamp, Stats: share, Hard: hard}
			if i == len(c.Rights)-1 {
				side.EndSince = endSince
			}
			side.Atomic = inherited
			side.Atomic.Participants = r.machine.Participants().Within(right).Write(b, right.Shard, nil)
			b.SplitReplica(r.shard, side)
			made = append(made, half{
				desc: right, state: side.State(), replaces: c.over[right.Shard],
				share: float64(c.Rights[i].Share) / wire.SplitShares,
			})
		}
	}
	if dropped {
		r.dataGoing.Store(true) // a read that was confirmed earlier must not find the keys gone
	}
	leads := false
	return boundaryOutcome{
		applied: &st, desc: left, participants: r.machine.Participants().Within(left),
		publish: func(ownLocked func()) {
			leads = r.lead.Load().leads
			s.lifecycle.publishSplit(r, made, leads, ownLocked)
			s.shareLoad(r, max(stays, 0))
			r.dataGoing.Store(false)
			s.log.Info("shard split", "replica", r.String(), "index", h.entry.Index, "left", left.String(),
				"rights", len(c.Rights))
		},
		after: func() {
			if s.cfg.OnSplit != nil {
				s.cfg.OnSplit(left, descsOf(c.Split), leads)
			}
		},
	}, nil
}

// halfFate says what happens to a right-hand side on this store.
type halfFate uint8

const (
	halfMade halfFate = iota + 1
	halfKept
	halfDropped
)

// fateOf decides about a right-hand side by what is on disk, where votes are too. The shard is reserved, and an
// uninitialised replica of it is parked.
func (l *lifecycle) fateOf(right *base.Descriptor, id base.ReplicaID) (halfFate, raftpb.HardState, error) {
	none := raftpb.HardState{}
	ids, ok, err := l.store.engine.ReplicaIDs(right.Shard)
	if err != nil {
		return 0, none, err
	}
	switch {
	case !ok:
		return halfMade, none, nil
	case ids.ReplicaID == 0 && id < ids.NextReplicaID:
		return halfDropped, none, nil
	case ids.ReplicaID == 0:
		return halfMade, none, nil
	}
	old, _, err := l.store.engine.ReplicaState(right.Shard)
	switch {
	case err != nil:
		return 0, none, err
	case old.Desc != nil:
		return halfKept, none, nil
	case ids.ReplicaID > id:
		return halfDropped, none, nil
	case ids.ReplicaID < id:
		// This descriptor is the first of the shard, so no descriptor ever listed the older replica.
		return 0, none, fmt.Errorf("this store holds replica %s, which is older than the shard",
			base.ReplicaName(right.Shard, ids.ReplicaID))
	}
	return halfMade, old.Hard, nil
}

// checkFree returns an *OverlapError if a replica of a shard other than left owns a part of the range. Live replicas
// never overlap (rule I3).
func (l *lifecycle) checkFree(right *base.Descriptor, left base.ShardID) (err error) {
	s := l.store
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	s.replicas.ranges.overlapping(right.Start, right.End, func(d *base.Descriptor) bool {
		if d.Shard != left {
			err = &OverlapError{New: right, Old: d}
		}
		return err == nil
	})
	return err
}

// publishSplit makes both sides of a committed split visible at once.
func (l *lifecycle) publishSplit(left *replica, made []half, leads bool, ownLocked func()) {
	s := l.store
	born := make([]*replica, 0, len(made))
	overs := make([]*replica, 0, len(made))
	for i := range made {
		r, err := l.newReplica(made[i].state)
		if err != nil {
			s.log.Error("cannot open a replica created by a split; restart the node to try again",
				"shard", made[i].desc.Shard, "error", err)
			continue
		}
		r.in.campaign, r.in.lateSplit = leads, made[i].replaces != nil
		r.worker.predecessor = made[i].replaces
		s.inheritLoad(r, left, made[i].share)
		born, overs = append(born, r), append(overs, made[i].replaces)
	}
	inboxes := make([][]raftwire.RaftMessage, len(born))
	s.replicas.Lock()
	ownLocked()
	stopped := s.replicas.stopped
	if !stopped {
		for i, r := range born {
			inboxes[i] = l.takeInboxLocked(overs[i])
			l.publishLocked(r, overs[i], "the shard was split off")
		}
	}
	s.replicas.Unlock()
	if stopped {
		return // durable, but nobody runs them in this incarnation
	}
	for i, r := range born {
		s.metrics.created.Inc()
		s.pool.EnqueueMany([]uint64{s.workerOf(r.shard).control, uint64(r.shard)})
		s.Step(inboxes[i])
		l.stepEarly(r.shard)
	}
}

// shareOf returns a part of the statistics, in millionths, rounded down.
func shareOf(s engine.Stats, millionths uint32) engine.Stats {
	part := func(v uint64) uint64 {
		hi, lo := bits.Mul64(v, uint64(millionths))
		q, _ := bits.Div64(hi, lo, wire.SplitShares) // millionths is at most the divisor: it cannot overflow
		return q
	}
	return engine.Stats{PutBytes: part(s.PutBytes), PutOps: part(s.PutOps), DeleteOps: part(s.DeleteOps)}
}

func minus(a, b engine.Stats) engine.Stats {
	return engine.Stats{PutBytes: a.PutBytes - b.PutBytes, PutOps: a.PutOps - b.PutOps, DeleteOps: a.DeleteOps - b.DeleteOps}
}

// SplitKeys returns keys that divide the data of a shard that this store leads into parts of about equal size. It fills
// in the size that is known here. Errors are those of engine.SplitKeys and of LoadSample.
func (s *Store) SplitKeys(ctx context.Context, shard base.ShardID, o engine.SplitOptions) (engine.Division, error) {
	r, err := s.leading(shard)
	if err != nil {
		return engine.Division{}, err
	}
	o.SizeBytes, _ = r.sizeNow(s.clock.Boot())
	o.RequestBytes = r.size.RequestBytes()
	d := r.desc.Load()
	out, err := s.engine.SplitKeys(ctx, d.Start, d.End, o)
	if err != nil {
		return engine.Division{}, fmt.Errorf("split keys of %s: %w", shard, err)
	}
	return out, nil
}
