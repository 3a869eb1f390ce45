package precheck

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Pebble's record format, for manifests and write-ahead logs. Records are cut into chunks, none across a border of 32
// KiB, little-endian:
//
//	u32 crc | u16 length | u8 type | payload                                        types 1-4: manifests
//	u32 crc | u16 length | u8 type | u32 log number | payload                       types 5-8
//	u32 crc | u16 length | u8 type | u32 log number | u64 synced offset | payload   types 9-12: logs
//
// The crc covers everything from the type on. Of each four types the first is a whole record, the others its first,
// middle and last part. What is too short for a header at the end of a block is zero. The synced offset is a promise:
// when the chunk was written, the log was synced at least up to there.
const (
	ChunkHeader = 7
	chunkPad    = 19 // a zero rest of a block below this is padding: the longest header
	chunkBlock  = 32 << 10
	sector      = 512 // what a disk writes whole or not at all

	chunkFull  = 1
	chunkFirst = 2
	chunkLast  = 4
)

// chunk is a chunk whose checksum is valid.
type chunk struct {
	part   byte // chunkFull, chunkFirst, middle, chunkLast
	logNum uint32
	synced uint64
	start  int // position of its payload
	End    int // position behind it
}

// ChunkAt reads the chunk at a position.
func ChunkAt(b []byte, at int) (c chunk, ok bool) {
	if at+ChunkHeader > len(b) {
		return chunk{}, false
	}
	typ, header := b[at+6], ChunkHeader
	if typ == 0 || typ > 12 {
		return chunk{}, false
	}
	kind := (typ - 1) / 4
	header += int([...]int{0, 4, 12}[kind])
	c = chunk{part: (typ-1)%4 + 1, start: at + header, End: at + header + int(binary.LittleEndian.Uint16(b[at+4:]))}
	if c.End > len(b) || at/chunkBlock != (c.End-1)/chunkBlock || !chunkCRC(b[at:c.End]) {
		return chunk{}, false
	}
	if kind > 0 {
		c.logNum = binary.LittleEndian.Uint32(b[at+7:])
	}
	if kind > 1 {
		c.synced = binary.LittleEndian.Uint64(b[at+11:])
	}
	return c, true
}

// chunkCRC checks a chunk's bytes against the crc in front of them.
func chunkCRC(chunk []byte) bool {
	return layout.PebbleCRC(chunk[6:]) == binary.LittleEndian.Uint32(chunk)
}

// Padding returns how much of a block's zero end to skip at a position, 0 if it is not padding.
func Padding(b []byte, at int) int {
	rest := chunkBlock - at%chunkBlock
	if rest < ChunkHeader || (rest < chunkPad && isZero(b[at:min(len(b), at+rest)])) {
		return rest
	}
	return 0
}

// WalkRecords calls f for each intact record from a position on, until a chunk is bad or belongs to another log than num, which
// is 0 for a manifest. It returns the end of the intact part. In a manifest that is the end of a record. A log may have been
// synced within a record, so there it is the end of a chunk, or of the padding or trailer that follows.
func WalkRecords(b []byte, at int, num uint32, f func(record []byte)) (whole int) {
	var record []byte
	begun := false
	for whole = at; at < len(b); {
		at += Padding(b, at)
		c, ok := ChunkAt(b, at)
		if !ok || c.logNum != num {
			break
		}
		if c.part == chunkFull || c.part == chunkFirst {
			record, begun = record[:0], true
		}
		record, at = append(record, b[c.start:c.End]...), c.End
		if begun && (c.part == chunkFull || c.part == chunkLast) {
			f(record)
			whole, begun = at, false
		}
	}
	if num == 0 {
		return whole
	}
	if trailer := logTrailer(num); bytes.HasPrefix(b[min(at, len(b)):], trailer) {
		at += len(trailer)
	}
	return at
}

// logTrailer returns what ends a log that was closed in order: a chunk of nothing, without a crc, of the next log number.
func logTrailer(num uint32) []byte {
	return binary.LittleEndian.AppendUint32([]byte{ChunkHeader - 1: 5}, num+1)
}

