package backups

import (
	"context"
	"time"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
)

const heartbeatInterval = 5 * time.Second

// startHeartbeats keeps a copy of the cluster from deleting what the job needs (B3). It ignores failures: the job meets and reports the
// same ones, and a heartbeat that stays behind expires.
func (j *job) startHeartbeats(ctx context.Context) (stop func()) {
	if j.claimed.Deletes != "" {
		return func() {}
	}
	st, err := backup.Open(j.claimed.Spec.Url, backup.WithTimeout(j.s.cfg.Access, archiveTimeout))
	if err != nil {
		return func() {}
	}
	last, _ := backup.WriteHeartbeat(ctx, st, j.claimed.Id, j.s.time.read().Now)
	stopHeartbeats := longjob.Every(ctx, heartbeatInterval, func(context.Context) { // a cancelled upload might arrive later
		if next, err := backup.WriteHeartbeat(ctx, st, j.claimed.Id, j.s.time.read().Now); err == nil {
			_ = st.Delete(ctx, last)
			last = next
		}
	})
	return func() {
		stopHeartbeats()
		_ = st.Delete(ctx, last)
		_ = st.Close()
	}
}

// dropOldHeartbeats deletes those of earlier coordinators. A cluster and its copy may both run a job with this id, even in its first
// run, so the other one gets the time to write the next.
func (j *job) dropOldHeartbeats(ctx context.Context, st backup.Storage) error {
	names, err := backup.Heartbeats(ctx, st, j.claimed.Id, j.s.time.read().Now)
	if len(names) > 0 {
		ctxutil.Sleep(ctx, 2*heartbeatInterval)
	}
	for i := 0; i < len(names) && err == nil; i++ {
		err = st.Delete(ctx, names[i])
	}
	return err
}
