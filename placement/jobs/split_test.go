package jobs

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/placement"
)

// scanningCluster has shards of the largest automatic size, whose leaders scan them at 64 MiB/s to find split keys.
type scanningCluster struct{ Cluster }

func (c scanningCluster) Shard(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error) {
	s, err := c.Cluster.Shard(ctx, id)
	if err == nil {
		for i := range s.Progress {
			s.Progress[i].Bytes = defaults.MaxSplitBytes
		}
	}
	return s, err
}

func (c scanningCluster) Split(ctx context.Context, ask SplitCommand) error {
	if !ctxutil.Sleep(ctx, time.Duration(ask.Bytes/(64<<20))*time.Second) {
		return ctx.Err()
	}
	return c.Cluster.Split(ctx, ask)
}

func TestASplitWaitsForTheScanOfALargeShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		r := b.stoppedRunner(4)
		r.cluster = scanningCluster{r.cluster}
		j := b.start(r, placement.JobSpec{Kind: placement.JobSplit, Shard: 2, Parts: 2})
		b.background(r.Run)
		time.Sleep(3 * time.Minute)
		if j = b.stored(j.ID); j.State != placement.JobDone || j.Ended-j.Started < 120_000 {
			t.Errorf("the job is %s after %d ms: %s", j.State, j.Ended-j.Started, j.Error)
		}
	})
}
