package restore_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// workingClock advances by a microsecond with each reading. In virtual time, work would otherwise take no time and earn no pause.
type workingClock struct {
	clock.Clock
	readings atomic.Int64
}

func (c *workingClock) Boot() time.Duration {
	return c.Clock.Boot() + time.Duration(c.readings.Add(1000))
}

func TestBackupsAndRestoresPauseOnlyWhileForegroundWritesAreSlow(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		c := clienttest.Start(t, clienttest.WithSplits([]byte("b")), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			cfg.Settings.Backup.Dir, cfg.Clock = dir, &workingClock{Clock: cfg.Clock}
		}))
		f := &fixture{Cluster: c, T: t, ctx: t.Context(), db: c.Client(t)}
		paused := func() (seconds float64) {
			for _, n := range c.Nodes() {
				seconds += testutil.Sum(t, n.Metrics(), "shardd_admission_background_pause_seconds_total")
			}
			return seconds
		}
		backUpAndRestore := func(name string, pauses bool) {
			before := paused()
			job, err := c.Admin().CreateBackup(f.ctx, &pb.BackupSpec{Url: name, StartKey: []byte("k"), EndKey: []byte("l")})
			f.must(err)
			_, err = c.Admin().WaitBackup(f.ctx, job.GetId(), nil)
			f.must(err)
			between := paused()
			_, err = c.Admin().Restore(f.ctx, &pb.RestoreRequest{Url: name, ToPrefix: []byte(name)}, nil)
			f.must(err)
			if after := paused(); (between > before) != pauses || (after > between) != pauses {
				t.Errorf("%s: the backup paused for %g s, and the restore for %g s", name, between-before, after-between)
			}
		}
		for i := range 100 { // enough work for a pause of a millisecond
			_, err := f.db.All().Put(f.ctx, keyOf(i), make([]byte, 64<<10))
			f.must(err)
		}
		time.Sleep(time.Second)
		backUpAndRestore("quiet", false)

		// Links that keep changing their latency make every other put slow. That delays the puts for most of the time, so no trial
		// takes it for a baseline.
		ctx, stop := context.WithCancel(f.ctx)
		var writing sync.WaitGroup
		defer writing.Wait()
		defer stop()
		writing.Go(func() {
			for i := 0; ctxutil.Sleep(ctx, 20*time.Millisecond); i++ {
				c.SetPeerLatency(time.Duration(i%2) * 100 * time.Millisecond)
				_, _ = f.db.All().Put(ctx, []byte("a"), nil) // only the load matters
			}
		})
		time.Sleep(2 * time.Second)
		backUpAndRestore("slow", true)
	})
}
