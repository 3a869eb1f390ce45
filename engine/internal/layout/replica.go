package layout

import (
	"fmt"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
)

// A new shard starts at this index and term instead of through raft.Bootstrap. A replica with an empty log therefore always needs
// a Raft snapshot, and a wiped replica is never rebuilt from log entries alone. The numbers are part of the format.
const (
	InitialIndex = 10
	InitialTerm  = 5
)

// ReplicaMark records which replica of a shard exists on the store, and outlives the replica as a tombstone. A replica exists if
// and only if ReplicaID > 0. Any other id below NextReplicaID can never be created again.
//
// INVARIANT(mark): ReplicaID == 0 || ReplicaID < NextReplicaID.
type ReplicaMark struct {
	ReplicaID     base.ReplicaID
	NextReplicaID base.ReplicaID
}

func CheckMark(m ReplicaMark) error {
	if m.ReplicaID != 0 && m.ReplicaID >= m.NextReplicaID {
		return fmt.Errorf("mark: replica id %d is not below next replica id %d", m.ReplicaID, m.NextReplicaID)
	}
	return nil
}

// Stats counts the bytes and operations of applied commands, so it is equal on all replicas.
type Stats struct {
	PutBytes  uint64 // keys and values of applied puts
	PutOps    uint64
	DeleteOps uint64
}

// AppliedState records how far a replica has applied its Raft log. It is written in the same batch as the effects.
type AppliedState struct {
	Index, Term uint64
	Conf        raftpb.ConfState // at Index
	Stamp       uint64           // highest version given to a key of the shard
	Stats       Stats
	Freeze      *Freeze // nil: the shard is not frozen. Never changed, only replaced
	// Merges lists the latest decided merges into this shard, oldest first. The slice is replaced, never modified.
	// MergesForgotten is the highest Version of a committed merge that has left the list. So a merge that was requested at a
	// higher Version and is not in the list was not committed.
	Merges          []MergeRecord
	MergesForgotten uint64
	// EndSince bounds the age of the shard's end key: the key has been a shard boundary since a Version, of whichever shard lay
	// to its left, that is at most EndSince. Zero means the shard's current Version. Replicas may have different values, and
	// nothing in the Raft log depends on the value.
	EndSince uint64
	Atomic   Atomic
}

// Atomic summarizes a shard's client sessions and its participant records of cross-shard batches (docs/design/atomic.md).
type Atomic struct {
	SessionFloor uint64 // sessions born at or below this timestamp are rejected; their records may be gone
	SealFloor    uint64 // participants born at or below this timestamp are never prepared
	Sessions     uint32 // at least the number of session records
	Parts        uint32 // number of participant records
}

// MaxMerges is how many decided merges an AppliedState remembers.
const MaxMerges = 8

// Freeze records that a shard accepts no writes because it is about to be merged into its left neighbour.
type Freeze struct {
	ID        uint64       // of the merge
	Into      base.ShardID // the left neighbour, whose log decides
	IntoEpoch base.Epoch   // the merge can be decided only while the left neighbour has this epoch
	Index     uint64       // of the Freeze in this shard's log: the shard's data and Stamp do not change after it
}

// MergeRecord is the outcome of one merge, as decided by the Raft log of the left shard.
type MergeRecord struct {
	ID        uint64
	Shard     base.ShardID // the right-hand one
	Version   uint64       // Epoch.Version of the left-hand shard at which it was decided
	Committed bool         // else aborted
}

// Decided returns the values of Merges and MergesForgotten after appending more. It does not modify a.
func (a *AppliedState) Decided(more ...MergeRecord) (merges []MergeRecord, forgotten uint64) {
	merges = append(append(merges, a.Merges...), more...)
	forgotten = a.MergesForgotten
	for len(merges) > MaxMerges {
		if merges[0].Committed {
			forgotten = max(forgotten, merges[0].Version)
		}
		merges = merges[1:]
	}
	return merges, forgotten
}

// TruncatedState is the position of the last entry that was truncated; the Raft log starts at Index+1. Conf is the configuration
// at Index. It is empty if an older version wrote the state.
type TruncatedState struct {
	Index, Term uint64
	Conf        raftpb.ConfState
}

// ReplicaState is everything that a starting store reads about one replica. Desc is nil for a replica that has a mark but has not
// received its first Raft snapshot; Applied and Truncated are then zero.
type ReplicaState struct {
	Shard     base.ShardID
	Mark      ReplicaMark
	Desc      *base.Descriptor
	Applied   AppliedState
	Truncated TruncatedState
	Hard      raftpb.HardState
	// Damage is set if the replica has lost records, and with them its votes and acknowledgements. Such a replica must never run
	// again, and all fields but Shard and Mark may be empty.
	Damage string
}

// ValueHeader precedes the user's bytes in every stored value. Flags has its top bit clear: it belongs to the layout.
type ValueHeader struct {
	Flags   uint8
	Version uint64 // assigned by the leader; strictly increasing for each key
	Expiry  uint64 // 0 none; unit and meaning belong to the layers above
}

// KV is one row of a shard's first data.
type KV struct{ Key, Value []byte }

// ConfStateOf returns the Raft configuration that the roles in a descriptor describe. The outgoing configuration is empty unless
// the shard is in joint consensus.
func ConfStateOf(d *base.Descriptor) raftpb.ConfState {
	var cs raftpb.ConfState
	joint := false
	for _, r := range d.Replicas {
		joint = joint || r.Role == base.RoleIncoming || r.Role == base.RoleOutgoing
	}
	for _, r := range d.Replicas {
		id := uint64(r.Replica)
		switch r.Role {
		case base.RoleVoter:
			cs.Voters = append(cs.Voters, id)
			if joint {
				cs.VotersOutgoing = append(cs.VotersOutgoing, id)
			}
		case base.RoleIncoming:
			cs.Voters = append(cs.Voters, id)
		case base.RoleOutgoing: // a voter that becomes a learner when the shard leaves Joint
			cs.VotersOutgoing = append(cs.VotersOutgoing, id)
			cs.LearnersNext = append(cs.LearnersNext, id)
		case base.RoleLearner:
			cs.Learners = append(cs.Learners, id)
		}
	}
	return cs
}
