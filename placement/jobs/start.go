package jobs

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
)

const (
	// heardTimeout is how long a new job waits for nodes that this meta leader has not heard from yet.
	heardTimeout = 5 * time.Second
	// driverYields is how long a person's job waits until a job of the driver has left its shard in a whole
	// configuration.
	driverYields = 30 * time.Second
)

// Start plans a job and, unless it is a dry run, records it.
func (r *Runner) Start(ctx context.Context, s placement.JobSpec, dry bool) (*placement.Job, error) {
	s.Keys = sortedKeys(s.Keys)
	if err := placement.CheckSpec(s); err != nil {
		return nil, err
	}
	j, err := r.planFree(ctx, s, dry)
	if err != nil {
		return nil, err
	}
	j.Started = uint64(r.clock.Wall().UnixMilli())
	j.Updated = j.Started
	if dry {
		return j, nil
	}
	if err := r.dir.CreateJob(ctx, j); err != nil {
		if _, busy := errors.AsType[*placement.BusyError](err); busy || errors.Is(err, placement.ErrInvalid) {
			return nil, err
		}
		return nil, fmt.Errorf("%w (check with shardctl jobs list): %v", ErrMayHaveStarted, err)
	}
	r.Drains.Forget()
	r.Search()
	r.log.Info("job requested", "job", j.ID.String(), "by", j.Spec.Asker, "kind", j.Spec.Kind.String(), "shard", uint64(j.Spec.Shard),
		"from", uint64(j.Spec.From), "to", uint64(j.Spec.To))
	return j, nil
}

// planFree plans a job of a person. One of the driver's that is in its way is cancelled first: people come before it.
// A dry run is refused whenever the job would be, and cancels nothing.
func (r *Runner) planFree(ctx context.Context, s placement.JobSpec, dry bool) (*placement.Job, error) {
	until := r.clock.Boot() + driverYields
	for cancelled := placement.JobID(0); ; {
		j, err := r.Plan(ctx, s, dry)
		if err != nil {
			return nil, err
		}
		err = r.dir.Busy(ctx, j)
		var busy *placement.BusyError
		if !errors.As(err, &busy) {
			return j, err
		}
		other, oerr := r.dir.Job(ctx, busy.Job)
		if oerr == nil && !other.State.Ended() && other.Spec.Origin != placement.OriginDriver || r.clock.Boot() >= until {
			return nil, err
		}
		if dry {
			return j, nil
		}
		if busy.Job != cancelled {
			if _, cerr := r.Cancel(ctx, busy.Job); cerr != nil && !errors.Is(cerr, placement.ErrEnded) {
				return nil, cerr
			}
			cancelled = busy.Job
		}
		if !ctxutil.Sleep(ctx, r.poll) {
			return nil, err
		}
	}
}

// sortedKeys is a list of keys in order, each once.
func sortedKeys(keys [][]byte) [][]byte {
	out := slices.Clone(keys)
	slices.SortFunc(out, bytes.Compare)
	return slices.CompactFunc(out, bytes.Equal)
}

// Plan checks a requested job against the present state of the cluster.
func (r *Runner) Plan(ctx context.Context, s placement.JobSpec, dry bool) (*placement.Job, error) {
	switch s.Kind {
	case placement.JobVerify:
		if s.Shard != 0 {
			if _, err := r.cluster.Shard(ctx, s.Shard); err != nil {
				return nil, err
			}
		}
		step := placement.Step{Name: stepVerify, State: placement.StepWaiting}
		return &placement.Job{Spec: s, State: placement.JobRunning, Steps: []placement.Step{step}}, nil
	case placement.JobDrain, placement.JobDecommission:
		return r.planDrain(ctx, s, dry)
	case placement.JobSplit:
		return r.planSplit(ctx, s)
	case placement.JobScatter:
		return r.planScatter(ctx, s)
	case placement.JobMerge:
		return r.planMerge(ctx, s)
	}
	now, err := r.cluster.Shard(ctx, s.Shard)
	if err != nil {
		return nil, err
	}
	involved := append(base.StoresOf(now.Desc), s.From, s.To)
	nodes, err := r.AwaitReports(ctx, s.To, involved)
	if err != nil {
		return nil, err
	}
	j, err := placement.PlanJob(s, now, nodes)
	if c, ok := r.cluster.(spreadCluster); ok && err == nil && s.Origin != placement.OriginDriver {
		// The person has named the nodes, and may know more than the rules do. So the job runs, and records the objection.
		if why := c.Objection(now.Desc, j.Spec); why != "" {
			j.Spec.Reason = fmt.Sprintf("warning: %s, so the placement driver may undo this change; "+
				"`shardctl zones explain %s` compares the nodes", why, s.Shard)
		}
	}
	return j, err
}

