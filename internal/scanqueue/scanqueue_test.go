package scanqueue

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
)

// load is a queue with clients that run until the test ends.
type load struct {
	*Queue
	ctx     context.Context
	clients sync.WaitGroup
	scans   int
}

func withLoad(t *testing.T, noYield bool, test func(*testing.T, *load)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		l := &load{ctx: ctx}
		l.Queue = New(Config{Workers: 4})
		if !noYield {
			l.cfg.Governor = governor.New(clock.Process(), nil, false)
		}
		test(t, l)
		cancel()
		l.clients.Wait()
		time.Sleep(time.Minute) // the queue drops the pages that nobody waits for
	})
}

// get makes gets that wait so long that scans are held to their smallest share.
func (l *load) get() { l.getAt(200, time.Second) }

// getAt makes so many gets a second, which wait for a CPU for some time, until it is stopped.
func (l *load) getAt(rate int, wait time.Duration) (stop func()) {
	ctx, stop := context.WithCancel(l.ctx)
	l.clients.Go(func() {
		for ctxutil.Sleep(ctx, time.Second/time.Duration(rate)) {
			l.NoteGet()
			l.cfg.Governor.NoteWait(governor.CPU, wait, 0)
		}
	})
	return stop
}

// scanned is what some scans have read.
type scanned struct{ pages, bytes atomic.Int64 }

// scan starts n endless scans. Reading takes 4 ns for each byte.
func (l *load) scan(c Caller, n int) *scanned {
	s := &scanned{}
	for range n {
		l.scans++
		id := l.scans
		l.clients.Go(func() {
			for i := 0; l.ctx.Err() == nil; i++ {
				_ = l.Do(l.ctx, Page{Caller: c, From: fmt.Appendf(nil, "%d/%d\x00", id, i), Read: func(maxBytes int) Result {
					if maxBytes == 0 {
						maxBytes = fullPage
					}
					time.Sleep(4 * time.Duration(maxBytes))
					s.pages.Add(1)
					s.bytes.Add(int64(maxBytes))
					return Result{Rows: 1, Bytes: maxBytes, Next: fmt.Appendf(nil, "%d/%d", id, i+1)}
				}})
			}
		})
	}
	return s
}

// rates returns the bytes that scans read in a second, once they have settled.
func rates(all ...*scanned) (out []float64) {
	time.Sleep(time.Second)
	for _, s := range all {
		s.pages.Store(0)
		s.bytes.Store(0)
	}
	time.Sleep(time.Second)
	for _, s := range all {
		out = append(out, float64(s.bytes.Load()))
	}
	return out
}

func wantAbout(t *testing.T, what string, got, want float64) {
	t.Helper()
	if got < 0.8*want || got > 1.2*want {
		t.Errorf("%s: %.3g, want about %.3g", what, got, want)
	}
}

const (
	fullSpeed = 4 * 1e9 / 4        // four workers, and 4 ns for a byte
	yielding  = 0.125 * 1e9 / 20.3 // an eighth of a core, with the estimated cost of a small page added
	halfACore = 0.5 * 1e9 / 12.6   // the same with pages of 32 KiB
)

func TestTheShareOfLongScansFollowsTheDelayOfGetsAndNotTheirRate(t *testing.T) {
	withLoad(t, false, func(t *testing.T, l *load) {
		s := l.scan(Caller{Owner: 1}, 64)
		wantAbout(t, "without gets", rates(s)[0], fullSpeed)
		for _, c := range []struct {
			gets int
			wait time.Duration
			want float64
		}{{2, 0, fullSpeed}, {20_000, time.Millisecond, fullSpeed}, {50, 20 * time.Millisecond, yielding}, {500, 0, fullSpeed}} {
			stop := l.getAt(c.gets, c.wait)
			time.Sleep(2 * time.Second)
			wantAbout(t, fmt.Sprint("gets a second: ", c.gets), rates(s)[0], c.want)
			stop()
		}
	})
}

