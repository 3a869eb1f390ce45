package apply

import "github.com/shardd/shardd/internal/wire"

// ChangeKind says what has happened to a row.
type ChangeKind uint8

// Kinds of changes.
const (
	ChangePut ChangeKind = iota + 1
	ChangeDelete
	ChangeDeleteRange
	ChangeExpire
)

// Change is one effect of a Raft log entry. Its bytes are immutable, but may point into the entry and keep the whole entry in
// memory. The changes of one batch have the same version, even if they have the same key. A deletion is reported even if no row
// existed.
type Change struct {
	Kind    ChangeKind
	Key     []byte
	End     []byte // of a range, exclusive
	Value   []byte // of a put
	Version uint64
	Stamp   uint64 // of the shard then: it follows the log, which the Version of a batch over shards does not
	Expiry  uint64 // of the row that was put or has expired; 0: none
}

func (w *write) change() Change {
	c := Change{Kind: ChangeDelete, Key: w.key, Version: w.stamp, Stamp: w.applied, Expiry: w.expiry}
	switch {
	case w.kind == writePut:
		c.Kind, c.Value = ChangePut, w.value
	case w.kind == writeRange:
		c.Kind, c.End = ChangeDeleteRange, w.value
	case w.expiry != 0:
		c.Kind = ChangeExpire
	}
	return c
}

// Removal says that the rows of a span were deleted at a stamp of the shard. A span without an End stands for the key Start.
type Removal struct {
	wire.Span
	Stamp uint64
}

// TakeRemovals returns the removals of the last call of Apply, whose keys point into its entries. Any other row that was
// removed since the last TakeRemovals was removed at or below the stamp floor.
func (m *Machine) TakeRemovals() (removals []Removal, floor uint64) {
	removals, m.removals = m.removals, nil
	return removals, m.removalFloor
}

func (r *run) listRemovals() {
	m := r.m
	if n := len(m.removals); n > 0 { // nobody has taken them
		m.removals, m.removalFloor = nil, max(m.removalFloor, m.removals[n-1].Stamp)
	}
	for i := range r.writes {
		if w := &r.writes[i]; w.kind != writePut {
			m.removals = append(m.removals, Removal{wire.Span{Start: w.key, End: w.value}, w.applied})
		}
	}
}
