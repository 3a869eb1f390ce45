package storefs

import (
	"sync"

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
}

func (f *bufferedFile) Write(p []byte) (n int, err error) {
	for f.err == nil && n < len(p) {
		if f.buf == nil {
			f.buf = writeBuffers.Get().(*[writeBufferBytes]byte)
		}
		more := copy(f.buf[f.filled:], p[n:])
		if n, f.filled = n+more, f.filled+more; f.filled == writeBufferBytes {
			_ = f.flush() // the loop checks f.err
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
