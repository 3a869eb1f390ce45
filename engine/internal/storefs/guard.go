package storefs

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// guardFS is the file system that Pebble gets. It intercepts every failed sync, and every failed write of a log or the manifest,
// and stops the store. From then on it freezes the directory: writes, syncs, renames and removals report success and do nothing.
// The directory thus stays as a power loss would have left it, and Pebble, which panics on such errors during a commit, can shut
// down normally. The false successes are harmless because the store acknowledges nothing any more (rule S3).
//
// Tables are not frozen, because nothing refers to a new table until the manifest does. Pebble also handles a full disk while
// writing an sstable, by retrying at once; Hooks.TableFailed lets the engine slow those retries down. For all other files on a full
// disk, see fulldisk.go. Any other failed write of a blob file stops the store.
type guardFS struct {
	vfs.FS
	dir       string
	fs        *FS
	state     *lifecycle.State
	shortages *Shortages
	buffers   *ReadBuffers
	hooks     Hooks
	waiting   atomic.Int32 // see yielding
}

// Hooks are the calls by which a guard tells the rest of the engine about files. All but TableGrown, TableDeleted,
// FitsInMemory, ReadMissed and DiskFull are required. A table is an sstable or a blob file.
type Hooks struct {
	FileSynced   func(path string)                         // called after each sync, except of write-ahead log segments
	TableGrown   func(written int)                         // may delay the writer of one of Pebble's tables
	TableDeleted func(size int64)                          // may delay the next deletion
	TableFailed  func(err error)                           // a table could not be written
	TableOpened  func(path string, file vfs.File) vfs.File // wraps one of Pebble's tables that was opened for reading
	TableDamaged func(path string, err error)              // a table is missing, or its footer is corrupt
	FitsInMemory func() bool                               // reports whether the page cache can probably hold all tables
	ReadMissed   func(took time.Duration)                  // a read has missed the page cache

	// BeforeTable may delay or refuse the creation of one of Pebble's tables.
	BeforeTable func(path string, c vfs.DiskWriteCategory) error
	// Charge is called before n bytes are added to one of Pebble's tables. Its error fails the write.
	Charge func(path string, n int) error
	// DiskFull is called when a write of n bytes that may use the reserve has failed with err. It returns the bytes that it has freed.
	DiskFull func(err error, n uint64) (freed uint64)
}

// NewGuard wraps the file system of dir in a guard (see guardFS). faults supplies the faults that tests inject.
func NewGuard(dir Dir, faults *FS, state *lifecycle.State, shortages *Shortages, buffers *ReadBuffers, hooks Hooks) vfs.FS {
	return &guardFS{
		FS: dir.FS, dir: dir.PathDir(dir.File("any")), fs: faults, state: state, shortages: shortages, buffers: buffers, hooks: hooks,
	}
}

type guardFile struct {
	vfs.File
	g      *guardFS
	name   string
	table  bool
	direct bool  // opened for direct I/O
	offset int64 // of the next Write

	charged   bool   // it is one of Pebble's tables
	ofFlush   bool   // a flush writes it
	allocated int64  // see allocateAhead
	tail      []byte // of the latest write to a blob file; see mustNotFail
}

// isPebblesTable reports whether a file is a table of the database, and not one that is staged for it.
func (g *guardFS) isPebblesTable(name string) bool {
	return layout.IsTable(name) && g.PathDir(name) == g.dir
}

// frozen reports whether a change of the named file must not reach the disk any more. After a fatal error Pebble cannot be
// closed, so its new tables are frozen too: they could replace those of a store that the process opens in the same directory later.
func (g *guardFS) frozen(name string) bool {
	return g.state.Stopped() && (!layout.IsTable(name) || g.state.PebbleDead())
}

