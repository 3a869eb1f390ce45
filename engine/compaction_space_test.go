package engine

import (
	"testing"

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
		{"a store of small tables", 0, 4096, 128 * gib, 8 * gib, 2 * gib, SpaceOK},
		{"a store of a few large tables", 0, 4, 8 * gib, 10 * gib, 2 * gib, SpaceOK},
		{"a large store", 0, 512, 1024 * gib, 24 * gib, 2 * gib, SpaceLow},
		{"an operator's setting", 4 * gib, 512, 1024 * gib, 4 * gib, gib, SpaceOK},
	} {
		fs := NewMemFS()
		o := testOptions(t, fs)
		o.LowSpaceBytes, o.ReserveBytes = c.setting, -1
		e := mustOpen(t, o)
		fs.SetCapacity(2048 * gib)
		fs.SetFree(20 * gib)
		var m pebble.Metrics
		m.Levels[6].TablesCount, m.Levels[6].TablesSize = c.tables, c.bytes
		e.sizes.followTables(&m)
		if level, _, low, critical := e.Space(); level != c.levelAt20GiB || low != c.low || critical != c.critical {
			t.Errorf("%s: the level is %s, low %d MiB, critical %d MiB", c.name, level, low>>20, critical>>20)
		}
		mustClose(t, e)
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
