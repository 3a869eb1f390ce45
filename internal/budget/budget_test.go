package budget

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// fill reserves single bytes until the account is refused.
func fill(a *Account) (held []Reservation) {
	for r := a.Reservation(); r.Resize(1); r = a.Reservation() {
		held = append(held, r)
	}
	return held
}

func TestAnOwnerGetsThreeQuartersOfWhatOthersDoNotUse(t *testing.T) {
	p := New(64, 0)
	first, second, unowned := fill(p.Account("a")), fill(p.NewAccount()), fill(p.Account(""))
	if got := []int{len(first), len(second), len(unowned)}; !slices.Equal(got, []int{48, 12, 4}) {
		t.Errorf("the accounts hold %v", got)
	}
	if !p.Account("a").HoldsMost() || p.Account("").HoldsMost() {
		t.Error("the wrong account holds most")
	}
	unowned[0].Release()
	if len(fill(p.Account("a"))) != 0 || len(fill(p.Account("idle"))) != 1 {
		t.Error("the last byte must go to an owner that holds nothing")
	}
}

func TestOnlyASoleHolderAndOvertakePassAWaitingRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := New(100, 0).Account("")
		first, large, short := a.Reservation(), a.Reservation(), a.Reservation()
		first.Force(50)
		waited := make(chan error)
		go func() { waited <- large.Wait(t.Context(), 100) }()
		synctest.Wait()
		if !first.Resize(60) {
			t.Error("the only holder cannot grow")
		}
		if short.Resize(10) || short.Overtake(41) || !short.Overtake(10) {
			t.Error("a new request must pass the queue only by Overtake, and within the limit")
		}
		if first.Resize(70) {
			t.Error("one of two holders has passed the queue")
		}
		first.Release()
		short.Release()
		if err := <-waited; err != nil {
			t.Error(err)
		}
	})
}

func TestResizeKeepsToTheLimitAndForceDoesNot(t *testing.T) {
	p := New(100, 10)
	r, other := p.NewAccount().Reservation(), p.Account("").Reservation()
	if !r.Resize(50) || !r.Resize(100) || r.Resize(101) || r.Size() != 100 {
		t.Errorf("a reservation that is alone has grown to %d", r.Size())
	}
	if !other.Resize(10) || other.Resize(11) {
		t.Error("a full pool must admit exactly the small reservations")
	}
	other.Force(30)
	if !r.Resize(90) || p.Used() != 120 {
		t.Errorf("%d bytes are used", p.Used())
	}
	r.Release()
	other.Release()
	if allocs := testing.AllocsPerRun(10, func() { r.Resize(50); r.Release() }); allocs != 0 || p.Used() != 0 {
		t.Errorf("%v allocations, and %d bytes are left", allocs, p.Used())
	}
}

func TestNothingOvertakesAWaiterUntilItGivesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, stopped := New(100, 0), errors.New("stopped")
		release, _ := p.Acquire(t.Context(), 60)
		ctx, cancel := context.WithCancelCause(t.Context())
		large, small, done := p.NewAccount().Reservation(), p.NewAccount().Reservation(), make(chan error, 2)
		go func() { done <- large.Wait(ctx, 1000) }()
		synctest.Wait()
		go func() { done <- small.Wait(t.Context(), 40) }()
		synctest.Wait()
		if len(done) > 0 || len(fill(p.NewAccount())) > 0 || !p.Waiting() {
			t.Fatal("a small request has overtaken the large one")
		}
		cancel(stopped)
		if err := errors.Join(<-done, <-done); !errors.Is(err, stopped) || p.Used() != 100 || p.Waiting() {
			t.Fatalf("%v, and %d bytes are used", err, p.Used())
		}
		release()
		release()
		if err := small.Wait(t.Context(), 1000); err != nil || !small.Resize(500) || p.Used() != 100 {
			t.Errorf("a request above the limit: %v, and %d bytes are used", err, p.Used())
		}
	})
}

