package governor

import (
	"math/rand/v2"
	"testing"
	"time"
)

const ms = time.Millisecond

// handClock moves only when a test moves it.
type handClock struct{ now time.Duration }

func (c *handClock) Boot() time.Duration { return c.now }
func (c *handClock) Wall() time.Time     { return time.Unix(0, int64(c.now)) }

// host runs a backup or a restore beside requests. Both pause in the same way, after about each millisecond of work.
type host struct {
	*Governor
	handClock
	// Every so often, requests meet a wait. It may depend on the part of that time in which the job has worked.
	every func() time.Duration
	wait  func(busy float64) time.Duration

	done, delayed time.Duration
}

func newHost(every time.Duration, wait func(busy float64) time.Duration) *host {
	h := &host{every: func() time.Duration { return every }, wait: wait}
	h.Governor = New(&h.handClock, nil, false)
	return h
}

func always(d time.Duration) func(float64) time.Duration {
	return func(float64) time.Duration { return d }
}

// runWhile runs the job. A wait stops it too.
func (h *host) runWhile(more func() bool) {
	var resumes, waited time.Duration
	for more() {
		before, span := h.done, max(h.every()-waited, ms)
		for end := h.now + span; h.now < end && more(); {
			h.NoteRequest()
			if h.now += ms; h.now > resumes {
				h.done += ms
				resumes = h.now + h.Pause(Backup, ms)
			}
		}
		waited = h.wait(float64(h.done-before) / float64(span))
		h.now += waited
		h.delayed += max(waited-tolerance, 0)
		h.NoteWait(CPU, waited, 0)
	}
}

// runFor returns the job's part of its full speed, and the part of the time in which requests were delayed.
func (h *host) runFor(d time.Duration) (speed, delayed float64) {
	began := h.now
	h.done, h.delayed = 0, 0
	h.runWhile(func() bool { return h.now < began+d })
	return float64(h.done) / float64(h.now-began), float64(h.delayed) / float64(h.now-began)
}

func TestAJobBesideUnrelatedStallsTakesAtMostTwiceAsLong(t *testing.T) {
	for _, c := range []struct {
		job, stall, every time.Duration
		random            bool
	}{
		{3 * time.Second, 30 * ms, time.Second / 3, false},
		{time.Hour, 30 * ms, time.Second / 3, false},
		{time.Minute, 100 * ms, time.Second / 3, false},
		{time.Minute, 200 * ms, 700 * ms, false},
		{time.Minute, 10 * ms, 50 * ms, false},
		{10 * time.Minute, 30 * ms, time.Second / 3, true},
	} {
		h := newHost(c.every, always(c.stall))
		if rng := rand.New(rand.NewPCG(1, 2)); c.random {
			h.every = func() time.Duration { return scale(c.every, rng.ExpFloat64()) }
		}
		h.runWhile(func() bool { return h.done < c.job })
		t.Logf("%+v: %.2f times as long", c, float64(h.now)/float64(c.job))
		if h.now > 2*c.job {
			t.Error("that is too long")
		}
	}
}

// In each case, the delays at full speed are several times those at the floor.
func TestWorkStillYieldsToTheDelaysThatItAdds(t *testing.T) {
	for name, c := range map[string]struct{ without, added time.Duration }{
		"on a quiet machine":       {0, 40 * ms},
		"even at its floor":        {tolerance, 80 * ms},
		"to other delays":          {10 * ms, 40 * ms},
		"to the stalls of a quota": {25 * ms, 45 * ms},
	} {
		const every = 100 * ms
		wait := func(busy float64) time.Duration { return c.without + scale(c.added, busy) }
		speed, delayed := newHost(every, wait).runFor(10 * time.Minute)
		atMinimum := float64(max(wait(kinds[Backup].minimum)-tolerance, 0)) / float64(every)
		t.Logf("%s: the work gets %.2f, and requests are delayed for %.3f of the time, or %.3f at its floor", name, speed, delayed, atMinimum)
		if delayed > atMinimum+1.5/leak {
			t.Error("the work adds too much")
		}
	}
}

func TestABaselineEndsSoonAfterItsStalls(t *testing.T) {
	for _, stalls := range []time.Duration{2 * time.Second, time.Hour} {
		h := newHost(100*ms, always(30*ms))
		h.runFor(stalls)
		h.wait = func(busy float64) time.Duration { return scale(30*ms, busy) } // the job takes their place
		h.runFor(min(trust*stalls, longestTrust) + 2*trialTime)
		if _, delayed := h.runFor(10 * time.Second); delayed > 1.5/leak {
			t.Errorf("after stalls for %s, the job still delays requests for %.3f of the time", stalls, delayed)
		}
	}
}

