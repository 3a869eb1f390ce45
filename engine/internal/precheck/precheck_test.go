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
	if _, _, found, err := ReadMarker(fs, "/"); found || err != nil {
		t.Errorf("after a crashed first open: found %t, %v", found, err)
	}
	create("notes.txt")
	if _, _, _, err := ReadMarker(fs, "/"); !errors.Is(err, storeerr.ErrCorrupt) {
		t.Errorf("with a foreign file: %v", err)
	}
	if err := WriteMarker(fs, "/", layout.FormatVersion, layout.MarkerReady); err != nil {
		t.Fatal(err)
	}
	if format, state, found, err := ReadMarker(fs, "/"); !found || format != layout.FormatVersion || state != layout.MarkerReady {
		t.Errorf("format %d, state %d, found %t, %v", format, state, found, err)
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
