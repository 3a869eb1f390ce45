package engine

import (
	"cmp"
	"encoding/binary"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
)

var (
	agedShrink = flag.Int64("aged.shrink", 32, "BenchmarkAgedStore divides all sizes by this")
	agedGB     = flag.Int64("aged.gb", 2, "BenchmarkAgedStore stands for so many GB of values")
	agedRounds = flag.Int("aged.rounds", 3, "BenchmarkAgedStore makes so many updates for each row")

	agedFree = flag.Uint64("aged.free-gb", 1000, "BenchmarkAgedStore stands for a disk with so many GB free; 1 allows the least garbage")

	agedBlock    = flag.Int("aged.block", 0, "BenchmarkAgedStore tries blocks of so many bytes")
	agedSeparate = flag.Int("aged.separate", separatedBytes, "BenchmarkAgedStore separates values from so many bytes on")
	agedDepth    = flag.Int("aged.depth", 0, "BenchmarkAgedStore tries this fixed limit of blob depth")
	agedByReads  = flag.Bool("aged.by-reads", false, "BenchmarkAgedStore tries Pebble's compaction by reads")
)

// tryAlternatives applies the flags that change the layout.
func tryAlternatives(po *pebble.Options) {
	usual := po.Experimental.ValueSeparationPolicy
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		p := usual()
		p.MinimumSize, p.MaxBlobReferenceDepth = *agedSeparate, cmp.Or(*agedDepth, p.MaxBlobReferenceDepth)
		return p
	}
	if *agedByReads {
		po.Experimental.ReadSamplingMultiplier = 0 // Pebble's default
	}
}

// BenchmarkAgedStore loads rows out of order, overwrites them, and reads them. For each kind of operation, it prints the reads and
// writes of tables and blob files, which do not depend on how busy the machine is. The store stands for one on a machine with
// 24 GiB of memory, and is scaled down as in BenchmarkTerabyteLoad. Run it with -benchtime 1x.
func BenchmarkAgedStore(b *testing.B) {
	for _, valueBytes := range []int{100, 300, 1000, 16000} {
		b.Run(strconv.Itoa(valueBytes)+"B", func(b *testing.B) {
			shrink, fs := *agedShrink, &countingFS{FS: unsyncedFS{vfs.Default}}
			o := Options{
				Dir: b.TempDir(), FS: storefs.Wrap(fs), OpenFiles: 8192, ReserveBytes: -1, ProbeInterval: -1, MaxCompactions: 1,
				MemTableBytes: defaults.MemTableBytes / shrink, MaxMemTableBytes: 192 << 20 / shrink,
				CacheBytes: defaults.CacheBytes / shrink, MaxCacheBytes: 3 << 30 / shrink, RowCacheBytes: defaults.RowCacheBytes / shrink,
				shrink: shrink, noUpkeep: true, blockBytes: *agedBlock, tune: tryAlternatives,
			}
			o.LowSpaceBytes = 1
			o.FS.SetFree(*agedFree * 1e9 / uint64(shrink))
			s := newYCSBStore(b, o, int(*agedGB*1e9/shrink)/valueBytes, valueBytes)
			defer mustClose(b, s.e)
			s.settle = s.awaitJobs
			fmt.Printf("\n%-12s %9s %9s %12s %9s %11s %6s\n", "", "reads/op", "read B/op", "written B/op", "CPU us/op", "most/live", "files")
			phase := func(name string, n int, op func(i int)) {
				cpu := processorTime(b)
				s.mostSpace = 0
				fs.reads.Store(0)
				fs.read.Store(0)
				fs.written.Store(0)
				for i := range n {
					op(i)
				}
				s.commit()
				per := func(total int64) float64 { return float64(total) / float64(n) }
				fmt.Printf("%-12s %9.2f %9.0f %12.0f %9.1f %11.2f %6d\n", name, per(fs.reads.Load()), per(fs.read.Load()),
					per(fs.written.Load()), per((processorTime(b) - cpu).Microseconds()), s.mostSpace, s.e.db.Metrics().BlobFiles.LiveCount)
			}
			coldScans := func() {
				s.e.sizes.cache.Reserve(int(o.MaxCacheBytes))() // empties the cache
				phase("cold scan", max(s.rows/500, 1), func(int) { s.scan(s.uniform()) })
			}
			phase("load", s.rows, s.put)
			for range *agedRounds {
				phase("update", s.rows, func(int) { s.put(s.uniform()) })
			}
			if err := s.e.checkpoints.FlushAll(); err != nil {
				b.Fatal(err)
			}
			s.settle()
			coldScans()
			phase("Zipfian get", s.rows/4, func(int) { s.get(s.zipfian()) })
			phase("uniform get", s.rows/4, func(int) { s.get(s.uniform()) })
			phase("get + update", s.rows/4, func(int) { s.get(s.uniform()); s.put(s.uniform()) })
			phase("many scans", s.rows/8, func(i int) {
				s.scan(s.uniform())
				if i%100 == 0 {
					s.e.reclaimer.SortScanned(b.Context())
				}
			})
			coldScans()
		})
	}
}

