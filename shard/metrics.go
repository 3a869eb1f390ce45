package shard

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// metrics are the store's; none has a label that grows with the data.
type metrics struct {
	passes       prometheus.Counter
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
	counter := func(name, help string) prometheus.Counter {
		return prometheus.NewCounter(prometheus.CounterOpts{Name: "shardd_shard_" + name, Help: help})
	}
	vec := func(name, help, label string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: "shardd_shard_" + name, Help: help}, []string{label})
	}
	hist := func(name, help string, buckets []float64) prometheus.Histogram {
		return prometheus.NewHistogram(prometheus.HistogramOpts{Name: "shardd_shard_" + name, Help: help, Buckets: buckets})
	}
	counts := prometheus.ExponentialBuckets(1, 2, 13)          // 1 .. 4096
	seconds := prometheus.ExponentialBuckets(0.00025, 2.5, 12) // 250 us .. 6 s
	m := &metrics{
		passes:       counter("passes_total", "Passes of the workers over their groups."),
		passGroups:   hist("pass_groups", "Groups visited per pass.", counts),
		commits:      counter("commits_total", "Synced commits of the raft logs."),
		commitGroups: hist("commit_groups", "Groups per synced commit.", counts),
		commitWrites: hist("commit_writes", "Client writes proposed here per synced commit.",
			append([]float64{0}, counts...)),
		commitBytes: counter("commit_bytes_total", "Bytes of synced commits."),
		syncSeconds: hist("sync_seconds", "From the start of a synced commit's pass to the hand-back.", seconds),

		overlapped: counter("overlapped_readies_total",
			"Readies of raft that were taken without waiting for a sync under way. It rises with writes, unless overlap-syncs is off."),
		exclusive: counter("exclusive_readies_total",
			"Readies that stopped their group until its syncs were done: elections, changes of members, writes of an only voter. "+
				"If it rises with all writes, see whether overlap-syncs is off."),

		proposals: counter("proposals_total", "Log entries proposed; each holds one or more client writes."),
		commitSeconds: hist("propose_commit_seconds",
			"From the proposal of an entry to its commit by a quorum.", seconds),
		applied:      counter("applied_entries_total", "Log entries applied."),
		applyEntries: hist("apply_batch_entries", "Log entries per apply batch.", counts),
		applyGroups:  hist("apply_batch_groups", "Groups per apply batch.", counts),

		readIndexes: counter("read_indexes_total", "Read indexes asked for; each serves all reads that waited."),
		readyReads:  counter("ready_reads_total", "Reads that were allowed to run, by a read index or a lease."),
		leaseReads:  counter("lease_index_reads_total", "Reads whose index was known at once, by a lease."),

		ignoredVotes: vec("votes_ignored_total",
			"Requests for votes, and orders to campaign, dropped before raft: a promise forbids them.", "reason"),
		elections: counter("run_outs_total", "Election clocks run out because the leader's store, or the leadership, was gone."),
		yields: counter("yielded_leaderships_total",
			"Leaderships given away because the disk took no syncs."),
		stepDowns: counter("abdications_total",
			"Leaderships given up after a transfer that came to nothing, since there is no lease in that term any more."),

		followerReads: vec("follower_reads_total",
			"Reads served without leading the shard: proved fresh enough, or after the leader was asked.", "how"),
		indexAsks: vec("index_questions_total", "Questions to leaders for a read index, by answer.", "answer"),

		busy:    vec("busy_total", "Requests refused because of a limit on memory, or on the size of the shard.", "limit"),
		refusal: vec("refused_total", "Requests refused at intake, by answer.", "code"),
		drops:   vec("messages_dropped_total", "Raft messages dropped, by reason.", "reason"),
		faults:  counter("faults_total", "Replicas that stopped because of an error."),

		keptAside: counter("kept_aside_total", "Replicas that stopped since their shard lacks writes that they have."),
		forgotten: counter("forgotten_total", "Leaderships given up since a follower lacked entries that it had acknowledged."),

		truncations:      counter("log_truncations_total", "Truncations of raft logs."),
		truncatedEntries: counter("log_truncated_entries_total", "Log entries truncated."),
		truncatedBytes:   counter("log_truncated_bytes_total", "Bytes of log entries truncated."),
		abandoned: counter("catch_ups_abandoned_total", "Times that a leader stopped keeping its log for a follower that had "+
			"been sent a snapshot. If it keeps rising, the follower does not catch up: the leader's log names the cause."),

		created:   counter("replicas_created_total", "Replicas created, by a message or with a new shard."),
		removed:   counter("replicas_removed_total", "Replicas removed."),
		installed: counter("snapshots_installed_total", "Snapshots that became the state of a replica."),
		ignored:   counter("snapshots_ignored_total", "Snapshots received whole that raft had no use for any more."),
		snapshots: counter("snapshots_wanted_total", "Snapshots that leaders here have asked for."),
		snapshotFailures: counter("snapshots_failed_total",
			"Snapshots wanted here that the receiver declined or did not get."),
		installSeconds: hist("snapshot_install_seconds",
			"From a staged snapshot to its replica: parking, ingest and publishing.", seconds),
		declines: vec("snapshots_declined_total", "Snapshots that this store did not take, by reason.", "reason"),

		freezes: vec("freezes_total", "Replicas frozen for a merge, and thawed again.", "step"),
		merges:  vec("merges_total", "Merges that the logs of replicas here have decided, by decision.", "decision"),

		measures: counter("size_measurements_total", "Looks at how large a shard is."),

		leaders: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "shardd_shard_leaders", Help: "Shards led by this store.",
		}),
	}
	if reg == nil {
		return m
	}
	gauge := func(name, help string, f func() float64) {
		reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "shardd_shard_" + name, Help: help}, f))
	}
	reg.MustRegister(m.passes, m.passGroups, m.commits, m.commitGroups, m.commitWrites, m.commitBytes, m.syncSeconds,
		m.proposals, m.commitSeconds, m.applied, m.applyEntries, m.applyGroups, m.readIndexes, m.readyReads,
		m.followerReads, m.indexAsks, m.overlapped, m.exclusive,
		m.busy, m.refusal, m.drops, m.faults, m.keptAside, m.forgotten, m.leaders, m.measures, m.truncations, m.truncatedEntries, m.truncatedBytes,
		m.abandoned,
		m.created, m.removed, m.installed, m.ignored, m.snapshots, m.snapshotFailures, m.installSeconds, m.declines,
		m.freezes, m.merges, m.leaseReads, m.ignoredVotes, m.elections, m.stepDowns, m.yields)
	reg.MustRegister(newSizeMetrics(s))
	gauge("log_bytes", "Bytes of all raft logs.", func() float64 { return float64(s.totalLogBytes()) })
	gauge("replicas", "Replicas on this store.", func() float64 {
		s.replicas.RLock()
		defer s.replicas.RUnlock()
		return float64(len(s.replicas.byShard))
	})
	gauge("frozen_seconds", "For how long the shard that is frozen longest of those led here has been so; 0: none is.",
		func() float64 { return s.merges.longestFreeze().Seconds() })
	gauge("asleep", "Replicas that sleep: they are not ticked.", func() float64 { return float64(s.quiescedReplicas.Load()) })
	gauge("leaders_without_lease", "Shards led by this store without a lease: their reads cost a round of messages.",
		func() float64 { return float64(s.leaseless()) })
	reg.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "shardd_shard_lease_reads_total", Help: "Reads answered at once, by a lease.",
	}, func() float64 { return float64(s.leaseReads.Load()) }))
	gauge("inbox_bytes", "Received messages that wait.", func() float64 { return float64(s.used.inbox.Load()) })
	gauge("queue_bytes", "Writes that are not proposed yet.", func() float64 { return float64(s.used.queue.Load()) })
	gauge("uncommitted_bytes", "Entries proposed and not committed.",
		func() float64 { return float64(s.used.uncommitted.Load()) })
	gauge("apply_bytes", "Committed entries handed to apply.", func() float64 { return float64(s.used.apply.Load()) })
	gauge("waiting_reads", "Reads that wait.", func() float64 { return float64(s.used.reads.Load()) })
	return m
}

