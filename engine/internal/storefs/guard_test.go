package storefs

import (
	"errors"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

func TestAFailedSyncStopsTheStoreAndFreezesTheDirectory(t *testing.T) {
	disk, state := NewMemFS(), lifecycle.New(nil)
	guard := NewGuard(Dir{FS: Raw(disk), Path: "/"}, disk, state, NewShortages(state, nil, nil), &ReadBuffers{}, Hooks{})
	file, err := guard.Create("MANIFEST", vfs.WriteCategoryUnspecified)
	if err != nil {
		t.Fatal(err)
	}
	disk.FailSyncs(syscall.EIO)
	_, before := file.Write([]byte("before"))
	syncErr := file.Sync()
	_, after := file.Write([]byte("after"))
	if err := errors.Join(before, syncErr, after, file.Close(), guard.Remove("MANIFEST")); err != nil {
		t.Errorf("Pebble would see %v", err)
	}
	if !errors.Is(state.Failure(), syscall.EIO) {
		t.Errorf("the store's failure is %v", state.Failure())
	}
	if got, err := ReadFile(Raw(disk), "MANIFEST"); err != nil || string(got) != "before" {
		t.Errorf("the file holds %q, %v", got, err)
	}
}
