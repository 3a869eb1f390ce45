package engine

import (
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/scanskip"
)

// While a write is stuck, on a disk that stands still or behind compactions, nothing is learned from a walk to the head:
// walking again and again would only take CPU time from what the write waits for.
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
	go func() { e.reader.Heads.Wait(); close(done) }()
	select {
	case <-done:
	case <-time.After(20 * time.Second):
		t.Error("the heads are still looked at")
	}
}
