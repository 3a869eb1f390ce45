package compactsched

import (
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
)

// MinBlobDepth is the limit for a small store. Each sublevel of L0 counts as one file. With a limit of 10, nearly every
// compaction rewrote its values, especially when compactions were already behind.
const MinBlobDepth = 100

// maxBlobDepth bounds the limit on any machine. For each row, a compaction searches a list of this length, and each table keeps such
// a list in memory and in the manifest.
const maxBlobDepth = 4096

// cachePerBlob is about four times what a scan needs of each blob file: its index and one block.
const cachePerBlob = 128 << 10

// BlobDepth limits how many overlapping blob files the input of a compaction may refer to. Above the limit, the compaction
// rewrites the values in key order, which drops garbage and makes scans up to twice as fast.
//
// With writes all over the key space, each flush adds one overlapping file everywhere. A fixed limit would rewrite the whole
// store at a fixed rate, so writes would slow down as the store grows. This limit grows with the store instead: it is
// twice the number of flushes that it takes to load the store. It is capped where a scan could no longer keep the files open and
// cached. A store stays below the cap because its memtable grows.
type BlobDepth struct {
	Max      int64 // the limit never exceeds this
	MemTable MemTableSize
	live     atomic.Int64 // bytes of tables and of the values that they refer to; -1: not known yet
}

// NewBlobDepth returns the limit for a store with these sizes of memtable, file cache and block cache.
func NewBlobDepth(memTableBytes int64, openFiles int, cacheBytes int64) *BlobDepth {
	d := &BlobDepth{
		MemTable: MemTableSize{Least: memTableBytes, Most: memTableBytes},
		Max:      max(min(int64(openFiles/2), cacheBytes/cachePerBlob, maxBlobDepth), MinBlobDepth),
	}
	d.live.Store(-1)
	return d
}

// Follow records the size of the store. The policy cannot read the size itself, because Pebble calls the policy under its lock.
func (d *BlobDepth) Follow(m *pebble.Metrics) { d.live.Store(StoreBytes(m)) }

// StoreBytes returns the size of the tables and of the values that they refer to.
func StoreBytes(m *pebble.Metrics) (n int64) {
	var values uint64
	for i := range m.Levels {
		n += m.Levels[i].TablesSize
		values += m.Levels[i].EstimatedReferencesSize
	}
	// After a start, Pebble's levels count no values until the first flush or compaction.
	if b := &m.BlobFiles; values == 0 && b.ValueSize > 0 {
		values = uint64(float64(b.LiveSize) * float64(b.ReferencedValueSize) / float64(b.ValueSize))
	}
	return n + int64(values)
}

func (d *BlobDepth) limit() int {
	live := d.live.Load()
	if live < 0 {
		return int(d.Max) // or a large store would begin to rewrite itself at each start
	}
	return int(min(max(2*d.MemTable.flushes(live), MinBlobDepth), d.Max))
}

// Govern has Pebble ask for the limit before each compaction.
func (d *BlobDepth) Govern(po *pebble.Options) {
	fixed := po.Experimental.ValueSeparationPolicy()
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		p := fixed
		p.MaxBlobReferenceDepth = d.limit()
		return p
	}
}
