package engine

import (
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/pebbleinternals"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/freespace"
)

// The block cache, the memtable and the limit of blob depth grow with the store, so that a small store on a large machine stays
// small. Pebble fixes its sizes when it opens. It is therefore opened with the largest sizes, and the engine uses only a part:
//
//   - The unused part of the block cache is reserved, which takes no memory.
//   - A checkpoint flushes the memtable before it is full. Pebble begins with small memtables, and stops doubling them once they
//     are flushed less than half full. The memtables of a small store thus take up to four times the size at which they are flushed.
//
// That waste matters if the memtable has little room to grow. Pebble then opens a small store with the least sizes, and gets the
// largest ones through pebbleinternals.TryResize once the store has become large.

const (
	// diskPerMemTable is how many times larger than the largest memtable the disk is. A larger memtable is not needed to fill the
	// disk, and its tables would be too large to compact on a disk that is nearly full.
	diskPerMemTable = 1024
	// roomToGrow is the ratio of the largest memtable to the least from which the half-empty memtables of a small store do not matter.
	roomToGrow = 7

	// roomPerMemTable is how many times larger than the memtable the room of a store must be. The write-ahead log, the reserve and the
	// low threshold together take about 30 memtables, and several stores may count on the same free space.
	roomPerMemTable = 256
	// leastFittedMemTable is the size below which fitToDisk does not go.
	leastFittedMemTable = 8 << 20
)

// fitToDisk shrinks the memtable for one process run if the store has little room, which is the free space plus its own files. The
// log, the reserve and the tables shrink with it. A size above the default is the operator's choice, and stays.
func (o Options) fitToDisk() Options {
	full := o.withDefaults()
	if full.MemTableBytes <= leastFittedMemTable || full.MemTableBytes > defaults.MemTableBytes {
		return o
	}
	room := storefs.Room(full.FS, o.Dir, uint64(full.MemTableBytes)*roomPerMemTable)
	if size := max(int64(room/roomPerMemTable)>>20<<20, leastFittedMemTable); size < full.MemTableBytes {
		o.MemTableBytes, o.MaxMemTableBytes = size, size
	}
	return o
}

// memTableSize narrows the range of memtable sizes for one process run. diskBytes is 0 if it is unknown. first is the size with
// which Pebble opens.
func memTableSize(s compactsched.MemTableSize, storeBytes, diskBytes int64) (_ compactsched.MemTableSize, first int64) {
	if diskBytes > 0 {
		s.Most = max(min(s.Most, diskBytes/diskPerMemTable), s.Least)
	}
	if s.Most < roomToGrow*s.Least && s.For(storeBytes) == s.Least && pebbleinternals.Check() == nil {
		return s, s.Least
	}
	return s, s.Most
}

// allowGrowth sizes Pebble's memtables, levels and tables for a memtable of up to most bytes. Pebble counts the values in blob files
// towards these sizes, although compactions move only the keys.
func allowGrowth(po *pebble.Options, most int64) {
	po.MemTableSize = uint64(most)
	po.LBaseMaxBytes = max(po.LBaseMaxBytes, 8*most)
	// Each table that a flush writes has a blob file, which is never merged with others. Each table below L0 refers to nearly all
	// blob files, and those references take memory and space in the manifest. So both kinds of tables are large.
	for i := range po.TargetFileSizes {
		size := most
		if i > 1 { // below the base level
			size *= 2
		}
		po.TargetFileSizes[i] = max(po.TargetFileSizes[i], size)
	}
	// This size does not count values in blob files. A large flush of small rows is cut into parts that are compacted concurrently.
	po.FlushSplitBytes = max(po.FlushSplitBytes, most/16)
}

// sizes keeps the sizes in step with the store. Only one goroutine may call Follow; the other methods are safe for concurrent use.
type sizes struct {
	depth                 *compactsched.BlobDepth
	leastCache, mostCache int64

	memTable     compactsched.MemTableSize // fixed once Pebble opens
	cache        *pebble.Cache
	releaseCache func() // ends the reservation of the unused part

	memTableBytes, cacheBytes atomic.Int64
	pebbleMemTableBytes       atomic.Int64 // Pebble's MemTableSize: memTable.Least or memTable.Most
	storeBytes                atomic.Uint64
	compactionBytes           atomic.Uint64 // the disk space that one compaction may need
}

