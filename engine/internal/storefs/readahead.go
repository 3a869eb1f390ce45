package storefs

import (
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	// readaheadBytes is the size of each prefetch. A compaction reads up to a hundred blob files side by side.
	readaheadBytes = 512 << 10
	// readaheadGap is how much a reader may skip and still count as reading in order: values that were overwritten.
	readaheadGap = 32 << 10
)

// readahead prefetches a blob file for sequential readers: compactions, Raft snapshots, backups and long scans. Pebble disables
// the kernel's readahead and tracks only a few files itself, so a compaction of uncached values would wait at every block.
type readahead struct {
	vfs.File
	last     atomic.Int64 // where the last read has ended
	from, to atomic.Int64 // what was asked for last
}

func (f *readahead) ReadAt(p []byte, off int64) (int, error) {
	end := off + int64(len(p))
	last := f.last.Swap(end)
	switch from, to := f.from.Load(), f.to.Load(); {
	case off < to && off >= from-readaheadBytes:
		if off >= from && off-last <= readaheadGap && off >= last {
			f.fetch(to)
		}
	case last > 0 && off >= last && off-last <= readaheadGap:
		f.fetch(off)
	}
	return f.File.ReadAt(p, off)
}

func (f *readahead) fetch(from int64) {
	f.from.Store(from)
	f.to.Store(from + readaheadBytes)
	_ = f.Prefetch(from, readaheadBytes) // advice
}
