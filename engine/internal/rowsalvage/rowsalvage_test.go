package rowsalvage

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func userKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }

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

func TestTheRowsAroundADamagedBlockAreSalvagedAndTheBlockIsReported(t *testing.T) {
	dir := storefs.Dir{FS: vfs.NewMem(), Path: "data"}
	name := writeTable(t, dir)
	events := eventlog.New(slog.New(slog.DiscardHandler))
	defer events.Close()
	dir.FS = storefs.ReadOnly(dir.FS)
	cfg := Config{Files: wal.Files{Dir: dir, Events: events}, Open: func(fs vfs.FS) (*pebble.DB, error) {
		po := options(fs)
		po.ReadOnly, po.DisableConsistencyCheck = true, true
		return pebble.Open(dir.Path, po)
	}}
	visited, block := make(map[string]bool), wire.Span{}
	must(t, Run(cfg, func(key, _ []byte, _ uint64) error {
		visited[string(key)] = true
		return nil
	}, func(l Loss) {
		if strings.Contains(l.Reason, name) {
			block = wire.Span{Start: l.Lo, End: l.Hi}
		}
	}))
	for i := range 100 {
		if visited[string(userKey(i))] == block.Contains(userKey(i)) {
			t.Errorf("row %d is visited: %t, but the loss is %q", i, visited[string(userKey(i))], block)
		}
	}
	if len(visited) < 80 || !block.Contains(userKey(55)) {
		t.Errorf("%d rows are salvaged, and the loss is %q", len(visited), block)
	}
}
