package engine

import (
	"runtime"
	"strings"
	"testing"
)

func TestTheBacklogFollowsFlushesAndCompactions(t *testing.T) {
	e := newEngine(t)
	flush := func() Backlog {
		t.Helper()
		select {
		case <-e.BacklogGrown():
		default:
		}
		commit(t, e, false, func(b *Batch) {
			for i := range 100 {
				b.Put(userKey(i), ValueHeader{Version: 1}, userValue(i))
			}
		})
		if err := e.flushes.Flush(); err != nil {
			t.Fatal(err)
		}
		waitFor(t, "the flush is announced", func() bool { return len(e.BacklogGrown()) == 1 })
		b, _ := e.Backlog()
		return b
	}
	flush()
	if b := flush(); b.Sublevels != 2 || b.Busy != 0 || b.DebtBytes != 0 || b.Blocked != "" ||
		b.L0Bytes < b.FlushedBytes*9/10 || b.L0Bytes > b.FlushedBytes*11/10 {
		t.Errorf("after two flushes: %+v", b)
	}
	flush()
	flush()
	waitFor(t, "L0 is compacted", func() bool {
		b, _ := e.Backlog()
		return b.Sublevels < 4 && b.Busy > 0 && b.Busy == e.backlog.Measure(e.db.Metrics()).Busy // and the time stands still
	})

	e.damage.Held.Add(1)
	if b, _ := e.Backlog(); b.Blocked == "" {
		t.Error("a job that has met damage does not show")
	}
	e.damage.Held.Add(-1)
}

// Pebble's own scheduler has a goroutine that looks ten times a second.
func TestAnIdleEngineLooksForNoCompactions(t *testing.T) {
	e, err := Open(Options{Dir: "data", FS: NewMemFS()})
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	stacks := make([]byte, 1<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	if strings.Contains(string(stacks), "periodicGranter") {
		t.Error("Pebble's scheduler runs")
	}
}
