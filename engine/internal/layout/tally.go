package layout

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// A tally is a store's write counter. It grows while the store accepts Raft entries or votes, and the other stores remember it. A
// directory whose counter is behind what a peer remembers is an old copy that has forgotten acknowledgements. The old copy's
// counter may have grown too, so the record also lists, by random id, the process runs in which the counter grew.
//
//	tally  u8 version | u64 count | u16 lives | lives times: u64 id, u64 count before it | u32 crc      (the store is in the key)
//
// The first release treats this key as corruption, so it is written only once the cluster version allows it.

// Tally is a store's write counter, as far as the holder of the record knows it.
type Tally struct {
	Store base.StoreID
	Count uint64
	// Lives lists the latest process runs in which the counter grew, oldest first. For another store it has only the latest run.
	Lives []Life
}

// Life is one process run of a store, during which the write counter grew starting at From.
type Life struct{ ID, From uint64 }

const (
	tallyFixed = 1 + 8 + 2 + CRCLen
	lifeLen    = 8 + 8
	MaxLives   = 64
)

// Has reports whether a store's own counter t includes everything that a peer remembers of it. Counts from before the oldest
// listed run cannot be checked, and pass.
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
		return Tally{}, fmt.Errorf("%s of %s: %d bytes for %d process runs: %w", what, store, len(b), n, storeerr.ErrCorrupt)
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
