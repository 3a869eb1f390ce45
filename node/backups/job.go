package backups

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/placement"
)

// The life of a job. After a crash the next coordinator goes on in the state that the catalog has.
//
//	running     shards are copied; progress.json has those that are done, and in the end all
//	finishing   progress.json becomes the manifest; backups past their retention and garbage are removed
//	cancelling  what was written is removed
//	failing     the same

const (
	reportEvery = time.Second
	// A step is given up after maxTries failures without a shard done in between. The pauses add up to about ten minutes.
	maxTries   = 28
	firstPause = 200 * time.Millisecond
	lastPause  = 30 * time.Second
)

var errReplaced = errors.New("another node coordinates the job")

// job is one coordinator's run of a job.
type job struct {
	s       *Service
	claimed *pb.BackupJob // not changed
	log     *slog.Logger

	*longjob.Progress[*pb.BackupProgress]
	// These are guarded by Progress.
	trouble string
	tries   int
}

func newJob(s *Service, claimed *pb.BackupJob) *job {
	return &job{s: s, claimed: claimed, log: s.cfg.Logger.With("job", claimed.Id), Progress: longjob.NewProgress(proto.CloneOf(claimed.Progress))}
}

// tried notes a failure, or with nil that the job has come further. It returns the number of failures in a row.
func (j *job) tried(err error) (tries int) {
	j.Update(func(*pb.BackupProgress) {
		if err != nil {
			tries = j.tries + 1
		}
		j.trouble, j.tries = errorText(err), tries
	})
	return tries
}

// record writes the progress and what change does to the catalog, if the job is still this run's.
func (j *job) record(ctx context.Context, change func(catalog, *pb.BackupJob)) error {
	return j.s.update(ctx, func(c catalog) error {
		r := c.job(j.claimed.Id)
		if r.GetRuns() != j.claimed.Runs || hasEnded(r) {
			return errReplaced
		}
		j.Update(func(p *pb.BackupProgress) {
			r.Progress = proto.CloneOf(p)
			if r.State != failing {
				r.Error = j.trouble
			}
		})
		change(c, r)
		return nil
	})
}

// report records the progress, and returns the state of the job.
func (j *job) report(ctx context.Context) (state pb.BackupState, err error) {
	err = j.record(ctx, func(_ catalog, r *pb.BackupJob) { state = r.State })
	return state, err
}

// run returns nil once the job has ended, well or badly. After an error it is left to the next run.
func (j *job) run(ctx context.Context) error {
	j.log.Info("backup job started or resumed", "url", j.claimed.Spec.Url, "state", stateName(j.claimed.State), "run", j.claimed.Runs)
	ctx, resign := context.WithCancel(ctx)
	defer resign()
	copying, cancel := context.WithCancel(ctx)
	defer cancel()
	defer longjob.Every(ctx, reportEvery, func(ctx context.Context) {
		if state, err := j.report(ctx); errors.Is(err, errReplaced) || !j.s.cfg.Leads() {
			resign()
		} else if state == cancelling {
			cancel()
		}
	})()

	var err error
	r := j.claimed
	if r.State == running {
		if r, err = j.advance(ctx, j.retry(copying, (&copier{job: j}).copy)); err != nil {
			return err
		}
	}
	j.closeView(ctx)
	if r.State == finishing {
		if r, err = j.advance(ctx, j.retry(ctx, j.finish)); err != nil {
			return err
		}
	}
	switch r.State {
	case cancelling:
		return j.end(ctx, cancelled, nil)
	case failing:
		return j.end(ctx, failed, errors.New(r.Error))
	}
	if j.claimed.Deletes == "" {
		j.trackAt(ctx, j.s.nodes(), &pb.TrackWritesRequest{KeepViews: []string{j.Snapshot().ViewId}})
	}
	return j.end(ctx, done, nil)
}

// advance records how a step has ended. Nothing is removed before that, or the next run might build on it.
func (j *job) advance(ctx context.Context, failure error) (now *pb.BackupJob, err error) {
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	err = j.record(ctx, func(_ catalog, r *pb.BackupJob) {
		switch now = r; {
		case r.State == cancelling:
		case failure != nil:
			r.State, r.Error = failing, errorText(failure)
		default:
			r.State = finishing
		}
	})
	return now, err
}

// withStorage runs f on the job's location, and returns a status.
func (j *job) withStorage(f func(backup.Storage) error) error {
	return longjob.RunningStatus(withStorage(j.claimed.Spec.Url, j.s.cfg.Access, f))
}

// retry opens the location again for each try of a step.
func (j *job) retry(ctx context.Context, step func(context.Context, backup.Storage) error) error {
	defer j.tried(nil)
	return longjob.Retry{First: firstPause, Last: lastPause, Final: isFinal, GiveUp: func(f *longjob.Failure) bool {
		f.Count = j.tried(f.Err)
		j.log.Warn("backup job is delayed", "tries", f.Count, "err", longjob.Text(f.Err))
		return f.Count == maxTries
	}}.Do(ctx, func() error {
		return j.withStorage(func(st backup.Storage) error { return step(ctx, st) })
	})
}

func (j *job) closeView(ctx context.Context) {
	if id := j.Snapshot().ViewId; id != "" {
		_, _ = j.s.cfg.Views.CloseView(ctx, &pb.CloseViewRequest{ViewId: id}) // else it expires
	}
}

