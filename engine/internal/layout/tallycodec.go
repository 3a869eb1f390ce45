package layout

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// Tallies. A store's tally grows while it promises things: accepts log entries, or votes. It is told to the other stores,
// which keep it, so that a directory that lacks what they remember is known for what it is: an old copy, which has
// forgotten promises. A number alone would not do, since the copy may have grown as well: so the tally names the lives of
// the store in which it grew, each by a random id. One record for each store, its own among them:
//
//	tally  u8 version | u64 count | u16 lives | lives times: u64 id, u64 count before it | u32 crc      (the store is in the key)
//
// Members of the first release take the key for damage: it is written only where the Gate allows it.

// Tally is how much a store has promised, as far as the holder of the record knows.
type Tally struct {
	Store base.StoreID
	Count uint64
	// Lives are the last lives in which it grew, the newest last; of another store only the one in which it came to Count.
	Lives []Life
}

// Life is a run of a store's process in which its tally grew, from a count on.
type Life struct{ ID, From uint64 }

const (
	tallyFixed = 1 + 8 + 2 + CRCLen
	lifeLen    = 8 + 8
	MaxLives   = 64
)

// Has reports whether a store whose own tally is t knows of everything that another one remembers of it. What was before
// the lives that it still lists nobody can tell.
func (t *Tally) Has(remembered *Tally) bool {
	if remembered.Count == 0 || len(remembered.Lives) == 0 {
		return true
	}
	id := remembered.Lives[len(remembered.Lives)-1].ID
	i := slices.IndexFunc(t.Lives, func(l Life) bool { return l.ID == id })
	switch {
	case i < 0:
		return len(t.Lives) >= MaxLives && remembered.Count <= t.Lives[0].From
	case i+1 < len(t.Lives):
		return remembered.Count <= t.Lives[i+1].From
	}
	return remembered.Count <= t.Count
}

func AppendTally(b []byte, t *Tally) []byte {
	start := len(b)
	b = binary.BigEndian.AppendUint64(append(b, V1), t.Count)
	b = binary.BigEndian.AppendUint16(b, uint16(len(t.Lives)))
	for _, l := range t.Lives {
		b = binary.BigEndian.AppendUint64(b, l.ID)
		b = binary.BigEndian.AppendUint64(b, l.From)
	}
	return append(b[:start], SealCRC(b[start:])...)
}

func DecodeTally(store base.StoreID, b []byte) (Tally, error) {
	const what = "tally"
	body, err := OpenCRC(what, b)
	if err != nil {
		return Tally{}, err
	}
	if err := Check(what, body, tallyFixed-CRCLen, false); err != nil {
		return Tally{}, err
	}
	t := Tally{Store: store, Count: U64At(body, 1)}
	n := int(binary.BigEndian.Uint16(body[9:]))
	if len(body) != tallyFixed-CRCLen+n*lifeLen {
		return Tally{}, fmt.Errorf("%s of %s: %d bytes for %d lives: %w", what, store, len(b), n, storeerr.ErrCorrupt)
	}
	for i := range n {
		at := tallyFixed - CRCLen + i*lifeLen
		t.Lives = append(t.Lives, Life{U64At(body, at), U64At(body, at+8)})
	}
	return t, nil
}

// TallyOf returns what is on record for a store; its Count is 0 if nothing is. Lives must not be changed.
func (id *Ident) TallyOf(s base.StoreID) Tally {
	if i, ok := FindTally(id.Tallies, s); ok {
		return id.Tallies[i]
	}
	return Tally{Store: s}
}

func FindTally(all []Tally, s base.StoreID) (int, bool) {
	return slices.BinarySearchFunc(all, s, func(t Tally, s base.StoreID) int { return cmp.Compare(t.Store, s) })
}
