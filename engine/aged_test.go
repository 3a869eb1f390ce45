package engine

import (
	"bytes"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// withLoadedStore runs a test on a store that was loaded out of order with so many memtables, and then checks all rows. It makes
// no passes.
func withLoadedStore(t *testing.T, memTables int, test func(*testing.T, *ycsbStore)) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	synctest.Test(t, func(t *testing.T) {
		const memTable, valueBytes = 256 << 10, 4000
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.CacheBytes, o.shrink, o.MaxCompactions, o.noUpkeep = memTable, 64<<20, 128, 1, true
		o.OpenFiles, o.MaxCacheBytes = 8192, 1<<30 // enough for stripes
		s := newYCSBStore(t, o, memTables*memTable/valueBytes, valueBytes)
		defer func() { mustClose(t, s.e) }()
		s.settle = synctest.Wait
		for row := range s.rows {
			s.put(row)
		}
		s.commit()
		test(t, s)
		for row := range s.rows {
			s.get(row)
			if !bytes.Equal(s.read, s.want[row]) {
				t.Fatalf("row %d has the wrong value", row)
			}
		}
	})
}

func (s *ycsbStore) copiedBytes() uint64 {
	return s.e.db.Metrics().Levels[lsm.LastLevel].BlobBytesCompacted
}

func (s *ycsbStore) overwrite(rows int) {
	for range rows {
		s.put(s.uniform())
	}
	s.commit()
}

func TestOverwritesKeepGarbageBoundedWithoutAPassAcrossRestarts(t *testing.T) {
	withLoadedStore(t, 40, func(t *testing.T, s *ycsbStore) {
		if n := s.copiedBytes(); n > 0 {
			t.Errorf("the load has copied %d bytes of values", n)
		}
		var copied uint64
		for range 6 {
			o := s.e.opts
			o.OpenFiles = 400 // as in a large store, the blob files cannot all stay open
			mustClose(t, s.e)
			s.e = mustOpen(t, o)
			s.overwrite(s.rows / 4)
			copied += s.copiedBytes()
		}
		if s.mostSpace > 1.9 || copied > uint64(3*s.rows*s.valueBytes) {
			t.Errorf("the store took %.2f times its rows, and has copied %d bytes", s.mostSpace, copied)
		}
	})
}

// openView opens a view of some keys below those of the rows. It keeps all files of the store.
func (s *ycsbStore) openView() *MultiView {
	return testutil.Result(s.e.OpenMultiView([]*base.Descriptor{testDesc(1, "a", "b")}))(s.t)
}

func TestRepacksGoOnDuringAView(t *testing.T) {
	withLoadedStore(t, 10, func(t *testing.T, s *ycsbStore) {
		v := s.openView()
		defer v.Close()
		s.e.reclaimer.MemTableBytes /= 4 // the ratios of garbage apply to the live values
		s.overwrite(s.rows)
		if s.copiedBytes() == 0 {
			t.Error("nothing was repacked")
		}
	})
}

func TestARepackWaitsForFreeSpaceAndForAViewThatItWouldEnd(t *testing.T) {
	withLoadedStore(t, 10, func(t *testing.T, s *ycsbStore) {
		r, v := s.e.reclaimer, s.openView()
		r.ViewsMayKeep = func() uint64 { return 10 << 10 }
		s.overwrite(3 * s.rows)
		testutil.Must(t, v.Close())
		_, _, low, _ := s.e.Space()
		s.e.opts.FS.SetFree(low + 1000)
		s.overwrite(s.rows / 4)
		if n, debt := s.copiedBytes(), r.Debt(s.e.db.Metrics()); n > 0 || debt > 0 {
			t.Errorf("%d bytes were copied, and the debt is %d", n, debt)
		}
		s.e.opts.FS.SetFree(FreeUnknown)
		s.overwrite(s.rows / 4)
		if s.copiedBytes() == 0 {
			t.Error("nothing was repacked afterwards")
		}
	})
}

func TestValuesAreSortedOnceAfterManyScans(t *testing.T) {
	withLoadedStore(t, 15, func(t *testing.T, s *ycsbStore) {
		copiedAfter := func(rows int) float64 {
			for range rows / 50 {
				s.scan(s.uniform())
				s.e.reclaimer.SortScanned(t.Context())
			}
			return float64(s.copiedBytes()) / float64(s.rows*s.valueBytes)
		}
		if err := s.e.db.Compact(t.Context(), []byte{0}, []byte{0xff}, false); err != nil {
			t.Fatal(err)
		}
		if few, many := copiedAfter(s.rows/8), copiedAfter(12*s.rows); few > 0 || many < 0.5 || many > 1.2 {
			t.Errorf("%.2f of the values were copied after a few scans, and %.2f after many", few, many)
		}
	})
}

func TestOverwritesCopyLessOnAMostlyEmptyDisk(t *testing.T) {
	copiedWith := func(free uint64) (copied uint64) {
		withLoadedStore(t, 40, func(t *testing.T, s *ycsbStore) {
			s.e.opts.FS.SetFree(free)
			s.overwrite(3 * s.rows / 2)
			copied = s.copiedBytes()
			s.settle = func() { // passes must not take the garbage that the repacks leave
				synctest.Wait()
				s.e.reclaimer.NoteWrite()
				s.e.reclaimer.Poll(t.Context())
			}
			time.Sleep(reclaim.MaxInterval)
			s.overwrite(s.rows / 10)
			if n := s.e.db.Metrics().Compact.BlobFileRewriteCount; free != FreeUnknown && (n > 0 || s.mostSpace > 2.7) {
				t.Errorf("%d blob files were rewritten, and the store took %.2f times its rows", n, s.mostSpace)
			}
		})
		return copied
	}
	if tight, empty := copiedWith(FreeUnknown), copiedWith(1<<40); empty > tight/2 {
		t.Errorf("repacks have copied %d bytes on an empty disk, and %d without free space to count on", empty, tight)
	}
}

func TestARepackThatIsBehindRunsSeveralCompactionsAtOnce(t *testing.T) {
	withLoadedStore(t, 10, func(t *testing.T, s *ycsbStore) {
		const workers = 4
		o := s.e.opts
		o.MaxCompactions = 2 * workers
		o.tune = func(po *pebble.Options) { // many tables in each stripe
			for i := 1; i < len(po.TargetFileSizes); i++ {
				po.TargetFileSizes[i] = 16 << 10
			}
		}
		mustClose(t, s.e)
		s.e = mustOpen(t, o)
		r, v := s.e.reclaimer, s.openView()
		r.MemTableBytes, r.ViewsMayKeep = 16<<10, func() uint64 { return 0 }
		s.overwrite(3 * s.rows / 2) // the garbage becomes overdue
		settleTables(t, s.e)
		testutil.Must(t, v.Close())
		synctest.Wait()

		var allRan atomic.Bool
		inventory := s.e.jobs.Inventory
		s.e.jobs.Inventory = func(tables map[uint64]bool) *lsm.Inventory { // each compaction calls it before its first write
			time.Sleep(time.Second)
			if s.e.db.Metrics().Compact.NumInProgress >= workers {
				allRan.Store(true)
			}
			return inventory(tables)
		}
		r.FlushBytes = func() int64 { return 1 << 10 } // a step is one table
		s.put(0)
		s.settle = func() { settleTables(t, s.e) }
		s.commit()
		if !allRan.Load() {
			t.Errorf("%d bytes were repacked without %d compactions running at once", s.copiedBytes(), workers)
		}
	})
}
