// Package sst builds, reads and verifies sstables and blob files outside of a Pebble database. Its functions accept arbitrary
// bytes: damage is an error that matches ErrCorrupt, and never a panic. The package does not know which files are in use.
package sst

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/clusterversion"
)

// WriterOptions returns the options for chunks and for small tables of records, in a format that all nodes of a cluster at version v read.
//
// The compression (MinLZ, or Snappy where that is faster) is more than twice as fast as Go's Snappy on amd64. A chunk has a bloom filter,
// because a node of release 0.7.0 ingests it as it is. The filter has no measurable cost for rows of 1 KiB.
func WriterOptions(v clusterversion.Version) sstable.WriterOptions {
	return sstable.WriterOptions{
		Comparer:           pebble.DefaultComparer,
		TableFormat:        layout.PebbleFormat(v).MaxTableFormat(),
		Compression:        sstable.FastestCompression,
		BlockSize:          32 << 10,
		IndexBlockSize:     256 << 10,
		FilterPolicy:       bloom.FilterPolicy(10),
		FilterType:         pebble.TableFilter,
		DisableValueBlocks: true,
	}
}

// Buffer receives the output of an sstable.Writer in memory.
type Buffer struct{ Bytes []byte }

// Write implements objstorage.Writable.
func (t *Buffer) Write(p []byte) error { t.Bytes = append(t.Bytes, p...); return nil }

// Finish implements objstorage.Writable.
func (t *Buffer) Finish() error { return nil }

// Abort implements objstorage.Writable.
func (t *Buffer) Abort() {}

// Build returns the table that fill writes. The table is built in memory, and size is an estimate of its size in bytes.
func Build(v clusterversion.Version, size int, fill func(*sstable.Writer) error) ([]byte, error) {
	buf := &Buffer{Bytes: make([]byte, 0, size+4<<10)}
	w := sstable.NewWriter(buf, WriterOptions(v))
	if err := cmp.Or(fill(w), w.Close()); err != nil {
		return nil, err
	}
	return buf.Bytes, nil
}

// recoverDamage turns a panic into an error that matches ErrCorrupt. Pebble's readers panic at some kinds of damage.
func recoverDamage(err *error) {
	if p := recover(); p != nil {
		*err = fmt.Errorf("pebble found the file inconsistent: %v: %w", p, storeerr.ErrCorrupt)
	}
}

// Read calls use with a reader of the table at path.
func Read(fs vfs.FS, path string, use func(*sstable.Reader) error) (err error) {
	defer recoverDamage(&err)
	file, err := fs.Open(path)
	if err != nil {
		return err
	}
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return errors.Join(err, file.Close())
	}
	r, err := sstable.NewReader(context.Background(), readable, sstable.ReaderOptions{Comparer: pebble.DefaultComparer})
	if err != nil {
		return errors.Join(storeerr.FromPebble(err), readable.Close())
	}
	return errors.Join(storeerr.FromPebble(use(r)), r.Close())
}

// Summary describes the rows of a table.
type Summary struct {
	First, Last []byte
	Rows        uint64
	RawBytes    uint64 // of keys and values
}

// Walk calls f for each row of a table in memory, and verifies the checksums of the blocks that it reads. It fails with
// ErrCorrupt unless the table is a plain list of rows with ascending keys in [lo, hi). The table may come from another machine.
func Walk(table, lo, hi []byte, f func(key, value []byte) error) (t Summary, err error) {
	defer recoverDamage(&err)
	r, err := sstable.NewMemReader(table, sstable.ReaderOptions{Comparer: pebble.DefaultComparer})
	if err != nil {
		return t, storeerr.Damage(err)
	}
	defer func() {
		if cerr := r.Close(); err == nil && cerr != nil {
			err = storeerr.Damage(cerr)
		}
	}()
	return walk(r, lo, hi, storeerr.Damage, f) // no I/O is involved, so every error of the reader means damage
}

// WalkFile is Walk for the table at path. It holds only a few blocks in memory.
func WalkFile(fs vfs.FS, path string, lo, hi []byte, f func(key, value []byte) error) error {
	return Read(fs, path, func(r *sstable.Reader) error {
		_, err := walk(r, lo, hi, storeerr.FromPebble, f)
		return err
	})
}

// walk passes the errors of r through readError.
func walk(r *sstable.Reader, lo, hi []byte, readError func(error) error, f func(key, value []byte) error) (t Summary, err error) {
	if format, err := r.TableFormat(); err != nil {
		return t, readError(err)
	} else if err := layout.CheckTableFormat(format); err != nil {
		return t, err
	}
	props, err := r.ReadPropertiesBlock(context.Background(), nil)
	if err != nil {
		return t, readError(err)
	}
	if props.NumDeletions+props.NumRangeDeletions+props.NumRangeKeys()+props.NumValueBlocks > 0 ||
		r.Attributes.Has(sstable.AttributeBlobValues) {
		return t, fmt.Errorf("the table holds deletions, range keys or separated values: %w", storeerr.ErrCorrupt)
	}
	var pool sstable.BufferPool
	pool.Init(4)
	defer pool.Release()
	opts := sstable.IterOptions{
		Transforms:           sstable.NoTransforms,
		FilterBlockSizeLimit: sstable.NeverUseFilterBlock,
		ReaderProvider:       sstable.MakeTrivialReaderProvider(r),
		BlobContext:          sstable.AssertNoBlobHandles,
	}
	opts.Env.Block.BufferPool = &pool
	it, err := r.NewPointIter(context.Background(), opts)
	if err != nil {
		return t, readError(err)
	}
	defer func() {
		if cerr := it.Close(); err == nil && cerr != nil {
			err = readError(cerr)
		}
	}()
	for kv := it.First(); kv != nil; kv = it.Next() {
		key := kv.K.UserKey
		value, _, err := kv.Value(nil)
		switch {
		case err != nil:
			return t, readError(err)
		case kv.Kind() != pebble.InternalKeyKindSet || kv.SeqNum() != 0:
			return t, fmt.Errorf("key %x has the unexpected kind %s: %w", key, kv.Kind(), storeerr.ErrCorrupt)
		case bytes.Compare(key, lo) < 0 || bytes.Compare(key, hi) >= 0:
			return t, fmt.Errorf("key %x is outside [%x, %x): %w", key, lo, hi, storeerr.ErrCorrupt)
		case t.Rows > 0 && bytes.Compare(key, t.Last) <= 0:
			return t, fmt.Errorf("key %x is out of order after %x: %w", key, t.Last, storeerr.ErrCorrupt)
		}
		if t.Rows == 0 {
			t.First = bytes.Clone(key)
		}
		t.Last = append(t.Last[:0], key...)
		t.Rows++
		t.RawBytes += uint64(len(key) + len(value))
		if err := f(key, value); err != nil {
			return t, err
		}
	}
	return t, nil // Close returns the error that has ended the loop, if any
}
