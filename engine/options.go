package engine

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/snapshot"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/governor"
)

// Options configure Open. Every field except Dir has a useful default.
type Options struct {
	// Dir is the data directory; it is created if missing. Required.
	Dir string
	// FS is where Dir lives; nil means the disk. Tests give a NewMemFS, for which the sizes below default small.
	FS *FS
	// KeyFile names a file with the keys that encrypt the store, one on each line. The first key encrypts new files, and the store
	// converts all other files in the background. The line "none" stands for no encryption. Only Open reads the file. Default: none.
	KeyFile string
	// Logger receives Pebble's events; nil discards them. It is called from a goroutine of its own and may block.
	Logger *slog.Logger
	// Registerer receives the metrics; nil means none. Close takes them out again.
	Registerer prometheus.Registerer

	// CacheBytes is the block cache, in bytes; default 256 MiB (8 MiB in memory). Raise it to hold the hot tables.
	CacheBytes int64
	// MaxCacheBytes lets the block cache grow from CacheBytes to the store's size, up to this many bytes. Default: the
	// cache does not grow.
	MaxCacheBytes int64
	// RowCacheBytes bounds the rows that are kept in memory because they are read again and again; default 64 MiB (1 MiB
	// in memory). Negative: none.
	RowCacheBytes int64
	// MemTableBytes is the size of one memtable; default 32 MiB (4 MiB in memory). Smaller ones cost write
	// amplification: 16 MiB was measured slower. A batch above half of it bypasses the memtable. If the free space and the store
	// together are less than 256 memtables, Open lowers a size of up to 32 MiB to fit, but not below 8 MiB, and it does not grow.
	MemTableBytes int64
	// MaxMemTableBytes lets the memtable grow from MemTableBytes to 1/128 of the store's size, up to this many bytes and to 1/1024
	// of the disk. A large store needs that to keep its write rate. Default: the memtable does not grow.
	MaxMemTableBytes int64
	// MaxCompactions bounds the compactions that run at once. Only one runs unless compactions are behind. Default: half of GOMAXPROCS.
	MaxCompactions int
	// EntryCacheBytes bounds the raft entries kept in memory for all replicas; default 32 MiB (8 MiB in memory).
	EntryCacheBytes int64
	// OpenFiles bounds the file descriptors for open tables; default 1000. A read of any other table must open it first. Logs and
	// running compactions need about 50 more.
	OpenFiles int
	// ProbeInterval is how long the log may be idle before a probe write tests it; default 1 s. Negative: no probe.
	ProbeInterval time.Duration
	// Compression is how the tables of data are compressed; what is there already stays as it is. Default CompressFast.
	Compression Compression
	// StagingBytes bounds the snapshots that are being received, staged or announced, in bytes; default 64 GiB (256 MiB in
	// memory). A shard larger than this cannot move to the store.
	StagingBytes int64
	// KeptChangesBytes bounds the segments of the write-ahead log that are kept only for an archive; default a tenth of the disk.
	KeptChangesBytes uint64
	// ViewDiskBytes is the size of the replaced files at which the owner of a view ends it; default a quarter of the disk. Repacks
	// stay below half of it.
	ViewDiskBytes uint64
	// ScrubInterval is the time in which all tables and blob files are read once to find damage; default 24 h. Negative: never.
	ScrubInterval time.Duration

	// LowSpaceBytes is the free space on the disk below which Space says SpaceLow, in bytes; default eight memtables or 1/32
	// of the store, from 128 MiB to 8 GiB. The default rises with the size of the tables, so that one compaction fits above
	// CriticalSpaceBytes. Raise it if operators need more time to react.
	LowSpaceBytes int64
	// CriticalSpaceBytes is the free space below which Space says SpaceCritical, in bytes; default a quarter of
	// LowSpaceBytes before that rise. It must fit the writes in flight: a few memtables.
	CriticalSpaceBytes int64
	// ReserveBytes is the size of the file that is kept to be freed when the disk is full, in bytes;
	// default what a replay of the write-ahead log needs, and at least 1 % of the store or 256 MiB, whichever is less.
	// Negative: none.
	ReserveBytes int64

	// Gate holds the cluster version. The store writes only formats that this version allows. Open raises the gate to the version
	// on disk, and RaiseVersion to the version that the cluster agrees on. Nil allows everything that this binary supports.
	Gate *clusterversion.Gate

	// Governor hears how long the disk takes, and paces flushes, compactions and reclaiming. Nil lets them run at full speed.
	Governor *governor.Governor

	// OnCorrupt is called for each damaged file with the bounds [lo, hi) of its keys. Rows have their routing keys; use
	// LocalShards for other keys. Both bounds are nil if the keys are unknown. For a blob file, OnCorrupt is called once for each
	// shard that has lost rows. It runs on a goroutine that Close joins: it may call the engine, but must not call or wait for
	// Close.
	OnCorrupt func(lo, hi []byte)

	// Fatal is called once, for the first failed sync or fatal error of Pebble. The store acknowledges nothing afterwards. The
	// default logs the reason and exits with code 1. Fatal may run on any goroutine and under Pebble's locks, so it must not call
	// the engine; call Close from another goroutine.
	Fatal func(error)

	noUpkeep               bool          // tests reclaim, repair and scrub by hand
	pausesInMemory         bool          // see writePauses
	damageDelay, spaceWait time.Duration // see the constants; tests shorten them
	batchInstall           int           // see the constant; negative: every snapshot is ingested
	segmentBytes           int           // of the write-ahead log: half a memtable; less in memory, where each sync copies the file
	spareBytes, mostKept   int           // see wal.Config
	shrink                 int64         // benchmarks divide the bounds of table and level sizes by this
	blockBytes             int           // of tables, 8 KiB; what Pebble does at a damaged block grows with its square

	tune func(*pebble.Options) // benchmarks try other options; may be nil
}

