package storefs

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// This file has the open files of an Encrypted. Their Fd is that of the stored bytes, so it is good for advice and flags, but not for
// reads. Use cachedReadOf for those.

// cachedRead has the signature of readCached.
type cachedRead = func(fd uintptr, p []byte, off int64) (int, error)

// cachedReadOf returns the readCached that gives the content of a file.
func cachedReadOf(file vfs.File) cachedRead {
	switch f := file.(type) {
	case *decryptingFile:
		return f.readCached
	case *replaceable:
		return f.readCached
	}
	return readCached
}

// decryptingFile reads an encrypted file, or one whose header the disk could not read when it was opened. It decrypts in the caller's buffer.
type decryptingFile struct {
	vfs.File
	fs     *Encrypted
	path   string
	stream atomic.Pointer[keystream] // nil while the disk cannot read the header; points to nil if the file is in clear
	next   int64                     // the offset of the next Read
}

func (f *decryptingFile) use(h header) (err error) {
	var stream keystream
	if h.encrypted() {
		stream, err = f.fs.keystream(f.path, h)
	}
	if err == nil {
		f.stream.Store(&stream)
	}
	return err
}

// keystream returns nil for a file in clear. It reads the header if that is still unknown.
func (f *decryptingFile) keystream() (keystream, error) {
	if f.stream.Load() == nil {
		h, err := readHeader(f.File)
		if err == nil {
			err = f.use(h)
		}
		if err != nil {
			return nil, err
		}
	}
	return *f.stream.Load(), nil
}

// decrypt reads content with a function that reads stored bytes.
func (f *decryptingFile) decrypt(p []byte, off int64, read func([]byte, int64) (int, error)) (int, error) {
	stream, err := f.keystream()
	if err != nil {
		return 0, err
	}
	if stream == nil {
		return read(p, off)
	}
	n, err := read(p, HeaderLen+off)
	if n > 0 {
		stream.XORKeyStreamAt(p[:n], p[:n], uint64(off))
	}
	return n, err
}

func (f *decryptingFile) ReadAt(p []byte, off int64) (int, error) {
	return f.decrypt(p, off, f.File.ReadAt)
}

func (f *decryptingFile) readCached(fd uintptr, p []byte, off int64) (int, error) {
	return f.decrypt(p, off, func(p []byte, off int64) (int, error) { return readCached(fd, p, off) })
}

func (f *decryptingFile) Read(p []byte) (int, error) { return readNext(f, p, &f.next) }

// readNext is Read on top of ReadAt.
func readNext(file io.ReaderAt, p []byte, next *int64) (int, error) {
	n, err := file.ReadAt(p, *next)
	*next += int64(n)
	if n > 0 && err == io.EOF {
		return n, nil
	}
	return n, err
}

func (f *decryptingFile) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	if err != nil {
		return nil, err
	}
	stream, err := f.keystream()
	return f.fs.describe(f.path, info, stream != nil, err != nil), nil // the reads will meet the error
}

func (f *decryptingFile) Prefetch(off, length int64) error {
	return f.File.Prefetch(HeaderLen+off, length)
}

// cipherBuffers hold the ciphertext of a write. A usual frame of the log fits, and Go aligns objects of this size as direct I/O needs.
var cipherBuffers = sync.Pool{New: func() any { return new([1 << 20]byte) }}

// encryptingFile writes an encrypted file from its start, and can read what it has written. It leaves the caller's buffer alone,
// because the log serves reads from a frame that is being written, and the guard repeats failed writes.
type encryptingFile struct {
	decryptingFile
	header header
	stored int64 // bytes so far, with the header
}

// Write begins with the header, even if p is empty.
func (f *encryptingFile) Write(p []byte) (n int, err error) {
	buf := cipherBuffers.Get().(*[1 << 20]byte)
	defer cipherBuffers.Put(buf)
	if f.stored < HeaderLen {
		f.header.put(buf[:HeaderLen])
		_, err = f.store(buf[f.stored:HeaderLen])
	}
	for err == nil && n < len(p) {
		piece := buf[:min(len(p)-n, len(buf))]
		(*f.stream.Load()).XORKeyStreamAt(piece, p[n:][:len(piece)], uint64(f.stored-HeaderLen))
		var more int
		more, err = f.store(piece)
		n += more
	}
	return n, err
}

func (f *encryptingFile) store(b []byte) (int, error) {
	n, err := f.File.Write(b)
	f.stored += int64(n)
	return n, err
}

// WriteAt would break INVARIANT(once).
func (f *encryptingFile) WriteAt([]byte, int64) (int, error) {
	return 0, fmt.Errorf("overwrite a part of the encrypted file %s: %w", f.path, errors.ErrUnsupported)
}

func (f *encryptingFile) Preallocate(off, length int64) error {
	return f.File.Preallocate(off, HeaderLen+length)
}
func (f *encryptingFile) SyncTo(length int64) (bool, error) { return f.File.SyncTo(HeaderLen + length) }

// replaceable reads a table that does not have the current key, and goes on in the copy once Encrypted.Replace has made one.
type replaceable struct {
	vfs.File // the original, for the methods that a reader does not use
	fs       *Encrypted
	opts     []vfs.OpenOption
	next     int64 // the offset of the next Read

	mu struct { // held shared over each use of file
		sync.RWMutex
		file   vfs.File
		closed bool
	}
}

// exchange moves the reader to another file, and returns the one that is now unused.
func (r *replaceable) exchange(file vfs.File) (unused vfs.File) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.closed {
		return file
	}
	unused, r.mu.file = r.mu.file, file
	return unused
}

func (r *replaceable) Read(p []byte) (int, error) { return readNext(r, p, &r.next) }

func (r *replaceable) ReadAt(p []byte, off int64) (int, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.mu.file.ReadAt(p, off)
}

// readCached ignores the caller's descriptor, which may have been closed.
func (r *replaceable) readCached(_ uintptr, p []byte, off int64) (int, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if f, ok := r.mu.file.(*decryptingFile); ok {
		return f.readCached(f.Fd(), p, off)
	}
	return readCached(r.mu.file.Fd(), p, off)
}

func (r *replaceable) Fd() uintptr { return vfs.InvalidFd }

func (r *replaceable) Stat() (vfs.FileInfo, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.mu.file.Stat()
}

func (r *replaceable) Prefetch(off, length int64) error {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.mu.file.Prefetch(off, length)
}

func (r *replaceable) Close() error {
	r.fs.mu.Lock()
	delete(r.fs.mu.outdated, r)
	r.fs.mu.Unlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.closed = true
	return r.mu.file.Close()
}
