package pebbleinternals

import (
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

func TestAResizeNeitherWaitsForACommitNorLowersASize(t *testing.T) {
	db, err := pebble.Open("", &pebble.Options{FS: vfs.NewMem(), MemTableSize: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	in, ok := fieldsOf(db)
	if !ok || Check() != nil {
		t.Fatal("Pebble's private fields have changed")
	}
	if field[int](db, "opts") != nil || field[int](db, "gone") != nil || field[int](db, "gone", "mu") != nil {
		t.Error("a field of another type or name was found")
	}
	to := &pebble.Options{MemTableSize: 1 << 10, LBaseMaxBytes: 1 << 40}
	in.commitMu.Lock()
	if TryResize(db, to) {
		t.Error("the sizes have changed during a commit")
	}
	in.commitMu.Unlock()
	if !TryResize(db, to) || in.opts.MemTableSize != 1<<20 || in.opts.LBaseMaxBytes != 1<<40 {
		t.Errorf("the memtable has %d bytes, and the base level %d", in.opts.MemTableSize, in.opts.LBaseMaxBytes)
	}
}
