package engine

import (
	"bytes"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/scanskip"
)

// A scan asks for gaps after it has opened its view. What was deleted in between is in that view, and with it what was
// written before the deletion: a view is of one moment.
func TestAGapThatIsYoungerThanAViewHidesNothingInIt(t *testing.T) {
	e := newEngine(t)
	const keys = 4 * gapKeys
	putRows(t, e, 0, keys+1)
	it := e.iters.Get().(*Iter)
	it.reverse, it.err, it.paged = false, nil, true
	if err := it.openPage(rowKey(0), rowKey(keys+1)); err != nil {
		t.Fatal(err)
	}
	deleteRows(t, e, 0, keys)
	other, err := e.NewPage(rowKey(0), rowKey(keys+1), false, Work{Keys: 1 << 30})
	if err != nil || !bytes.Equal(other.Key(), rowKey(keys)) {
		t.Fatalf("head %q: %v", other.Key(), err)
	}
	if err := other.Close(); err != nil {
		t.Fatal(err)
	}
	if known, _ := e.gaps.Len(); known != 1 {
		t.Fatalf("%d gaps are known", known)
	}
	it.allow(Work{Keys: 1 << 30})
	it.seekPage(rowKey(0), rowKey(keys+1))
	n := 0
	for ; it.Valid(); it.Next() {
		n++
	}
	if n != keys+1 {
		t.Errorf("a view from before the deletion has %d rows, want %d", n, keys+1)
	}
	if err := it.Close(); err != nil {
		t.Fatal(err)
	}
}

// While a write is stuck, on a disk that stands still or behind compactions, nothing is learned from a walk to the head:
// walking again and again would only take processor time from what the write waits for.
func TestHeadsAreNotWalkedToAgainAndAgainWhileAWriteIsStuck(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	o := testOptions(t, NewMemFS())
	o.MemTableBytes = 64 << 20 // no flush forgets the deleted rows
	e := mustOpen(t, o)
	defer mustClose(t, e)
	const keys = 10 * scanskip.HeadDeleted
	putRows(t, e, 0, keys+1)
	if err := e.flushes.Flush(); err != nil {
		t.Fatal(err)
	}
	for range scanskip.HeadSeen {
		it, err := e.NewPage(rowKey(0), rowKey(keys+1), false, Work{Keys: 10})
		if err != nil {
			t.Fatal(err)
		}
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
	}
	stuck := e.gaps.Begin(new(pebble.Batch))
	defer e.gaps.End(stuck)
	deleteRows(t, e, 0, keys)
	done := make(chan struct{})
	go func() { e.heads.Wait(); close(done) }()
	select {
	case <-done:
	case <-time.After(20 * time.Second):
		t.Error("the heads are still looked at")
	}
}