// AwaitReports returns the nodes. A new leader of the meta shard first waits for the reports of the nodes ids. It always
// waits for the first report of target, which may just have joined; 0 is no target.
func (r *Runner) AwaitReports(ctx context.Context, target base.StoreID, ids []base.StoreID) (
	map[base.StoreID]placement.NodeStatus, error) {
	until := r.clock.Boot() + heardTimeout
	for {
		nodes, err := r.cluster.Nodes(ctx)
		if err != nil {
			return nil, err
		}
		missing := false
		for _, id := range ids {
			n, known := nodes[id]
			missing = missing || known && !n.Heard
		}
		to, known := nodes[target]
		joining := known && !to.Heard
		if !joining && (!missing || !r.settling(nodes)) || r.clock.Boot() >= until {
			return nodes, nil
		}
		if !ctxutil.Sleep(ctx, r.poll) {
			return nil, ctx.Err()
		}
	}
}

// planDrain checks a drain. A dry run says which replicas would go where.
func (r *Runner) planDrain(ctx context.Context, s placement.JobSpec, dry bool) (*placement.Job, error) {
	nodes, err := r.AwaitReports(ctx, 0, []base.StoreID{s.From})
	if err != nil {
		return nil, err
	}
	node, ok := nodes[s.From]
	if !ok {
		return nil, Refusal("shardctl nodes list shows the nodes", "there is no node %s", s.From)
	}
	shards, err := r.Holding(ctx, s.From)
	if err != nil {
		return nil, err
	}
	s.Replicas = s.Replicas || s.Kind == placement.JobDecommission
	j := &placement.Job{Spec: s, State: placement.JobRunning}
	node.Draining = placement.DrainLeaders
	if s.Replicas {
		j.Total, node.Draining = uint64(len(shards)), placement.DrainReplicas
	}
	nodes[s.From] = node
	w := placement.DrainInput{Nodes: nodes, Shards: shards, Now: r.clock.Boot(), Pick: r.cluster.Picker(s.From)}
	j.Steps = placement.NextDrain(j, w).Steps
	if s.Replicas {
		j.Spec.Reason = r.drainWarning(s.From, shards, nodes)
	}
	if dry && s.Replicas {
		w.Pick = r.cluster.Picker(s.From) // the first function has already counted these replicas
		j.Steps = placement.PlanDrain(j, w, func(id base.ShardID) uint64 {
			look, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			if now, err := r.cluster.Shard(look, id); err == nil {
				return now.Bytes()
			}
			return 0
		})
	}
	for i := range j.Steps {
		j.Steps[i].State = placement.StepWaiting
	}
	return j, nil
}

// drainWarning names the first shard whose best target is less safe than the node that it leaves, as at the last node of a zone.
func (r *Runner) drainWarning(from base.StoreID, shards []*base.Descriptor, nodes map[base.StoreID]placement.NodeStatus) string {
	c, ok := r.cluster.(spreadCluster)
	pick, fits := r.cluster.Picker(from), r.cluster.Fits()
	if !ok || pick == nil {
		return ""
	}
	for _, d := range shards {
		to, _ := pick(d, nodes)
		if to == 0 || to == from || fits(d, from, to) {
			continue
		}
		leaving, _ := d.ReplicaOn(from)
		if why := c.Objection(d, placement.JobSpec{From: from, To: to, Learner: leaving.Role == base.RoleLearner}); why != "" {
			return fmt.Sprintf("warning: without %s, %s; to avoid that, add a node with the same labels", from, why)
		}
	}
	return ""
}

// Cancel asks a job to stop.
func (r *Runner) Cancel(ctx context.Context, id placement.JobID) (*placement.Job, error) {
	j, err := r.dir.CancelJob(ctx, id)
	if err != nil {
		return nil, err
	}
	r.poke(id)
	return r.Fresh(j), nil
}

// Undrain clears the drain mode of a node and cancels its running drain job.
func (r *Runner) Undrain(ctx context.Context, node base.StoreID) error {
	if err := r.dir.SetDraining(ctx, node, placement.DrainNone); err != nil {
		return err
	}
	return r.cancelEvacuation(ctx, placement.JobDrain, node)
}

// Recommission reverts the decommissioning of a node and cancels its job.
func (r *Runner) Recommission(ctx context.Context, node base.StoreID) error {
	if err := r.dir.SetCommission(ctx, node, placement.InCommission); err != nil {
		return err
	}
	return r.cancelEvacuation(ctx, placement.JobDecommission, node)
}

// cancelEvacuation cancels the running jobs of one kind that empty a node, after the node's mark has been cleared.
func (r *Runner) cancelEvacuation(ctx context.Context, kind placement.JobKind, node base.StoreID) error {
	r.Drains.Forget()
	jobs, err := r.dir.RunningJobs(ctx)
	if err != nil {
		return err
	}
	for _, j := range jobs {
		if j.Spec.Kind != kind || j.Spec.From != node {
			continue
		}
		if _, err := r.Cancel(ctx, j.ID); err != nil && !errors.Is(err, placement.ErrEnded) {
			return err
		}
	}
	return nil
}
