package engine

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Where garbage is. Deletes and overwrites read nothing, so nobody knows how large the rows were that they have replaced.
// Pebble's estimates are no help either: they leave out overwrites and the values in blob files. So the key space is divided into
// regions, and the keys of each region are scanned twice: all entries, and the live ones. Neither scan reads a blob file.

// region is a part of the key space that is measured and compacted as one.
type region struct {
	keyRangeOf
	// These are estimates from the tables.
	bytes   float64 // on disk, with the values
	entries float64
	newer   float64 // entries that may hide others
	known   float64 // bytes under range tombstones, or cut out of files
}

// suspected is a guess at the bytes of garbage, for the order in which regions are measured.
func (r *region) suspected() float64 { return r.known + r.bytes*r.newer/max(r.entries, 1) }

// regionsOf divides all keys into regions of at least size bytes, the most suspected first. No border cuts a table of the last level.
func regionsOf(inv *inventory, size uint64) []region {
	tables := slices.Clone(inv.tables)
	slices.SortFunc(tables, func(a, b listedTable) int { return bytes.Compare(a.lo, b.lo) })
	borders := [][]byte{{layout.SpaceLocal}, {layout.DataStart}, {layout.DataEnd}}
	var sum uint64
	var reach []byte // of the last level so far
	for i := range tables {
		t := &tables[i]
		if sum >= size && bytes.Compare(t.lo, reach) >= 0 {
			borders, sum = append(borders, t.lo), 0
		}
		if sum += t.bytes + t.valueBytes; t.lastLevel {
			reach = t.hi
		}
	}
	slices.SortFunc(borders, bytes.Compare)
	borders = slices.CompactFunc(borders, bytes.Equal)
	regions := make([]region, len(borders)-1)
	for i := range regions {
		regions[i].keyRangeOf = keyRangeOf{borders[i], borders[i+1]}
	}
	for i := range tables {
		t := &tables[i]
		first := sort.Search(len(regions), func(i int) bool { return bytes.Compare(t.lo, regions[i].hi) < 0 })
		end := sort.Search(len(regions), func(i int) bool { return bytes.Compare(t.hi, regions[i].lo) <= 0 })
		newer := t.entries
		if t.lastLevel {
			newer = t.deletions
		}
		share := 1 / float64(max(end-first, 1))
		for j := first; j < end; j++ {
			r := &regions[j]
			r.bytes += share * float64(t.bytes+t.valueBytes)
			r.entries += share * float64(t.entries)
			r.newer += share * float64(newer)
			r.known += share * float64(t.rangeDeleted+t.cutOut())
		}
	}
	slices.SortStableFunc(regions, func(a, b region) int { return cmp.Compare(b.suspected(), a.suspected()) })
	return regions
}

// cutOut returns how many bytes of its file are not the table's. An excise has cut them out, or they are another table's.
func (t *listedTable) cutOut() uint64 { return t.fileBytes - min(t.bytes, t.fileBytes) }

// wastes reports whether the table keeps more than a share of a file that it does not need. A virtual table with values in blob
// files always does, since a rewrite of those files keeps the values that were cut out of it.
func (t *listedTable) wastes(share float64) bool {
	return t.virtual && (len(t.blobs) > 0 || float64(t.cutOut()) > share*float64(t.bytes))
}

// census is what a range holds, in bytes of keys and values before compression.
type census struct {
	entries    uint64 // live or not
	live, dead uint64
	inline     uint64 // of the live bytes, those that a compaction has to copy
}

// takeCensus scans the keys of a range, those in memtables included.
func takeCensus(ctx context.Context, db *pebble.DB, inv *inventory, r keyRangeOf) (c census, err error) {
	all, err := db.ScanStatistics(ctx, r.lo, r.hi, pebble.ScanStatisticsOptions{})
	if err != nil {
		return c, storeerr.FromPebble(err)
	}
	for _, n := range all.Accumulated.KindsCount {
		c.entries += uint64(n)
	}
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: r.lo, UpperBound: r.hi})
	if err != nil {
		return c, storeerr.FromPebble(err)
	}
	const trailer = 8 // the sequence number and kind, which Pebble counts with each key
	for ok := it.First(); ok; ok = it.Next() {
		key, value := uint64(len(it.Key())+trailer), it.LazyValue()
		c.live += key + uint64(value.Len())
		if c.inline += key; value.Fetcher == nil {
			c.inline += uint64(value.Len())
		}
	}
	// No scan sees an entry that is hidden by another in the same table, where it was kept for a view.
	var inTables uint64
	for i := range inv.tables {
		if t := &inv.tables[i]; r.contains(t.keyRangeOf) {
			inTables += t.rawBytes
		}
	}
	c.dead = max(all.BytesRead, inTables, c.live) - c.live
	return c, errors.Join(storeerr.FromPebble(it.Close()), ctx.Err())
}

// inputsOf returns the tables that a compaction of a range reads, and the keys that it rewrites in the last level. Those may reach
// far beyond the range: Pebble merges a whole table with all that lies below it.
func inputsOf(inv *inventory, r keyRangeOf) (inputs []listedTable, bottom keyRangeOf) {
	asked := keyRangeOf{r.lo, keyAfter(r.hi)} // Pebble includes the end
	bottom = r
	for above, rest := r, inv.tables; len(rest) > 0; {
		n := sort.Search(len(rest), func(i int) bool { return rest[i].level > rest[0].level })
		level, pushed := rest[:n], r // pushed covers the tables that go down from this level
		for grown := true; grown; {
			grown = false
			for i := range level {
				t := &level[i]
				goesDown := t.overlaps(asked) || t.level == 0 && t.overlaps(pushed) // tables of L0 overlap each other
				if goesDown && !t.lastLevel && !pushed.contains(t.keyRangeOf) {
					pushed, grown = pushed.hull(t.keyRangeOf), true
				}
			}
		}
		for i := range level {
			if t := &level[i]; t.overlaps(above) || t.overlaps(pushed) {
				if inputs = append(inputs, *t); t.lastLevel {
					bottom = bottom.hull(t.keyRangeOf)
				}
			}
		}
		// A table that has nothing below it in this level is moved down whole.
		if slices.ContainsFunc(level, func(t listedTable) bool { return t.overlaps(above) }) {
			above = pushed
		} else {
			above = above.hull(pushed)
		}
		rest = rest[n:]
	}
	return inputs, bottom
}

// roomToCompact returns about how many bytes a compaction of some tables writes before it frees any. inline is that of a census
// of the range bottom.
func roomToCompact(inputs []listedTable, bottom keyRangeOf, inline uint64) uint64 {
	var inside, across uint64
	for i := range inputs {
		if t := &inputs[i]; bottom.contains(t.keyRangeOf) {
			inside += t.bytes
		} else {
			across += t.bytes
		}
	}
	return min(inside, inline) + across
}
