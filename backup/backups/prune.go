package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
)

// Retention runs after each backup of a schedule, whether or not that has succeeded, after a change of its limits, and once an hour.
// It only deletes, so it can free a full destination. While backups fail for any other cause, none expires, because nothing replaces
// it. Retention never runs beside another job.
//
//	Expire   the manifests beyond the limits are deleted; a timeline that may have lost writes keeps its own (H13)
//	Prune    each timeline loses the rounds before its oldest remaining base
//	Collect  the files that no manifest names are deleted
//
// A crash leaves only files that the next run deletes.

const (
	retainInterval = time.Hour
	// retainRetry is the pause after a run that has failed. It doubles with each further failure, up to retainInterval.
	retainRetry = time.Minute
	// retainTimeout bounds a run without a job, for which jobs have to wait. The run after a backup has no limit, so it finishes what
	// a large location needs more time for.
	retainTimeout = 5 * time.Minute
	// writerSilence is the time without a restore point after which another cluster is taken to have stopped.
	writerSilence = 3 * idleInterval
)

var errRetentionTimeout = fmt.Errorf("retention has taken %s: %w", retainTimeout, context.DeadlineExceeded)

// retained is a schedule's last run of retention without a job.
type retained struct {
	keep   uint32
	keepMS uint64
	at     time.Duration
	retry  time.Duration // 0 unless it has failed
}

// retainIfDue is called while no job is queued. It reports whether it has done anything.
func (s *Service) retainIfDue(ctx context.Context) (worked bool) {
	c, before := s.shown(), s.retained
	s.retained = make(map[string]retained)
	for _, sc := range c.GetSchedules() {
		now := retained{sc.Keep, sc.KeepMs, s.cfg.Clock.Boot(), 0}
		switch last, known := before[sc.Name]; {
		case !known || len(c.Jobs) == 0:
		case last.keep == now.keep && last.keepMS == now.keepMS && now.at-last.at < cmp.Or(last.retry, retainInterval), !hasEnded(c.Jobs[len(c.Jobs)-1]):
			now = last
		default:
			worked = true
			if err := s.retainAlone(ctx, sc, c.Jobs[len(c.Jobs)-1].Id); err != nil {
				s.cfg.Logger.Warn("retention has failed; will retry", "schedule", sc.Name, "err", longjob.Text(err))
				now.at = s.cfg.Clock.Boot()
				now.retry = ctxutil.Backoff{First: retainRetry, Most: retainInterval}.After(last.retry)
			}
		}
		s.retained[sc.Name] = now
	}
	return worked
}

func (s *Service) retainAlone(ctx context.Context, sc *pb.BackupSchedule, lastJob string) error {
	ctx, cancel := context.WithTimeoutCause(ctx, retainTimeout, errRetentionTimeout)
	defer cancel()
	return s.withStorage(sc.Spec.Url, func(st backup.Storage) error {
		p := &pruner{s: s, storage: st, log: s.cfg.Logger, fence: func(ctx context.Context) (catalog, error) {
			c, err := s.read(ctx)
			if slices.ContainsFunc(c.GetJobs(), func(j *pb.BackupJob) bool { return j.Id > lastJob && j.Runs > 0 || j.Id <= lastJob && !hasEnded(j) }) {
				return c, errReplaced
			}
			return c, err
		}}
		return p.retain(ctx, &pb.BackupJob{Id: lastJob, Schedule: sc.Name, Spec: sc.Spec})
	})
}

// pruner is one run of retention, or the end of a deletion.
type pruner struct {
	s       *Service
	storage backup.Storage
	log     *slog.Logger
	// fence returns the catalog, and fails if another job may have changed the location since the run began (B3).
	fence func(context.Context) (catalog, error)

	// These are set by survey.
	catalog   catalog
	later     catalog // read after the histories, so it has all their rounds that this cluster has made
	created   time.Time
	histories []*backup.History
	backups   []*pb.BackupInfo
	branch    backup.Branch // checked against those backups
}

