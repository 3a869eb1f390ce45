package node

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/promutil"
)

// metrics has the metrics of the node itself. Engine, shard, transport and router register their own.
type metrics struct {
	reports *prometheus.CounterVec // by outcome

	indexed    prometheus.Counter
	orphans    prometheus.Gauge
	orphanAsks *prometheus.CounterVec // by outcome
	verified   prometheus.Counter

	misdirected *prometheus.CounterVec // by the end that noticed
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.With(reg)
	return &metrics{
		reports: f.CounterVec("shardd_node_reports_total", "Status reports that this node sent to the meta leader.", "outcome"),
		indexed: f.Counter("shardd_node_indexed_descriptors_total",
			"Shard descriptors that this node wrote to the shard index as meta leader."),
		orphans: f.Gauge("shardd_node_orphans",
			"Local replicas that are faulted or have no leader. The node checks whether they were removed."),
		orphanAsks: f.CounterVec("shardd_node_orphan_questions_total",
			"Checks of whether a local replica has been removed from its shard.", "outcome"),
		verified: f.Counter("shardd_node_verify_bytes_total", "Bytes of keys and values read to verify replicas."),
		misdirected: f.CounterVec("shardd_node_misdirected_total",
			"RPCs that reached a different node or cluster than the caller intended. The label says which end noticed: caller or "+
				"server.", "end"),
	}
}

// addNodeGauges adds the node's cluster version, and its clock, which an alert compares with that of Prometheus.
func addNodeGauges(reg prometheus.Registerer, gate *clusterversion.Gate, c clock.Clock) {
	f := promutil.With(reg)
	f.GaugeFunc("shardd_node_cluster_version", "The cluster version as this node knows it. The node writes no newer formats.",
		func() float64 { return float64(gate.Active()) })
	f.GaugeFunc("shardd_node_clock_timestamp_seconds",
		"The node's wall clock, in Unix seconds. A wrong clock makes the node reject valid certificates and tokens.",
		func() float64 { return float64(c.Wall().UnixMilli()) / 1000 })
}

// exportedWhile returns a factory of metrics that have no series unless a condition holds at the time of the scrape.
func exportedWhile(reg prometheus.Registerer, holds func() bool) promutil.Factory {
	return func(c prometheus.Collector) prometheus.Collector {
		reg.MustRegister(conditional{c, holds})
		return c
	}
}

type conditional struct {
	prometheus.Collector
	holds func() bool
}

// Collect implements prometheus.Collector.
func (c conditional) Collect(ch chan<- prometheus.Metric) {
	if c.holds() {
		c.Collector.Collect(ch)
	}
}
