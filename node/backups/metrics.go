package backups

import (
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/promutil"
)

type metrics struct {
	read, written     prometheus.Counter
	untracked         prometheus.Counter
	jobs              *prometheus.CounterVec
	lastGood, overdue *prometheus.GaugeVec
}

func newMetrics(reg prometheus.Registerer, e *engine.Engine) *metrics {
	f := promutil.With(reg)
	f.GaugeFunc("shardd_backup_tracked_bytes",
		"Memory used to track the keys written since the last backups. When it reaches 1/32 of `cache`, keys are merged into "+
			"ranges and the next backup reads more data. To avoid that, back up more often.",
		func() float64 { return float64(e.TrackedBytes()) })
	m := &metrics{
		read: f.Counter("shardd_backup_read_bytes_total",
			"Bytes of keys and values that this node has read for backups. If clients are slow during a backup, lower --rate."),
		written: f.Counter("shardd_backup_written_bytes_total", "Bytes that this node has written to backup storage."),
		untracked: f.Counter("shardd_backup_untracked_shards_total",
			"Changed shards that an incremental backup read in full, because this node had not tracked the writes since the "+
				"previous backup. This is expected once after a restart."),
		jobs: f.CounterVec("shardd_backup_jobs_total",
			"Backup jobs that ended on this node, by result: done, failed or cancelled. `shardctl backup status` shows why a "+
				"job failed.", "state"),
		lastGood: f.GaugeVec("shardd_backup_last_success_timestamp_seconds",
			"Time of the last successful backup, per schedule and for unscheduled backups; 0 before the first. Only the meta "+
				"shard's leader reports it.", "schedule"),
		overdue: f.GaugeVec("shardd_backup_overdue_timestamp_seconds",
			"Time at which a schedule will have missed two backups in a row, unless a backup succeeds first. If this time has passed, "+
				"see `shardctl backup status`.", "schedule"),
	}
	return m
}

// show has the gauges and Trouble tell of a catalog, if this node coordinates. Any other would go stale.
func (s *Service) show(c *pb.BackupCatalog) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := s.metrics
	if c == nil || !s.cfg.Leads() {
		s.mu.schedules = nil
		m.lastGood.Reset()
		m.overdue.Reset()
		return
	}
	for _, old := range s.mu.schedules {
		if (catalog{c}).schedule(old.Name) == nil {
			m.lastGood.DeleteLabelValues(old.Name)
			m.overdue.DeleteLabelValues(old.Name)
		}
	}
	s.mu.schedules = c.Schedules
	m.lastGood.WithLabelValues("").Set(float64(c.LastGoodMs / 1000))
	for _, sc := range c.Schedules {
		m.lastGood.WithLabelValues(sc.Name).Set(float64(sc.LastGoodMs / 1000))
		m.overdue.WithLabelValues(sc.Name).Set(float64(overdueAt(sc).Unix()))
	}
}

// Trouble returns what is wrong with the last backup of a schedule, or nil. Only the coordinator tells.
func (s *Service) Trouble() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if sc := find(s.mu.schedules, func(sc *pb.BackupSchedule) bool { return sc.LastError != "" }); sc != nil {
		return fmt.Errorf("the last backup of schedule %s failed: see `shardctl backup schedule list`", sc.Name)
	}
	return nil
}
