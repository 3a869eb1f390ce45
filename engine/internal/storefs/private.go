package storefs

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// othersRights are the rights of the group and of all other users.
const othersRights fs.FileMode = 0o077

// Disk returns the machine's file system. Only their owner can use the files and directories that it creates, whatever the umask
// is. The umask belongs to the whole process, which an embedded node must leave alone.
func Disk() *FS { return Wrap(privateFS{vfs.Default}) }

// privateFS creates each file itself before Pebble opens it, because Pebble asks for the mode 0666. A later chmod would not stop
// somebody who has opened the file in between.
type privateFS struct{ vfs.FS }

func (p privateFS) Unwrap() vfs.FS { return p.FS }

func (p privateFS) MkdirAll(dir string, mode fs.FileMode) error {
	return p.FS.MkdirAll(dir, mode&^othersRights)
}

// Create removes an existing file instead of truncating it, because that file may have another link.
func (p privateFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := IgnoreMissing(os.Remove(name)); err != nil {
		return nil, err
	}
	return p.OpenReadWrite(name, c)
}

func (p privateFS) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	file, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	if err := file.Close(); err != nil {
		return nil, err
	}
	return p.FS.OpenReadWrite(name, c, opts...)
}

// MakePrivate takes the rights of all other users from a data directory and from its entries. That also closes what is below them.
// It leaves the root of a mounted volume as it is: Kubernetes would otherwise open all files to the pod's group at the next mount.
// It goes on after a failure, and returns an error only if other users can still read an entry.
func MakePrivate(f *FS, dir string) error {
	if vfs.Root(f.inner) != vfs.Default {
		return nil
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	var failure error
	for _, entry := range entries {
		if entry.Name() != "lost+found" && (entry.IsDir() || entry.Type().IsRegular()) {
			failure = cmp.Or(failure, IgnoreMissing(closeToOthers(filepath.Join(dir, entry.Name()))))
		}
	}
	if !isMountPoint(dir) && closeToOthers(dir) == nil {
		return nil
	}
	return failure
}

func closeToOthers(path string) error {
	info, err := os.Stat(path)
	if err != nil || info.Mode()&othersRights == 0 {
		return err
	}
	return os.Chmod(path, info.Mode().Perm()&^othersRights)
}

func isMountPoint(dir string) bool {
	var own, parent syscall.Stat_t
	err := errors.Join(syscall.Stat(dir, &own), syscall.Stat(dir+"/..", &parent))
	return err == nil && own.Dev != parent.Dev
}
