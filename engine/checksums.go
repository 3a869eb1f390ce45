package engine

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/blob"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/sstable/colblk"
	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/time/rate"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Checks of tables and blob files on disk. They compare the checksums themselves: at a mismatch Pebble searches for the
// flipped bit, which takes many seconds in the block of a large value.

// blockIsWhole checks a block that ends with its trailer: a byte for the compression, and the checksum.
func blockIsWhole(b []byte) bool {
	end := len(b) - 4
	return end > 0 && layout.PebbleCRC(b[:end]) == binary.LittleEndian.Uint32(b[end:])
}

// unreadable reports whether the error of a read says that the bytes are lost: the file was cut, or the disk cannot read them.
func unreadable(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EBADMSG)
}

// checkedFile is a table or a blob file that is open for reading. It reports as damage what Pebble would pass on as a plain error.
type checkedFile struct {
	vfs.File
	damage     *damage
	path, name string
	gaveUp     atomic.Bool // the disk has failed a read for all of rereadPause
}

// readPatiently repeats a read that the disk fails, for up to rereadPause. A reader that hears of damage stops its replica.
func (f *checkedFile) readPatiently(p []byte, off int64) (int, error) {
	n, err := f.File.ReadAt(p, off)
	if err == nil || !errors.Is(err, syscall.EIO) || f.gaveUp.Load() {
		return n, err
	}
	for end := f.damage.state.Now() + rereadPause; f.damage.state.Now() < end && !f.damage.state.IsClosing(); {
		time.Sleep(rereadPause / 20)
		if n, err = f.File.ReadAt(p, off); !errors.Is(err, syscall.EIO) {
			return n, err
		}
	}
	f.gaveUp.Store(true)
	return n, err
}

func (f *checkedFile) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.readPatiently(p, off)
	switch {
	case n < len(p) && unreadable(err):
		// Without the system's error, which would pass for the regular end of the file.
		err = fmt.Errorf("file %s: %d bytes at byte %d cannot be read: %v: %w", f.name, len(p), off, err, ErrCorrupt)
		f.damage.found(f.path, nil, err.Error())
	case err == nil && f.damage.hasDamagedValues() && f.damage.isDamagedBlob(f.name):
		// Pebble reads the footer of a blob file, and otherwise whole blocks.
		if len(p) != layout.BlobFooterLen && !blockIsWhole(p) {
			f.damage.metrics.corruptions.Inc()
			return 0, fmt.Errorf("file %s: checksum mismatch in the block at byte %d: %w", f.name, off, ErrCorrupt)
		}
	}
	return n, err
}

// checkStored reads all blocks of a table or a blob file, also those that hold no live row, and fails with ErrCorrupt at the
// first that is damaged. It holds one block in memory at a time. limit paces it in bytes, and may be nil.
func checkStored(ctx context.Context, fs vfs.FS, path string, limit *rate.Limiter) (err error) {
	file, err := fs.Open(path, vfs.SequentialReadsOption)
	if err != nil {
		return err
	}
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("pebble found the file inconsistent: %v: %w", p, ErrCorrupt)
		}
		if errors.Is(err, io.EOF) { // which would pass for the regular end of the file
			err = fmt.Errorf("%v: %w", err, ErrCorrupt)
		} else if unreadable(err) {
			err = fmt.Errorf("%w: %w", err, ErrCorrupt)
		}
		err = errors.Join(storeerr.FromPebble(err), file.Close())
	}()
	list := tableBlocks
	if layout.IsBlob(path) {
		list = blobBlocks
	}
	blocks, err := list(keptOpen{file})
	if err != nil {
		return err
	}
	var buf []byte
	unpaid := 0
	for _, h := range blocks {
		size := int(h.Length) + block.TrailerLen
		buf = slices.Grow(buf[:0], size)[:size]
		if n, err := file.ReadAt(buf, int64(h.Offset)); n < size {
			return fmt.Errorf("block at byte %d: %w", h.Offset, err)
		}
		if !blockIsWhole(buf) {
			return fmt.Errorf("checksum mismatch in the block at byte %d: %w", h.Offset, ErrCorrupt)
		}
		if limit == nil {
			continue
		}
		for unpaid += size; unpaid >= limit.Burst(); unpaid -= limit.Burst() {
			if err := limit.WaitN(ctx, limit.Burst()); err != nil {
				return err
			}
		}
	}
	if limit != nil {
		return limit.WaitN(ctx, unpaid)
	}
	return nil
}

// keptOpen is a file that a reader of Pebble's does not close.
type keptOpen struct{ vfs.File }

func (keptOpen) Close() error { return nil }

// tableBlocks returns where the blocks of a table are.
func tableBlocks(file vfs.File) ([]block.Handle, error) {
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return nil, err
	}
	r, err := sstable.NewReader(context.Background(), readable, sstable.ReaderOptions{Comparer: pebble.DefaultComparer})
	if err != nil {
		return nil, structureError(err)
	}
	layout, err := r.Layout()
	if err = errors.Join(err, r.Close()); err != nil {
		return nil, structureError(err)
	}
	return blocksOf(layout), nil
}

// structureError is for an error at the footer or the index of a file. Pebble does not mark all of those as damage.
func structureError(err error) error {
	var errno syscall.Errno
	if errors.As(err, &errno) || errors.Is(err, ErrCorrupt) {
		return err
	}
	return storeerr.Damage(err)
}

// blobBlocks returns where the blocks of values in a blob file are.
func blobBlocks(file vfs.File) (blocks []block.Handle, err error) {
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return nil, err
	}
	ctx := context.Background()
	r, err := blob.NewFileReader(ctx, readable, blob.FileReaderOptions{})
	if err != nil {
		return nil, structureError(err)
	}
	defer func() { err = errors.Join(err, r.Close()) }()
	index, err := r.ReadIndexBlock(ctx, block.NoReadEnv, nil)
	if err != nil {
		return nil, structureError(err)
	}
	defer index.Release()
	// The index: how many blocks of the first writing are mapped to present ones, in 4 bytes, a column with the mapping,
	// and one with the offset of each block and of the end of the last.
	const customHeader, offsetsColumn = 4, 1
	var d colblk.BlockDecoder
	d.Init(index.BlockData(), customHeader)
	offsets := colblk.DecodeColumn(&d, offsetsColumn, d.Rows()+1, colblk.DataTypeUint, colblk.DecodeUnsafeUints)
	for i := range d.Rows() {
		at, end := offsets.At(i), offsets.At(i+1)
		if end < at+block.TrailerLen {
			return nil, fmt.Errorf("block %d ends at %d and begins at %d: %w", i, end, at, ErrCorrupt)
		}
		blocks = append(blocks, block.Handle{Offset: at, Length: end - at - block.TrailerLen})
	}
	return blocks, nil
}
