// Package chunk defines the pieces in which a Raft snapshot is sent, and builds them from a view of a shard. It neither sends
// chunks nor stores them.
package chunk

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// The spans that a Raft snapshot carries, in this order. The numbers are part of the format of chunk headers.
const (
	SpanSession = layout.SpanSession // client sessions, under their keys in the local space
	SpanData    = layout.DataStart   // the shard's range in the data families
)

// Chunk is a piece of a Raft snapshot: an sstable in memory with rows of one span. Its keys and stored values are byte for byte
// those of the source.
type Chunk struct {
	Seq         uint32
	Span        byte   // SpanSession or SpanData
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
	switch {
	case c.Span != SpanSession && c.Span != SpanData:
		return fmt.Errorf("unknown span %#x: %w", c.Span, storeerr.ErrCorrupt)
	case len(c.First) == 0 || len(c.First) > maxChunkKey || len(c.Last) > maxChunkKey ||
		bytes.Compare(c.First, c.Last) > 0:
		return fmt.Errorf("the first and last key (%d and %d bytes) have an invalid length or order: %w", len(c.First), len(c.Last), storeerr.ErrCorrupt)
	case c.Rows == 0 || c.Size == 0 || c.Size > maxChunkSize || c.RawBytes < uint64(c.Rows):
		return fmt.Errorf("invalid sizes: %d rows with %d bytes in a table of %d bytes: %w", c.Rows, c.RawBytes, c.Size, storeerr.ErrCorrupt)
	}
	return nil
}
