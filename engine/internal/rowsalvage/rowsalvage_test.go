package rowsalvage

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

func TestTheRowsAroundADamagedBlockAreSalvagedAndTheBlockIsReported(t *testing.T) {
	dir := storefs.Dir{FS: vfs.NewMem(), Path: "data"}
	name := enginetest.WriteDamagedTable(t, dir)
	events := eventlog.New(slog.New(slog.DiscardHandler))
	defer events.Close()
	dir.FS = storefs.ReadOnly(dir.FS)
	cfg := Config{Files: wal.Files{Dir: dir, Events: events}, Open: func(fs vfs.FS) (*pebble.DB, error) {
		po := enginetest.Options(fs)
		po.ReadOnly, po.DisableConsistencyCheck = true, true
		return pebble.Open(dir.Path, po)
	}}
	visited, block := make(map[string]bool), wire.Span{}
	testutil.Must(t, Run(cfg, func(key, _ []byte, _ uint64) error {
		visited[string(key)] = true
		return nil
	}, func(l Loss) {
		if strings.Contains(l.Reason, name) {
			block = wire.Span{Start: l.Lo, End: l.Hi}
		}
	}))
	for i := range 100 {
		if visited[string(enginetest.Key(i))] == block.Contains(enginetest.Key(i)) {
			t.Errorf("row %d is visited: %t, but the loss is %q", i, visited[string(enginetest.Key(i))], block)
		}
	}
	if len(visited) < 80 || !block.Contains(enginetest.Key(55)) {
		t.Errorf("%d rows are salvaged, and the loss is %q", len(visited), block)
	}
}
