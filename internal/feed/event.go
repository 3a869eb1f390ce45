// Package feed defines the watch types that stores, nodes and clients share: events, positions and their encodings
// (docs/design/reads.md). All keys are routing keys. The package does no I/O.
package feed

import (
	"encoding/binary"
	"errors"
	"math/bits"
)

// Kind says what an event tells. The numbers are those of WatchEvent.Kind in the API.
type Kind uint8

// Kinds of events.
const (
	Put Kind = iota + 1
	Delete
	DeleteRange
	Expire
	Row
	Reset
)

// Event is a row or a change.
type Event struct {
	Kind      Kind
	Key       []byte
	Value     []byte // of DeleteRange and Reset: the exclusive end
	Version   uint64
	Timestamp uint64 // of the shard when it applied the change; at least Version
	Expiry    uint64
}

// ErrMalformed says that bytes are no event or cursor.
var ErrMalformed = errors.New("it is truncated or damaged")

// Append appends the encoded event.
func (e *Event) Append(b []byte) []byte { return append(e.AppendHead(b), e.Value...) }

// AppendHead appends the encoded event up to the bytes of its value, which come last.
func (e *Event) AppendHead(b []byte) []byte {
	b = binary.BigEndian.AppendUint64(append(b, byte(e.Kind)), e.Version)
	b = binary.AppendUvarint(b, e.Timestamp-e.Version)
	b = binary.AppendUvarint(b, e.Expiry)
	return binary.AppendUvarint(appendBytes(b, e.Key), uint64(len(e.Value)))
}

// Size returns the bytes that Append appends.
func (e *Event) Size() int {
	number := func(n uint64) int { return (bits.Len64(n|1) + 6) / 7 }
	return 9 + number(e.Timestamp-e.Version) + number(e.Expiry) + number(uint64(len(e.Key))) + len(e.Key) + number(uint64(len(e.Value))) + len(e.Value)
}

// Decode reads the first event of b and returns the rest. The event points into b.
func (e *Event) Decode(b []byte) (rest []byte, err error) {
	var l Layout
	if !l.Locate(b) {
		return nil, ErrMalformed
	}
	e.Kind, e.Version, e.Timestamp, e.Expiry = l.Kind, l.Version, l.Timestamp, l.Expiry
	e.Key, e.Value = b[l.Key:l.KeyEnd:l.KeyEnd], b[l.Value:l.End:l.End]
	return b[l.End:], nil
}

// Layout is an encoded event with places for its key and value. It has no pointers: a client that takes millions of events a
// second collects garbage most of the time, and then each pointer that is stored goes through a barrier.
type Layout struct {
	Kind                       Kind
	Version, Timestamp, Expiry uint64
	Key, KeyEnd, Value, End    int
}

// Locate is Decode for those who cut key and value out themselves. It returns false if b is malformed.
func (l *Layout) Locate(b []byte) bool {
	if len(b) < 9 {
		return false
	}
	kind, version := Kind(b[0]), binary.BigEndian.Uint64(b[1:])
	ahead, at := numberAt(b, 9)
	expiry, at := numberAt(b, at)
	n, key := numberAt(b, at)
	if key > len(b) || n == 0 || n > uint64(len(b)-key) {
		return false
	}
	keyEnd := key + int(n)
	n, value := numberAt(b, keyEnd)
	if value > len(b) || n > uint64(len(b)-value) || kind < Put || kind > Reset || n == 0 && kind.IsRange() {
		return false
	}
	l.Kind, l.Version, l.Timestamp, l.Expiry = kind, version, version+ahead, expiry
	l.Key, l.KeyEnd, l.Value, l.End = key, keyEnd, value, value+int(n)
	return true
}

// numberAt returns the varint at b[at:] and the place behind it. That is beyond len(b) if there is none. It is small enough to
// be inlined.
func numberAt(b []byte, at int) (v uint64, next int) {
	for shift := uint(0); at < len(b) && shift < 64; shift += 7 {
		c := b[at]
		at++
		if v |= uint64(c&0x7f) << shift; c < 0x80 {
			return v, at
		}
	}
	return 0, len(b) + 1
}

// IsRange reports whether the event is about [Key, Value).
func (e *Event) IsRange() bool { return e.Kind.IsRange() }

// IsRange reports whether events of the kind are about a range.
func (k Kind) IsRange() bool { return k == DeleteRange || k == Reset }

func appendBytes[T string | []byte](b []byte, v T) []byte {
	return append(binary.AppendUvarint(b, uint64(len(v))), v...)
}

// Collapse removes the puts and deletions that a later one of the same key and version replaces. Those never were a state of the row,
// and a consumer could not tell them from a repetition. The events of one version must be adjacent. The result reuses their memory.
func Collapse(events []Event) []Event {
	out := events[:0]
	for len(events) > 0 {
		n, ascending := 1, true
		for ; n < len(events) && events[n].Version == events[0].Version; n++ {
			ascending = ascending && string(events[n-1].Key) < string(events[n].Key)
		}
		var last map[string]int
		if !ascending {
			last = make(map[string]int, n)
			for i := range events[:n] {
				if !events[i].IsRange() {
					last[string(events[i].Key)] = i
				}
			}
		}
		for i, e := range events[:n] {
			if ascending || e.IsRange() || last[string(e.Key)] == i {
				out = append(out, e)
			}
		}
		events = events[n:]
	}
	return out
}