// CheckRecords looks through a file in which every record was synced before the next was written. A crash tears at most
// the last one, and leaves its missing part as the end of the file or as zeros by whole sectors; all else is damage.
func CheckRecords(b []byte) error {
	at, records := intactChunks(b)
	if at < len(b) {
		if !tornAt(b, at) {
			return fmt.Errorf("record %d, at byte %d, is damaged: %w", records, at, storeerr.ErrCorrupt)
		}
		for next := at + 1; next < len(b); next++ {
			if c, ok := ChunkAt(b, next); ok && (c.part == chunkFull || c.part == chunkFirst) {
				return fmt.Errorf("record %d, at byte %d, is damaged, but a later record, at byte %d, is intact: %w",
					records, at, next, storeerr.ErrCorrupt)
			}
		}
	}
	if records == 0 {
		return fmt.Errorf("the file has no intact record: %w", storeerr.ErrCorrupt)
	}
	return nil
}

// intactChunks returns the position of the first bad chunk, or the end, and the number of records before it.
func intactChunks(b []byte) (at, records int) {
	for at < len(b) {
		at += Padding(b, at)
		c, ok := ChunkAt(b, at)
		if !ok {
			break
		}
		if c.part == chunkFull || c.part == chunkLast {
			records++
		}
		at = c.End
	}
	return at, records
}

// tornAt reports whether the bad chunk at a position can be what is left of an unfinished write.
func tornAt(b []byte, at int) bool {
	if at+ChunkHeader > len(b) {
		return true
	}
	if isZero(b[at:min(len(b), at+sector-at%sector)]) {
		return true // begins with a sector that was never written
	}
	if chunkCRC(b[at:]) {
		return false // whole but for its length
	}
	end := at + ChunkHeader + int(binary.LittleEndian.Uint16(b[at+4:]))
	if at/chunkBlock != (end-1)/chunkBlock {
		return false // no writer makes this length
	}
	if end > len(b) {
		return true
	}
	for s := at; s < end; s += sector - s%sector {
		if isZero(b[s:min(end, s+sector-s%sector)]) {
			return true
		}
	}
	return false
}

// CheckLog looks through a write-ahead log, in which only some records were synced, and which may go over an older
// log's bytes. A bad chunk is damage if a later one of the same log promises that it had been synced.
func CheckLog(b []byte, num uint32) error {
	at := 0
	for at < len(b) {
		at += Padding(b, at)
		c, ok := ChunkAt(b, at)
		if ok && c.logNum == num+1 {
			return nil // the trailer of a log that was closed
		}
		if !ok || c.logNum != num {
			break
		}
		at = c.End
	}
	if end, ok := closedAfter(b, at, num); ok {
		return fmt.Errorf("the record at byte %d is damaged: the file was closed cleanly at byte %d: %w", at, end, storeerr.ErrCorrupt)
	}
	for next := at + 1; next+ChunkHeader+12 <= len(b); next++ {
		if binary.LittleEndian.Uint32(b[next+7:]) != num || binary.LittleEndian.Uint64(b[next+11:]) <= uint64(at) {
			continue // cheaper than the crc
		}
		if c, ok := ChunkAt(b, next); ok && c.logNum == num && c.synced > uint64(at) {
			return fmt.Errorf("the record at byte %d is damaged, and the later record at byte %d proves that it was synced: %w",
				at, next, storeerr.ErrCorrupt)
		}
	}
	return nil
}

// closedAfter looks behind a bad chunk for the trailer of a log that was closed in order, with all of it synced. It stands
// right behind a chunk of this log, which may be the bad one. What an older log has left in a recycled file names lower numbers.
func closedAfter(b []byte, at int, num uint32) (end int, ok bool) {
	trailer := logTrailer(num)
	for from := at; ; {
		i := bytes.Index(b[from:], trailer)
		if i < 0 {
			return 0, false
		}
		end = from + i
		from = end + 1
		// The bad one: of another length than it says, or with other bytes.
		if end >= at+chunkPad && (at+chunkPad+int(binary.LittleEndian.Uint16(b[at+4:])) == end || chunkCRC(b[at:end])) {
			return end, true
		}
		for s := max(at+1, (end-1)/chunkBlock*chunkBlock); s+chunkPad <= end; s++ {
			if s+chunkPad+int(binary.LittleEndian.Uint16(b[s+4:])) != end {
				continue // cheaper than the crc
			}
			if c, ok := ChunkAt(b, s); ok && c.logNum == num {
				return end, true
			}
		}
	}
}

func isZero(b []byte) bool { return len(bytes.TrimLeft(b, "\x00")) == 0 }
