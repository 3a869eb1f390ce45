package storefs

import (
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// A full disk must not stop the store. Pebble 2.1 handles the failed write of an sstable, and of the values in a blob file. All other
// writes are vital: those of the logs, the manifest and the small files, and the last write of a blob file.
//
// A vital write that finds the disk full takes a piece of the reserve and continues where it has stopped. Without a reserve it waits
// for space, and the layers above see a stalled disk. Both are safe, because a failed write loses nothing that was written before.
// That is not true of a failed sync, which stops the store whatever its cause (rule S3).
//
// A flush may use the reserve too, because it lets the log become short again. It never waits, so that its output is deleted.

// FlushCategory is the category with which Pebble creates the files of a flush.
const FlushCategory vfs.DiskWriteCategory = "pebble-memtable-flush"

// manifestAhead is the least space that the manifest keeps allocated beyond its end. No new table is written on a full disk, so it
// only has to hold the edits of the jobs that are ending.
const manifestAhead = 512 << 10

// blobFile lets the guard see whether Pebble has reached the end of a blob file. It lies above the buffer, which delays the writes.
type blobFile struct {
	vfs.File
	guard *guardFile
}

func (f blobFile) Write(p []byte) (int, error) {
	f.guard.tail = append(f.guard.tail[:0], p[max(len(p)-layout.BlobFooterLen, 0):]...)
	return f.File.Write(p)
}

// mustNotFail reports whether Pebble's latest write may have completed a blob file: it ends with the footer, or is short enough to
// be a part of it. A value that only looks like a footer makes one write wait instead of failing.
func (f *guardFile) mustNotFail() bool {
	return layout.IsBlob(f.name) && (len(f.tail) < layout.BlobFooterLen || layout.CheckBlobFooter(vfs.NewMemFile(f.tail)) == nil)
}

// takeSpace prepares a write of n bytes, or refuses it.
func (f *guardFile) takeSpace(n int) error {
	if !f.charged {
		f.allocateAhead(f.offset + int64(n))
		return nil
	}
	err := f.g.hooks.Charge(f.name, n)
	if err == nil || f.mustNotFail() {
		return nil
	}
	f.g.abandon(f.name)
	return err
}

// abandon deletes a blob file whose write has failed, because Pebble forgets it. If that fails too, the next start deletes it.
func (g *guardFS) abandon(name string) {
	if layout.IsBlob(name) {
		_ = g.Remove(name)
	}
}

// allocateAhead allocates space beyond the end of a manifest, without changing its length.
func (f *guardFile) allocateAhead(end int64) {
	if end+manifestAhead <= f.allocated || !strings.HasPrefix(f.g.PathBase(f.name), layout.ManifestPrefix) {
		return
	}
	if f.g.state.Opening() { // a start may have just the space that it needs
		return
	}
	if f.File.Preallocate(end, 2*manifestAhead) == nil { // otherwise the next write tries again
		f.allocated = end + 2*manifestAhead
	}
}

// findSpace reports whether a write of n bytes that has failed with err is to be repeated. It may wait.
func (f *guardFile) findSpace(err error, n int) bool {
	vital := !f.table || f.mustNotFail()
	if !storeerr.IsNoSpace(err) || !vital && !f.ofFlush {
		return false
	}
	freed := f.g.useReserve(err, n)
	if freed > 0 && (strings.HasSuffix(f.name, layout.SegmentSuffix) || layout.IsLog(f.name)) {
		// The program that has filled the disk would take the rest of the piece. If it was faster, the write fails again.
		_ = f.File.Preallocate(f.offset, int64(freed))
	}
	return freed > 0 || vital && f.g.awaitSpace()
}

// findSpaceFor is findSpace for the creation of a file. Pebble repeats a job whose table cannot be created.
func (g *guardFS) findSpaceFor(name string, c vfs.DiskWriteCategory, err error) bool {
	vital := !layout.IsTable(name)
	if !storeerr.IsNoSpace(err) || !vital && c != FlushCategory {
		return false
	}
	return g.useReserve(err, 0) > 0 || vital && g.awaitSpace()
}

func (g *guardFS) useReserve(err error, n int) (freed uint64) {
	if g.hooks.DiskFull == nil || g.state.Opening() || g.state.Stopped() {
		return 0
	}
	return g.hooks.DiskFull(err, uint64(n))
}

// awaitSpace pauses before a write to a full disk is repeated. It returns false if the store cannot wait.
func (g *guardFS) awaitSpace() bool {
	if !g.state.WaitsForSpace() {
		return false
	}
	select {
	case <-time.After(maxBackoff):
		return true
	case <-g.state.Closing():
	case <-g.state.Failed():
	}
	return false
}
