package wire

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// MaxTTL is the longest time to live.
const MaxTTL = 100 * 365 * 24 * time.Hour

// Modifies reports whether the shard turns the step into a put, using the stored row and the time of the log entry
// (docs/design/storage.md). Unless its OpCode says otherwise, such a step keeps the expiry of an existing row, and Arg is the
// TTL in ms of a row that the step creates, or 0.
func (s *Sub) Modifies() bool { return s.Code.is(modifies) }

// Reveals reports whether the result of the step tells the caller something about the row.
func (s *Sub) Reveals() bool { return s.Code.is(reveals) }

// CopiesRow reports whether the step writes the stored value again.
func (s *Sub) CopiesRow() bool { return s.Code.is(copiesRow) }

// OnNumber reports whether the step's operand and result are numbers.
func (s *Sub) OnNumber() bool { return opTable[s.Code].operand == number }

// Adds reports whether the step adds to a counter.
func (s *Sub) Adds() bool { return s.Code == OpAdd || s.Code == OpAddBinary }

// CounterOf returns the first key that valid steps add to, or nil.
func CounterOf(steps []byte) []byte {
	for _, s := range Steps(steps) {
		if s.Adds() {
			return s.Key
		}
	}
	return nil
}

func (s *Sub) hasTTL() bool {
	return s.Modifies() && s.Code != OpPutUntil && s.Code != OpStampUntil && s.Code != OpIndexUntil
}

// NewNumber returns the number that a valid step on a number makes of an existing value, or the reason why the step fails.
func (s *Sub) NewNumber(stored []byte) (_ int64, why Cause, ok bool) {
	if len(stored) > len("-9223372036854775808") {
		return 0, CauseNotANumber, false
	}
	n, err := strconv.ParseInt(string(stored), 10, 64)
	if err != nil {
		return 0, CauseNotANumber, false
	}
	return opTable[s.Code].onNumber(n, NumberOf(s.Value))
}

// NewValue is like NewNumber for all other modify steps.
func (s *Sub) NewValue(stored []byte) (_ []byte, why Cause, ok bool) {
	if f := opTable[s.Code].onBytes; f != nil {
		return f(stored, s.Value)
	}
	return s.Value, 0, true
}

// Number encodes the operand of Add, Max or Min. It is also the payload of the OK of a Batch that has only such a step.
func Number(n int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(n)) }

// NumberOf is the reverse of Number. A response leaves out a 0.
func NumberOf(b []byte) int64 {
	if len(b) != 8 {
		return 0
	}
	return int64(binary.BigEndian.Uint64(b))
}

// CopiesRows reports whether an operation writes stored values again, and so may write far more than its own size.
func (o *Op) CopiesRows() bool {
	if o.Code == OpBatch && o.RecordsValue() {
		return true
	}
	for _, s := range Steps(o.Steps()) {
		if s.CopiesRow() {
			return true
		}
	}
	return false
}

// StartsTTL reports whether a step of a valid operation has a TTL, which counts from the time of its log entry.
func (o *Op) StartsTTL() bool {
	for _, s := range Steps(o.Steps()) {
		if s.hasTTL() && s.Arg != 0 {
			return true
		}
	}
	return false
}

// ExtendTTLs lengthens, in place, every TTL that the steps of valid operations start. None becomes longer than MaxTTL.
func ExtendTTLs(ops []byte, by time.Duration) {
	var op Op
	var s Sub
	for len(ops) > 0 {
		_, ops, _ = DecodeOp(ops, &op)
		for steps := op.Steps(); len(steps) > 0; {
			arg := steps[subArgOffset:]
			steps, _ = DecodeSub(steps, &s)
			if s.hasTTL() && s.Arg != 0 {
				// One more millisecond makes up for rounding down.
				binary.BigEndian.PutUint64(arg, min(s.Arg+uint64(by.Milliseconds())+1, uint64(MaxTTL.Milliseconds())))
			}
		}
	}
}

// RenewedTTL returns the shortest TTL of a valid Batch whose only writes are Touch steps, and 0 for any other operation.
func (o *Op) RenewedTTL() (shortest time.Duration) {
	if o.Code != OpBatch {
		return 0
	}
	for _, s := range Steps(o.Value) {
		if s.IsCheck() {
			continue
		}
		if s.Code != OpTouch {
			return 0
		}
		if ttl := time.Duration(s.Arg) * time.Millisecond; shortest == 0 || ttl < shortest {
			shortest = ttl
		}
	}
	return shortest
}

// EntryCopiesRows reports whether any operation in the data of an entry does.
func EntryCopiesRows(data []byte) bool {
	if KindOf(data) != EntryData {
		return false
	}
	var op Op
	for rest := data[EntryHeaderSize:]; len(rest) > 0; {
		var err error
		if _, rest, err = DecodeOp(rest, &op); err == nil && op.CopiesRows() {
			return true
		}
	}
	return false
}

// Cause says why a step has failed.
type Cause uint8

// Causes. They are results like any other, so a session records them.
const (
	CauseCondition  Cause = 0
	CauseNotANumber Cause = 1
	CauseOverflow   Cause = 2
	CauseValueSize  Cause = 3
	CauseBatchSize  Cause = 4
	CauseNotBinary  Cause = 5
)

// String says what was found, and what to do.
func (c Cause) String() string {
	switch c {
	case CauseNotANumber:
		return "the value is not a whole number in decimal digits: put one, or delete the key"
	case CauseNotBinary:
		return "the value is not a counter of eight bytes: put one, or delete the key"
	case CauseOverflow:
		return "the sum does not fit a signed number of 64 bits"
	case CauseValueSize:
		return fmt.Sprintf("the value would have more than %d bytes: continue with another key", base.MaxValueSize)
	case CauseBatchSize:
		return fmt.Sprintf("with the values that it touches or appends to, the batch has more than %d bytes: divide it", base.MaxBatchSize)
	}
	return "the condition does not hold"
}

// MaxReturnedValue bounds the value that a Failure carries, in bytes. No limit counts the responses of writes while they wait.
const MaxReturnedValue = 4 << 10

// Failure is the payload of ConditionFailed: u8 cause | u24 step | value.
type Failure struct {
	Cause Cause
	Step  uint32
	Value []byte // with FlagReturnValue; nil if the key is absent, the value empty or too large, or the response recorded
}

// Encode returns the payload.
func (f Failure) Encode() []byte {
	return append(binary.BigEndian.AppendUint32(nil, uint32(f.Cause)<<24|f.Step), f.Value...)
}

// FailureOf decodes a payload, and points into it.
func FailureOf(b []byte) (f Failure) {
	if len(b) >= 4 {
		f.Cause, f.Step = Cause(b[0]), binary.BigEndian.Uint32(b)&(1<<24-1)
	}
	if len(b) > 4 {
		f.Value = b[4:]
	}
	return f
}

// KeyOfStep returns the key of step n of valid steps, or of the last one.
func KeyOfStep(steps []byte, n uint32) (key []byte) {
	for i, s := range Steps(steps) {
		if key = s.Key; i == int(n) {
			break
		}
	}
	return key
}

// CutExpiry takes the expiry off the payload of a Get with FlagExpiry, after its timestamps if it has any.
func (resp *Response) CutExpiry() uint64 {
	n := max(len(resp.Payload)-8, 0)
	expiry := uint64(NumberOf(resp.Payload[n:]))
	resp.Payload = resp.Payload[:n:n]
	return expiry
}
