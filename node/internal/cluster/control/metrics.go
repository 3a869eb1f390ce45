package control

import (
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/placement/plan"
)

// driverMetrics describes the placement driver while this node is the meta leader. No label names a shard or a node.
type driverMetrics struct {
	driving   prometheus.Gauge
	running   *prometheus.GaugeVec   // by kind
	started   *prometheus.CounterVec // by kind
	ended     *prometheus.CounterVec // by kind and outcome
	rounds    prometheus.Counter
	seconds   prometheus.Histogram
	problems  *prometheus.GaugeVec // by kind
	spread    *prometheus.GaugeVec // by what
	noRoom    prometheus.Gauge
	shards    prometheus.Gauge
	mismatch  prometheus.Gauge
	scattered prometheus.Gauge
}

func newDriverMetrics(reg prometheus.Registerer) *driverMetrics {
	f := promutil.With(reg)
	m := &driverMetrics{
		driving: f.Gauge("shardd_driver_active", "1 while this node runs the placement driver, otherwise 0."),
		running: f.GaugeVec("shardd_driver_operators",
			"Operators (moves, splits, merges and leader transfers) that the placement driver is running.", "kind"),
		started: f.CounterVec("shardd_driver_operators_started_total",
			"Operators that the placement driver has started on this node.", "kind"),
		ended: f.CounterVec("shardd_driver_operators_ended_total",
			"Operators of the placement driver that ended on this node.", "kind", "outcome"),
		rounds: f.Counter("shardd_driver_rounds_total", "Planning rounds that the placement driver has run."),
		seconds: f.Histogram("shardd_driver_round_seconds", "Duration of the placement driver's planning rounds.",
			prometheus.ExponentialBuckets(0.0001, 4, 9)),
		problems: f.GaugeVec("shardd_driver_problem_shards",
			"Shards that need a change, by kind of problem: "+
				"without_quorum, short_of_voters, misplaced, too_many_replicas and others.", "kind"),
		spread: f.GaugeVec("shardd_driver_spread",
			"Difference between the highest and the lowest replica count, or leader count, of "+
				"the eligible nodes. The counts assume that all running moves and leader transfers have finished.", "of"),
		noRoom:    f.Gauge("shardd_driver_nodes_without_room", "Nodes whose disk is too full to receive replicas for balancing."),
		shards:    f.Gauge("shardd_driver_shards", "Shards that the placement driver knows from the reports of the nodes."),
		mismatch:  f.Gauge("shardd_driver_digest_mismatches", "Full node reports whose digest did not match their content."),
		scattered: f.Gauge("shardd_driver_scattered_shards", "Shards whose replicas are not all on one copyset."),
	}
	m.idle()
	return m
}

var opKinds = []plan.OpKind{plan.OpMove, plan.OpAdd, plan.OpRemove, plan.OpPromote, plan.OpSplit, plan.OpMerge, plan.OpTransfer}

// idle resets the gauges when the driver stops running on this node.
func (m *driverMetrics) idle() {
	m.driving.Set(0)
	m.noRoom.Set(0)
	m.scattered.Set(0)
	m.shards.Set(0)
	m.mismatch.Set(0)
	m.problems.Reset()
	m.spread.Reset()
	for _, k := range opKinds {
		m.running.WithLabelValues(k.String()).Set(0)
	}
}

// round updates the metrics after a round. The caller holds the lock of the DriverView.
func (m *driverMetrics) round(v *plan.ClusterView, st *driverState, r *plan.Round) {
	m.driving.Set(1)
	m.rounds.Inc()
	m.seconds.Observe(st.took.Seconds())
	kinds := make(map[plan.OpKind]int)
	for _, f := range st.runningOperators() {
		kinds[f.Kind]++
	}
	for _, k := range opKinds {
		m.running.WithLabelValues(k.String()).Set(float64(kinds[k]))
	}
	m.problems.Reset()
	for what, n := range v.Needs() {
		m.problems.WithLabelValues(strings.ReplaceAll(what, " ", "_")).Set(float64(n))
	}
	m.spread.WithLabelValues("replicas").Set(float64(r.ReplicaSpread))
	m.spread.WithLabelValues("leaders").Set(float64(r.LeaderSpread))
	m.noRoom.Set(float64(r.NoRoom))
	_, scattered := v.CopysetCounts()
	m.scattered.Set(float64(scattered))
	m.shards.Set(float64(v.Len()))
	m.mismatch.Set(float64(v.Mismatches))
}
