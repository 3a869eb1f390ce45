package salvage

import (
	"log/slog"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestADamagedTableIsReplacedAndOnlyTheReplicaThatLostRowsIsMarked(t *testing.T) {
	dir := storefs.Dir{FS: vfs.NewMem(), Path: "data"}
	name := enginetest.WriteDamagedTable(t, dir)
	db, err := pebble.Open(dir.Path, enginetest.Options(dir.FS))
	testutil.Must(t, err)
	defer db.Close()
	for _, d := range []*base.Descriptor{enginetest.Desc(1, 0, 30), enginetest.Desc(2, 30, 100)} {
		testutil.Must(t, db.Set(layout.ShardKey(layout.SpanDesc, d.Shard), d.Append(nil), nil))
	}
	events := eventlog.New(slog.New(slog.DiscardHandler))
	defer events.Close()
	lost, err := Run(Config{
		DB: db, Dir: dir, Events: events, Known: func() []string { return []string{name} },
		Tables: ingest.TableOptions{WriterOptions: sst.WriterOptions(clusterversion.Latest), FullBytes: 1 << 20},
		Ingest: func(files []string, span pebble.KeyRange) error {
			_, err := db.IngestAndExcise(t.Context(), files, nil, nil, span)
			return err
		},
	})
	if err != nil || lost != 1 {
		t.Fatalf("%d replicas have lost rows: %v", lost, err)
	}
	for shard, want := range map[base.ShardID]bool{1: false, 2: true} {
		record, _, err := layout.GetRecord(db, layout.StateKey(shard, layout.RaftTruncated))
		if _, marked := layout.DamageOf(record); marked != want || err != nil {
			t.Errorf("%s is marked: %t, %v", shard, marked, err)
		}
	}
	for i, want := range map[int]bool{0: true, 35: true, 55: false, 75: true, 99: true} {
		if _, ok, err := layout.GetRecord(db, enginetest.Key(i)); ok != want || err != nil {
			t.Errorf("row %d exists: %t, %v", i, ok, err)
		}
	}
}

func TestTheSearchForReadableShardsStopsBetweenTwoDamagedBlocks(t *testing.T) {
	for readable, want := range map[string]int{"": 0, "+++": 0, "---": 3, "--++": 2, "-----+++++": 5, "--++--------": 2} {
		if got := firstReadable(len(readable), func(i int) bool { return readable[i] == '+' }); got != want {
			t.Errorf("%q: got %d, want %d", readable, got, want)
		}
	}
}
