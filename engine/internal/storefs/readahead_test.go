package storefs

import (
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

type prefetches struct {
	vfs.File
	at []int64
}

func (f *prefetches) ReadAt(p []byte, _ int64) (int, error) { return len(p), nil }

func (f *prefetches) Prefetch(off, _ int64) error {
	f.at = append(f.at, off)
	return nil
}

func TestOnlyReadsInOrderAreFetchedAhead(t *testing.T) {
	const block = 8 << 10
	disk, p := &prefetches{}, make([]byte, block)
	f := &readahead{File: disk}
	for _, off := range []int64{90, 10, 50, 30, 300, 200} {
		_, _ = f.ReadAt(p, off*block)
	}
	if len(disk.at) > 0 {
		t.Fatalf("scattered reads have fetched %v", disk.at)
	}
	for off := int64(0); off < 2*readaheadBytes; off += 2 * block { // every other block is dead
		_, _ = f.ReadAt(p, off)
	}
	if want := []int64{2 * block, 2*block + readaheadBytes, 2*block + 2*readaheadBytes}; !slices.Equal(disk.at, want) {
		t.Errorf("fetched %v, want %v", disk.at, want)
	}
}