func (m *metrics) dropped(reason string)  { m.drops.WithLabelValues(reason).Inc() }
func (m *metrics) refused(code wire.Code) { m.refusal.WithLabelValues(code.String()).Inc() }

// sizeMetrics looks over the replicas when somebody scrapes: at what is known of them, without a measurement. No label
// names a shard.
type sizeMetrics struct {
	s                    *Store
	sizes, full, sampled *prometheus.Desc
}

func newSizeMetrics(s *Store) *sizeMetrics {
	desc := func(name, help string) *prometheus.Desc {
		return prometheus.NewDesc("shardd_shard_"+name, help, nil, nil)
	}
	return &sizeMetrics{
		s:       s,
		sizes:   desc("size_bytes", "Sizes of the replicas on this store, on disk and in memtables, by the last measurement."),
		full:    desc("full_shards", "Shards led by this store that take no writes that add bytes until they are split."),
		sampled: desc("sampled_shards", "Shards whose requests are sampled, since they are busy."),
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
	limit := m.s.splitLimits().fullBytes()
	for _, r := range m.s.replicas.all() {
		if r.uninitialised() {
			continue
		}
		size := r.size.bytes()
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
		if r.load.sampler.Load() != nil {
			sampled++
		}
	}
	ch <- prometheus.MustNewConstHistogram(m.sizes, count, float64(sum), buckets)
	ch <- prometheus.MustNewConstMetric(m.full, prometheus.GaugeValue, full)
	ch <- prometheus.MustNewConstMetric(m.sampled, prometheus.GaugeValue, sampled)
}
