package clock

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	down   = time.Duration(math.MinInt64) // the error of a peer that refuses calls
	silent = down + 1                     // of one that does not respond
)

// machines are clocks with errors. The first belongs to the node under test, and the others to its peers.
type machines struct {
	Clock
	errors    []atomic.Int64
	suspended atomic.Int64
	latency   time.Duration // each way
}

func (m *machines) set(errors ...time.Duration) {
	for i, e := range errors {
		m.errors[i].Store(int64(e))
	}
}

func (m *machines) Boot() time.Duration { return m.Clock.Boot() + time.Duration(m.suspended.Load()) }
func (m *machines) Wall() time.Time {
	return time.Now().Round(0).Add(time.Duration(m.errors[0].Load()))
}

func (m *machines) peers() (ids []base.StoreID) {
	for i := range m.errors[1:] {
		ids = append(ids, base.StoreID(i+1))
	}
	return ids
}

func (m *machines) read(ctx context.Context, id base.StoreID) (time.Time, error) {
	e := time.Duration(m.errors[id].Load())
	if e == silent {
		<-ctx.Done()
	}
	if e == silent || e == down || !ctxutil.Sleep(ctx, m.latency) {
		return time.Time{}, errors.New("no response")
	}
	defer time.Sleep(m.latency)
	return time.Now().Add(e), nil
}

// startAgreed runs an Agreed until the test ends.
func startAgreed(t *testing.T, latency time.Duration, errors ...time.Duration) (*Agreed, *machines) {
	m := &machines{Clock: Process(), errors: make([]atomic.Int64, len(errors)), latency: latency}
	m.set(errors...)
	a := NewAgreed(AgreedConfig{Own: m, Peers: m.peers, Read: m.read, Logger: slog.New(slog.DiscardHandler)})
	if n := a.Bounds().Clocks; n != 0 {
		t.Errorf("%d clocks before the first survey", n)
	}
	var wg sync.WaitGroup
	wg.Go(func() { a.Run(t.Context()) })
	t.Cleanup(wg.Wait)
	synctest.Wait()
	return a, m
}

// wantErrors checks the distances of the bounds and of Wall from the true time.
func wantErrors(t *testing.T, a *Agreed, earliest, wall, latest time.Duration) {
	t.Helper()
	got := [3]time.Duration{time.Until(a.Earliest().Wall()), time.Until(a.Wall()), time.Until(a.Bounds().Latest)}
	if want := [3]time.Duration{earliest, wall, latest}; got != want {
		t.Errorf("earliest, wall and latest have the errors %v, want %v", got, want)
	}
}

func TestTheBoundsEncloseTheTimeOfAMajority(t *testing.T) {
	const h, ms = time.Hour, time.Millisecond
	for name, c := range map[string]struct {
		errors                 []time.Duration
		earliest, wall, latest time.Duration
	}{
		"alone":                      {[]time.Duration{h}, h, h, h},
		"nobody responds":            {[]time.Duration{h, down, silent}, h, h, h},
		"small differences":          {[]time.Duration{50 * ms, 0, 0}, 50 * ms, 50 * ms, 50 * ms},
		"ahead":                      {[]time.Duration{h, 0, 0}, 0, 0, 0},
		"behind":                     {[]time.Duration{-h, 0, 0}, 0, 0, 0},
		"a peer is centuries ahead":  {[]time.Duration{0, math.MaxInt64, 0}, 0, 0, 0},
		"two of five are ahead":      {[]time.Duration{h, h, 0, 0, 0}, 0, 0, 0},
		"two of four are ahead":      {[]time.Duration{h, h, 0, 0}, 0, h, h},
		"ahead, and a peer is down":  {[]time.Duration{h, down, 0}, 0, h, h},
		"behind, and a peer is down": {[]time.Duration{-h, silent, 0}, -h, -h, 0},
		"no majority responds":       {[]time.Duration{0, -h, down, down, down}, -h, 0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, _ := startAgreed(t, 0, c.errors...)
				time.Sleep(time.Minute)
				wantErrors(t, a, c.earliest, c.wall, c.latest)
			})
		})
	}
}

func TestDistanceIsNotTakenForAWrongClock(t *testing.T) {
	for _, own := range []time.Duration{0, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			a, _ := startAgreed(t, 300*time.Millisecond, own, 0, 0)
			time.Sleep(time.Minute)
			wantErrors(t, a, 0, 0, 0)
		})
	}
}

func TestAJumpCountsOnlyOnceAMajorityHasMadeIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const h = time.Hour
		a, m := startAgreed(t, 0, 0, h, 0)
		m.set(h, 0, 0) // the peer's old reading must not confirm this
		wantErrors(t, a, 0, 0, 0)
		time.Sleep(time.Second)
		wantErrors(t, a, 0, 0, 0)

		m.set(h, down, down)
		time.Sleep(time.Minute)
		wantErrors(t, a, 0, 0, 0)

		m.set(h, h, 0)
		time.Sleep(2 * surveyRetry)
		wantErrors(t, a, h, h, h)
	})
}

func TestThePreviousSurveyBreaksATie(t *testing.T) {
	for _, errors := range [][]time.Duration{{time.Hour, 0}, {-time.Hour, 0}, {0, time.Hour}, {0, -time.Hour}} {
		synctest.Test(t, func(t *testing.T) {
			a, m := startAgreed(t, 0, 0, 0, silent)
			wantErrors(t, a, 0, 0, 0)
			if n := a.Bounds().Clocks; n != 2 {
				t.Errorf("%d clocks while a silent peer is awaited, want 2", n)
			}
			time.Sleep(surveyTimeout + time.Second)
			m.set(errors...)
			time.Sleep(time.Minute)
			wantErrors(t, a, 0, 0, 0)
		})
	}
}

func TestASuspensionWidensTheBounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, m := startAgreed(t, 0, 0, 0, 0)
		m.suspended.Store(int64(time.Hour))
		m.set(time.Hour, time.Hour, time.Hour)
		wantErrors(t, a, 0, time.Hour, time.Hour)
		time.Sleep(2 * Precision)
		wantErrors(t, a, time.Hour, time.Hour, time.Hour)
	})
}

func TestATimekeeperConfirmsNoAgeWithoutAMajority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, m := startAgreed(t, 0, 24*time.Hour, 0, down)
		var k Timekeeper
		k.Read(a)
		time.Sleep(Settles)
		if r := k.Read(a); r.Confirms(Settles) {
			t.Errorf("a clock that its only peer contradicts is believed: %+v", r)
		}
		m.set(24*time.Hour, 0, 0)
		time.Sleep(time.Minute)
		k.Read(a)
		time.Sleep(Settles)
		if r := k.Read(a); !r.Confirms(Settles) || !r.Now.Equal(time.Now()) {
			t.Errorf("the time of the majority is not believed: %+v", r)
		}
	})
}
