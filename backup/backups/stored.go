package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
)

// A finished job proves only that a backup once existed. Since then a lifecycle rule, another cluster or an operator may have removed
// it, and the catalog forgets the job after maxJobs others. So the catalog has a record of its own for each target, which is a URL with a
// key range. The record names the backup that the cluster expects there, and the newest one that the storage really has.
//
//	Expect  a finished backup becomes the expected one of its target; a deletion through the cluster withdraws the expectation
//	Check   the coordinator looks for the expected backup, and else for the newest one that this cluster has made of the target
//	Report  health, the metrics and BackupStatus go by what was found, and say when
//
// A backup counts as found if its manifest can be read and all files of its rows are listed with their sizes. Only VerifyBackup reads them.

const (
	// maxUnscheduled is how many targets of all keys are checked beside those of schedules. Backups of a range count only with a schedule.
	maxUnscheduled = 4
	// listingPause spaces out the checks of a backup's files by the listings that they take, because S3 charges for those.
	listingPause = 10 * time.Second
)

func hasAllKeys(spec *pb.BackupSpec) bool { return spanOf(spec).Equal(backup.Span{}) }

// isMissing reports whether the storage lacks the backup that the cluster expects there.
func isMissing(b *pb.StoredBackup) bool { return b.GetId() < b.GetExpectedId() }

func (c catalog) stored(target *pb.BackupSpec) *pb.StoredBackup {
	return find(c.GetStored(), func(b *pb.StoredBackup) bool { return sameTarget(b.Target, target) })
}

func (c catalog) scheduleAt(target *pb.BackupSpec) *pb.BackupSchedule {
	return find(c.GetSchedules(), func(sc *pb.BackupSchedule) bool { return sameTarget(sc.Spec, target) })
}

// expect is the step Expect, for the jobs that have ended since its last call. A node of an older release may have run them.
func (c catalog) expect() {
	newRecord := func(spec *pb.BackupSpec) *pb.StoredBackup {
		return &pb.StoredBackup{Target: &pb.BackupSpec{Url: spec.Url, StartKey: spec.StartKey, EndKey: spec.EndKey}}
	}
	for _, j := range c.Jobs {
		if !hasEnded(j) {
			break
		}
		if j.Id <= c.StoredUpToJob {
			continue
		}
		c.StoredUpToJob = j.Id
		if j.Deletes != "" && j.Runs > 0 { // if the deletion has failed, the next check finds the backup again
			c.forget(j.Deletes)
		} else if j.State == done {
			b, old := newRecord(j.Spec), c.stored(j.Spec)
			b.ExpectedId, b.Id, b.MomentMs, b.CheckedMs = j.Id, j.Id, j.Progress.GetMomentMs(), j.EndedMs
			c.Stored = append(slices.DeleteFunc(c.Stored, func(other *pb.StoredBackup) bool { return other == old }), b)
		}
	}
	for _, sc := range c.Schedules {
		if sc.LastGoodMs != 0 && c.stored(sc.Spec) == nil {
			c.Stored = append(c.Stored, newRecord(sc.Spec))
		}
	}
	c.trimStored()
}

// forget goes by the id alone, because a location has several spellings.
func (c catalog) forget(id string) {
	for _, b := range c.Stored {
		if b.ExpectedId == id {
			b.ExpectedId = ""
		}
		if b.Id == id {
			b.Id, b.MomentMs, b.CheckedMs = "", 0, 0
		}
	}
}

// trimStored keeps the records of the schedules, and the latest other ones that may have all keys.
func (c catalog) trimStored() {
	unscheduled := 0
	for i, b := range slices.Backward(c.Stored) {
		if c.scheduleAt(b.Target) != nil {
			continue
		}
		isEmpty := b.ExpectedId == "" && b.Id == "" && (b.CheckedMs != 0 || b.Error != "")
		if isEmpty || !hasAllKeys(b.Target) || unscheduled == maxUnscheduled {
			c.Stored = slices.Delete(c.Stored, i, i+1)
		} else {
			unscheduled++
		}
	}
}

// isDeletingAfter reports whether a deletion has begun whose job comes after the one with the id.
func (c catalog) isDeletingAfter(id string) bool {
	return slices.ContainsFunc(c.Jobs, func(j *pb.BackupJob) bool { return j.Id > id && j.Deletes != "" && j.Runs > 0 })
}

