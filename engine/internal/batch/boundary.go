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

// A replica is created, split, merged or removed in a single synced batch, called a boundary step (rule I2). A crash therefore
// leaves the store either before or after the whole step.

// CreateReplica writes the first state of a replica of a new shard: id record, descriptor, applied, truncated and hard state
// at InitialIndex and InitialTerm, and the shard's first data with version timestamp. Commit it synced.
func (b *Batch) CreateReplica(d *base.Descriptor, id base.ReplicaID, timestamp uint64, data []layout.KV) {
	st := (&SplitRight{Desc: d, Replica: id, Timestamp: timestamp}).State()
	if _, ok := d.Replica(id); !ok || len(st.Applied.Conf.VotersOutgoing) > 0 {
		b.w.Invalid(fmt.Errorf("create replica %s of %s: the descriptor does not list the replica, or the shard is in joint consensus", id, d))
		return
	}
	SetReplica(b, &st)
	for _, kv := range data {
		if !d.Contains(kv.Key) {
			b.w.Invalid(fmt.Errorf("create %s: the initial key %x is outside the shard's range: %w", d, kv.Key, storeerr.ErrInvalidKey))
			return
		}
		b.Put(kv.Key, layout.ValueHeader{Version: timestamp}, kv.Value)
	}
}

// SetReplica writes the five records of an initialised replica.
func SetReplica(b *Batch, st *layout.ReplicaState) {
	b.SetIDRecord(st.Shard, st.IDs)
	b.SetDescriptor(st.Desc)
	b.SetApplied(st.Shard, &st.Applied)
	b.SetHardState(st.Shard, st.Hard)
	b.SetTruncated(st.Shard, st.Truncated)
}

// CreateUninitialised writes the id record {id, id+1} of a replica that awaits its first Raft snapshot, and its HardState unless that
// is zero. It clears the shard's other records; any rows were removed with the previous replica. Commit the batch synced before
// the replica responds to any message, because a vote must survive a crash.
func (b *Batch) CreateUninitialised(shard base.ShardID, id base.ReplicaID, hard raftpb.HardState) {
	if shard == 0 || id == 0 || id+1 == 0 {
		b.w.Invalid(fmt.Errorf("create uninitialised replica %s: ids must not be 0", base.ReplicaName(shard, id)))
		return
	}
	// A shard without a replica has no records. Needless tombstones would make the replica's first Raft snapshot wait for a flush.
	if m, _, err := replicas.ReplicaIDs(b.w.pool.db, shard); err != nil || m.ReplicaID != 0 {
		b.w.ClearLocal(shard)
	}
	b.SetIDRecord(shard, layout.IDRecord{ReplicaID: id, NextReplicaID: id + 1})
	if hard != (raftpb.HardState{}) {
		b.SetHardState(shard, hard)
	}
}

// SplitRight describes a right-hand replica that a split creates on this store.
type SplitRight struct {
	Desc      *base.Descriptor
	Replica   base.ReplicaID
	Timestamp uint64       // inherited from the left shard, so that the versions of each key keep increasing
	Stats     layout.Stats // its share
	// EndSince goes into the AppliedState. The rightmost new shard inherits it from the shard that was split.
	EndSince uint64
	// Atomic goes into the AppliedState. Only sessions born above its SessionFloor are copied, and no participant records.
	Atomic layout.Atomic
	Hard   raftpb.HardState // of the uninitialised replica that it takes the place of; zero if there is none
}

// State is what SplitReplica writes, as LoadReplicas would read it.
func (r *SplitRight) State() layout.ReplicaState {
	conf := layout.ConfStateOf(r.Desc)
	st := layout.ReplicaState{
		Shard: r.Desc.Shard, Desc: r.Desc,
		IDs: layout.IDRecord{ReplicaID: r.Replica, NextReplicaID: r.Desc.NextReplicaID},
		Applied: layout.AppliedState{
			Index: layout.InitialIndex, Term: layout.InitialTerm, Conf: conf, Timestamp: r.Timestamp, Stats: r.Stats, EndSince: r.EndSince,
			Atomic: r.Atomic,
		},
		Truncated: layout.TruncatedState{Index: layout.InitialIndex, Term: layout.InitialTerm, Conf: conf},
		Hard:      raftpb.HardState{Term: layout.InitialTerm, Commit: layout.InitialIndex},
	}
	if r.Hard.Term >= layout.InitialTerm {
		st.Hard.Term, st.Hard.Vote = r.Hard.Term, r.Hard.Vote // a term or vote must never be forgotten
	}
	return st
}

