package engine

import (
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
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

// ingestSmallTables fills a store with tables of ten rows each, as a snapshot in small chunks did in release 0.7.0.
func ingestSmallTables(t *testing.T, e *Engine, tables int) rowSet {
	t.Helper()
	s, w := rowSet{}, &ingest.Writer{Dir: storefs.Dir{FS: e.dir.FS, Path: e.dir.File(ingest.StagingDir)}, Options: e.ingestedTables()}
	testutil.Must(t, w.Dir.MkdirAll(w.Dir.Path, 0o755))
	for i := range 10 * tables {
		s[i] = noise(i, 300)
		h := ValueHeader{Version: 1}
		testutil.Must(t, w.Set(userKey(i), enc(layout.ValueLen(h, 300), func(b []byte) { layout.PutValue(b, h, s[i]) })))
		if i%10 == 9 {
			testutil.Must(t, w.EndTable())
		}
	}
	testutil.Must(t, e.ingester.Ingest(w.Files, pebble.KeyRange{Start: userKey(0), End: userKey(len(s))}))
	return s
}

func TestSmallIngestedTablesAreMergedInTheBackgroundOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const tables = 60
		o := upkeptOptions(t)
		o.MemTableBytes = 64 << 10 // the tables are larger than what counts as a small flush
		e := mustOpen(t, o)
		defer mustClose(t, e)
		s := ingestSmallTables(t, e, tables)
		time.Sleep(time.Minute)
		merged := e.db.Metrics()
		if files := len(dataTables(t, e)) + int(merged.BlobFiles.LiveCount); files > 4 {
			t.Errorf("%d tables have become %d files", tables, files)
		}
		time.Sleep(10 * time.Minute)
		if n := e.db.Metrics().Compact.Count - merged.Compact.Count; n > 0 {
			t.Errorf("the idle store has made %d more compactions", n)
		}
		s.check(t, e, len(s))
	})
}

func TestTheTablesOfRecordsFromManySnapshotsAreMerged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const shards = 12
		src, o := newEngine(t), installedBy(testOptions(t, NewMemFS()), false)
		e := mustOpen(t, o)
		defer mustClose(t, e)
		var installed []ReplicaState
		for i := range shards {
			d := testDesc(base.ShardID(i+1), string(rune('a'+i)), string(rune('b'+i)))
			commit(t, src, false, func(b *Batch) { b.CreateReplica(d, 1, 1, nil) })
			v := mustView(t, src, d.Shard)
			installed = append(installed, mustInstall(t, e, installOf(mustStage(t, e, metaOf(v), nil))))
			closeView(t, v)
		}
		synctest.Wait()
		before := e.db.Metrics().Total().TablesCount
		testutil.Must(t, reclaimNow(t, e))
		if after := e.db.Metrics().Total().TablesCount; before < 3*shards || after > 2 {
			t.Errorf("%d snapshots have left %d tables, and a pass %d", shards, before, after)
		}
		for _, st := range installed {
			checkInstalled(t, e, st, nil)
		}
	})
}

// Listing a table allocates several times, so the allocations show whether all tables are listed.
func TestWorkOnOneRangeDoesNotListAllTables(t *testing.T) {
	const tables = 400
	e := newEngine(t)
	ingestSmallTables(t, e, tables)
	e.reclaimer.TableBytes, e.reclaimer.IngestedBytes = 1, func() uint64 { return 0 } // a region for each table, and no merges
	e.reclaimer.FlushBytes = func() int64 { return 1 << 10 }
	pass := testing.AllocsPerRun(1, func() { testutil.Must(t, reclaimNow(t, e)) })
	ingestion := testing.AllocsPerRun(1, func() {
		testutil.Must(t, e.ingester.Ingest(nil, pebble.KeyRange{Start: dataKey("z", 0), End: dataKey("z", 1)}))
	})
	t.Logf("among %d tables, a pass allocates %.0f times for each region, and an ingestion %.0f times", tables, pass/tables, ingestion)
	if pass/tables > 2*tables || ingestion > 2*tables {
		t.Errorf("want at most %d", 2*tables)
	}
}

// watchedOpens calls opened before it opens a file.
type watchedOpens struct {
	vfs.FS
	opened func()
}

func (f watchedOpens) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f.opened()
	return f.FS.Open(name, opts...)
}

func TestTheScrubLooksOnlyOnceForFilesThatWereReplacedMeanwhile(t *testing.T) {
	const tables = 50
	e := newEngine(t)
	rows, opens := len(ingestSmallTables(t, e, tables)), 0
	e.scrubber.Dir.FS = watchedOpens{e.scrubber.Dir.FS, func() {
		if opens++; opens == 1 {
			testutil.Must(t, e.ingester.Ingest(nil, pebble.KeyRange{Start: userKey(0), End: userKey(rows)}))
			waitFor(t, "the tables are deleted", func() bool {
				testutil.Must(t, e.flushes.Flush())
				return len(filesWith(t, e.opts.FS, ".sst")) < 2
			})
		}
	}}
	if err := e.scrubber.Scrub(t.Context()); err != nil || opens > 2 || len(e.CorruptFiles()) > 0 {
		t.Errorf("the scrub has tried to open %d files, and found %v: %v", opens, e.CorruptFiles(), err)
	}
}
