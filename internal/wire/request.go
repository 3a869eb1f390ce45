package wire

import (
	"encoding/binary"
	"slices"
)

// A write with a request id carries the id in place of a client's session (docs/design/atomic.md#request-ids). Such a Session has
// Born 0. The Key of the write must be its lowest key, because the shard keeps the result under that key.

// RequestID identifies one write of one principal. It is a hash, of which 126 bits count.
type RequestID [16]byte

// requestBit is set in the Slot and in the Sequence of a Session that carries a request id.
const requestBit = 1 << 63

// Session returns the Session that carries the id.
func (id RequestID) Session() Session {
	return Session{Slot: binary.BigEndian.Uint64(id[:]) | requestBit, Sequence: binary.BigEndian.Uint64(id[8:]) | requestBit}
}

// IsRequest reports whether the session carries a request id.
func (s Session) IsRequest() bool { return s.Born == 0 && s.Slot&s.Sequence&requestBit != 0 }

// RequestID returns the id that the session carries.
func (s Session) RequestID() (id RequestID) {
	binary.BigEndian.PutUint64(id[:], s.Slot)
	binary.BigEndian.PutUint64(id[8:], s.Sequence)
	return id
}

// HasRequestID reports whether a valid write, or a batch that it prepares, has a request id.
func (o *Op) HasRequestID() bool {
	if o.Code == OpPrepare {
		return decodeSession(o.Value[participantSessionOffset:]).IsRequest() || slices.ContainsFunc(MembersOf(o.Steps()), Member.IsRequest)
	}
	return o.HasSession() && o.Session.IsRequest()
}

// RecordsValue reports whether the request record of the write may hold the value of the row on which a condition fails.
func (o *Op) RecordsValue() bool {
	return o.Session.IsRequest() && (o.Flags&FlagReturnValue != 0 || o.Code == OpSettle && len(o.Value) > 4)
}

// LowestKey returns the lowest key of valid steps. It is the anchor of the primary participant, however the batch is divided.
func LowestKey(steps []byte) (key []byte) {
	for i, s := range Steps(steps) {
		if i == 0 || string(s.Key) < string(key) {
			key = s.Key
		}
	}
	return key
}

// Participants returns the payload of the OK of a two-phase commit with a request id, which says how many shards took part.
func Participants(n int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(n)) }

// ParticipantsOf returns how many shards took part in a batch with a request id, given the payload of its OK.
func ParticipantsOf(payload []byte) int {
	if len(payload) != 2 {
		return 1
	}
	return int(binary.BigEndian.Uint16(payload))
}
