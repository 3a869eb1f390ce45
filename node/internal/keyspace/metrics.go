package keyspace

import (
	"errors"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
)

// figures are the metrics of an open keyspace. They go away with it, so deleted keyspaces leave no series behind.
type figures struct {
	// Only the sequencer sets these.
	revision, bytes, quota atomic.Int64
	groups, terms          atomic.Int64

	refusedAtQuota, refusedAsBusy, refusedAsDamaged atomic.Int64
}

// show publishes the head that a sequencer has stored.
func (f *figures) show(h *rows.Head) {
	f.revision.Store(h.Revision)
	f.bytes.Store(h.Bytes)
	f.quota.Store(h.Quota)
}

// countRefusal counts the error of a request if the keyspace, and not the request, is the cause.
func (f *figures) countRefusal(err error) {
	switch {
	case errors.Is(err, etcdpb.ErrNoSpace):
		f.refusedAtQuota.Add(1)
	case errors.Is(err, errTooManyRequests):
		f.refusedAsBusy.Add(1)
	case rows.IsDamage(err):
		f.refusedAsDamaged.Add(1)
	}
}

func newDesc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("shardd_keyspace_"+name, help, append([]string{"keyspace"}, labels...), nil)
}

var (
	revisionDesc = newDesc("revision", "The revision of the keyspace. Only its sequencer reports it.")
	bytesDesc    = newDesc("bytes", "The size of the keys and their history, as it counts against the quota. Only the sequencer reports it.")
	quotaDesc    = newDesc("quota_bytes", "The quota of the keyspace, or 0 if it has none. Only the sequencer reports it.")
	leasesDesc   = newDesc("leases", "The leases of the keyspace. Only the sequencer reports them.")
	watchersDesc = newDesc("watchers", "The watchers and the watch streams of the keyspace on this node.")
	groupsDesc   = newDesc("groups_total", "Groups of writes that this node has committed as the sequencer. Each group is one batch.")
	termsDesc    = newDesc("sequencer_changes_total", "How often this node has taken over as the sequencer.")
	reservedDesc = prometheus.NewDesc("shardd_keyspace_reserved_bytes",
		"The memory that the requests and responses in flight of all keyspaces have reserved on this node.", nil, nil)
	allWatchersDesc = prometheus.NewDesc("shardd_keyspace_node_watchers",
		"The watchers and the watch streams of all keyspaces, as they count against the limit of this node.", nil, nil)
	refusedDesc = newDesc("refused_requests_total", "Requests to this node that the keyspace has rejected: at its quota or on a full "+
		"disk (no_space), at a limit of memory or of a queue (busy), or because rows are damaged (damaged).", "reason")
)

// collector reads the metrics when they are scraped.
type collector struct{ s *Service }

// Collector returns the metrics of the keyspaces that this node has open.
func (s *Service) Collector() prometheus.Collector { return collector{s} }

// Describe implements prometheus.Collector.
func (collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		revisionDesc, bytesDesc, quotaDesc, leasesDesc, watchersDesc, groupsDesc, termsDesc, refusedDesc, reservedDesc, allWatchersDesc,
	} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c collector) Collect(ch chan<- prometheus.Metric) {
	ch <- prometheus.MustNewConstMetric(reservedDesc, prometheus.GaugeValue, float64(c.s.memory.Reserved()))
	ch <- prometheus.MustNewConstMetric(allWatchersDesc, prometheus.GaugeValue, float64(c.s.watchers.Count()))
	for _, k := range c.s.openKeyspaces() {
		gauge := func(d *prometheus.Desc, n int64) {
			ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(n), k.name)
		}
		counter := func(d *prometheus.Desc, n *atomic.Int64, labels ...string) {
			ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(n.Load()), append([]string{k.name}, labels...)...)
		}
		f := &k.figures
		gauge(watchersDesc, k.feed.WatcherCount())
		counter(groupsDesc, &f.groups)
		counter(termsDesc, &f.terms)
		counter(refusedDesc, &f.refusedAtQuota, "no_space")
		counter(refusedDesc, &f.refusedAsBusy, "busy")
		counter(refusedDesc, &f.refusedAsDamaged, "damaged")
		if leases, ok := k.sequencedLeases(); ok {
			gauge(revisionDesc, f.revision.Load())
			gauge(bytesDesc, f.bytes.Load())
			gauge(quotaDesc, f.quota.Load())
			gauge(leasesDesc, int64(leases))
		}
	}
}

// sequencedLeases returns the number of leases. ok is false unless this node runs a sequencer that has taken over.
func (k *Keyspace) sequencedLeases() (leases int, ok bool) {
	k.mu.Lock()
	s := k.mu.sequencer
	k.mu.Unlock()
	if s == nil {
		return 0, false
	}
	s.leases.mu.Lock()
	defer s.leases.mu.Unlock()
	return len(s.leases.byID), s.leases.term != 0
}
