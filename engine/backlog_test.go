package engine

import (
	"runtime"
	"strings"
	"sync"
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

// TestTheBacklogCountsMemTablesThatWaitForAFlush uses the real clock, because it stalls the disk.
func TestTheBacklogCountsMemTablesThatWaitForAFlush(t *testing.T) {
	const memTable = 256 << 10
	fs := NewMemFS()
	e, err := Open(Options{Dir: "data", FS: fs, MemTableBytes: memTable})
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	full := func() int {
		b, _ := e.Backlog()
		return b.FullMemTables
	}
	release := sync.OnceFunc(fs.HoldTableSyncs())
	defer release()
	for i := 0; full() < 2; i++ {
		if i == 3*memTable>>10 {
			t.Fatal("the writes have filled three memtables, but the backlog does not show it")
		}
		commit(t, e, false, func(b *Batch) { b.Put(userKey(i), ValueHeader{Version: 1}, make([]byte, 1<<10)) })
	}
	waitFor(t, "the running flush is announced", func() bool { return len(e.BacklogGrown()) == 1 })
	release()
	waitFor(t, "the memtables are flushed", func() bool { return full() == 0 })
}
