package storefs

import (
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

type allocationsSeen struct {
	swallow
	end, calls int64
}

func (f *allocationsSeen) Preallocate(offset, length int64) error {
	f.end = offset + length
	f.calls++
	return nil
}

func TestTheManifestTakesItsSpaceInAdvance(t *testing.T) {
	disk, state := &allocationsSeen{}, lifecycle.New(nil)
	state.MarkOpened()
	f := &guardFile{File: disk, name: "data/MANIFEST-000001", g: &guardFS{FS: vfs.NewMem(), fs: NewMemFS(), state: state}}
	for range 100 {
		if _, err := f.Write(make([]byte, manifestAhead/16)); err != nil || disk.end < f.offset+manifestAhead {
			t.Fatalf("%d bytes are written, and %d allocated: %v", f.offset, disk.end, err)
		}
	}
	if disk.calls > 7 {
		t.Errorf("100 writes have made %d allocations", disk.calls)
	}
}