// runStorageChecks works whenever this node leads the meta shard, until ctx ends.
func (s *Service) runStorageChecks(ctx context.Context) {
	checker := storageChecker{s: s}
	var due time.Duration
	for ctx.Err() == nil {
		ctxutil.SleepOrWake(ctx, clock.UntilAligned(idlePoll), s.wakeChecks)
		c, now := s.shown(), s.cfg.Clock.Boot()
		isUnchecked := func(b *pb.StoredBackup) bool { return b.CheckedMs == 0 && b.Error == "" }
		if len(c.GetStored()) == 0 || now < due && !slices.ContainsFunc(c.Stored, isUnchecked) {
			continue
		}
		due = now + auditInterval - idlePoll/2
		if err := checker.checkAll(ctx, c); err != nil {
			s.cfg.Logger.Debug("cannot check the stored backups", "err", err)
		}
	}
}

// storageChecker is the step Check.
type storageChecker struct {
	s *Service
	// By the id of a backup. A pass keeps only the verdicts that it uses.
	verdicts, earlier map[string]filesVerdict
}

// filesVerdict is the result of looking for all files of a backup.
type filesVerdict struct {
	complete bool
	expires  time.Duration // on the boot clock
}

func (k *storageChecker) checkAll(ctx context.Context, before catalog) error {
	s := k.s
	created, err := s.clusterCreated(ctx)
	if err != nil {
		return err
	}
	isOwn := func(m *backup.Manifest) bool {
		isOfBranch := m.Branch.ID == before.Branch || m.Branch.ID == before.ParentBranch
		return m.Cluster == s.cfg.Cluster.String() && isOfBranch && isMadeSince(m.ID, m.Origin.InitMS, created, s.time.read().Now)
	}
	k.verdicts, k.earlier = make(map[string]filesVerdict), k.verdicts
	var results []*pb.StoredBackup
	for _, b := range before.Stored {
		results = append(results, k.check(ctx, b, isOwn))
	}
	return s.update(ctx, func(c catalog) error {
		if !s.cfg.Leads() || c.isDeletingAfter(before.StoredUpToJob) {
			return nil
		}
		for i, b := range c.Stored {
			// A record that a job has replaced meanwhile is newer than the result.
			if at := slices.IndexFunc(before.Stored, func(old *pb.StoredBackup) bool { return proto.Equal(old, b) }); at >= 0 {
				c.Stored[i] = results[at]
			}
		}
		c.trimStored()
		return nil
	})
}

// check returns the new record of a target. If the storage cannot be read, that keeps the last finding and its time.
func (k *storageChecker) check(ctx context.Context, old *pb.StoredBackup, isOwn func(*backup.Manifest) bool) *pb.StoredBackup {
	var found *backup.Manifest
	began := k.s.nowMS()
	err := k.s.withStorage(old.Target.Url, func(st backup.Storage) (err error) {
		if old.ExpectedId != "" {
			if found, err = k.readComplete(ctx, st, old.ExpectedId, func(*backup.Manifest) bool { return true }); found != nil || err != nil {
				return err
			}
		}
		found, err = k.newest(ctx, st, func(m *backup.Manifest) bool { return isOwn(m) && m.Span.Equal(spanOf(old.Target)) })
		return err
	})
	b := proto.CloneOf(old)
	if b.Error = errorText(err); err != nil {
		return b
	}
	b.Id, b.MomentMs, b.CheckedMs = "", 0, began
	if found != nil {
		b.Id, b.MomentMs, b.ExpectedId = found.ID, unixMS(found.Moment), max(b.ExpectedId, found.ID)
	}
	return b
}

// newest returns the newest wanted backup that is complete, or nil. It passes over those that this node cannot decode.
func (k *storageChecker) newest(ctx context.Context, st backup.Storage, wanted func(*backup.Manifest) bool) (*backup.Manifest, error) {
	ids, err := backup.IDs(ctx, st)
	if err != nil {
		return nil, err
	}
	for _, id := range slices.Backward(ids) {
		if m, err := k.readComplete(ctx, st, id, wanted); m != nil || err != nil && !errors.Is(err, backup.ErrKey) {
			return m, err
		}
	}
	return nil, nil
}

// readComplete returns the manifest of a backup, or nil if the backup is not wanted or lacks a part.
func (k *storageChecker) readComplete(ctx context.Context, st backup.Storage, id string, wanted func(*backup.Manifest) bool) (*backup.Manifest, error) {
	isLost := func(err error) bool { return errors.Is(err, fs.ErrNotExist) || errors.Is(err, backup.ErrDamaged) }
	m, err := backup.ReadManifest(ctx, st, id)
	switch {
	case isLost(err):
		return nil, nil
	case err != nil || !wanted(m):
		return nil, err
	}
	verdict := cmp.Or(k.verdicts[id], k.earlier[id])
	if now := k.s.cfg.Clock.Boot(); now >= verdict.expires {
		files := backup.NewInventory(st)
		err := files.CheckRows(ctx, m, backup.Span{})
		if err != nil && !isLost(err) {
			return nil, err
		}
		verdict = filesVerdict{complete: err == nil, expires: now + time.Duration(files.Listings())*listingPause}
	}
	k.verdicts[id] = verdict
	if !verdict.complete {
		return nil, nil
	}
	return m, nil
}

