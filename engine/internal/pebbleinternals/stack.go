package pebbleinternals

import (
	"runtime"
	"strings"
)

// OnRetriedJob reports whether the caller runs in a compaction, a rewrite of a blob file or the loading of table statistics. These
// read tables without holding Pebble's locks, and Pebble repeats them at once after a failure.
// It is called only after a read has met damage.
//
// Such a job must be delayed inside its read. Until then its tables count as being compacted, so Pebble picks others. When
// CompactionEnd comes they are free again, and Pebble's lock is held. But neither DataCorruption nor the file system is told who
// reads, and a client's read must not be delayed. Only the stack shows the difference.
//
// If Pebble renames these functions, nothing is delayed. Its retries then use a CPU until a restart salvages the table.
func OnRetriedJob() bool {
	var pcs [64]uintptr
	frames := runtime.CallersFrames(pcs[:runtime.Callers(2, pcs[:])])
	for {
		f, more := frames.Next()
		switch strings.TrimPrefix(f.Function, module) {
		case ".(*DB).compactAndWrite", ".(*DB).runBlobFileRewriteLocked", ".(*DB).loadTableStats":
			return true
		}
		if !more {
			return false
		}
	}
}
