package sst

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/blob"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/sstable/colblk"
	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/time/rate"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
)

// The functions in this file compare checksums themselves. At a mismatch, Pebble would search for the flipped bit, which takes
// many seconds in the block of a large value.

// BlockIsIntact verifies a block that ends with its trailer, which is a byte for the compression and the checksum.
func BlockIsIntact(b []byte) bool {
	end := len(b) - 4
	return end > 0 && layout.PebbleCRC(b[:end]) == binary.LittleEndian.Uint32(b[end:])
}

// Unreadable reports whether a read error means that the bytes are lost: the file is truncated, or the disk cannot read them.
func Unreadable(err error) bool {
	return errors.Is(err, io.EOF) || storefs.BadSector(err)
}

// CheckFile verifies all blocks of a table or a blob file, including blocks without live rows. It fails with ErrCorrupt at the
// first damaged block, and holds one block in memory at a time. If limit is not nil, it limits the bytes read per second.
func CheckFile(ctx context.Context, fs vfs.FS, path string, limit *rate.Limiter) error {
	return checkFile(ctx, fs, path, layout.IsBlob(path), limit)
}

// CheckCopy is CheckFile for a copy of the named file.
func CheckCopy(ctx context.Context, fs vfs.FS, path, of string) error {
	return checkFile(ctx, fs, path, layout.IsBlob(of), nil)
}

func checkFile(ctx context.Context, fs vfs.FS, path string, isBlob bool, limit *rate.Limiter) (err error) {
	file, err := fs.Open(path, vfs.SequentialReadsOption)
	if err != nil {
		return err
	}
	defer func() {
		if errors.Is(err, io.EOF) { // not wrapped, or a caller could take it for the regular end of the file
			err = fmt.Errorf("%v: %w", err, storeerr.ErrCorrupt)
		} else if Unreadable(err) {
			err = fmt.Errorf("%w: %w", err, storeerr.ErrCorrupt)
		}
		err = errors.Join(storeerr.FromPebble(err), file.Close())
	}()
	defer recoverDamage(&err)
	list := tableBlocks
	if isBlob {
		list = blobBlocks
	}
	blocks, err := list(keptOpen{file})
	if err != nil {
		return err
	}
	var buf []byte
	unpaced := 0
	for _, h := range blocks {
		size := int(h.Length) + block.TrailerLen
		buf = slices.Grow(buf[:0], size)[:size]
		if n, err := file.ReadAt(buf, int64(h.Offset)); n < size {
			return fmt.Errorf("block at byte %d: %w", h.Offset, err)
		}
		if !BlockIsIntact(buf) {
			return fmt.Errorf("checksum mismatch in the block at byte %d: %w", h.Offset, storeerr.ErrCorrupt)
		}
		if limit == nil {
			continue
		}
		for unpaced += size; unpaced >= limit.Burst(); unpaced -= limit.Burst() {
			if err := limit.WaitN(ctx, limit.Burst()); err != nil {
				return err
			}
		}
	}
	if limit != nil {
		return limit.WaitN(ctx, unpaced)
	}
	return nil
}

// keptOpen keeps Pebble's readers from closing a file.
type keptOpen struct{ vfs.File }

func (keptOpen) Close() error { return nil }

// tableBlocks returns the positions of all blocks of a table.
func tableBlocks(file vfs.File) ([]block.Handle, error) {
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return nil, err
	}
	r, err := sstable.NewReader(context.Background(), readable, sstable.ReaderOptions{Comparer: pebble.DefaultComparer})
	if err != nil {
		return nil, structureError(err)
	}
	l, err := r.Layout()
	if err = errors.Join(err, r.Close()); err != nil {
		return nil, structureError(err)
	}
	return blocksOf(l), nil
}

func blocksOf(l *sstable.Layout) []block.Handle {
	blocks := append([]block.Handle{
		l.TopIndex, l.RangeDel, l.RangeKey, l.ValueIndex, l.Properties, l.MetaIndex, l.BlobReferenceIndex,
	}, l.Index...)
	blocks = append(blocks, l.ValueBlock...)
	for i := range l.Data {
		blocks = append(blocks, l.Data[i].Handle)
	}
	for i := range l.Filter {
		blocks = append(blocks, l.Filter[i].Handle)
	}
	return slices.DeleteFunc(blocks, func(h block.Handle) bool { return h.Length == 0 }) // the table has none of that kind
}

// structureError marks an error in the footer or the index of a file as damage. Pebble does not mark all such errors.
func structureError(err error) error {
	if _, ok := errors.AsType[syscall.Errno](err); ok || errors.Is(err, storeerr.ErrCorrupt) {
		return err
	}
	return storeerr.Damage(err)
}

// blobBlocks returns the positions of the value blocks of a blob file.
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
	// The index has a header of 4 bytes and two columns. The first column maps the blocks of the original file to those of a
	// rewritten file. The second has the offset of each block, and the end of the last block.
	const customHeader, offsetsColumn = 4, 1
	var d colblk.BlockDecoder
	d.Init(index.BlockData(), customHeader)
	offsets := colblk.DecodeColumn(&d, offsetsColumn, d.Rows()+1, colblk.DataTypeUint, colblk.DecodeUnsafeUints)
	for i := range d.Rows() {
		at, end := offsets.At(i), offsets.At(i+1)
		if end < at+block.TrailerLen {
			return nil, fmt.Errorf("block %d has the invalid bounds [%d, %d): %w", i, at, end, storeerr.ErrCorrupt)
		}
		blocks = append(blocks, block.Handle{Offset: at, Length: end - at - block.TrailerLen})
	}
	return blocks, nil
}