// lastGoodMS returns the moment of a schedule's last backup, but no later one than the storage has.
func (c catalog) lastGoodMS(sc *pb.BackupSchedule) uint64 {
	if b := c.stored(sc.Spec); b != nil {
		return min(sc.LastGoodMs, b.MomentMs)
	}
	return sc.LastGoodMs
}

// newestOfAllKeys returns the record with the newest backup of all keys that was found, or nil.
func (c catalog) newestOfAllKeys() (newest *pb.StoredBackup) {
	for _, b := range c.GetStored() {
		if hasAllKeys(b.Target) && b.Id > newest.GetId() {
			newest = b
		}
	}
	return newest
}

// reported returns the records that matter: those of schedules, and the others unless a later backup of all keys replaces them.
func (c catalog) reported() []*pb.StoredBackup {
	newest := c.newestOfAllKeys().GetId()
	return slices.DeleteFunc(slices.Clone(c.GetStored()), func(b *pb.StoredBackup) bool {
		return c.scheduleAt(b.Target) == nil && (!hasAllKeys(b.Target) || b.ExpectedId == "" || b.ExpectedId < newest)
	})
}

// problemOf says what is wrong with a reported record, or returns "". Principals who are no admins may read that in a health check, so
// it has neither the URL nor the error of the storage.
func (c catalog) problemOf(b *pb.StoredBackup, now time.Time) string {
	what, remedy := "the newest backup of all keys", "take a new backup, or accept the loss with `shardctl backup delete`"
	if sc := c.scheduleAt(b.Target); sc != nil {
		what, remedy = "the last backup of schedule "+sc.Name, "repeat `shardctl backup schedule set`, which starts a backup"
	}
	switch {
	case isMissing(b):
		return fmt.Sprintf("%s, %s, is missing or incomplete in the storage (%s): put its files back, or %s",
			what, b.ExpectedId, lastCheck(b, now), remedy)
	case b.Error != "":
		return fmt.Sprintf("the storage with %s cannot be read (%s): `shardctl backup status` shows why", what, lastCheck(b, now))
	case b.Id == "" && b.CheckedMs != 0:
		return fmt.Sprintf("%s was deleted, and the storage has no earlier one (%s): %s", what, lastCheck(b, now), remedy)
	}
	return ""
}

func lastCheck(b *pb.StoredBackup, now time.Time) string {
	if b.CheckedMs == 0 {
		return "not checked yet"
	}
	return fmt.Sprintf("last checked %s ago", ageOf(b.CheckedMs, now))
}

func ageOf(ms uint64, now time.Time) time.Duration {
	return clock.ApparentAge(timeOf(ms), now).Round(time.Second)
}

// firstProblem returns the problem of the first reported record that matches and has one, or "".
func (c catalog) firstProblem(now time.Time, match func(*pb.StoredBackup) bool) string {
	for _, b := range c.reported() {
		if problem := c.problemOf(b, now); problem != "" && match(b) {
			return problem
		}
	}
	return ""
}

// explainStored prepares a catalog for BackupStatus.
func (c catalog) explainStored(now time.Time) {
	for _, b := range c.reported() {
		b.Problem = c.problemOf(b, now)
	}
	for _, sc := range c.GetSchedules() {
		sc.LastGoodMs = c.lastGoodMS(sc)
	}
	c.Newest = c.newestOfAllKeys()
}

// Summary says what the storage had when it was last checked, or returns "" if there is nothing to check. Only the coordinator tells.
func (s *Service) Summary() string {
	c, now := s.shown(), timeOf(s.nowMS())
	reported := c.reported()
	if len(reported) == 0 {
		return ""
	}
	oldest := slices.MinFunc(reported, func(a, b *pb.StoredBackup) int { return cmp.Compare(a.CheckedMs, b.CheckedMs) })
	if b := c.newestOfAllKeys(); b != nil {
		return fmt.Sprintf("the newest backup of all keys in the storage is %s old (%s)", ageOf(b.MomentMs, now), lastCheck(oldest, now))
	}
	return fmt.Sprintf("only backups of key ranges are known to be in the storage (%s)", lastCheck(oldest, now))
}
