package keyspace

import (
	"errors"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/rows"
)

// figures are the metrics of an open keyspace. They go away with it, so deleted keyspaces leave no series behind.
type figures struct {
	refusedAtQuota, refusedAsBusy, refusedAsDamaged atomic.Int64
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
	unindexedDesc = prometheus.NewDesc("shardd_keyspace_unindexed_bytes",
		"The committed writes of split keyspaces that the sequencers of this node have not yet copied to their shards.", nil, nil)
	backlogDesc = newDesc("backlog_bytes",
		"The committed writes of the keyspace that are not yet copied to its shards. Only the sequencer reports them.")
	backlogAgeDesc = newDesc("backlog_wait_seconds",
		"For how long the sequencer has had a backlog without copying any of it to the shards. Only the sequencer reports it.")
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
		unindexedDesc, backlogDesc, backlogAgeDesc,
	} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c collector) Collect(ch chan<- prometheus.Metric) {
	ch <- prometheus.MustNewConstMetric(reservedDesc, prometheus.GaugeValue, float64(c.s.memory.Reserved()))
	ch <- prometheus.MustNewConstMetric(allWatchersDesc, prometheus.GaugeValue, float64(c.s.watchers.Count()))
	ch <- prometheus.MustNewConstMetric(unindexedDesc, prometheus.GaugeValue, float64(c.s.writers.Tails.Used()))
	for _, k := range c.s.openKeyspaces() {
		gauge := func(d *prometheus.Desc, n int64) {
			ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(n), k.name)
		}
		counter := func(d *prometheus.Desc, n int64, labels ...string) {
			ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(n), append([]string{k.name}, labels...)...)
		}
		f, writes := &k.figures, k.writes.Figures()
		gauge(watchersDesc, k.feed.WatcherCount())
		counter(groupsDesc, writes.Groups)
		counter(termsDesc, writes.Terms)
		counter(refusedDesc, f.refusedAtQuota.Load(), "no_space")
		counter(refusedDesc, f.refusedAsBusy.Load(), "busy")
		counter(refusedDesc, f.refusedAsDamaged.Load(), "damaged")
		if writes.Running || writes.Backlog > 0 { // a takeover may wait for the same shard as the backlog
			gauge(backlogDesc, writes.Backlog)
			gauge(backlogAgeDesc, int64(writes.BacklogWait.Seconds()))
		}
		if writes.Running {
			gauge(revisionDesc, writes.Revision)
			gauge(bytesDesc, writes.Bytes)
			gauge(quotaDesc, writes.Quota)
			gauge(leasesDesc, writes.Leases)
		}
	}
}
