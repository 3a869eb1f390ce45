package wire

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// A batch over several shards is divided into participants, and has happened once every participant is prepared (docs/design/atomic.md).
// The operations on participants:
//
//	Prepare  Key = the participant's anchor, Value = Participant, Arg = owner of a claim or 0. OK: Arg = its timestamp
//	Seal     Key = the participant's anchor, Value = TxnID, Arg = its number. OK: Payload = the Participant without its steps.
//	         NotFound: it is not prepared and never will be, or the batch is over
//	Resolve  Key = any key of the shard, Value = TxnID, Arg = version of the batch, 0 to abort. OK: Payload = the shard's end
//	Forget   Key = any key of the shard, Value = TxnIDs of batches that are resolved everywhere
//	Settle   Key = the primary's anchor, Session; Arg and Value as Arg and Payload of the ConditionFailed that is to be recorded

// TxnID names one attempt of a batch: u64 born | 8 random bytes.
type TxnID [16]byte

// Born returns the timestamp that the attempt is compared by with the seal floor of a shard.
func (id TxnID) Born() uint64 { return binary.BigEndian.Uint64(id[:]) }

// String returns the random half, which is enough for people.
func (id TxnID) String() string { return hex.EncodeToString(id[8:]) }

// ParticipantState says what a record knows of its participant.
type ParticipantState uint8

// States of a participant. An aborted participant has no record.
const (
	ParticipantPiece     ParticipantState = 0 // steps that a split has cut off from the anchor, where the state is kept
	ParticipantPrepared  ParticipantState = 1
	ParticipantCommitted ParticipantState = 2
)

// String returns the lower-case word.
func (s ParticipantState) String() string { return [...]string{"piece", "prepared", "committed"}[s] }

// Limits of one batch.
const (
	MaxParticipants = 1024
	MaxSpanBytes    = 1 << 20 // of the bounds of all its participants
	MaxClientLen    = 255
)

// Participant is the value of a Prepare, and the record that a shard keeps of it:
//
//	0 u8 layout | 1 u8 state | 2 id | 18 u16 number | 20 u64 version | 28 u32 recovery timeout in ms | 32 u64 coordinator
//	40 session | 64 u16 spans | 66 u8 client length | client | spans x { u16 length | start | u16 length | end } | steps
type Participant struct {
	State           ParticipantState
	ID              TxnID
	Number          uint16        // in key order; participant 0 is the primary
	Version         uint64        // prepared: the timestamp of the Prepare. Committed: the version of the batch
	RecoveryTimeout time.Duration // for how long recovery leaves the batch to its coordinator
	Coordinator     base.StoreID
	Client          string  // who asked for the batch, for people
	Session         Session // of the batch, in the primary; zero: it has none
	Spans           []Span  // in the primary those of all participants; in the others the primary's and their own
	Steps           []byte  // whose keys are locked; none once it is resolved in this shard
}

const (
	participantLayout        = 1
	participantFixedSize     = 67
	participantSessionOffset = 40
)

// Span returns the span that holds all keys of the participant. Its start is the participant's anchor.
func (p *Participant) Span() Span { return p.Spans[min(p.Number, 1)] }

// Append encodes the participant at the end of buf.
func (p *Participant) Append(buf []byte) []byte {
	buf = append(append(buf, participantLayout, byte(p.State)), p.ID[:]...)
	buf = binary.BigEndian.AppendUint16(buf, p.Number)
	buf = binary.BigEndian.AppendUint64(buf, p.Version)
	buf = binary.BigEndian.AppendUint32(buf, uint32(p.RecoveryTimeout/time.Millisecond))
	buf = binary.BigEndian.AppendUint64(buf, uint64(p.Coordinator))
	buf = binary.BigEndian.AppendUint16(p.Session.append(buf), uint16(len(p.Spans)))
	buf = append(append(buf, byte(len(p.Client))), p.Client...)
	for _, s := range p.Spans {
		buf = append(binary.BigEndian.AppendUint16(buf, uint16(len(s.Start))), s.Start...)
		buf = append(binary.BigEndian.AppendUint16(buf, uint16(len(s.End))), s.End...)
	}
	return append(buf, p.Steps...)
}

// Encode returns the encoded participant.
func (p *Participant) Encode() []byte {
	n := participantFixedSize + len(p.Client) + len(p.Steps)
	for _, s := range p.Spans {
		n += 4 + len(s.Start) + len(s.End)
	}
	return p.Append(make([]byte, 0, n))
}

