package control

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
)

// DryRun finds the obstacles at which a job would fail or wait after it has started. It changes nothing. A dry run is also
// rejected whenever the real start would be, because the same code plans both. All fields are required.
type DryRun struct {
	Dir     *placement.Directory
	Cluster *JobCluster
	Jobs    *jobs.Runner
	Policy  *PolicyCache
	Ops     *shardops.Client
	Peers   *cluster.Peers
}

type nodeStatuses = map[base.StoreID]placement.NodeStatus

// ReportedNodes returns the nodes. A new meta leader first waits for their reports, so that it does not mistake a node for
// down.
func (dry *DryRun) ReportedNodes(ctx context.Context) (nodeStatuses, error) {
	return dry.Jobs.AwaitReports(ctx, 0, dry.Peers.IDs())
}

// maxNames bounds the obstacles that a plan lists.
const maxNames = 5

// obstacles are what a job would meet, one line each.
type obstacles struct {
	// fatal obstacles make the job fail at once, and so fail the dry run too.
	fatal []string
	// transient obstacles make the job wait or leave shards out. They end when a node comes back, for example.
	transient []string
}

// AddObstacles appends to the plan of a dry run a step that lists its obstacles, if it has any. The search gets half of the
// caller's time. If the search fails, the step says so, because the job itself would still start.
func (dry *DryRun) AddObstacles(ctx context.Context, j *placement.Job) {
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/2)
		defer cancel()
	}
	found, err := dry.find(ctx, j)
	if err != nil {
		j.Steps = append(j.Steps, placement.Step{
			Name: "look for obstacles", State: placement.StepSkipped, Detail: "not done: " + status.Convert(err).Message(),
		})
		return
	}
	lines := slices.Concat(found.fatal, found.transient)
	if len(lines) == 0 {
		return
	}
	if len(lines) > maxNames {
		lines = append(lines[:maxNames], fmt.Sprintf("and %d more", len(lines)-maxNames))
	}
	step := placement.Step{Name: placement.StepBlocked, State: placement.StepWaiting, Detail: strings.Join(lines, "; ")}
	if len(found.fatal) > 0 {
		step.State = placement.StepFailed
	}
	j.Steps = append(slices.DeleteFunc(j.Steps, func(s placement.Step) bool { return s.Name == placement.StepBlocked }), step)
}

func (dry *DryRun) find(ctx context.Context, j *placement.Job) (obstacles, error) {
	nodes, err := dry.ReportedNodes(ctx)
	if err != nil {
		return obstacles{}, err
	}
	var shards []*base.Descriptor // these need a quorum; if the job names a shard, the plan has already reached its leader
	switch s := &j.Spec; {
	case s.Kind == placement.JobDecommission, s.Kind == placement.JobDrain && s.Replicas:
		if shards, err = dry.Jobs.Holding(ctx, s.From); err != nil {
			return obstacles{}, err
		}
		return obstacles{transient: dry.Blockers(s.From, nodes, shards)}, nil
	case s.Kind == placement.JobMerge:
		return dry.mergeObstacles(ctx, j, nodes)
	case s.Kind == placement.JobSplit && len(s.Keys) == 0:
		return dry.splitObstacles(ctx, s)
	case s.Kind == placement.JobSplit:
		shards, err = dry.shardsOf(ctx, s.Keys)
	case s.Kind == placement.JobVerify && s.Shard == 0:
		shards, err = dry.shardsIn(ctx, base.UserStart(), base.UserEnd())
	case s.Kind == placement.JobScatter && s.Shard == 0:
		shards, err = dry.shardsIn(ctx, s.Start, s.End)
	}
	return obstacles{transient: withoutQuorum(shards, nodes)}, err
}

// shardsOf returns the shards that contain the keys, which ascend.
func (dry *DryRun) shardsOf(ctx context.Context, keys [][]byte) (shards []*base.Descriptor, err error) {
	for _, key := range keys {
		if len(shards) > 0 && shards[len(shards)-1].Contains(key) {
			continue
		}
		d, err := dry.Cluster.Find(ctx, key)
		if err != nil {
			return nil, err
		}
		shards = append(shards, d)
	}
	return shards, nil
}

// shardsIn returns the shards that overlap a range of keys.
func (dry *DryRun) shardsIn(ctx context.Context, start, end []byte) (shards []*base.Descriptor, err error) {
	const perPage = 256
	for {
		page, err := dry.Dir.Lookup(ctx, start, perPage, false)
		if err != nil {
			return nil, err
		}
		for _, s := range page {
			if bytes.Compare(s.Desc.Start, end) >= 0 {
				return shards, nil
			}
			shards, start = append(shards, s.Desc), s.Desc.End
		}
		if len(page) < perPage {
			return shards, nil
		}
	}
}

