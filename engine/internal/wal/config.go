package wal

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storefs"
)

// Files is what a reader of the log needs.
type Files struct {
	Dir         storefs.Dir
	Events      *eventlog.Log
	Corruptions prometheus.Counter // counts the Raft entries that fail their checksum
}

// Config is what a writer of the log needs. All fields are required.
type Config struct {
	Files               // its Dir must be guarded, see storefs.NewGuard
	Disk    *storefs.FS // the file system below the guard
	State   *lifecycle.State
	Metrics Metrics

	SegmentBytes  int         // the size at which a segment is complete
	MemTableBytes int64       // commits wait while more than this is unwritten
	SpaceIsLow    func() bool // while it is true, segments are neither preallocated nor kept for reuse
}

// Metrics are the counters that the log updates.
type Metrics struct {
	SyncSeconds, CommitSeconds                 prometheus.Histogram
	Checkpoints, SpilledBytes, ReferencedBytes prometheus.Counter
}

// Estimates of the space that the log needs when it is written to tables.
const (
	// StartBytes covers the small files that a start writes, and the unused ends of blocks.
	StartBytes = 512 << 10
	// keyOverhead bounds what a key takes in a table beyond its bytes in a batch: sequence number, offsets and filter.
	keyOverhead = 16
)

// WithSlack adds room for indexes, checksums and footers to the bytes that go into tables.
func WithSlack(bytes uint64) uint64 { return bytes + bytes/32 }

func WholeMiB(bytes uint64) uint64 { return (bytes + 1<<20 - 1) >> 20 }
