// Package sst builds, reads and verifies sstables and blob files outside of a Pebble database. Its functions accept arbitrary
// bytes: damage is an error that matches ErrCorrupt, and never a panic. The package does not know which files are in use.
package sst

import (
	"cmp"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/clusterversion"
)

// WriterOptions returns the options for tables that will be ingested, in a format that all nodes of a cluster at version v read.
//
// The compression (MinLZ, or Snappy where that is faster) is more than twice as fast as Go's Snappy on amd64. The bloom filter
// has no measurable cost for rows of 1 KiB. It is worth having, because ingested tables stay in the lowest level for a long time.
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
