package storefs

import (
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
)

// A flush or compaction that meets a full disk must not stop the store. Pebble 2.1 handles the failed write of an sstable, and
// of the values in a blob file. But it panics if the last write of a blob file fails, so that write waits for space instead. Pebble
// cannot survive a failed write of the manifest either, so the manifest takes its space in advance.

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

// awaitSpace pauses before a write to a full disk is repeated. It returns false if the store cannot wait.
func (g *guardFS) awaitSpace() bool {
	if g.state.Opening() {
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
