package changelog

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
)

func noReplicas() feed.Map[uint64] { return nil }

func TestAHistoryHasExactlyItsChangesAboveItsFloor(t *testing.T) {
	spans := rapid.Custom(func(t *rapid.T) wire.Span {
		start := rapid.ByteRange(1, 20).Draw(t, "start")
		return wire.Span{Start: []byte{start}, End: []byte{start + rapid.ByteRange(1, 8).Draw(t, "length")}}
	})
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		const limit = 8 << 10
		l := New(limit, time.Hour)
		watched, changed := rapid.SliceOfN(spans, 1, 12).Draw(t, "watched"), rapid.SliceOfN(spans, 20, 60).Draw(t, "changed")
		for _, s := range watched {
			l.Open(s, noReplicas)
		}
		for i, s := range changed {
			e := feed.Event{Kind: feed.DeleteRange, Key: s.Start, Value: s.End, Stamp: uint64(i + 1)}
			if i%2 == 0 {
				e.Kind, changed[i] = feed.Put, wire.SpanOf(s.Start)
			}
			l.Append([]byte{0}, []byte{255}, []feed.Event{e})
		}
		for _, s := range watched {
			var got, want []uint64
			excerpt := l.Open(s, noReplicas).Read([]uint64{0})
			for _, c := range excerpt.Chunks {
				got = append(got, c.Stamp)
			}
			for i, c := range changed {
				if _, meets := c.Within(s.Start, s.End); meets && uint64(i) >= excerpt.Floor[0].Value {
					want = append(want, uint64(i+1))
				}
			}
			if _, bytes := l.Size(); bytes > limit || !slices.Equal(got, want) {
				t.Fatalf("%v has %v, want %v; %d bytes", s, got, want, bytes)
			}
		}
	})
}

func TestAHistoryLingersAndThenCostsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, s := New(1<<20, time.Minute), wire.SpanOf([]byte("k"))
		for range 2 {
			l.Open(s, noReplicas).Close()
			time.Sleep(59 * time.Second)
			if len(l.Append(s.Start, s.End, []feed.Event{{Kind: feed.Put, Key: s.Start}})) != 1 {
				t.Fatal("the history has gone too early")
			}
		}
		time.Sleep(2 * time.Second)
		if n, bytes := l.Size(); n != 0 || bytes != 0 || l.Wants(s.Start, s.End) {
			t.Errorf("%d histories of %d bytes are left", n, bytes)
		}
		if n := testing.AllocsPerRun(10, func() { l.Wants(s.Start, s.End) }); n != 0 {
			t.Errorf("Wants allocates %.0f times", n)
		}
	})
}
