package salvage

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func userKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }

func descriptor(shard base.ShardID, lo, hi int) *base.Descriptor {
	return &base.Descriptor{
		Shard: shard, Start: userKey(lo), End: userKey(hi), Epoch: base.Epoch{ConfVer: 1, Version: 1}, NextReplicaID: 3,
		Replicas: []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}, {Replica: 2, Store: 2, Role: base.RoleVoter}},
	}
}

// writeTable creates a database whose one table has the rows 0 to 99, ten or so per block, and damages the block of row 55.
func writeTable(t *testing.T, dir storefs.Dir) (name string) {
	db, err := pebble.Open(dir.Path, options(dir.FS))
	must(t, err)
	noise, h := rand.NewChaCha8([32]byte{}), layout.ValueHeader{Version: 1}
	var lost []byte
	for i := range 100 {
		user, value := make([]byte, 400), make([]byte, layout.ValueLen(h, 400))
		_, _ = noise.Read(user)
		layout.PutValue(value, h, user)
		if must(t, db.Set(userKey(i), value, nil)); i == 55 {
			lost = user
		}
	}
	must(t, db.Flush())
	inv, err := lsm.Take(db)
	must(t, err, db.Close())
	path := dir.File(inv.Tables[0].File)
	table, err := storefs.ReadFile(dir, path)
	must(t, err)
	file, err := dir.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	must(t, err)
	_, err = file.WriteAt([]byte("damage"), int64(bytes.Index(table, lost)))
	must(t, err, file.Close())
	return inv.Tables[0].File
}

func options(fs vfs.FS) *pebble.Options {
	return &pebble.Options{
		FS: fs, FormatMajorVersion: layout.FormatMajor,
		EventListener: &pebble.EventListener{DataCorruption: func(pebble.DataCorruptionInfo) {}},
	}
}

func TestADamagedTableIsReplacedAndOnlyTheReplicaThatLostRowsIsMarked(t *testing.T) {
	dir := storefs.Dir{FS: vfs.NewMem(), Path: "data"}
	name := writeTable(t, dir)
	db, err := pebble.Open(dir.Path, options(dir.FS))
	must(t, err)
	defer db.Close()
	for _, d := range []*base.Descriptor{descriptor(1, 0, 30), descriptor(2, 30, 100)} {
		must(t, db.Set(layout.ShardKey(layout.SpanDesc, d.Shard), d.Append(nil), nil))
	}
	events := eventlog.New(slog.New(slog.DiscardHandler))
	defer events.Close()
	lost, err := Run(Config{
		DB: db, Dir: dir, Events: events, Known: func() []string { return []string{name} }, Version: clusterversion.Latest,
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
		if _, ok, err := layout.GetRecord(db, userKey(i)); ok != want || err != nil {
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