// judge handles the error of a write or sync. If the error stops the store, judge returns nil to pretend success.
func (f *guardFile) judge(err error, sync bool) error {
	g, name := f.g, f.name
	switch {
	case err == nil || g.state.Stopped():
		return nil
	case layout.IsSST(name) && (!sync || storeerr.IsNoSpace(err)):
		g.hooks.TableFailed(err)
		return err
	case layout.IsBlob(name) && storeerr.IsNoSpace(err) && !f.mustNotFail():
		g.abandon(name)
		g.hooks.TableFailed(err)
		return err
	}
	// This includes a failed sync of a table: Pebble would write another table, but the disk may have dropped other data too.
	g.state.Fail(err)
	return nil
}

// open creates a file and wraps it. If the store is stopped, or the error stops it, open returns a file that discards all writes.
// It does the same for Pebble's logs, because the store has its own. Pebble's DisableWAL is no substitute: the engine reads the
// length of Pebble's log to learn how full the memtable is.
func (g *guardFS) open(op, name string, c vfs.DiskWriteCategory, create func() (vfs.File, error)) (vfs.File, error) {
	if g.frozen(name) || layout.IsLog(name) {
		return swallow{vfs.NewMemFile(nil)}, nil
	}
	var file vfs.File
	attempt := func() error {
		err := g.fs.writing(name)
		if err != nil {
			return &os.PathError{Op: op, Path: name, Err: err}
		}
		file, err = create()
		return err
	}
	err := g.shortages.Retry(attempt)
	for g.findSpaceFor(name, c, err) {
		err = g.shortages.Retry(attempt)
	}
	if err == nil {
		// Segments are written in whole pages and rarely read. The page cache would cost a copy and evict tables.
		direct := g.fs.mem == nil && strings.HasSuffix(name, layout.SegmentSuffix) && setDirect(file.Fd(), true)
		guarded := &guardFile{File: file, g: g, name: name, table: layout.IsTable(name), direct: direct, charged: g.isPebblesTable(name)}
		guarded.ofFlush = c == FlushCategory
		if !guarded.table {
			return guarded, nil
		}
		buffered := &bufferedFile{File: guarded} // above the guard, which treats failed writes and failed syncs differently
		if guarded.charged {
			buffered.pace = g.hooks.TableGrown
		}
		if layout.IsBlob(name) {
			return blobFile{buffered, guarded}, nil
		}
		return buffered, nil
	}
	if layout.IsTable(name) && !g.state.Stopped() {
		g.hooks.TableFailed(err)
		return nil, err
	}
	g.state.Fail(err)
	return swallow{vfs.NewMemFile(nil)}, nil
}

// Create syncs the directory before it creates one of Pebble's marker files, which names the manifest in use. Pebble syncs both
// names at once, and a crash that kept only the marker would leave a directory that never opens again.
func (g *guardFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if strings.HasPrefix(g.PathBase(name), "marker.") {
		if err := SyncDir(g, g.PathDir(name)); err != nil {
			return nil, err
		}
	}
	if g.isPebblesTable(name) {
		if err := g.hooks.BeforeTable(name, c); err != nil {
			return nil, err
		}
	}
	return g.open("create", name, c, func() (vfs.File, error) { return g.FS.Create(name, c) })
}

func (g *guardFS) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return g.open("open", name, c, func() (vfs.File, error) { return g.FS.OpenReadWrite(name, c, opts...) })
}

func (g *guardFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if layout.IsLog(to) {
		_ = g.Remove(from) // a log that an older release has left; if this fails, the next start deletes it
	}
	return g.open("reuse", to, c, func() (vfs.File, error) {
		g.fs.twice.RLock()
		defer g.fs.twice.RUnlock()
		if _, err := g.FS.Stat(to); err == nil { // the previous attempt renamed the file, then ran out of file descriptors
			return g.FS.OpenReadWrite(to, c)
		}
		return g.FS.ReuseForWrite(from, to, c)
	})
}

func (g *guardFS) OpenDir(name string) (file vfs.File, err error) {
	err = g.shortages.Retry(func() error {
		file, err = g.FS.OpenDir(name)
		return err
	})
	if err != nil {
		return nil, err
	}
	return &guardFile{File: file, g: g, name: name}, nil
}

