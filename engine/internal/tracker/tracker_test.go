package tracker

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestATrackerWaitsForWritersThatHaveMissedIt(t *testing.T) {
	set := &Set{Budget: func() int { return 1 << 20 }, State: lifecycle.New(nil), RecoveryID: func() uint64 { return 0 }}
	turn := set.enter()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for range 3 {
		if _, err := set.Track(ctx, allData()); !errors.Is(err, context.Canceled) {
			t.Fatalf("beside a writer: %v", err)
		}
	}
	set.End(turn)
	if _, err := set.Track(t.Context(), allData()); err != nil {
		t.Fatal(err)
	}
}

func TestALongListIsExactWithoutAFoldForEachShard(t *testing.T) {
	const keyBytes, keys = 1000, 3 * chunkBytes / 1000
	set := &Set{Budget: func() int { return 1 << 30 }, State: lifecycle.New(nil), RecoveryID: func() uint64 { return 0 }}
	tracker, err := set.Track(t.Context(), allData())
	if err != nil {
		t.Fatal(err)
	}
	key := func(i int) []byte { return base.UserKey(fmt.Appendf(nil, "%0*d", keyBytes, i)) }
	for parity := range 2 { // the even keys are folded, and the odd ones stay in the shared list
		for i := parity; i < keys; i += 2 {
			set.End(set.BeginSpan(pebble.KeyRange(wire.SpanOf(key(i)))))
		}
		written, _ := tracker.Written(wire.Span{Start: key(10), End: key(keys)})
		for i := range keys {
			if want := i >= 10 && i%2 <= parity; written.Contains(key(i)) != want {
				t.Fatalf("round %d: key %d was written: %t", parity, i, want)
			}
		}
		if folded := len(set.mu.earlier) == 0; folded != (parity == 0) || len(set.mu.fresh) >= chunkBytes {
			t.Errorf("round %d: the shared list has %d parts and %d more bytes", parity, len(set.mu.earlier), len(set.mu.fresh))
		}
	}
}
