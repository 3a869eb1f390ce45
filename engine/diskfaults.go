package engine

import (
	"bytes"
	"errors"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Faults of a disk that tests inject: a limited size, and a write that a power loss destroys.

// spaceLimit is how many bytes the files of a directory may have together.
type spaceLimit struct {
	dir   string
	bytes int64
}

// LimitSpace gives the files of a directory room to grow by free bytes. Unlike with SetFree, writes use that room up and then
// fail, and removals give it back. SetFree ends the limit, and a clone does not have it.
func (f *FS) LimitSpace(dir string, free uint64) {
	f.limit.Store(&spaceLimit{dir, f.usedBytes(dir) + int64(free)})
}

func (f *FS) usedBytes(dir string) (used int64) {
	names, _ := f.inner.List(dir) // a missing directory is empty
	for _, name := range names {
		if info, err := f.inner.Stat(f.inner.PathJoin(dir, name)); err == nil && !info.IsDir() { // it may just have been removed
			used += info.Size()
		}
	}
	return used
}

// limitedFree returns the free bytes under LimitSpace.
func (f *FS) limitedFree() (free uint64, limited bool) {
	l := f.limit.Load()
	if l == nil {
		return 0, false
	}
	return uint64(max(0, l.bytes-f.usedBytes(l.dir))), true
}

// fits fails if LimitSpace does not let a file reach a size.
func (f *FS) fits(file vfs.File, size int64) error {
	free, limited := f.limitedFree()
	if !limited {
		return nil
	}
	info, err := file.Stat()
	if err == nil && size-info.Size() > int64(free) {
		return syscall.ENOSPC
	}
	return err
}

// TearOverwrite makes the power fail while a part of the named file is being overwritten, after skip such writes have
// succeeded. All bytes of that write are garbage on the disk. Later syncs fail as after PowerOff, which returns the disk.
func (f *FS) TearOverwrite(name string, skip int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.tearName, f.mu.tearSkip = name, skip
}

// overwriting runs an overwrite as the tests want it.
func (f *FS) overwriting(file vfs.File, name string, p []byte, offset int64) error {
	if err := errors.Join(f.writing(name), f.fits(file, offset+int64(len(p)))); err != nil {
		return err
	}
	f.mu.Lock()
	torn := false
	if f.mu.tearName != "" && strings.HasSuffix(name, f.mu.tearName) {
		f.mu.tearSkip--
		torn = f.mu.tearSkip == -1
	}
	f.mu.Unlock()
	if !torn {
		_, err := file.WriteAt(p, offset)
		return err
	}
	f.power.Lock()
	defer f.power.Unlock()
	f.power.off = true
	_, err := file.WriteAt(bytes.Repeat([]byte{0xa5}, len(p)), offset)
	return errors.Join(ErrPowerOff, err, file.SyncData())
}
