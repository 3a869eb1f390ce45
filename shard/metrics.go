package shard

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
)

// metrics are the store's; none has a label that grows with the data.
type metrics struct {
	passes       prometheus.Counter
	readies      prometheus.Counter
	passGroups   prometheus.Histogram
	commits      prometheus.Counter
	commitGroups prometheus.Histogram
	commitWrites prometheus.Histogram
	commitBytes  prometheus.Counter
	syncSeconds  prometheus.Histogram

	overlapped, exclusive prometheus.Counter

	proposals     prometheus.Counter
	commitSeconds prometheus.Histogram
	applied       prometheus.Counter
	deferred      prometheus.Counter
	applyEntries  prometheus.Histogram
	applyGroups   prometheus.Histogram

	readIndexes prometheus.Counter
	readyReads  prometheus.Counter
	leaseReads  prometheus.Counter

	ignoredVotes *prometheus.CounterVec
	elections    prometheus.Counter
	stepDowns    prometheus.Counter
	yields       prometheus.Counter

	followerReads *prometheus.CounterVec
	indexAsks     *prometheus.CounterVec

	busy    *prometheus.CounterVec
	refusal *prometheus.CounterVec
	drops   *prometheus.CounterVec
	faults  prometheus.Counter

	keptAside, forgotten prometheus.Counter

	truncations      prometheus.Counter
	truncatedEntries prometheus.Counter
	truncatedBytes   prometheus.Counter
	abandoned        prometheus.Counter

	measures prometheus.Counter

	leaders prometheus.Gauge

	created, removed, installed, ignored prometheus.Counter
	snapshots, snapshotFailures          prometheus.Counter
	installSeconds                       prometheus.Histogram
	declines                             *prometheus.CounterVec

	freezes, merges *prometheus.CounterVec
}

