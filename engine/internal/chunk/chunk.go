// Package chunk defines the pieces in which a Raft snapshot is sent, and builds them from a view of a shard. It neither sends
// chunks nor stores them.
package chunk

import (
	"bytes"
	"encoding/binary"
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
	"github.com/shardd/shardd/internal/wire"
)

// The spans that a Raft snapshot carries, in this order. The numbers are part of the format of chunk headers.
const (
	SpanSession = layout.SpanSession // client sessions, under their keys in the local space
	SpanRequest = layout.SpanRequest // request records, likewise
	SpanData    = layout.DataStart   // the shard's range in the data families
)

// Chunk is a piece of a Raft snapshot: an sstable in memory with rows of one span. Its keys and stored values are byte for byte
// those of the source.
type Chunk struct {
	Seq         uint32
	Span        byte   // SpanSession, SpanRequest or SpanData
	First, Last []byte // keys of the first and last row
	Rows        uint32 // at least 1
	RawBytes    uint64 // of keys and stored values
	Size        uint32 // of SST, in bytes
	CRC         uint32 // CRC-32C of SST
	SST         []byte
}

const (
	chunkFixedLen = 1 + 4 + 1 + 4 + 8 + 4 + 4 + 2 + 2
	maxChunkRaw   = 256 << 20           // a sender ends a chunk after this many bytes of rows
	maxChunkSize  = 1 << 30             // a receiver rejects a larger table
	maxChunkKey   = base.MaxKeySize + 1 // including the byte of the key family
)

// AppendHeader appends everything except the table to dst. The layout is big-endian:
//
//	u8 version | u32 seq | u8 span | u32 rows | u64 raw bytes | u32 size | u32 crc | u16 len first | u16 len last
//	first | last
func (c *Chunk) AppendHeader(dst []byte) []byte {
	dst = append(dst, layout.V1)
	dst = binary.BigEndian.AppendUint32(dst, c.Seq)
	dst = append(dst, c.Span)
	dst = binary.BigEndian.AppendUint32(dst, c.Rows)
	dst = binary.BigEndian.AppendUint64(dst, c.RawBytes)
	dst = binary.BigEndian.AppendUint32(dst, c.Size)
	dst = binary.BigEndian.AppendUint32(dst, c.CRC)
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(c.First)))
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(c.Last)))
	dst = append(dst, c.First...)
	return append(dst, c.Last...)
}

// DecodeHeader decodes the output of AppendHeader. The result shares no memory with b.
func DecodeHeader(b []byte) (*Chunk, error) {
	const what = "chunk header"
	if err := layout.Check(what, b, chunkFixedLen, false); err != nil {
		return nil, err
	}
	c := &Chunk{
		Seq: binary.BigEndian.Uint32(b[1:]), Span: b[5], Rows: binary.BigEndian.Uint32(b[6:]), RawBytes: layout.U64At(b, 10),
		Size: binary.BigEndian.Uint32(b[18:]), CRC: binary.BigEndian.Uint32(b[22:]),
	}
	first, last := int(binary.BigEndian.Uint16(b[26:])), int(binary.BigEndian.Uint16(b[28:]))
	if want := chunkFixedLen + first + last; len(b) != want {
		return nil, fmt.Errorf("%s: %d bytes, want %d: %w", what, len(b), want, storeerr.ErrCorrupt)
	}
	c.First = bytes.Clone(b[chunkFixedLen : chunkFixedLen+first])
	c.Last = bytes.Clone(b[chunkFixedLen+first:])
	if err := Check(c); err != nil {
		return nil, fmt.Errorf("%s: %w", what, err)
	}
	return c, nil
}

// Check fails with ErrCorrupt if the header of c has values that no sender writes.
func Check(c *Chunk) error {
	maxKeyLen := maxChunkKey
	if c.Span == SpanRequest {
		maxKeyLen = layout.MaxRequestKeyLen
	}
	switch {
	case c.Span != SpanSession && c.Span != SpanRequest && c.Span != SpanData:
		return fmt.Errorf("unknown span %#x: %w", c.Span, storeerr.ErrCorrupt)
	case len(c.First) == 0 || len(c.First) > maxKeyLen || len(c.Last) > maxKeyLen ||
		bytes.Compare(c.First, c.Last) > 0:
		return fmt.Errorf("invalid length or order of the bounds (%d and %d bytes): %w", len(c.First), len(c.Last), storeerr.ErrCorrupt)
	case c.Rows == 0 || c.Size == 0 || c.Size > maxChunkSize || c.RawBytes < uint64(c.Rows):
		return fmt.Errorf("invalid sizes: %d rows of %d bytes, table of %d bytes: %w", c.Rows, c.RawBytes, c.Size, storeerr.ErrCorrupt)
	}
	return nil
}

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
// Both results are nil if src has no rows at or after from. Records come before data, and a chunk stays within one span.
func (b *Builder) Build(src Source, seq uint32, from []byte, targetBytes int) (c *Chunk, next []byte, err error) {
	d := src.Desc
	for _, span := range append(layout.RecordSpans(d), wire.Span{Start: d.Start, End: d.End}) {
		if c == nil {
			c, next, err = b.build(src, kindOf(span), maxKey(span.Start, from), span.End, targetBytes)
		} else {
			next, err = firstKey(src, span)
		}
		if err != nil || next != nil {
			break
		}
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

// kindOf returns the Span of the chunks with the keys of span.
func kindOf(span wire.Span) byte {
	if span.Start[0] == layout.SpaceLocal {
		return span.Start[1]
	}
	return SpanData
}

// firstKey returns a copy of the first key of a span, or nil if there is none.
func firstKey(src Source, span wire.Span) ([]byte, error) {
	it, err := src.NewIter(span.Start, span.End)
	if err != nil {
		return nil, err
	}
	var key []byte
	if it.First() {
		key = bytes.Clone(it.Key())
	}
	return key, storeerr.FromPebble(errors.Join(it.Error(), it.Close()))
}

// build builds a table from the first rows of [lo, hi), up to targetBytes. c is nil if the range is empty.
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
	if err := errors.Join(storeerr.FromPebble(it.Error()), w.Close()); err != nil {
		return nil, nil, err
	}
	meta, err := w.Metadata()
	if err != nil {
		return nil, nil, fmt.Errorf("build table: %w", err)
	}
	c.Last = bytes.Clone(meta.LargestPoint.UserKey)
	c.SST = buf.Bytes
	c.Size = uint32(len(c.SST))
	c.CRC = layout.Checksum(c.SST)
	return c, next, nil
}