func newSizes(o Options, depth *compactsched.BlobDepth) *sizes {
	s := &sizes{depth: depth, leastCache: o.CacheBytes, mostCache: o.MaxCacheBytes, releaseCache: func() {}}
	s.memTable = compactsched.MemTableSize{Least: o.MemTableBytes, Most: o.MaxMemTableBytes}
	s.memTableBytes.Store(o.MemTableBytes)
	s.pebbleMemTableBytes.Store(o.MemTableBytes)
	return s
}

// begin sets the sizes, and adapts po to them, before Pebble opens a store of so many bytes. po must have its cache.
func (s *sizes) begin(po *pebble.Options, storeBytes, diskBytes int64) {
	memTable, first := memTableSize(s.memTable, storeBytes, diskBytes)
	s.memTable, s.depth.MemTable, s.cache = memTable, memTable, po.Cache
	s.pebbleMemTableBytes.Store(first)
	if first > memTable.Least {
		allowGrowth(po, first)
	}
	s.resize(storeBytes, 0)
}

// growPebble gives Pebble the largest sizes if the store has outgrown the least. If Pebble is busy, a later call does so.
func (e *Engine) growPebble(m *pebble.Metrics, s *sizes) {
	if s.memTable.For(compactsched.StoreBytes(m)) <= s.pebbleMemTableBytes.Load() || e.space.IsLow() {
		return
	}
	po := e.opts.pebbleOptions()
	allowGrowth(po, s.memTable.Most) // below roomToGrow, FlushSplitBytes stays the same
	resized := pebbleinternals.TryResize(e.db, po)
	if resized {
		s.pebbleMemTableBytes.Store(s.memTable.Most)
		e.backlog.SetBaseLevel(po.LBaseMaxBytes)
	}
}

// Follow adapts the sizes to the store that m describes.
func (s *sizes) Follow(m *pebble.Metrics) {
	s.depth.Follow(m)
	s.followTables(m)
	s.resize(compactsched.StoreBytes(m), int64(m.MemTable.Size+m.MemTable.ZombieSize))
}

func (s *sizes) followTables(m *pebble.Metrics) {
	s.compactionBytes.Store(compactsched.CompactionBytes(m))
	s.storeBytes.Store(uint64(compactsched.StoreBytes(m)))
}

// fitsInMemory reports whether the store is known to take at most twice the largest block cache, which by default is an
// eighth of the memory. A cache of a fixed size does not show how much memory is left.
func (s *sizes) fitsInMemory() bool {
	store := s.storeBytes.Load()
	return s.mostCache > s.leastCache && store > 0 && store/2 <= uint64(s.mostCache)
}

// needs returns the sizes from which the thresholds of free space follow.
func (s *sizes) needs() freespace.Needs {
	return freespace.Needs{Store: s.storeBytes.Load(), MemTable: uint64(s.memTableBytes.Load()), Compaction: s.compactionBytes.Load()}
}

func (s *sizes) resize(storeBytes, inMemTables int64) {
	most := s.pebbleMemTableBytes.Load()
	s.memTableBytes.Store(min(s.memTable.For(storeBytes), most))
	want := max(storeBytes, s.leastCache) // only reads fill the cache
	if most > s.memTable.Least {
		want += inMemTables // Pebble takes the memory of memtables from the cache, and half-empty ones could take all of it
	}
	if want = min(want, s.mostCache); want != s.cacheBytes.Swap(want) {
		s.releaseCache() // first, because two reservations would empty the cache
		s.releaseCache = s.cache.Reserve(int(s.mostCache - want))
	}
}

// MemTableBytes returns the size at which the memtable is flushed now, and the size at which Pebble would flush it by itself.
func (s *sizes) MemTableBytes() (now, most int64) {
	return s.memTableBytes.Load(), s.pebbleMemTableBytes.Load()
}
