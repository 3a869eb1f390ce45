package engine

import (
	"math"
	"strconv"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/raftlog"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/promutil"
)

// engineMetrics holds what is counted as it happens; the rest is read from Pebble when scraped.
type engineMetrics struct {
	flushes, compactions, stalls, diskSlow  prometheus.Counter
	backgroundErrors, corruptions, salvaged prometheus.Counter
	shortages                               prometheus.Counter
	flushSeconds, compactionSeconds         prometheus.Counter
	stallSeconds                            prometheus.Counter
	syncedBatches, unsyncedBatches, probes  prometheus.Counter
	syncedBatchBytes, unsyncedBatchBytes    prometheus.Counter
	chunksBuilt, chunksStaged, installs     prometheus.Counter
	chunkBytesBuilt, chunkBytesStaged       prometheus.Counter
	installSeconds                          prometheus.Counter
	wal                                     wal.Metrics
	entryCache                              raftlog.Metrics
	reclaimedBytes, scrubbedBytes, scrubs   prometheus.Counter
	repairedFiles                           prometheus.Counter
	all                                     promutil.Group
}

func (m *engineMetrics) init() {
	f := promutil.Factory(m.all.Add)
	counter := func(dst *prometheus.Counter, name, help string) { *dst = f.Counter("shardd_engine_"+name, help) }
	counter(&m.flushes, "flushes_total", "Memtables written to tables.")
	counter(&m.flushSeconds, "flush_seconds_total", "Time spent in flushes.")
	counter(&m.compactions, "compactions_total", "Compactions that have finished.")
	counter(&m.compactionSeconds, "compaction_seconds_total", "Time spent in compactions.")
	counter(&m.stalls, "write_stalls_total", "Write stalls: times that writes had to wait for flushes or compactions to catch up.")
	counter(&m.stallSeconds, "write_stall_seconds_total", "Time spent in write stalls.")
	counter(&m.diskSlow, "disk_slow_total", "Reports that a disk write or sync is taking too long.")
	counter(&m.backgroundErrors, "background_errors_total", "Errors of flushes and compactions.")
	counter(&m.shortages, "shortages_total", "File operations that were retried for lack of file descriptors or memory.")
	counter(&m.corruptions, "corruptions_total", "Damaged blocks or files found.")
	counter(&m.salvaged, "damaged_replicas_total", "Replicas found at startup to have lost records in a damaged file.")
	counter(&m.repairedFiles, "repaired_files_total",
		"Damaged files that the store has rewritten or removed. If this counter keeps rising, replace the disk.")
	counter(&m.scrubs, "scrubs_total",
		"Completed scrubs, each of which reads all files to find corruption. Expect one per scrub-interval.")
	counter(&m.scrubbedBytes, "scrubbed_bytes_total", "Bytes of the files that scrubs have checked.")
	counter(&m.reclaimedBytes, "reclaimed_bytes_total", "Disk space freed by reclaiming deleted and overwritten rows, in bytes.")
	counter(&m.entryCache.Hits, "entry_cache_hits_total", "Reads of Raft entries that were served from the entry cache.")
	counter(&m.entryCache.Misses, "entry_cache_misses_total", "Reads of Raft entries that went to disk.")
	counter(&m.entryCache.MissBytes, "entry_cache_miss_bytes_total", "Bytes of Raft entries read from disk.")
	counter(&m.syncedBatches, "synced_batches_total", "Batches committed with a sync.")
	counter(&m.syncedBatchBytes, "synced_batch_bytes_total", "Bytes of batches committed with a sync.")
	counter(&m.unsyncedBatches, "unsynced_batches_total", "Batches committed without a sync.")
	counter(&m.unsyncedBatchBytes, "unsynced_batch_bytes_total", "Bytes of batches committed without a sync.")
	counter(&m.probes, "probes_total", "Test writes that check whether the disk of an idle store still works.")
	counter(&m.chunksBuilt, "chunks_built_total", "Chunks built for outgoing Raft snapshots.")
	counter(&m.chunkBytesBuilt, "chunk_built_bytes_total", "Bytes of the chunks built for outgoing Raft snapshots.")
	counter(&m.chunksStaged, "chunks_staged_total",
		"Chunks of incoming Raft snapshots that were verified and written to the staging directory.")
	counter(&m.chunkBytesStaged, "chunk_staged_bytes_total", "Bytes of incoming Raft snapshots written to the staging directory.")
	counter(&m.installs, "snapshots_installed_total", "Raft snapshots installed.")
	counter(&m.installSeconds, "snapshot_install_seconds_total", "Time spent installing Raft snapshots.")
	counter(&m.wal.MemTableKeys, "memtable_keys_total",
		"Keys that commits and checkpoints have inserted into the memtable: rows, deletions, records of replicas and old Raft entries.")
	counter(&m.wal.Checkpoints, "wal_checkpoints_total", "Checkpoints, each of which frees the oldest segments of the write-ahead log.")
	counter(&m.wal.SpilledBytes, "wal_spilled_bytes_total",
		"Bytes of Raft entries moved from the write-ahead log to tables. If this grows almost as fast as wal_bytes_total, look for a "+
			"follower that lags.")
	counter(&m.wal.ReferencedBytes, "wal_referenced_bytes_total",
		"Bytes saved in the write-ahead log by referring to values in Raft entries instead of logging them again.")
	m.wal.SyncSeconds = f.Histogram("shardd_engine_wal_sync_seconds", "Time of each sync of the write-ahead log.", walSyncBuckets())
	m.wal.CommitSeconds = f.Histogram("shardd_engine_commit_sync_seconds",
		"Time from adding a batch to the write-ahead log until the batch is durable.", prometheus.ExponentialBuckets(50e-6, 2, 18)) // 50 us to 6.5 s
}

