package layout

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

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
	SessionKeyLen   = ShardKeyLen + 8
	SessionFixedLen = 1 + 8
	PartKeyLen      = SessionKeyLen + len(PartName{})
)

// PartName identifies a participant record within a shard.
type PartName [18]byte

func PutSessionKey(dst []byte, shard base.ShardID, id uint64) {
	PutShardKey(dst, SpanSession, shard)
	binary.BigEndian.PutUint64(dst[ShardKeyLen:], id)
}

func PartKey(shard base.ShardID, name PartName) (k [PartKeyLen]byte) {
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

// PartSpan returns the bounds of a shard's part records.
func PartSpan(shard base.ShardID) (lo, hi []byte) {
	lo, hi = make([]byte, SessionKeyLen+1), make([]byte, SessionKeyLen)
	PutSessionKey(lo, shard, 0)
	PutSessionKey(hi, shard, 1)
	return lo, hi
}