func TestAccountsTakeTurnsAndOneOverItsShareDelaysNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, granted := New(4, 0), make(chan string, 10)
		ask := func(owner string) {
			go func() {
				r := p.Account(owner).Reservation()
				if r.Wait(t.Context(), 1) == nil {
					granted <- owner
				}
			}()
			synctest.Wait()
		}
		held := fill(p.Account("greedy"))
		for _, owner := range []string{"greedy", "modest", "", "", "late"} {
			ask(owner)
		}
		for i := range held {
			held[i].Release()
			synctest.Wait()
		}
		if got := []string{<-granted, <-granted, <-granted, <-granted}; !slices.Equal(got, []string{"modest", "", "late", "greedy"}) {
			t.Errorf("granted to %q", got)
		}
	})
}

func TestConcurrentRequestsStayWithinTheLimitAndLeaveNothing(t *testing.T) {
	p := New(20, 1)
	var wg sync.WaitGroup
	for i := range int64(16) {
		wg.Go(func() {
			for n := range int64(500) {
				r := p.Account([]string{"", "a", "b"}[i%3]).Reservation()
				err := r.Wait(t.Context(), (i+n)%23)
				r.Resize(n % 9)
				runtime.Gosched()
				if used := p.Used(); err != nil || used > p.Limit() {
					t.Errorf("%v, and %d bytes are used", err, used)
				}
				r.Release()
			}
		})
	}
	wg.Wait()
	if p.Used() != 0 || p.Waiting() || p.Account("a").Held() != 0 {
		t.Errorf("%d bytes are left", p.Used())
	}
}

func TestAPoolForgetsOnlyTheAccountsThatAreNotInUse(t *testing.T) {
	p := New(4, 0)
	r := p.Account("busy").Reservation()
	r.Resize(1)
	defer r.Release()
	for i := range 100 {
		p.Account(fmt.Sprint(i))
	}
	for names, end := 0, time.Now().Add(time.Minute); names != 1; {
		runtime.GC()
		names = 0
		for range p.named.Range {
			names++
		}
		if time.Now().After(end) || p.Account("busy").Held() != 1 {
			t.Fatalf("%d names are known, and the busy account holds %d", names, p.Account("busy").Held())
		}
	}
}

func TestOnlyAReaderThatStallsWhileMemoryIsShortIsEvicted(t *testing.T) {
	const timeout, never = 5 * time.Second, time.Minute
	type client struct {
		*Unread
		short, closed atomic.Bool
		end           func()
	}
	for name, c := range map[string]struct {
		after3s  func(*client)
		released time.Duration
		closed   bool
	}{
		"memory is plentiful": {func(*client) {}, never, false},
		"memory is short":     {func(c *client) { c.short.Store(true) }, timeout, true},
		"it reads a part":     {func(c *client) { c.short.Store(true); c.Progress() }, 3*time.Second + timeout, true},
		"it reads all":        {func(c *client) { c.short.Store(true); c.Release() }, 3 * time.Second, false},
		"it is abandoned":     {func(c *client) { c.short.Store(true); c.Abandon() }, timeout, false},
		"it disconnects":      {func(c *client) { c.closed.Store(true) }, 3*time.Second + checkEvery, true},
		"its context ends":    {func(c *client) { c.end() }, 3 * time.Second, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			conn, end := context.WithCancel(t.Context())
			reader, began, released := &client{end: end}, time.Now(), make(chan time.Duration, 2)
			reader.Unread = KeepUntilRead(Reader{Timeout: timeout, Short: reader.short.Load, Conn: conn, Gone: func(evict bool) bool {
				reader.closed.CompareAndSwap(false, evict)
				return reader.closed.Load()
			}}, func() { released <- time.Since(began) })
			synctest.Sleep(3 * time.Second)
			c.after3s(reader)
			time.Sleep(never - 3*time.Second)
			reader.Release()
			if got := <-released; got != c.released || reader.closed.Load() != c.closed || len(released) > 0 {
				t.Errorf("%s: released %d times after %s, closed: %t", name, 1+len(released), got, reader.closed.Load())
			}
		})
	}
}
