// Package lsm shows which tables and blob files a Pebble database consists of, and which keys each of them holds. It also has
// the helpers for key ranges that its callers share. It never writes to the database.
package lsm

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// LastLevel is the number of the level that holds most of the data.
const LastLevel = len(pebble.Metrics{}.Levels) - 1

// Inventory lists the files of one version of the database.
type Inventory struct {
	Tables []Table // ordered by level, from L0 down
	Blobs  []Blob
}

// Table describes an sstable. A virtual table is the part of a file that an excise has left. Several of them may share a file.
type Table struct {
	Range
	ID        uint64
	File      string
	Level     int
	LastLevel bool
	Virtual   bool
	Ingested  bool // it was not compacted since its ingestion; a flush of one key looks the same

	Bytes      uint64                    // size of the table itself
	ValueBytes uint64                    // size of its values in blob files
	FileBytes  uint64                    // size of its file
	HasBlobs   bool                      // it refers to blob files
	BlobDepth  int                       // how many of them overlap, by Pebble's estimate
	References iter.Seq2[uint64, uint64] // the ID of each of those files, and the uncompressed size of its values there

	RawBytes           uint64 // lower bound on the uncompressed size of its entries; 0 if unknown
	Entries, Deletions uint64
	RangeDeleted       uint64 // estimate of the bytes that its range tombstones cover
}

// Blob describes a blob file. Tables refer to the file by its ID. A rewrite keeps the ID and gives the file a new name.
type Blob struct {
	ID         uint64
	File       string
	bytes      uint64
	Values     uint64                   // uncompressed size of all values
	referenced func() map[uint64]uint64 // by ID, the uncompressed size of the values that tables refer to
}

// Take lists the current files. Pebble may delete any of them at once. A large store has tens of thousands, so work that is repeated for
// each range or each job must use one of the narrower functions below.
func Take(db *pebble.DB) (*Inventory, error) { return take(db, selection{blobs: true}) }

// TakeOnly lists only the tables with the given IDs, and no blob files.
func TakeOnly(db *pebble.DB, ids map[uint64]bool) (*Inventory, error) {
	return take(db, selection{ids: ids})
}

// TakeWithin lists only the tables that overlap a range, and no blob files.
func TakeWithin(db *pebble.DB, keys Range) (*Inventory, error) {
	return take(db, selection{keys: keys})
}

// TakeLevel is TakeWithin for one level.
func TakeLevel(db *pebble.DB, level int, keys Range) (*Inventory, error) {
	return take(db, selection{keys: keys, level: &level})
}

// PinWithin is TakeWithin, and keeps Pebble from deleting the tables until release is called. Use it before opening the files, because a
// missing table counts as damage.
func PinWithin(db *pebble.DB, keys Range) (inv *Inventory, release func(), err error) {
	return pin(db, selection{keys: keys})
}

// selection says which files to list. The zero value selects all tables.
type selection struct {
	ids   map[uint64]bool
	keys  Range
	level *int
	blobs bool
}

func take(db *pebble.DB, only selection) (*Inventory, error) {
	inv, release, err := pin(db, only)
	if err == nil {
		release()
	}
	return inv, err
}