// separatedBytes is the size from which values are stored in blob files.
const separatedBytes = 256

// defaultOpenFiles is below the usual limit of 1,024 descriptors.
const defaultOpenFiles = 1000

func (o Options) withDefaults() Options {
	pick := func(v *int64, disk, mem int64) {
		if *v == 0 {
			*v = disk
			if storefs.InMemory(o.FS) {
				*v = mem
			}
		}
	}
	o.Compression = cmp.Or(o.Compression, CompressFast)
	pick(&o.CacheBytes, defaults.CacheBytes, 8<<20)
	pick(&o.RowCacheBytes, defaults.RowCacheBytes, 1<<20)
	pick(&o.MemTableBytes, defaults.MemTableBytes, 4<<20)
	pick(&o.EntryCacheBytes, defaults.EntryCacheBytes, 8<<20)
	pick(&o.StagingBytes, defaults.StagingBytes, 256<<20)
	o.MaxCacheBytes, o.MaxMemTableBytes = max(o.MaxCacheBytes, o.CacheBytes), max(o.MaxMemTableBytes, o.MemTableBytes)
	o.MaxCompactions = cmp.Or(o.MaxCompactions, defaults.PerTwoCPUs(runtime.GOMAXPROCS(0)))
	o.shrink = cmp.Or(o.shrink, 1)
	o.OpenFiles = cmp.Or(o.OpenFiles, defaultOpenFiles)
	o.ProbeInterval = cmp.Or(o.ProbeInterval, time.Second)
	o.damageDelay = cmp.Or(o.damageDelay, damage.DefaultDelay)
	o.batchInstall = cmp.Or(o.batchInstall, snapshot.DefaultBatchBytes)
	o.blockBytes = cmp.Or(o.blockBytes, 8<<10)
	if o.segmentBytes == 0 {
		if o.segmentBytes = int(o.MemTableBytes / 2); storefs.InMemory(o.FS) {
			o.segmentBytes /= 4
		} else {
			// Raft logs keep their spare entries whatever the memtable's size, and six small segments could not hold them.
			o.spareBytes = 3 * defaults.LogSpareBytes
		}
	}
	o.ScrubInterval = cmp.Or(o.ScrubInterval, defaults.ScrubInterval)
	o.spaceWait = cmp.Or(o.spaceWait, time.Second)
	if o.Gate == nil {
		o.Gate = clusterversion.NewGate(clusterversion.Latest)
	}
	if o.FS == nil {
		o.FS = storefs.Disk()
	}
	o.Logger = cmp.Or(o.Logger, slog.New(slog.DiscardHandler))
	return o
}

// shrunk applies the factor of NewShrunkFS to the sizes that o gives. Rows and blocks keep their sizes.
func (o Options) shrunk() Options {
	factor := o.FS.Shrinkage()
	if factor == 1 {
		return o
	}
	for _, size := range []*int64{
		&o.CacheBytes, &o.MaxCacheBytes, &o.RowCacheBytes, &o.MemTableBytes, &o.MaxMemTableBytes, &o.EntryCacheBytes, &o.StagingBytes,
	} {
		*size /= factor
	}
	o.shrink, o.batchInstall = factor, snapshot.DefaultBatchBytes/int(factor)
	o.segmentBytes = 128 << 10 // half of such a memtable would hold only a few rows
	return o
}

// Compression is how hard tables are compressed.
type Compression string