// finish makes the backup appear, or disappear. Every run writes the same manifest, so a late one does no harm.
func (j *job) finish(ctx context.Context, st backup.Storage) error {
	if j.claimed.Deletes != "" {
		return backup.DeleteManifest(ctx, st, j.claimed.Deletes)
	}
	st = backup.WithKey(st, j.Snapshot().KeyId)
	if _, err := backup.ReadManifest(ctx, st, j.claimed.Id); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	m, err := backup.ReadProgress(ctx, st, j.claimed.Id)
	if err != nil {
		return err
	}
	if m.Finished.IsZero() {
		return invalid("a previous coordinator overwrote the list of files: run the backup again")
	}
	return backup.WriteManifest(ctx, st, m)
}

func (j *job) end(ctx context.Context, state pb.BackupState, failure error) error {
	err := j.withStorage(func(st backup.Storage) error { return j.cleanUp(ctx, st, state) })
	if err != nil && failure == nil {
		failure = fmt.Errorf("files that are no longer needed were not removed: %s", longjob.Text(err))
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	// A report that finds the job ended would cancel ctx before this has its answer.
	if err := j.record(context.WithoutCancel(ctx), func(c catalog, r *pb.BackupJob) {
		r.State, r.Error, r.EndedMs = state, errorText(failure), j.s.nowMS()
		c.noteEnd(r)
	}); err != nil {
		return err
	}
	j.s.metrics.jobs.WithLabelValues(stateName(state)).Inc()
	if p := j.Snapshot(); failure == nil {
		j.log.Info("backup job ended", "state", stateName(state), "rows", p.Rows, "read_bytes", p.ReadBytes, "written_bytes", p.WrittenBytes)
	} else {
		j.log.Error("backup job ended", "state", stateName(state), "err", longjob.Text(failure))
	}
	return nil
}

// cleanUp removes the garbage of the job, and of the backups that it has deleted.
func (j *job) cleanUp(ctx context.Context, st backup.Storage, state pb.BackupState) (err error) {
	cluster, first, last := j.s.cfg.Cluster.String(), j.claimed.Id, j.claimed.Id
	if j.claimed.Deletes != "" {
		first, last = "", j.claimed.Deletes
		if cluster, err = backup.Owner(ctx, st, last); errors.Is(err, fs.ErrNotExist) {
			return nil // an earlier run has removed it, as the last file
		} else if err != nil {
			return err
		}
		var left []*pb.BackupInfo
		if left, err = backup.List(ctx, st); err == nil {
			err = j.pruneArchive(ctx, st, left)
		}
	} else if state == done && j.claimed.Schedule != "" {
		first, err = "", j.expire(ctx, st)
	}
	if err != nil {
		return err
	}
	garbage, err := backup.Garbage(ctx, st, cluster, first, last)
	if err != nil {
		return err
	}
	// If the job is still this run's, no other job has changed the location during the search. And garbage stays garbage (B3).
	if _, err := j.report(ctx); err != nil {
		return err
	}
	for _, name := range garbage {
		if err := st.Delete(ctx, name); err != nil {
			return err
		}
	}
	return nil
}

// expire deletes the manifests that the job's schedule keeps no longer, and the rounds of its archive that only those needed.
func (j *job) expire(ctx context.Context, st backup.Storage) error {
	list, err := backup.List(ctx, st)
	if err != nil {
		return err
	}
	if b := find(list, func(b *pb.BackupInfo) bool { return b.Error != "" }); b != nil {
		j.log.Warn("retention skips backups that it cannot read, and keeps the part of an archive that follows them", "backup", b.Id, "err", b.Error)
	}
	if last, err := j.s.cfg.LastRestore(ctx, j.s.cfg.Meta); err != nil {
		return err
	} else if j.s.time.restoreHolds(last) {
		j.log.Info("no backups are deleted while a restore is unfinished")
		return nil
	}
	var sc *pb.BackupSchedule
	var base string
	if err := j.record(ctx, func(c catalog, r *pb.BackupJob) { sc, base = c.scheduleOf(r), c.Archive.GetBase() }); err != nil || sc == nil {
		return err
	}
	created, err := j.clusterCreated(ctx)
	if err != nil {
		return err
	}
	now := j.s.time.read()
	ids := expired(madeSince(slices.Clone(list), created, now.Now), j.s.cfg.Cluster.String(), sc, now)
	// Until a restore point names a newer backup, this one is the only way to the newest points.
	ids = slices.DeleteFunc(ids, func(id string) bool { return id == base })
	for _, id := range ids {
		if err := backup.DeleteManifest(ctx, st, id); err != nil {
			return err
		}
		j.log.Info("backup deleted because its retention period ended", "backup", id, "schedule", sc.Name)
	}
	return j.pruneArchive(ctx, st, slices.DeleteFunc(list, func(b *pb.BackupInfo) bool { return slices.Contains(ids, b.Id) }))
}

func (j *job) clusterCreated(ctx context.Context) (time.Time, error) {
	cluster, err := placement.NewDirectory(j.s.cfg.Meta).Cluster(ctx)
	return timeOf(cluster.CreatedMS), err
}
