package contention

import (
	"math"
	"math/rand/v2"
	"testing"
	"time"
)

func TestBackgroundWorkYieldsToLoadsThatAreHeavyOrHeldBack(t *testing.T) {
	for name, c := range map[string]struct{ beside, alone, want float64 }{ // requests a second, and the share of the time
		"a trickle":                     {2, 2, 0},
		"a light load":                  {240, 240, 0.1},
		"a heavy load":                  {340, 340, 1},
		"a client that is being slowed": {40, 1000, 1},
	} {
		const length = time.Minute
		m, rng := Meter{Light: 280}, rand.New(rand.NewPCG(1, 2))
		var yielded time.Duration
		for now := time.Duration(0); now < length; now += time.Millisecond {
			rate := c.beside
			if m.Yields(now, time.Unix(0, int64(now))) {
				rate, yielded = c.alone, yielded+time.Millisecond
			}
			if rng.Float64() < rate/1000 {
				m.Add(1, now, now)
			}
		}
		if got := yielded.Seconds() / length.Seconds(); math.Abs(got-c.want) > 0.04 {
			t.Errorf("beside %s, work yields %.2f of the time, want %g", name, got, c.want)
		}
		if m.Yields(length+depth, time.Unix(0, 0)) {
			t.Errorf("work still yields after %s has ended", name)
		}
	}
}
