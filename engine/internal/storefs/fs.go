// Package storefs is the file system below Pebble and the write-ahead log. Its guard stops the store at the first failed sync and
// then freezes the directory (guard.go). It retries operations that lack file descriptors or memory (shortage.go), buffers writes
// and reads ahead, encrypts files (encrypted.go), and lets tests inject faults (diskfaults.go). It never retries a sync, and knows
// nothing about rows.
package storefs

import (
	"errors"
	"io"
	"math"
	"os"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// FS is the file system that an engine lives on. A nil *FS in Options means the disk. Tests can make it fail or stall. It is safe
// for concurrent use, and many engines may share one FS, each with its own directory.
type FS struct {
	inner vfs.FS
	mem   *vfs.MemFS             // nil on disk
	hook  atomic.Pointer[func()] // set by tests: see StepHook
	free  atomic.Uint64          // SetFree's bytes plus one; 0 if not set

	shrink int64 // see NewShrunkFS

	capacity  atomic.Uint64         // see SetCapacity
	failOpens atomic.Pointer[error] // see FailOpens
	logDelay  atomic.Int64          // DelayLogSyncs's duration
	limit     atomic.Pointer[spaceLimit]
	inodes    atomic.Uint64 // SetFreeInodes's number plus one; 0 if not set

	// twice excludes CrashClone while a log is recycled or a table is linked. Pebble's in-memory file system takes its read lock
	// twice in those operations, so a clone that began in between would deadlock.
	twice sync.RWMutex

	// power is held for reading around each sync, so that PowerOff falls between syncs, never into one.
	power struct {
		sync.RWMutex
		off bool
	}

	mu struct {
		sync.Mutex
		failSyncs  error
		failSuffix string // of the files whose syncs and writes fail; "" all
		failWrites error
		syncGate   chan struct{} // syncs wait while it is open
		gateSuffix string        // of the files whose syncs do; "" all
		held       int           // syncs that wait now
		tearName   string        // see TearOverwrite
		tearSkip   int
	}
}

// NewMemFS returns an empty file system in memory that remembers which bytes and names have been synced.
func NewMemFS() *FS {
	mem := vfs.NewCrashableMem()
	return &FS{inner: mem, mem: mem}
}

// NewShrunkFS returns an empty file system in memory whose stores are scaled down: they divide their sizes of memtables, caches, tables
// and Raft logs by factor. A small store then has as many files, levels and flushes as one that is so many times larger.
//
// It cannot lose power, because each sync would have to copy a large manifest or directory.
func NewShrunkFS(factor int64) *FS {
	mem := vfs.NewMem()
	return &FS{inner: mem, mem: mem, shrink: factor}
}

// Shrinkage returns the factor of NewShrunkFS, or 1. f may be nil.
func (f *FS) Shrinkage() int64 {
	if f == nil {
		return 1
	}
	return max(f.shrink, 1)
}

// Wrap returns an FS on top of one of Pebble's file systems.
func Wrap(inner vfs.FS) *FS { return &FS{inner: inner} }

// Raw returns the underlying file system, which has no guard, no encryption and no injected faults.
func Raw(f *FS) vfs.FS { return f.inner }

// InMemory reports whether f comes from NewMemFS or NewShrunkFS. f may be nil.
func InMemory(f *FS) bool { return f != nil && f.mem != nil }

// Usage returns the free and total bytes of the file system. If they are not known, free is math.MaxUint64 and total is 0.
func Usage(f *FS, dir string) (free, total uint64, known bool) {
	u, err := f.inner.GetDiskUsage(dir)
	if err == nil {
		free, total, known = u.AvailBytes, u.TotalBytes, true
	} else {
		free = math.MaxUint64
	}
	if v, ok := FakeFree(f); ok {
		free, known = v, true
	}
	if v := f.capacity.Load(); v > 0 {
		total = v
	}
	return free, total, known
}

// Inodes returns how many more files the file system can hold, and how many in all. total is 0 if it has no such limit.
func Inodes(f *FS, dir string) (free, total uint64) {
	if v := f.inodes.Load(); v > 0 {
		return v - 1, math.MaxUint32
	}
	var stat syscall.Statfs_t
	if f.mem != nil || syscall.Statfs(dir, &stat) != nil {
		return 0, 0
	}
	return stat.Ffree, stat.Files
}

// TryToTake creates a file of so many bytes and deletes it again. A file system that cannot allocate space in advance tells only
// whether the file can be created.
func TryToTake(f *FS, path string, bytes int64) error {
	if err := f.inner.MkdirAll(f.inner.PathDir(path), 0o755); err != nil {
		return err
	}
	file, err := f.inner.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	return errors.Join(f.fits(file, bytes), file.Preallocate(0, bytes), file.Close(), f.inner.Remove(path))
}

// Shrink cuts a file whose content does not matter to size bytes, and frees what it has allocated beyond them.
func Shrink(f *FS, path string, size int64) error {
	if f.mem != nil {
		return WriteFile(f.inner, path, make([]byte, size))
	}
	return os.Truncate(path, size)
}

// Room returns the free space plus the size of the files in dir, which need not exist yet. It stops counting at enough, and returns
// that too if the free space is unknown.
func Room(f *FS, dir string, enough uint64) uint64 {
	room, _, known := Usage(f, dir)
	for at := dir; !known && f.inner.PathDir(at) != at; {
		at = f.inner.PathDir(at)
		room, _, known = Usage(f, at)
	}
	names, _ := f.inner.List(dir) // Open reports a directory that cannot be read
	for _, name := range names {
		if room >= enough {
			break
		}
		if info, err := f.inner.Stat(f.inner.PathJoin(dir, name)); err == nil {
			room += uint64(info.Size())
		}
	}
	return min(room, enough)
}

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

// WriteFile creates or replaces a file and syncs it, but not its directory. An in-memory file system may change b.
func WriteFile(fs vfs.FS, name string, b []byte) error {
	file, err := fs.Create(name, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	if _, err = file.Write(b); err == nil {
		err = file.Sync()
	}
	return errors.Join(err, file.Close())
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