func pin(db *pebble.DB, only selection) (inv *Inventory, release func(), err error) {
	// Only the version maps the IDs of blob files to their names. An iterator pins the version that is current both before and
	// after the iterator is opened.
	version := db.DebugCurrentVersion()
	for {
		it, err := db.NewIter(nil)
		if err != nil {
			return nil, nil, err
		}
		release = func() { _ = it.Close() } // it has read nothing
		now := db.DebugCurrentVersion()
		if now == version {
			break
		}
		version = now
		release()
	}
	// A large store has millions of references from tables to blob files, and few callers need them. They are read on demand from
	// the tables, which never change. Pebble empties the version itself once it is released.
	inv = &Inventory{}
	referenced := sync.OnceValue(func() map[uint64]uint64 {
		sizes := make(map[uint64]uint64)
		for i := range inv.Tables {
			for id, size := range inv.Tables[i].References {
				sizes[id] += size
			}
		}
		return sizes
	})
	for level := range version.Levels {
		if only.level != nil && level != *only.level {
			continue
		}
		tables, narrow := version.Levels[level].All(), only.keys.Hi != nil
		bounds := (&pebble.KeyRange{Start: only.keys.Lo, End: only.keys.Hi}).UserKeyBounds()
		if narrow && level > 0 { // in L0, Overlaps would add the tables that overlap the result
			tables = version.Overlaps(level, bounds).All()
		}
		for t := range tables {
			if only.ids != nil && !only.ids[uint64(t.TableNum)] || narrow && !t.Overlaps(bytes.Compare, &bounds) {
				continue
			}
			table := Table{
				Range: Range{bytes.Clone(t.Smallest().UserKey), bytes.Clone(t.Largest().UserKey)},
				ID:    uint64(t.TableNum), File: fmt.Sprintf("%s.sst", t.TableBacking.DiskFileNum),
				Level: level, LastLevel: level == LastLevel, Virtual: t.Virtual,
				Ingested: t.SmallestSeqNum == t.LargestSeqNum && t.LargestSeqNum != 0 && len(t.BlobReferences) == 0,
				Bytes:    t.Size, ValueBytes: t.EstimatedReferenceSize(), FileBytes: t.TableBacking.Size,
				Entries: t.Size/32 + 1, // a guess, until Pebble has loaded the statistics
			}
			if !t.Largest().IsExclusiveSentinel() { // the end of a range tombstone is exclusive already
				table.Hi = append(table.Hi, 0)
			}
			var values uint64
			for _, ref := range t.BlobReferences {
				values += ref.ValueSize
			}
			table.HasBlobs = len(t.BlobReferences) > 0
			table.BlobDepth = int(t.BlobReferenceDepth)
			table.References = func(yield func(id, size uint64) bool) {
				for _, ref := range t.BlobReferences {
					if !yield(uint64(ref.FileID), ref.ValueSize) {
						return
					}
				}
			}
			if t.StatsValid() {
				table.Entries, table.Deletions = t.Stats.NumEntries, t.Stats.NumDeletions
				table.RangeDeleted = t.Stats.RangeDeletionsBytesEstimate
				if !t.Virtual { // the figures of a virtual table are estimates
					table.RawBytes = t.Stats.RawKeySize + max(t.Stats.RawValueSize, values)
				}
			}
			inv.Tables = append(inv.Tables, table)
		}
	}
	if !only.blobs {
		return inv, release, nil
	}
	for b := range version.BlobFiles.All() {
		id, p := uint64(b.FileID), b.Physical
		inv.Blobs = append(inv.Blobs, Blob{
			ID: id, File: fmt.Sprintf("%s.blob", p.FileNum),
			bytes: p.Size, Values: p.ValueSize, referenced: referenced,
		})
	}
	return inv, release, nil
}

// Blob returns the blob file with the given name, or nil.
func (inv *Inventory) Blob(name string) *Blob {
	if i := slices.IndexFunc(inv.Blobs, func(b Blob) bool { return b.File == name }); i >= 0 {
		return &inv.Blobs[i]
	}
	return nil
}

// RangesOf returns the ranges of the tables that lie in the named file or have values in it. There are none if the file is not
// in use.
func (inv *Inventory) RangesOf(name string) (ranges []Range) {
	var blob map[uint64]bool
	if b := inv.Blob(name); b != nil {
		blob = map[uint64]bool{b.ID: true}
	}
	for i := range inv.Tables {
		if t := &inv.Tables[i]; t.File == name || blob != nil && t.RefersToAny(blob) {
			ranges = append(ranges, t.Range)
		}
	}
	return ranges
}

