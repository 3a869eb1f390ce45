package backups

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
)

type metrics struct {
	read, written     prometheus.Counter
	untracked, holes  prometheus.Counter
	archived, imaged  prometheus.Counter
	archiveFailing    *prometheus.GaugeVec
	archiveMoment     *prometheus.GaugeVec
	jobs              *prometheus.CounterVec
	lastGood, overdue *prometheus.GaugeVec
	missing, checked  *prometheus.GaugeVec
}

func newMetrics(reg prometheus.Registerer, e *engine.Engine) *metrics {
	f := promutil.With(reg)
	f.GaugeFunc("shardd_backup_tracked_bytes",
		"Memory used to track the keys written since the last backups. When it reaches 1/32 of the block cache, keys are merged into "+
			"ranges and the next backup reads more data. To avoid that, back up more often.",
		func() float64 { return float64(e.TrackedBytes()) })
	f.GaugeFunc("shardd_backup_archive_kept_bytes",
		"Disk space for changes that the archive does not have yet. At archive-disk-limit the oldest are dropped. If this keeps "+
			"rising, see `shardctl backup status`.",
		func() float64 { return float64(e.KeptChangesBytes()) })
	m := &metrics{
		archived: f.Counter("shardd_backup_archive_written_bytes_total", "Bytes that this node has written to the archive."),
		imaged: f.Counter("shardd_backup_archive_image_bytes_total",
			"Bytes of rows that this node has copied to the archive because their changes were missing. This is expected after a "+
				"restore. Otherwise raise archive-disk-limit."),
		holes: f.Counter("shardd_backup_archive_holes_total",
			"Times that this node has found a part of the archive missing at the destination. `shardctl backup status` names the part."),
		archiveFailing: f.GaugeVec("shardd_backup_archive_failing",
			"1 while the archive has a loss that nobody has accepted, or a node cannot use the archive. Only the meta shard's leader reports it."),
		archiveMoment: f.GaugeVec("shardd_backup_archive_restore_point_timestamp_seconds",
			"Time of the archive's newest restore point, or of its beginning before the first. Only the meta shard's leader reports it."),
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
		missing: f.GaugeVec("shardd_backup_missing",
			"1 while the storage lacks the last backup, or cannot be read.", "schedule"),
		checked: f.GaugeVec("shardd_backup_checked_timestamp_seconds", "When the storage was last checked for the last backup.", "schedule"),
	}
	return m
}

// show has the gauges and Trouble tell of a catalog, if this node coordinates. Any other would go stale.
func (s *Service) show(c *pb.BackupCatalog) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := s.metrics
	if c == nil || !s.cfg.Leads() {
		s.mu.shown = nil
		m.archiveMoment.Reset()
		m.archiveFailing.Reset()
		m.lastGood.Reset()
		m.overdue.Reset()
		m.missing.Reset()
		m.checked.Reset()
		return
	}
	for _, old := range s.mu.shown.GetSchedules() {
		if (catalog{c}).schedule(old.Name) == nil {
			delete(s.mu.spared, old.Name)
			m.lastGood.DeleteLabelValues(old.Name)
			m.overdue.DeleteLabelValues(old.Name)
		}
	}
	if (catalog{s.mu.shown}).continuous() == nil && (catalog{c}).continuous() != nil {
		ctxutil.Poke(s.wakeArchive)
	}
	m.showStored(catalog{s.mu.shown}, catalog{c})
	s.mu.shown = c
	if a := c.Archive; a == nil {
		m.archiveMoment.Reset()
		m.archiveFailing.Reset()
	} else {
		m.archiveMoment.WithLabelValues().Set(float64(cmp.Or(a.MomentMs, a.BegunMs) / 1000))
		failing := 0.0
		if isDamaged(a) || hasNewLoss(a) || hasFailingNode(a) {
			failing = 1
		}
		m.archiveFailing.WithLabelValues().Set(failing)
	}
	m.lastGood.WithLabelValues("").Set(float64(c.LastGoodMs / 1000))
	for _, sc := range c.Schedules {
		m.lastGood.WithLabelValues(sc.Name).Set(float64(catalog{c}.lastGoodMS(sc) / 1000))
		m.overdue.WithLabelValues(sc.Name).Set(float64(catalog{c}.overdueAt(sc).Unix()))
	}
}

// showStored sets the gauges of the checks of the storage.
func (m *metrics) showStored(before, c catalog) {
	records := c.reportedBySchedule()
	for name := range before.reportedBySchedule() {
		if records[name] == nil {
			m.missing.DeleteLabelValues(name)
			m.checked.DeleteLabelValues(name)
		}
	}
	for name, b := range records {
		missing := 0.0
		if isMissing(b) || b.Error != "" {
			missing = 1
		}
		m.missing.WithLabelValues(name).Set(missing)
		m.checked.WithLabelValues(name).Set(float64(b.CheckedMs / 1000))
	}
}

// reportedBySchedule has the latest record without a schedule under the empty name.
func (c catalog) reportedBySchedule() map[string]*pb.StoredBackup {
	records := make(map[string]*pb.StoredBackup)
	for _, b := range c.reported() {
		records[c.scheduleAt(b.Target).GetName()] = b
	}
	return records
}

// Trouble returns what is wrong with the last backup of a schedule or with the archive, or nil. Only the coordinator tells.
func (s *Service) Trouble() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if sc := find(s.mu.shown.GetSchedules(), func(sc *pb.BackupSchedule) bool { return sc.LastError != "" }); sc != nil {
		return fmt.Errorf("the last backup of schedule %s failed: see `shardctl backup schedule list`", sc.Name)
	}
	c := catalog{s.mu.shown}
	if err := s.archiveTrouble(c); err != nil {
		return err
	}
	// The loss of another backup is only a warning. It may have been moved on purpose, and a cluster without backups is healthy too.
	failsSchedule := func(b *pb.StoredBackup) bool { return isMissing(b) && c.scheduleAt(b.Target) != nil }
	if problem := c.firstProblem(timeOf(s.nowMS()), failsSchedule); problem != "" {
		return errors.New(problem)
	}
	return nil
}

// wantsArchive reports whether the catalog had a continuous schedule when this node last saw it as the coordinator.
func (s *Service) wantsArchive() bool { return s.shown().continuous() != nil }

// shown returns the catalog as this node last saw it, which must not be changed. It holds nil unless the node coordinates.
func (s *Service) shown() catalog {
	s.mu.Lock()
	defer s.mu.Unlock()
	return catalog{s.mu.shown}
}
