package wire

import (
	"encoding/binary"
	"fmt"
	"iter"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// SubHeaderSize is the fixed part of a sub-operation inside a Batch, in bytes:
//
//	0 u8 op | 1 u8 flags (0) | 2 u16 key length | 4 u32 value length | 8 u64 arg | 16 key | value
const SubHeaderSize = 16

// Sub is one step of a Batch: a condition (OpCheck...) or a write (OpPut, OpDelete, OpDeleteRange, modify.go). The steps run in
// order and see the effects of earlier ones; if a condition fails, nothing of the Batch takes effect.
type Sub struct {
	Code  OpCode
	Arg   uint64
	Key   []byte
	Value []byte
}

// IsCheck reports whether the step is a condition.
func (s *Sub) IsCheck() bool { return s.Code.is(checkStep) }

// IsRead reports whether the step is a condition of the kinds that stand for the reads of a transaction.
func (s *Sub) IsRead() bool { return s.Code == OpCheckVersion || s.Code == OpCheckRange }

// CheckRange returns the condition that [lo, hi) has exactly so many rows, and none with a version above newest. If a page
// of a scan had these, the condition holds exactly as long as the page is unchanged: every later write to its shard gets
// a higher version. It stands before all writes of its batch.
func CheckRange(lo, hi []byte, rows uint32, newest uint64) Sub {
	return Sub{Code: OpCheckRange, Arg: newest, Key: lo, Value: append(binary.BigEndian.AppendUint32(nil, rows), hi...)}
}

// Limits on the CheckRange steps of one batch. Every replica reads their rows while it applies the batch.
const (
	MaxCheckedRows   = 100_000
	MaxCheckedRanges = 2048
)

// Rows returns the number of rows that a valid CheckRange asks for.
func (s *Sub) Rows() uint32 { return binary.BigEndian.Uint32(s.Value) }

// End returns the exclusive end of a valid step on a range, and nil for a step on one key.
func (s *Sub) End() []byte {
	switch opTable[s.Code].operand {
	case rangeEnd:
		return s.Value
	case checkedRange:
		return s.Value[4:]
	}
	return nil
}

// Span returns the keys of a valid step.
func (s *Sub) Span() Span {
	if end := s.End(); end != nil {
		return Span{s.Key, end}
	}
	return SpanOf(s.Key)
}

// Within returns what lies in [lo, hi) of a valid step. A CheckRange that is cut is good for its keys only.
func (s Sub) Within(lo, hi []byte) (_ Sub, ok bool) {
	if s.End() == nil {
		return s, string(s.Key) >= string(lo) && string(s.Key) < string(hi)
	}
	in, ok := Span{s.Key, s.End()}.Within(lo, hi)
	if s.Code == OpCheckRange {
		return CheckRange(in.Start, in.End, s.Rows(), s.Arg), ok
	}
	s.Key, s.Value = in.Start, in.End
	return s, ok
}

// Steps iterates over valid encoded steps, with their indexes.
func Steps(b []byte) iter.Seq2[int, Sub] {
	return func(yield func(int, Sub) bool) {
		var s Sub
		for i, rest := 0, b; len(rest) > 0; i++ {
			var err error
			if rest, err = DecodeSub(rest, &s); err != nil || !yield(i, s) {
				return
			}
		}
	}
}

// Steps returns the encoded steps of a valid operation, and nil if it has none.
func (o *Op) Steps() []byte {
	switch o.Code {
	case OpBatch, OpTransact, OpFenced:
		return o.Value
	case OpClaim:
		if o.IsLock() {
			return stepsOfLock(o.Value)
		}
		return o.Value[min(len(o.Value), claimHeaderSize):]
	case OpPrepare:
		return stepsOfParticipant(o.Value)
	case OpReplay:
		r, _ := DecodeReplay(o.Value)
		return r.Steps
	}
	return nil
}

// StepOfVersion9 returns a step of a valid operation that only replicas with cluster version 9 can apply, or 0.
func (o *Op) StepOfVersion9() OpCode {
	for _, s := range Steps(o.Steps()) {
		if s.Code == OpOwner || s.IsIndex() || s.Code == OpSession && decodeSession(s.Value).IsRequest() {
			return s.Code
		}
	}
	return 0
}

// IsAnchored reports whether the operation has FlagAnchored, or gets it whenever it is a Transact.
func (o *Op) IsAnchored() bool {
	return o.Anchored || (o.Code == OpTransact && o.Flags&FlagAnchored != 0)
}

// HasFixedVersion reports whether the operation is a Batch with FlagFixedVersion.
func (o *Op) HasFixedVersion() bool { return o.Code == OpBatch && o.Flags&FlagFixedVersion != 0 }

// Anchor returns the key whose shard has the session record of a valid write. That is its lowest key (A4), or the lowest key that it
// writes if it is anchored (T17).
func (o *Op) Anchor() []byte {
	var lowest, written []byte
	for _, s := range Steps(o.Steps()) {
		if lowest == nil || string(s.Key) < string(lowest) {
			lowest = s.Key
		}
		if s.IsWrite() && (written == nil || string(s.Key) < string(written)) {
			written = s.Key
		}
	}
	switch {
	case written != nil && o.IsAnchored():
		return written
	case lowest != nil:
		return lowest
	}
	return o.Key
}

// Size returns the encoded size in bytes.
func (s *Sub) Size() int { return SubHeaderSize + len(s.Key) + len(s.Value) }

// Append encodes the step at the end of buf.
func (s *Sub) Append(buf []byte) []byte {
	buf = append(buf, byte(s.Code), 0)
	buf = binary.BigEndian.AppendUint16(buf, uint16(len(s.Key)))
	buf = binary.BigEndian.AppendUint32(buf, uint32(len(s.Value)))
	buf = binary.BigEndian.AppendUint64(buf, s.Arg)
	buf = append(buf, s.Key...)
	return append(buf, s.Value...)
}

// subArgOffset is the position of Arg in an encoded step.
const subArgOffset = 8

// DecodeSub reads the step at the front of b into s and returns what follows; Key and Value point into b.
func DecodeSub(b []byte, s *Sub) (rest []byte, err error) {
	if len(b) < SubHeaderSize {
		return nil, fmt.Errorf("batch: only %d bytes left, but a step needs at least %d: %w", len(b), SubHeaderSize, ErrInvalid)
	}
	klen, vlen := int(binary.BigEndian.Uint16(b[2:])), binary.BigEndian.Uint32(b[4:])
	if b[1] != 0 {
		return nil, fmt.Errorf("batch: step flags %#x: %w", b[1], ErrUnknown)
	}
	if uint64(len(b)) < uint64(SubHeaderSize)+uint64(klen)+uint64(vlen) {
		return nil, fmt.Errorf("batch: truncated step: key of %d and value of %d bytes, %d left: %w", klen, vlen, len(b), ErrInvalid)
	}
	end := SubHeaderSize + klen + int(vlen)
	*s = Sub{
		Code: OpCode(b[0]), Arg: binary.BigEndian.Uint64(b[subArgOffset:]),
		Key: b[SubHeaderSize : SubHeaderSize+klen : SubHeaderSize+klen], Value: b[SubHeaderSize+klen : end : end],
	}
	return b[end:], nil
}

// IsWrite reports whether the step changes something.
func (s *Sub) IsWrite() bool { return s.Code.is(writeStep) }

// Validate checks one step against the limits.
func (s *Sub) Validate() error {
	if !s.IsCheck() && !s.IsWrite() {
		return fmt.Errorf("batch: %s is not supported as a step: %w", s.Code, ErrUnknown)
	}
	if len(s.Key) == 0 || len(s.Key) > base.MaxKeySize+1 {
		return keyError(s.Code, len(s.Key))
	}
	if s.hasTTL() && s.Arg > uint64(MaxTTL.Milliseconds()) || s.Code == OpTouch && s.Arg == 0 {
		return fmt.Errorf("%s: TTL of %d ms, want 1 ms to 100 years: %w", s.Code, s.Arg, ErrInvalid)
	}
	if s.IsStamped() && !isPlaceholder(s.Key) {
		return fmt.Errorf("%s: the key %.64q does not end with a placeholder: %w", s.Code, s.Key, ErrInvalid)
	}
	return validateOperand(s.Code, s.Key, s.Value)
}

func validateSteps(in OpCode, steps []byte) error {
	if len(steps) == 0 {
		return fmt.Errorf("batch: no steps: %w", ErrInvalid)
	}
	var s Sub
	var rows, ranges uint64
	var indexed map[string]bool // keys whose values are not known before the commit
	wrote := false
	for b := steps; len(b) > 0; {
		rest, err := DecodeSub(b, &s)
		if err != nil {
			return err
		}
		if err := s.Validate(); err != nil {
			return err
		}
		if s.Code.BetweenNodes() && in != OpPrepare && (in != OpClaim || s.Code != OpOwner) {
			return fmt.Errorf("%s is not allowed as a step of a %s: %w", s.Code, in, ErrInvalid)
		}
		if s.IsIndex() {
			if indexed == nil {
				indexed = make(map[string]bool)
			}
			indexed[string(s.Key)] = true
		} else if indexed != nil && s.Reveals() && indexed[string(s.Key)] {
			return fmt.Errorf("%s of %.64q: %w", s.Code, s.Key[1:], ErrIndexUnknown)
		}
		if wrote = wrote || s.IsWrite(); s.Code == OpCheckRange {
			if wrote { // nothing would bound the rows that it skips
				return fmt.Errorf("%s must not come after a write in a batch: %w", s.Code, ErrInvalid)
			}
			rows, ranges = rows+uint64(s.Rows()), ranges+1
		}
		b = rest
	}
	if rows > MaxCheckedRows || ranges > MaxCheckedRanges {
		return fmt.Errorf("the transaction has scanned %d rows in %d pages, but the limit is %d in %d: scan less, or divide it: %w",
			rows, ranges, MaxCheckedRows, MaxCheckedRanges, ErrInvalid)
	}
	return nil
}

// MaxClaim is the longest time for which a claim holds, unless its owner renews it by sending it again.
const MaxClaim = 5 * time.Second

const claimHeaderSize = 4

// ClaimValue returns the Value of a Claim on the keys of steps.
func ClaimValue(d time.Duration, steps []byte) []byte {
	return append(binary.BigEndian.AppendUint32(nil, uint32(min(d, MaxClaim)/time.Millisecond)), steps...)
}

// ClaimTime returns for how long a valid Claim with steps holds.
func (o *Op) ClaimTime() time.Duration {
	return min(time.Duration(binary.BigEndian.Uint32(o.Value))*time.Millisecond, MaxClaim)
}

func validateClaim(o *Op) error {
	switch {
	case o.Arg == 0:
		return fmt.Errorf("%s request without an owner id: %w", o.Code, ErrInvalid)
	case len(o.Value) == 0:
		return nil
	}
	if err := validateSteps(o.Code, o.Steps()); err != nil || !o.IsLock() {
		return err
	}
	return validateLock(o)
}
