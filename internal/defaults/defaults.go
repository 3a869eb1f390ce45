// Package defaults holds the default of every node setting that more than one package needs. The table in internal/config
// documents the settings. The package imports no other package of Shardd, so every layer may import it.
package defaults

import "time"

// The node.
const (
	Listen         = "127.0.0.1:7400"
	StopTimeout    = 10 * time.Second
	AuditBytes     = 100 << 20
	TraceRateLimit = 500 // requests per second
	GCPercent      = 400
)

// Raft, leases and the Raft log.
const (
	Tick              = 100 * time.Millisecond
	HeartbeatTicks    = 2
	ElectionTicks     = 10
	LeaseSupportTicks = 8
	ClockMargin       = 0.05
	SnapshotRate      = 32 << 20 // bytes per second, in each direction; an adaptive rate starts here
	LogFactor         = 4
	LogFloorBytes     = 1 << 20
	LogSpareBytes     = 32 << 20
)

// The storage engine.
const (
	CacheBytes      = 256 << 20
	RowCacheBytes   = 64 << 20
	MemTableBytes   = 32 << 20
	EntryCacheBytes = 32 << 20
	StagingBytes    = 64 << 30
	ScrubInterval   = 24 * time.Hour
)

// PerTwoCPUs is the default number of Raft workers, of apply workers and of concurrent compactions for a process with so many CPUs.
func PerTwoCPUs(cpus int) int { return max(1, cpus/2) }

// SnapshotStreams is the most Raft snapshots that a process with so many CPUs sends at a time, and the most that it receives. A stream
// keeps up to one CPU busy at each end. More than 16 would not be faster than the network.
func SnapshotStreams(cpus int) int { return min(max(2, cpus/2), 16) }

// Splits, merges and repairs.
const (
	SplitBytes        = 256 << 20 // until the stores are large
	MaxSplitBytes     = 8 << 30   // up to which the split size grows by itself
	SplitLoadRequests = 2500      // per second
	SplitLoadBytes    = 32 << 20  // per second
	SplitCPUMicros    = 500_000   // per second; not a setting
	DownAfter         = 5 * time.Minute
	MergeAge          = 10 * time.Minute
)

// ArchiveInterval is the time between two restore points of a continuous backup.
const ArchiveInterval = 5 * time.Second

// BackupKeepFor is the time that people get to notice a mistaken deletion before the last backup with those rows expires.
const BackupKeepFor = 7 * 24 * time.Hour

// The limits of a new keyspace.
const (
	KeyspaceQuota      = 8 << 30
	KeyspaceHistoryAge = 24 * time.Hour
)
