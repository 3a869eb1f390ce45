package precheck

import (
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

func TestADirectoryWithOtherFilesNeedsAMarker(t *testing.T) {
	fs := vfs.NewMem()
	create := func(name string) {
		file, err := fs.Create(name, vfs.WriteCategoryUnspecified)
		if err != nil || file.Close() != nil {
			t.Fatal(err)
		}
	}
	create("LOCK")
	if _, found, err := ReadMarker(fs, "/"); found || err != nil {
		t.Errorf("after a crashed first open: found %t, %v", found, err)
	}
	create("notes.txt")
	if _, _, err := ReadMarker(fs, "/"); !errors.Is(err, storeerr.ErrCorrupt) {
		t.Errorf("with a foreign file: %v", err)
	}
	want := layout.Marker{Format: layout.FormatVersion, State: layout.MarkerReady}
	if err := WriteMarker(fs, "/", want); err != nil {
		t.Fatal(err)
	}
	if m, found, err := ReadMarker(fs, "/"); !found || m != want {
		t.Errorf("%+v, found %t, %v", m, found, err)
	}
}

func FuzzRecordChecksNeverPanic(f *testing.F) {
	f.Add([]byte{1, 2, 3, 4, 0, 0, 1})
	f.Add(make([]byte, chunkBlock+30))
	f.Fuzz(func(t *testing.T, b []byte) {
		_ = CheckRecords(b)
		_ = CheckLog(b, 7)
	})
}