// RangesReferringTo returns ascending, disjoint ranges that cover all tables with values in one of the blob files.
func (inv *Inventory) RangesReferringTo(blobs []Blob) (out []Range) {
	ids := IDsOf(blobs)
	tables := slices.DeleteFunc(slices.Clone(inv.Tables), func(t Table) bool { return !t.RefersToAny(ids) })
	slices.SortFunc(tables, func(a, b Table) int { return bytes.Compare(a.Lo, b.Lo) })
	for i := range tables {
		if n, r := len(out), tables[i].Range; n > 0 && out[n-1].Overlaps(r) {
			out[n-1] = out[n-1].Hull(r)
		} else {
			out = append(out, r)
		}
	}
	return out
}

// Files returns the sizes of all files by name.
func (inv *Inventory) Files() map[string]uint64 {
	sizes := make(map[string]uint64)
	for i := range inv.Tables {
		sizes[inv.Tables[i].File] = inv.Tables[i].FileBytes
	}
	for _, b := range inv.Blobs {
		sizes[b.File] = b.bytes
	}
	return sizes
}

// LiveShare returns the fraction of the file that tables refer to.
func (b *Blob) LiveShare() float64 {
	return float64(min(b.referenced()[b.ID], b.Values)) / float64(max(b.Values, 1))
}

// LiveBytes estimates the size of the file after a rewrite.
func (b *Blob) LiveBytes() uint64 { return uint64(float64(b.bytes) * b.LiveShare()) }

// IDsOf returns the set of the IDs of some blob files.
func IDsOf(blobs []Blob) map[uint64]bool {
	ids := make(map[uint64]bool, len(blobs))
	for i := range blobs {
		ids[blobs[i].ID] = true
	}
	return ids
}

// RefersToAny reports whether the table has values in a blob file with one of the IDs.
func (t *Table) RefersToAny(ids map[uint64]bool) bool {
	if !t.HasBlobs {
		return false
	}
	for id := range t.References {
		if ids[id] {
			return true
		}
	}
	return false
}

// Range is the keys in [Lo, Hi).
type Range struct{ Lo, Hi []byte }

// KeyAfter returns the smallest key above key, in new memory.
func KeyAfter(key []byte) []byte { return append(bytes.Clone(key), 0) }

// Overlaps reports whether the ranges share a key.
func (r Range) Overlaps(o Range) bool {
	return bytes.Compare(r.Lo, o.Hi) < 0 && bytes.Compare(o.Lo, r.Hi) < 0
}

// Contains reports whether all of o lies in r.
func (r Range) Contains(o Range) bool {
	return bytes.Compare(r.Lo, o.Lo) <= 0 && bytes.Compare(o.Hi, r.Hi) <= 0
}

// Straddles reports whether r has keys both inside and outside o.
func (r Range) Straddles(o Range) bool { return r.Overlaps(o) && !o.Contains(r) }

// Hull returns the smallest range that contains both. r may be the zero value.
func (r Range) Hull(o Range) Range {
	if r.Hi == nil || bytes.Compare(o.Lo, r.Lo) < 0 {
		r.Lo = o.Lo
	}
	if bytes.Compare(o.Hi, r.Hi) > 0 {
		r.Hi = o.Hi
	}
	return r
}

// Iterate calls use with an unpositioned iterator over [lo, hi), and closes the iterator. It returns the error of use, or else
// the error of the iterator. An error that was caused by damage matches ErrCorrupt.
func Iterate(r pebble.Reader, lo, hi []byte, use func(*pebble.Iterator) error) error {
	it, err := r.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err == nil {
		err = cmp.Or(use(it), it.Close())
	}
	return storeerr.FromPebble(err)
}

// FirstKey returns a copy of the first key in [lo, hi), or nil if the range is empty.
func FirstKey(r pebble.Reader, lo, hi []byte) (key []byte, err error) {
	err = Iterate(r, lo, hi, func(it *pebble.Iterator) error {
		if it.First() {
			key = bytes.Clone(it.Key())
		}
		return nil
	})
	return key, err
}

// ApproxBytes estimates the disk space of [lo, hi) from Pebble's metadata. It includes blob files, but not memtables.
func ApproxBytes(db *pebble.DB, lo, hi []byte) uint64 {
	n, _ := db.EstimateDiskUsage(lo, hi) // 0 if the bounds are inverted
	return n
}