// walSyncBuckets are those of Pebble's log, in seconds.
func walSyncBuckets() (seconds []float64) {
	for _, ns := range pebble.FsyncLatencyBuckets {
		seconds = append(seconds, ns/float64(time.Second))
	}
	return seconds
}

// gauge is one figure read from Pebble's metrics at scrape time.
type gauge struct {
	desc *prometheus.Desc
	kind prometheus.ValueType
	read func(*pebble.Metrics) float64
}

// collector reads Pebble's metrics, which takes Pebble's lock, once per scrape.
type collector struct {
	e      *Engine
	gauges []gauge
	level  *prometheus.Desc
	cache  *prometheus.Desc
	drops  *prometheus.Desc
	age    *prometheus.Desc
	staged *prometheus.Desc
	free   *prometheus.Desc
	space  *prometheus.Desc
	low    *prometheus.Desc
	margin *prometheus.Desc
	keys   *prometheus.Desc
	left   *prometheus.Desc
}

func desc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("shardd_engine_"+name, help, labels, nil)
}

func newCollector(e *Engine) *collector {
	const G, C = prometheus.GaugeValue, prometheus.CounterValue
	g := func(name, help string, kind prometheus.ValueType, read func(*pebble.Metrics) float64) gauge {
		return gauge{desc: desc(name, help), kind: kind, read: read}
	}
	type M = pebble.Metrics
	return &collector{
		e:      e,
		level:  desc("level_bytes", "Bytes of tables by level.", "level"),
		cache:  desc("entry_cache_bytes", "Bytes of Raft entries in the entry cache."),
		drops:  desc("events_dropped_total", "Lines of the process log that the engine dropped because the logger did not keep up."),
		age:    desc("sync_age_seconds", "Age of the oldest unfinished sync."),
		staged: desc("staging_bytes", "Bytes of incoming Raft snapshots that are in the staging directory or are still expected."),
		free:   desc("disk_free_bytes", "Bytes free on the store's file system."),
		space:  desc("disk_space_level", "Level of free disk space: 0 enough, 1 low, 2 critical."),
		low:    desc("disk_low_bytes", "Free space below which the node rejects writes that add data: the value of disk-low in effect."),
		margin: desc("disk_margin_bytes", "Free space below which the node is close to disk-low. "+
			"With the default disk-low, it then gets no new replicas."),
		keys: desc("encryption_key_bytes", "Bytes of the store's files by the id of their encryption key. The key none means in clear.", "key"),
		left: desc("encryption_unconverted_bytes", "Bytes of the store's files that are not yet under the first key of store-key-file."),
		gauges: []gauge{
			g("block_cache_bytes", "Bytes in the block cache.", G,
				func(m *M) float64 { return float64(m.BlockCache.Size) }),
			g("block_cache_hits_total", "Blocks of tables that were found in the block cache.",
				C, func(m *M) float64 { return float64(m.BlockCache.Hits) }),
			g("block_cache_misses_total", "Blocks of tables that were read from files.",
				C, func(m *M) float64 { return float64(m.BlockCache.Misses) }),
			g("l0_files", "Tables in L0.", G, func(m *M) float64 { return float64(m.Levels[0].TablesCount) }),
			g("l0_sublevels", "Sublevels of L0. Each sublevel adds to the cost of a read.", G,
				func(m *M) float64 { return float64(m.Levels[0].Sublevels) }),
			g("read_amplification", "Tables that a read may have to look into.", G,
				func(m *M) float64 { return float64(m.ReadAmp()) }),
			g("memtable_bytes", "Bytes of memtables.", G, func(m *M) float64 { return float64(m.MemTable.Size) }),
			g("memtable_limit_bytes", "Size at which the memtable is flushed. It grows with the store, up to memtable-max.", G,
				func(*M) float64 { return float64(e.sizes.memTableBytes.Load()) }),
			g("block_cache_limit_bytes", "Size of the block cache, memtables included. It grows with the store, up to cache-max.", G,
				func(*M) float64 { return float64(e.sizes.cacheBytes.Load()) }),
			g("data_files", "Tables and blob files of the store.", G,
				func(m *M) float64 { return float64(m.Total().TablesCount) + float64(m.BlobFiles.LiveCount) }),
			g("memtables", "Number of memtables, including those that wait to be flushed.",
				G, func(m *M) float64 { return float64(m.MemTable.Count) }),
			g("compaction_debt_bytes", "Estimated bytes that compactions must write to catch up.", G,
				func(m *M) float64 { return float64(m.Compact.EstimatedDebt) }),
			g("compactions_running", "Compactions in progress.", G,
				func(m *M) float64 { return float64(m.Compact.NumInProgress) }),
			g("wal_bytes_total", "Bytes written to the write-ahead log.", C,
				func(*M) float64 { return float64(e.wal.BytesWritten()) }),
			g("flushed_bytes_total", "Bytes that flushes wrote to tables and blob files.", C, func(m *M) (sum float64) {
				for i := range m.Levels {
					sum += float64(m.Levels[i].TableBytesFlushed + m.Levels[i].BlobBytesFlushed)
				}
				return sum
			}),
			g("compacted_bytes_total", "Bytes that compactions wrote to tables and blob files.", C, func(m *M) (sum float64) {
				for i := range m.Levels {
					l := &m.Levels[i] // Pebble 2.1 counts the blob files of a flush as compacted too
					sum += float64(l.TableBytesCompacted + l.BlobBytesCompacted - l.BlobBytesFlushed)
				}
				return sum
			}),
			g("row_cache_bytes", "Bytes of rows in the row cache.", G,
				func(*M) float64 { return float64(e.rows.Bytes()) }),
			g("row_cache_hits_total", "Gets that were served from the row cache.", C, func(*M) float64 {
				hits, _ := e.rows.Counts()
				return float64(hits)
			}),
			g("row_cache_misses_total", "Gets that missed the row cache.", C, func(*M) float64 {
				_, misses := e.rows.Counts()
				return float64(misses)
			}),
			g("wal_files", "Files of the write-ahead log that are in use.", G, func(*M) float64 {
				segments, _ := e.wal.Usage()
				return float64(segments)
			}),
			g("blob_bytes", "Bytes of blob files, which hold large values apart from their keys.", G,
				func(m *M) float64 { return float64(m.BlobFiles.LiveSize) }),
			g("disk_used_bytes", "Bytes of all files of the store.", G,
				func(m *M) float64 { return float64(e.diskUsed(m)) }),
			g("tombstones", "Deleted keys not yet compacted away.", G,
				func(m *M) float64 { return float64(m.Keys.TombstoneCount) }),
			g("open_table_iterators", "Open iterators over tables.", G,
				func(m *M) float64 { return float64(m.TableIters) }),
		},
	}
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, g := range c.gauges {
		ch <- g.desc
	}
	for _, d := range []*prometheus.Desc{c.level, c.cache, c.drops, c.age, c.staged, c.free, c.space, c.low, c.margin, c.keys, c.left} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	ch <- prometheus.MustNewConstMetric(c.cache, prometheus.GaugeValue, float64(c.e.EntryCacheBytes()))
	ch <- prometheus.MustNewConstMetric(c.drops, prometheus.CounterValue, float64(c.e.events.Dropped()))
	ch <- prometheus.MustNewConstMetric(c.age, prometheus.GaugeValue, c.e.SyncAge().Seconds())
	if level, free, low, _ := c.e.Space(); free != math.MaxUint64 {
		ch <- prometheus.MustNewConstMetric(c.free, prometheus.GaugeValue, float64(free))
		ch <- prometheus.MustNewConstMetric(c.space, prometheus.GaugeValue, float64(level))
		ch <- prometheus.MustNewConstMetric(c.low, prometheus.GaugeValue, float64(low))
		ch <- prometheus.MustNewConstMetric(c.margin, prometheus.GaugeValue, float64(freespace.Margin(low)))
	}
	ch <- prometheus.MustNewConstMetric(c.staged, prometheus.GaugeValue, float64(c.e.StagedBytes()))
	m := c.e.pebbleMetrics()
	if m == nil {
		return
	}
	for _, g := range c.gauges {
		ch <- prometheus.MustNewConstMetric(g.desc, g.kind, g.read(m))
	}
	encryption := c.e.encryptionOf(c.e.diskUsed(m))
	for _, u := range encryption.Uses {
		ch <- prometheus.MustNewConstMetric(c.keys, prometheus.GaugeValue, float64(u.Bytes), u.Key)
	}
	ch <- prometheus.MustNewConstMetric(c.left, prometheus.GaugeValue, float64(encryption.Left()))
	for i := range m.Levels {
		ch <- prometheus.MustNewConstMetric(c.level, prometheus.GaugeValue, float64(m.Levels[i].TablesSize),
			strconv.Itoa(i))
	}
}
