package wire

import (
	"encoding/binary"
	"time"
)

// Session names a write, so that all its copies have one effect and one response (docs/design/atomic.md#sessions). It is
// either a slot of a client, or a RequestID.
type Session struct {
	Slot     uint64 // random; a client uses it for one write at a time
	Sequence uint64 // rises with each write in the slot
	Born     uint64 // a timestamp of about the time of the write, the same in all copies
}

// SlotsPerRecord is the number of neighbouring slots that share a stored record: those that differ in their lowest bits.
const SlotsPerRecord = 8

// SessionSize is the encoded size of a Session, in bytes: u64 slot | u64 sequence | u64 born.
const SessionSize = 24

func (s Session) valid() bool { return s.Slot != 0 && s.Sequence != 0 && s.Born != 0 || s.IsRequest() }

func (s Session) append(buf []byte) []byte {
	buf = binary.BigEndian.AppendUint64(buf, s.Slot)
	buf = binary.BigEndian.AppendUint64(buf, s.Sequence)
	return binary.BigEndian.AppendUint64(buf, s.Born)
}

func decodeSession(b []byte) Session {
	return Session{binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:]), binary.BigEndian.Uint64(b[16:])}
}

// SessionStep returns the step by which a Prepare stands for a write, as the primary of that write would. anchor is the lowest key of
// the write. So several writes can share one two-phase commit.
func SessionStep(anchor []byte, s Session) Sub {
	return Sub{Code: OpSession, Key: anchor, Value: s.append(nil)}
}

// Member is what a SessionStep says.
type Member struct {
	Session
	Anchor []byte
}

// MembersOf decodes the SessionSteps among valid steps. The result points into them.
func MembersOf(steps []byte) (out []Member) {
	for _, s := range Steps(steps) {
		if s.Code == OpSession {
			out = append(out, Member{decodeSession(s.Value), s.Key})
		}
	}
	return out
}

// TimestampSecond is a second in timestamps, which count milliseconds above their low 16 bits.
const TimestampSecond = 1000 << 16

// TimestampAt returns the timestamp of a time. A clock before 1970 must not wrap around and use up all timestamps.
func TimestampAt(t time.Time) uint64 { return uint64(max(t.UnixMilli(), 0)) << 16 }

// TimeOf is the reverse of TimestampAt.
func TimeOf(timestamp uint64) time.Time { return time.UnixMilli(int64(timestamp >> 16)) }

// Timestamps end the payload of the OK or NotFound of a read with FlagTimestamps. Between two reads no row has come and gone if
// Removed of the second is not above Before of the first.
type Timestamps struct {
	Before  uint64 // the read has seen everything up to this timestamp of the shard
	Removed uint64 // it has seen no removal of the keys that it read above this one
}

const timestampsSize = 16

// Append encodes the timestamps at the end of buf.
func (s Timestamps) Append(buf []byte) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(buf, s.Before), s.Removed)
}

// CutTimestamps takes the timestamps off the payload. If it is too short to have any, the result proves nothing.
func (resp *Response) CutTimestamps() Timestamps {
	n := len(resp.Payload) - timestampsSize
	if n < 0 {
		return Timestamps{Removed: ^uint64(0)}
	}
	s := Timestamps{binary.BigEndian.Uint64(resp.Payload[n:]), binary.BigEndian.Uint64(resp.Payload[n+8:])}
	resp.Payload = resp.Payload[:n:n]
	return s
}
