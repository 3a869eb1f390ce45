package backups

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
)

// The coordinator compares the catalog with the destination, beside the rounds (H12). If the newest restore point lacks a part,
// the archive gives up its base, and the schedule takes another. The timeline goes on, so a standby that is past the hole does too.

const (
	auditInterval = 40 * time.Second
	// auditTimeout keeps a slow destination from looking checked.
	auditTimeout = time.Minute
	// baseRetry is the least time between a backup that has failed and the next attempt at a base.
	baseRetry = time.Minute
)

// runAudits works whenever this node leads the meta shard, until ctx ends.
func (s *Service) runAudits(ctx context.Context) {
	var auditor backup.Auditor
	var due time.Duration
	for ctxutil.Sleep(ctx, clock.UntilAligned(idlePoll)) {
		s.recordEnd(ctx, s.shown())
		a, now := s.shown().GetArchive(), s.cfg.Clock.Boot()
		if a.GetStoredRound() == 0 || s.owned.Load() != a.Timeline || now < due && a.AuditError == "" {
			continue
		}
		if auditor.Timeline != backup.Timeline(a.Timeline) {
			auditor = backup.Auditor{Timeline: backup.Timeline(a.Timeline)}
		}
		due = now + auditInterval - idlePoll/2
		s.audit(ctx, &auditor, a)
	}
}

func (s *Service) audit(ctx context.Context, auditor *backup.Auditor, audited *pb.ArchiveState) {
	var found backup.Findings
	failure := s.withArchive(audited.Target.Url, func(st backup.Storage) error {
		ctx, cancel := context.WithTimeout(ctx, auditTimeout)
		defer cancel()
		err := checkLocation(ctx, st, auditor.Timeline)
		if err == nil {
			found, err = auditor.Audit(ctx, st, audited.StoredRound, audited.Base)
		}
		return err
	})
	var isNews bool
	err := s.update(ctx, func(c catalog) error {
		isNews = false
		a := c.Archive
		deleting := slices.ContainsFunc(c.Jobs, func(j *pb.BackupJob) bool { return j.Deletes != "" && j.State == finishing })
		if a.GetTimeline() != audited.Timeline || !s.cfg.Leads() || deleting {
			return nil
		}
		a.AuditError = errorText(failure)
		if failure != nil {
			return nil
		}
		if a.Base != audited.Base { // the next audit judges the new base
			found.Damage = nil
		}
		isNews = found.Losses > a.Losses || found.LastHole > a.MinBaseStart || found.Damage != nil && a.Damage == ""
		noteLosses(a, found, s.nowMS())
		a.MinBaseStart = max(a.MinBaseStart, found.LastHole)
		if a.NextBaseStart < a.MinBaseStart {
			a.NextBase = ""
		}
		if found.Damage != nil {
			a.Base, a.Damage = "", errorText(found.Damage)
		}
		return nil
	})
	if err == nil && isNews {
		s.metrics.holes.Inc()
		s.cfg.Logger.Error("the destination has lost a part of the archive", "url", audited.Target.Url, "err", found.Loss)
		s.Wake()
	}
}

// noteLosses forgets a loss only if the audit has seen all parts. A new coordinator has not.
func noteLosses(a *pb.ArchiveState, found backup.Findings, nowMS uint64) {
	if !found.Partial || found.Losses > a.Losses {
		a.Loss, a.Losses, a.AcceptedLosses = errorText(found.Loss), found.Losses, min(a.AcceptedLosses, found.Losses)
	}
	if found.LastHole > a.MinBaseStart { // a new hole, which the count hides if an accepted loss has just expired
		a.AcceptedLosses = min(a.AcceptedLosses, a.Losses-1)
	}
	if !found.Partial {
		a.CheckedMs = nowMS - uint64(found.Age.Milliseconds())
	}
}

// askForBase brings the next backup forward if the archive has no base. It respects an operator who has cancelled the last one.
// After a loss it adds a repair instead, so that the backups which count for retention keep their times.
func (c catalog) askForBase(now time.Time) {
	a, sc := c.Archive, c.continuous()
	if a.GetStoredRound() == 0 || a.Base+a.NextBase != "" {
		return
	}
	due := unixMS(now)
	for _, j := range slices.Backward(c.Jobs) {
		if j.Schedule != sc.Name {
			continue
		}
		if !hasEnded(j) || j.State == cancelled && j.Timeline == a.Timeline && a.Damage == "" {
			return
		}
		if j.State != done && !clock.IsFuture(timeOf(j.EndedMs), now) {
			due = j.EndedMs + uint64(baseRetry.Milliseconds())
		}
		break
	}
	if a.Damage == "" {
		sc.NextMs = min(sc.NextMs, due)
	} else if due <= unixMS(now) && unixMS(now) < sc.NextMs {
		c.add(&pb.BackupJob{Spec: proto.CloneOf(sc.Spec), Schedule: sc.Name, Repair: true}, now, time.Time{})
	}
}
