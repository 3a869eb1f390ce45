package layout

import (
	"fmt"
	"strconv"
	"strings"
)

const (
	ManifestPrefix = "MANIFEST-"
	LogSuffix      = ".log" // Pebble's write-ahead log
	SegmentSuffix  = ".wal" // the engine's own write-ahead log
	ReserveName    = "RESERVE"
)

func IsSST(name string) bool { return strings.HasSuffix(name, ".sst") }

func IsBlob(name string) bool { return strings.HasSuffix(name, ".blob") }

// IsTable reports whether the file is an sstable or a blob file.
func IsTable(name string) bool { return IsSST(name) || IsBlob(name) }

func IsLog(name string) bool { return strings.HasSuffix(name, LogSuffix) }

func LogName(num uint64) string { return fmt.Sprintf("%06d%s", num, LogSuffix) }

func ManifestName(num uint64) string { return fmt.Sprintf("%s%06d", ManifestPrefix, num) }

func TableName(num uint64) string { return fmt.Sprintf("%06d.sst", num) }

func BlobName(num uint64) string { return fmt.Sprintf("%06d.blob", num) }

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
