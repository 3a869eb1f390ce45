package changelog

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
)

func noReplicas() feed.Map[uint64] { return nil }

// systemShard has no keys of users, so its changes need no window and no engine.
func systemShard() *base.Descriptor { return &base.Descriptor{Start: base.UserEnd(), End: []byte{255}} }

func TestAHistoryHasExactlyItsChangesAboveItsFloor(t *testing.T) {
	spans := rapid.Custom(func(t *rapid.T) wire.Span {
		start := rapid.ByteRange(11, 30).Draw(t, "start")
		return wire.Span{Start: []byte{start}, End: []byte{start + rapid.ByteRange(1, 8).Draw(t, "length")}}
	})
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		const limit = 24 << 10
		l := New(Config{Limit: limit, Linger: time.Hour})
		watched, changed := rapid.SliceOfN(spans, 1, 12).Draw(t, "watched"), rapid.SliceOfN(spans, 20, 60).Draw(t, "changed")
		for _, s := range watched {
			l.Open(s, noReplicas)
		}
		var events []feed.Event
		for i, s := range changed {
			e := feed.Event{Kind: feed.DeleteRange, Key: s.Start, Value: s.End, Timestamp: uint64(i + 1)}
			if i%2 == 0 {
				e.Kind, e.Value, changed[i] = feed.Put, make([]byte, 400), wire.SpanOf(s.Start)
			}
			events = append(events, e)
			if i == len(changed)-1 || rapid.Bool().Draw(t, "the batch ends") {
				l.Append(systemShard(), events)
				events = nil
			}
		}
		for _, s := range watched {
			var got, want []uint64
			excerpt := l.Open(s, noReplicas).Read([]uint64{0})
			for _, c := range excerpt.Chunks {
				var e feed.Event
				for rest := c.Events; len(rest) > 0; got = append(got, e.Timestamp) {
					rest, _ = e.Decode(rest)
				}
			}
			for i, c := range changed {
				if _, meets := c.Within(s.Start, s.End); meets && uint64(i) >= excerpt.Floor[0].Value {
					want = append(want, uint64(i+1))
				}
			}
			if bytes := l.Usage().FollowedBytes; bytes > limit || !slices.Equal(got, want) {
				t.Fatalf("%v has %v, want %v; %d bytes", s, got, want, bytes)
			}
		}
	})
}

func TestAHistoryLingersAndThenCostsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, s := New(Config{Limit: 1 << 20, Linger: time.Minute}), wire.SpanOf([]byte("k"))
		for range 2 {
			l.Open(s, noReplicas).Close()
			time.Sleep(59 * time.Second)
			if len(l.Append(systemShard(), []feed.Event{{Kind: feed.Put, Key: s.Start}})) != 1 {
				t.Fatal("the history has gone too early")
			}
		}
		time.Sleep(2 * time.Second)
		if u := l.Usage(); u != (Usage{}) || l.Follows(s.Start, s.End) {
			t.Errorf("%+v is left", u)
		}
		if n := testing.AllocsPerRun(10, func() { l.Follows(s.Start, s.End) }); n != 0 {
			t.Errorf("Follows allocates %.0f times", n)
		}
	})
}

func TestAChangeIsStoredOnceAndOutlastsTheWritesOfOtherKeys(t *testing.T) {
	withStore(t, 1<<20, func(s *testStore) {
		const size = 100 << 10
		key := userKey("a")
		narrow, wide := s.Open(wire.SpanOf(key), noReplicas), s.Open(wire.Span{Start: key, End: userKey("b")}, noReplicas)
		defer narrow.Close()
		defer wide.Close()
		s.write(feed.Put, key, 1, size)
		if u := s.Usage(); u.WindowBytes+u.FollowedBytes > size*3/2 || !s.check(wire.SpanOf(key), 1, false, 9) {
			t.Errorf("%+v for one change of %d bytes", u, size)
		}
		for version := range uint64(100) {
			s.write(feed.Put, userKey("c"), 2+version, size)
		}
		for _, h := range []*History{narrow, wide} {
			if x := h.Read([]uint64{0}); len(x.Chunks) != 1 || x.Floor[0].Value != 0 {
				t.Errorf("%d chunks above %v", len(x.Chunks), x.Floor)
			}
		}
	})
}
