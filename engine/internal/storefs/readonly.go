package storefs

import (
	"errors"
	"io"
	"os"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

var errReadOnly = errors.New("the store is open read-only")

// ReadOnly returns a file system that reads from fs and fails every change.
func ReadOnly(fs vfs.FS) vfs.FS { return readOnlyFS{fs} }

type readOnlyFS struct{ vfs.FS }

// Lock locks a file that exists, which leaves no trace. If the file is missing, as in a copy of the directory, no process has the
// store open. A file system that is mounted read-only, as a failing disk often is, allows only a shared lock.
func (f readOnlyFS) Lock(name string) (io.Closer, error) {
	if _, err := f.Stat(name); errors.Is(err, os.ErrNotExist) {
		return io.NopCloser(nil), nil
	}
	lock, err := f.FS.Lock(name)
	if errors.Is(err, syscall.EROFS) {
		return lockForReading(name)
	}
	return lock, err
}

func (readOnlyFS) deny(op, name string) error {
	return &os.PathError{Op: op, Path: name, Err: errReadOnly}
}

func (f readOnlyFS) Create(name string, _ vfs.DiskWriteCategory) (vfs.File, error) {
	return nil, f.deny("create", name)
}

func (f readOnlyFS) OpenReadWrite(name string, _ vfs.DiskWriteCategory, _ ...vfs.OpenOption) (vfs.File, error) {
	return nil, f.deny("open for writing", name)
}

func (f readOnlyFS) ReuseForWrite(from, _ string, _ vfs.DiskWriteCategory) (vfs.File, error) {
	return nil, f.deny("reuse", from)
}

func (f readOnlyFS) Link(_, name string) error                 { return f.deny("link", name) }
func (f readOnlyFS) Remove(name string) error                  { return f.deny("remove", name) }
func (f readOnlyFS) RemoveAll(name string) error               { return f.deny("remove", name) }
func (f readOnlyFS) Rename(from, _ string) error               { return f.deny("rename", from) }
func (f readOnlyFS) MkdirAll(name string, _ os.FileMode) error { return f.deny("make directory", name) }
func (f readOnlyFS) Unwrap() vfs.FS                            { return f.FS }
