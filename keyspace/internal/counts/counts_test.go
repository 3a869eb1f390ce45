package counts_test

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/internal/counts"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/testkeyspace"
)

func key(i int) string { return fmt.Sprintf("k%05d", i) }

func TestCountsAreThoseOfAFullRead(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const keys = 2000
		rnd := rand.New(rand.NewPCG(1, 2))
		f.PutMany(keys, key, "")
		oldest := f.Info().Revision
		for round := range 80 {
			switch at := rnd.IntN(keys); {
			case round == 30: // one segment outgrows the others
				f.PutMany(1100, func(i int) string { return key(keys/2) + key(i) }, "")
			case round%25 == 24: // the index loses the changes that it needs
				f.Delete(key(at), key(at+3))
				oldest = f.Put(key(at), "", 0)
				testutil.Result(f.Service.Compact(f.Ctx, testkeyspace.Name, &etcdpb.CompactionRequest{Revision: oldest, Physical: true}))(t)
			case round%3 == 0:
				f.Delete(key(at), key(at+rnd.IntN(40)))
			default:
				f.Put(key(at)+strings.Repeat("\x00", rnd.IntN(2)), "", 0)
			}
			from, rev := rnd.IntN(keys), max(oldest, f.Info().Revision-int64(rnd.IntN(2)*rnd.IntN(8)))
			end := []string{"\x00", "l", key(from + 700), key(rnd.IntN(keys))}[rnd.IntN(4)]
			read := func(limit int64, countOnly bool) *etcdpb.RangeResponse {
				return testutil.Result(f.Range(testkeyspace.Name, &etcdpb.RangeRequest{
					Key: []byte(key(from)), RangeEnd: []byte(end), Revision: rev, KeysOnly: true, Limit: limit, CountOnly: countOnly,
				}))(t)
			}
			want := int64(len(read(0, false).Kvs))
			if page, only := read(1+rnd.Int64N(100), false).Count, read(0, true).Count; page != want || only != want {
				t.Fatalf("round %d: from %s to %q at revision %d, the counts are %d and %d, want %d", round, key(from), end, rev, page, only, want)
			}
		}
	})
}

func TestARangeWithALimitReadsFewRowsBetweenInserts(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const keys = 2000
		f.PutMany(keys, key, "")
		for i := range 10 {
			f.Put(key(keys+i), "", 0)
			before := f.RowsRead(rows.TableCurrent)
			resp := testutil.Result(f.Range(testkeyspace.Name, &etcdpb.RangeRequest{Key: []byte(key(37 * i)), RangeEnd: []byte{0}, Limit: 5}))(t)
			if read := f.RowsRead(rows.TableCurrent) - before; resp.Count != int64(keys+1-36*i) || i > 0 && read > 100 {
				t.Errorf("range %d has count %d, and has read %d rows", i, resp.Count, read)
			}
		}
	})
}

const manyKeys = 100_000

// slowSource has manyKeys keys, of which each thousand takes a pause. It adds the keys that it visits to read.
func slowSource(f *testkeyspace.Fixture, pause time.Duration, read *atomic.Int64) counts.Source {
	return counts.Source{
		Rows: testutil.Result(f.Service.Catalog().Locate(f.Ctx, testkeyspace.Name))(f.T).Rows,
		Head: func(context.Context) (*rows.Head, error) { return &rows.Head{Revision: f.Info().Revision}, nil },
		Each: func(keys rows.KeyRange, limit int, visit func([]byte)) error {
			find := func(bound []byte) int {
				return sort.Search(manyKeys, func(i int) bool { return key(i) >= string(bound) })
			}
			first := find(keys.Key)
			for n := range min(find(keys.End)-first, cmp.Or(limit, manyKeys)) {
				if n%1000 == 0 {
					time.Sleep(pause)
				}
				read.Add(1)
				visit([]byte(key(first + n)))
			}
			return nil
		},
	}
}

func wantCount(t *testing.T, x *counts.Index, from counts.Source, first int, rev int64, want int) {
	if n, err := x.Count(t.Context(), from, rows.KeyRange{Key: []byte(key(first)), End: []byte{0}}, rev); err != nil || n != int64(want) {
		t.Errorf("from %s at revision %d: %d keys, want %d: %v", key(first), rev, n, want, err)
	}
}

func TestCallersThatBeginTogetherShareTheFirstCount(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		var read atomic.Int64
		var callers sync.WaitGroup
		x, from, rnd := counts.NewIndex(4<<20), slowSource(f, 30*time.Millisecond, &read), rand.New(rand.NewPCG(1, 2))
		// The builder has the middle one of three revisions. The earliest lacks the last key.
		f.Put("a", "", 0)
		middle := f.Put(key(manyKeys-1), "", 0)
		f.Put("a", "", 0)
		alone := 0
		for i := range 256 {
			first, rev := rnd.IntN(manyKeys-1000), middle+int64((i+1)%3-1)
			alone += manyKeys - first
			callers.Go(func() { wantCount(t, x, from, first, rev, manyKeys-first-int(max(middle-rev, 0))) })
			synctest.Wait()
		}
		callers.Wait()
		t.Logf("the callers have read %d keys, and their ranges have %d", read.Load(), alone)
		if read.Load() > 3*manyKeys {
			t.Error("that is more than three times all keys")
		}
	})
}

func TestAStalledCountDelaysOnlyLargeOnesAndOnlyBriefly(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		var read atomic.Int64
		var builder sync.WaitGroup
		defer builder.Wait()
		x, stalled, quick := counts.NewIndex(4<<20), slowSource(f, 5*time.Second, &read), slowSource(f, 0, &read)
		builder.Go(func() { wantCount(t, x, stalled, manyKeys-1000, 1, 1000) })
		synctest.Wait()
		for keys, want := range map[int]time.Duration{100: 0, 1000: time.Second} {
			began := time.Now()
			wantCount(t, x, quick, manyKeys-keys, 1, keys)
			if took := time.Since(began); took != want {
				t.Errorf("%d keys take %s, want %s", keys, took, want)
			}
		}
	})
}