const (
	// CompressFast uses MinLZ (Snappy on arm64, where that is faster) on all levels. Zstd would add a tenth to the CPU time of
	// updates.
	CompressFast Compression = "fast"
	// CompressBalanced uses Zstd on the last two levels, which hold most of the data. Use it for read-mostly data or small disks.
	CompressBalanced Compression = "balanced"
)

// Validate reports the first option that cannot work.
func (o Options) Validate() error {
	switch {
	case o.Dir == "":
		return errors.New("engine: no data directory given")
	case o.CacheBytes < 0 || o.EntryCacheBytes < 0 || o.StagingBytes < 0:
		return errors.New("engine: the cache and staging sizes must not be negative")
	case o.LowSpaceBytes < 0 || o.CriticalSpaceBytes < 0:
		return errors.New("engine: the thresholds of free space must not be negative")
	case o.CriticalSpaceBytes > 0 && o.LowSpaceBytes > 0 && o.CriticalSpaceBytes > o.LowSpaceBytes:
		return errors.New("engine: the critical threshold of free space must not exceed the low threshold")
	case o.Compression != "" && o.Compression != CompressFast && o.Compression != CompressBalanced:
		return fmt.Errorf("engine: compression %q: want %s or %s", o.Compression, CompressFast, CompressBalanced)
	case o.MemTableBytes != 0 && (o.MemTableBytes*max(o.shrink, 1) < 64<<10 || o.MemTableBytes > 1<<30):
		return errors.New("engine: the memtable size must be between 64 KiB and 1 GiB")
	case o.MaxMemTableBytes > 1<<30:
		return errors.New("engine: the largest memtable size must not exceed 1 GiB")
	case o.MaxCompactions < 0:
		return errors.New("engine: the number of concurrent compactions must not be negative")
	}
	return nil
}

// pebbleOptions are the tuned options; o has its defaults.
func (o Options) pebbleOptions() *pebble.Options {
	po := &pebble.Options{
		FormatMajorVersion: layout.PebbleFormat(o.Gate.Active()),
		Comparer:           pebble.DefaultComparer, // bytes order: keys are laid out for it

		// Four memtables ride out a compaction that holds up flushes.
		MemTableSize:                uint64(o.MemTableBytes),
		MemTableStopWritesThreshold: compactsched.MaxMemTables,

		// Compacting L0 at half of Pebble's default rate cuts the CPU time per update from 60-75 to 41-47 us over three nodes.
		// Reads check a few more tables, which the bloom filters mostly skip. The stall limit is high because a write stall is an
		// outage in which the store loses its leaderships: at 24 sublevels, a bulk load of 10 GiB on two cores stalled a store
		// for 20 s.
		L0CompactionThreshold: 2 * usualSublevels,
		L0StopWritesThreshold: compactsched.MaxSublevels,
		// The level below L0 is as large as what a compaction out of L0 brings. A smaller one overflows at once, and adds a
		// level that every row has to pass and every get to look at.
		LBaseMaxBytes: o.baseLevelBytes(),
		// Cut flushed tables at the same keys, so that a compaction out of L0 can take one span of keys and leave the rest
		// alone.
		FlushSplitBytes: o.tableBytes(),

		// Hand dirty pages to the disk as they are made: without it one flush puts its whole table in front of the
		// log's next sync. The log itself is synced by every commit; the setting covers runs of unsynced ones.
		BytesPerSync:    512 << 10,
		WALBytesPerSync: 512 << 10,

		// One compaction at rest, more only in debt, never all cores: compactions compete with the workers.
		CompactionConcurrencyRange: func() (int, int) { return 1, o.MaxCompactions },
		// Deleting many tables at once stalls some SSDs. But a repack frees hundreds of MiB at a time, and Pebble does not
		// hurry for blob files that pile up.
		TargetByteDeletionRate: wal.DeletionRate,
		// Range tombstones of truncated logs and dropped shards hold their space until they are flushed.
		FlushDelayDeleteRange: 10 * time.Second,
		// The manifest is read whole at open.
		MaxManifestFileSize: 32 << 20,
		MaxOpenFiles:        o.OpenFiles,
	}

	// Each table has a blob file, and opening either costs more than the rest of a get. At these sizes, 10 GiB are about a
	// thousand files; at Pebble's 2 MiB they were more than twice as many.
	for i := range po.TargetFileSizes {
		po.TargetFileSizes[i] = min(o.tableBytes()<<i, maxTableBytes/o.shrink)
	}
	// Pebble allows one more compaction for every so many sublevels of L0. All of them must be allowed by the 30 sublevels at which
	// admission control holds L0.
	po.Experimental.L0CompactionConcurrency = min(max(30/o.MaxCompactions, 2), 10)

	// With 10 bits per key, 99 % of the tables that lack a key are skipped without I/O. Pebble's Get ignores the filters of the
	// last level. An iterator can use them, but seeks on all levels, which is slower for a key that exists.
	for i := range po.Levels {
		po.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		po.Levels[i].FilterType = pebble.TableFilter
		// A get that misses the cache reads, checks and unpacks a whole block of keys and one of values, whose files have the
		// same size of blocks. With 32 KiB it takes twice as long.
		po.Levels[i].BlockSize = o.blockBytes
		po.Levels[i].IndexBlockSize = 256 << 10
	}
	po.ApplyCompressionSettings(func() pebble.DBCompressionSettings {
		if o.Compression == CompressBalanced {
			return pebble.DBCompressionBalanced
		}
		return pebble.DBCompressionFastest
	})

	po.Experimental.EnableColumnarBlocks = func() bool { return true } // needed by value separation; cheaper seeks
	// Values from 256 bytes on live in blob files, which compactions carry along by reference: half of the write cost
	// of 1 KiB records. Blob files are rewritten only when the reclaimer allows it (see reclaim.BlobRewrites), and then at any
	// age: a file that was written while the clock was ahead has a negative one.
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		return pebble.ValueSeparationPolicy{
			Enabled:               true,
			MinimumSize:           separatedBytes,
			MaxBlobReferenceDepth: compactsched.MinBlobDepth, // see blobDepth
			RewriteMinimumAge:     -100 * 365 * 24 * time.Hour,
			TargetGarbageRatio:    1,
		}
	}
	// Such an ingestion would be durable only in Pebble's log. Ours flush first anyway.
	po.Experimental.DisableIngestAsFlushable = func() bool { return true }
	po.Experimental.SpanPolicyFunc = spanPolicy
	// Sampling reads to trigger compactions pays for read-mostly tables only, and costs each iterator.
	po.Experimental.ReadSamplingMultiplier = -1
	// Few file cache shards: each costs a goroutine, and many stores run in one process in tests.
	po.Experimental.FileCacheShards = max(min(4, runtime.GOMAXPROCS(0)), runtime.GOMAXPROCS(0)/4)
	return po
}

