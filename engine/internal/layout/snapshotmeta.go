package layout

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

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
		err = fmt.Errorf("%d bytes after the descriptor: %w", len(rest), storeerr.ErrCorrupt)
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
		return fmt.Errorf("the descriptor is that of %s: %w", m.Desc.Shard, storeerr.ErrCorrupt)
	case !ok || r.Store != m.ToStore:
		return fmt.Errorf("%s does not list replica %d on %s: %w", m.Desc, m.To, m.ToStore, storeerr.ErrCorrupt)
	case m.Applied.Index == 0 || m.Applied.Term == 0:
		return fmt.Errorf("invalid applied index %d or term %d: %w", m.Applied.Index, m.Applied.Term, storeerr.ErrCorrupt)
	case !OwnsData(m.Desc):
		return fmt.Errorf("%s reaches beyond the data families: %w", m.Desc, storeerr.ErrCorrupt)
	}
	return nil
}

// ReceiverName returns the name of the receiving replica, such as s12/3.
func ReceiverName(m *SnapshotMeta) string { return base.ReplicaName(m.Shard, m.To) }
