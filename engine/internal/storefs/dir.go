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

// MakeDir creates the directory of a first open and syncs its parents, so that a synced store cannot vanish with its
// own directory entry. All parents: an earlier try may have made some of them and died before it synced them.
func MakeDir(fs vfs.FS, dir string) error {
	if err := fs.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for p := fs.PathDir(dir); ; p = fs.PathDir(p) {
		// A parent that we may pass through but not open was not made by us.
		if err := SyncDir(fs, p); err != nil && !errors.Is(err, os.ErrPermission) {
			return err
		}
		if fs.PathDir(p) == p {
			return nil
		}
	}
}

func SyncDir(fs vfs.FS, dir string) error {
	d, err := fs.OpenDir(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func ReadFile(fs vfs.FS, name string) ([]byte, error) {
	file, err := fs.Open(name)
	if err != nil {
		return nil, err // a missing file is damage: classify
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

func IgnoreMissing(err error) error {
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	return err
}
