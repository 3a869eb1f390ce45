package reclaim

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
)

// Deletes and overwrites do not read the old row, so the store does not know how much garbage they make. Pebble's estimates do
// not help, because they leave out overwrites and the values in blob files. So the key space is divided into regions, and the keys
// of each region are scanned twice: once for all entries, and once for the live entries. Neither scan reads a blob file.

// region is a part of the key space that is measured and compacted as one.
type region struct {
	lsm.Range
	// These are estimates from the tables.
	bytes   float64 // on disk, with the values
	entries float64
	newer   float64 // entries that may hide others
	known   float64 // bytes under range tombstones, or cut out of files

	smallFiles float64 // see smallfiles.go
}

// suspected estimates the bytes of garbage. It decides the order in which regions are measured.
func (r *region) suspected() float64 { return r.known + r.bytes*r.newer/max(r.entries, 1) }

// regionsOf divides all keys into regions of at least size bytes, with the most suspected region first. No boundary cuts a table
// of the last level. smallFiles counts those of one table, and may be nil.
func regionsOf(inv *lsm.Inventory, size uint64, smallFiles func(*lsm.Table) float64) []region {
	tables := slices.Clone(inv.Tables)
	slices.SortFunc(tables, func(a, b lsm.Table) int { return bytes.Compare(a.Lo, b.Lo) })
	bounds := [][]byte{{layout.SpaceLocal}, {layout.DataStart}, {layout.DataEnd}}
	var sum uint64
	var reach []byte // the end of the last level's tables so far
	for i := range tables {
		t := &tables[i]
		if sum >= size && bytes.Compare(t.Lo, reach) >= 0 {
			bounds, sum = append(bounds, t.Lo), 0
		}
		if sum += t.Bytes + t.ValueBytes; t.LastLevel {
			reach = t.Hi
		}
	}
	slices.SortFunc(bounds, bytes.Compare)
	bounds = slices.CompactFunc(bounds, bytes.Equal)
	regions := make([]region, len(bounds)-1)
	for i := range regions {
		regions[i].Range = lsm.Range{Lo: bounds[i], Hi: bounds[i+1]}
	}
	for i := range tables {
		t := &tables[i]
		first := sort.Search(len(regions), func(i int) bool { return bytes.Compare(t.Lo, regions[i].Hi) < 0 })
		end := sort.Search(len(regions), func(i int) bool { return bytes.Compare(t.Hi, regions[i].Lo) <= 0 })
		newer := t.Entries
		if t.LastLevel {
			newer = t.Deletions
		}
		var small float64
		if smallFiles != nil {
			small = smallFiles(t)
		}
		share := 1 / float64(max(end-first, 1))
		for j := first; j < end; j++ {
			r := &regions[j]
			r.bytes += share * float64(t.Bytes+t.ValueBytes)
			r.entries += share * float64(t.Entries)
			r.newer += share * float64(newer)
			r.known += share * float64(t.RangeDeleted+cutOut(t))
			r.smallFiles += share * small
		}
	}
	slices.SortStableFunc(regions, func(a, b region) int { return cmp.Compare(b.suspected(), a.suspected()) })
	return regions
}

// cutOut returns how many bytes of the table's file were removed by an excise or belong to another table.
func cutOut(t *lsm.Table) uint64 { return t.FileBytes - min(t.Bytes, t.FileBytes) }

// wastesFile reports whether the unneeded part of the table's file exceeds the given fraction of the table. A virtual table with
// values in blob files always counts as wasteful, because a rewrite of those files keeps the values that were excised.
func wastesFile(t *lsm.Table, share float64) bool {
	return t.Virtual && (t.HasBlobs || float64(cutOut(t)) > share*float64(t.Bytes))
}

// census is the content of a range, in uncompressed bytes of keys and values.
type census struct {
	entries      uint64 // live or not
	live, dead   uint64
	inline       uint64 // of the live bytes, those that a compaction has to copy
	deletesRange bool
}

// censusStep is the number of rows after which a census may pause. They take about a millisecond.
const censusStep = 2048

// fewTables is the most tables with which a census uses Pebble's scan of all entries. Each such scan looks for range tombstones
// beyond its bounds, and so opens nearly every table of the store. With more tables, the census counts the entries that the scan of the
// live ones passes over. That scan skips what range tombstones cover. But a large store has most of that in tables that lie within one
// region, whose sizes are known.
const fewTables = 256

// takeCensus scans the keys of a range, those in memtables included.
func (p *pass) takeCensus(ctx context.Context, r lsm.Range) (c census, err error) {
	var scanned uint64
	manyTables := p.DB.Metrics().Total().TablesCount > fewTables
	for rest := r; bytes.Compare(rest.Lo, rest.Hi) < 0 && ctx.Err() == nil; {
		began := p.State.Now()
		end, all, err := c.addLiveRows(p.DB, rest)
		if err == nil && !manyTables {
			all, err = scanAllEntries(ctx, p.DB, lsm.Range{Lo: rest.Lo, Hi: end})
		}
		if err != nil {
			return c, storeerr.FromPebble(err)
		}
		c.entries += all.entries
		c.deletesRange = c.deletesRange || all.deletesRange
		scanned += all.bytes
		rest.Lo = end
		if p.yields {
			ctxutil.Sleep(ctx, min(p.Governor.Pause(governor.Reclaim, p.State.Now()-began), Tick))
		}
	}
	// A table may hold an old entry beside the new entry, because a view needed it. No scan sees the old entry.
	inv, err := lsm.TakeWithin(p.DB, r)
	if err != nil {
		return c, err
	}
	var inTables uint64
	for i := range inv.Tables {
		t := &inv.Tables[i]
		if r.Contains(t.Range) {
			inTables += t.RawBytes
		}
		c.deletesRange = c.deletesRange || manyTables && t.RangeDeleted > 0
	}
	c.dead = max(scanned, inTables, c.live) - c.live
	return c, ctx.Err()
}

