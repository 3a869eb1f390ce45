package read

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

func newReader(t *testing.T) *Reader {
	return NewReader(enginetest.NewDB(t), rowcache.New(0), new(scanskip.Gaps), lifecycle.New(nil), storeerr.FromPebble)
}

func rowKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "row%06d", i) }

func eachKey(t *testing.T, n int, do func(key []byte) error) {
	for i := range n {
		if err := do(rowKey(i)); err != nil {
			t.Fatal(err)
		}
	}
}

// A scan asks for gaps after it has opened its view. What was deleted in between is in that view, and with it what was
// written before the deletion: a view is of one moment.
func TestAGapThatIsYoungerThanAViewHidesNothingInIt(t *testing.T) {
	e := newReader(t)
	const keys = 4 * GapKeys
	eachKey(t, keys+1, func(key []byte) error { return e.db.Set(key, nil, pebble.NoSync) })
	it := e.iters.Get().(*Iter)
	it.reverse, it.err, it.paged = false, nil, true
	if err := it.openPage(rowKey(0), rowKey(keys+1)); err != nil {
		t.Fatal(err)
	}
	eachKey(t, keys, func(key []byte) error { return e.db.Delete(key, pebble.NoSync) })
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
