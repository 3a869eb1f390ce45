package backups

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
)

// These limits keep the catalog within one value, even with the longest keys and URLs.
const (
	maxJobs      = 48
	maxQueued    = 16 // beside one for each schedule
	maxSchedules = 16
	maxErrorText = 1024
)

const (
	queued     = pb.BackupState_BACKUP_STATE_QUEUED
	running    = pb.BackupState_BACKUP_STATE_RUNNING
	finishing  = pb.BackupState_BACKUP_STATE_FINISHING
	failing    = pb.BackupState_BACKUP_STATE_FAILING
	cancelling = pb.BackupState_BACKUP_STATE_CANCELLING
	done       = pb.BackupState_BACKUP_STATE_DONE
	failed     = pb.BackupState_BACKUP_STATE_FAILED
	cancelled  = pb.BackupState_BACKUP_STATE_CANCELLED
)

func hasEnded(j *pb.BackupJob) bool {
	return j.State == done || j.State == failed || j.State == cancelled
}

func stateName(s pb.BackupState) string {
	return strings.ToLower(strings.TrimPrefix(s.String(), "BACKUP_STATE_"))
}

// errorText returns an error as the catalog keeps it.
func errorText(err error) string {
	text := longjob.Text(err)
	return strings.ToValidUTF8(text[:min(len(text), maxErrorText)], "?")
}

// catalog is the one record of all jobs and schedules.
type catalog struct{ *pb.BackupCatalog }

// update reads the catalog, and writes it if change has altered it. change runs again if another one was quicker.
func (s *Service) update(ctx context.Context, change func(catalog) error) error {
	return s.updateIn(ctx, s.cfg.Meta, change)
}

func (s *Service) read(ctx context.Context) (now catalog, err error) {
	err = s.update(ctx, func(c catalog) error {
		now = c
		return nil
	})
	return now, err
}

func (s *Service) updateIn(ctx context.Context, meta placement.KV, change func(catalog) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	key := placement.BackupsKey()
	for {
		value, version, err := meta.Get(ctx, key)
		if err != nil {
			return status.Errorf(codes.Unavailable, "read the catalog of backups: %v", err)
		}
		before := new(pb.BackupCatalog)
		if err := proto.Unmarshal(value, before); err != nil {
			return status.Errorf(codes.DataLoss, "catalog of backups: %v", err)
		}
		s.show(before)
		after := proto.CloneOf(before)
		if err := change(catalog{after}); err != nil || proto.Equal(before, after) {
			return err
		}
		if value, err = proto.Marshal(after); err != nil {
			return err
		}
		check := wire.Sub{Code: wire.OpCheckVersion, Key: key, Arg: version}
		if version == 0 {
			check.Code = wire.OpCheckAbsent
		}
		if err := meta.Apply(ctx, []wire.Sub{check, {Code: wire.OpPut, Key: key, Value: value}}); err == nil {
			s.show(after)
			return nil
		} else if !errors.Is(err, placement.ErrConflict) {
			return status.Errorf(codes.Unavailable, "write the catalog of backups: %v", err)
		}
	}
}

// find returns the first element that matches, or nil.
func find[T any](list []*T, match func(*T) bool) *T {
	if i := slices.IndexFunc(list, match); i >= 0 {
		return list[i]
	}
	return nil
}

func (c catalog) job(id string) *pb.BackupJob {
	return find(c.Jobs, func(j *pb.BackupJob) bool { return j.Id == id })
}

func (c catalog) schedule(name string) *pb.BackupSchedule {
	return find(c.Schedules, func(s *pb.BackupSchedule) bool { return s.Name == name })
}

// scheduleOf returns the schedule of a job, unless that is gone or is about other backups by now.
func (c catalog) scheduleOf(j *pb.BackupJob) *pb.BackupSchedule {
	if sc := c.schedule(j.Schedule); sc != nil && sameTarget(sc.Spec, j.Spec) {
		return sc
	}
	return nil
}

// isFailing reports whether the last attempt of a schedule has made no backup.
func (c catalog) isFailing(sc *pb.BackupSchedule) bool {
	for _, j := range slices.Backward(c.Jobs) {
		if c.scheduleOf(j) == sc && j.State != queued && j.State != running {
			return j.State != finishing && j.State != done
		}
	}
	return sc.LastError != ""
}

func spanOf(spec *pb.BackupSpec) backup.Span {
	return backup.Span{Start: spec.StartKey, End: spec.EndKey}
}

func sameTarget(a, b *pb.BackupSpec) bool { return a.Url == b.Url && spanOf(a).Equal(spanOf(b)) }

// add queues a job. Its id is above all before it and above floor, whatever the clocks say.
func (c catalog) add(j *pb.BackupJob, now, floor time.Time) {
	if n := len(c.Jobs); floor.After(now) && (n == 0 || backup.NewID(floor) > c.Jobs[n-1].Id) {
		now = floor.Add(time.Minute) // clear of the ids that the other cluster goes on to use
	}
	j.Id, j.State, j.Progress = backup.NewID(now), queued, &pb.BackupProgress{}
	if n := len(c.Jobs); n > 0 && j.Id <= c.Jobs[n-1].Id {
		last, _ := backup.ParseID(c.Jobs[n-1].Id) // it was made here
		j.Id = backup.NewID(last.Add(time.Millisecond))
	}
	if i := slices.IndexFunc(c.Jobs, hasEnded); i >= 0 && len(c.Jobs) >= maxJobs {
		c.Jobs = slices.Delete(c.Jobs, i, i+1)
	}
	c.Jobs = append(c.Jobs, j)
}

// claim gives the oldest job that has not ended to a node, and thereby takes it from any other. It returns nil without one.
func (c catalog) claim(node base.StoreID, nowMS uint64) *pb.BackupJob {
	j := find(c.Jobs, func(j *pb.BackupJob) bool { return !hasEnded(j) })
	if j == nil {
		return nil
	}
	if a := c.Archive; j.Runs == 0 && a.GetRound() > 0 && j.Schedule == a.Schedule && sameTarget(j.Spec, a.Target) {
		j.Timeline, j.StartRound = a.Timeline, a.Round // H7: before its view opens
	}
	j.Coordinator, j.Runs, j.StartedMs = uint64(node), j.Runs+1, cmp.Or(j.StartedMs, nowMS)
	if j.State == queued && j.Deletes != "" {
		j.State = finishing
	} else if j.State == queued {
		j.State = running
	}
	return j
}

// noteEnd keeps what has to outlast the record of a job.
func (c catalog) noteEnd(j *pb.BackupJob) {
	good := j.State == done && j.Deletes == ""
	if good && j.Schedule == "" {
		c.LastGoodMs = j.Progress.MomentMs
	}
	if j.State == done {
		c.noteBase(j)
	}
	sc := c.scheduleOf(j)
	if sc == nil {
		return
	}
	if sc.LastError = j.Error; good {
		if sc.LastGoodMs = j.Progress.MomentMs; j.Progress.Base == "" {
			sc.LastFullMs = sc.LastGoodMs
		}
	}
}
