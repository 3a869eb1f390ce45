package engine

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/internal/test/testutil"
)

const shadowedRows, shadowedVersions = 200, 50

func overwriteRows(t *testing.T, e *Engine, times int) {
	for range times {
		putRows(t, e, 0, shadowedRows)
	}
}

// flushesDuringScans repeats a scan of the rows until the old versions have cost as much as several flushes, and returns how many
// flushes that has caused.
func flushesDuringScans(t *testing.T, e *Engine, open func(lo, hi []byte, w Work) (*Iter, error)) int64 {
	synctest.Wait()
	before := e.db.Metrics().Flush.Count
	for range 100 {
		it := testutil.Result(open(rowKey(0), rowKey(shadowedRows), Work{Keys: 1 << 30}))(t)
		rows := 0
		for ; it.Valid(); it.Next() {
			rows++
		}
		testutil.Must(t, it.Close())
		if rows != shadowedRows {
			t.Fatalf("a scan has %d rows, want %d", rows, shadowedRows)
		}
		synctest.Wait()
	}
	return e.db.Metrics().Flush.Count - before
}

func pagesOf(e *Engine, reverse bool) func(lo, hi []byte, w Work) (*Iter, error) {
	return func(lo, hi []byte, w Work) (*Iter, error) { return e.NewPage(lo, hi, reverse, w) }
}

// newGrownEngine returns an engine whose memtable is past the small sizes with which Pebble begins, and is empty.
func newGrownEngine(t *testing.T) *Engine {
	e := newEngine(t)
	for i := range 16 {
		commit(t, e, false, func(b *Batch) { b.Put(userKey(i), ValueHeader{Version: 1}, make([]byte, 512<<10)) })
	}
	testutil.Must(t, e.flushes.Flush())
	return e
}

func TestScansOfOverwrittenRowsCauseOneFlush(t *testing.T) {
	for _, reverse := range []bool{false, true} {
		t.Run(fmt.Sprint("reverse=", reverse), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newGrownEngine(t)
				overwriteRows(t, e, shadowedVersions)
				synctest.Wait()
				before := e.db.Metrics().Flush.Count
				for range 3 {
					walkPages(t, e, rowKey(0), rowKey(shadowedRows), reverse, Work{Keys: 1 << 30})
					synctest.Wait()
				}
				if n := e.db.Metrics().Flush.Count - before; n != 0 {
					t.Errorf("three scans have caused %d flushes", n)
				}
				if n := flushesDuringScans(t, e, pagesOf(e, reverse)); n != 1 {
					t.Errorf("many scans have caused %d flushes, want 1", n)
				}
			})
		})
	}
}

func TestRangeTombstonesCauseAFlushBeforeTheySlowReadsDown(t *testing.T) {
	for _, c := range []struct {
		name        string
		rows        func(i int) [2]int // of deletion i
		least, most int                // deletions up to the flush
	}{
		{"of separate prefixes", func(i int) [2]int { return [2]int{2 * i, 2*i + 1} }, 100, 2000},
		{"of one prefix", func(int) [2]int { return [2]int{0, 1} }, 100, 2000},
		{"from the start of a log", func(i int) [2]int { return [2]int{0, i + 1} }, 20, 100},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newGrownEngine(t)
				synctest.Wait()
				before, n := e.db.Metrics().Flush.Count, 0
				for ; n <= c.most && e.db.Metrics().Flush.Count == before; n++ {
					commit(t, e, false, func(b *Batch) { b.DeleteRange(rowKey(c.rows(n)[0]), rowKey(c.rows(n)[1])) })
					synctest.Wait()
				}
				if n < c.least || n > c.most {
					t.Errorf("the first flush follows %d deletions, want %d to %d", n, c.least, c.most)
				}
			})
		})
	}
}

func TestOldVersionsInTablesCauseNoFlush(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEngine(t)
		for range usualSublevels - 1 {
			overwriteRows(t, e, 1)
			testutil.Must(t, e.flushes.Flush())
		}
		overwriteRows(t, e, 1)
		for _, reverse := range []bool{false, true} {
			for range 6 {
				if n := flushesDuringScans(t, e, pagesOf(e, reverse)); n != 0 {
					t.Fatalf("scans have caused %d flushes; reverse is %t", n, reverse)
				}
			}
		}
	})
}

func TestScansOfAPinCauseNoFlush(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newGrownEngine(t)
		overwriteRows(t, e, shadowedVersions)
		if n := flushesDuringScans(t, e, e.Pin(false).NewPage); n != 0 {
			t.Errorf("scans of a pin, which keeps its memtable anyway, have caused %d flushes", n)
		}
	})
}

func TestFlushesForScansReleaseNoPin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newGrownEngine(t)
		first := e.Pin(false)
		var flushes int64
		for range 10 { // so many memtables would exceed the limit
			overwriteRows(t, e, shadowedVersions/2)
			flushes += flushesDuringScans(t, e, pagesOf(e, false))
			e.Pin(false)
		}
		if flushes == 0 || first.Released() {
			t.Errorf("after %d flushes, the first pin is released: %t", flushes, first.Released())
		}
	})
}

func TestNoFlushForReadsWhileCompactionsAreBehind(t *testing.T) {
	sizes := newEngine(t).sizes
	for sublevels, want := range map[int32]bool{usualSublevels: true, 2*usualSublevels + 1: false} {
		f, m := storeFollower{sizes, &Engine{}}, &pebble.Metrics{}
		m.Levels[0].Sublevels = sublevels
		var b pebble.Batch
		testutil.Must(t, b.DeleteRange(rowKey(0), rowKey(1), nil))
		f.e.shadowed.Wake = func() {}
		f.e.shadowed.NoteTombstones(&b) // a flush has no price yet, so it is due
		if got := f.WantsFlush(m); got != want {
			t.Errorf("with %d sublevels, WantsFlush is %t", sublevels, got)
		}
	}
}