func TestNoTimerIsLeftWhenTheLastPageHasBeenRead(t *testing.T) {
	withLoad(t, false, func(t *testing.T, l *load) {
		l.get()
		time.Sleep(time.Second)
		page := Page{Caller: Caller{Owner: 1}, Wide: true, Read: func(int) Result { return Result{Bytes: 1 << 30} }}
		for range 2 { // the second page waits, because the first has used up the share
			l.Submit(page)
			synctest.Wait()
		}
		l.mu.Lock()
		l.mu.paidAt[long] = -burst
		l.mu.Unlock()
		l.Wake()
		synctest.Wait()
		if l.mu.timer.Stop() {
			t.Error("the timer is set")
		}
	})
}

func TestAPageThatHasWaitedForALockRunsNextAndPays(t *testing.T) {
	withLoad(t, false, func(t *testing.T, l *load) {
		l.get()
		others := l.scan(Caller{Owner: 1}, 64)
		time.Sleep(time.Second)
		do := func(from string, again bool, r Result) time.Duration {
			began := time.Now()
			if err := l.Do(l.ctx, Page{Caller: Caller{Owner: 1}, From: []byte(from), Again: again, Read: func(int) Result { return r }}); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			return time.Since(began)
		}
		do("a", false, Result{Next: []byte("b")})
		first, second := do("b", false, Result{Failed: true}), do("b", true, Result{Bytes: 1 << 30})
		if first == 0 || second > 0 {
			t.Errorf("the page has waited for %s, and then for %s", first, second)
		}
		others.pages.Store(0)
		time.Sleep(maxWait / 2)
		if n := others.pages.Load(); n > 1 {
			t.Errorf("%d pages were read although the share was used up", n)
		}
	})
}

func TestWithoutAdmissionControlNothingYields(t *testing.T) {
	withLoad(t, true, func(t *testing.T, l *load) {
		l.get()
		wantAbout(t, "low priority beside gets", rates(l.scan(Caller{Owner: 1, Low: true}, 8))[0], fullSpeed)
	})
}

func TestOwnersGetEqualSharesHoweverManyScansTheyHave(t *testing.T) {
	for _, gets := range []bool{false, true} {
		withLoad(t, false, func(t *testing.T, l *load) {
			many := l.scan(Caller{Owner: 1}, 32)
			if gets {
				l.get()
			}
			time.Sleep(time.Second)
			r := rates(many, l.scan(Caller{Owner: 2}, 4), l.scan(Caller{Owner: 3}, 16))
			wantAbout(t, fmt.Sprint("4 scans of 32; gets: ", gets), r[1]/r[0], 1)
			wantAbout(t, fmt.Sprint("16 scans of 32; gets: ", gets), r[2]/r[0], 1)
		})
	}
}

func TestLowPriorityScansYieldToEverythingElse(t *testing.T) {
	for _, c := range []struct {
		name  string
		other func(*load)
		want  float64
	}{
		{"gets", (*load).get, yielding / 4},
		{"gets that are not delayed", func(l *load) { l.getAt(2000, 0) }, fullSpeed},
		{"scans", func(l *load) { l.scan(Caller{Owner: 2}, 1) }, halfACore},
	} {
		withLoad(t, false, func(t *testing.T, l *load) {
			s := l.scan(Caller{Owner: 1, Low: true}, 8)
			l.scan(Caller{}, 1)
			wantAbout(t, "beside the cluster's own scans", rates(s)[0], fullSpeed)
			c.other(l)
			wantAbout(t, "beside "+c.name, rates(s)[0], c.want)
		})
	}
}