// ycsbStore makes the operations of YCSB on an engine.
type ycsbStore struct {
	t                testing.TB
	e                *Engine
	rows, valueBytes int
	settle           func()  // waits for compactions
	mostSpace        float64 // the largest size of the tables and blob files, as a multiple of the live rows

	rng                  *rand.Rand
	batch                *Batch
	values, keyBuf, read []byte
	want                 [][]byte // by row
}

func newYCSBStore(t testing.TB, o Options, rows, valueBytes int) *ycsbStore {
	return &ycsbStore{
		t: t, e: mustOpen(t, o), rows: rows, valueBytes: valueBytes, rng: rand.New(rand.NewPCG(1, 2)), values: noise(1, 1<<20),
		want: make([][]byte, rows),
	}
}

func (s *ycsbStore) uniform() int { return s.rng.IntN(s.rows) }

// zipfian is close to YCSB's scrambled Zipfian distribution.
func (s *ycsbStore) zipfian() int { return int(math.Pow(1e10, s.rng.Float64())) * 7919 % s.rows }

// key returns the key of a row, which is valid until the next call.
func (s *ycsbStore) key(row int) []byte {
	hash := xxhash.Sum64(binary.BigEndian.AppendUint64(s.keyBuf[:0], uint64(row)))
	s.keyBuf = strconv.AppendUint(append(s.keyBuf[:0], base.SpaceUser, 'u', 's', 'e', 'r'), hash>>1, 10)
	return s.keyBuf
}

func (s *ycsbStore) put(row int) {
	if s.batch == nil {
		s.batch = s.e.NewBatch()
	}
	s.want[row] = s.values[s.rng.IntN(len(s.values)-s.valueBytes):][:s.valueBytes]
	s.batch.Put(s.key(row), ValueHeader{Version: 1}, s.want[row])
	if memTable, _ := s.e.sizes.MemTableBytes(); int64(s.batch.Len()) >= memTable/8 {
		s.commit()
	}
}

// commit commits the puts so far, and notes the size of the store.
func (s *ycsbStore) commit() {
	if s.batch != nil {
		if err := s.e.Commit(s.batch, true); err != nil {
			s.t.Fatal(err)
		}
		s.batch.Close()
		s.batch = nil
	}
	s.settle()
	s.noteSpace()
	s.e.reclaimer.Repack(s.t.Context())
}

// awaitJobs waits on the real clock until no flush or compaction runs.
func (s *ycsbStore) awaitJobs() {
	for m := s.e.db.Metrics(); m.Compact.NumInProgress+m.Flush.NumInProgress > 0; m = s.e.db.Metrics() {
		time.Sleep(time.Millisecond)
		s.noteSpace()
	}
}

func (s *ycsbStore) noteSpace() {
	m := s.e.db.Metrics()
	used := uint64(m.Total().TablesSize+m.Compact.InProgressBytes) + m.BlobFiles.LiveSize
	s.mostSpace = max(s.mostSpace, float64(used)/float64(s.rows*(s.valueBytes+len(s.key(0)))))
}

func (s *ycsbStore) get(row int) {
	_, value, ok, err := s.e.Get(s.key(row), s.read[:0])
	if !ok || err != nil || len(value) != s.valueBytes {
		s.t.Fatalf("row %d has %d bytes: %v", row, len(value), err)
	}
	s.read = value
}

// scan reads 50 rows.
func (s *ycsbStore) scan(from int) {
	it, err := s.e.NewPage(s.key(from), []byte{layout.DataEnd}, false, Work{Keys: 1 << 20})
	if err != nil {
		s.t.Fatal(err)
	}
	for n := 0; n < 50 && it.Valid(); n++ {
		it.Value()
		it.Next()
	}
	if err := it.Close(); err != nil {
		s.t.Fatal(err)
	}
}

// countingFS counts the reads of tables and blob files, and the bytes that are read and written.
type countingFS struct {
	vfs.FS
	reads, read, written atomic.Int64
}

func (f *countingFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	file, err := f.FS.Open(name, opts...)
	return f.counted(name, file), err
}

func (f *countingFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := f.FS.Create(name, c)
	return f.counted(name, file), err
}

func (f *countingFS) counted(name string, file vfs.File) vfs.File {
	if file == nil || !layout.IsSST(name) && !layout.IsBlob(name) {
		return file
	}
	return countedFile{file, f}
}

type countedFile struct {
	vfs.File
	fs *countingFS
}

// Fd hides the descriptor, with which the engine would bypass ReadAt.
func (countedFile) Fd() uintptr { return vfs.InvalidFd }

func (f countedFile) ReadAt(p []byte, off int64) (int, error) {
	f.fs.reads.Add(1)
	f.fs.read.Add(int64(len(p)))
	return f.File.ReadAt(p, off)
}

func (f countedFile) Write(p []byte) (int, error) {
	f.fs.written.Add(int64(len(p)))
	return f.File.Write(p)
}
