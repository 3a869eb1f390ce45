package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/rpc"
)

// The life cycle of a job. After a crash the next coordinator goes on in the state that the catalog has.
//
//	running     shards are copied; checkpoints have those that are done, and in the end progress.json has all
//	finishing   progress.json becomes the manifest; backups past their retention and garbage are removed
//	cancelling  what was written is removed
//	failing     the same

const (
	reportEvery = time.Second
	// A step is given up after maxAttempts failures without a shard done in between. The pauses add up to about ten minutes.
	maxAttempts = 28
	firstPause  = 200 * time.Millisecond
	lastPause   = 30 * time.Second
)

var errReplaced = errors.New("another node coordinates the job")

// job is one coordinator's run of a job.
type job struct {
	s       *Service
	claimed *pb.BackupJob // not changed
	log     *slog.Logger

	*longjob.Progress[*pb.BackupProgress]
	// These are guarded by Progress.
	trouble  string
	attempts int
}

func newJob(s *Service, claimed *pb.BackupJob) *job {
	return &job{s: s, claimed: claimed, log: s.cfg.Logger.With("job", claimed.Id), Progress: longjob.NewProgress(proto.CloneOf(claimed.Progress))}
}

// tried notes a failure, or with nil that the job has come further. It returns the number of failures in a row.
func (j *job) tried(err error) (attempts int) {
	j.Update(func(*pb.BackupProgress) {
		if err != nil {
			attempts = j.attempts + 1
		}
		j.trouble, j.attempts = errorText(err), attempts
	})
	return attempts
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
func (j *job) run(service context.Context) error {
	j.log.Info("backup job started or resumed", "url", j.claimed.Spec.Url, "state", stateName(j.claimed.State), "run", j.claimed.Runs)
	ctx, resign := context.WithCancel(service)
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

	stopHeartbeats := sync.OnceFunc(j.startHeartbeats(ctx))
	defer stopHeartbeats()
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
	stopHeartbeats()
	switch r.State {
	case cancelling:
		return j.end(ctx, service, cancelled, nil)
	case failing:
		return j.end(ctx, service, failed, errors.New(r.Error))
	}
	if j.claimed.Deletes == "" {
		j.trackAt(ctx, j.s.nodes(), &pb.TrackWritesRequest{KeepViews: []string{j.Snapshot().ViewId}})
	}
	return j.end(ctx, service, done, nil)
}

// advance records how a step has ended. Nothing is removed before that, or the next run might build on it.
func (j *job) advance(ctx context.Context, failure error) (now *pb.BackupJob, err error) {
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if rpc.CauseOf(failure) == rpc.DestinationFull {
		j.s.foundFull[j.claimed.Schedule] = true
	} else {
		delete(j.s.foundFull, j.claimed.Schedule)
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
	return errcode.RunningStatus(backup.Use(j.claimed.Spec.Url, j.s.cfg.Access, f))
}

// retry opens the location again for each try of a step.
func (j *job) retry(ctx context.Context, step func(context.Context, backup.Storage) error) error {
	defer j.tried(nil)
	pauses := ctxutil.Backoff{First: firstPause, Most: lastPause}
	return longjob.Retry{Pauses: pauses, Final: isFinal, GiveUp: func(f *longjob.Failure) bool {
		f.Count = j.tried(f.Err)
		j.log.Warn("backup job is delayed", "tries", f.Count, "err", longjob.Text(f.Err))
		return f.Count == maxAttempts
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
		return j.pruner(st).deleteManifest(ctx, j.claimed.Deletes)
	}
	st = backup.WithKey(st, j.Snapshot().KeyId)
	m, err := backup.ReadManifest(ctx, st, j.claimed.Id)
	missing := errors.Is(err, fs.ErrNotExist)
	if missing {
		m, err = backup.ReadProgress(ctx, st, j.claimed.Id)
	}
	switch {
	case err != nil:
		return err
	case !isOfView(m, j.Snapshot().ViewId):
		return invalid("a previous coordinator or a copy of the cluster overwrote the list of files: run the backup again")
	case missing:
		return backup.WriteManifest(ctx, st, m)
	}
	return nil
}

// isOfView reports whether a manifest is complete, and of a job's view. A copy of the cluster may run a job with the same id.
func isOfView(m *backup.Manifest, view string) bool {
	if len(m.Shards) > 0 {
		return !m.Finished.IsZero() && m.Shards[0].View == view
	}
	return !m.Finished.IsZero() && len(m.Pages) > 0 && m.View == view
}

// end cleans up until ctx ends, and then records the end of the job until the service stops.
func (j *job) end(ctx, service context.Context, state pb.BackupState, failure error) error {
	err := j.withStorage(func(st backup.Storage) error { return j.cleanUp(ctx, st, state) })
	if err != nil && failure == nil {
		failure = fmt.Errorf("files that are no longer needed were not removed: %s", longjob.Text(err))
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	// A report that finds the job ended would cancel ctx before this has its response.
	if err := j.record(service, func(c catalog, r *pb.BackupJob) {
		r.State, r.Error, r.EndedMs = state, errorText(failure), j.s.nowMS()
		c.noteEnd(r)
		c.expect()
	}); err != nil {
		return err
	}
	ctxutil.Poke(j.s.wakeChecks)
	j.s.metrics.jobs.WithLabelValues(stateName(state)).Inc()
	if p := j.Snapshot(); failure == nil {
		j.log.Info("backup job ended", "state", stateName(state), "rows", p.Rows, "read_bytes", p.ReadBytes, "written_bytes", p.WrittenBytes)
	} else {
		j.log.Error("backup job ended", "state", stateName(state), "err", longjob.Text(failure))
	}
	return nil
}

func (j *job) pruner(st backup.Storage) *pruner {
	return &pruner{s: j.s, storage: st, log: j.log, fence: func(ctx context.Context) (now catalog, err error) {
		err = j.record(ctx, func(c catalog, _ *pb.BackupJob) { now = c })
		return now, err
	}}
}

// cleanUp removes the garbage of the job, and what its deletion or its schedule's retention has made unnecessary.
func (j *job) cleanUp(ctx context.Context, st backup.Storage, state pb.BackupState) (err error) {
	if state != done {
		if err := j.dropOldHeartbeats(ctx, st); err != nil || j.claimed.Deletes != "" {
			return err
		}
	}
	p, cluster, id := j.pruner(st), j.s.cfg.Cluster.String(), j.claimed.Id
	switch {
	case j.claimed.Deletes != "":
		return p.afterDeletion(ctx, j.claimed.Deletes)
	case j.claimed.Schedule == "" || state == cancelled:
		return p.collect(ctx, cluster, id, id)
	case state == failed: // its own files go even if retention fails
		err = p.collect(ctx, cluster, id, id)
	}
	return cmp.Or(err, p.retain(ctx, j.claimed))
}
