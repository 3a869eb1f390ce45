package sweep

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

const (
	second  = wire.TimestampSecond
	nothing = math.MaxUint64
)

var (
	noon  = time.Date(2026, 1, 1, 12, 0, 0, 0, time.UTC)
	start = wire.TimestampAt(noon)
)

func TestTheFirstPassVisitsEachExpiryOnceAndSleepsInBetween(t *testing.T) {
	var c Cursor
	take := func(entered, now uint64, want Range, wantWait time.Duration) {
		t.Helper()
		if got, wait, ok := c.Take(entered, now); got != want || wait != wantWait || ok != (want != Range{}) {
			t.Fatalf("got %v and a wait of %s, want %v and %s", got, wait, want, wantWait)
		}
	}
	take(nothing, start, Range{0, start + 1}, 0)
	c.Skip(Ahead(start), nil)
	take(nothing, start, Range{}, Horizon)
	take(start+5*second, start+second, Range{}, 4*time.Second)
	take(nothing, start+6*second, Range{start + 5*second, start + 6*second + 1}, 0)
	// Without a look ahead, as after an error, the next pass goes on where this one has ended.
	take(nothing, start+7*second, Range{start + 6*second + 1, start + 7*second + 1}, 0)
	c.Skip(Ahead(start+7*second), []engine.Expiring{{Expiry: start + 9*second}})
	take(nothing, start+8*second, Range{}, time.Second)
	// The clock steps back by an hour, and then a row enters whose expiry lies behind the cursor.
	take(nothing, start-3600*second, Range{}, Horizon)
	take(start, start+second, Range{start, start + second + 1}, 0)
}

func TestTheSecondPassLeavesYoungEntriesForLater(t *testing.T) {
	for name, tc := range map[string]struct{ left, swept, to, rest uint64 }{
		"all are old":    {left: start - 9*second, swept: start - 5*second, to: start - 5*second},
		"some are young": {left: start - 9*second, swept: start, to: start - second, rest: start - second},
		"all are young":  {left: start - 1, swept: start, to: start - second, rest: start - 1},
	} {
		r, rest, more := Recheck(tc.left, tc.swept, start)
		if r != (Range{tc.left, tc.to}) || more != (tc.rest != 0) || more && rest != tc.rest {
			t.Errorf("%s: %v, and from %d on later: %t", name, r, rest, more)
		}
	}
}

func TestASweepYieldsOnlyUntilItsRowsAreOverdue(t *testing.T) {
	entries := slices.Repeat([]engine.Expiring{{Expiry: start, Key: make([]byte, 1024-expireStepBytes)}}, 100)
	for _, tc := range []struct {
		contended bool
		late      time.Duration
		n         int
		yields    bool
	}{{false, 0, 64, false}, {true, 0, 4, true}, {true, YieldUntilLate, 64, false}} {
		if n, yields := Portion(entries, tc.contended, noon.Add(tc.late)); n != tc.n || yields != tc.yields {
			t.Errorf("%+v: %d entries, yields %t", tc, n, yields)
		}
	}
}

func TestAShardRotatesOnlyAfterItsStateHasLastedLongEnough(t *testing.T) {
	var r Rotations
	due := func(now time.Duration, states []Rotation, want ...int) {
		t.Helper()
		if got := r.Due(states, now); !slices.Equal(got, want) {
			t.Errorf("at %s, due are %v, want %v", now, got, want)
		}
	}
	before := []Rotation{{Shard: 1}, {Shard: 2}, {Shard: 3}, {Shard: 4}}
	after := []Rotation{{Shard: 1}, {Shard: 2, Version: 1}, {Shard: 3, Rotations: 1}, {Shard: 4}}
	due(0, before)
	due(time.Minute, after[:3]) // a merge, a rotation, and a replica that is away
	due(rotateAfter-1, after)
	due(rotateAfter, after, 0)
	due(rotateAfter+time.Minute, after, 0, 1, 2)
}
