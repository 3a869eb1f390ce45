package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unsafe"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Layouts of the write-ahead log, big-endian; uv is an unsigned varint.
//
//	segment     frames, each at a multiple of the block size
//	frame       u64 tag | u32 length, with this header | u32 crc of all behind it | u8 version | u8 last | records | zeros
//	record      parts | u8 0
//	part        'e' uv shard | uv index | uv count | count x { uv length | log entry }   replaces the log from index on
//	            't' uv shard | uv index                                                  truncates it up to index
//	            'c' uv shard                                                             empties it
//	            'b' uv length | bytes            \  together a batch of Pebble, as in Pebble's own log
//	            'r' uv length | uv position      /  the bytes stand in an entry, earlier in the log
//	            'x' uv length | bytes                   \  together the batch's change records (changes.go),
//	            'v' uv length | uv position | u32 crc   /
//	CHECKPOINT  twice, 4 KiB apart: u8 version | u32 block | u64 salt | u64 entries | u64 redo | u64 synced | u32 crc
//	            behind the first copy: u64 manifest | u64 its size | u32 crc, or zeros in a file of an early release
//	            The version is 2 from the start of an encrypted store to its clean stop; see Replay.checkHeader.
//
// The tag is the frame's position plus a salt that is chosen at each start. So neither the old content of a reused file nor a
// value that looks like a frame is mistaken for a frame. A frame is written only after the previous frame is durable, and never
// into a block of that frame. So a torn write cannot damage acknowledged bytes, and an intact frame proves that all earlier
// frames were synced.
const (
	frameHeaderLen = 8 + 4 + 4 + 1 + 1

	// Frames are padded to whole pages on a disk. In memory, where each sync copies the file, they stay small.
	MaxBlock = 4096
	memBlock = 64

	partEndOfRecord  byte = 0
	partEntries           = batch.OpAppend
	partTruncate          = batch.OpTruncate
	partClear             = batch.OpClear
	partBytes        byte = 'b'
	partReference    byte = 'r'
	partChanges      byte = 'x'
	partChangedValue byte = 'v'

	CheckpointName = "CHECKPOINT"
	CheckpointLen  = 1 + checkpointFieldsLen + layout.CRCLen

	checkpointFieldsLen = 4 + 4*8
)

func SegmentName(n uint32) string { return fmt.Sprintf("%06d%s", n, layout.SegmentSuffix) }

func SegmentNumber(name string) (uint32, bool) {
	digits, ok := strings.CutSuffix(name, layout.SegmentSuffix)
	n, err := strconv.ParseUint(digits, 10, 32)
	return uint32(n), ok && err == nil && name == SegmentName(uint32(n))
}

// alignedBuffer returns an empty buffer of at least n bytes that begins at a page, as direct I/O wants it.
func alignedBuffer(n int) []byte {
	b := make([]byte, n+MaxBlock)
	skip := -int(uintptr(unsafe.Pointer(&b[0]))) & (MaxBlock - 1)
	return b[skip:skip]
}

// cutShort turns an unexpected end of file into ErrCorrupt.
func cutShort(err error) error {
	if err == nil || errors.Is(err, io.EOF) {
		return fmt.Errorf("the file is too short: %w", storeerr.ErrCorrupt)
	}
	return err
}

// framing is the block size and the salt of the frames of one process run.
type framing struct {
	block int
	salt  uint64
}

// frameBlock returns the size to which frames are padded on a file system.
func frameBlock(f *storefs.FS) int {
	if storefs.InMemory(f) {
		return memBlock
	}
	return MaxBlock
}

func (f framing) padded(n int) int { return (n + f.block - 1) / f.block * f.block }

// behind returns where the frame after one of n bytes begins, within the same segment.
func (f framing) behind(pos Pos, n int) Pos { return pos + Pos(f.padded(n)) }

// seal fills in the header and returns the frame with its padding.
func (f framing) seal(fr frame, last bool) []byte {
	b := fr.buf
	binary.BigEndian.PutUint64(b, f.salt+uint64(fr.pos))
	binary.BigEndian.PutUint32(b[8:], uint32(len(b)))
	b[16], b[17] = layout.V1, 0
	if last {
		b[17] = 1
	}
	binary.BigEndian.PutUint32(b[12:], layout.Checksum(b[16:]))
	out := b[:f.padded(len(b))]
	clear(out[len(b):])
	return out
}

// frameAt returns the frame at a position of a segment's bytes, header included; ok is false if none is whole there.
func (f framing) frameAt(segment []byte, pos Pos) (b []byte, last, ok bool) {
	if pos.offset()+frameHeaderLen > len(segment) {
		return nil, false, false
	}
	b = segment[pos.offset():]
	n := int(binary.BigEndian.Uint32(b[8:]))
	if layout.U64At(b, 0) != f.salt+uint64(pos) || n < frameHeaderLen || n > len(b) ||
		layout.Checksum(b[16:n]) != binary.BigEndian.Uint32(b[12:]) {
		return nil, false, false
	}
	return b[:n], b[17] != 0, true
}

// walPart is one part of a record.
type walPart struct {
	kind    byte
	shard   base.ShardID
	index   uint64
	entries []walEntry // without their checksums
	bytes   []byte
	length  int // of a reference
	pos     Pos
	crc     uint32
}

// partReader decodes the records of a frame.
type partReader struct {
	wire.Reader
	end  Pos // of the frame
	part walPart
}

