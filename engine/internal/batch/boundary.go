package batch

import (
	"bytes"
	"fmt"
	"math"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// Boundary steps (rule I2). A replica is made, divided, merged away or removed in one batch, which holds all that changes in
// the store by it and is committed synced: a crash leaves the store as it was before, or as it is after.

// CreateReplica writes the first state of a replica of a new shard: mark, descriptor, applied, truncated and hard state
// at InitialIndex and InitialTerm, and the shard's first data with version stamp. Commit it synced.
func (b *Batch) CreateReplica(d *base.Descriptor, id base.ReplicaID, stamp uint64, data []layout.KV) {
	conf := layout.ConfStateOf(d)
	if _, ok := d.Replica(id); !ok || len(conf.VotersOutgoing) > 0 {
		b.w.Invalid(fmt.Errorf("create replica %s of %s: it is not listed, or the shard is joint", id, d))
		return
	}
	b.SetMark(d.Shard, layout.ReplicaMark{ReplicaID: id, NextReplicaID: d.NextReplicaID})
	b.SetDescriptor(d)
	b.SetApplied(d.Shard, &layout.AppliedState{Index: layout.InitialIndex, Term: layout.InitialTerm, Conf: conf, Stamp: stamp})
	b.SetHardState(d.Shard, raftpb.HardState{Term: layout.InitialTerm, Commit: layout.InitialIndex})
	b.SetTruncated(d.Shard, layout.TruncatedState{Index: layout.InitialIndex, Term: layout.InitialTerm, Conf: conf})
	for _, kv := range data {
		if !d.Contains(kv.Key) {
			b.w.Invalid(fmt.Errorf("create %s: first data outside its range, key %x: %w", d, kv.Key, storeerr.ErrInvalidKey))
			return
		}
		b.Put(kv.Key, layout.ValueHeader{Version: stamp}, kv.Value)
	}
}

// CreateUninitialised writes the mark {id, id+1} of a replica that knows nothing yet, with its HardState if that is not
// zero, and clears whatever the shard has here. Data needs no clearing: a replica that had any was removed with it.
// Commit it synced, before the replica answers anybody: a vote is a promise.
func (b *Batch) CreateUninitialised(shard base.ShardID, id base.ReplicaID, hard raftpb.HardState) {
	if shard == 0 || id == 0 || id+1 == 0 {
		b.w.Invalid(fmt.Errorf("create uninitialised replica %s: ids must not be 0", base.ReplicaName(shard, id)))
		return
	}
	b.w.ClearLocal(shard)
	b.SetMark(shard, layout.ReplicaMark{ReplicaID: id, NextReplicaID: id + 1})
	if hard != (raftpb.HardState{}) {
		b.SetHardState(shard, hard)
	}
}

// SplitRight is a replica that a split makes on this store.
type SplitRight struct {
	Desc    *base.Descriptor
	Replica base.ReplicaID
	Stamp   uint64       // inherited: no key gets a version that is not above those it has
	Stats   layout.Stats // its share
	// EndSince is that of its AppliedState: of the last one the end is where the divided shard's was.
	EndSince uint64
	// Atomic is that of its AppliedState. Sessions that are not born above its floor are not copied, and no parts are.
	Atomic layout.Atomic
	Hard   raftpb.HardState // of the uninitialised replica that it takes the place of; zero if there is none
}

// State is what SplitReplica writes, as LoadReplicas would read it.
func (r *SplitRight) State() layout.ReplicaState {
	conf := layout.ConfStateOf(r.Desc)
	st := layout.ReplicaState{
		Shard: r.Desc.Shard, Desc: r.Desc,
		Mark: layout.ReplicaMark{ReplicaID: r.Replica, NextReplicaID: r.Desc.NextReplicaID},
		Applied: layout.AppliedState{
			Index: layout.InitialIndex, Term: layout.InitialTerm, Conf: conf, Stamp: r.Stamp, Stats: r.Stats, EndSince: r.EndSince,
			Atomic: r.Atomic,
		},
		Truncated: layout.TruncatedState{Index: layout.InitialIndex, Term: layout.InitialTerm, Conf: conf},
		Hard:      raftpb.HardState{Term: layout.InitialTerm, Commit: layout.InitialIndex},
	}
	if r.Hard.Term >= layout.InitialTerm {
		st.Hard.Term, st.Hard.Vote = r.Hard.Term, r.Hard.Vote // promises: never lower, never forgotten
	}
	return st
}

// SplitReplica writes the records of a right-hand replica of a split, with a copy of the left shard's sessions. Its data
// is in place: it was the left replica's. It is part of one boundary step (rule I2), with the left shard's descriptor
// and applied state: commit the batch synced.
func (b *Batch) SplitReplica(left base.ShardID, r SplitRight) {
	st := r.State()
	if _, ok := r.Desc.Replica(r.Replica); !ok || len(st.Applied.Conf.VotersOutgoing) > 0 || left == r.Desc.Shard {
		b.w.Invalid(fmt.Errorf("split %s: replica %s of %s is not listed, or the shard is joint", left, r.Replica, r.Desc))
		return
	}
	b.SetMark(st.Shard, st.Mark)
	b.SetDescriptor(st.Desc)
	b.SetApplied(st.Shard, &st.Applied)
	b.SetHardState(st.Shard, st.Hard)
	b.SetTruncated(st.Shard, st.Truncated)
	b.copySessions(left, st.Shard, r.Atomic.SessionFloor)
}

// MergedAway as NextReplicaID of a mark means that the shard was merged into its left neighbour: no replica of it may be
// created ever again.
const MergedAway = base.ReplicaID(math.MaxUint64)

// MergeReplica takes a shard's replica away that is merged into another one: records, log and mark go as in a removal,
// its data stays where it is, and its sessions become the other shard's. Where both have one, that with the higher
// sequence stays, and of equal ones into's. It is part of one boundary step (rule I2), with into's descriptor and
// applied state: commit the batch synced. Nobody may write sessions of the two shards meanwhile. Parts are not moved.
func (b *Batch) MergeReplica(from, into base.ShardID) {
	if from == 0 || into == 0 || from == into {
		b.w.Invalid(fmt.Errorf("merge %s into %s: two shards are needed", from, into))
		return
	}
	if err := b.moveSessions(from, into); err != nil {
		b.w.Invalid(fmt.Errorf("merge %s into %s: sessions: %w", from, into, err))
		return
	}
	b.w.ClearLocal(from)
	b.SetMark(from, layout.ReplicaMark{NextReplicaID: MergedAway})
}

// moveSessions copies the records of one shard that win over the other's. The originals go with everything else.
func (b *Batch) moveSessions(from, into base.ShardID) error {
	return replicas.EachSession(b.w.pool.db, from, func(key, value []byte) error {
		own := bytes.Clone(key)
		layout.PutShardKey(own, layout.SpanSession, into)
		have, both, err := layout.GetRecord(b.w.pool.db, own)
		if err != nil {
			return err
		}
		if both {
			theirs, err := layout.DecodeSession(key, value)
			if err != nil {
				return err
			}
			ours, err := layout.DecodeSession(own, have)
			if err != nil || ours.Sequence >= theirs.Sequence {
				return err
			}
		}
		b.w.SetRecord(own, value)
		return b.w.Err
	})
}

// Removal says what goes when a replica leaves the store, and which mark stays.
type Removal struct {
	Shard base.ShardID
	Mark  layout.ReplicaMark // ReplicaID 0
	Desc  *base.Descriptor   // whose range of data goes with it; nil for an uninitialised replica
}

func (r *Removal) Check() error {
	switch {
	case r.Shard == 0 || r.Mark.ReplicaID != 0 || r.Mark.NextReplicaID == 0:
		return fmt.Errorf("remove replica of %s: its mark would be {%d, %d}, want replica 0 and the next id",
			r.Shard, r.Mark.ReplicaID, r.Mark.NextReplicaID)
	case r.Desc != nil && r.Desc.Shard != r.Shard:
		return fmt.Errorf("remove replica of %s: the descriptor is of %s", r.Shard, r.Desc.Shard)
	case r.Desc != nil && !layout.OwnsData(r.Desc):
		return fmt.Errorf("remove replica of %s: %s reaches beyond the data families", r.Shard, r.Desc)
	}
	return nil
}

// RemoveReplica deletes a replica: its records, its log, its sessions and its data, and leaves the mark. It is one
// boundary step (rule I2): commit the batch synced. A crash leaves the whole replica or none of it. The space comes
// back when Pebble compacts the range tombstones.
func (b *Batch) RemoveReplica(r Removal) {
	if err := r.Check(); err != nil {
		b.w.Invalid(err)
		return
	}
	b.w.ClearLocal(r.Shard)
	if r.Desc != nil {
		b.w.DeleteRange(r.Desc.Start, r.Desc.End)
	}
	b.SetMark(r.Shard, r.Mark)
}