func TestOnlyLongPagesWaitBehindLongPages(t *testing.T) {
	withLoad(t, false, func(t *testing.T, l *load) {
		l.get()
		l.scan(Caller{Owner: 1}, 64)
		time.Sleep(time.Second)
		own := Caller{Owner: 1}
		for _, c := range []struct {
			name   string
			page   Page
			result Result
			waits  bool
		}{
			{"a scan of the cluster", Page{Wide: true}, Result{}, false},
			{"a first page", Page{Caller: own, From: []byte("a")}, Result{Rows: 9, Next: []byte("b")}, false},
			{"the page after it", Page{Caller: own, From: []byte("b\x00")}, Result{}, true},
			{"that page again, now that it is known to be the last", Page{Caller: own, From: []byte("b\x00")}, Result{}, false},
			{"a few rows", Page{Caller: own, From: []byte("c"), Limit: 9, Wide: true}, Result{Rows: 9, Next: []byte("d")}, false},
			{"the next few rows", Page{Caller: own, From: []byte("d"), Limit: 9}, Result{}, false},
			{"a whole shard", Page{Caller: own, From: []byte("e"), Wide: true}, Result{}, true},
		} {
			began := time.Now()
			c.page.Read = func(int) Result { return c.result }
			if err := l.Do(l.ctx, c.page); err != nil {
				t.Fatal(err)
			}
			if took := time.Since(began); (took > 10*time.Millisecond) != c.waits {
				t.Errorf("%s has waited for %s", c.name, took)
			}
		}
	})
}

func TestEveryScanMakesProgressAndAFloodLeavesOthersTheirShare(t *testing.T) {
	withLoad(t, false, func(t *testing.T, l *load) {
		l.get()
		const scans = 1000
		flood := l.scan(Caller{Owner: 1}, scans)
		r := rates(flood, l.scan(Caller{Owner: 2}, 2))
		if n := flood.pages.Load(); n < scans {
			t.Errorf("%d scans have read only %d pages in a second", scans, n)
		}
		wantAbout(t, "another owner", r[1], yielding)

		ctx, cancel := context.WithTimeout(l.ctx, 100*time.Millisecond)
		defer cancel()
		if err := l.Do(ctx, Page{Caller: Caller{Owner: 1}, Wide: true, Read: func(int) Result { return Result{} }}); err != nil {
			t.Errorf("a page with little time: %v", err)
		}
	})
}

// countedBudget has room for so many pages.
type countedBudget struct{ atomic.Int64 }

func (r *countedBudget) Full() bool { return r.Load() == 0 }
func (r *countedBudget) Take()      { r.Add(-1) }

func TestAReceiverWithoutRoomHoldsNoTurn(t *testing.T) {
	withLoad(t, false, func(t *testing.T, l *load) {
		budget, read := &countedBudget{}, make(chan int, 10)
		for i := range cap(read) {
			l.Submit(Page{Caller: Caller{Owner: 1}, Wide: true, Budget: budget, Read: func(int) Result {
				read <- i
				return Result{}
			}})
		}
		wantAbout(t, "other scans of the owner", rates(l.scan(Caller{Owner: 1}, 8))[0], fullSpeed)
		var order []int
		for range cap(read) {
			if len(read) > 0 {
				t.Fatal("a page was read without room")
			}
			budget.Add(1)
			l.Wake()
			order = append(order, <-read)
			synctest.Wait()
		}
		if !slices.IsSorted(order) {
			t.Errorf("the pages were read in the order %v", order)
		}
	})
}

func TestAPageIsNotReadAfterItsCallerHasLeft(t *testing.T) {
	withLoad(t, false, func(t *testing.T, l *load) {
		budget := &countedBudget{}
		ctx, cancel := context.WithTimeout(l.ctx, time.Second)
		defer cancel()
		err := l.Do(ctx, Page{Budget: budget, Read: func(int) Result {
			t.Error("the page was read")
			return Result{}
		}})
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v", err)
		}
		budget.Add(1)
		l.Wake()
	})
}

// Hazard: the caller asks for its next page before the queue knows where the last one ended. That page counts as short, and does not yield.
func TestAQuickCallerHasOnlyOneShortPage(t *testing.T) {
	q := New(Config{Workers: 4, Registerer: prometheus.NewRegistry()})
	for i := range 5000 {
		page := Page{Caller: Caller{Owner: 1}, From: fmt.Append(nil, i), Read: func(int) Result {
			q.mu.Lock()
			if i > 0 && q.mu.running[long] == 0 {
				t.Errorf("page %d counts as short", i)
			}
			time.AfterFunc(0, q.mu.Unlock) // the worker has to wait for the lock, which gives the caller a start
			return Result{Next: fmt.Append(nil, i+1)}
		}}
		if err := q.Do(t.Context(), page); err != nil {
			t.Fatal(err)
		}
	}
}
