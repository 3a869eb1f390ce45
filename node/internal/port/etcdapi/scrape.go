package etcdapi

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace"
)

// The page /metrics describes one keyspace under etcd's names, so that the alerts that were written for etcd keep working. It has
// only series for which the keyspace has a true value. A caller reaches a keyspace's page as it reaches its Status.

// callSeries counts the calls to one keyspace at this port. A nil value counts nothing.
type callSeries struct {
	handled      *prometheus.CounterVec
	durations    *prometheus.HistogramVec
	failedWrites prometheus.Counter
	byMethod     sync.Map // *methodSeries by *method; a look-up by labels would cost more for each call
}

type methodSeries struct {
	succeeded prometheus.Counter
	duration  prometheus.Observer // nil for a stream
}

func newCallSeries() *callSeries {
	return &callSeries{
		handled: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "grpc_server_handled_total", Help: "Calls and streams of the keyspace that have ended at this node.",
		}, []string{"grpc_type", "grpc_service", "grpc_method", "grpc_code"}),
		durations: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "grpc_server_handling_seconds", Help: "Time from a decoded unary request to its response.",
		}, []string{"grpc_type", "grpc_service", "grpc_method"}),
		failedWrites: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "etcd_server_proposals_failed_total",
			Help: "Writes at this node that found no leader, timed out, or were canceled before their result.",
		}),
	}
}

// labelsOf returns the values of the labels grpc_type, grpc_service and grpc_method for an RPC.
func labelsOf(service, name string, clientStreams, serverStreams bool) [3]string {
	kind := "unary"
	if clientStreams { // no RPC of the port streams only its requests
		kind = "bidi_stream"
	} else if serverStreams {
		kind = "server_stream"
	}
	return [3]string{kind, service, name}
}

func (s *callSeries) of(m *method) *methodSeries {
	if known, ok := s.byMethod.Load(m); ok {
		return known.(*methodSeries)
	}
	series := &methodSeries{succeeded: s.counter(m, codes.OK)}
	if m.stream == nil {
		series.duration = s.durations.WithLabelValues(m.labels[:]...)
	}
	s.byMethod.Store(m, series)
	return series
}

func (s *callSeries) counter(m *method, code codes.Code) prometheus.Counter {
	return s.handled.WithLabelValues(m.labels[0], m.labels[1], m.labels[2], code.String())
}

// count counts a call that has ended. req is nil for a stream.
func (s *callSeries) count(m *method, req proto.Message, took time.Duration, err error) {
	if s == nil {
		return
	}
	series := s.of(m)
	if series.duration != nil {
		series.duration.Observe(took.Seconds())
	}
	if err == nil {
		series.succeeded.Inc()
		return
	}
	code := toStatus(err).Code()
	s.counter(m, code).Inc()
	if isProposal(req) && (code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Canceled) {
		s.failedWrites.Inc()
	}
}

// isProposal reports whether a request changes the keys, the history or the set of leases.
func isProposal(req proto.Message) bool {
	switch r := req.(type) {
	case *etcdpb.PutRequest, *etcdpb.DeleteRangeRequest, *etcdpb.CompactionRequest, *etcdpb.LeaseGrantRequest, *etcdpb.LeaseRevokeRequest:
		return true
	case *etcdpb.TxnRequest:
		return keyspace.Writes(r)
	}
	return false
}

// serveMetrics serves /metrics.
func (s *Server) serveMetrics(w http.ResponseWriter, r *http.Request) {
	ctx := metadata.NewIncomingContext(r.Context(),
		metadata.Pairs(":authority", r.Host, etcdpb.AuthorizationKey, r.Header.Get("Authorization")))
	families, err := s.gather(ctx)
	if err != nil {
		writeError(w, r, toStatus(err).Err())
		return
	}
	gathered := prometheus.GathererFunc(func() ([]*dto.MetricFamily, error) { return families, nil })
	promhttp.HandlerFor(gathered, promhttp.HandlerOpts{DisableCompression: true}).ServeHTTP(w, r)
}

// gather returns the series of the caller's keyspace.
func (s *Server) gather(ctx context.Context) ([]*dto.MetricFamily, error) {
	c, err := s.enter(ctx, &method{call: "etcd metrics"}, &etcdpb.StatusRequest{})
	if err != nil {
		return nil, err
	}
	defer c.done()
	if !c.credentials.GetNeedsUser() { // etcd's page needs no user
		c.credentials = nil
	}
	known, err := c.permittedStatus(&etcdpb.StatusRequest{})
	if err != nil {
		return nil, err
	}
	page := prometheus.NewRegistry()
	registerStatus(page, &known)
	if c.series != nil {
		page.MustRegister(c.series.handled, c.series.durations, c.series.failedWrites)
	}
	families, err := page.Gather()
	if syncs := s.syncs.get(s.cfg.Gatherer); syncs != nil {
		families = append(families, syncs)
	}
	slices.SortFunc(families, func(a, b *dto.MetricFamily) int { return strings.Compare(a.GetName(), b.GetName()) })
	return families, err
}

// registerStatus adds the series that describe the state of a keyspace.
func registerStatus(page *prometheus.Registry, known *keyspace.NodeStatus) {
	gauge := func(name, help string, value int64) {
		page.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return float64(value) }))
	}
	gauge("etcd_server_has_leader", "1 if this node knows a node that orders the keyspace's writes, and otherwise 0.", int64(min(known.Leader, 1)))
	if !known.Known() {
		return
	}
	page.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "etcd_server_leader_changes_seen_total", Help: "How often a node has taken over the ordering of the keyspace's writes.",
	}, func() float64 { return float64(max(known.Term, 1) - 1) })) // a keyspace is created with term 1
	gauge("etcd_mvcc_db_total_size_in_bytes", "The size of the keys and their history, as it counts against the quota.", known.Bytes)
	gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The same as the total size, because a keyspace has no free pages.", known.Bytes)
	if known.QuotaBytes > 0 { // the alerts divide by it
		gauge("etcd_server_quota_backend_bytes", "The quota of the keyspace.", known.QuotaBytes)
	}
}

// syncsMaxAge is how long syncCache uses a histogram again. Gathering all metrics of the node is costly, and each keyspace may have
// a scraper of its own.
const syncsMaxAge = time.Second

// syncCache holds the node's histogram of the syncs of its write-ahead log, under etcd's name.
type syncCache struct {
	mu       sync.Mutex
	family   *dto.MetricFamily // replaced, never modified
	gathered time.Time
}

// get returns the histogram, or nil if the node has none.
func (c *syncCache) get(node prometheus.Gatherer) *dto.MetricFamily {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.gathered) < syncsMaxAge {
		return c.family
	}
	all, _ := node.Gather() // an error concerns single metrics, and the node's own page reports it
	c.family, c.gathered = nil, time.Now()
	for _, f := range all {
		if f.GetName() == "shardd_engine_wal_sync_seconds" {
			c.family = &dto.MetricFamily{Name: new("etcd_disk_wal_fsync_duration_seconds"), Help: f.Help, Type: f.Type, Metric: f.Metric}
		}
	}
	return c.family
}
