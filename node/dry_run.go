package node

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
)

// A dry run of a job is refused whenever its start would be, because both are planned by the same code. This file looks for
// obstacles that a job meets only after it has started, and at which it fails or waits. It changes nothing.

// dryRun finds the obstacles of jobs. It runs on the leader of the meta shard.
type dryRun struct{ m *member }

type nodeStatuses = map[base.StoreID]placement.NodeStatus

// reportedNodes returns the nodes. A new leader of the meta shard first waits for their reports, so that it takes none for down.
func (dry dryRun) reportedNodes(ctx context.Context) (nodeStatuses, error) {
	return dry.m.jobs.AwaitReports(ctx, 0, dry.m.peers.ids())
}

// addObstacles ends the plan of a dry run with a step that names its obstacles, if it has any.
func (dry dryRun) addObstacles(ctx context.Context, j *placement.Job) error {
	found, err := dry.obstacles(ctx, &j.Spec)
	if err != nil || len(found) == 0 {
		return err
	}
	if len(found) > maxNames {
		found = append(found[:maxNames], fmt.Sprintf("and %d more", len(found)-maxNames))
	}
	j.Steps = slices.DeleteFunc(j.Steps, func(s placement.Step) bool { return s.Name == placement.StepBlocked })
	j.Steps = append(j.Steps, placement.Step{Name: placement.StepBlocked, State: placement.StepWaiting, Detail: strings.Join(found, "; ")})
	return nil
}

func (dry dryRun) obstacles(ctx context.Context, s *placement.JobSpec) ([]string, error) {
	nodes, err := dry.reportedNodes(ctx)
	if err != nil {
		return nil, err
	}
	switch {
	case s.Kind == placement.JobDecommission, s.Kind == placement.JobDrain && s.Replicas:
		shards, err := dry.m.jobs.Holding(ctx, s.From)
		if err != nil {
			return nil, err
		}
		return dry.blockers(s.From, nodes, shards), nil
	case s.Kind == placement.JobMerge:
		return dry.mergeObstacles(ctx, s, nodes)
	case s.Kind == placement.JobSplit && len(s.Keys) == 0:
		return dry.splitObstacles(ctx, s)
	case s.Kind == placement.JobSplit:
		var shards []*base.Descriptor
		for _, key := range s.Keys { // they ascend
			if len(shards) > 0 && shards[len(shards)-1].Contains(key) {
				continue
			}
			d, err := jobCluster{dry.m}.Find(ctx, key)
			if err != nil {
				return nil, err
			}
			shards = append(shards, d)
		}
		return withoutQuorum(shards, nodes), nil
	}
	return nil, nil
}

// withoutQuorum returns a line about the shards that can change nothing because most of their voters are down, if there are any.
func withoutQuorum(shards []*base.Descriptor, nodes nodeStatuses) []string {
	var lost nameList
	for _, d := range shards {
		if !survivesWithout(d, 0, func(s base.StoreID) bool { return nodes[s].Alive }) {
			lost.add(d.Shard.String())
		}
	}
	if lost.n == 0 {
		return nil
	}
	return []string{lost.text("no quorum") + "; start the nodes that are down, or see docs/runbooks/quorum-loss.md"}
}

// mergeObstacles knows that a merge needs voters only, and a confirmation from every node of the left shard.
func (dry dryRun) mergeObstacles(ctx context.Context, s *placement.JobSpec, nodes nodeStatuses) (out []string, err error) {
	for _, id := range []base.ShardID{s.Shard, s.Right} {
		now, err := dry.m.shardStatus(ctx, id)
		if err != nil {
			return nil, err
		}
		for _, r := range now.Desc.Replicas {
			switch {
			case r.Role == base.RoleLearner:
				out = append(out, fmt.Sprintf("%s has a learner on %s: promote or remove it", id, r.Store))
			case id == s.Shard && !nodes[r.Store].Alive:
				out = append(out, fmt.Sprintf("%s has a replica on %s, which is down: start it, or move the replica", id, r.Store))
			}
		}
	}
	return out, nil
}

// splitObstacles has the leader choose the keys of a split. The request brings no ids for new shards, so a leader of any
// release refuses it in the end, with InvalidArgument.
func (dry dryRun) splitObstacles(ctx context.Context, s *placement.JobSpec) ([]string, error) {
	now, err := dry.m.shardStatus(ctx, s.Shard)
	if err != nil {
		return nil, err
	}
	req := jobCluster{dry.m}.splitRequest(jobs.SplitCommand{Desc: now.Desc, By: s.By, Parts: s.Parts})
	_, _, err = callLeader(ctx, dry.m, s.Shard, req, (*internalService).SplitShard, pb.InternalServiceClient.SplitShard)
	switch status.Code(err) {
	case codes.InvalidArgument:
		return nil, nil
	case codes.FailedPrecondition, codes.Aborted:
		return []string{status.Convert(err).Message()}, nil
	}
	return nil, err
}

// blockers returns one line for each reason why shards cannot leave a node.
func (dry dryRun) blockers(node base.StoreID, nodes nodeStatuses, shards []*base.Descriptor) []string {
	sizes := make(map[base.ShardID]uint64, len(shards))
	dry.m.plan.mu.Lock()
	if v := dry.m.plan.view; v != nil {
		for _, d := range shards {
			if sh := v.Shard(d.Shard); sh != nil {
				sizes[d.Shard] = sh.Size
			}
		}
	}
	dry.m.plan.mu.Unlock()

	type reason struct {
		rule, why string
		replicas  int
	}
	var order []reason
	stuck := make(map[reason][]base.ShardID)
	p, pick := dry.m.rules.get(), jobCluster{dry.m}.Picker(node)
	after := maps.Clone(nodes)
	for _, d := range shards {
		why := placeReplica(d, sizes[d.Shard], after, pick)
		if why == "" {
			continue
		}
		e := p.effective(d.Start)
		r := reason{e.Name, why, e.Replicas}
		if stuck[r] == nil {
			order = append(order, r)
		}
		stuck[r] = append(stuck[r], d.Shard)
	}
	out := withoutQuorum(shards, nodes)
	for _, r := range order {
		what := fmt.Sprintf("the replica of %s", stuck[r][0])
		if n := len(stuck[r]); n > 1 {
			what = fmt.Sprintf("the replicas of %d shards, %s first of them", n, stuck[r][0])
		}
		out = append(out, fmt.Sprintf("rule %s wants %d replicas: no other node could take %s (%s): add a node that could, or mend those",
			r.rule, r.replicas, what, r.why))
	}
	return out
}

// placeReplica picks a node with room for a replica, and counts the replica there. It says why if there is none.
func placeReplica(d *base.Descriptor, size uint64, nodes nodeStatuses, pick func(*base.Descriptor, nodeStatuses) (base.StoreID, string)) string {
	candidates := maps.Clone(nodes)
	for id, n := range candidates {
		if n.FreeBytes > 0 && size > n.FreeBytes && n.Unfit() == "" {
			n.Level = "it would run full"
			candidates[id] = n
		}
	}
	to, why := pick(d, candidates)
	if to == 0 {
		return cmp.Or(why, "there is none")
	}
	n := nodes[to]
	n.Replicas++
	if n.FreeBytes > 0 {
		n.FreeBytes = max(n.FreeBytes-size, 1) // 0 would mean that it is not known
	}
	nodes[to] = n
	return ""
}
