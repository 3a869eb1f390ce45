package ctxutil

import (
	"math"
	"testing"
	"time"
)

func TestPausesGrowToTheirLimit(t *testing.T) {
	for factor, pauses := range map[float64][]time.Duration{0: {4, 8, 16, 20, 20}, 1.5: {4, 6, 9, 13}} {
		b := Backoff{First: 4, Most: 20, Factor: factor}
		var last time.Duration
		for i, want := range pauses {
			last = b.After(last)
			if next := b.Next(); next != want || b.At(i) != want || last != want {
				t.Errorf("factor %g, pause %d: Next is %d, At %d and After %d, want %d", factor, i, next, b.At(i), last, want)
			}
		}
		b.Reset()
		if next := b.Next(); next != b.First {
			t.Errorf("the pause after Reset is %d", next)
		}
	}
}

func TestPausesDoNotOverflow(t *testing.T) {
	for first, want := range map[time.Duration]time.Duration{0: 0, time.Hour: math.MaxInt64} {
		if got := (Backoff{First: first, Most: math.MaxInt64}).At(math.MaxInt); got != want {
			t.Errorf("pauses from %s end at %s", first, got)
		}
	}
}

func TestJitterSpreadsPausesBothWays(t *testing.T) {
	b := Backoff{First: 1000, Most: 1000, Jitter: 0.5}
	least, most := b.First, b.First
	for range 1000 {
		pause := b.Next()
		least, most = min(least, pause), max(most, pause)
	}
	if least < 500 || least > 600 || most < 1400 || most > 1500 {
		t.Errorf("the pauses range from %d to %d, want 500 to 1500", least, most)
	}
}