// change runs a rename or removal. Its errors are Pebble's to handle.
func (g *guardFS) change(do func() error) error {
	if g.state.Stopped() { // tables too: the manifest on disk may still refer to them
		return nil
	}
	defer g.fs.step()
	return g.shortages.Retry(do)
}

func (g *guardFS) Rename(from, to string) error {
	return g.change(func() error { return g.FS.Rename(from, to) })
}

func (g *guardFS) Remove(name string) error {
	if g.hooks.TableDeleted != nil && g.isPebblesTable(name) {
		if info, err := g.Stat(name); err == nil {
			defer g.hooks.TableDeleted(info.Size())
		}
	}
	return g.change(func() error { return g.FS.Remove(name) })
}

func (g *guardFS) RemoveAll(name string) error {
	return g.change(func() error { return g.FS.RemoveAll(name) })
}

// Open turns two kinds of corruption into errors for the reader, so that the store survives them. Pebble would panic on a blob
// file with a bad footer, and call Fatalf for a missing table.
func (g *guardFS) Open(name string, opts ...vfs.OpenOption) (file vfs.File, err error) {
	err = g.shortages.Retry(func() error {
		if err := g.fs.opening(); err != nil {
			return &os.PathError{Op: "open", Path: name, Err: err}
		}
		file, err = g.FS.Open(name, opts...)
		return err
	})
	if err != nil {
		if g.isPebblesTable(name) && errors.Is(err, os.ErrNotExist) { // a staged table may be dropped at any time
			g.hooks.TableDamaged(name, err)
			return nil, fmt.Errorf("%v: %w", err, storeerr.ErrCorrupt) // without the system's error, which Pebble looks for
		}
		return nil, err
	}
	if g.fs.mem == nil && slices.Contains(opts, vfs.RandomReadsOption) {
		file = &yielding{
			File: file, readCached: cachedReadOf(file), fitsInMemory: g.hooks.FitsInMemory, waiting: &g.waiting, missed: g.hooks.ReadMissed,
		}
	}
	if g.isPebblesTable(name) {
		file = g.hooks.TableOpened(name, file)
	}
	if layout.IsBlob(name) {
		if err := layout.CheckBlobFooter(file); err != nil {
			if errors.Is(err, storeerr.ErrCorrupt) {
				g.hooks.TableDamaged(name, err)
			}
			return nil, errors.Join(fmt.Errorf("blob file %s: %w", g.PathBase(name), err), file.Close())
		}
		info, err := file.Stat()
		if err != nil {
			return nil, errors.Join(err, file.Close())
		}
		indexEnd := info.Size() - layout.BlobFooterLen
		file = &bufferedBlob{File: file, buffers: g.buffers, indexEnd: indexEnd}
		file = &readahead{File: file, indexEnd: indexEnd}
	}
	return &readOnly{File: file, short: g.shortages}, nil
}

// List needs a descriptor too.
func (g *guardFS) List(dir string) (names []string, err error) {
	err = g.shortages.Retry(func() error {
		names, err = g.FS.List(dir)
		return err
	})
	return names, err
}

// Stat needs a descriptor for an encrypted file.
func (g *guardFS) Stat(name string) (info vfs.FileInfo, err error) {
	err = g.shortages.Retry(func() error {
		info, err = g.FS.Stat(name)
		return err
	})
	return info, err
}

// Link is not frozen, because only ingestions link files and they check for ErrStopped. Lock is called before any failure.
func (g *guardFS) Link(from, to string) error {
	return g.shortages.Retry(func() error {
		g.fs.twice.RLock()
		defer g.fs.twice.RUnlock()
		return g.FS.Link(from, to)
	})
}

// Unwrap is part of vfs.FS.
func (g *guardFS) Unwrap() vfs.FS { return g.FS }

func (f *guardFile) frozen() bool { return !f.table && f.g.state.Stopped() }

