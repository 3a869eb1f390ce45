package storefs

import (
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable/blob"
	"github.com/cockroachdb/pebble/v2/sstable/block"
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

// Pebble panics if a write fails while it finishes a blob file. The sizes move the end of the buffer through the index and the footer.
func TestOnlyAWriteBeforeTheEndOfABlobFileIsRefused(t *testing.T) {
	refused := 0
	for size := writeBufferBytes - 200; size < writeBufferBytes+200; size++ {
		disk, state := NewMemFS(), lifecycle.New(nil)
		guard := NewGuard(Dir{FS: Raw(disk), Path: "/"}, disk, state, NewShortages(state, nil, nil), &ReadBuffers{}, Hooks{
			FileSynced:  func(string) {},
			BeforeTable: func(string, vfs.DiskWriteCategory) error { return nil },
			Charge:      func(string, int) error { return syscall.ENOSPC },
		})
		file, err := guard.Create("/000001.blob", vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}
		w := blob.NewFileWriter(1, objstorageprovider.NewFileWritable(file), blob.FileWriterOptions{Compression: block.NoCompression})
		w.AddValue(make([]byte, size))
		_, err = w.Close()
		_, missing := Raw(disk).Stat("/000001.blob")
		if (err == nil) != (missing == nil) || state.Stopped() {
			t.Fatalf("a value of %d bytes: %v; its file: %v; the store: %v", size, err, missing, state.Failure())
		}
		if err != nil {
			refused++
		}
	}
	if refused < 200 || refused == 400 {
		t.Errorf("%d of 400 files were refused", refused)
	}
}
