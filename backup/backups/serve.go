package backups

import (
	"cmp"
	"context"
	"errors"
	"regexp"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/longjob"
)

const (
	minRate  = 16 << 10
	maxToken = 64
)

func invalid(format string, args ...any) error {
	return status.Errorf(codes.InvalidArgument, format, args...)
}

func failedPrecondition(format string, args ...any) error {
	return status.Errorf(codes.FailedPrecondition, format, args...)
}

// withStorage runs f on a location, and returns a status.
func (s *Service) withStorage(url string, f func(backup.Storage) error) error {
	return errcode.Status(backup.Use(url, s.cfg.Access, f))
}

// change updates the catalog for an admin, and tells the coordinator.
func (s *Service) change(ctx context.Context, f func(catalog) error) error {
	if err := s.update(ctx, f); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	wake := longjob.Bind(s.peers(), s.WakeBackups, peerClient.WakeBackups)
	_, _ = wake(ctx, s.cfg.Leader(), &pb.WakeBackupsRequest{}) // else it looks after idlePoll
	return nil
}

// CheckNodes asks all nodes whether they can use a location, and see the backup with this id unless the id is empty. Those that do
// not answer check it when they get a shard.
func (s *Service) CheckNodes(ctx context.Context, url, id string) error {
	_, err := s.askNodes(ctx, url, id)
	return err
}

// askNodes is CheckNodes that also returns which encryption keys the nodes have. Those are nil only if this node fails.
func (s *Service) askNodes(ctx context.Context, url, id string) (_ nodeKeys, refusal error) {
	req := &pb.CheckBackupLocationRequest{Url: url, Id: id}
	own, err := s.CheckBackupLocation(ctx, req)
	if err != nil {
		return nil, errcode.AtNode(s.cfg.Node, err)
	}
	keys := nodeKeys{s.cfg.Node: own.KeyIds}
	others := slices.DeleteFunc(s.nodes(), func(node base.StoreID) bool { return node == s.cfg.Node })
	for _, r := range longjob.Bind(s.peers(), s.CheckBackupLocation, peerClient.CheckBackupLocation).AskAll(ctx, askTimeout, others, req) {
		if isFinal(r.Err) {
			refusal = cmp.Or(refusal, errcode.AtNode(r.Node, r.Err))
		} else if r.Err == nil {
			keys[r.Node] = r.Resp.KeyIds
		}
	}
	return keys, refusal
}

// checkSpec also marks the spec as encrypted if a node has a key file.
func (s *Service) checkSpec(ctx context.Context, spec *pb.BackupSpec) error {
	switch {
	case spec == nil:
		return invalid("a backup needs a URL")
	case max(len(spec.StartKey), len(spec.EndKey)) > base.MaxKeySize:
		return invalid("a range bound has more than %d bytes", base.MaxKeySize)
	case !spanOf(spec).Contains(spec.StartKey):
		return invalid("range [%.64q, %.64q): the start must be less than the end", spec.StartKey, spec.EndKey)
	case spec.Rate != 0 && spec.Rate < minRate:
		return invalid("the rate is %d bytes a second, but must be at least 16KiB, or 0 for no limit", spec.Rate)
	}
	keys, err := s.askNodes(ctx, spec.Url, "")
	if err != nil {
		return err
	}
	if err := checkKeys(spec, keys); err != nil {
		return err
	}
	if err := s.checkLostKeys(ctx, spec); err != nil {
		return err
	}
	return s.checkNewest(ctx, spec.Url)
}

// checkNewest fails if another node cannot see the newest backup that this node sees at a location. If there is none, only a job
// can tell whether the location is shared, because that takes a write.
func (s *Service) checkNewest(ctx context.Context, url string) error {
	newest := func() (id string) {
		_ = s.withStorage(url, func(st backup.Storage) error { // a job reports what is wrong with the location
			m, err := backup.ReadManifest(ctx, st, "")
			if err == nil {
				id = m.ID
			}
			return err
		})
		return id
	}
	id := newest()
	if id == "" {
		return nil
	}
	if err := s.CheckNodes(ctx, url, id); isFinal(err) && newest() == id { // otherwise it has just been deleted
		return err
	}
	return nil
}

// latestIDTime returns the time of the highest id at a URL if that lies in the future, and otherwise the zero time. The highest id
// counts as the newest backup, and the catalog does not know those of an earlier cluster.
func (s *Service) latestIDTime(ctx context.Context, url string) (after time.Time, err error) {
	err = s.withStorage(url, func(st backup.Storage) error {
		ids, err := backup.IDs(ctx, st)
		for _, id := range ids {
			if t, _ := backup.ParseID(id); clock.IsFuture(t, s.cfg.Clock.Wall()) && t.Year() < 9999 { // ids end with that year
				after = t
			}
		}
		return err
	})
	return after, err
}