// readParts returns a reader for the records of the frame at pos.
func readParts(frame []byte, pos Pos) partReader {
	return partReader{Reader: wire.Reader{Rest: frame[frameHeaderLen:]}, end: pos + Pos(len(frame))}
}

// pos returns the position of the next byte.
func (r *partReader) pos() Pos { return r.end - Pos(len(r.Rest)) }

// next returns the part that follows, valid until the next call.
func (r *partReader) next() (*walPart, error) {
	p, from := &r.part, r.pos()
	*p = walPart{kind: byte(r.Fixed(1)), entries: p.entries[:0]}
	switch p.kind {
	case partEndOfRecord:
		return p, nil
	case partEntries:
		p.shard, p.index = base.ShardID(r.Uvarint()), r.Uvarint()
		for n := r.Uvarint(); n > 0 && r.Err == nil; n-- {
			if e := r.Bytes(); len(e) >= layout.EntryHeaderLen {
				p.entries = append(p.entries, walEntry{pos: r.pos() - Pos(len(e)), size: uint32(len(e)), term: layout.U64At(e, 2)})
			} else {
				r.Fail("has an entry without a header")
			}
		}
	case partTruncate:
		p.shard, p.index = base.ShardID(r.Uvarint()), r.Uvarint()
	case partClear:
		p.shard = base.ShardID(r.Uvarint())
	case partBytes, partChanges:
		p.bytes = r.Bytes()
	case partReference, partChangedValue:
		n := r.Uvarint()
		p.length, p.pos = int(n), Pos(r.Uvarint())
		if n > maxReference || p.pos >= from {
			r.Fail("has an invalid reference")
		}
		if p.kind == partChangedValue {
			p.crc = uint32(r.Fixed(4))
		}
	default:
		r.Fail("has a part of an unknown kind")
	}
	if r.Err != nil || len(r.Rest) == 0 {
		return nil, fmt.Errorf("the record at %s is malformed: %w", from, storeerr.ErrCorrupt)
	}
	return p, nil
}

// maxReference is far above any value. It keeps a bad length from being allocated.
const maxReference = 64 << 20

// checkpoint is the content of the CHECKPOINT file.
type checkpoint struct {
	framing
	entries Pos // a frame: raft entries before it are truncated, or in Pebble's tables
	redo    Pos // batches before it are in Pebble's tables; those behind it refer to nothing before entries
	synced  Pos // the log reaches at least this far, and Pebble's tables no further

	needsHeader bool    // frames may be appended to encrypted segments, whose headers are synced first
	Manifest    FileEnd // Pebble's manifest lists those tables if it is at least this long
}

// before reports whether c was recorded earlier than other.
func (c *checkpoint) before(other *checkpoint) bool {
	return c.entries < other.entries || c.redo < other.redo
}

func (c *checkpoint) appendFields(b []byte) []byte {
	b = binary.BigEndian.AppendUint32(b, uint32(c.block))
	for _, v := range [...]uint64{c.salt, uint64(c.entries), uint64(c.redo), uint64(c.synced)} {
		b = binary.BigEndian.AppendUint64(b, v)
	}
	return b
}

func checkpointFields(b []byte) checkpoint {
	return checkpoint{
		framing: framing{block: int(binary.BigEndian.Uint32(b)), salt: layout.U64At(b, 4)},
		entries: Pos(layout.U64At(b, 12)), redo: Pos(layout.U64At(b, 20)), synced: Pos(layout.U64At(b, 28)),
	}
}

// appendCheckpoint appends the content of the file, which has two copies. The file is overwritten in place, so it needs no free
// space.
func appendCheckpoint(b []byte, c checkpoint) []byte {
	version := byte(layout.V1)
	if c.needsHeader {
		version = layout.V2
	}
	one := layout.SealCRC(c.appendFields([]byte{version}))
	first := make([]byte, MaxBlock)
	copy(first[copy(first, one):], layout.SealCRC(c.Manifest.append(nil)))
	return append(append(b, first...), one...)
}

// decodeCheckpoint returns the newer one of the copies that are whole.
func decodeCheckpoint(file []byte) (checkpoint, error) {
	if len(file) != MaxBlock+CheckpointLen {
		return checkpoint{}, fmt.Errorf("%s has the invalid length %d: %w", CheckpointName, len(file), storeerr.ErrCorrupt)
	}
	c, err := decodeCheckpointCopy(file[:CheckpointLen])
	second, secondErr := decodeCheckpointCopy(file[MaxBlock:])
	if secondErr == nil && !errors.Is(err, base.ErrNewer) && (err != nil || c.before(&second) || c.synced < second.synced) {
		c, err = second, nil
	}
	if b, err := layout.OpenCRC(CheckpointName, file[CheckpointLen:][:fileEndLen+layout.CRCLen]); err == nil {
		c.Manifest = fileEndAt(b, 0)
	}
	return c, err
}

func decodeCheckpointCopy(one []byte) (c checkpoint, err error) {
	b, err := layout.OpenCRC(CheckpointName, one)
	if err == nil {
		err = base.CheckLayout(CheckpointName, b[0], layout.V1, layout.V2)
	}
	if err != nil {
		return c, err
	}
	c = checkpointFields(b[1:])
	c.needsHeader = b[0] == layout.V2
	if c.block <= 0 || c.block > MaxBlock || c.entries > c.redo || c.redo > c.synced {
		return c, fmt.Errorf("%s has inconsistent positions: %w", CheckpointName, storeerr.ErrCorrupt)
	}
	return c, nil
}
