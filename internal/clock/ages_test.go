package clock

import (
	"errors"
	"math/rand/v2"
	"testing"
	"time"
)

// setClock is moved by the test.
type setClock struct{ boot, offset time.Duration }

func (c *setClock) Boot() time.Duration { return c.boot }
func (c *setClock) Wall() time.Time     { return time.Unix(2e9, 0).Add(c.boot + c.offset) }

const month = 30 * 24 * time.Hour

func TestATimekeeperConfirmsAnAgeOnlyAfterASteadyRun(t *testing.T) {
	var k Timekeeper
	for i, step := range []struct {
		boot, offset, age time.Duration
		confirmed         bool
	}{
		{5 * time.Hour, 0, time.Minute, false}, // the first reading
		{5*time.Hour + time.Minute, time.Second, time.Minute, true},
		{5*time.Hour + time.Minute, time.Second, month, false},
		{6 * time.Hour, 0, month, true},
		{7 * time.Hour, month, month, false},
		{8 * time.Hour, -month, month, false},
		{9 * time.Hour, -month, month, true},
	} {
		c := &setClock{step.boot, step.offset}
		if cutoff, ok := k.Read(c).Cutoff(step.age); ok != step.confirmed || c.Wall().Sub(cutoff) != step.age {
			t.Errorf("step %d: the cutoff is %s, confirmed %t", i, cutoff, ok)
		}
	}
}

func recordsOf(timestamps []int64, after, inherited int64) Records {
	return Records{After: after, Last: int64(len(timestamps)), Inherited: inherited, Timestamp: func(n int64) (int64, error) { return timestamps[n-1], nil }}
}

// Writers with wrong and jumping clocks take turns. No record may expire early, and none may stay for ever.
func TestATimelineAgesRecordsUnderAnyClocks(t *testing.T) {
	const age = time.Minute
	offsets := []time.Duration{0, 0, month, -month, 30 * time.Second, -30 * time.Second}
	for seed := range uint64(200) {
		rng, c := rand.New(rand.NewPCG(seed, 0)), &setClock{}
		timeline := NewTimeline(c)
		var timestamps []int64
		var written []time.Duration
		var expired, inherited int64
		var resumed time.Duration
		for range 1000 {
			c.boot += time.Duration(rng.Int64N(int64(2 * time.Second)))
			if rng.IntN(20) == 0 {
				c.offset = offsets[rng.IntN(len(offsets))]
			}
			if n := len(timestamps); n > 0 && rng.IntN(50) == 0 {
				timeline, inherited, resumed = ResumeTimeline(c, timestamps[n-1]), int64(n), c.boot
			}
			timestamps, written = append(timestamps, timeline.Now()), append(written, c.boot)
			expired, _ = timeline.LastOlder(age, recordsOf(timestamps, expired, inherited))
			if expired > 0 && c.boot-written[expired-1] < age {
				t.Fatalf("seed %d: a record has expired at the age of %s", seed, c.boot-written[expired-1])
			}
			if kept := c.boot - max(written[expired], resumed); kept > age+2*time.Second {
				t.Fatalf("seed %d: one writer has kept a record for %s", seed, kept)
			}
		}
	}
}

func TestATimelineCopesWithTheTimestampsOfWrongClocks(t *testing.T) {
	const now, far = 2e9, 1e7
	for name, c := range map[string]struct {
		timestamps []int64
		want       int64
	}{
		"none old":           {[]int64{now - 9, now - 5, now}, 0},
		"some old":           {[]int64{now - 90, now - 70, now - 60, now}, 2},
		"first ahead":        {[]int64{now + far, now + far, now - 90, now - 80, now - 70, now}, 5},
		"last ahead":         {[]int64{now - 9, now - 5, now + far}, 0},
		"behind in between":  {[]int64{now - 90, now - 9, now - far, now - far, now}, 1},
		"behind after young": {[]int64{now - 9, now - far, now - far, now}, 0},
	} {
		clock, n := &setClock{}, int64(len(c.timestamps))
		timeline := ResumeTimeline(clock, c.timestamps[n-1])
		if got, err := timeline.LastOlder(time.Minute, recordsOf(c.timestamps, 0, n)); got != c.want || err != nil {
			t.Errorf("%s: the last old record is %d, want %d: %v", name, got, c.want, err)
		}
		clock.boot += time.Minute
		if got, err := timeline.LastOlder(time.Minute, recordsOf(c.timestamps, 0, n)); got != n || err != nil {
			t.Errorf("%s: a minute later, the last old record is %d, want %d: %v", name, got, n, err)
		}
	}
	unreadable := errors.New("unreadable")
	records := Records{After: 3, Last: 9, Timestamp: func(int64) (int64, error) { return 0, unreadable }}
	if got, err := NewTimeline(&setClock{}).LastOlder(time.Minute, records); got != 3 || !errors.Is(err, unreadable) {
		t.Errorf("with unreadable records: %d, %v", got, err)
	}
}