// SplitReplica writes the records of a right-hand replica of a split, with a copy of the left shard's sessions. Its data
// is in place: it was the left replica's. It is part of one boundary step (rule I2), with the left shard's descriptor
// and applied state: commit the batch synced.
func (b *Batch) SplitReplica(left base.ShardID, r SplitRight) {
	st := r.State()
	if _, ok := r.Desc.Replica(r.Replica); !ok || len(st.Applied.Conf.VotersOutgoing) > 0 || left == r.Desc.Shard {
		b.w.Invalid(fmt.Errorf("split %s: replica %s of %s is not in the descriptor, or the shard is in joint consensus",
			left, r.Replica, r.Desc))
		return
	}
	SetReplica(b, &st)
	b.copySessions(left, st.Shard, r.Atomic.SessionFloor)
}

// MergedAway, as the NextReplicaID of an id record, means that the shard was merged into its left neighbour.
const MergedAway = base.ReplicaID(math.MaxUint64)

// MergeReplica removes the replica of shard from, which is merged into shard into. Its records and Raft log are deleted, its rows
// stay in place, and its sessions move. If both shards have a record of a session, the record with the higher sequence wins, and
// in a tie that of into. Participant records are not moved. The same synced batch must hold the descriptor and applied state of
// into (rule I2). The caller must prevent concurrent writes to the sessions of both shards.
func (b *Batch) MergeReplica(from, into base.ShardID) {
	if from == 0 || into == 0 || from == into {
		b.w.Invalid(fmt.Errorf("merge %s into %s: two different shards are needed", from, into))
		return
	}
	if err := b.moveSessions(from, into); err != nil {
		b.w.Invalid(fmt.Errorf("merge %s into %s: sessions: %w", from, into, err))
		return
	}
	b.w.ClearLocal(from)
	b.SetIDRecord(from, layout.IDRecord{NextReplicaID: MergedAway})
}

// moveSessions copies the records of one shard that win over the other's. The originals go with everything else.
func (b *Batch) moveSessions(from, into base.ShardID) error {
	b.w.direct(into)
	if err := b.w.pool.Late.Drain(from, into); err != nil {
		return err
	}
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

// Removal describes a replica that leaves the store, and the id record that stays behind.
type Removal struct {
	Shard base.ShardID
	IDs   layout.IDRecord  // ReplicaID 0
	Desc  *base.Descriptor // the rows and request records in its range are deleted; nil for an uninitialised replica
}

// CheckRemoval verifies that r can be carried out.
func CheckRemoval(r *Removal) error {
	switch {
	case r.Shard == 0 || r.IDs.ReplicaID != 0 || r.IDs.NextReplicaID == 0:
		return fmt.Errorf("remove replica of %s: the tombstone has replica id %d (want 0) and next replica id %d (want above 0)",
			r.Shard, r.IDs.ReplicaID, r.IDs.NextReplicaID)
	case r.Desc != nil && r.Desc.Shard != r.Shard:
		return fmt.Errorf("remove replica of %s: the descriptor belongs to another shard, %s", r.Shard, r.Desc.Shard)
	case r.Desc != nil && !layout.OwnsData(r.Desc):
		return fmt.Errorf("remove replica of %s: %s extends outside the key space for data", r.Shard, r.Desc)
	}
	return nil
}

// RemoveReplica deletes a replica: its records, its log, its sessions and its data, and leaves the id record. It is one
// boundary step (rule I2): commit the batch synced. A crash leaves the whole replica or none of it. The space comes
// back when Pebble compacts the range tombstones.
func (b *Batch) RemoveReplica(r Removal) {
	if err := CheckRemoval(&r); err != nil {
		b.w.Invalid(err)
		return
	}
	b.w.ClearLocal(r.Shard)
	if r.Desc != nil {
		b.w.DeleteRange(r.Desc.Start, r.Desc.End)
		b.w.ClearRequests(r.Desc.Start, r.Desc.End)
		b.w.Removed = append(b.w.Removed, r.Desc)
	}
	b.SetIDRecord(r.Shard, r.IDs)
}
