package control

import (
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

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
	f := promauto.With(reg)
	gauge := func(name, help string) prometheus.Gauge {
		return f.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	gauges := func(name, label, help string) *prometheus.GaugeVec {
		return f.NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, []string{label})
	}
	m := &driverMetrics{
		driving: gauge("shardd_driver_active", "1 while this node runs the placement driver, otherwise 0."),
		running: gauges("shardd_driver_operators", "kind",
			"Operators (moves, splits, merges and leader transfers) that the placement driver is running."),
		started: f.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_driver_operators_started_total", Help: "Operators that the placement driver has started on this node.",
		}, []string{"kind"}),
		ended: f.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_driver_operators_ended_total", Help: "Operators of the placement driver that ended on this node.",
		}, []string{"kind", "outcome"}),
		rounds: f.NewCounter(prometheus.CounterOpts{
			Name: "shardd_driver_rounds_total", Help: "Planning rounds that the placement driver has run.",
		}),
		seconds: f.NewHistogram(prometheus.HistogramOpts{
			Name: "shardd_driver_round_seconds", Help: "Duration of the placement driver's planning rounds.",
			Buckets: prometheus.ExponentialBuckets(0.0001, 4, 9),
		}),
		problems: gauges("shardd_driver_problem_shards", "kind", "Shards that need a change, by kind of problem: "+
			"without_quorum, short_of_voters, misplaced, too_many_replicas and others."),
		spread: gauges("shardd_driver_spread", "of", "Difference between the highest and the lowest replica count, or leader count, of "+
			"the eligible nodes. The counts assume that all running moves and leader transfers have finished."),
		noRoom:    gauge("shardd_driver_nodes_without_room", "Nodes whose disk is too full to receive replicas for balancing."),
		shards:    gauge("shardd_driver_shards", "Shards that the placement driver knows from the reports of the nodes."),
		mismatch:  gauge("shardd_driver_digest_mismatches", "Full node reports whose digest did not match their content."),
		scattered: gauge("shardd_driver_scattered_shards", "Shards whose replicas are not all on one copyset."),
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
	m.problems.Reset()
	for _, k := range opKinds {
		m.running.WithLabelValues(k.String()).Set(0)
	}
}

// round updates the metrics after a round. The caller holds the lock of the View.
func (m *driverMetrics) round(v *plan.View, st *driverState, r *plan.Round) {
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