// survey finds what the location has. A copy that has left its timeline before its query takes that timeline for ended, so the query
// is made up for here (H10).
func (p *pruner) survey(ctx context.Context) error {
	if err := p.read(ctx); err != nil {
		return err
	}
	doubted := slices.DeleteFunc(slices.Clone(p.histories), func(h *backup.History) bool { return !p.hasDoubtfulEnd(h) })
	if len(doubted) == 0 {
		return nil
	}
	keyID, err := p.s.archiveKey(false)
	if err != nil {
		return err
	}
	for _, h := range doubted {
		err := backup.Query(ctx, backup.WithKey(p.storage, keyID), h.Timeline, h.Last)
		if err != nil && !isFinal(err) { // a full destination must still be freed
			return err
		}
	}
	if !ctxutil.Sleep(ctx, p.s.queryWait()) {
		return ctx.Err()
	}
	return p.read(ctx)
}

// hasDoubtfulEnd reports whether a timeline seems to have just ended, and this node has not seen its cluster write it.
func (p *pruner) hasDoubtfulEnd(h *backup.History) bool {
	t := uint64(h.Timeline)
	wasWriter := p.s.owned.Load() == t || p.s.ownedBefore.Load() == t
	return p.isOwn(h) && !p.isCurrent(h) && !wasWriter && p.isRecent(h) && (h.Ended != "" || p.wroteAllRounds(h))
}

func (p *pruner) isRecent(h *backup.History) bool {
	return p.s.time.read().Now.Sub(h.Newest.Point().Time).Abs() < writerSilence
}

// read goes in the order in which a base becomes known, so that it misses none: the catalog has it until a round has named it.
func (p *pruner) read(ctx context.Context) (err error) {
	if p.catalog, err = p.fence(ctx); err != nil {
		return err
	}
	if p.created, err = p.s.clusterCreated(ctx); err != nil {
		return err
	}
	if p.histories, err = backup.Histories(ctx, p.storage); err != nil {
		return err
	}
	if p.backups, err = backup.ListManifests(ctx, p.storage); err != nil {
		return err
	}
	if err := p.confirmTimelines(ctx); err != nil {
		return err
	}
	var ids []string
	for _, b := range p.backups {
		ids = append(ids, b.Id)
	}
	p.branch, err = p.s.checkBranch(ctx, p.storage, ids)
	if err != nil {
		return err
	}
	p.later, err = p.fence(ctx)
	return err
}

// confirmTimelines fails if an old timeline has bases that were not seen before the backups were listed (B5). A location that looks
// empty for a moment would otherwise take from those backups the protection of their timeline (H13).
func (p *pruner) confirmTimelines(ctx context.Context) error {
	timelines, err := backup.Timelines(ctx, p.storage)
	if err != nil {
		return err
	}
	for _, t := range timelines {
		hasBases := func(h *backup.History) bool { return h.Timeline == t && len(h.Bases) > 0 }
		if uint64(t) == p.catalog.Archive.GetTimeline() || slices.ContainsFunc(p.histories, hasBases) {
			continue
		}
		bases, err := backup.Bases(ctx, p.storage, t)
		if err != nil {
			return err
		}
		if len(bases) > 0 {
			return fmt.Errorf("%s did not list the backups of timeline %s a moment ago", p.storage.URL(), t)
		}
	}
	return nil
}

func (p *pruner) isCurrent(h *backup.History) bool {
	return uint64(h.Timeline) == p.catalog.Archive.GetTimeline()
}

// mayBeCopy reports whether the cluster has yet to find out that it is the writer of its timeline (H10). At a full destination it cannot
// ask, and must still free space.
func (p *pruner) mayBeCopy() bool {
	t := p.catalog.Archive.GetTimeline()
	return p.s.owned.Load() != t && p.s.refused.Load() != t || slices.ContainsFunc(p.histories, func(h *backup.History) bool {
		return p.isCurrent(h) && !p.wroteAllRounds(h)
	})
}

