package engine

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

func rowKey(i int) []byte { return base.UserKey(fmt.Appendf(nil, "q/%08d", i)) }

func putRows(t testing.TB, e *Engine, from, to int) {
	for from < to {
		commit(t, e, false, func(b *Batch) {
			for ; from < to && b.Len() < 256<<10; from++ {
				b.Put(rowKey(from), ValueHeader{Version: 1}, []byte("a job to do"))
			}
		})
	}
}

func deleteRows(t testing.TB, e *Engine, from, to int) {
	for from < to {
		commit(t, e, false, func(b *Batch) {
			for ; from < to && b.Len() < 256<<10; from++ {
				b.Delete(rowKey(from))
			}
		})
	}
}

// after returns the smallest key above k.
func after(k []byte) []byte { return append(bytes.Clone(k), 0) }

// walkPages reads a range in pages that are cut by their work, and returns its keys and the number of pages.
func walkPages(t testing.TB, e *Engine, lo, hi []byte, reverse bool, w Work) (keys []string, pages int) {
	t.Helper()
	for bytes.Compare(lo, hi) < 0 {
		it, err := e.NewPage(lo, hi, reverse, w)
		if err != nil {
			t.Fatal(err)
		}
		pages++
		last := ""
		for ; it.Valid(); it.Next() {
			last = string(it.Key())
			keys = append(keys, last)
		}
		at, cut := it.StoppedAt()
		switch {
		case !cut:
			lo = hi
		case !reverse:
			lo = after(at)
		case string(at) == last:
			hi = bytes.Clone(at)
		default:
			hi = after(at)
		}
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
	}
	return keys, pages
}

func TestPagesThatStopAtTheirWorkLimitMissNothing(t *testing.T) {
	e := newEngine(t)
	rnd, _ := seeded(t)
	live := map[string]bool{}
	for range 40 {
		commit(t, e, false, func(b *Batch) {
			for range 200 {
				k := rowKey(rnd.IntN(3000))
				if live[string(k)] = rnd.IntN(4) == 0; live[string(k)] {
					b.Put(k, ValueHeader{Version: 1}, nil)
				} else {
					b.Delete(k)
				}
			}
		})
	}
	lo, hi := rowKey(0), rowKey(3000)
	var want []string
	for i := range 3000 {
		if k := string(rowKey(i)); live[k] {
			want = append(want, k)
		}
	}
	for _, reverse := range []bool{false, true} {
		for _, w := range []Work{{Keys: 2}, {Keys: 7}, {Keys: 100}, {Keys: 1 << 30}, {Keys: 1 << 30, Time: 1}} {
			got, pages := walkPages(t, e, lo, hi, reverse, w)
			if len(got) != len(want) {
				t.Fatalf("reverse %t, %+v: %d keys in %d pages, want %d", reverse, w, len(got), pages, len(want))
			}
			for i := range got {
				if at := map[bool]int{false: i, true: len(want) - 1 - i}[reverse]; got[i] != want[at] {
					t.Fatalf("reverse %t, %+v: key %d is %q, want %q", reverse, w, i, got[i], want[at])
				}
			}
			if w.Keys < 1000 && pages < 500/w.Keys {
				t.Errorf("reverse %t, %+v: %d pages", reverse, w, pages)
			}
		}
	}
}

// Writers, deleters and scans of a queue at the same time: a scan that begins after a write was visible sees it, whatever
// gaps were learned, and so does one that meets a later key of the same batch.
func TestGapsHideNothingUnderConcurrentWrites(t *testing.T) {
	e := newEngine(t)
	const keys, writers, gaps = 4000, 3, 10
	rounds := 300
	if testing.Short() {
		rounds = 100
	}
	putRows(t, e, 0, keys)
	deleteRows(t, e, 0, keys)
	var wg sync.WaitGroup
	stop := make(chan struct{})
	var scans atomic.Int64
	wg.Go(func() {
		for {
			select {
			case <-stop:
				return
			default:
			}
			it, err := e.NewPage(rowKey(0), rowKey(keys), false, Work{Keys: 1 << 30})
			if err != nil {
				t.Error(err)
				return
			}
			var seen []int
			for ; it.Valid(); it.Next() {
				var i int
				fmt.Sscanf(string(it.Key()[3:]), "%d", &i)
				seen = append(seen, i)
			}
			for n, i := range seen { // written in pairs, of a batch each
				if i >= keys/2 && (n == 0 || seen[0] >= keys/2) {
					t.Errorf("a view has %v: the second of a pair without the first", seen)
					return
				}
			}
			scans.Add(1)
			if err := it.Close(); err != nil {
				t.Error(err)
			}
		}
	})
	var writing sync.WaitGroup
	for w := range writers {
		writing.Go(func() {
			rnd := rand.New(rand.NewPCG(uint64(w), 1))
			// A scan learns nothing while a writer waits for a processor, so a busy machine may need more rounds.
			for i := 0; !t.Failed() && (i < rounds || e.gaps.Learned() < gaps || scans.Load() == 0); i++ {
				a := rnd.IntN(keys/2/writers)*writers + w
				b := a + keys/2
				commit(t, e, false, func(x *Batch) {
					x.Put(rowKey(a), ValueHeader{Version: 1}, nil)
					x.Put(rowKey(b), ValueHeader{Version: 1}, nil)
				})
				it, err := e.NewPage(rowKey(0), after(rowKey(a)), false, Work{Keys: 1 << 30})
				if err != nil {
					t.Error(err)
					return
				}
				found := false
				for ; it.Valid(); it.Next() {
					found = found || bytes.Equal(it.Key(), rowKey(a))
				}
				if !found {
					t.Errorf("key %d was written and is not seen", a)
				}
				if err := it.Close(); err != nil {
					t.Error(err)
				}
				commit(t, e, false, func(x *Batch) {
					x.Delete(rowKey(b))
					x.Delete(rowKey(a))
				})
			}
		})
	}
	writing.Wait()
	close(stop)
	wg.Wait()
	e.reader.Heads.Wait()
	if _, watches := e.gaps.Len(); watches > 0 {
		t.Errorf("%d watches are left after %d scans", watches, scans.Load())
	}
}

