package admission

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

func TestLowPriorityWritesGetWhatForegroundWritesLeaveAndAShareOfTheRest(t *testing.T) {
	const seconds, batch = 100, 256 << 10
	for _, c := range []struct{ foreground, low float64 }{{0, 1}, {0.5, 0.5}, {0.8, 0.2}, {1, 0.1}} {
		var q Queue[int]
		var b Background[int]
		q.SetLimit(1, mib, math.MaxInt64)
		d, taken := shardOn(7, 1), 0.0
		for now := time.Second; now < (seconds+1)*time.Second; now += time.Millisecond {
			if turn, _, wait := q.Turn(d, nil, now); wait {
				t.Fatalf("a foreground write waits %s, although such writes use %g of the rate", turn-now, c.foreground)
			}
			q.Charge(d, nil, int64(c.foreground*mib/1000), now)
			if b.Bytes() == 0 {
				b.Add(d, Waiting[int]{Size: batch, Turn: math.MaxInt64})
			}
			due, _ := b.Take(&q, false, now)
			b.Done(due)
			taken += float64(len(due)) * batch / seconds / mib
		}
		if math.Abs(taken-c.low) > 0.02 {
			t.Errorf("beside foreground writes at %g of the rate, low-priority writes get %.2f, want %g", c.foreground, taken, c.low)
		}
	}
}

func TestShardsTakeTurnsAndOnlyThoseOfASlowStoreWait(t *testing.T) {
	var q Queue[string]
	var b Background[string]
	q.SetLimit(2, mib, math.MaxInt64)
	q.ChargeLow(shardOn(9, 2), 10*mib, 0)
	for _, name := range []string{"9a", "7a", "7b", "7c", "8a", "8b"} {
		id := base.ShardID(name[0] - '0')
		b.Add(shardOn(id, base.StoreID(1+id/9)), Waiting[string]{Write: name, Size: quantum, Turn: 2 * time.Second})
	}
	var order []string
	for at, ok := b.Next(&q, true); ok; at, ok = b.Next(&q, true) {
		due, late := b.Take(&q, true, at)
		for _, w := range due {
			order = append(order, w.Write)
		}
		for _, w := range late {
			order = append(order, "late "+w.Write)
		}
		b.Done(slices.Concat(due, late))
	}
	if want := []string{"7a", "8a", "7b", "8b", "7c", "late 9a"}; !slices.Equal(order, want) || b.Bytes() != 0 {
		t.Errorf("order %v, want %v; %d bytes are left", order, want, b.Bytes())
	}
}

func TestThePaceFollowsTheQueueingDelayDownToAMinimum(t *testing.T) {
	var p Pacer
	rateAt := func(queued time.Duration, size int64) float64 {
		for range 50 {
			p.Observe(queued, size)
		}
		return p.Rate()
	}
	stalled, busy, calm := rateAt(time.Second, quantum), rateAt(4*time.Millisecond, quantum), rateAt(time.Millisecond, quantum)
	if stalled < MinLowRate || stalled > 1.01*MinLowRate || math.Abs(calm/busy-4) > 0.1 {
		t.Errorf("%.0f bytes a second during a stall, %.0f with a delay of 4 ms, %.0f with 1 ms", stalled, busy, calm)
	}
	if large := rateAt(8*time.Millisecond, 8*quantum); math.Abs(large/calm-1) > 0.1 {
		t.Errorf("large writes get %.0f bytes a second, and small ones with the same delay per byte %.0f", large, calm)
	}
}

func TestThePaceFallsWithTheShare(t *testing.T) {
	var q Queue[int]
	var b Background[int]
	for range 50 {
		b.Pacer.Observe(4*time.Millisecond, quantum)
	}
	var now time.Duration
	// rateBeside returns the settled rate of an endless load whose writes commit within a step, in bytes a second.
	const step = 10 * time.Millisecond
	rateBeside := func(share float64, uncommitted int64) (rate float64) {
		for began := now; now < began+6*time.Second; now += step {
			b.Pacer.SetShare(share, uncommitted)
			for b.Bytes() < 2*window {
				b.Add(shardOn(7, 1), Waiting[int]{Size: quantum, Turn: math.MaxInt64})
			}
			due, _ := b.Take(&q, true, now)
			b.Done(due)
			if now >= began+2*time.Second {
				rate += float64(len(due)) * quantum / 4
			}
		}
		return rate
	}
	slowest, fastest := b.Pacer.Rate(), window/step.Seconds()
	for _, c := range []struct {
		share       float64
		uncommitted int64
		want        float64
	}{
		{1, 0, fastest}, {0.9, 0, fastest}, {1. / 9, 0, 4 * slowest}, {1. / 32, 0, slowest}, {0, 0, slowest}, {1, window, slowest},
	} {
		if got := rateBeside(c.share, c.uncommitted); math.Abs(got/c.want-1) > 0.15 {
			t.Errorf("%+v: %.0f bytes a second", c, got)
		}
	}
}