// wroteAllRounds is false for a forked timeline, whose writer may only be idle.
func (p *pruner) wroteAllRounds(h *backup.History) bool {
	t, a := uint64(h.Timeline), p.later.Archive
	return a.GetTimeline() == t && h.Last <= a.Round ||
		slices.ContainsFunc(p.later.PastTimelines, func(past *pb.PastTimeline) bool { return past.Timeline == t && !past.Forked && h.Last <= past.Round })
}

// deleteManifest begins a deletion that an operator has asked for. It spares the bases of the cluster's running original or copy.
func (p *pruner) deleteManifest(ctx context.Context, id string) error {
	if err := p.survey(ctx); err != nil {
		return err
	}
	for _, h := range p.histories {
		switch {
		case !h.HasBase(id) || !p.isOwn(h):
		case p.isCurrent(h) && p.mayBeCopy():
			return errQuerying
		case !p.wroteAllRounds(h) && h.Ended == "" && p.isRecent(h):
			return failedPrecondition("backup %s belongs to timeline %s, which a copy of this cluster or its original may still write: "+
				"delete it through that cluster, or %s after its last restore point", id, h.Timeline, writerSilence)
		}
	}
	return backup.DeleteManifest(ctx, p.storage, id)
}

// isOwn reports whether a timeline comes from this cluster's init.
func (p *pruner) isOwn(h *backup.History) bool {
	if h.Newest == nil || h.Newest.Cluster != p.s.cfg.Cluster.String() {
		return false
	}
	return p.isCurrent(h) || h.Init.Equal(p.created) || h.Init.IsZero() && !clock.IsFuture(p.created, h.Newest.Begun)
}

// isManaged reports whether retention applies to a timeline. One that has not ended may be written by the cluster's original or copy,
// or have the only copy of lost writes.
func (p *pruner) isManaged(h *backup.History) bool {
	return p.isOwn(h) && (p.isCurrent(h) || h.Ended != "")
}

// isContinued reports whether a mere change of a schedule has ended a timeline, so that the schedule's later backups take its place.
// Only the catalog can tell: a cluster that has started from old disks may find the end of a timeline whose last writes it never had.
func (p *pruner) isContinued(h *backup.History, sc *pb.BackupSchedule) bool {
	if !p.isOwn(h) || p.isCurrent(h) || !p.wroteAllRounds(h) {
		return false
	}
	// A Prune that is interrupted may already have deleted the record of the end.
	hasBackup := slices.ContainsFunc(p.backups, func(b *pb.BackupInfo) bool { return h.HasBase(b.Id) })
	isLeftover := len(h.Bases) > 0 && !hasBackup && !p.isRecent(h)
	return (h.Ended != "" || isLeftover) && h.Newest.Schedule == sc.Name && spanOf(sc.Spec).Covers(h.Newest.Span)
}

// wasMadeToStay reports whether a release before 0.5.0 has made the last backup of a timeline. Those promised that later backups would
// not push it out, so an upgrade must not delete it. Their manifests name no archive.
func (p *pruner) wasMadeToStay(ctx context.Context, h *backup.History) (bool, error) {
	for _, b := range slices.Backward(p.backups) {
		if h.HasBase(b.Id) && b.Error == "" {
			m, err := backup.ReadListed(ctx, p.storage, b.Id)
			return err == nil && m.Archive == backup.ArchiveStart{}, err
		}
	}
	return false, nil
}

// retain applies the limits of a job's schedule to the backups up to that job.
func (p *pruner) retain(ctx context.Context, j *pb.BackupJob) error {
	if err := p.survey(ctx); err != nil {
		return err
	}
	lastRestore, err := p.s.cfg.LastRestore(ctx, p.s.cfg.Meta)
	if err != nil {
		return err
	}
	switch sc := p.catalog.scheduleOf(j); {
	case p.s.ages.restoreHolds(lastRestore):
		p.log.Info("no backups are deleted while a restore is unfinished")
	case sc == nil:
	case p.catalog.isFailing(sc) && !p.s.foundFull[sc.Name]:
		p.log.Info("no backups expire until the schedule has made a new one", "schedule", sc.Name)
	default:
		if err := p.expire(ctx, sc); err != nil {
			return err
		}
	}
	err = p.collect(ctx, p.s.cfg.Cluster.String(), "", j.Id)
	if errors.Is(err, backup.ErrBusy) || err != nil && errors.Is(context.Cause(ctx), errRetentionTimeout) {
		p.log.Warn("retention leaves unused files to its next run", "err", err)
		return nil
	}
	return err
}

