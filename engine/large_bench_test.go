package engine

import (
	"encoding/binary"
	"math"
	"math/rand/v2"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/internal/base"
)

// largeScale is by how much BenchmarkLargeStore shrinks a store of ten million rows: its rows, memtables, tables, levels and
// cache. The tree has the same shape then, and as many files.
const largeScale = 16

// BenchmarkLargeStore loads rows in random order, runs YCSB A on them, and reads them, with the options of Pebble as they are
// and with one choice changed at a time. It reports CPU time, compactions included, and the bytes that compactions
// wrote for each byte put. Run it with -benchtime 1x.
func BenchmarkLargeStore(b *testing.B) {
	depth := func(n int) func(*pebble.Options) {
		return func(po *pebble.Options) {
			p := po.Experimental.ValueSeparationPolicy()
			p.MaxBlobReferenceDepth = n
			po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy { return p }
		}
	}
	blocks := func(n int) func(*pebble.Options) {
		return func(po *pebble.Options) {
			for i := range po.Levels {
				po.Levels[i].BlockSize = n
			}
		}
	}
	smallTables := func(po *pebble.Options) {
		po.LBaseMaxBytes, po.FlushSplitBytes = int64(po.MemTableSize), 2<<20
		for i := range po.TargetFileSizes {
			po.TargetFileSizes[i] = 2 << 20 << i
		}
	}
	for _, valueBytes := range []int{1024, 100} {
		for _, v := range []struct {
			name    string
			changes []func(*pebble.Options)
		}{
			{"tuned", nil},
			{"untuned", []func(*pebble.Options){depth(10), blocks(32 << 10), smallTables}},
			{"depth=10", []func(*pebble.Options){depth(10)}},
			{"depth=50", []func(*pebble.Options){depth(50)}},
			{"depth=1000", []func(*pebble.Options){depth(1000)}},
			{"blocks=4K", []func(*pebble.Options){blocks(4 << 10)}},
			{"blocks=32K", []func(*pebble.Options){blocks(32 << 10)}},
			{"small-tables", []func(*pebble.Options){smallTables}},
		} {
			b.Run(strconv.Itoa(valueBytes)+"B/"+v.name, func(b *testing.B) {
				po := Options{MemTableBytes: 32 << 20}.withDefaults().pebbleOptions()
				// These stand in for the reclaimer. A run takes about a hundredth of the time of one at full size.
				policy := po.Experimental.ValueSeparationPolicy()
				policy.RewriteMinimumAge, policy.TargetGarbageRatio = reclaim.MaxInterval/100, 0.2
				po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy { return policy }
				for _, change := range v.changes {
					change(po)
				}
				for b.Loop() {
					runLargeStore(b, po.Clone(), valueBytes)
				}
			})
		}
	}
}

