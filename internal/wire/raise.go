package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// An OpRaise raises the shard's timestamp to Arg, so that all later writes get higher versions. Unlike the timestamp of an entry, it
// expires no row. Its key and epoch are ignored. Only the first operation of an entry may have an Arg or a Value. The Value is empty,
// or the lowest version at which an open intent may still commit. An entry without such a Value says that there is no such intent.

// RaiseOp returns an OpRaise. intent may be 0.
func RaiseOp(shard base.ShardID, floor, intent uint64) Op {
	op := Op{Code: OpRaise, Shard: shard, Key: []byte{base.SpaceUser}, Arg: floor}
	if intent != 0 {
		op.Value = binary.BigEndian.AppendUint64(nil, intent)
	}
	return op
}

// OpenIntent returns the version in the Value of a valid OpRaise, or 0.
func (o *Op) OpenIntent() uint64 {
	if len(o.Value) == 0 {
		return 0
	}
	return binary.BigEndian.Uint64(o.Value)
}

func validateRaise(value []byte) error {
	if len(value) != 0 && len(value) != 8 {
		return fmt.Errorf("%s: unexpected value of %d bytes: %w", OpRaise, len(value), ErrInvalid)
	}
	return nil
}

func beginsWithRaise(ops []byte) bool { return len(ops) >= HeaderSize && OpCode(ops[4]) == OpRaise }

// withoutRaise returns the operations of an entry without an OpRaise at their front.
func withoutRaise(ops []byte) []byte {
	if !beginsWithRaise(ops) {
		return ops
	}
	return ops[min(uint64(binary.BigEndian.Uint32(ops)), uint64(len(ops))):]
}

// RaiseOf returns the Arg of the OpRaise that begins the data of an entry. ok is false if there is none.
func RaiseOf(data []byte) (floor uint64, ok bool) {
	if KindOf(data) != EntryData || !beginsWithRaise(data[EntryHeaderSize:]) {
		return 0, false
	}
	return binary.BigEndian.Uint64(data[EntryHeaderSize+32:]), true
}

// LeastVersion returns the version to which a valid write may raise its shard's timestamp, whatever the clock says. Only a Resolve and
// a Replay have one.
func (o *Op) LeastVersion() uint64 {
	switch o.Code {
	case OpResolve:
		return o.Arg
	case OpReplay:
		r, _ := DecodeReplay(o.Value)
		return r.Floor
	}
	return 0
}

// TimestampAfter returns at least the timestamp that a shard has after an entry, if it had at most before. A timestamp is used up only
// by an operation or a step, and neither is smaller than SubHeaderSize. The leader puts an Op.LeastVersion into an OpRaise.
func TimestampAfter(before uint64, data []byte) uint64 {
	switch KindOf(data) {
	case EntryData:
		floor, _ := RaiseOf(data)
		return max(before, binary.BigEndian.Uint64(data[16:]), floor) + uint64((len(data)-EntryHeaderSize)/SubHeaderSize)
	case EntryIngest:
		c, _ := DecodeIngest(data[EntryHeaderSize:]) // apply faults the replica if it is damaged
		return max(before, c.Version, c.Now)
	}
	return before
}

// Touches reports whether valid operations may change a row of a span. Conditions count, because they remove rows that have expired.
// It allocates only for a stamped put.
func Touches(ops []byte, span Span) bool {
	meets := func(key, end []byte) bool {
		return span.Contains(key) || (bytes.Compare(key, span.Start) < 0 && bytes.Compare(end, span.Start) > 0)
	}
	var op Op
	for len(ops) > 0 {
		_, ops, _ = DecodeOp(ops, &op)
		steps := op.Steps()
		switch op.Code {
		case OpPut, OpDelete:
			if meets(op.Key, nil) {
				return true
			}
		case OpDeleteRange:
			if meets(op.Key, op.Value) {
				return true
			}
		case OpExpire:
			steps = op.Value
		case OpClaim:
			steps = nil
		}
		for _, s := range Steps(steps) {
			start, end := s.Key, s.End()
			if s.IsStamped() {
				stamps := StampsFrom(s.Key, 0)
				start, end = stamps.Start, stamps.End
			}
			if meets(start, end) {
				return true
			}
		}
	}
	return false
}
