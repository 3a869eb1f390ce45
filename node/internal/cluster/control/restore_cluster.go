package control

import (
	"context"
	"errors"
	"fmt"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup/restore"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
)

// RestoreCluster gives a restore the operations on shards that it needs. Its methods serve as the functions of
// restore.Config, which documents them.
type RestoreCluster struct {
	Jobs   *JobCluster
	Peers  *cluster.Peers
	Engine *engine.Engine
	// StartJob starts a job on the meta leader.
	StartJob func(context.Context, *pb.StartJobRequest) (*pb.StartJobResponse, error)
}

func (c RestoreCluster) Nodes() int { return len(c.Peers.Others()) + 1 }

func (c RestoreCluster) Locate(ctx context.Context, key []byte) (*base.Descriptor, error) {
	d, err := c.Jobs.Find(ctx, key)
	if err != nil {
		return nil, err
	}
	now, err := c.Jobs.Shards.Status(ctx, d.Shard)
	if err != nil {
		return nil, err
	}
	if !now.Desc.Contains(key) {
		return nil, fmt.Errorf("the shard index does not show the last split of %s yet", d.Shard)
	}
	return now.Desc, nil
}

func (c RestoreCluster) Rules(ctx context.Context) (restore.SplitRules, error) {
	_, err := c.Jobs.Policy.Reload(ctx)
	return c.RulesAfter(0), err
}

// RulesAfter estimates the automatic split size from this node's store and its share of three replicas. Only the meta leader knows
// the other stores. If the estimate is wrong, the driver splits or merges the restored shards later.
func (c RestoreCluster) RulesAfter(restored uint64) restore.SplitRules {
	_, used := c.Engine.DiskStats()
	grown := plan.GrownSplitBytes(used + restored*3/uint64(max(c.Nodes(), 3)))
	return func(key []byte) ([]byte, uint64) {
		p := c.Jobs.Policy.Cached()
		size, group := p.splitTarget(key)
		if p.grows() && p.Effective(key).SplitSize == 0 {
			size = max(size, grown)
		}
		var groups []engine.KeyGroup
		if group.Count > 0 {
			groups = append(groups, group)
		}
		start, _ := engine.GroupStart(key, groups)
		return start, size
	}
}

func (c RestoreCluster) Split(ctx context.Context, d *base.Descriptor, keys [][]byte) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	return c.Jobs.Split(ctx, jobs.SplitCommand{Desc: d, Keys: keys})
}

func (c RestoreCluster) Scatter(ctx context.Context, span wire.Span) error {
	if d, err := c.Jobs.Find(ctx, span.Start); err != nil || len(d.Replicas) >= c.Nodes() {
		return err
	}
	spec := &pb.JobSpec{Kind: placement.JobScatter.String(), Start: span.Start, End: span.End}
	started, err := c.StartJob(ctx, &pb.StartJobRequest{Spec: spec})
	if err != nil {
		return err
	}
	for ; ; ctxutil.Sleep(ctx, cluster.PollInterval) {
		switch j, err := c.Jobs.Dir.Job(ctx, placement.JobID(started.Job.JobId)); {
		case err != nil:
			return err
		case j.State == placement.JobFailed:
			return errors.New(j.Error)
		case j.State.Ended() || ctx.Err() != nil:
			return ctx.Err()
		}
	}
}