func runLargeStore(b *testing.B, po *pebble.Options, valueBytes int) {
	po.FS, po.DisableWAL, po.TargetByteDeletionRate = unsyncedFS{vfs.Default}, true, 0
	po.CacheSize = 192 << 20 / largeScale
	po.MemTableSize /= largeScale
	po.LBaseMaxBytes /= largeScale
	po.FlushSplitBytes /= largeScale
	for i := range po.TargetFileSizes {
		po.TargetFileSizes[i] /= largeScale
	}
	check := func(err error) {
		if err != nil {
			b.Fatal(err)
		}
	}
	db, err := pebble.Open(b.TempDir(), po)
	check(err)
	defer func() { check(db.Close()) }()

	const rows = 10 << 20 / largeScale
	rng := rand.New(rand.NewPCG(1, 2))
	text := make([]byte, 8<<20)
	for i := range text {
		text[i] = byte(' ' + rng.IntN(95))
	}
	var buf []byte
	key := func(i int) []byte {
		hash := xxhash.Sum64(binary.BigEndian.AppendUint64(buf[:0], uint64(i)))
		buf = strconv.AppendUint(append(buf[:0], base.SpaceUser, 'u', 's', 'e', 'r'), hash>>1, 10)
		return buf
	}
	batch, puts, putBytes, mostDisk := db.NewBatch(), 0, 0, uint64(0)
	put := func(i int) {
		k := key(i)
		check(batch.Set(k, text[rng.IntN(len(text)-valueBytes):][:valueBytes], nil))
		if puts, putBytes = puts+1, putBytes+len(k)+valueBytes; puts%64 == 0 {
			check(db.Apply(batch, pebble.NoSync))
			batch.Reset()
		}
		for puts%2048 == 0 {
			m := db.Metrics()
			if mostDisk = max(mostDisk, pebbleBytes(m)); m.Levels[0].Sublevels <= 20 { // the load waits for compactions
				break
			}
			time.Sleep(10 * time.Millisecond)
		}
	}
	get := func(i int) {
		if _, closer, err := db.Get(key(i)); err != pebble.ErrNotFound {
			check(err)
			check(closer.Close())
		}
	}
	scan := func(from, n int) {
		it, err := db.NewIter(nil)
		check(err)
		for ok := it.SeekGE(key(from)); ok && n > 0; ok, n = it.Next(), n-1 {
			_, err := it.ValueAndErr()
			check(err)
		}
		check(it.Close())
	}
	phase := func(unit string, n int, op func(i int)) {
		before := processorTime(b)
		for i := range n {
			op(i)
		}
		check(db.Flush())
		for db.Metrics().Compact.NumInProgress > 0 {
			time.Sleep(10 * time.Millisecond)
		}
		b.ReportMetric(float64((processorTime(b)-before).Microseconds())/float64(n), unit)
	}

	phase("load-us", rows, put)
	phase("A-us", rows/2, func(i int) {
		// About YCSB's scrambled Zipfian distribution.
		if row := int(math.Pow(1e10, rng.Float64())) * 7919 % rows; i%2 == 0 {
			put(row)
		} else {
			get(row)
		}
	})
	phase("get-us", 20_000, func(int) { get(rng.IntN(rows)) })
	phase("absent-us", 10_000, func(int) { get(rows + rng.IntN(rows)) })
	phase("scan50-us", 500, func(int) { scan(rng.IntN(rows), 50) })
	phase("scan10k-us", 10, func(int) { scan(rng.IntN(rows), 10_000) })
	m := db.Metrics()
	total := m.Total()
	b.ReportMetric(float64(total.TableBytesCompacted+total.BlobBytesCompacted)/float64(putBytes), "compacted/put")
	b.ReportMetric(float64(total.TablesCount)+float64(m.BlobFiles.LiveCount), "files")
	b.ReportMetric(float64(pebbleBytes(m))/float64(putBytes/puts*rows), "disk/live")
	b.ReportMetric(float64(mostDisk)/float64(putBytes/puts*rows), "most-disk/live")
}

func processorTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// unsyncedFS leaves out the syncs of tables, which do not shrink with them.
type (
	unsyncedFS   struct{ vfs.FS }
	unsyncedFile struct{ vfs.File }
)

func (f unsyncedFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := f.FS.Create(name, c)
	return unsyncedFile{file}, err
}

func (f unsyncedFS) OpenDir(name string) (vfs.File, error) {
	file, err := f.FS.OpenDir(name)
	return unsyncedFile{file}, err
}

func (unsyncedFile) Sync() error                { return nil }
func (unsyncedFile) SyncData() error            { return nil }
func (unsyncedFile) SyncTo(int64) (bool, error) { return false, nil }

func (f unsyncedFS) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	file, err := f.FS.OpenReadWrite(name, c, opts...)
	return unsyncedFile{file}, err
}

func (f unsyncedFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := f.FS.ReuseForWrite(from, to, c)
	return unsyncedFile{file}, err
}

// Fd hides the descriptor, with which the engine would turn on direct I/O.
func (unsyncedFile) Fd() uintptr                  { return vfs.InvalidFd }
func (unsyncedFile) Preallocate(_, _ int64) error { return nil }
