package wire

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// Replay is the Value of an OpReplay, which writes changes from an archive (docs/design/archive.md). The operation's Arg is the
// epoch of its sender. A shard that has seen a higher epoch responds with ConditionFailed. Otherwise it applies those parts of the
// steps that lie in its range, and the payload of its response is the end of that range.
//
//	u64 floor | u8 1 if it sets the closed span | uvarint length, start | uvarint length, end | steps
type Replay struct {
	// Floor is below the version that the rows get.
	Floor uint64
	// SetsClosed makes Closed the keys that only a replay may write. An empty span opens all keys.
	SetsClosed bool
	Closed     Span
	// Steps are puts and deletions without conditions. There may be none.
	Steps []byte
}

// Append encodes the replay at the end of b.
func (r *Replay) Append(b []byte) []byte {
	var sets byte
	if r.SetsClosed {
		sets = 1
	}
	b = append(binary.BigEndian.AppendUint64(b, r.Floor), sets)
	for _, bound := range [...][]byte{r.Closed.Start, r.Closed.End} {
		b = append(binary.AppendUvarint(b, uint64(len(bound))), bound...)
	}
	return append(b, r.Steps...)
}

// DecodeReplay reads a replay, which points into b. It does not check the steps.
func DecodeReplay(b []byte) (Replay, error) {
	in := Reader{Rest: b}
	r := Replay{Floor: in.Fixed(8)}
	sets := in.Fixed(1)
	r.SetsClosed, r.Closed = sets == 1, Span{Start: in.Bytes(), End: in.Bytes()}
	if in.Err != nil || sets > 1 || int64(r.Floor) < 0 || max(len(r.Closed.Start), len(r.Closed.End)) > base.MaxKeySize+1 {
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
