package storefs

import (
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// windowBytes is the size of each buffered read.
const windowBytes = 64 << 10

// ReadBuffers is the memory for reading blob files while compactions run. Pebble keeps its place in only five blob files, and its
// compactions do not fill the block cache. A compaction that copies values from more files would therefore make two system calls
// for each value: one for the file's index, and one for the block.
//
// A file gets a buffer once it is read in order. All buffers are dropped whenever a compaction ends, so they take no memory at other
// times, and bytes that a disk has returned wrongly are not kept for a retry.
type ReadBuffers struct {
	Limit int64 // in bytes

	compactions atomic.Int64
	mu          struct { // never held during a read
		sync.Mutex
		used  int64
		files []*bufferedBlob
	}
}

// CompactionBegan allows buffers until the matching call of CompactionEnded.
func (b *ReadBuffers) CompactionBegan() { b.compactions.Add(1) }

// CompactionEnded drops all buffers. It does not wait for reads, so it may run under Pebble's locks.
func (b *ReadBuffers) CompactionEnded() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.compactions.Add(-1)
	for _, f := range b.mu.files {
		f.buffer.Store(nil)
	}
	b.mu.used, b.mu.files = 0, nil
}

// grant gives f a buffer if the limit allows it.
func (b *ReadBuffers) grant(f *bufferedBlob) {
	indexBytes := f.indexBytes.Load()
	b.mu.Lock()
	defer b.mu.Unlock()
	used := b.mu.used + windowBytes + indexBytes
	if used > b.Limit || b.compactions.Load() == 0 || f.buffer.Load() != nil {
		return
	}
	b.mu.used, b.mu.files = used, append(b.mu.files, f)
	f.buffer.Store(&blobBuffer{index: window{data: make([]byte, 0, indexBytes)}, blocks: window{data: make([]byte, 0, windowBytes)}})
}

type blobBuffer struct {
	sync.Mutex
	index, blocks window
}

// window is a copy of a part of a file.
type window struct {
	off  int64
	data []byte
}

func (w *window) end() int64 { return w.off + int64(len(w.data)) }

// bufferedBlob is a blob file that uses ReadBuffers.
type bufferedBlob struct {
	vfs.File
	buffers  *ReadBuffers
	indexEnd int64 // where the footer begins

	indexBytes atomic.Int64 // 0 until the index has been read
	last       atomic.Int64 // where the last read of a block has ended
	buffer     atomic.Pointer[blobBuffer]
}

// ReadAt leaves all errors to an ordinary read of exactly the requested bytes.
func (f *bufferedBlob) ReadAt(p []byte, off int64) (int, error) {
	if f.buffers.compactions.Load() > 0 && f.readBuffered(p, off) {
		return len(p), nil
	}
	return f.File.ReadAt(p, off)
}

func (f *bufferedBlob) readBuffered(p []byte, off int64) bool {
	end := off + int64(len(p))
	isIndex, inOrder := end == f.indexEnd, false
	switch {
	case isIndex:
		f.indexBytes.Store(int64(len(p)))
	case end > f.indexEnd || len(p) > windowBytes/2:
		return false
	default:
		last := f.last.Swap(end)
		inOrder = last > 0 && (last == off || last == end)
	}
	if inOrder && f.buffer.Load() == nil {
		f.buffers.grant(f)
	}
	b := f.buffer.Load()
	if b == nil || !b.TryLock() { // a get must not wait for the read of a compaction
		return false
	}
	defer b.Unlock()
	w := &b.blocks
	if isIndex {
		w = &b.index
	}
	if off < w.off || end > w.end() {
		continues := off >= w.off && off <= w.end()+readaheadGap
		if len(p) > cap(w.data) || !isIndex && !inOrder && !continues {
			return false
		}
		w.off, w.data = off, w.data[:min(int64(cap(w.data)), f.indexEnd-off)]
		n, err := f.File.ReadAt(w.data, off)
		if err != nil || n < len(w.data) {
			w.data = w.data[:0]
			return false
		}
	}
	copy(p, w.data[off-w.off:])
	return true
}
