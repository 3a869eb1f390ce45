package node

import (
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/placement/plan"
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
	m := &metrics{
		reports: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_node_reports_total", Help: "Status reports that this node sent to the meta leader.",
		}, []string{"outcome"}),
		indexed: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "shardd_node_indexed_descriptors_total", Help: "Shard descriptors that this node wrote to the shard index as meta leader.",
		}),
		orphans: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "shardd_node_orphans", Help: "Local replicas that are faulted or have no leader. The node checks whether they were removed.",
		}),
		orphanAsks: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_node_orphan_questions_total", Help: "Checks of whether a local replica has been removed from its shard.",
		}, []string{"outcome"}),
		verified: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "shardd_node_verify_bytes_total", Help: "Bytes of keys and values read to verify replicas.",
		}),
	}
	m.misdirected = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "shardd_node_misdirected_total",
		Help: "Calls and streams that were meant for another node or cluster than the one at the address.",
	}, []string{"end"})
	reg.MustRegister(m.misdirected)
	reg.MustRegister(m.reports, m.indexed, m.orphans, m.orphanAsks, m.verified)
	return m
}

// newClockMetric lets an alert compare the node's clock with that of Prometheus.
func newClockMetric(c clock.Clock) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "shardd_node_clock_timestamp_seconds",
		Help: "The node's wall clock, in Unix seconds. If it is wrong, certificates and tokens are refused.",
	}, func() float64 { return float64(c.Wall().UnixMilli()) / 1000 })
}

// formerNames has the names that metrics had in the last release, by those of today.
var formerNames = map[string]string{
	"shardd_snapshotter_received_bytes_total":      "shardd_snapshotter_received_bytes",
	"shardd_snapshotter_sent_bytes_total":          "shardd_snapshotter_sent_bytes",
	"shardd_transport_compress_input_bytes_total":  "shardd_transport_compress_input_bytes",
	"shardd_transport_compress_output_bytes_total": "shardd_transport_compress_output_bytes",
	"shardd_transport_received_bytes_total":        "shardd_transport_received_bytes",
	"shardd_transport_sent_bytes_total":            "shardd_transport_sent_bytes",
}

// withFormerNames shows renamed metrics under both names, so that dashboards of the last release go on working. It does so
// when somebody gathers; nothing is counted twice. OpenMetrics, which the HTTP server does not offer, could not have both:
// there the family of a counter has no _total.
type withFormerNames struct{ prometheus.Gatherer }

// Gather implements prometheus.Gatherer.
func (g withFormerNames) Gather() ([]*dto.MetricFamily, error) {
	all, err := g.Gatherer.Gather()
	for _, f := range all {
		if former, ok := formerNames[f.GetName()]; ok {
			help := "Deprecated: use " + f.GetName() + "."
			all = append(all, &dto.MetricFamily{Name: &former, Help: &help, Type: f.Type, Metric: f.Metric})
		}
	}
	slices.SortFunc(all, func(a, b *dto.MetricFamily) int { return strings.Compare(a.GetName(), b.GetName()) })
	return all, err
}

// driverMetrics tell of the placement driver while this node leads the meta shard. They name no shard and no node.
type driverMetrics struct {
	driving  prometheus.Gauge
	running  *prometheus.GaugeVec   // by kind
	started  *prometheus.CounterVec // by kind
	ended    *prometheus.CounterVec // by kind and outcome
	rounds   prometheus.Counter
	seconds  prometheus.Histogram
	problems *prometheus.GaugeVec // by kind
	spread   *prometheus.GaugeVec // by what
	noRoom   prometheus.Gauge
	shards   prometheus.Gauge
	mismatch prometheus.Gauge
}

func newDriverMetrics(reg prometheus.Registerer) *driverMetrics {
	m := &driverMetrics{
		driving: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "shardd_driver_active", Help: "1 while this node drives the placement of the cluster.",
		}),
		running: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "shardd_driver_operators", Help: "Operators of the placement driver that run now.",
		}, []string{"kind"}),
		started: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_driver_operators_started_total", Help: "Operators that this node's driver has started.",
		}, []string{"kind"}),
		ended: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_driver_operators_ended_total", Help: "Operators of the driver that came to their end on this node.",
		}, []string{"kind", "outcome"}),
		rounds: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "shardd_driver_rounds_total", Help: "Rounds of planning.",
		}),
		seconds: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "shardd_driver_round_seconds", Help: "How long a round of planning took.",
			Buckets: prometheus.ExponentialBuckets(0.0001, 4, 9),
		}),
		problems: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "shardd_driver_problem_shards", Help: "Shards that are not as they should be, rule violations included: " +
				"without_quorum, short_of_voters, misplaced, too_many_replicas and others.",
		}, []string{"kind"}),
		spread: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "shardd_driver_spread", Help: "Largest less smallest number per node that may have some, work in flight " +
				"counted as done.",
		}, []string{"of"}),
		noRoom: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "shardd_driver_nodes_without_room", Help: "Nodes whose disk is too full for balance to give them replicas.",
		}),
		shards: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "shardd_driver_shards", Help: "Shards that the driver knows of.",
		}),
		mismatch: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "shardd_driver_digest_mismatches", Help: "Full reports whose digest was not that of what they said.",
		}),
	}
	reg.MustRegister(m.driving, m.running, m.started, m.ended, m.rounds, m.seconds, m.problems, m.spread, m.noRoom, m.shards,
		m.mismatch)
	m.idle()
	return m
}

func opKinds() []plan.OpKind {
	return []plan.OpKind{
		plan.OpMove, plan.OpAdd, plan.OpRemove, plan.OpPromote, plan.OpSplit, plan.OpMerge, plan.OpTransfer,
	}
}

// idle shows that this node does not drive.
func (m *driverMetrics) idle() {
	m.driving.Set(0)
	m.noRoom.Set(0)
	m.problems.Reset()
	for _, k := range opKinds() {
		m.running.WithLabelValues(k.String()).Set(0)
	}
}

// round shows the state after a round; the caller holds the lock of the view.
func (m *driverMetrics) round(v *plan.View, st *driverState, r *plan.Round) {
	m.driving.Set(1)
	m.rounds.Inc()
	m.seconds.Observe(st.took.Seconds())
	kinds := make(map[plan.OpKind]int)
	for _, f := range st.running {
		kinds[f.Kind]++
	}
	for f := range st.starting {
		kinds[f.Kind]++
	}
	for _, k := range opKinds() {
		m.running.WithLabelValues(k.String()).Set(float64(kinds[k]))
	}
	m.problems.Reset()
	for what, n := range v.Needs() {
		m.problems.WithLabelValues(strings.ReplaceAll(what, " ", "_")).Set(float64(n))
	}
	m.spread.WithLabelValues("replicas").Set(float64(r.ReplicaSpread))
	m.spread.WithLabelValues("leaders").Set(float64(r.LeaderSpread))
	m.noRoom.Set(float64(r.NoRoom))
	m.shards.Set(float64(v.Len()))
	m.mismatch.Set(float64(v.Mismatches))
}

func newVersionMetric(gate *clusterversion.Gate) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "shardd_node_cluster_version", Help: "The cluster version as this node knows it. The node writes no newer formats.",
	}, func() float64 { return float64(gate.Active()) })
}
