package engine

import (
	"flag"
	"fmt"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/defaults"
)

var (
	repackedShrink = flag.Int64("repacked.shrink", 4096, "BenchmarkRepackedStore divides all sizes by this")
	repackedGiB    = flag.Int64("repacked.gib", 500, "BenchmarkRepackedStore stands for so many GiB of values")
	repackedFiles  = flag.Int("repacked.open-files", 8192, "BenchmarkRepackedStore keeps so many files open")
	repackedRuns   = flag.Int("repacked.restarts", 6, "BenchmarkRepackedStore restarts so many times")
)

// BenchmarkRepackedStore loads a store that stands for 500 GiB on a server with 128 GiB of memory, scaled down as in
// BenchmarkTerabyteLoad. It then restarts the store several times, and after each start makes one update for every two rows. Writes
// wait for background work, so the figures are counts that do not depend on the machine. Run it with -benchtime 1x.
//
// A scaled-down table has too few rows to reach the depth limit, and no pass is due by the clock.
//
// These are its results. The load leaves most files uncut.
//
//	after restart                     1     2     3     4     5     6
//	most space, of the loaded size    1.49  1.73  1.83  1.52  1.51  1.46
//	bytes repacked per byte put          0.00  0.00  4.43  1.82  1.95  2.03
func BenchmarkRepackedStore(b *testing.B) {
	const valueBytes, bound = 1000, 2.0
	shrink, disk := *repackedShrink, &peakFS{FS: unsyncedFS{vfs.NewMem()}, sizes: map[string]int64{}}
	o := Options{
		Dir: testDir, FS: storefs.Wrap(disk), OpenFiles: *repackedFiles, ReserveBytes: -1, ProbeInterval: -1, MaxCompactions: 1,
		MemTableBytes: defaults.MemTableBytes / shrink, MaxMemTableBytes: 1 << 30 / shrink, RowCacheBytes: -1,
		CacheBytes: 512 << 20, // large enough not to lower the depth limit
		shrink:     shrink, segmentBytes: 32 << 10, noUpkeep: true,
	}
	s := newYCSBStore(b, o, int(*repackedGiB<<30/shrink)/valueBytes, valueBytes)
	defer func() { mustClose(b, s.e) }()
	s.settle = func() {
		s.awaitJobs()
		s.e.reclaimer.NoteWrite()
		s.e.reclaimer.Poll(b.Context())
	}
	for row := range s.rows {
		s.put(row)
	}
	s.commit()
	live := float64(compactsched.StoreBytes(s.e.db.Metrics()))
	fmt.Printf("\n%5s %10s %12s %10s %9s %11s\n", "start", "most/live", "written/put", "copied/put", "rewrites", "blob files")
	report := func(start, puts int) {
		peak, written := disk.take()
		m, put := s.e.db.Metrics(), float64(puts*valueBytes)
		fmt.Printf("%5d %10.2f %12.2f %10.2f %9d %11d\n", start, float64(peak)/live, float64(written)/put, float64(s.copiedBytes())/put,
			m.Compact.BlobFileRewriteCount, m.BlobFiles.LiveCount)
		if float64(peak) > bound*live {
			b.Errorf("the store has taken more than %g times its size after the load", bound)
		}
	}
	report(0, s.rows)
	for run := range *repackedRuns {
		mustClose(b, s.e)
		s.e = mustOpen(b, o)
		s.overwrite(s.rows / 2)
		report(run+1, s.rows/2)
	}
}

// peakFS follows the total size of the tables and blob files, including those that are being written or wait for their deletion.
type peakFS struct {
	vfs.FS
	mu                  sync.Mutex
	sizes               map[string]int64
	used, peak, written int64
}

// take returns the largest total, and the bytes written, since its last call.
func (f *peakFS) take() (peak, written int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	peak, written = f.peak, f.written
	f.peak, f.written = f.used, 0
	return peak, written
}

func (f *peakFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := f.FS.Create(name, c)
	if err != nil || !layout.IsTable(name) {
		return file, err
	}
	return peakFile{file, f, name}, nil
}

func (f *peakFS) Remove(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.used -= f.sizes[name]
	delete(f.sizes, name)
	return f.FS.Remove(name)
}

type peakFile struct {
	vfs.File
	fs   *peakFS
	name string
}

func (f peakFile) Write(p []byte) (int, error) {
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	f.fs.sizes[f.name] += int64(len(p))
	f.fs.used += int64(len(p))
	f.fs.written += int64(len(p))
	f.fs.peak = max(f.fs.peak, f.fs.used)
	return f.File.Write(p)
}
