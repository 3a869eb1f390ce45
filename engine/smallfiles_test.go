package engine

import (
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/internal/test/testutil"
)

func TestTheNumberOfFilesFollowsTheBytes(t *testing.T) {
	const loaded, flushes, mostFiles = 40, 300, 80
	shuffled := rand.New(rand.NewPCG(1, 1)).Perm(flushes)
	ascending := func(i int) int { return loaded + i }
	for name, c := range map[string]struct {
		row        func(flush int) int
		valueBytes int
		oldStore   bool // it is written without upkeep, and then only opened
	}{
		"ascending keys":            {row: ascending, valueBytes: 300},
		"descending keys":           {row: func(i int) int { return loaded + flushes - 1 - i }, valueBytes: 300},
		"random keys":               {row: func(i int) int { return loaded + shuffled[i] }, valueBytes: 300},
		"two logs":                  {row: func(i int) int { return loaded + i%2*flushes/2 + i/2 }, valueBytes: 300},
		"values in tables":          {row: ascending, valueBytes: 100},
		"an old store":              {row: ascending, valueBytes: 300, oldStore: true},
		"an old store of only keys": {row: ascending, valueBytes: 100, oldStore: true},
	} {
		t.Run(name, func(t *testing.T) {
			if testing.Short() && name != "ascending keys" {
				t.Skip("slow; not with -short")
			}
			synctest.Test(t, func(t *testing.T) {
				o, s := upkeptOptions(t), rowSet{}
				o.noUpkeep = c.oldStore
				e := mustOpen(t, o)
				defer func() { mustClose(t, e) }()
				files := func() int {
					synctest.Wait()
					m := e.db.Metrics()
					return int(m.Total().TablesCount) + int(m.BlobFiles.LiveCount)
				}
				s.write(t, e, loaded, always(8000))
				most := 0
				for i := range flushes {
					row := c.row(i)
					s[row] = noise(row, c.valueBytes)
					commit(t, e, false, func(b *Batch) { b.Put(userKey(row), ValueHeader{Version: 1}, s[row]) })
					testutil.Must(t, e.flushes.Flush())
					most = max(most, files())
				}
				if c.oldStore {
					if most < flushes {
						t.Fatalf("Pebble alone has left only %d files", most)
					}
					mustClose(t, e)
					o.noUpkeep = false
					e = mustOpen(t, o)
					time.Sleep(time.Minute)
					most = files()
				}
				t.Logf("%d flushes have left up to %d files", flushes, most)
				if most > mostFiles {
					t.Errorf("want at most %d", mostFiles)
				}
				time.Sleep(10 * time.Minute)
				before := e.db.Metrics().Compact.Count
				time.Sleep(10 * time.Minute)
				if n := e.db.Metrics().Compact.Count - before; n > 0 {
					t.Errorf("the idle store has made %d compactions", n)
				}
				s.check(t, e, loaded+flushes)
			})
		})
	}
}

func TestAnIdleStoreGivesUpFilesThatCannotBeMerged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rows = 40
		o, s := upkeptOptions(t), rowSet{}
		o.tune = func(po *pebble.Options) { // as if each row had a stripe of its own
			po.Experimental.SpanPolicyFunc = func(start []byte) (pebble.SpanPolicy, []byte, error) {
				return pebble.SpanPolicy{}, append(slices.Clone(start), 0), nil
			}
		}
		e := mustOpen(t, o)
		defer mustClose(t, e)
		s.write(t, e, rows, always(300))
		testutil.Must(t, e.flushes.Flush())
		time.Sleep(10 * time.Minute)
		before := e.db.Metrics()
		time.Sleep(10 * time.Minute)
		if n := e.db.Metrics().Compact.Count - before.Compact.Count; n > 0 || before.BlobFiles.LiveCount < rows {
			t.Errorf("the idle store has made %d compactions of %d blob files", n, before.BlobFiles.LiveCount)
		}
		s.check(t, e, rows)
	})
}
