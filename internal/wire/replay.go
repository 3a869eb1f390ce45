package wire

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// Replay is the Value of an OpReplay, which writes changes from an archive (docs/design/backup.md). The operation's Arg is the
// epoch of its sender. A shard that has seen a higher epoch responds with ConditionFailed. Otherwise it applies those parts of the
// steps that lie in its range, and the payload of its response is the end of that range.
//
//	u64 floor | u8 action | uvarint length, start | uvarint length, end | steps
type Replay struct {
	// Floor is below the version that the rows get.
	Floor uint64
	// Action says what happens to Keys.
	Action ReplayAction
	Keys   Span
	// Steps are puts and deletions without conditions. There may be none.
	Steps []byte
}

// ReplayAction changes which keys of a shard clients may use.
type ReplayAction uint8

// The actions.
const (
	NoAction ReplayAction = 0
	// SetClosed makes the keys the only ones that clients cannot write. An empty span opens all keys.
	SetClosed ReplayAction = 1
	// BeginRestore adds the keys to those that clients can neither read nor write, and EndRestore removes them again.
	BeginRestore ReplayAction = 2
	EndRestore   ReplayAction = 3
)

// RestoringText is the error of a client that uses keys between BeginRestore and EndRestore.
const RestoringText = "a bulk import or restore of these keys is not finished, so they cannot be read or written yet: see `shardctl backup status`"

// StepKey is the key of the meta shard's row that says whether a standby is between two restore points (router/standby.go). If it is, the
// value is the followed keys as PackedSpans. Otherwise the value is empty, or the row is absent.
const StepKey = string(base.SpaceSystem) + "s"

// ReadsStep reports whether the operation is a get of StepKey, which any client may send.
func (o *Op) ReadsStep() bool { return o.Code == OpGet && string(o.Key) == StepKey }

// FlagStandby on the result of a read says that the cluster is a standby for some of its keys. On the result of the mode Timestamp, it
// says that the node has a replica of such keys. The flag shares its bit with FlagDenied.
const FlagStandby uint8 = 1 << 2

// Append encodes the replay at the end of b.
func (r *Replay) Append(b []byte) []byte {
	b = append(binary.BigEndian.AppendUint64(b, r.Floor), byte(r.Action))
	for _, bound := range [...][]byte{r.Keys.Start, r.Keys.End} {
		b = append(binary.AppendUvarint(b, uint64(len(bound))), bound...)
	}
	return append(b, r.Steps...)
}

// DecodeReplay reads a replay, which points into b. It does not check the steps.
func DecodeReplay(b []byte) (Replay, error) {
	in := Reader{Rest: b}
	r := Replay{Floor: in.Fixed(8)}
	r.Action = ReplayAction(in.Fixed(1))
	r.Keys = Span{Start: in.Bytes(), End: in.Bytes()}
	if in.Err != nil || r.Action > EndRestore || int64(r.Floor) < 0 || max(len(r.Keys.Start), len(r.Keys.End)) > base.MaxKeySize+1 {
		return Replay{}, fmt.Errorf("%s has an invalid header: %w", OpReplay, ErrInvalid)
	}
	r.Steps = in.Rest
	return r, nil
}

func validateReplay(o *Op) error {
	r, err := DecodeReplay(o.Value)
	if err != nil || len(r.Steps) == 0 {
		return err
	}
	if err := validateSteps(o.Code, r.Steps); err != nil {
		return err
	}
	for _, s := range Steps(r.Steps) {
		if s.Code != OpPut && s.Code != OpPutUntil && s.Code != OpDelete && s.Code != OpDeleteRange {
			return fmt.Errorf("%s must not have the step %s: %w", OpReplay, s.Code, ErrInvalid)
		}
	}
	return nil
}

// PackedSpans is Spans as a value that can be compared and stored. The empty string has no keys.
//
//	for each span: uvarint length, start | uvarint length, end
type PackedSpans string

// Pack returns a copy of the set.
func (ss Spans) Pack() PackedSpans {
	var b []byte
	for _, s := range ss {
		b = append(binary.AppendUvarint(b, uint64(len(s.Start))), s.Start...)
		b = append(binary.AppendUvarint(b, uint64(len(s.End))), s.End...)
	}
	return PackedSpans(b)
}

// Unpack returns the set. It leaves out a truncated span, so the result packs to p only if p is whole.
func (p PackedSpans) Unpack() (ss Spans) {
	for in := (Reader{Rest: []byte(p)}); len(in.Rest) > 0; {
		s := Span{Start: in.Bytes(), End: in.Bytes()}
		if in.Err != nil {
			break
		}
		ss = append(ss, s)
	}
	return ss
}