func newMetrics(s *Store, reg prometheus.Registerer) *metrics {
	f := promutil.With(prometheus.WrapRegistererWithPrefix("shardd_shard_", reg))
	counts := prometheus.ExponentialBuckets(1, 2, 13)          // 1 .. 4096
	seconds := prometheus.ExponentialBuckets(0.00025, 2.5, 12) // 250 us .. 6 s
	m := &metrics{
		passes:       f.Counter("passes_total", "Passes that the Raft workers made over their groups."),
		passGroups:   f.Histogram("pass_groups", "Raft groups visited per worker pass.", counts),
		readies:      f.Counter("readies_total", "Raft Ready batches processed. Each has new entries, commits or messages of one group."),
		commits:      f.Counter("commits_total", "Synced writes of the Raft logs to disk."),
		commitGroups: f.Histogram("commit_groups", "Raft groups per synced write to disk.", counts),
		commitWrites: f.Histogram("commit_writes", "Client writes proposed on this store per synced write to disk.",
			append([]float64{0}, counts...)),
		commitBytes: f.Counter("commit_bytes_total", "Bytes in synced writes of the Raft logs."),
		syncSeconds: f.Histogram("sync_seconds", "Time from the start of a worker pass until its synced write to disk is reported as "+
			"durable.", seconds),

		overlapped: f.Counter("overlapped_readies_total",
			"Raft Ready batches processed without waiting for a sync in flight. It rises with writes, unless overlap-syncs is off."),
		exclusive: f.Counter("exclusive_readies_total",
			"Raft Ready batches that made a Raft group wait until its disk syncs had finished. Elections, membership changes and "+
				"writes in a single-voter group cause such waits. If it rises with every write, check whether overlap-syncs is off."),

		proposals: f.Counter("proposals_total", "Raft log entries proposed. Each entry holds one or more client writes."),
		commitSeconds: f.Histogram("propose_commit_seconds",
			"Time from the proposal of a Raft log entry to its commit by a quorum.", seconds),
		applied:      f.Counter("applied_entries_total", "Raft log entries applied."),
		deferred:     f.Counter("deferred_entries_total", "Raft log entries that a busy follower applied later, together with others."),
		applyEntries: f.Histogram("apply_batch_entries", "Raft log entries per apply batch.", counts),
		applyGroups:  f.Histogram("apply_batch_groups", "Raft groups per apply batch.", counts),

		readIndexes: f.Counter("read_indexes_total", "Read indexes requested from Raft. Each read index serves all reads that were "+
			"waiting."),
		readyReads: f.Counter("ready_reads_total", "Reads that were ready to run after a read index or a lease confirmed that they "+
			"would see current data."),
		leaseReads: f.Counter("lease_index_reads_total",
			"Reads that got their read index immediately because the leader held a lease."),

		ignoredVotes: f.CounterVec("votes_ignored_total",
			"Vote requests and requests to start an election that this store ignored, because it had promised not to vote against the "+
				"current leader.", "reason"),
		elections: f.Counter("run_outs_total", "Election timeouts that were cut short because the leader's store was down or the "+
			"leader had stepped down."),
		yields: f.Counter("yielded_leaderships_total",
			"Leaderships transferred away because syncs to this store's disk had stalled."),
		stepDowns: f.Counter("abdications_total",
			"Times that a leader stepped down after a failed leadership transfer. A leader that has attempted a transfer cannot hold a "+
				"lease again in the same term."),

		followerReads: f.CounterVec("follower_reads_total",
			"Reads served by a follower, either from state known to be fresh enough or after getting a read index from the leader.",
			"how"),
		indexAsks: f.CounterVec("index_questions_total", "Read index requests sent to leaders, by result.", "answer"),

		busy: f.CounterVec("busy_total", "Requests rejected as Busy, by the limit that they met: a memory limit, `shard-size`, "+
			"`admission` (flushes or compactions are behind), `overload` (a shard's backlog is too long), `deadline` (too little time is "+
			"left for a commit) or `low-priority` (no turn in time). Too long a wait for locks also counts.", "limit"),
		refusal: f.CounterVec("refused_total", "Requests rejected on arrival, by response code.", "code"),
		drops:   f.CounterVec("messages_dropped_total", "Raft messages dropped, by reason.", "reason"),
		faults:  f.Counter("faults_total", "Replicas that stopped because of an error."),

		keptAside: f.Counter("kept_aside_total", "Replicas that were stopped because they have writes that the shard's other replicas "+
			"lack. Their data stays on disk."),
		forgotten: f.Counter("forgotten_total", "Times that a leader stepped down because a follower had acknowledged Raft log entries "+
			"and then lost them."),

		truncations:      f.Counter("log_truncations_total", "Truncations of Raft logs."),
		truncatedEntries: f.Counter("log_truncated_entries_total", "Raft log entries removed by truncation."),
		truncatedBytes:   f.Counter("log_truncated_bytes_total", "Bytes of Raft log entries removed by truncation."),
		abandoned: f.Counter("catch_ups_abandoned_total", "Times that a leader gave up keeping the Raft log entries that a follower "+
			"needs to catch up after a Raft snapshot. If it keeps rising, the follower is not catching up; the leader's process log "+
			"names the cause."),

		created:   f.Counter("replicas_created_total", "Replicas created, either for an incoming Raft message or for a new shard."),
		removed:   f.Counter("replicas_removed_total", "Replicas removed."),
		installed: f.Counter("snapshots_installed_total", "Raft snapshots installed on this store."),
		ignored:   f.Counter("snapshots_ignored_total", "Raft snapshots that were received completely but were no longer needed."),
		snapshots: f.Counter("snapshots_wanted_total", "Raft snapshots that leaders on this store needed to send."),
		snapshotFailures: f.Counter("snapshots_failed_total",
			"Raft snapshots from this store that the receiver declined or did not receive."),
		installSeconds: f.Histogram("snapshot_install_seconds",
			"Time to install a staged Raft snapshot: pausing the replica, ingesting the data and publishing the result.", seconds),
		declines: f.CounterVec("snapshots_declined_total", "Raft snapshots that this store declined, by reason.", "reason"),

		freezes: f.CounterVec("freezes_total", "Times that a replica was frozen for a merge, or thawed again.", "step"),
		merges: f.CounterVec("merges_total", "Shard merges that this store's replicas have seen end, by decision: committed or "+
			"aborted.", "decision"),

		measures: f.Counter("size_measurements_total", "Measurements of a shard's size."),

		leaders: f.Gauge("leaders", "Shards led by this store."),
	}
	if reg == nil {
		return m
	}
	count := func(name, help string, n *atomic.Int64) {
		f.GaugeFunc(name, help, func() float64 { return float64(n.Load()) })
	}
	reg.MustRegister(newSizeMetrics(s))
	f.GaugeFunc("log_bytes", "Bytes in all Raft logs on this store.", func() float64 { return float64(s.totalLogBytes()) })
	f.GaugeFunc("replicas", "Replicas on this store.", func() float64 { return float64(s.replicas.count.Load()) })
	f.GaugeFunc("frozen_seconds", "Longest time that any shard led by this store has been frozen for a merge; 0 if no shard is frozen.",
		func() float64 { return s.merges.longestFreeze().Seconds() })
	count("asleep", "Idle replicas that are quiesced and receive no Raft ticks.", &s.quiescedReplicas)
	f.GaugeFunc("leaders_without_lease", "Shards that this store leads without a lease. Each read of such a shard needs a round trip "+
		"to a quorum.", func() float64 { return float64(s.leaseless()) })
	f.CounterFunc("lease_reads_total", "Reads served immediately under a leader lease.",
		func() float64 { return float64(s.leaseReads.Load()) })
	count("inbox_bytes", "Bytes of received Raft messages that are waiting to be processed.", &s.used.inbox)
	count("queue_bytes", "Bytes of writes that are waiting to be proposed.", &s.used.queue)
	count("uncommitted_bytes", "Bytes of Raft log entries that are proposed but not yet committed.", &s.used.uncommitted)
	count("apply_bytes", "Bytes of committed Raft log entries that are waiting to be applied.", &s.used.apply)
	count("waiting_reads", "Reads that are waiting for a read index or for entries to be applied.", &s.used.reads)
	return m
}