// withoutQuorum returns a line about the shards that can change nothing because most of their voters are down, if there are any.
func withoutQuorum(shards []*base.Descriptor, nodes nodeStatuses) []string {
	var lost health.NameList
	for _, d := range shards {
		if !base.HasQuorum(d, func(s base.StoreID) bool { return nodes[s].Alive }) {
			lost.Add(d.Shard.String())
		}
	}
	if lost.Count == 0 {
		return nil
	}
	return []string{"no quorum: " + lost.String() + "; start the nodes that are down, or see docs/runbooks/quorum-loss.md"}
}

// mergeObstacles checks that both shards have voters only, and that every node of the left shard is up to confirm the merge.
func (dry *DryRun) mergeObstacles(ctx context.Context, j *placement.Job, nodes nodeStatuses) (out obstacles, err error) {
	// A job that holds one of the shards is the driver's, or the plan would have been refused. A merge cancels that job, and
	// the learner of a cancelled move is removed.
	learners := &out.fatal
	if dry.Dir.Busy(ctx, j) != nil {
		learners = &out.transient
	}
	for _, id := range []base.ShardID{j.Spec.Shard, j.Spec.Right} {
		now, err := dry.Ops.Status(ctx, id)
		if err != nil {
			return obstacles{}, err
		}
		for _, r := range now.Desc.Replicas {
			switch {
			case r.Role == base.RoleLearner:
				*learners = append(*learners, fmt.Sprintf("%s has a learner on %s: promote or remove it", id, r.Store))
			case id == j.Spec.Shard && !nodes[r.Store].Alive:
				out.transient = append(out.transient, fmt.Sprintf(
					"%s has a replica on %s, which is down: start it, or move the replica", id, r.Store))
			}
		}
	}
	return out, nil
}

// splitObstacles asks the shard's leader to choose the keys of a split. The request has no ids for the new shards, so a leader
// of any release rejects it with InvalidArgument once all other checks have passed.
func (dry *DryRun) splitObstacles(ctx context.Context, s *placement.JobSpec) (obstacles, error) {
	asked, err := dry.Ops.Status(ctx, s.Shard)
	if err != nil {
		return obstacles{}, err
	}
	req := dry.Cluster.SplitRequest(jobs.SplitCommand{Desc: asked.Desc, By: s.By, Parts: s.Parts})
	_, err = dry.Ops.Split(ctx, req)
	why := []string{status.Convert(err).Message()}
	switch status.Code(err) {
	case codes.InvalidArgument:
		return obstacles{}, nil
	case codes.Aborted:
		return obstacles{transient: why}, nil
	case codes.FailedPrecondition: // as for the job, the rejection counts only if the shard has not changed meanwhile
		if now, err := dry.Ops.Status(ctx, s.Shard); err == nil && now.Desc.Epoch == asked.Desc.Epoch {
			return obstacles{fatal: why}, nil
		}
	}
	return obstacles{}, err
}

// Blockers returns one line for each reason why shards cannot leave a node.
func (dry *DryRun) Blockers(node base.StoreID, nodes nodeStatuses, shards []*base.Descriptor) []string {
	type reason struct {
		rule, why string
		replicas  int
	}
	var order []reason
	stuck := make(map[reason][]base.ShardID)
	p, pick := dry.Policy.Cached(), dry.Cluster.Picker(node)
	for _, d := range shards {
		to, why := pick(d, nodes)
		if to != 0 {
			continue
		}
		e := p.Effective(d.Start)
		r := reason{e.Name, cmp.Or(why, "there is none"), e.Replicas}
		if stuck[r] == nil {
			order = append(order, r)
		}
		stuck[r] = append(stuck[r], d.Shard)
	}
	out := withoutQuorum(shards, nodes)
	for _, r := range order {
		what := fmt.Sprintf("the replica of %s", stuck[r][0])
		if n := len(stuck[r]); n > 1 {
			what = fmt.Sprintf("the replicas of %d shards, including %s", n, stuck[r][0])
		}
		out = append(out, fmt.Sprintf(
			"rule %s wants %d replicas, but no other node could take %s (%s): add a node, or fix the listed nodes",
			r.rule, r.replicas, what, r.why))
	}
	return out
}