// expire is the steps Expire and Prune.
func (p *pruner) expire(ctx context.Context, sc *pb.BackupSchedule) error {
	if sc.Continuous && p.mayBeCopy() {
		return nil
	}
	if b := find(p.backups, func(b *pb.BackupInfo) bool { return b.Error != "" }); b != nil {
		p.log.Warn("retention does not delete backups that it cannot read", "backup", b.Id, "err", b.Error)
	}
	// The backups of continued timelines, and those of no timeline, count with the current one.
	present := p.withoutOtherBranches(sc, madeSince(slices.Clone(p.backups), p.created, p.s.time.read().Now))
	var managed, continued []*backup.History
	var gone []*pb.BackupInfo
	var current *backup.History
	for _, h := range p.histories {
		if p.isContinued(h, sc) {
			kept, err := p.wasMadeToStay(ctx, h)
			if err != nil {
				return err
			}
			if !kept {
				continued = append(continued, h)
				continue
			}
		}
		isManaged := p.isManaged(h) && h.Newest.Schedule == sc.Name && h.Newest.Equal(spanOf(sc.Spec))
		if isManaged {
			managed = append(managed, h)
		}
		if isManaged && p.isCurrent(h) {
			current = h
			continue
		}
		if isManaged {
			gone = append(gone, p.expiredOf(h, nil, sc, slices.DeleteFunc(slices.Clone(present), func(b *pb.BackupInfo) bool { return !h.HasBase(b.Id) }))...)
		}
		present = slices.DeleteFunc(present, func(b *pb.BackupInfo) bool { return h.HasBase(b.Id) })
	}
	gone = append(gone, p.expiredOf(current, continued, sc, present)...)
	gone, err := p.withoutRestoring(ctx, gone)
	if err != nil {
		return err
	}
	for _, b := range gone {
		if b.Error != "" {
			continue
		}
		if err := backup.DeleteManifest(ctx, p.storage, b.Id); err != nil {
			return err
		}
		p.log.Info("backup deleted because its retention period ended", "backup", b.Id, "schedule", sc.Name)
	}
	p.backups = slices.DeleteFunc(p.backups, func(b *pb.BackupInfo) bool { return slices.Contains(gone, b) })
	return p.prune(ctx, append(managed, continued...))
}

// withoutRestoring leaves out the backups of unfinished restores, however long those have been stopped. The later backups have only
// the rows that were restored so far.
func (p *pruner) withoutRestoring(ctx context.Context, list []*pb.BackupInfo) ([]*pb.BackupInfo, error) {
	restores, err := p.s.cfg.Restores(ctx, p.s.cfg.Meta)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(list, func(b *pb.BackupInfo) bool {
		return slices.ContainsFunc(restores, func(r *pb.ReplayState) bool { return r.BackupId == b.Id })
	}), nil
}

