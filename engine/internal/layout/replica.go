package layout

import (
	"encoding/binary"
	"fmt"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A new shard starts at this index and term instead of through raft.Bootstrap. A replica with an empty log therefore always needs
// a Raft snapshot, and a wiped replica is never rebuilt from log entries alone. The numbers are part of the format.
const (
	InitialIndex = 10
	InitialTerm  = 5
)

// IDRecord records which replica of a shard exists on the store, and outlives the replica as a tombstone. A replica exists if
// and only if ReplicaID > 0. Any other id below NextReplicaID can never be created again.
//
// INVARIANT(ids): ReplicaID == 0 || ReplicaID < NextReplicaID.
type IDRecord struct {
	ReplicaID     base.ReplicaID
	NextReplicaID base.ReplicaID
}

func CheckIDRecord(m IDRecord) error {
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
	Timestamp   uint64           // highest version given to a key of the shard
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

// Atomic summarizes a shard's client sessions, request records and participant records (docs/design/atomic.md), and its replays
// (docs/design/backup.md).
type Atomic struct {
	SessionFloor uint64 // sessions born at or below this timestamp are rejected; their records may be gone
	SealFloor    uint64 // participants born at or below this timestamp are never prepared
	Sessions     uint32 // at least the number of session records
	Participants uint32 // number of participant records
	Rotations    uint32 // how often the generations of request records were rotated; its parity is the current generation
	Generations  uint8  // a bit for each generation that may have request records

	OpenIntent uint64 // the lowest version at which an intent may still commit, although the timestamp may have passed it; 0: none

	ReplayEpoch uint64 // the highest epoch of a replay that has written to the shard
	Closed      ClosedSpan
	// Restoring is the routing keys of unfinished restores, which clients can neither read nor write. Only those within the shard
	// count, because a split copies all of them.
	Restoring wire.PackedSpans
}

// ClosedSpan is the routing keys that only a replay may write, because the cluster is a standby for them. It may reach beyond the
// shard, and End is empty if no keys are closed.
type ClosedSpan struct {
	Epoch      uint64 // of the replay that has set it
	Start, End string
}

// MaxMerges is how many decided merges an AppliedState remembers.
const MaxMerges = 8

// Freeze records that a shard accepts no writes because it is about to be merged into its left neighbour.
type Freeze struct {
	ID        uint64       // of the merge
	Into      base.ShardID // the left neighbour, whose log decides
	IntoEpoch base.Epoch   // the merge can be decided only while the left neighbour has this epoch
	Index     uint64       // of the Freeze in this shard's log: the shard's data and Timestamp do not change after it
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

// ReplicaState is everything that a starting store reads about one replica. Desc is nil for a replica that has an id record but has not
// received its first Raft snapshot; Applied and Truncated are then zero.
type ReplicaState struct {
	Shard     base.ShardID
	IDs       IDRecord
	Desc      *base.Descriptor
	Applied   AppliedState
	Truncated TruncatedState
	Hard      raftpb.HardState
	// Damage is set if the replica has lost records, and with them its votes and acknowledgements. Such a replica must never run
	// again, and all fields but Shard and IDs may be empty.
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
	joint := base.InJoint(d)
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

// A shard has one record per client session. The records belong to the state machine: they are written in the same batch as the
// effects, copied by a split, moved by a merge and sent in Raft snapshots. The engine interprets only the sequence number,
// because a merge must keep the later of two records of one session.
//
//	u8 version 2 | u64 sequence | u64 born | bytes        (version 1, for Born 0, has no born)
//
// The participant records of cross-shard batches are stored under session 0, so that Raft snapshots and removals include them.
// The state machine itself splits and merges these records.

// Session is the record of one client session in one shard.
type Session struct {
	ID       uint64
	Sequence uint64 // rises with each request of the session that is recorded
	Born     uint64 // the highest timestamp that a recorded request has carried
	Data     []byte
}

const (
	SessionKeyLen     = ShardKeyLen + 8
	SessionFixedLen   = 1 + 8
	ParticipantKeyLen = SessionKeyLen + len(ParticipantName{})
)

// ParticipantName identifies a participant record within a shard.
type ParticipantName [18]byte

func PutSessionKey(dst []byte, shard base.ShardID, id uint64) {
	PutShardKey(dst, SpanSession, shard)
	binary.BigEndian.PutUint64(dst[ShardKeyLen:], id)
}

func ParticipantKey(shard base.ShardID, name ParticipantName) (k [ParticipantKeyLen]byte) {
	PutSessionKey(k[:], shard, 0)
	copy(k[SessionKeyLen:], name[:])
	return k
}

func SessionLen(s Session) int {
	if s.Born != 0 {
		return SessionFixedLen + 8 + len(s.Data)
	}
	return SessionFixedLen + len(s.Data)
}

// PutSession fills dst, which has sessionLen bytes.
func PutSession(dst []byte, s Session) {
	dst[0] = V1
	binary.BigEndian.PutUint64(dst[1:], s.Sequence)
	if s.Born != 0 {
		dst[0] = V2
		binary.BigEndian.PutUint64(dst[SessionFixedLen:], s.Born)
	}
	copy(dst[len(dst)-len(s.Data):], s.Data)
}

// DecodeSession reads a record; its Data points into value.
func DecodeSession(key, value []byte) (Session, error) {
	if len(key) != SessionKeyLen {
		return Session{}, fmt.Errorf("key %x: %w", key, storeerr.ErrCorrupt)
	}
	if len(value) > 0 && value[0] == V2 {
		if len(value) < SessionFixedLen+8 || U64At(value, SessionFixedLen) == 0 {
			return Session{}, fmt.Errorf("key %x: the session record lacks its timestamp: %w", key, storeerr.ErrCorrupt)
		}
		return Session{
			ID: U64At(key, ShardKeyLen), Sequence: U64At(value, 1), Born: U64At(value, SessionFixedLen),
			Data: value[SessionFixedLen+8:],
		}, nil
	}
	if err := Check("session", value, SessionFixedLen, false); err != nil {
		return Session{}, fmt.Errorf("key %x: %w", key, err)
	}
	return Session{ID: U64At(key, ShardKeyLen), Sequence: U64At(value, 1), Data: value[SessionFixedLen:]}, nil
}

// ParticipantSpan returns the bounds of a shard's participant records.
func ParticipantSpan(shard base.ShardID) (lo, hi []byte) {
	lo, hi = make([]byte, SessionKeyLen+1), make([]byte, SessionKeyLen)
	PutSessionKey(lo, shard, 0)
	PutSessionKey(hi, shard, 1)
	return lo, hi
}

// SnapshotMeta is the header of a Raft snapshot: its sender, its receiver and its applied state. Desc and Applied come from the
// same view as the data (rule W2).
type SnapshotMeta struct {
	Shard              base.ShardID
	From, To           base.ReplicaID
	FromStore, ToStore base.StoreID
	RaftTerm           uint64 // of the sending leader
	Desc               *base.Descriptor
	Applied            AppliedState
	ApproxBytes        uint64 // what the data takes on the sender's disk; an estimate
}

// metaFixedLen is everything in front of the descriptor.
const metaFixedLen = 1 + 7*8 + 2*4

// Append adds the fixed layout to dst, big-endian:
//
//	u8 version | u64 shard | u64 from | u64 to | u64 from store | u64 to store | u64 raft term | u64 approx bytes
//	u32 len descriptor | u32 len applied state | descriptor | applied state
func (m *SnapshotMeta) Append(dst []byte) []byte {
	dst = append(dst, V1)
	for _, v := range [...]uint64{
		uint64(m.Shard), uint64(m.From), uint64(m.To), uint64(m.FromStore), uint64(m.ToStore), m.RaftTerm, m.ApproxBytes,
	} {
		dst = binary.BigEndian.AppendUint64(dst, v)
	}
	at := len(dst)
	applied := AppliedLen(&m.Applied)
	dst = binary.BigEndian.AppendUint32(dst, 0) // known below
	dst = binary.BigEndian.AppendUint32(dst, uint32(applied))
	start := len(dst)
	dst = m.Desc.Append(dst)
	binary.BigEndian.PutUint32(dst[at:], uint32(len(dst)-start))
	dst = append(dst, make([]byte, applied)...)
	PutApplied(dst[len(dst)-applied:], &m.Applied)
	return dst
}

// DecodeSnapshotMeta reads what Append wrote. The result shares no memory with b. It fails with ErrCorrupt, also if the
// descriptor is of another shard or does not list the receiver.
func DecodeSnapshotMeta(b []byte) (*SnapshotMeta, error) {
	const what = "snapshot meta"
	if err := Check(what, b, metaFixedLen, false); err != nil {
		return nil, err
	}
	m := &SnapshotMeta{
		Shard: base.ShardID(U64At(b, 1)), From: base.ReplicaID(U64At(b, 9)), To: base.ReplicaID(U64At(b, 17)),
		FromStore: base.StoreID(U64At(b, 25)), ToStore: base.StoreID(U64At(b, 33)),
		RaftTerm: U64At(b, 41), ApproxBytes: U64At(b, 49),
	}
	desc, applied := uint64(binary.BigEndian.Uint32(b[57:])), uint64(binary.BigEndian.Uint32(b[61:]))
	if want := metaFixedLen + desc + applied; uint64(len(b)) != want {
		return nil, fmt.Errorf("%s: %d bytes, want %d: %w", what, len(b), want, storeerr.ErrCorrupt)
	}
	d, rest, err := base.DecodeDescriptor(b[metaFixedLen : metaFixedLen+desc])
	if err == nil && len(rest) != 0 {
		err = fmt.Errorf("%d unexpected bytes after the descriptor: %w", len(rest), storeerr.ErrCorrupt)
	}
	if err == nil {
		m.Desc = d
		m.Applied, err = DecodeApplied(b[metaFixedLen+desc:])
	}
	if err == nil {
		err = CheckSnapshotMeta(m)
	}
	if err != nil {
		return nil, fmt.Errorf("%s of %s: %w", what, m.Shard, err)
	}
	return m, nil
}

// CheckSnapshotMeta verifies that the fields of m are consistent with each other.
func CheckSnapshotMeta(m *SnapshotMeta) error {
	switch r, ok := m.Desc.Replica(m.To); {
	case m.Desc.Shard != m.Shard:
		return fmt.Errorf("the descriptor belongs to another shard, %s: %w", m.Desc.Shard, storeerr.ErrCorrupt)
	case !ok || r.Store != m.ToStore:
		return fmt.Errorf("%s does not list replica %d on %s: %w", m.Desc, m.To, m.ToStore, storeerr.ErrCorrupt)
	case m.Applied.Index == 0 || m.Applied.Term == 0:
		return fmt.Errorf("invalid applied index %d or term %d: %w", m.Applied.Index, m.Applied.Term, storeerr.ErrCorrupt)
	case !OwnsData(m.Desc):
		return fmt.Errorf("%s extends outside the key space for data: %w", m.Desc, storeerr.ErrCorrupt)
	}
	return nil
}

// ReceiverName returns the name of the receiving replica, such as s12/3.
func ReceiverName(m *SnapshotMeta) string { return base.ReplicaName(m.Shard, m.To) }
