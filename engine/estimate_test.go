package engine

import (
	"bytes"
	"math"
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// The rows compress to a tenth, so the filters and indexes of their tables would distort the result.
func TestAnEstimateReadsFewKeys(t *testing.T) {
	const rows, valueBytes = 200_000, 60
	e := newEngine(t)
	put := func(from, to int) {
		for ; from < to; from += 1000 {
			commit(t, e, false, func(b *Batch) {
				for i := from; i < from+1000; i++ {
					b.Put(userKey(i), ValueHeader{Version: 1}, make([]byte, valueBytes))
				}
			})
		}
	}
	check := func(when string, liveRows, wantPages int) {
		t.Helper()
		var runs []wire.Run
		pages := 0
		for lo := base.UserStart(); lo != nil; pages++ {
			page, last, err := e.Estimate(lo, base.UserEnd(), wire.MaxSamples, Work{Keys: 12_000})
			testutil.Must(t, err)
			if runs, lo = append(runs, page...), nil; last != nil {
				lo = wire.SpanOf(last).End
			}
		}
		var size float64
		for _, run := range runs {
			size += float64(run.Bytes)
		}
		want := float64(liveRows * (len(userKey(0)) - 1 + valueBytes))
		sorted := slices.IsSortedFunc(runs, func(a, b wire.Run) int { return bytes.Compare(a.Start, b.Start) })
		if math.Abs(size-want) > want/8 || pages != wantPages || !sorted {
			t.Errorf("%s: %.0f bytes in %d pages, want %.0f in %d: %v", when, size, pages, want, wantPages, runs)
		}
	}
	put(0, rows)
	testutil.Must(t, e.db.Flush())
	check("in tables", rows, 1)
	put(rows, rows+20_000)
	check("with rows in the memtable", rows+20_000, 2)
	testutil.Must(t, e.db.Flush())
	commit(t, e, false, func(b *Batch) { b.DeleteRange(userKey(30_000), userKey(170_000)) })
	check("after a range deletion", rows+20_000-140_000, 1)
}
