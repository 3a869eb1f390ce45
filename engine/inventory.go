package engine

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
)

// inventory lists Pebble's files at one moment. It keeps none of them from being deleted.
type inventory struct {
	tables []listedTable // by level, from L0 down
	blobs  []listedBlob
}

// listedTable is a table. A virtual one is what an excise has left of a file, which it may share with other tables.
type listedTable struct {
	keyRangeOf
	id        uint64
	file      string
	level     int
	lastLevel bool
	virtual   bool

	bytes      uint64   // of the table itself
	valueBytes uint64   // that it refers to in blob files
	fileBytes  uint64   // of its file
	blobs      []uint64 // the ids of those blob files

	rawBytes           uint64 // at least what its entries take before compression; 0 if unknown
	entries, deletions uint64
	rangeDeleted       uint64 // about how many bytes its range tombstones cover
}

// listedBlob is a blob file. Tables refer to it by its id. A rewrite keeps the id and gives the file a new name.
type listedBlob struct {
	id         uint64
	file       string
	bytes      uint64
	values     uint64 // bytes before compression
	referenced uint64 // those of them that tables refer to
}

// takeInventory reads Pebble's current version, since no other call maps the ids of blob files to their names.
func takeInventory(db *pebble.DB) (*inventory, error) {
	version := db.DebugCurrentVersion()
	for {
		// An iterator keeps its version from being taken apart. That is the version which is current before and after.
		it, err := db.NewIter(nil)
		if err != nil {
			return nil, err
		}
		if now := db.DebugCurrentVersion(); now != version {
			version = now
			_ = it.Close() // it has read nothing
			continue
		}
		defer it.Close()
		break
	}
	inv, referenced := &inventory{}, make(map[uint64]uint64)
	for level := range version.Levels {
		for t := range version.Levels[level].All() {
			info := pebble.SSTableInfo{TableInfo: t.TableInfo()}
			table := listedTable{
				keyRangeOf: keyRangeOf{bytes.Clone(info.Smallest.UserKey), endOf(&info)},
				id:         uint64(t.TableNum), file: fmt.Sprintf("%s.sst", t.TableBacking.DiskFileNum),
				level: level, lastLevel: level == len(version.Levels)-1, virtual: t.Virtual,
				bytes: t.Size, valueBytes: t.EstimatedReferenceSize(), fileBytes: t.TableBacking.Size,
				entries: t.Size/32 + 1, // a guess, until Pebble has loaded the statistics
			}
			var values uint64
			for _, ref := range t.BlobReferences {
				table.blobs = append(table.blobs, uint64(ref.FileID))
				referenced[uint64(ref.FileID)] += ref.ValueSize
				values += ref.ValueSize
			}
			if t.StatsValid() {
				table.entries, table.deletions = t.Stats.NumEntries, t.Stats.NumDeletions
				table.rangeDeleted = t.Stats.RangeDeletionsBytesEstimate
				if !t.Virtual { // the figures of a virtual table are estimates
					table.rawBytes = t.Stats.RawKeySize + max(t.Stats.RawValueSize, values)
				}
			}
			inv.tables = append(inv.tables, table)
		}
	}
	for b := range version.BlobFiles.All() {
		id, p := uint64(b.FileID), b.Physical
		inv.blobs = append(inv.blobs, listedBlob{
			id: id, file: fmt.Sprintf("%s.blob", p.FileNum), bytes: p.Size, values: p.ValueSize, referenced: min(referenced[id], p.ValueSize),
		})
	}
	return inv, nil
}

// blob returns the blob file of a name, or nil.
func (inv *inventory) blob(name string) *listedBlob {
	if i := slices.IndexFunc(inv.blobs, func(b listedBlob) bool { return b.file == name }); i >= 0 {
		return &inv.blobs[i]
	}
	return nil
}

// rangesOf returns the ranges of the tables that lie in a file or have values there. A file without any is not in use.
func (inv *inventory) rangesOf(name string) (ranges []keyRangeOf) {
	blob := inv.blob(name)
	for i := range inv.tables {
		if t := &inv.tables[i]; t.file == name || blob != nil && slices.Contains(t.blobs, blob.id) {
			ranges = append(ranges, t.keyRangeOf)
		}
	}
	return ranges
}

// files returns the sizes of all files by name.
func (inv *inventory) files() map[string]uint64 {
	sizes := make(map[string]uint64)
	for i := range inv.tables {
		sizes[inv.tables[i].file] = inv.tables[i].fileBytes
	}
	for _, b := range inv.blobs {
		sizes[b.file] = b.bytes
	}
	return sizes
}

// liveShare is the part of the file that tables refer to.
func (b *listedBlob) liveShare() float64 { return float64(b.referenced) / float64(max(b.values, 1)) }

// liveBytes is about how large the file would be after a rewrite.
func (b *listedBlob) liveBytes() uint64 { return uint64(float64(b.bytes) * b.liveShare()) }

// refersToAny reports whether the table has values in one of the blob files.
func (t *listedTable) refersToAny(blobs []listedBlob) bool {
	return slices.ContainsFunc(blobs, func(b listedBlob) bool { return slices.Contains(t.blobs, b.id) })
}

func (r keyRangeOf) overlaps(o keyRangeOf) bool {
	return bytes.Compare(r.lo, o.hi) < 0 && bytes.Compare(o.lo, r.hi) < 0
}

func (r keyRangeOf) contains(o keyRangeOf) bool {
	return bytes.Compare(r.lo, o.lo) <= 0 && bytes.Compare(o.hi, r.hi) <= 0
}

// hull returns the smallest range that contains both. r may be the zero value.
func (r keyRangeOf) hull(o keyRangeOf) keyRangeOf {
	if r.hi == nil || bytes.Compare(o.lo, r.lo) < 0 {
		r.lo = o.lo
	}
	if bytes.Compare(o.hi, r.hi) > 0 {
		r.hi = o.hi
	}
	return r
}

// disjoint sorts ranges and joins those that overlap.
func disjoint(ranges []keyRangeOf) (out []keyRangeOf) {
	slices.SortFunc(ranges, func(a, b keyRangeOf) int { return bytes.Compare(a.lo, b.lo) })
	for _, r := range ranges {
		if n := len(out); n > 0 && out[n-1].overlaps(r) {
			out[n-1] = out[n-1].hull(r)
		} else {
			out = append(out, r)
		}
	}
	return out
}
