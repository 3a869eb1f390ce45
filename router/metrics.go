package router

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/promutil"
)

type metrics struct {
	lookups   prometheus.Counter
	ambiguous prometheus.Counter
	retries   *prometheus.CounterVec
	near      *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.Shared(reg)
	return &metrics{
		lookups: f.Counter("shardd_router_lookups_total", "Requests sent to find out which shard holds a key and where its replicas "+
			"are."),
		ambiguous: f.Counter("shardd_router_ambiguous_total", "Writes that ended with an unknown outcome."),
		retries: f.CounterVec("shardd_router_retries_total",
			"Failed attempts, after which the request was retried or given up.", "reason"),
		near: f.CounterVec("shardd_router_replica_reads_total",
			"Reads that did not require the leader, by the replica that served them: leader or follower.", "by"),
	}
}

// servedBy counts a read that any replica may serve.
func (m *metrics) servedBy(req *request) {
	by := "follower"
	if uint64(req.store) == req.entry.leader.Load() {
		by = "leader"
	}
	m.near.WithLabelValues(by).Inc()
}
