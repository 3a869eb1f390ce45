package engine

import (
	"math"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/test/testutil"
)

// dataTables returns the tables of data with their properties.
func dataTables(t *testing.T, e *Engine) []pebble.SSTableInfo {
	t.Helper()
	levels := testutil.Result(e.db.SSTables(pebble.WithProperties()))(t)
	return slices.DeleteFunc(slices.Concat(levels...), func(i pebble.SSTableInfo) bool { return !layout.IsDataKey(i.Smallest.UserKey) })
}

func TestMovedAndRestoredRowsFillTablesWithTheOptionsOfTheStore(t *testing.T) {
	const rows, valueBytes, fullBytes = 2500, 1000, 1 << 20
	src := newEngine(t)
	d := source(t, src, 0, 3)
	fill := func(add RowFunc) (err error) {
		for i := 0; i < rows && err == nil; i++ {
			err = add(dataKey("a", i), noise(i, valueBytes), uint64(i%1000/999)) // one row in each of two tables expires
		}
		return err
	}
	commit(t, src, true, func(b *Batch) {
		_ = fill(func(key, value []byte, expiry uint64) error {
			b.Put(key, ValueHeader{Version: 1, Expiry: expiry}, value)
			return nil
		})
	})
	v := mustView(t, src, 7)
	defer closeView(t, v)
	for name, load := range map[string]func(*testing.T, *Engine){
		"a snapshot in small chunks": func(t *testing.T, e *Engine) {
			mustInstall(t, e, installOf(mustStage(t, e, metaOf(v), allChunks(t, v, sized(16<<10)))))
		},
		"a restore": func(t *testing.T, e *Engine) {
			set := TableSet{Shard: 7, ID: 1, Version: 1}
			testutil.Must(t, e.StageTables(set, 0, fill), e.IngestTables(set, d.Start, d.End, &AppliedState{}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			o := testOptions(t, NewMemFS())
			o.shrink, o.Compression = maxTableBytes/fullBytes, CompressBalanced
			e := mustOpen(t, o)
			defer mustClose(t, e)
			load(t, e)
			sameRows(t, "rows", rowsIn(t, e, d.Start, d.End), rowsIn(t, src, d.Start, d.End))
			tables := dataTables(t, e)
			if len(tables) != 3 {
				t.Fatalf("2.5 MB of rows are in %d tables", len(tables))
			}
			for _, table := range tables {
				p := table.Properties
				blockBytes := int(p.DataSize / p.NumDataBlocks)
				if blockBytes > e.opts.blockBytes*5/4 || p.FilterSize == 0 || p.CompressionName != "Balanced" {
					t.Errorf("a table has blocks of %d bytes, a filter of %d bytes, and the compression %s", blockBytes, p.FilterSize, p.CompressionName)
				}
			}
			if expiring, err := e.Expiring(Expiring{}, math.MaxUint64, 1<<20); len(expiring) != 2 {
				t.Errorf("%d rows expire: %v", len(expiring), err)
			}
		})
	}
}

func TestMovedTablesAreSmallerOnlyOnASmallDisk(t *testing.T) {
	for disk, want := range map[uint64]uint64{8 << 30: 32 << 20, 32 << 30: 128 << 20, 8 << 40: 128 << 20} {
		fs := NewMemFS()
		fs.SetCapacity(disk)
		fs.SetFree(disk)
		e := mustOpen(t, testOptions(t, fs))
		if got := e.ingestedTableBytes(); got != want {
			t.Errorf("on a disk of %d GiB, a table has %d MiB", disk>>30, got>>20)
		}
		mustClose(t, e)
	}
}
