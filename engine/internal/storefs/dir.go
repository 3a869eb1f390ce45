package storefs

import (
	"errors"
	"io"
	"os"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Dir is a data directory together with the file system through which it is reached.
type Dir struct {
	vfs.FS
	Path string
}

// File returns the path of a file in the directory.
func (d Dir) File(name string) string { return d.PathJoin(d.Path, name) }

// MakeDir creates a directory and syncs all its parents, so that a crash cannot lose the directory's own name. It syncs existing
// parents too, because an earlier attempt may have created them and crashed before the sync.
func MakeDir(fs vfs.FS, dir string) error {
	if err := fs.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for p := fs.PathDir(dir); ; p = fs.PathDir(p) {
		// A parent that cannot be opened was not created by this store.
		if err := SyncDir(fs, p); err != nil && !errors.Is(err, os.ErrPermission) {
			return err
		}
		if fs.PathDir(p) == p {
			return nil
		}
	}
}

// SyncDir makes the names in a directory durable.
func SyncDir(fs vfs.FS, dir string) error {
	d, err := fs.OpenDir(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// ReadFile returns the content of a file.
func ReadFile(fs vfs.FS, name string) ([]byte, error) {
	file, err := fs.Open(name)
	if err != nil {
		return nil, err
	}
	info, err := file.Stat()
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	b := make([]byte, info.Size())
	_, err = io.ReadFull(file, b)
	return b, errors.Join(err, file.Close())
}

// Overwrite durably replaces a part of a file.
func Overwrite(file vfs.File, b []byte, offset int64) error {
	if _, err := file.WriteAt(b, offset); err != nil {
		return err
	}
	return file.SyncData()
}

// IgnoreMissing returns nil if err says that a file does not exist, and otherwise err.
func IgnoreMissing(err error) error {
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	return err
}
