package apply

import (
	"strconv"

	"github.com/shardd/shardd/internal/wire"
)

// maxCopied bounds the bytes of stored values that the operations of one entry write again; the later ones are told to come
// back. It is part of the log's format.
const maxCopied = 4 << 20

// modify collects the put that a step makes of the row cur, or says why it cannot.
func (r *run) modify(s *wire.Sub, cur current, version uint64) (why wire.Cause, ok bool) {
	value, expiry, exists := s.Value, cur.expiry, cur.version != 0
	switch {
	case s.Code == wire.OpPutUntil:
		expiry = s.Arg
	case s.Arg != 0 && (!exists || s.Code == wire.OpPutFor || s.Code == wire.OpTouch):
		// The entry's time is rounded down to a millisecond, and no row may end early.
		expiry = r.now + (s.Arg+1)*(wire.TimestampSecond/1000)
	}
	switch {
	case s.Code == wire.OpTouch && !exists:
		return wire.CauseCondition, false
	case s.OnNumber():
		if r.number = wire.NumberOf(s.Value); exists {
			if r.number, why, ok = s.NewNumber(cur.value); !ok {
				return why, false
			}
		}
		value = strconv.AppendInt(nil, r.number, 10)
	case exists:
		if value, why, ok = s.NewValue(cur.value); !ok {
			return why, false
		}
		if s.CopiesRow() {
			r.copied += len(cur.value)
		}
	}
	r.put(s.Key, value, version, expiry)
	return 0, true
}

// asPuts returns steps in which the puts that they have made, writes, stand for those that modify a row; nil if there are none.
// A prepared participant keeps these, so that its commit cannot fail, and a view can read it (E3).
func asPuts(steps []byte, writes []write) (out []byte) {
	modifies := false
	for _, s := range wire.Steps(steps) {
		modifies = modifies || s.Modifies()
	}
	if !modifies {
		return nil
	}
	for _, s := range wire.Steps(steps) {
		if s.IsStamped() { // its key waits for the version of the commit
			s.Code, s.Arg = wire.OpStampUntil, writes[0].expiry
		} else if s.IsIndex() { // and so does this value
			s.Code, s.Arg = wire.OpIndexUntil, writes[0].expiry
		} else if s.Modifies() {
			s.Code, s.Value, s.Arg = wire.OpPutUntil, writes[0].value, writes[0].expiry
		}
		if s.IsWrite() {
			writes = writes[1:]
		}
		out = s.Append(out)
	}
	return out
}