func (o Options) spaceLimits() space.Limits {
	return space.Limits{
		LowBytes: o.LowSpaceBytes, CriticalBytes: o.CriticalSpaceBytes, ReserveBytes: o.ReserveBytes,
		SegmentBytes: o.segmentBytes, MemTableBytes: o.MemTableBytes, MaxMemTableBytes: o.MaxMemTableBytes,
	}
}

func (o Options) baseLevelBytes() int64 { return max(8*o.MemTableBytes, 4<<20/o.shrink) }

// tableBytes is the size of a table in L0, with the values that it refers to.
func (o Options) tableBytes() int64 {
	return min(max(o.MemTableBytes/2, 2<<20/o.shrink), maxTableBytes/o.shrink)
}

// maxTableBytes bounds tables on all levels, and with them how long one compaction keeps the others waiting. A store whose memtable
// grows may have larger tables; see allowGrowth.
const maxTableBytes = 128 << 20

// ingestedTables returns the options for the tables of Raft snapshots, restores and the salvage.
func (e *Engine) ingestedTables() ingest.TableOptions {
	po := e.opts.pebbleOptions()
	o := po.MakeWriterOptions(lsm.LastLevel, po.FormatMajorVersion.MaxTableFormat())
	o.DisableValueBlocks = true    // as in spanPolicy
	o.WritingToLowestLevel = false // Pebble may put the table higher
	return ingest.TableOptions{WriterOptions: o, FullBytes: e.ingestedTableBytes()}
}

// ingestedTableBytes returns the size of a full ingested table. It is smaller on a small disk, because the low threshold of free space
// rises with the size of the tables.
func (e *Engine) ingestedTableBytes() uint64 {
	size := uint64(maxTableBytes / e.opts.shrink)
	if disk := e.DiskCapacity(); disk > 0 {
		size = min(size, max(disk/roomPerMemTable, uint64(e.opts.tableBytes())))
	}
	return size
}

// spanPolicy keeps the two key spaces apart: a table ends where the local space ends. Log entries and replica states
// are short-lived, so they stay in their tables, lightly compressed (but see separateLongLogs); data may have its values separated.
// Keys have no versions in their suffix, so Pebble need not look for any.
func spanPolicy(start []byte) (pebble.SpanPolicy, []byte, error) {
	if len(start) == 0 || start[0] < layout.DataStart {
		return pebble.SpanPolicy{
			PreferFastCompression:          true,
			DisableValueSeparationBySuffix: true,
			ValueStoragePolicy:             pebble.ValueStorageLowReadLatency,
		}, []byte{layout.DataStart}, nil
	}
	return pebble.SpanPolicy{DisableValueSeparationBySuffix: true}, nil, nil
}
