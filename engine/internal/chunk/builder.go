package chunk

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Source is a consistent state of one shard.
type Source struct {
	Desc        *base.Descriptor
	ApproxBytes uint64 // of its data; only used to size buffers
	NewIter     func(lo, hi []byte) (*pebble.Iterator, error)
}

// Builder builds chunks and reuses their memory. Fill in the exported fields before use. It is safe for concurrent use.
type Builder struct {
	Gate          *clusterversion.Gate
	ReadError     func(error) error // converts, and may report, the error from reading a value
	Chunks, Bytes prometheus.Counter

	buffers sync.Pool // of *[]byte
}

// Release takes the table of a chunk for reuse.
func (b *Builder) Release(c *Chunk) {
	if table := c.SST; cap(table) > 0 {
		c.SST = nil
		b.buffers.Put(&table)
	}
}

func (b *Builder) buffer(size int) *sst.Buffer {
	if old, ok := b.buffers.Get().(*[]byte); ok && cap(*old) >= size {
		return &sst.Buffer{Bytes: (*old)[:0]}
	}
	return &sst.Buffer{Bytes: make([]byte, 0, size)}
}

// Build returns the chunk that starts at the key from, and the key at which the next chunk starts, or nil after the last chunk.
// Both results are nil if src has no rows at or after from. Sessions come before data, and no chunk has rows of both.
func (b *Builder) Build(src Source, seq uint32, from []byte, targetBytes int) (c *Chunk, next []byte, err error) {
	d := src.Desc
	lo, hi := layout.ShardSpan(layout.SpanSession, d.Shard)
	c, next, err = b.build(src, SpanSession, maxKey(lo, from), hi, targetBytes)
	if err == nil && c == nil {
		c, next, err = b.build(src, SpanData, maxKey(d.Start, from), d.End, targetBytes)
	} else if err == nil && next == nil {
		next, err = firstKey(src)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("chunk %d of %s: %w", seq, d.Shard, err)
	}
	if c != nil {
		c.Seq = seq
		b.Chunks.Inc()
		b.Bytes.Add(float64(c.Size))
	}
	return c, next, nil
}

func maxKey(a, b []byte) []byte { return slices.MaxFunc([][]byte{a, b}, bytes.Compare) }

// firstKey returns a copy of the first key of the data, or nil if there is none.
func firstKey(src Source) ([]byte, error) {
	it, err := src.NewIter(src.Desc.Start, src.Desc.End)
	if err != nil {
		return nil, err
	}
	var key []byte
	if it.First() {
		key = bytes.Clone(it.Key())
	}
	return key, storeerr.FromPebble(errors.Join(it.Error(), it.Close()))
}

// build builds a table from the first rows of [lo, hi), up to targetBytes. c is nil if the range is empty. The finished table is
// verified, so that a fault in this machine's memory is not sent to other nodes.
func (b *Builder) build(src Source, span byte, lo, hi []byte, targetBytes int) (c *Chunk, next []byte, err error) {
	if bytes.Compare(lo, hi) >= 0 {
		return nil, nil, nil
	}
	it, err := src.NewIter(lo, hi)
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if cerr := it.Close(); err == nil && cerr != nil {
			c, next, err = nil, nil, storeerr.FromPebble(cerr)
		}
	}()
	if !it.First() {
		return nil, nil, storeerr.FromPebble(it.Error())
	}
	c = &Chunk{Span: span, First: bytes.Clone(it.Key())}
	buf := b.buffer(min(targetBytes, int(min(src.ApproxBytes, maxChunkRaw))) + 64<<10)
	w := sstable.NewWriter(buf, sst.WriterOptions(b.Gate.Active()))
	for {
		value, err := it.ValueAndErr()
		if err == nil && span == SpanData {
			_, _, err = layout.DecodeValue(value)
		}
		if err == nil {
			err = w.Set(it.Key(), value)
		}
		if err != nil {
			err = fmt.Errorf("value of %x: %w", it.Key(), b.ReadError(err))
			return nil, nil, errors.Join(err, w.Close())
		}
		c.Rows++
		c.RawBytes += uint64(len(it.Key()) + len(value))
		if !it.Next() {
			break
		}
		if c.RawBytes >= uint64(max(targetBytes, 0)) || c.RawBytes >= maxChunkRaw || c.Rows == math.MaxUint32 {
			next = bytes.Clone(it.Key())
			break
		}
	}
	if err := it.Error(); err != nil {
		return nil, nil, errors.Join(storeerr.FromPebble(err), w.Close())
	}
	if err := w.Close(); err != nil {
		return nil, nil, fmt.Errorf("build table: %w", err)
	}
	meta, err := w.Metadata()
	if err != nil {
		return nil, nil, fmt.Errorf("build table: %w", err)
	}
	c.Last = bytes.Clone(meta.LargestPoint.UserKey)
	c.SST = buf.Bytes
	c.Size = uint32(len(c.SST))
	c.CRC = layout.Checksum(c.SST)
	if err := sst.Validate(c.SST); err != nil {
		return nil, nil, fmt.Errorf("verify the new table: %w", err)
	}
	return c, next, nil
}
