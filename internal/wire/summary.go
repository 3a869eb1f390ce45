package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// A count and an estimate are scans whose pages summarize the rows (docs/design/reads.md#counts-and-estimates). Such a page is encoded as
// rows too, so it is routed, authorized, queued and checked by the code for scans. In memory the operation is a Scan with Op.Summary.
// In the encoding that field replaces the code, so a node that does not know it refuses the operation instead of sending rows. The
// value section has u64 Op.Due before the end of the range.

const dueSize = 8

// summaryOf returns the Op.Summary of the encoded operation at the front of b.
func summaryOf(b []byte) OpCode {
	if c := OpCode(b[4] &^ pastBit); c == OpCount || c == OpEstimate {
		return c
	}
	return 0
}

// decodeDue finishes the decoding of an operation with a Summary.
func (o *Op) decodeDue() error {
	if len(o.Value) < dueSize {
		return fmt.Errorf("%s: the value section is too short to hold a time: %w", o.Summary, ErrInvalid)
	}
	o.Due, o.Value = binary.BigEndian.Uint64(o.Value), o.Value[dueSize:]
	return nil
}

func (o *Op) validateSummary() error {
	switch {
	case o.Flags&FlagReverse != 0 || !o.ReadsPage():
		return fmt.Errorf("%s: it must be a forward scan: %w", o.Summary, ErrInvalid)
	case o.Summary == OpEstimate && (o.Past != Present || o.Flags != 0):
		return fmt.Errorf("%s: it takes no flags and no version: %w", o.Summary, ErrInvalid)
	case o.Summary == OpEstimate && o.MeetsKeyspaceRoot(): // the row guard could not take the rows of keyspaces out of its runs
		return fmt.Errorf("%s: the keys below %s can only be counted: %w", o.Summary, base.KeyspaceRoot, ErrInvalid)
	}
	return nil
}

// Tally sums up consecutive rows. In the page of a count, it is the value of a Row that has their last key and their highest version.
//
// The row that expires first has a tally of its own, with its expiry, because a transaction checks that row by its key. No tally crosses
// a KeyspaceBorder, so the row guard can hide a tally by its key.
type Tally struct {
	// Rows and Bytes leave out the rows that had expired by Op.Due. Bytes is the size of the user keys and values.
	Rows, Bytes uint64
	// Stored includes those rows, as CheckRange does.
	Stored uint64
}

// Add adds another tally.
func (t *Tally) Add(o Tally) {
	t.Rows += o.Rows
	t.Bytes += o.Bytes
	t.Stored += o.Stored
}

// Encode returns the value of the tally's row.
func (t Tally) Encode() []byte {
	return binary.AppendUvarint(binary.AppendUvarint(binary.AppendUvarint(nil, t.Rows), t.Bytes), t.Stored)
}

// TallyOf decodes a row in the page of a count.
func TallyOf(row *Row) Tally {
	in := Reader{Rest: row.Value}
	return Tally{Rows: in.Uvarint(), Bytes: in.Uvarint(), Stored: in.Uvarint()}
}

// KeyspaceBorder follows ascending routing keys, and finds where those with the form of one keyspace's rows begin and end.
type KeyspaceBorder struct{ within []byte }

// Before reports whether there is a border between the previous key and this one.
func (b *KeyspaceBorder) Before(key []byte) bool {
	wasWithin := b.within != nil
	if wasWithin && bytes.HasPrefix(key, b.within) {
		return false
	}
	b.within = nil
	if belowKeyspaceRoot(key) && base.IsKeyspaceRow(key[1:]) {
		if prefix := base.RowsOfKeyspace(key); len(prefix) < len(key) { // the prefix itself is an ordinary key
			b.within = bytes.Clone(prefix)
		}
	}
	return wasWithin || b.within != nil
}

// Run is the estimate for the keys from Start up to the next run, or up to the end of its page. The row limit of an estimate is the
// number of samples that it may take.
type Run struct {
	Start []byte
	// Bytes is the size of the user keys and values.
	Bytes uint64
	// Doubt is about how many bytes an estimate of this run alone could add, remove or locate more exactly.
	Doubt uint64
}

// Row returns the run as a row of a page.
func (r Run) Row() Row {
	return Row{Key: r.Start, Value: binary.AppendUvarint(binary.AppendUvarint(nil, r.Bytes), r.Doubt)}
}

// RunOf decodes a row in the page of an estimate.
func RunOf(row *Row) Run {
	in := Reader{Rest: row.Value}
	return Run{Start: row.Key, Bytes: in.Uvarint(), Doubt: in.Uvarint()}
}

// MaxSamples is the most samples that one page of an estimate takes.
const MaxSamples = 16
