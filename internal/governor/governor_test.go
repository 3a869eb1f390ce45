package governor

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/clock"
)

func withGovernor(t *testing.T, test func(*testing.T, *Governor)) {
	synctest.Test(t, func(t *testing.T) { test(t, New(clock.Process(), nil, true)) })
}

// serve has foreground requests meet a wait, one after another, for a time.
func (g *Governor) serve(c Cause, wait, d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); {
		g.NoteRequest()
		time.Sleep(wait)
		g.NoteWait(c, wait, 0)
	}
}

// onMachine simulates cores with one run queue. Requests take a part of them, and two workers for each core scan in steps of 3 ms.
// It returns the part of the cores that the scans get, and the p99 of the wait for a core.
func onMachine(g *Governor, cores int, load float64) (scanned float64, p99 time.Duration) {
	const tick, step, settle, end = 100 * time.Microsecond, 3 * time.Millisecond, 5 * time.Second, 25 * time.Second
	var queued time.Duration // work, divided by the cores
	resumes, rng := make([]time.Duration, 2*cores), rand.New(rand.NewPCG(1, 2))
	var waits []time.Duration
	var probeEnds, probeWait time.Duration
	for now := time.Duration(0); now < end; now += tick {
		if now%time.Millisecond == 0 {
			time.Sleep(time.Millisecond)
			g.NoteRequest()
		}
		if now == settle {
			scanned, waits = 0, waits[:0]
		}
		queued = max(queued+time.Duration(load*rng.ExpFloat64()*float64(tick))-tick, 0)
		for i := range resumes {
			if now >= resumes[i] {
				worked := queued + step
				resumes[i] = now + worked + g.Pause(Scan, worked)
				queued += step / time.Duration(cores)
				scanned += float64(step) / float64(cores)
			}
		}
		waits = append(waits, queued)
		if now >= probeEnds {
			g.NoteWait(CPU, probeWait, 0)
			probeEnds, probeWait = now+tolerance/2+queued, queued
		}
	}
	slices.Sort(waits)
	return scanned / float64(end-settle), waits[len(waits)*99/100]
}

func TestBackgroundWorkGetsWhatIsSpareOnAnyNumberOfCores(t *testing.T) {
	for _, cores := range []int{1, 2, 8, 64} {
		for _, load := range []float64{0.01, 0.5, 0.8} {
			t.Run(fmt.Sprint(cores, " cores, load ", load), func(t *testing.T) {
				withGovernor(t, func(t *testing.T, g *Governor) {
					scanned, p99 := onMachine(g, cores, load)
					if scanned < (1-load)/1.3 || p99 > 2*tolerance {
						t.Errorf("scans get %.2f of the cores, and requests wait for %s", scanned, p99)
					}
					if _, unpaced := onMachine(nil, cores, load); load > 0.5 && unpaced < 3*p99 {
						t.Errorf("requests wait for %s, and for only %s without a governor", p99, unpaced)
					}
				})
			})
		}
	}
}

func TestEachKindKeepsItsFloorAndItsRank(t *testing.T) {
	const price = 1.01 // a repair gains a little from the time that it loses
	withGovernor(t, func(t *testing.T, g *Governor) {
		for range 100 {
			g.serve(CPU, 2*tolerance, time.Millisecond)
			for k := range numKinds - 1 {
				if g.Share(k) > price*g.Share(k+1) {
					t.Fatalf("%s gets more than %s", k, k+1)
				}
			}
		}
		for k := range numKinds {
			if share := g.Share(k); share < kinds[k].minimum || share > price*kinds[k].minimum || g.Yielded()[k][CPU] == 0 {
				t.Errorf("%s gets %g, and has yielded %v", k, g.Share(k), g.Yielded()[k])
			}
		}
		var paused time.Duration
		for range 1000 {
			paused += g.Pause(Archive, 10*time.Microsecond)
		}
		if paused != 30*time.Millisecond {
			t.Errorf("10 ms of work in small steps have earned a pause of %s", paused)
		}
	})
}

