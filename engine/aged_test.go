package engine

import (
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/engine/internal/lsm"
)

// withLoadedStore runs a test on a store that was loaded out of order with so many memtables. It makes no passes.
func withLoadedStore(t *testing.T, memTables int, test func(*testing.T, *ycsbStore)) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	synctest.Test(t, func(t *testing.T) {
		const memTable, valueBytes = 256 << 10, 4000
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.CacheBytes, o.shrink, o.MaxCompactions = memTable, 64<<20, 128, 1
		o.OpenFiles, o.MaxCacheBytes = 8192, 1<<30 // enough for stripes
		s := newYCSBStore(t, o, memTables*memTable/valueBytes, valueBytes)
		defer mustClose(t, s.e)
		s.settle = synctest.Wait
		for row := range s.rows {
			s.put(row)
		}
		s.commit()
		test(t, s)
		for row := 0; row < s.rows; row += 7 {
			s.get(row)
		}
	})
}

func TestOverwritesKeepGarbageBoundedWithoutAPass(t *testing.T) {
	withLoadedStore(t, 32, func(t *testing.T, s *ycsbStore) {
		if n := s.e.db.Metrics().Levels[lsm.LastLevel].BlobBytesCompacted; n > 0 {
			t.Errorf("the load has copied %d bytes of values", n)
		}
		for range s.rows * 3 / 2 {
			s.put(s.uniform())
		}
		s.commit()
		if sorted := s.e.db.Metrics().Levels[lsm.LastLevel].BlobBytesCompacted; s.mostSpace > 2.1 || sorted == 0 {
			t.Errorf("the store took %.2f times its rows, and has sorted %d bytes", s.mostSpace, sorted)
		}
	})
}

func TestValuesAreSortedAfterManyScansButNotAfterFew(t *testing.T) {
	withLoadedStore(t, 20, func(t *testing.T, s *ycsbStore) {
		// scatteredAfter returns the fraction of values that is out of order after scans of so many rows.
		scatteredAfter := func(rows int) (fraction float64) {
			for range rows / 50 {
				s.scan(s.uniform())
				s.sortScanned()
			}
			inv, err := lsm.Take(s.e.db)
			if err != nil {
				t.Fatal(err)
			}
			for _, table := range inv.Tables {
				if table.HasBlobs {
					fraction += table.Scattered() * float64(table.ValueBytes) / float64(s.rows*s.valueBytes)
				}
			}
			return fraction
		}
		if err := s.e.db.Compact(t.Context(), []byte{0}, []byte{0xff}, false); err != nil {
			t.Fatal(err)
		}
		if few, many := scatteredAfter(s.rows/4), scatteredAfter(8*s.rows); few < 0.5 || many > 0.25 {
			t.Errorf("%.2f of the values are out of order after a few scans, and %.2f after many", few, many)
		}
	})
}