// entryCount describes the entries of a range, live or not.
type entryCount struct {
	entries, bytes uint64
	deletesRange   bool
}

func scanAllEntries(ctx context.Context, db *pebble.DB, r lsm.Range) (entryCount, error) {
	stats, err := db.ScanStatistics(ctx, r.Lo, r.Hi, pebble.ScanStatisticsOptions{})
	all := entryCount{bytes: stats.BytesRead, deletesRange: stats.Accumulated.KindsCount[pebble.InternalKeyKindRangeDelete] > 0}
	for _, n := range stats.Accumulated.KindsCount {
		all.entries += uint64(n)
	}
	return all, err
}

// addLiveRows counts the first censusStep rows of a range. It returns where the others begin, and the entries that it has passed.
func (c *census) addLiveRows(db *pebble.DB, r lsm.Range) (end []byte, passed entryCount, err error) {
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: r.Lo, UpperBound: r.Hi})
	if err != nil {
		return nil, passed, err
	}
	const trailer = 8 // the sequence number and kind, which Pebble counts with each key
	var rows, handles uint64
	for ok := it.First(); ok && rows < censusStep; ok = it.Next() {
		key, value := uint64(len(it.Key())+trailer), it.LazyValue()
		rows++
		c.live += key + uint64(value.Len())
		c.inline += key
		if value.Fetcher == nil {
			c.inline += uint64(value.Len())
		} else {
			handles += uint64(len(value.ValueOrHandle))
		}
	}
	end = r.Hi
	if it.Valid() {
		end = bytes.Clone(it.Key())
	}
	s := it.Stats().InternalStats // its ValueBytes include the handles of values in blob files
	passed = entryCount{entries: s.PointCount, deletesRange: s.PointsCoveredByRangeTombstones > 0}
	passed.bytes = s.KeyBytes + trailer*s.PointCount + s.ValueBytes + s.SeparatedPointValue.ValueBytes - handles
	return end, passed, it.Close()
}

// inputsOf returns the tables that a compaction of r reads, and the keys that it rewrites in the last level. Those keys may reach
// far beyond r, because Pebble merges a whole table with everything below it.
func inputsOf(db *pebble.DB, r lsm.Range) (inputs []lsm.Table, bottom lsm.Range, err error) {
	return inputsAmong(func(level int, keys lsm.Range) (*lsm.Inventory, error) { return lsm.TakeLevel(db, level, keys) }, r)
}

// inputsAmong is inputsOf. list returns at least the tables of a level that overlap some keys.
func inputsAmong(list func(level int, keys lsm.Range) (*lsm.Inventory, error), r lsm.Range) (inputs []lsm.Table, bottom lsm.Range, _ error) {
	asked := lsm.Range{Lo: r.Lo, Hi: lsm.KeyAfter(r.Hi)} // Pebble includes the end
	bottom = r
	above := r
	for number := range lsm.LastLevel + 1 {
		keys := asked.Hull(above)
		if number == 0 {
			keys = lsm.Range{Lo: []byte{layout.SpaceLocal}, Hi: []byte{layout.DataEnd}}
		}
		inv, err := list(number, keys)
		if err != nil {
			return nil, bottom, err
		}
		level, pushed := inv.Tables, r // pushed covers the tables that go down from this level
		for grown := true; grown; {
			grown = false
			for i := range level {
				t := &level[i]
				goesDown := t.Overlaps(asked) || t.Level == 0 && t.Overlaps(pushed) // tables of L0 overlap each other
				if goesDown && !t.LastLevel && !pushed.Contains(t.Range) {
					pushed, grown = pushed.Hull(t.Range), true
				}
			}
		}
		for i := range level {
			if t := &level[i]; t.Overlaps(above) || t.Overlaps(pushed) {
				if inputs = append(inputs, *t); t.LastLevel {
					bottom = bottom.Hull(t.Range)
				}
			}
		}
		// A table that has nothing below it in this level is moved down whole.
		if slices.ContainsFunc(level, func(t lsm.Table) bool { return t.Overlaps(above) }) {
			above = pushed
		} else {
			above = above.Hull(pushed)
		}
	}
	return inputs, bottom, nil
}

// spaceToCompact estimates how many bytes a compaction of the inputs writes before it frees any. inline comes from the census of
// the range bottom.
func spaceToCompact(inputs []lsm.Table, bottom lsm.Range, inline uint64) uint64 {
	var inside, across uint64
	for i := range inputs {
		if t := &inputs[i]; bottom.Contains(t.Range) {
			inside += t.Bytes
		} else {
			across += t.Bytes
		}
	}
	return min(inside, inline) + across
}
