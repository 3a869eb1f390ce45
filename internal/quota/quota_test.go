package quota

import (
	"fmt"
	"sync"
	"testing"
	"time"
)

type fakeClock struct{ now time.Duration }

func (c *fakeClock) Boot() time.Duration { return c.now }
func (c *fakeClock) Wall() time.Time     { return time.Unix(0, int64(c.now)) }

func newTable(c *fakeClock, limits *Limits) *Table {
	return New(Config{Clock: c, Limits: func(Who) Limits { return *limits }, Remedy: func(Who, Kind) string { return "ask for more" },
		Log: func(*Refusal, uint64) {}})
}

func TestRequestsKeepTheirRateHoweverTheyCome(t *testing.T) {
	for _, limit := range []int64{1, 7, 1000, 3_000_000} {
		for _, frame := range []int{1, 3, 500} {
			if limit > 1000*int64(frame)*10 {
				continue // the same, for a long time
			}
			clock := &fakeClock{now: 100 * 24 * time.Hour}
			a := newTable(clock, &Limits{None, None, None, limit}).Account(Who{Principal: "shop"})
			var got int64
			const seconds = 10
			for range seconds * 1000 {
				clock.now += time.Millisecond
				for n := frame; n == frame; {
					n, _ = a.Request(frame)
					got += int64(n)
				}
			}
			want := limit * (seconds + 1) // what was saved at the beginning comes with it
			if got < want*98/100-1 || got > want*102/100+1 {
				t.Errorf("limit %d, frames of %d: %d in %d s, want %d", limit, frame, got, seconds, want)
			}
		}
	}
}

func TestWhoWaitsAsLongAsAskedGetsItsTurn(t *testing.T) {
	clock := &fakeClock{now: time.Hour}
	a := newTable(clock, &Limits{None, None, None, 10}).Account(Who{Principal: "shop"})
	if n, pause := a.Request(14); n != 10 || pause < 399*time.Millisecond || pause > 401*time.Millisecond {
		t.Fatalf("%d allowed, the others after %s", n, pause)
	}
	clock.now += 401 * time.Millisecond
	if n, _ := a.Request(4); n != 4 {
		t.Errorf("%d of 4 after the pause", n)
	}
	// A call of more requests than a second has is possible, and paid for later.
	clock.now += time.Second
	if !a.Call(30) || a.Call(1) {
		t.Error("a large call is refused, or free")
	}
	clock.now += 2 * time.Second
	if a.Call(1) {
		t.Error("the large call was not paid for")
	}
	clock.now += 200 * time.Millisecond
	if !a.Call(1) {
		t.Error("it never ends")
	}
}

func TestLimitsChangeWhileTheyAreUsed(t *testing.T) {
	limits := &Limits{2, 2, 100, None}
	table := newTable(&fakeClock{now: 1}, limits)
	who := Who{Host: "10.0.0.1"}
	a, _ := table.Open(who, Connections)
	if _, r := table.Open(who, Connections); r != nil {
		t.Fatal(r)
	}
	_, r := table.Open(who, Connections)
	if want := "anonymous callers at 10.0.0.1 are at the limit of 2 connections at one node; ask for more"; r == nil || r.Error() != want {
		t.Fatalf("%v", r)
	}
	if limits[Connections] = 3; a.Room() != 100 {
		t.Errorf("room for %d", a.Room())
	}
	table.Refresh()
	if _, r := table.Open(who, Connections); r != nil {
		t.Error(r)
	}
}

func TestTheLogNamesWhoIsRefusedOnceInAWhile(t *testing.T) {
	clock := &fakeClock{now: time.Hour}
	table := newTable(clock, &Limits{1, 1, 1, 1})
	var lines []string
	table.cfg.Log = func(r *Refusal, total uint64) { lines = append(lines, fmt.Sprint(r.Who, " ", r.Kind, " ", total)) }
	for i := range 100 {
		table.Account(Who{Principal: fmt.Sprint("p", i)}).Refusal(Requests).Refused(2)
	}
	table.Account(Who{Principal: "shop"}).Refusal(Bytes).Refused(1)
	clock.now += logEvery
	table.Account(Who{Principal: "shop"}).Refusal(Requests).Refused(1)
	if got, want := fmt.Sprint(lines), "[p0 requests 2 shop bytes 1 shop requests 201]"; got != want {
		t.Errorf("%s, want %s", got, want)
	}
}

func TestCallersThatHaveGoneAreForgotten(t *testing.T) {
	table := newTable(&fakeClock{now: 1}, &Limits{None, None, None, None})
	stays, _ := table.Open(Who{Principal: "stays"}, Streams)
	for i := range 10 * maxIdle {
		a, _ := table.Open(Who{Host: fmt.Sprint(i)}, Connections)
		a.Close(Connections)
	}
	if n := len(table.Usage()); n > maxIdle {
		t.Errorf("%d callers are kept", n)
	}
	if table.Account(Who{Principal: "stays"}) != stays {
		t.Error("one that is there was forgotten")
	}
}

func TestManyStreamsShareALimit(t *testing.T) {
	table := newTable(&fakeClock{now: time.Hour}, &Limits{None, None, None, 1000})
	var wg sync.WaitGroup
	var mu sync.Mutex
	total := 0
	for range 8 {
		wg.Go(func() {
			a, _ := table.Open(Who{Principal: "shop"}, Streams)
			defer a.Close(Streams)
			for range 100 {
				n, _ := a.Request(7)
				mu.Lock()
				total += n
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	if total != 1000 {
		t.Errorf("%d allowed at one moment, want 1000", total)
	}
}

// BenchmarkFrame is what a frame of a stream costs: its requests, its bytes when they come and when they are answered.
func BenchmarkFrame(b *testing.B) {
	for _, limit := range []int64{None, 1 << 40} {
		b.Run(fmt.Sprintf("limited=%t", limit != None), func(b *testing.B) {
			a := newTable(&fakeClock{now: time.Hour}, &Limits{None, None, 1 << 30, limit}).Account(Who{Principal: "shop"})
			b.ReportAllocs()
			for b.Loop() {
				if n, _ := a.Request(16); n == 16 && a.Room() > 4096 {
					a.Hold(4096)
					a.Hold(-4096)
				}
			}
		})
	}
}
