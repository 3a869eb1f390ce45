package shard

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// manyRemovals returns enough removals to fill a log so many times, or twice with -short.
func manyRemovals(times uint64) uint64 {
	if testing.Short() {
		times = 2
	}
	return times * maxRemovals
}

func TestARemovalLogMissesNoRemoval(t *testing.T) {
	const keys = 2000
	for name, prefix := range map[string]string{"short keys": "\x02", "system keys": "\x03",
		"keys that it truncates": strings.Repeat("\x02", maxRemovalKey-2)} {
		t.Run(name, func(t *testing.T) {
			rng := rand.New(rand.NewPCG(1, 0))
			key := func(i int) []byte { return fmt.Appendf(nil, "%s%04d", prefix, i) }
			l := newRemovalLog()
			var removed [keys]uint64
			for n := range manyRemovals(10) {
				from, to := rng.IntN(keys), 0
				x := apply.Removal{Span: wire.Span{Start: key(from)}, Stamp: (n + 1) * wire.StampSecond / 40}
				if to = from + 1; rng.IntN(20) == 0 {
					to = min(to+rng.IntN(50), keys)
					x.End = key(to)
				}
				for i := from; i < to; i++ {
					removed[i] = x.Stamp
				}
				l.add([]apply.Removal{x}, 0)
				if i := rng.IntN(keys); l.highest(wire.SpanOf(key(i))) < removed[i] || l.spans.Len() > maxRemovals {
					t.Fatalf("after %d removals, a log of %d entries has missed that of key %d", n+1, l.spans.Len(), i)
				}
			}
		})
	}
}

func TestManyRemovalsDoNotAffectAnotherPrefix(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 0))
	l := newRemovalLog()
	for n := range manyRemovals(20) {
		key := fmt.Appendf(nil, "\x02%s/%d", []string{"jobs", "sessions"}[n%2], rng.Uint32())
		l.add([]apply.Removal{{Span: wire.Span{Start: key}, Stamp: 2 + n}}, 1)
	}
	if stamp := l.highest(wire.Span{Start: []byte("\x02orders/"), End: []byte("\x02orders0")}); stamp != 1 {
		t.Errorf("the log reports a removal at %d between the two prefixes, want its floor 1", stamp)
	}
}

func TestALogKeepsItsLatestRemovalsApart(t *testing.T) {
	l := newRemovalLog()
	key := func(n uint64, suffix string) []byte { return fmt.Appendf(nil, "\x02jobs/%06d%s", n, suffix) }
	for n := uint64(1); n < 4*maxRemovals; n++ {
		l.add([]apply.Removal{{Span: wire.Span{Start: key(n, "")}, Stamp: n}}, 0)
		// A reader of an absent key beside the last removal has begun 100 removals ago.
		if stamp := l.highest(wire.SpanOf(key(n-1, "/absent"))); n > 100 && stamp > n-100 {
			t.Fatalf("after %d removals, the log reports one at %d for a key that was never removed", n, stamp)
		}
	}
}