func TestAQueueThatDrainsIsNoBaseline(t *testing.T) {
	h := newHost(100*ms, always(40*ms))
	h.runWhile(func() bool { return h.Share(Backup) > kinds[Backup].minimum })
	h.runFor(trialTime / 3)
	h.wait = always(0)
	h.runFor(trialTime)
	h.NoteWait(CPU, free, 0)
	if share := h.Share(Backup); share > 0.25 {
		t.Errorf("yielding has helped, and yet the job gets %.2f", share)
	}
}

// Such delays barely exceed the leak, and a trial can miss them.
func TestWorkLosesLittleTimeIfFewStallsMeetARequest(t *testing.T) {
	for _, c := range []struct {
		met     float64
		longest time.Duration
	}{{1, 18 * ms}, {1, 30 * ms}, {0.75, 30 * ms}, {0.5, 30 * ms}, {0.5, 45 * ms}} {
		const runs = 100
		var mean, worst float64
		for seed := range uint64(runs) {
			rng := rand.New(rand.NewPCG(seed, 0))
			h := newHost(time.Second/3, func(float64) time.Duration {
				if rng.Float64() >= c.met {
					return 0
				}
				return c.longest - scale(10*ms, rng.Float64())
			})
			h.runFor(20 * time.Second)
			lost := h.Yielded()[Backup][CPU].Seconds()
			mean, worst = mean+lost/runs, max(worst, lost)
		}
		t.Logf("%+v: the work loses %.1f s of 20 s, and at most %.1f s", c, mean, worst)
		if mean > 5 || c.met == 1 && worst > 5 {
			t.Error("that is too much")
		}
	}
}

// A trial begins with a delay, so a pattern can put all further delays into its first half.
func TestATrialMeetsAnyPatternOfStalls(t *testing.T) {
	for length := 2; length <= 6; length++ {
		for pattern := range 1 << length {
			stall := 0
			h := newHost(time.Second/3, func(float64) time.Duration {
				stall++
				return time.Duration(pattern>>(stall%length)&1) * 30 * ms
			})
			h.runFor(20 * time.Second)
			if lost := h.Yielded()[Backup][CPU]; lost > 10*time.Second {
				t.Errorf("with the pattern %0*b, the work loses %s of 20 s", length, pattern, lost)
			}
		}
	}
}

// Each node follows shards of all others, so it is at its floor during all their trials.
func TestTheTrialsOfManyLeadersComeIntoStep(t *testing.T) {
	const nodes, tick, every, settle, end = 30, 10 * ms, 300 * ms, 3 * time.Minute, 10 * time.Minute
	var clock handClock
	var all [nodes]*Governor
	for i := range all {
		all[i] = New(&clock, nil, false)
	}
	var hintUntil, atMinimum time.Duration
	for ; clock.now < end; clock.now += tick {
		for i, g := range all {
			g.NoteRequest()
			stallsFrom := time.Duration(i) * (2*time.Second + tick)
			stalled := clock.now >= stallsFrom && (clock.now-stallsFrom)%every == 0
			if stalled {
				hintUntil = max(hintUntil, clock.now+g.NoteWait(Commits, 30*ms, 0))
			}
			if clock.now < hintUntil {
				g.NoteSlowLeader()
			}
		}
		if clock.now >= settle && all[0].Share(Backup) < 1 {
			atMinimum += tick
		}
	}
	part := float64(atMinimum) / float64(end-settle)
	t.Logf("the work yields for %.2f of the time", part)
	if part > 0.1 {
		t.Error("that is too much")
	}
}

func TestStallsThatNoTrialMeetsDoNotKeepABucketFull(t *testing.T) {
	h := newHost(trialTime, always(30*ms))
	h.overload(Backup, trialTime)
	h.runFor(leak * full)
	if share := h.Share(Backup); share < 1 {
		t.Errorf("the job gets %.2f", share)
	}
}

func TestABaselineOfShortWaitsPaysForNoLongOnes(t *testing.T) {
	const ms = time.Millisecond
	for wait, want := range map[time.Duration]time.Duration{10 * ms: 0, 150 * ms: 3 * free} {
		var b bucket
		now := time.Hour
		b.beginTrial(now)
		for ; b.onTrial(); now += 25 * ms {
			b.add(10*ms, now)
			b.drain(now, now+25*ms)
		}
		b.drain(now, now+2*trialTime)
		now += 2 * trialTime
		for range 3 {
			now += 200 * ms
			b.add(wait, now)
		}
		if b.level != want {
			t.Errorf("three waits of %s fill the bucket to %s, want %s", wait, b.level, want)
		}
	}
}
