package layout

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// Session records: one per client session and shard, under 0x01 'c' shard session. They are part of the state machine:
// apply writes them in the batch of the effects, a split copies them, a merge moves them, a snapshot carries them. What
// a record holds is the state machine's business; the engine looks at the sequence alone, since of one session's records
// in two shards that become one, the later has to stay:
//
//	u8 version 2 | u64 sequence | u64 born | bytes        (version 1, for Born 0, has no born)
//
// Part records share the span, under session 0 and a name, so that snapshots carry them and removals take them along.
// The state machine divides and unites them itself.

// Session is one stored record.
type Session struct {
	ID       uint64
	Sequence uint64 // rises with each request of the session that is recorded
	Born     uint64 // the highest stamp that a recorded request has carried
	Data     []byte
}

const (
	SessionKeyLen   = ShardKeyLen + 8
	SessionFixedLen = 1 + 8
	PartKeyLen      = SessionKeyLen + len(PartName{})
)

// PartName tells the part records of a shard apart.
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
			return Session{}, fmt.Errorf("key %x: session without its stamp: %w", key, storeerr.ErrCorrupt)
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