func (m *metrics) dropped(reason string)  { m.drops.WithLabelValues(reason).Inc() }
func (m *metrics) refused(code wire.Code) { m.refusal.WithLabelValues(code.String()).Inc() }

// sizeMetrics reports the last known sizes of the replicas on each scrape, without measuring them. No label names a shard.
type sizeMetrics struct {
	s                    *Store
	sizes, full, sampled *prometheus.Desc
}

func newSizeMetrics(s *Store) *sizeMetrics {
	desc := func(name, help string) *prometheus.Desc {
		return prometheus.NewDesc("shardd_shard_"+name, help, nil, nil)
	}
	return &sizeMetrics{
		s:     s,
		sizes: desc("size_bytes", "Sizes of this store's replicas, on disk and in memtables, as last measured."),
		full: desc("full_shards", "Shards led by this store that are too large, and reject writes that add data until they "+
			"are split."),
		sampled: desc("sampled_shards", "Shards that are busy enough to have their requests sampled."),
	}
}

// sizeBuckets are upper bounds in bytes, around the sizes at which shards merge, split and are full.
var sizeBuckets = [...]float64{1 << 20, 4 << 20, 16 << 20, 64 << 20, 128 << 20, 256 << 20, 512 << 20, 1 << 30, 4 << 30, 16 << 30}

// Describe implements prometheus.Collector.
func (m *sizeMetrics) Describe(ch chan<- *prometheus.Desc) {
	ch <- m.sizes
	ch <- m.full
	ch <- m.sampled
}

// Collect implements prometheus.Collector.
func (m *sizeMetrics) Collect(ch chan<- prometheus.Metric) {
	buckets := make(map[float64]uint64, len(sizeBuckets))
	for _, b := range sizeBuckets {
		buckets[b] = 0
	}
	var count, sum uint64
	var full, sampled float64
	limit := m.s.sizeLimit().Full()
	for _, r := range m.s.replicas.unordered() {
		if r.uninitialised() {
			continue
		}
		size := r.size.Bytes()
		count++
		sum += size
		for _, b := range sizeBuckets {
			if float64(size) <= b {
				buckets[b]++
			}
		}
		if limit > 0 && size >= limit && r.shard != base.MetaShard && r.lead.Load().leads {
			full++
		}
		if r.load.Sampler() != nil {
			sampled++
		}
	}
	ch <- prometheus.MustNewConstHistogram(m.sizes, count, float64(sum), buckets)
	ch <- prometheus.MustNewConstMetric(m.full, prometheus.GaugeValue, full)
	ch <- prometheus.MustNewConstMetric(m.sampled, prometheus.GaugeValue, sampled)
}
