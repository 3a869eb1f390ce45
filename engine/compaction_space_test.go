package engine

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

func TestTheDefaultOfDiskLowLeavesRoomForOneCompaction(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		name          string
		setting       int64
		tables, bytes int64 // of the last level
		low, critical uint64
		levelAt20GiB  SpaceLevel
	}{
		{"a store of small tables", 0, 4096, 128 * gib, 4 * gib, gib, SpaceOK},
		{"a store of a few large tables", 0, 4, 8 * gib, 8*gib + gib/16, gib / 16, SpaceOK},
		{"a large store", 0, 512, 1024 * gib, 24 * gib, 2 * gib, SpaceLow},
		{"an operator's setting", 4 * gib, 512, 1024 * gib, 4 * gib, gib, SpaceOK},
	} {
		synctest.Test(t, func(t *testing.T) {
			fs := NewMemFS()
			o := testOptions(t, fs)
			o.LowSpaceBytes, o.ReserveBytes = c.setting, -1
			e := mustOpen(t, o)
			fs.SetCapacity(2048 * gib)
			fs.SetFree(20 * gib)
			synctest.Wait() // a checkpoint would replace these metrics with those of the empty store
			var m pebble.Metrics
			m.Levels[6].TablesCount, m.Levels[6].TablesSize = c.tables, c.bytes
			e.sizes.followTables(&m)
			if level, _, low, critical := e.Space(); level != c.levelAt20GiB || low != c.low || critical != c.critical {
				t.Errorf("%s: the level is %s, low %d MiB, critical %d MiB", c.name, level, low>>20, critical>>20)
			}
			mustClose(t, e)
		})
	}
}

func TestAStoreKnowsTheSizeOfACompactionWhenItOpens(t *testing.T) {
	o := testOptions(t, NewMemFS())
	e := mustOpen(t, o)
	commit(t, e, true, func(b *Batch) {
		for i := range 1000 {
			b.Put(userKey(i), ValueHeader{Version: 1}, noise(i, 100))
		}
	})
	mustClose(t, e)
	e = mustOpen(t, o)
	defer mustClose(t, e)
	if got := e.sizes.compactionBytes.Load(); got < 100_000 || got > 400_000 {
		t.Errorf("a compaction of 100 KB of rows is taken to need %d bytes", got)
	}
}

func TestTheMemTableFitsTheRoomOfTheStore(t *testing.T) {
	for _, c := range []struct{ setting, free, want int64 }{ // in MiB
		{32, 1000, 8}, {32, 4095, 16}, {32, 8191, 32}, {32, 1 << 20, 32}, {4, 100, 4}, {64, 1000, 64},
	} {
		o := testOptions(t, NewMemFS())
		o.FS.SetFree(1 << 40)
		o.ReserveBytes = 1 << 20 // the store's own files count as room
		mustClose(t, mustOpen(t, o))
		o.MemTableBytes = c.setting << 20
		o.FS.SetFree(uint64(c.free) << 20)
		e := mustOpen(t, o)
		if got, _ := e.sizes.MemTableBytes(); got != c.want<<20 {
			t.Errorf("%+v: the memtable has %d bytes", c, got)
		}
		mustClose(t, e)
	}
}

func TestAFastLoadChangesTheLevelBeforeTheNextPoll(t *testing.T) {
	o := testOptions(t, NewMemFS())
	o.ProbeInterval, o.noUpkeep, o.segmentBytes, o.LowSpaceBytes = time.Hour, true, 64<<10, 16<<20
	e := mustOpen(t, o)
	defer mustClose(t, e)
	o.FS.LimitSpace(testDir, 17<<20)
	for i := range 40 {
		commit(t, e, true, func(b *Batch) { b.Put(userKey(i), ValueHeader{Version: 1}, noise(i, 64<<10)) })
	}
	select {
	case <-e.SpaceChanged():
	default:
		t.Errorf("the level has not changed: %s", e.DescribeSpace())
	}
}