// expiredOf returns the expired backups of a timeline and of those that it continues. h may be nil. A base that cannot be read counts
// for nothing, but expires by its id, so that it does not hold the rounds after it for ever.
func (p *pruner) expiredOf(h *backup.History, continued []*backup.History, sc *pb.BackupSchedule, list []*pb.BackupInfo) []*pb.BackupInfo {
	timelines := slices.Clone(continued)
	cluster, now := p.s.cfg.Cluster.String(), p.s.ages.read()
	var newestBase string // the only way to the newest points
	if h != nil {
		sc, newestBase = proto.CloneOf(sc), h.Newest.Base.ID
		timelines = append(timelines, h)
		sc.Keep = max(sc.Keep, 2) // a standby may still need the rounds before the newest backup
	}
	counted := slices.Clone(list)
	assumed := slices.Clone(list)
	for i, b := range list {
		if !slices.ContainsFunc(timelines, func(t *backup.History) bool { return t.HasBase(b.Id) }) {
			continue
		}
		assumed[i] = &pb.BackupInfo{ // the range of the schedule may have grown since
			Id: b.Id, ClusterId: cluster, Schedule: sc.Name, StartKey: sc.Spec.StartKey, EndKey: sc.Spec.EndKey, MomentMs: b.MomentMs, Repair: b.Repair,
			Rows: b.Rows,
		}
		if b.Error == "" {
			counted[i] = assumed[i]
		} else {
			asked, _ := backup.ParseID(b.Id) // it was listed as an id
			assumed[i].MomentMs = unixMS(asked)
		}
	}
	readable, all := expired(counted, cluster, sc, now), expired(assumed, cluster, sc, now)
	a := p.catalog.Archive
	return slices.DeleteFunc(slices.Clone(list), func(b *pb.BackupInfo) bool {
		isExpired := slices.Contains(readable, b.Id) || b.Error != "" && slices.Contains(all, b.Id)
		return !isExpired || b.Id == newestBase || b.Id == a.GetBase() || b.Id == a.GetNextBase()
	})
}

// afterDeletion removes what only a deleted backup has needed.
func (p *pruner) afterDeletion(ctx context.Context, id string) error {
	cluster, err := backup.Owner(ctx, p.storage, id)
	if errors.Is(err, fs.ErrNotExist) {
		return nil // an earlier run has removed it, as the last file
	} else if err != nil {
		return err
	}
	if err := p.survey(ctx); err != nil {
		return err
	}
	affected := slices.DeleteFunc(p.histories, func(h *backup.History) bool { return !p.isManaged(h) && (!p.isOwn(h) || !h.HasBase(id)) })
	if err := p.prune(ctx, affected); err != nil {
		return err
	}
	return p.collect(ctx, cluster, "", id)
}

// prune is the step Prune.
func (p *pruner) prune(ctx context.Context, histories []*backup.History) error {
	exists := func(id string) bool {
		return slices.ContainsFunc(p.backups, func(b *pb.BackupInfo) bool { return b.Id == id })
	}
	for _, h := range histories {
		for _, b := range h.Bases {
			if exists(b.ID) {
				continue
			}
			if err := p.confirmDeleted(ctx, b.ID); err != nil {
				return err
			}
		}
		var keepAfter uint64
		if p.isCurrent(h) {
			keepAfter = p.catalog.nextBaseStart()
		}
		if err := h.Prune(ctx, p.storage, exists, keepAfter); err != nil {
			return err
		}
	}
	return nil
}

// confirmDeleted fails if a base exists although the listing has lacked it (B5). An empty listing would otherwise cost all rounds.
func (p *pruner) confirmDeleted(ctx context.Context, id string) error {
	_, err := backup.ReadListed(ctx, p.storage, id)
	switch {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, backup.ErrDamaged), errors.Is(err, backup.ErrLocation): // see expiredOf
		return nil
	case err != nil:
		return err
	}
	return fmt.Errorf("%s did not list backup %s a moment ago", p.storage.URL(), id)
}

// nextBaseStart returns the lowest start round that a base of the archive may have which no round has named yet.
func (c catalog) nextBaseStart() uint64 {
	a := c.Archive
	start := cmp.Or(a.StoredRound, a.Round, 1)
	if a.NextBase != "" {
		start = min(start, a.NextBaseStart)
	}
	for _, j := range c.Jobs {
		if j.Timeline == a.Timeline && !hasEnded(j) {
			start = min(start, j.StartRound)
		}
	}
	return start
}

// collect is the step Collect, for the folders of a cluster's backups from first to last.
func (p *pruner) collect(ctx context.Context, cluster, first, last string) error {
	garbage, err := backup.FindGarbage(ctx, p.storage, cluster, first, last, p.s.time.read().Now)
	if err != nil {
		return err
	}
	if _, err := p.fence(ctx); err != nil { // from here on, garbage stays garbage
		return err
	}
	return garbage.Each(ctx, func(name string) error { return p.storage.Delete(ctx, name) })
}
