package storefs

import (
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// writeBufferBytes is the size of each write to a table or a blob file.
const writeBufferBytes = 256 << 10

var writeBuffers = sync.Pool{New: func() any { return new([writeBufferBytes]byte) }}

// bufferedFile writes in large aligned pieces. Pebble makes one or two system calls for each block, and the kernel then manages
// the file's cache page by page, which costs more than copying the bytes. The first error is sticky.
type bufferedFile struct {
	vfs.File
	buf     *[writeBufferBytes]byte // nil while it is empty
	filled  int
	written int64 // to File
	err     error
	pace    func(written int) // may be nil
}

func (f *bufferedFile) Write(p []byte) (n int, err error) {
	for f.err == nil && n < len(p) {
		if f.buf == nil {
			f.buf = writeBuffers.Get().(*[writeBufferBytes]byte)
		}
		more := copy(f.buf[f.filled:], p[n:])
		if n, f.filled = n+more, f.filled+more; f.filled == writeBufferBytes {
			_ = f.flush() // the loop checks f.err
			if f.pace != nil {
				f.pace(writeBufferBytes)
			}
		}
	}
	return n, f.err
}

func (f *bufferedFile) flush() error {
	if f.buf != nil {
		_, f.err = f.File.Write(f.buf[:f.filled])
		writeBuffers.Put(f.buf)
		f.buf, f.filled, f.written = nil, 0, f.written+int64(f.filled)
		if f.err != nil {
			// Pebble syncs before it closes, and leaves the file open if that fails. On a full disk it would keep its space.
			_ = f.File.Close()
		}
	}
	return f.err
}

func (f *bufferedFile) Sync() error {
	if err := f.flush(); err != nil {
		return err
	}
	return f.File.Sync()
}

func (f *bufferedFile) SyncData() error {
	if err := f.flush(); err != nil {
		return err
	}
	return f.File.SyncData()
}

// SyncTo leaves the buffer alone if it can. Pebble asks for what lies a megabyte back.
func (f *bufferedFile) SyncTo(length int64) (full bool, err error) {
	if f.err != nil || length > f.written && f.flush() != nil {
		return false, f.err
	}
	full, err = f.File.SyncTo(length)
	return full && f.buf == nil, err
}

func (f *bufferedFile) Close() error {
	if err := f.flush(); err != nil {
		return err
	}
	return f.File.Close()
}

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
	indexEnd int64        // where the footer begins
	last     atomic.Int64 // where the last read has ended
	inOrder  atomic.Bool  // the last read has continued the one before it
	from, to atomic.Int64 // what was asked for last
}

func (f *readahead) ReadAt(p []byte, off int64) (int, error) {
	end := off + int64(len(p))
	// A compaction of more blob files than Pebble tracks reads the index and the block again for each value.
	if end == f.indexEnd || end == f.last.Load() {
		return f.File.ReadAt(p, off)
	}
	last := f.last.Swap(end)
	inOrder := last > 0 && off >= last && off-last <= readaheadGap
	// One get in a few hundred continues the previous one by chance, and a prefetch reads as much as forty gets do.
	// Prefetching for those made up a third of the bytes that YCSB C read.
	twice := f.inOrder.Swap(inOrder) && inOrder
	switch from, to := f.from.Load(), f.to.Load(); {
	case off < to && off >= from-readaheadBytes:
		if off >= from && inOrder {
			f.fetch(to)
		}
	case twice:
		f.fetch(off)
	}
	return f.File.ReadAt(p, off)
}

func (f *readahead) fetch(from int64) {
	f.from.Store(from)
	f.to.Store(from + readaheadBytes)
	_ = f.Prefetch(from, readaheadBytes) // advice
}
