package engine

import (
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestAFlushThatAnExciseHasCancelledIsNoError(t *testing.T) {
	e := mustOpen(t, testOptions(t, NewMemFS()))
	defer mustClose(t, e)
	report := newListener(e).BackgroundError
	report(pebble.ErrCancelledCompaction)
	report(errors.New("input/output error"))
	if n := testutil.Value(t, e.metrics.backgroundErrors); n != 1 {
		t.Errorf("%v errors were counted, want 1", n)
	}
}

func TestTheFlushEpochTellsTablesFromMemtables(t *testing.T) {
	o := testOptions(t, NewMemFS())
	o.MemTableBytes = 256 << 10
	e := mustOpen(t, o)
	defer mustClose(t, e)
	start := e.FlushEpoch()
	if start.Flushed > start.Now {
		t.Fatalf("%+v", start)
	}
	commit(t, e, false, func(b *Batch) { b.Put(userKey(1), ValueHeader{Version: 1}, make([]byte, 1000)) })
	if e.ApproxBytes(base.UserStart(), base.UserEnd()) != 0 || e.FlushEpoch().Flushed > start.Now {
		t.Fatal("the first write is in a table already")
	}
	// Other data pushes it out.
	for i := 0; e.FlushEpoch().Flushed <= start.Now; i++ {
		if i > 100_000 {
			t.Fatalf("%+v after so many writes", e.FlushEpoch())
		}
		commit(t, e, false, func(b *Batch) { b.Put(userKey(1000+i), ValueHeader{Version: 1}, make([]byte, 1000)) })
	}
	if e.ApproxBytes(userKey(1), userKey(2)) == 0 {
		t.Error("the epoch says that the first write is in a table, the tables do not")
	}
	if now := e.FlushEpoch(); now.Now < now.Flushed {
		t.Errorf("%+v", now)
	}
}
