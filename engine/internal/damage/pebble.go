package damage

import (
	"bytes"
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// FoundByPebble is Found for Pebble's DataCorruption event.
func (d *Registry) FoundByPebble(i pebble.DataCorruptionInfo) {
	var keys lsm.Range
	if b := i.Bounds; len(b.Start) > 0 || len(b.End.Key) > 0 { // a blob file has no bounds
		keys = lsm.Range{Lo: b.Start, Hi: b.End.Key}
		if b.End.IsUpperBoundFor(bytes.Compare, keys.Hi) { // the end is inclusive
			keys.Hi = lsm.KeyAfter(keys.Hi)
		}
	}
	d.Found(i.Path, keys, i.String())
}

// ExtraCompactions returns how many compactions may run beyond the usual limit: a held job uses no CPU. Pebble asks only after
// a flush or a compaction, perhaps between two holds, so a damaged table counts even while no job is held.
func (d *Registry) ExtraCompactions() int {
	held := int(d.Held.Load())
	if d.tables.Load() {
		return max(held, 1)
	}
	return held
}

// NarrowFS wraps the file system that Pebble gets. While a table is damaged, it keeps Pebble from widening compactions.
//
// Pebble adds to a compaction out of L0 every other table of L0 that needs no further table of the level below, even if the keys
// do not overlap. Healthy tables would then fail together with a damaged table at every attempt, and pile up until writes stop.
// The only limit on the widening that can change at run time is half of the free disk space, so the wrapper reports almost none.
// Pebble's only other use of the figure is to delete obsolete files faster.
func (d *Registry) NarrowFS(fs vfs.FS) vfs.FS { return narrowFS{fs, &d.tables} }

type narrowFS struct {
	vfs.FS
	damagedTables *atomic.Bool
}

func (f narrowFS) GetDiskUsage(dir string) (vfs.DiskUsage, error) {
	if f.damagedTables.Load() {
		return vfs.DiskUsage{AvailBytes: 1, TotalBytes: 1}, nil // 100 % free, so that Pebble does not warn
	}
	if u, err := f.FS.GetDiskUsage(dir); !errors.Is(err, vfs.ErrUnsupported) {
		return u, err
	}
	return vfs.DiskUsage{AvailBytes: 1 << 50, TotalBytes: 1 << 50}, nil // after an error Pebble would keep the last figure
}

// CheckedFile wraps a table or blob file that Pebble has opened for reading. If a read shows that bytes are lost, the wrapper
// registers the file as damaged. Pebble would return a plain I/O error.
func (d *Registry) CheckedFile(file vfs.File, path string) vfs.File {
	return &checkedFile{File: file, d: d, path: path, name: d.Dir.PathBase(path)}
}

type checkedFile struct {
	vfs.File
	d          *Registry
	path, name string
	gaveUp     atomic.Bool // the disk has failed a read for all of retryWindow
}

// readWithRetries repeats a read that the disk fails, for up to retryWindow. An error would stop the replica that reads.
func (f *checkedFile) readWithRetries(p []byte, off int64) (int, error) {
	n, err := f.File.ReadAt(p, off)
	if err == nil || !errors.Is(err, syscall.EIO) || f.gaveUp.Load() {
		return n, err
	}
	for end := f.d.State.Now() + retryWindow; f.d.State.Now() < end && !f.d.State.IsClosing(); {
		select {
		case <-time.After(retryWindow / 20):
		case <-f.d.State.Closing():
		}
		if n, err = f.File.ReadAt(p, off); !errors.Is(err, syscall.EIO) {
			return n, err
		}
	}
	f.gaveUp.Store(true)
	return n, err
}

func (f *checkedFile) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.readWithRetries(p, off)
	switch {
	case n < len(p) && sst.Unreadable(err):
		// The system's error is not wrapped, or a caller could take io.EOF for the regular end of the file.
		err = fmt.Errorf("file %s: %d bytes at byte %d cannot be read: %v: %w", f.name, len(p), off, err, storeerr.ErrCorrupt)
		f.d.FoundFile(f.path, err)
	case err == nil && f.d.HasDamagedBlobs() && f.d.IsDamagedBlob(f.name):
		// Pebble reads the footer of a blob file, and otherwise whole blocks.
		if len(p) != layout.BlobFooterLen && !sst.BlockIsIntact(p) {
			f.d.Corruptions.Inc()
			return 0, fmt.Errorf("file %s: checksum mismatch in the block at byte %d: %w", f.name, off, storeerr.ErrCorrupt)
		}
	}
	return n, err
}
