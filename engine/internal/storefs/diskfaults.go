package storefs

import (
	"bytes"
	"errors"
	"io/fs"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// This file has the disk faults that tests inject: power losses, failing or stalled operations, and a full disk.

// spaceLimit is how many bytes the files of a directory may have together.
type spaceLimit struct {
	dir   string
	bytes int64
	quota bool // the file system does not report the limit
}

// LimitSpace lets the files of a directory grow by at most free bytes. Unlike with SetFree, writes use that space up and then
// fail, and removals give it back. SetFree removes the limit, and a clone does not inherit it.
func (f *FS) LimitSpace(dir string, free uint64) {
	f.limit.Store(&spaceLimit{dir: dir, bytes: f.usedBytes(dir) + int64(free)})
}

// LimitQuota is LimitSpace for a quota: it does not show in the free space, and writes fail with EDQUOT.
func LimitQuota(f *FS, dir string, free uint64) {
	f.limit.Store(&spaceLimit{dir: dir, bytes: f.usedBytes(dir) + int64(free), quota: true})
}

// SetFreeInodes makes the file system report that it can hold so many more files.
func SetFreeInodes(f *FS, n uint64) { f.inodes.Store(n + 1) }

func (f *FS) usedBytes(dir string) (used int64) {
	names, _ := f.inner.List(dir) // a missing directory is empty
	for _, name := range names {
		if info, err := f.inner.Stat(f.inner.PathJoin(dir, name)); err == nil && !info.IsDir() { // it may just have been removed
			used += info.Size()
		}
	}
	return used
}

func (f *FS) freeUnder(l *spaceLimit) int64 { return max(0, l.bytes-f.usedBytes(l.dir)) }

// fits fails if LimitSpace or LimitQuota does not let a file reach a size.
func (f *FS) fits(file vfs.File, size int64) error {
	l := f.limit.Load()
	if l == nil {
		return nil
	}
	info, err := file.Stat()
	switch {
	case err != nil || size-info.Size() <= f.freeUnder(l):
		return err
	case l.quota:
		return syscall.EDQUOT
	}
	return syscall.ENOSPC
}

// TearOverwrite makes the power fail while a part of the named file is being overwritten, after skip such writes have
// succeeded. All bytes of that write are garbage on the disk. Later syncs fail as after PowerOff, which returns the disk.
func (f *FS) TearOverwrite(name string, skip int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.tearName, f.mu.tearSkip = name, skip
}

// overwriting runs an overwrite with the injected faults.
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

// FreeUnknown is the number of bytes with which SetFree takes its override back.
const FreeUnknown = math.MaxUint64

// SetFree makes the file system report that the given bytes are free, regardless of its content. FreeUnknown removes the
// override. The next call of Engine.Space sees the change.
func (f *FS) SetFree(bytes uint64) {
	f.free.Store(bytes + 1)
	f.limit.Store(nil)
}

// SetCapacity makes the file system report the given size. 0 removes the override, and a clone does not inherit it.
func (f *FS) SetCapacity(bytes uint64) { f.capacity.Store(bytes) }

// FakeFree returns the free bytes that SetFree or LimitSpace dictate, if either is in effect.
func FakeFree(f *FS) (bytes uint64, ok bool) {
	if l := f.limit.Load(); l != nil && !l.quota {
		return uint64(f.freeUnder(l)), true
	}
	v := f.free.Load()
	return v - 1, v != 0
}

// FailOpens makes every later opening of an existing file fail with err. A nil err removes the fault.
func (f *FS) FailOpens(err error) { f.failOpens.Store(&err) }

func (f *FS) opening() error {
	if p := f.failOpens.Load(); p != nil {
		return *p
	}
	return nil
}

// CrashClone returns what a power loss at this moment could leave: everything synced, and each unsynced block and name
// with a chance of keepPercent (0 to 100), drawn from seed. It panics on the disk's file system.
func (f *FS) CrashClone(keepPercent int, seed int64) *FS {
	if f.mem == nil {
		panic("engine: CrashClone needs a file system from NewMemFS")
	}
	f.twice.Lock()
	defer f.twice.Unlock()
	mem := f.mem.CrashClone(vfs.CrashCloneCfg{
		UnsyncedDataPercent: keepPercent,
		RNG:                 rand.New(rand.NewPCG(uint64(seed), uint64(keepPercent))),
	})
	clone := &FS{inner: mem, mem: mem}
	clone.free.Store(f.free.Load())
	return clone
}

// ErrPowerOff is what every sync fails with after PowerOff.
var ErrPowerOff = errors.New("the power is off")

// PowerOff returns a CrashClone and makes all later syncs fail, so that the running store cannot acknowledge anything that the
// clone lacks.
func (f *FS) PowerOff(keepPercent int, seed int64) *FS {
	f.power.Lock()
	defer f.power.Unlock()
	f.power.off = true
	return f.CrashClone(keepPercent, seed)
}

// FailSyncs makes every later sync fail with err. A nil err removes the fault.
func (f *FS) FailSyncs(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.failSyncs = err
}

// FailWrites makes every later creation of a file and every write fail with err. A nil err removes the fault.
func (f *FS) FailWrites(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.failWrites = err
}

// DelayLogSyncs makes every later sync that a commit waits for take d longer; 0 undoes it. Unlike HoldSyncs it waits with no
// lock of the engine held, so it works in the virtual time of testing/synctest.
func (f *FS) DelayLogSyncs(d time.Duration) { f.logDelay.Store(int64(d)) }

// Files returns the sizes of the files in a directory, by name. It is for tests that damage a store with EditFile.
func (f *FS) Files(dir string) (map[string]int64, error) {
	names, err := f.inner.List(dir)
	if err != nil {
		return nil, err
	}
	sizes := map[string]int64{}
	for _, name := range names {
		info, err := f.inner.Stat(f.inner.PathJoin(dir, name))
		if err != nil {
			return nil, err
		}
		if !info.IsDir() {
			sizes[name] = info.Size()
		}
	}
	return sizes, nil
}

// EditFile durably replaces the content of a file by what edit makes of it. No engine may have the file open.
func (f *FS) EditFile(path string, edit func([]byte) []byte) error {
	data, err := ReadFile(f.inner, path)
	if err != nil {
		return err
	}
	return errors.Join(WriteFile(f.inner, path, edit(data)), SyncDir(f.inner, f.inner.PathDir(path)))
}

// CopyIn durably copies a tree of files into dir.
func (f *FS) CopyIn(dir string, from fs.FS) error {
	return fs.WalkDir(from, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		path := f.inner.PathJoin(dir, name)
		if entry.IsDir() {
			return MakeDir(f.inner, path)
		}
		data, err := fs.ReadFile(from, name)
		if err != nil {
			return err
		}
		return errors.Join(WriteFile(f.inner, path, data), SyncDir(f.inner, f.inner.PathDir(path)))
	})
}

