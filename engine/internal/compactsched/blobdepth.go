package compactsched

import (
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
)

// MinBlobDepth is the bound of a small store. Each sublevel of L0 counts as one file: at 10 nearly every compaction wrote its
// values anew, the more surely the further compactions were behind.
const MinBlobDepth = 100

// cachePerBlob is about four times what a scan needs of each file of values: its index and one block.
const cachePerBlob = 128 << 10

// BlobDepth says how many overlapping files of values the tables of a compaction may refer to before it writes those values
// anew, in the order of their keys. That makes scans up to twice as fast and drops garbage.
//
// Under writes all over the key space each flush adds one file everywhere, so a fixed bound has the whole store rewritten
// every so many flushes, and the larger the store, the slower its writes. This bound grows with the store instead: values
// are rewritten once for each twice their bytes that are flushed. It ends where a scan could not keep the files open, or their
// blocks cached.
type BlobDepth struct {
	Max      int64 // the limit never exceeds this
	memTable int64
	live     atomic.Int64 // bytes of tables and of the values that they refer to; -1: not known yet
}

// NewBlobDepth returns the limit for a store with these sizes of memtable, file cache and block cache.
func NewBlobDepth(memTableBytes int64, openFiles int, cacheBytes int64) *BlobDepth {
	d := &BlobDepth{memTable: memTableBytes, Max: max(min(int64(openFiles/2), cacheBytes/cachePerBlob), MinBlobDepth)}
	d.live.Store(-1)
	return d
}

// Follow takes the size of the store. The policy cannot ask for it: Pebble calls that under its lock.
func (d *BlobDepth) Follow(m *pebble.Metrics) {
	var live int64
	for i := range m.Levels {
		live += m.Levels[i].AggregateSize()
	}
	d.live.Store(live)
}

func (d *BlobDepth) limit() int {
	live := d.live.Load()
	if live < 0 {
		return int(d.Max) // or a large store would begin to rewrite itself at each start
	}
	return int(min(max(2*live/d.memTable, MinBlobDepth), d.Max))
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