// queue adds a job whose id is above floor.
func (s *Service) queue(ctx context.Context, asked *pb.BackupJob, after time.Time) (j *pb.BackupJob, err error) {
	if len(asked.Token) > maxToken {
		return nil, invalid("the token has %d bytes, but the limit is %d", len(asked.Token), maxToken)
	}
	err = s.change(ctx, func(c catalog) error {
		if j = find(c.Jobs, func(j *pb.BackupJob) bool { return j.Token != "" && j.Token == asked.Token }); j != nil {
			return nil
		}
		if open := slices.DeleteFunc(slices.Clone(c.Jobs), hasEnded); len(open) >= maxQueued {
			return failedPrecondition("%d backup jobs are queued: wait, or cancel some (`shardctl backup status`)", len(open))
		}
		j = asked
		c.add(j, s.cfg.Clock.Wall(), after)
		return nil
	})
	return j, err
}

// CreateBackup implements BackupService.
func (s *Service) CreateBackup(ctx context.Context, req *pb.CreateBackupRequest) (*pb.CreateBackupResponse, error) {
	if err := s.checkSpec(ctx, req.Spec); err != nil {
		return nil, err
	}
	after, err := s.latestIDTime(ctx, req.Spec.Url)
	if err != nil {
		return nil, err
	}
	j, err := s.queue(ctx, &pb.BackupJob{Spec: req.Spec, Token: req.Token}, after)
	return &pb.CreateBackupResponse{Job: j}, err
}

// DeleteBackup implements BackupService. It is a job so that no backup is in progress that builds on the deleted one.
func (s *Service) DeleteBackup(ctx context.Context, req *pb.DeleteBackupRequest) (*pb.DeleteBackupResponse, error) {
	if _, err := backup.ParseID(req.Id); err != nil {
		return nil, errcode.Status(err)
	}
	if err := s.withStorage(req.Url, func(st backup.Storage) error {
		if _, err := backup.ReadManifest(ctx, st, req.Id); !errors.Is(err, backup.ErrDamaged) {
			return err
		}
		return nil
	}); err != nil && !s.expects(ctx, req.Url, req.Id) {
		return nil, err
	}
	j, err := s.queue(ctx, &pb.BackupJob{Spec: &pb.BackupSpec{Url: req.Url}, Deletes: req.Id, Token: req.Token}, time.Time{})
	return &pb.DeleteBackupResponse{Job: j}, err
}

// expects reports whether the catalog expects a backup at a URL. Deleting it is how an operator accepts its loss.
func (s *Service) expects(ctx context.Context, url, id string) bool {
	c, err := s.read(ctx)
	return err == nil && slices.ContainsFunc(c.Stored, func(b *pb.StoredBackup) bool { return b.ExpectedId == id && b.Target.Url == url })
}

// CancelBackup implements BackupService.
func (s *Service) CancelBackup(ctx context.Context, req *pb.CancelBackupRequest) (*pb.CancelBackupResponse, error) {
	resp := &pb.CancelBackupResponse{}
	return resp, s.change(ctx, func(c catalog) error {
		j := c.job(req.Id)
		switch resp.Job = j; {
		case j == nil:
			return status.Errorf(codes.NotFound, "no backup job %.32q: see `shardctl backup status`", req.Id)
		case j.State == queued:
			j.State, j.EndedMs = cancelled, s.nowMS()
		case j.State == running:
			j.State = cancelling
		case j.State != cancelling && j.State != cancelled:
			return failedPrecondition("it is too late to cancel %s (%s); `shardctl backup delete` removes a backup",
				j.Id, stateName(j.State))
		}
		return nil
	})
}

// BackupStatus implements BackupService.
func (s *Service) BackupStatus(ctx context.Context, _ *pb.BackupStatusRequest) (*pb.BackupStatusResponse, error) {
	c, err := s.read(ctx)
	explainArchive(c.GetArchive())
	resp := &pb.BackupStatusResponse{Catalog: c.BackupCatalog}
	if err == nil {
		c.explainStored(s.cfg.Clock.Wall())
		resp.Catalog.Standby, err = s.cfg.Standby(ctx, s.cfg.Meta)
	}
	if err == nil {
		resp.Catalog.Restores, err = s.cfg.Restores(ctx, s.cfg.Meta)
	}
	return resp, err
}