func (f *guardFile) Write(p []byte) (int, error) {
	if f.frozen() {
		return len(p), nil
	}
	if err := f.takeSpace(len(p)); err != nil {
		return 0, err
	}
	n, err := f.write(p)
	if err == nil {
		return n, nil
	}
	resume := func() error {
		more, err := f.write(p[n:])
		n += more
		return err
	}
	if isShortage(err) {
		err = f.g.shortages.Retry(resume)
	}
	for f.findSpace(err, len(p)-n) {
		err = f.g.shortages.Retry(resume)
	}
	if err = f.judge(err, false); err != nil {
		return n, err
	}
	return len(p), nil
}

func (f *guardFile) write(p []byte) (n int, err error) {
	if err := cmp.Or(f.g.fs.writing(f.name), f.g.fs.fits(f.File, f.offset+int64(len(p)))); err != nil {
		return 0, &os.PathError{Op: "write", Path: f.name, Err: err}
	}
	defer func() { f.offset += int64(n) }()
	n, err = f.File.Write(p)
	if f.direct && errors.Is(err, syscall.EINVAL) { // the file system wants another alignment
		f.direct = false
		setDirect(f.Fd(), false)
		more, err := f.File.Write(p[n:])
		return n + more, err
	}
	return n, err
}

// WriteAt is for the small files that are overwritten in place.
func (f *guardFile) WriteAt(p []byte, offset int64) (int, error) {
	if f.frozen() {
		return len(p), nil
	}
	attempt := func() error { return f.g.fs.overwriting(f.File, f.name, p, offset) }
	err := f.g.shortages.Retry(attempt)
	for f.findSpace(err, len(p)) {
		err = f.g.shortages.Retry(attempt)
	}
	if err != nil {
		err = &os.PathError{Op: "write", Path: f.name, Err: err}
	}
	return len(p), f.judge(err, false)
}

func (f *guardFile) sync(do func() error) error {
	if f.frozen() {
		return nil
	}
	return f.judge(f.g.fs.syncing(f.name, do), true)
}

func (f *guardFile) Sync() error     { return f.syncAll(f.File.Sync) }
func (f *guardFile) SyncData() error { return f.syncAll(f.File.SyncData) }

// syncAll runs a sync that makes all written bytes durable, and calls Hooks.FileSynced.
func (f *guardFile) syncAll(do func() error) error {
	err := f.sync(do)
	if err == nil && f.offset > 0 && !f.g.state.Stopped() && !strings.HasSuffix(f.name, layout.SegmentSuffix) {
		f.g.hooks.FileSynced(f.name)
	}
	return err
}

// SyncTo starts the write-back of what Pebble has written; it promises nothing, unless it is a whole sync.
func (f *guardFile) SyncTo(length int64) (full bool, err error) {
	err = f.sync(func() error {
		full, err = f.File.SyncTo(length)
		return err
	})
	return full, err
}

// maxLogPreallocation is a little more than the default memtable.
const maxLogPreallocation = 36 << 20

// Preallocate bounds the space that one of Pebble's logs takes in advance. Pebble asks for the largest size of a memtable, which
// a small store never reaches.
func (f *guardFile) Preallocate(offset, length int64) error {
	if layout.IsLog(f.name) {
		length = min(length, maxLogPreallocation)
	}
	return f.File.Preallocate(offset, length)
}

func (f *guardFile) Close() error {
	err := f.File.Close()
	if f.frozen() {
		return nil
	}
	return f.judge(err, false)
}

// swallow is a file that discards all writes.
type swallow struct{ vfs.File }

func (swallow) Write(p []byte) (int, error)            { return len(p), nil }
func (swallow) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }
func (swallow) Preallocate(_, _ int64) error           { return nil }
func (swallow) Sync() error                            { return nil }
func (swallow) SyncData() error                        { return nil }
func (swallow) SyncTo(int64) (bool, error)             { return true, nil }
