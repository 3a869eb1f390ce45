package etcdapi

import (
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/node/internal/traffic"
)

const (
	// maxKeyspaceLabels bounds the keyspaces that have a series of their own. Later ones share otherKeyspaces.
	maxKeyspaceLabels = 1000
	otherKeyspaces    = "_other"
)

type metrics struct {
	requests  *prometheus.CounterVec
	durations *prometheus.HistogramVec
	keyspaces *prometheus.CounterVec
	streams   prometheus.Gauge
	waiters   prometheus.Gauge

	mu         sync.Mutex
	byKeyspace map[string]*callSeries // the keyspaces that have series of their own
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promauto.With(reg)
	return &metrics{
		requests: f.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_etcd_requests_total", Help: "Calls and streams of etcd's API that have ended, by RPC and gRPC status code.",
		}, []string{"method", "code"}),
		durations: f.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "shardd_etcd_request_duration_seconds",
			Help:    "Time from a decoded request to its response. Streams, Lock and Campaign are not included.",
			Buckets: prometheus.ExponentialBuckets(0.000125, 2, 17),
		}, []string{"method"}),
		keyspaces: f.NewCounterVec(prometheus.CounterOpts{
			Name: "shardd_etcd_keyspace_requests_total",
			Help: "Authorized calls and streams, by keyspace. After the first 1000 keyspaces, the label is `_other`.",
		}, []string{"keyspace"}),
		streams:    f.NewGauge(prometheus.GaugeOpts{Name: "shardd_etcd_streams", Help: "Open streams, such as those of watches and leases."}),
		waiters:    f.NewGauge(prometheus.GaugeOpts{Name: "shardd_etcd_lock_waiters", Help: "Calls of Lock and Campaign that have not returned yet."}),
		byKeyspace: map[string]*callSeries{},
	}
}

// ofKeyspace returns the counter of a keyspace's requests, and its series for /metrics. Those are nil if there are too many keyspaces.
func (m *metrics) ofKeyspace(name string) (prometheus.Counter, *callSeries) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.byKeyspace[name] == nil {
		if len(m.byKeyspace) >= maxKeyspaceLabels {
			return m.keyspaces.WithLabelValues(otherKeyspaces), nil
		}
		m.byKeyspace[name] = newCallSeries()
	}
	return m.keyspaces.WithLabelValues(name), m.byKeyspace[name]
}

// methodMetrics is the series of one RPC. They appear with its first call.
type methodMetrics struct {
	all       *metrics
	name      string
	succeeded func() prometheus.Counter
	duration  func() prometheus.Observer
}

func (m *metrics) of(method string) *methodMetrics {
	return &methodMetrics{
		all: m, name: method,
		succeeded: sync.OnceValue(func() prometheus.Counter { return m.requests.WithLabelValues(method, codes.OK.String()) }),
		duration:  sync.OnceValue(func() prometheus.Observer { return m.durations.WithLabelValues(method) }),
	}
}

func (m *methodMetrics) count(err error) {
	if err == nil {
		m.succeeded().Inc()
		return
	}
	m.all.requests.WithLabelValues(m.name, toStatus(err).Code().String()).Inc()
}

func (m *methodMetrics) observe(took time.Duration) { m.duration().Observe(took.Seconds()) }

// toStatus converts the error of a handler as the gRPC server does.
func toStatus(err error) *status.Status {
	if s, ok := status.FromError(err); ok {
		return s
	}
	return status.FromContextError(err)
}

// trafficKind returns whether a request reads or writes keys, and false if it does neither.
func trafficKind(req any) (traffic.Kind, bool) {
	switch r := req.(type) {
	case *etcdpb.RangeRequest:
		return traffic.Read, true
	case *etcdpb.PutRequest, *etcdpb.DeleteRangeRequest:
		return traffic.Write, true
	case *etcdpb.TxnRequest:
		if keyspace.Writes(r) {
			return traffic.Write, true
		}
		return traffic.Read, true
	}
	return 0, false
}