func TestOnlyALastingDelayOfForegroundRequestsSlowsWorkDown(t *testing.T) {
	for name, before := range map[string]func(*Governor){
		"many quick requests": func(g *Governor) { g.serve(CPU, 20*time.Microsecond, time.Second) },
		"one stall":           func(g *Governor) { g.serve(CPU, time.Minute, time.Minute) },
		"delays without requests": func(g *Governor) {
			for range 100 {
				time.Sleep(free)
				g.NoteWait(CPU, free, 0)
			}
		},
		"one delay of many shards": func(g *Governor) {
			g.serve(Commits, free, free)
			for range 100 {
				g.NoteWait(Commits, free, 0)
			}
		},
		"requests that have ended": func(g *Governor) {
			g.serve(CPU, free, time.Minute)
			time.Sleep(linger)
		},
		"delays that have ended": func(g *Governor) {
			g.serve(CPU, free, time.Minute)
			g.serve(CPU, time.Millisecond, trialTime+leak*(full-free))
		},
	} {
		withGovernor(t, func(t *testing.T, g *Governor) {
			before(g)
			if share := g.Share(Backup); share < 1 {
				t.Errorf("after %s, a backup gets %.2f", name, share)
			}
		})
	}
}

func TestADiskIsJudgedByItsOwnSpeed(t *testing.T) {
	for _, usual := range []time.Duration{50 * time.Microsecond, time.Millisecond, 30 * time.Millisecond} {
		withGovernor(t, func(t *testing.T, g *Governor) {
			flushesAfter := func(syncs int, took time.Duration) float64 {
				for range syncs {
					g.NoteRequest()
					time.Sleep(took)
					g.NoteSync(took)
				}
				return g.Share(Flush)
			}
			slow := 5*usual + 3*tolerance
			if idle, busy := flushesAfter(100, usual), flushesAfter(20, slow); idle < 1 || busy > kinds[Flush].minimum {
				t.Errorf("flushes get %.2f beside syncs of %s, and %.2f if those take %s", idle, usual, busy, slow)
			}
			cached := g.Share(Scan)
			g.NoteRead(usual)
			if cold := g.Share(Scan); cached < 1 || cold > kinds[Scan].minimum {
				t.Errorf("scans get %.2f while they are cached, and %.2f once they read the disk", cached, cold)
			}
			if share := flushesAfter(2000, slow); share < 1 {
				t.Errorf("flushes get %.2f on a disk that has become slower for good", share)
			}
		})
	}
}

func TestABacklogOfCompactionsSlowsOnlyWorkThatCanWaitForThem(t *testing.T) {
	withGovernor(t, func(t *testing.T, g *Governor) {
		g.SetBehind(true)
		time.Sleep(time.Hour)
		if g.Share(Move) == 1 || g.Share(Flush) < 1 || g.Share(Scan) < 1 {
			t.Errorf("moves get %.2f, flushes %.2f and scans %.2f", g.Share(Move), g.Share(Flush), g.Share(Scan))
		}
		g.SetBehind(false)
		if g.Share(Move) < 1 {
			t.Error("moves stay slow")
		}
	})
}

func TestTheProbeRunsOnlyBesideBothKindsOfWork(t *testing.T) {
	withGovernor(t, func(t *testing.T, g *Governor) {
		for _, c := range []struct{ requests, work bool }{{true, true}, {true, false}, {true, true}, {false, true}, {false, false}} {
			for range 100 {
				if c.requests {
					g.NoteRequest()
				}
				if c.work {
					g.Share(Scan)
				}
				time.Sleep(linger / 50)
			}
			synctest.Wait()
			g.mu.Lock()
			if g.mu.probing != (c.requests && c.work) {
				t.Errorf("%+v: probing is %t", c, g.mu.probing)
			}
			g.mu.Unlock()
		}
	})
}

// This test uses the real scheduler. A busier machine only makes it end sooner.
func TestTheProbeFindsBusyCores(t *testing.T) {
	g := New(clock.Process(), nil, true)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var found atomic.Bool
	var hogs sync.WaitGroup
	for range 4 * runtime.GOMAXPROCS(0) {
		hogs.Go(func() {
			for !found.Load() && ctx.Err() == nil {
				g.NoteRequest()
			}
		})
	}
	for g.Share(Scan) > math.Sqrt(kinds[Scan].minimum) && ctx.Err() == nil {
		time.Sleep(time.Millisecond)
	}
	found.Store(true)
	hogs.Wait()
	if ctx.Err() != nil {
		t.Error("scans do not yield")
	}
}