// ListBackups implements BackupService.
func (s *Service) ListBackups(ctx context.Context, req *pb.ListBackupsRequest) (*pb.ListBackupsResponse, error) {
	resp := &pb.ListBackupsResponse{}
	return resp, s.withStorage(req.Url, func(st backup.Storage) (err error) {
		resp.Backups, err = backup.List(ctx, st)
		return err
	})
}

// checkSchedule also brings the times into the form that the catalog keeps.
func (s *Service) checkSchedule(ctx context.Context, sc *pb.BackupSchedule) error {
	if !regexp.MustCompile(`^\w[\w.-]{0,62}$`).MatchString(sc.GetName()) {
		return invalid("the name of a schedule must have 1 to 63 letters, digits, dots, dashes or underscores")
	}
	times, err := parseCron(sc.Cron, s.cfg.Clock.Wall())
	if err != nil {
		return invalid(`times %.64q: %v; examples are "30 2 * * *", "@daily" and "@every 6h"`, sc.Cron, err)
	}
	sc.Cron = times
	if sc.Keep == 0 {
		return invalid("a schedule must keep at least one backup")
	}
	return s.checkSpec(ctx, sc.Spec)
}

// SetBackupSchedule implements BackupService.
func (s *Service) SetBackupSchedule(ctx context.Context, req *pb.SetBackupScheduleRequest) (*pb.SetBackupScheduleResponse, error) {
	asked, resp := req.Schedule, &pb.SetBackupScheduleResponse{}
	if err := s.checkSchedule(ctx, asked); err != nil {
		return nil, err
	}
	after, err := s.latestIDTime(ctx, asked.Spec.Url)
	if err != nil {
		return nil, err
	}
	return resp, s.change(ctx, func(c catalog) error {
		if err := c.checkContinuous(asked); err != nil {
			return err
		}
		sc := c.schedule(asked.Name)
		switch {
		case sc.GetSpec().GetEncrypted() && !asked.Spec.Encrypted:
			return invalid("schedule %s is encrypted, but no node has backup-key-file: give every node the key file. %s",
				sc.Name, toStopEncrypting)
		case sc == nil && len(c.Schedules) >= maxSchedules:
			return failedPrecondition("there are %d schedules, which is the limit: remove one", maxSchedules)
		case sc == nil || !sameTarget(sc.Spec, asked.Spec):
			c.Schedules = slices.DeleteFunc(c.Schedules, func(old *pb.BackupSchedule) bool { return old == sc })
			sc = &pb.BackupSchedule{Name: asked.Name, CreatedMs: s.nowMS(), NextMs: s.nowMS()}
			c.Schedules = append(c.Schedules, sc)
		case sc.LastError != "", isMissing(c.stored(sc.Spec)), c.lastGoodMS(sc) < sc.LastGoodMs,
			sc.Continuous && c.Archive.GetRound() > 0 && c.Archive.Base+c.Archive.NextBase+c.Archive.Damage == "":
			sc.NextMs = s.nowMS()
		case sc.Cron != asked.Cron:
			sc.NextMs = unixMS(nextRun(asked, s.cfg.Clock.Wall()))
		}
		sc.Spec, sc.Cron, sc.Keep, sc.KeepMs, sc.FullEveryMs = asked.Spec, asked.Cron, asked.Keep, asked.KeepMs, asked.FullEveryMs
		sc.Continuous = asked.Continuous
		c.dropStaleArchive()
		if a := c.Archive; a != nil && sc.Continuous {
			a.AcceptedLosses = a.Losses
		}
		resp.Schedule = proto.CloneOf(sc)
		if sc.Continuous && c.Archive == nil && after.IsZero() { // the first round brings the backup forward, usually within a second
			sc.NextMs, resp.Schedule.NextMs = s.nowMS()+uint64(firstRoundWait.Milliseconds()), s.nowMS()
		}
		if !after.IsZero() { // the coordinator does not look at the location before it chooses an id
			c.queueDue(s.cfg.Clock.Wall(), after)
		}
		return nil
	})
}

// RemoveBackupSchedule implements BackupService.
func (s *Service) RemoveBackupSchedule(ctx context.Context, req *pb.RemoveBackupScheduleRequest) (*pb.RemoveBackupScheduleResponse, error) {
	resp := &pb.RemoveBackupScheduleResponse{}
	return resp, s.change(ctx, func(c catalog) error {
		if resp.Schedule = c.schedule(req.Name); resp.Schedule == nil {
			return status.Errorf(codes.NotFound, "no schedule %.64q: see `shardctl backup schedule list`", req.Name)
		}
		c.Schedules = slices.DeleteFunc(c.Schedules, func(sc *pb.BackupSchedule) bool { return sc == resp.Schedule })
		c.dropStaleArchive()
		return nil
	})
}
