package layout

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

const (
	ManifestPrefix = "MANIFEST-"
	LogSuffix      = ".log" // Pebble's write-ahead log
	SegmentSuffix  = ".wal" // the engine's own write-ahead log
	ReserveName    = "RESERVE"
	StripesName    = "STRIPES"
	ScratchPrefix  = "scratch-" // temporary files, such as spills and exports
)

// HoldsRows reports whether a name is that of a lasting file of the store in which keys or values of rows can appear.
func HoldsRows(name string) bool {
	_, table := TableNumber(name)
	_, manifest := FileNumber(name, ManifestPrefix, "")
	_, log := FileNumber(name, "", LogSuffix)
	_, segment := FileNumber(name, "", SegmentSuffix)
	return table || manifest || log || segment || strings.TrimSuffix(name, ".tmp") == StripesName
}

func IsSST(name string) bool  { return strings.HasSuffix(name, ".sst") }
func IsBlob(name string) bool { return strings.HasSuffix(name, ".blob") }

// IsTable reports whether the file is an sstable or a blob file.
func IsTable(name string) bool       { return IsSST(name) || IsBlob(name) }
func IsLog(name string) bool         { return strings.HasSuffix(name, LogSuffix) }
func LogName(num uint64) string      { return fmt.Sprintf("%06d%s", num, LogSuffix) }
func ManifestName(num uint64) string { return fmt.Sprintf("%s%06d", ManifestPrefix, num) }
func TableName(num uint64) string    { return fmt.Sprintf("%06d.sst", num) }
func BlobName(num uint64) string     { return fmt.Sprintf("%06d.blob", num) }

// FileNumber returns the number in a name that has the given text around it.
func FileNumber(name, prefix, suffix string) (uint64, bool) {
	rest, hasPrefix := strings.CutPrefix(name, prefix)
	digits, hasSuffix := strings.CutSuffix(rest, suffix)
	n, err := strconv.ParseUint(digits, 10, 64)
	return n, hasPrefix && hasSuffix && err == nil
}

// TableNumber returns the number of a table or a file of values.
func TableNumber(name string) (uint64, bool) {
	if num, ok := FileNumber(name, "", ".sst"); ok {
		return num, true
	}
	return FileNumber(name, "", ".blob")
}

const CRCLen = 4

// Checksum returns the CRC-32C of b.
func Checksum(b []byte) uint32 { return crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)) }

// SealCRC appends the checksum of b to b.
func SealCRC(b []byte) []byte {
	return binary.BigEndian.AppendUint32(b, Checksum(b))
}

// OpenCRC checks and cuts off the checksum.
func OpenCRC(what string, b []byte) ([]byte, error) {
	if len(b) < CRCLen {
		return nil, fmt.Errorf("%s has the invalid length %d: %w", what, len(b), storeerr.ErrCorrupt)
	}
	body := b[:len(b)-CRCLen]
	if binary.BigEndian.Uint32(b[len(body):]) != Checksum(body) {
		return nil, fmt.Errorf("%s: checksum mismatch: %w", what, storeerr.ErrCorrupt)
	}
	return body, nil
}

// OpenRecord is OpenCRC followed by Check. want does not count the checksum.
func OpenRecord(what string, b []byte, want int, exact bool) ([]byte, error) {
	body, err := OpenCRC(what, b)
	if err != nil {
		return nil, err
	}
	return body, Check(what, body, want, exact)
}

// PebbleCRC is CRC-32C as LevelDB masks it.
func PebbleCRC(b []byte) uint32 {
	c := Checksum(b)
	return (c>>15 | c<<17) + 0xa282ead8
}

// The end of a blob file, 38 bytes, little-endian: u32 crc of the rest | ... | u8 format, at 21 | ... | magic, at 30.
const (
	BlobFooterLen = 38
	blobFormat    = 1
	blobMagic     = "\xf0\x9f\xaa\xb3\xf0\x9f\xa6\x80"
)

// CheckBlobFooter checks what Pebble would check in opening a blob file.
func CheckBlobFooter(file vfs.File) error {
	info, err := file.Stat()
	if err != nil {
		return err
	}
	if info.Size() < BlobFooterLen {
		return fmt.Errorf("the file has %d bytes, too short for its footer: %w", info.Size(), storeerr.ErrCorrupt)
	}
	var b [BlobFooterLen]byte
	if _, err := file.ReadAt(b[:], info.Size()-BlobFooterLen); err != nil && err != io.EOF {
		return err
	}
	if PebbleCRC(b[4:]) != binary.LittleEndian.Uint32(b[:]) || b[21] != blobFormat || string(b[30:]) != blobMagic {
		return fmt.Errorf("damaged footer: %w", storeerr.ErrCorrupt)
	}
	return nil
}
