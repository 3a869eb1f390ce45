package storefs

import (
	"math"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// FS is the file system an engine lives on. A nil *FS in Options means the disk. Tests can tell it to fail or to stall.
// Safe for concurrent use; many engines may share one, each in its own directory.
type FS struct {
	Inner vfs.FS
	mem   *vfs.MemFS             // nil on disk
	hook  atomic.Pointer[func()] // set by tests: called around everything that a crash could fall between
	free  atomic.Uint64          // SetFree's bytes and one, 0 for none

	failOpens atomic.Pointer[error] // of files that are there
	logDelay  atomic.Int64          // DelayLogSyncs's duration
	limit     atomic.Pointer[spaceLimit]

	// twice keeps CrashClone out of the recycling of a log and the linking of a table, in which Pebble's memory file
	// system takes its lock for reading twice: a clone that begins in between would block both for ever.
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
	return &FS{Inner: mem, mem: mem}
}

// Wrap returns an FS on top of one of Pebble's file systems.
func Wrap(inner vfs.FS) *FS { return &FS{Inner: inner} }

// Raw returns the underlying file system, which has no guard and no injected faults.
func Raw(f *FS) vfs.FS { return f.Inner }

// InMemory reports whether f comes from NewMemFS. f may be nil.
func InMemory(f *FS) bool { return f != nil && f.mem != nil }

// Usage returns the bytes that are free for us, and those of the whole file system, 0 if unknown. known false: the file
// system does not tell; free is then the largest number.
func Usage(f *FS, dir string) (free, total uint64, known bool) {
	u, err := f.Inner.GetDiskUsage(dir)
	if err == nil {
		free, total, known = u.AvailBytes, u.TotalBytes, true
	} else {
		free = math.MaxUint64
	}
	if v, ok := FakeFree(f); ok {
		free, known = v, true
	}
	return free, total, known
}
