package engine

import (
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/wire"
)

func allData() wire.Span {
	return wire.Span{Start: []byte{layout.DataStart}, End: []byte{layout.DataEnd}}
}

// tracked is a tracker with its span.
type tracked struct {
	*WriteTracker
	span wire.Span
}

func mustTrack(t testing.TB, e *Engine, span wire.Span) *tracked {
	t.Helper()
	tr, err := e.TrackWrites(t.Context(), span)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(tr.Close)
	return &tracked{tr, span}
}

func writtenOf(t testing.TB, tr *tracked) wire.Spans {
	t.Helper()
	written, ok := tr.Written(tr.span)
	if !ok {
		t.Fatal("the tracker cannot tell")
	}
	return written
}

// With enough memory a tracker has exactly the keys that were written. With little it has more, and stays within its share.
func TestATrackerMissesNoWrite(t *testing.T) {
	rng, _ := seeded(t)
	const keys = 20_000
	for _, cache := range []int64{256 << 20, 256 << 10} {
		o := testOptions(t, NewMemFS())
		o.CacheBytes = cache
		e := mustOpen(t, o)
		want := make(map[*tracked]*[keys]bool)
		for round := range 300 {
			if round%100 == 0 {
				want[mustTrack(t, e, wire.Span{Start: userKey(rng.IntN(100)), End: userKey(keys - rng.IntN(100))})] = new([keys]bool)
			}
			commit(t, e, rng.IntN(2) == 0, func(b *Batch) {
				b.SetIDRecord(7, IDRecord{})
				for range rng.IntN(20) {
					lo, n := rng.IntN(keys-10), 1
					switch rng.IntN(10) {
					case 0:
						n += rng.IntN(9)
						b.DeleteRange(userKey(lo), userKey(lo+n))
					case 1:
						b.Delete(userKey(lo))
					default:
						b.Put(userKey(lo), ValueHeader{Version: 1, Expiry: rng.Uint64N(2)}, nil)
					}
					for _, w := range want {
						for i := range n {
							w[lo+i] = true
						}
					}
				}
			})
			if round%50 != 49 {
				continue
			}
			for tr, w := range want {
				written := writtenOf(t, tr)
				for i := range keys {
					want, got := w[i] && tr.span.Contains(userKey(i)), written.Covers(wire.SpanOf(userKey(i)))
					if want && !got || got && !want && cache > 1<<20 {
						t.Fatalf("cache of %d, round %d: key %d was written: %t", cache, round, i, want)
					}
				}
			}
			if n := e.TrackedBytes(); n == 0 || n > e.trackers.Budget() {
				t.Fatalf("%d bytes of %d", n, e.trackers.Budget())
			}
		}
		mustClose(t, e)
	}
}

func TestTheMemoryOfTrackersFollowsTheStore(t *testing.T) {
	o := testOptions(t, NewMemFS())
	o.CacheBytes, o.MaxCacheBytes = 32<<20, 16<<30
	e := mustOpen(t, o)
	defer mustClose(t, e)
	s := newSizes(e.opts, e.blobDepth) // the engine's own belong to its checkpoints
	s.cache = pebble.NewCache(o.MaxCacheBytes)
	defer s.cache.Unref()
	if got := e.trackers.Budget(); got < 1<<20 || got > 2<<20 {
		t.Errorf("an empty store gives its trackers %d bytes", got)
	}
	for storeBytes, want := range map[int64]int{1 << 30: 32 << 20, 4 << 40: 512 << 20} {
		if s.resize(storeBytes, 0); s.trackedBytes() != want {
			t.Errorf("a store of %d bytes gives its trackers %d, want %d", storeBytes, s.trackedBytes(), want)
		}
	}
}

func TestABusyRangeDoesNotBlurAQuietOne(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	o := testOptions(t, NewMemFS())
	o.CacheBytes, o.blockBytes = 1<<20, 1<<10
	e := mustOpen(t, o)
	defer mustClose(t, e)
	const quiet, every = 20_000, 200
	commit(t, e, false, func(b *Batch) {
		for i := range quiet {
			b.Put(userKey(i), ValueHeader{Version: 1}, userValue(i))
		}
	})
	if err := e.db.Flush(); err != nil {
		t.Fatal(err)
	}
	tr := mustTrack(t, e, allData())
	for i := 0; i < quiet; i += every {
		commit(t, e, false, func(b *Batch) {
			b.Delete(userKey(i))
			for n := range every {
				b.Put(userKey(quiet+i+n), ValueHeader{Version: 1}, nil)
			}
		})
		writtenOf(t, tr) // or a starved goroutine would let the shared list overflow
	}
	written, covered := writtenOf(t, tr), 0
	for i := range quiet {
		if written.Covers(wire.SpanOf(userKey(i))) {
			covered++
		}
	}
	if covered < quiet/every || covered > quiet/3 || len(written) > quiet/4 {
		t.Errorf("%d spans cover %d of %d quiet keys", len(written), covered, quiet)
	}
}

func TestATrackerHasTheRangeOfASnapshot(t *testing.T) {
	for _, batchInstall := range []uint64{0, 1 << 30} {
		e, other := newEngine(t), newEngine(t)
		d := source(t, other, 100, 5)
		tr, v := mustTrack(t, e, allData()), mustView(t, other, 7)
		e.snapshots.BatchBytes = batchInstall
		mustInstall(t, e, installOf(mustStage(t, e, metaOf(v), allChunks(t, v, sized(4<<10)))))
		closeView(t, v)
		if written := writtenOf(t, tr); !written.Covers(wire.Span{Start: d.Start, End: d.End}) {
			t.Errorf("installed by batch up to %d: %q", batchInstall, written)
		}
	}
}

func TestATrackerSaysWhenItCannotTell(t *testing.T) {
	e := newEngine(t)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	span := wire.Span{Start: userKey(1), End: userKey(5)}
	tr, closed := mustTrack(t, e, span), mustTrack(t, e, span)
	closed.Close()
	if _, ok := closed.Written(span); ok {
		t.Error("after Close")
	}
	if _, ok := tr.Written(wire.Span{Start: userKey(1), End: userKey(6)}); ok {
		t.Error("outside its span")
	}
	writtenOf(t, tr)
	if err := errors.Join(e.WriteIdent(testIdent()), e.ChangeFences(FenceChange{Recovery: testRecovery()})); err != nil {
		t.Fatal(err)
	}
	if _, ok := tr.Written(span); ok {
		t.Error("after a recovery")
	}
}