// DecodeParticipant reads a participant that takes all of b, and points into b. It does not look at the steps. Errors wrap ErrInvalid.
func DecodeParticipant(b []byte) (Participant, error) {
	if len(b) > 1 && (b[0] != participantLayout || ParticipantState(b[1]) > ParticipantCommitted) {
		return Participant{}, fmt.Errorf("the two-phase commit record has layout version %d and state %d: %w", b[0], b[1], ErrUnknown)
	}
	if len(b) < participantFixedSize || len(b) < participantFixedSize+int(b[66]) {
		return Participant{}, fmt.Errorf("the two-phase commit record is truncated after %d bytes: %w", len(b), ErrInvalid)
	}
	p := Participant{
		State: ParticipantState(b[1]), ID: TxnID(b[2:]), Number: binary.BigEndian.Uint16(b[18:]),
		Version: binary.BigEndian.Uint64(b[20:]), RecoveryTimeout: time.Duration(binary.BigEndian.Uint32(b[28:])) * time.Millisecond,
		Coordinator: base.StoreID(binary.BigEndian.Uint64(b[32:])), Session: decodeSession(b[participantSessionOffset:]),
		Client: string(b[participantFixedSize : participantFixedSize+int(b[66])]),
	}
	n := int(binary.BigEndian.Uint16(b[64:]))
	if n == 0 || n > MaxParticipants || p.Number > 0 && n != 2 {
		return Participant{}, fmt.Errorf("two-phase commit participant %d has an invalid number of key ranges (%d): %w", p.Number, n, ErrInvalid)
	}
	b = b[participantFixedSize+len(p.Client):]
	p.Spans = make([]Span, n)
	for i := range p.Spans {
		s := &p.Spans[i]
		s.Start, b = cutBound(b)
		s.End, b = cutBound(b)
		if len(s.Start) == 0 || len(s.Start) > base.MaxKeySize+1 || string(s.Start) >= string(s.End) {
			return Participant{}, fmt.Errorf("two-phase commit participant %d: key range %d is truncated or empty: %w", p.Number, i, ErrInvalid)
		}
	}
	p.Steps = b
	return p, nil
}

// stepsOfParticipant returns the steps of a valid encoded participant. Unlike DecodeParticipant, it allocates nothing.
func stepsOfParticipant(b []byte) []byte {
	if len(b) < participantFixedSize || len(b) < participantFixedSize+int(b[66]) {
		return nil
	}
	bounds := 2 * int(binary.BigEndian.Uint16(b[64:]))
	b = b[participantFixedSize+int(b[66]):]
	for range bounds {
		_, b = cutBound(b)
	}
	return b
}

// cutBound takes a key with its length off b. Both results are nil if b is too short.
func cutBound(b []byte) (key, rest []byte) {
	if len(b) < 2 {
		return nil, nil
	}
	end := 2 + int(binary.BigEndian.Uint16(b))
	if len(b) < end {
		return nil, nil
	}
	return b[2:end:end], b[end:]
}

func validateParticipantOp(o *Op) error {
	ok := false
	switch o.Code {
	case OpPrepare:
		return validatePrepare(o)
	case OpSeal:
		ok = len(o.Value) == len(TxnID{}) && o.Arg < MaxParticipants
	case OpResolve:
		ok = len(o.Value) == len(TxnID{})
	case OpForget:
		ok = len(o.Value)%len(TxnID{}) == 0
	case OpSettle:
		ok = len(o.Value) == 4 && o.HasSession() || len(o.Value) > 4 && len(o.Value) <= 4+MaxReturnedValue && o.HasRequestID()
	}
	if !ok {
		return fmt.Errorf("%s request has an invalid value (%d bytes) or argument (%d): %w", o.Code, len(o.Value), o.Arg, ErrInvalid)
	}
	return nil
}

func validatePrepare(o *Op) error {
	p, err := DecodeParticipant(o.Value)
	if err == nil {
		err = validateSteps(o.Code, p.Steps)
	}
	if err != nil {
		return err
	}
	span := p.Span()
	if string(o.Key) != string(span.Start) || p.Session != (Session{}) && (p.Number > 0 || !p.Session.valid()) {
		return fmt.Errorf("%s: participant %d has an invalid session, or does not start at the request's key: %w", o.Code, p.Number, ErrInvalid)
	}
	for i, s := range Steps(p.Steps) {
		if !span.Contains(s.Key) || string(s.End()) > string(span.End) { // nobody would resolve that lock
			return fmt.Errorf("%s: step %d of the batch is outside its participant's key range: %w", o.Code, i, ErrInvalid)
		}
	}
	return nil
}