// The head of a queue is found without a walk over what was taken from it.
func TestTheHeadOfAQueueIsFoundAtOnce(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	e := newEngine(t)
	const taken = 100_000
	putRows(t, e, 0, taken+10)
	deleteRows(t, e, 0, taken)
	head := func() (walked int) {
		t.Helper()
		const all = 1 << 30
		it, err := e.NewPage(rowKey(0), base.UserEnd(), false, Work{Keys: all})
		if err != nil || !it.Valid() || !bytes.Equal(it.Key(), rowKey(taken)) {
			t.Fatalf("head %q: %v", it.Key(), err)
		}
		walked = all - read.WorkLeft(it)
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
		return walked
	}
	head()
	if n := head(); n > 2*read.GapKeys {
		t.Errorf("the second look at the head walked over %d entries", n)
	}
	putRows(t, e, 5, 6)
	if it, err := e.NewPage(rowKey(0), base.UserEnd(), false, Work{Keys: 100}); err != nil || !bytes.Equal(it.Key(), rowKey(5)) {
		t.Errorf("a key that came back is not the head: %v", err)
	} else if err := it.Close(); err != nil {
		t.Error(err)
	}
}

// After many deletions the way to the head is walked before anybody asks.
func TestTheHeadOfAQueueIsLookedAtWhileKeysAreTaken(t *testing.T) {
	e := newEngine(t)
	const keys = 5 * scanskip.HeadDeleted
	putRows(t, e, 0, keys+1)
	look := func() (walked int) {
		t.Helper()
		it, err := e.NewPage(rowKey(0), base.UserEnd(), false, Work{Keys: 1 << 30})
		if err != nil || !it.Valid() {
			t.Fatal(err)
		}
		walked = 1<<30 - read.WorkLeft(it)
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
		return walked
	}
	for range scanskip.HeadSeen {
		look()
	}
	deleteRows(t, e, 0, keys)
	e.reader.Heads.Wait()
	if n := look(); n > 2*scanskip.HeadDeleted {
		t.Errorf("walked over %d entries of %d that were deleted", n, keys)
	}
}

func TestASeekerReadsTheRowsAsTheyWereWhenItWasOpened(t *testing.T) {
	e, err := Open(Options{Dir: "data", FS: NewMemFS(), Fatal: func(err error) { t.Error(err) }})
	testutil.Must(t, err)
	defer e.Close()
	commit(t, e, false, func(b *Batch) {
		for i := range 1000 {
			b.Put(rowKey(i), ValueHeader{Version: uint64(i)}, make([]byte, i))
		}
	})
	testutil.Must(t, e.db.Flush())
	deleteRows(t, e, 10, 20)
	deleteRows(t, e, 100, 500)
	s := testutil.Result(e.NewSeeker(rowKey(0), rowKey(1000)))(t)
	deleteRows(t, e, 0, 1000)
	for _, i := range []int{4, 4, 10, 19, 20, 99, 100, 499, 500, 999, 5} {
		h, value, found, err := s.Get(rowKey(i))
		testutil.Must(t, err)
		want := i < 10 || 20 <= i && i < 100 || 500 <= i
		if found != want || found && (h.Version != uint64(i) || len(value) != i) {
			t.Errorf("row %d: got row %d with %d bytes, %t", i, h.Version, len(value), found)
		}
	}
	testutil.Must(t, s.Close())
}