// OnStep has call run at every point where a crash could fall between two operations. Calls may overlap, and may use CrashClone.
func (f *FS) OnStep(call func()) { f.hook.Store(&call) }

// HoldSyncs makes every later sync wait, as a stalled disk does, until the returned function is called.
func (f *FS) HoldSyncs() (release func()) { return HoldSyncsOf(f, "") }

// HoldTableSyncs is HoldSyncs for tables alone: flushes, compactions and ingests stand still, commits go on.
func (f *FS) HoldTableSyncs() (release func()) { return HoldSyncsOf(f, ".sst") }

// HoldSyncsOf is HoldSyncs for the files whose names end in suffix.
func HoldSyncsOf(f *FS, suffix string) (release func()) {
	gate := make(chan struct{})
	f.mu.Lock()
	f.mu.syncGate, f.mu.gateSuffix = gate, suffix
	f.mu.Unlock()
	return sync.OnceFunc(func() {
		f.mu.Lock()
		if f.mu.syncGate == gate {
			f.mu.syncGate = nil
		}
		f.mu.Unlock()
		close(gate)
	})
}

// HeldSyncs returns how many syncs are blocked by HoldSyncs. To clone a store that is opening, wait until a sync is blocked: a
// clone of Pebble's in-memory file system must not race with taking the directory lock.
func (f *FS) HeldSyncs() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.mu.held
}

// syncing runs a sync with the injected faults.
func (f *FS) syncing(name string, sync func() error) error {
	f.mu.Lock()
	if gate := f.mu.syncGate; gate != nil && strings.HasSuffix(name, f.mu.gateSuffix) {
		f.mu.held++
		f.mu.Unlock()
		<-gate
		f.mu.Lock()
		f.mu.held--
	}
	err := f.mu.failSyncs
	if !strings.HasSuffix(name, f.mu.failSuffix) {
		err = nil
	}
	f.mu.Unlock()
	f.step()
	if err == nil {
		err = f.powered(sync)
	}
	f.step()
	if err != nil {
		return &storeerr.SyncError{File: name, Err: err}
	}
	return nil
}

func (f *FS) powered(sync func() error) error {
	f.power.RLock()
	defer f.power.RUnlock()
	if f.power.off {
		return ErrPowerOff
	}
	return sync()
}

func (f *FS) writing(name string) error {
	f.step()
	f.mu.Lock()
	defer f.mu.Unlock()
	if !strings.HasSuffix(name, f.mu.failSuffix) {
		return nil
	}
	return f.mu.failWrites
}

func (f *FS) step() {
	if h := f.hook.Load(); h != nil {
		(*h)()
	}
}

// LogSyncDelay returns the delay set by DelayLogSyncs.
func LogSyncDelay(f *FS) time.Duration { return time.Duration(f.logDelay.Load()) }

// FailOnly restricts FailSyncs and FailWrites to the files whose names end in suffix.
func FailOnly(f *FS, suffix string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.failSuffix = suffix
}

// StepHook returns the slot for a function that is called at every point where a crash could fall between two operations.
func StepHook(f *FS) *atomic.Pointer[func()] { return &f.hook }

// SetRaw replaces the underlying file system, so that a test can inject faults of its own. No engine may be using f.
func SetRaw(f *FS, inner vfs.FS) { f.inner = inner }
