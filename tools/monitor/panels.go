package main

import "strings"

// row is a row of panels. One of stats shows single figures.
type row struct {
	title  string
	stats  bool
	panels []panel
}

// panel is a graph, or a single figure that is red from bad on, or below -bad if that is negative.
type panel struct {
	title, unit string
	bad         float64
	help        string // shown where the mouse is
	queries     []query
}

// query is an expression in which {@} stands for the chosen cluster and nodes, as @ does inside of braces, and [~] for an
// interval that fits the zoom.
type query struct{ expr, legend string }

func (q query) full() string {
	return strings.NewReplacer("@", `job="$cluster",instance=~"$node"`, "[~]", "[$__rate_interval]").Replace(q.expr)
}

// one is a panel's only query.
func one(expr, legend string) []query { return []query{{expr, legend}} }

// quantile returns the expression of a quantile over the chosen nodes.
func quantile(q, metric, matchers, by string) string {
	if matchers != "" {
		matchers = "," + matchers
	}
	if by != "" {
		by = "," + by
	}
	return "histogram_quantile(" + q + ", sum by (le" + by + ") (rate(" + metric + "_bucket{@" + matchers + "}[~])))"
}

const latency = "shardd_node_latency_seconds"

var rows = []row{
	{"Health", true, []panel{
		{"Nodes down", "short", 1, "Nodes that do not answer Prometheus.", one(`count(up{job="$cluster"} == 0) or vector(0)`, "")},
		{"Without quorum", "short", 1, "Shards that accept no writes because a majority of their replicas are down.",
			one(`max(shardd_driver_problem_shards{job="$cluster",kind="without_quorum"}`+
				` or shardd_node_failed_check{job="$cluster",check="quorums"}) or vector(0)`, "")},
		{"Under-replicated", "short", 1, "Shards with fewer replicas than their rules ask for.",
			one(`max(shardd_driver_problem_shards{job="$cluster",kind="short_of_voters"}) or vector(0)`, "")},
		{"Failed checks", "short", 1, "Run shardctl health for details.", one(`sum(shardd_node_failed_check{job="$cluster"})`, "")},
		{"Fullest disk", "bytes", -1, "Least free space of any node above the margin that it needs to get new replicas.",
			one(`min(shardd_engine_disk_free_bytes{@} - shardd_engine_disk_margin_bytes{@})`, "")},
		{"Operations", "ops", 0, "Reads and writes a second.", one(`sum(rate(shardd_node_operations_total{@}[~]))`, "")},
		{"Writes, p99", "s", 0, "Time from receiving a request to sending its response.",
			one(quantile("0.99", latency, `operation="write",stage="total"`, ""), "")},
		{"Reads, p99", "s", 0, "Time from receiving a request to sending its response.",
			one(quantile("0.99", latency, `operation="read",stage="total"`, ""), "")},
	}},
	{"Latency", false, []panel{
		{"Writes", "s", 0, "Time from receiving a request to sending its response.", []query{
			{quantile("0.5", latency, `operation="write",stage="total"`, ""), "p50"},
			{quantile("0.99", latency, `operation="write",stage="total"`, ""), "p99"},
			{quantile("0.999", latency, `operation="write",stage="total"`, ""), "p99.9"}}},
		{"Reads", "s", 0, "Time from receiving a request to sending its response.", []query{
			{quantile("0.5", latency, `operation="read",stage="total"`, ""), "p50"},
			{quantile("0.99", latency, `operation="read",stage="total"`, ""), "p99"},
			{quantile("0.999", latency, `operation="read",stage="total"`, ""), "p99.9"}}},
		{"Stages of writes, p99", "s", 0, "Time per stage. The commit stage includes replicate and sync.",
			one(quantile("0.99", latency, `operation="write",stage!="total"`, "stage"), "{{stage}}")},
	}},
	{"Throughput", false, []panel{
		{"Operations per node", "ops", 0, "", one(`sum by (instance) (rate(shardd_node_operations_total{@}[~]))`, "{{instance}}")},
		{"Refused", "ops", 0, "Operations rejected by backpressure, or for another reason before they reached a shard.", []query{
			{`sum by (limit) (rate(shardd_shard_busy_total{@}[~]))`, "busy: {{limit}}"},
			{`sum by (reason) (rate(shardd_node_refused_operations_total{@}[~]))`, "{{reason}}"}}},
		{"Client connections", "short", 0, "", one(`shardd_node_connections{@,from="clients"}`, "{{instance}}")},
	}},
	{"Transactions", false, []panel{
		{"Cross-shard batches", "ops", 0, "Batches by result. Failed conditions include transaction conflicts.",
			one(`sum by (code) (rate(shardd_txn_batches_total{@}[~]))`, "{{code}}")},
		{"Two-phase commit attempts", "ops", 0, "Many locked attempts mean that batches compete for the same keys.",
			one(`sum by (outcome) (rate(shardd_txn_tries_total{@}[~]))`, "{{outcome}}")},
		{"Recoveries", "short", 0, "Batches abandoned by their coordinator. Failed recoveries mean that a shard has no quorum.",
			one(`sum by (outcome) (increase(shardd_txn_recoveries_total{@}[~]))`, "{{outcome}}")},
		{"Oldest lock", "s", 0, "If this exceeds a few seconds, see shardctl locks.",
			one(`shardd_txn_oldest_lock_seconds{@}`, "{{instance}}")},
		{"Lock duration", "s", 0, "Time from taking a batch's first lock to releasing its last lock.", []query{
			{quantile("0.5", "shardd_txn_lock_seconds", "", ""), "p50"},
			{quantile("0.99", "shardd_txn_lock_seconds", "", ""), "p99"}}},
		{"Waits for locks, p99", "s", 0, "Counts only the requests that had to wait for a lock.",
			one(quantile("0.99", "shardd_shard_lock_wait_seconds", "", "operation"), "{{operation}}")},
	}},
	{"Shards", false, []panel{
		{"Leaders per node", "short", 0, "The counts should be about equal, unless placement rules say otherwise.",
			one(`shardd_shard_leaders{@}`, "{{instance}}")},
		{"Replicas per node", "short", 0, "", one(`shardd_shard_replicas{@}`, "{{instance}}")},
		{"Problems", "short", 0, "Shards that need action by the placement driver.",
			one(`max by (kind) (shardd_driver_problem_shards{job="$cluster"})`, "{{kind}}")},
	}},
	{"Keyspaces", false, []panel{
		{"Backlog", "bytes", 0, "Committed writes that are not yet copied to the shards of a split keyspace.",
			one(`max by (keyspace) (shardd_keyspace_backlog_bytes{@})`, "{{keyspace}}")},
		{"Wait of the backlog", "s", 0, "If this keeps growing, a shard of the keyspace takes no writes.",
			one(`max by (keyspace) (shardd_keyspace_backlog_wait_seconds{@})`, "{{keyspace}}")},
	}},
	{"Disk", false, []panel{
		{"Free space", "bytes", 0, "", one(`shardd_engine_disk_free_bytes{@}`, "{{instance}}")},
		{"Synced writes, p99", "s", 0, "Disk sync time. Every write waits for a sync on a majority of replicas.",
			one(quantile("0.99", "shardd_engine_commit_sync_seconds", "", "instance"), "{{instance}}")},
		{"Written", "Bps", 0, "Bytes written by the write-ahead log, flushes and compactions.",
			one(`rate(shardd_engine_wal_bytes_total{@}[~]) + rate(shardd_engine_flushed_bytes_total{@}[~])`+
				` + rate(shardd_engine_compacted_bytes_total{@}[~])`, "{{instance}}")},
		{"Stalled writes", "percentunit", 0, "Fraction of time in which writes waited for compactions.",
			one(`rate(shardd_engine_write_stall_seconds_total{@}[~])`, "{{instance}}")},
		{"Compaction debt", "bytes", 0, "If this keeps growing, the write load is too high for the disk.",
			one(`shardd_engine_compaction_debt_bytes{@}`, "{{instance}}")},
		{"Read amplification", "short", 0, "", one(`shardd_engine_read_amplification{@}`, "{{instance}}")},
	}},
	{"Raft", false, []panel{
		{"Commit by a quorum, p99", "s", 0, "From the proposal of an entry to its commit.",
			one(quantile("0.99", "shardd_shard_propose_commit_seconds", "", "instance"), "{{instance}}")},
		{"Elections and lost support", "short", 0, "Elections that shards started, and times that a node " +
			"lost the lease support of another node.", []query{
			{`sum by (instance) (increase(shardd_shard_run_outs_total{@}[~]))`, "{{instance}} elections"},
			{`sum by (instance) (increase(shardd_liveness_lapses_total{@,reason!="unneeded"}[~]))`, "{{instance}} lapses"}}},
		{"Sent to other nodes", "Bps", 0, "Raft snapshots are not included.",
			one(`sum by (instance) (rate(shardd_transport_sent_bytes_total{@}[~]))`, "{{instance}}")},
	}},
	{"Raft snapshots and jobs", false, []panel{
		{"Raft snapshots sent", "Bps", 0, "", one(`rate(shardd_snapshotter_sent_bytes_total{@}[~])`, "{{instance}}")},
		{"Raft snapshots ended", "short", 0, "", one(`sum by (side, result) (increase(shardd_snapshotter_ended_total{@}[~]))`,
			"{{side}}: {{result}}")},
		{"Placement driver jobs", "short", 0, "Splits, merges, moves and repairs in progress.",
			one(`sum by (kind) (shardd_driver_operators{job="$cluster"})`, "{{kind}}")},
	}},
	{"Memory and process", false, []panel{
		{"Memory", "bytes", 0, "", one(`process_resident_memory_bytes{@}`, "{{instance}}")},
		{"CPU time", "percentunit", 0, "100% is one core.", one(`rate(process_cpu_seconds_total{@}[~])`, "{{instance}}")},
		{"Row cache hit rate", "percentunit", 0, "",
			one(`rate(shardd_engine_row_cache_hits_total{@}[~])`+
				` / (rate(shardd_engine_row_cache_hits_total{@}[~]) + rate(shardd_engine_row_cache_misses_total{@}[~]))`, "{{instance}}")},
	}},
}
