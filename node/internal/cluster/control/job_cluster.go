package control

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
	"github.com/shardd/shardd/internal/leadrank"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/stores"
	"github.com/shardd/shardd/shard"
)

const (
	// diskTimeout bounds the request that checks whether a node still has a replica.
	diskTimeout = 2 * time.Second
	// maxSplitParts bounds the new shards of a split whose keys the leader chooses.
	maxSplitParts = 64
)

// JobCluster implements jobs.Cluster, whose documentation describes the methods. It gives the job runner the state of the
// cluster and carries out the steps of jobs. All fields are required.
type JobCluster struct {
	Shards  *shardops.Client
	Merger  *shardops.Merger
	Meta    *cluster.Meta
	Dir     *placement.Directory
	Reports *Reports
	View    *DriverView
	Index   *IndexWriter
	Policy  *PolicyCache
	// Running lists the jobs of the runner that calls this JobCluster. Only those calls use it.
	Running func() []*placement.Job
}

// CallError converts a gRPC status to a *jobs.CallError, because package jobs does not know gRPC.
func CallError(err error) error {
	if err == nil {
		return nil
	}
	out := &jobs.CallError{Text: status.Convert(err).Message(), Cause: err}
	switch status.Code(err) {
	case codes.NotFound:
		out.Kind = placement.ErrNotFound
	case codes.InvalidArgument:
		out.Kind = placement.ErrInvalid
	case codes.FailedPrecondition:
		out.Kind = jobs.ErrRefused
	case codes.Aborted:
		out.Kind = jobs.ErrAborted
	}
	return out
}

// Leads also begins the term in Reports, so that no job judges a node by the reports of an earlier term.
func (c *JobCluster) Leads() (term uint64, leads bool) {
	term, leads = c.Meta.Leads()
	if leads {
		c.Reports.EnterTerm(term)
	}
	return term, leads
}

func (c *JobCluster) Leader(d *base.Descriptor) base.StoreID { return c.Shards.Routes.LeaderOf(d) }

func (c *JobCluster) Shard(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error) {
	now, err := c.Shards.Status(ctx, id)
	return now, CallError(err)
}

func (c *JobCluster) Change(ctx context.Context, id base.ShardID, confVer uint64, changes []placement.Change) error {
	ops := map[placement.ChangeOp]shard.ReplicaOp{
		placement.ChangeAddLearner: shard.AddLearner, placement.ChangePromote: shard.Promote,
		placement.ChangeDemote: shard.Demote, placement.ChangeRemove: shard.Remove,
	}
	out := make([]shard.ReplicaChange, len(changes))
	for i, ch := range changes {
		out[i] = shard.ReplicaChange{Op: ops[ch.Op], Store: ch.Store, Replica: ch.Replica}
		if ch.Op == placement.ChangeAddLearner {
			c.View.Read(func(v *plan.ClusterView) { out[i].Repair = v.LacksVoter(id) })
		}
	}
	_, err := c.Shards.ChangeReplicas(ctx, id, confVer, out)
	return CallError(err)
}

func (c *JobCluster) Transfer(ctx context.Context, id base.ShardID, to base.StoreID) error {
	_, _, err := c.Shards.TransferLeader(ctx, id, to)
	return CallError(err)
}

func (c *JobCluster) Disk(ctx context.Context, at base.StoreID, id base.ShardID) placement.DiskState {
	ctx, cancel := context.WithTimeout(ctx, diskTimeout)
	defer cancel()
	switch status.Code(c.Shards.PollDeletion(ctx, at, id)) {
	case codes.OK:
		return placement.DiskHolds
	case codes.NotFound:
		return placement.DiskGone
	}
	st, reported := c.Reports.Latest.Stores()[at]
	if c.Reports.IsDown(st, reported) && !justStopped(st, reported) {
		return placement.DiskDown
	}
	return placement.DiskSilent
}

// justStopped computes placement.NodeStatus.JustStopped.
func justStopped(st stores.State, reported bool) bool {
	return reported && !st.Alive && st.LastSeen <= placement.AliveFor
}

// Fault returns why a replica has stopped for good, as its node reports it.
func (c *JobCluster) Fault(ctx context.Context, id base.ShardID, replica base.ReplicaDesc) string {
	return c.statusOf(ctx, id, replica).GetFaulted()
}

// KeptAside reports whether a stopped replica may hold the only copy of some writes.
func (c *JobCluster) KeptAside(ctx context.Context, id base.ShardID, replica base.ReplicaDesc) bool {
	return c.statusOf(ctx, id, replica).GetKeptAside()
}

// statusOf returns nil if the node does not respond.
func (c *JobCluster) statusOf(ctx context.Context, id base.ShardID, replica base.ReplicaDesc) *pb.ReplicaStatus {
	ctx, cancel := context.WithTimeout(ctx, diskTimeout)
	defer cancel()
	resp, err := c.Shards.Replica(ctx, replica.Store, id)
	if err != nil || base.ReplicaID(resp.Status.ReplicaId) != replica.Replica { // the node may still have an earlier replica
		return nil
	}
	return resp.Status
}

func (c *JobCluster) Verify(ctx context.Context, id base.ShardID, rate uint64, report func(placement.VerifyProgress)) (
	[]string, error) {
	findings, err := c.Shards.Verify(ctx, id, rate, report)
	return findings, CallError(err)
}

// Nodes also updates the members of the DriverView, so that a following call of Picker or Fits knows the same nodes.
func (c *JobCluster) Nodes(ctx context.Context) (map[base.StoreID]placement.NodeStatus, error) {
	term, leads := c.Meta.Leads()
	records, err := c.Reports.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	drains, err := jobs.ReadDrains(ctx, c.Dir)
	if err != nil {
		return nil, err
	}
	if leads {
		c.View.setMembers(term, records, drains, c.Reports.clock.Boot())
	}
	stores := c.Reports.Latest.Stores()
	out := make(map[base.StoreID]placement.NodeStatus, len(records))
	for _, r := range records {
		st, reported := stores[r.ID]
		out[r.ID] = placement.NodeStatus{
			ID: r.ID, Heard: reported, Alive: st.Alive, Draining: drains.Mode(r.ID), Level: st.Level, FreeBytes: st.FreeBytes,
			Unhealthy: st.Unhealthy, Replicas: st.Replicas, Leaders: st.Leaders, FormerReaders: st.FormerReaders,
			JustStopped: justStopped(st, reported),
		}
	}
	c.View.Read(func(v *plan.ClusterView) {
		for id, n := range out {
			if s := v.Store(id); s != nil {
				n.Weight = s.Weight()
				out[id] = n
			}
		}
	})
	return out, nil
}

func (c *JobCluster) Find(ctx context.Context, key []byte) (*base.Descriptor, error) {
	shards, err := c.Dir.Lookup(ctx, key, 1, false)
	if err != nil {
		return nil, CallError(cluster.DirectoryStatus(err))
	}
	if len(shards) == 0 || !shards[0].Desc.Contains(key) {
		return nil, fmt.Errorf("the shard index has no shard for key %.64x", key)
	}
	return shards[0].Desc, nil
}

// SplitRequest returns the request for a split, without the ids of the new shards.
func (c *JobCluster) SplitRequest(ask jobs.SplitCommand) *pb.SplitShardRequest {
	d, p := ask.Desc, c.Policy.Cached()
	size, group := p.splitTarget(d.Start)
	req := &pb.SplitShardRequest{
		ShardId: uint64(d.Shard), ConfVer: d.Epoch.ConfVer, Version: d.Epoch.Version, Keys: ask.Keys, Parts: ask.Parts,
		TargetBytes: size, GroupDelimiter: group.Delimiter, GroupCount: uint32(group.Count), GroupPrefix: group.Prefix,
	}
	if len(ask.Keys) == 0 {
		req.By = ask.By.String()
	}
	return req
}

func (c *JobCluster) Split(ctx context.Context, ask jobs.SplitCommand) error {
	req := c.SplitRequest(ask)
	fresh := len(ask.Keys)
	if fresh == 0 {
		parts := cmp.Or(int(ask.Parts), int(ask.Bytes/max(req.TargetBytes, 1))+2)
		fresh = min(max(parts-1, 1), maxSplitParts)
	}
	first, err := c.Dir.AllocIDs(ctx, placement.ShardIDs, fresh)
	if err != nil {
		return CallError(cluster.DirectoryStatus(err))
	}
	for i := range fresh {
		req.NewShardIds = append(req.NewShardIds, first+uint64(i))
	}
	descs, err := c.Shards.Split(ctx, req)
	if err != nil {
		return CallError(err)
	}
	c.Index.learn(descs)
	return nil
}

func (c *JobCluster) Merge(ctx context.Context, left, right base.ShardID, note func(string)) error {
	d, err := c.Merger.Merge(ctx, left, right, note)
	if err == nil {
		c.Index.learn([][]byte{d.Append(nil)})
	}
	return CallError(err)
}

func (c *JobCluster) Listing(id base.StoreID) (out []*base.Descriptor) {
	c.View.Read(func(v *plan.ClusterView) {
		if s := v.Store(id); s != nil {
			for sh := range s.Shards {
				if sh.ListedOn(id) != nil && sh.End != "" {
					out = append(out, sh.Desc())
				}
			}
		}
	})
	return out
}

// Copysets returns a function that returns the driver's copysets for a shard. The function asks the view once for each rule.
func (c *JobCluster) Copysets() func(*base.Descriptor) *copyset.Layout {
	policy := c.Policy.Cached()
	byRule := make(map[int]*copyset.Layout)
	return func(d *base.Descriptor) *copyset.Layout {
		rule := policy.Set.For(d.Start)
		layout, ok := byRule[rule]
		if !ok {
			c.View.Read(func(v *plan.ClusterView) { layout = v.Copysets(string(d.Start), string(d.End)) })
			byRule[rule] = layout
		}
		return layout
	}
}

// LeaderRank ranks a node as the leader of a shard, as the planner does.
func (c *JobCluster) LeaderRank(d *base.Descriptor, id base.StoreID) (rank leadrank.Rank) {
	c.View.Read(func(v *plan.ClusterView) { rank = v.LeaderRank(d, id) })
	return rank
}

// newPicker returns the planner's picker, which must be used under the lock of the DriverView. It returns nil if this node has
// never been the meta leader.
func (c *JobCluster) newPicker() (picker *plan.Picker) {
	c.View.Read(func(v *plan.ClusterView) {
		policy, now := c.Policy.Cached(), c.Reports.clock.Boot()
		running := c.View.withUnreported(c.View.operators(c.Running(), now))
		picker = plan.NewPicker(v, policy.PlanConfig(), now, running)
	})
	return picker
}

// Picker asks the planner. It vetoes the nodes to which a move would be refused, because the caller's statuses may be newer than
// the planner's picture.
func (c *JobCluster) Picker(from base.StoreID) func(*base.Descriptor, nodeStatuses) (base.StoreID, string) {
	picker := c.newPicker()
	if picker == nil {
		return placement.PickTarget
	}
	return func(d *base.Descriptor, nodes nodeStatuses) (to base.StoreID, why string) {
		veto := func(id base.StoreID) string {
			n := nodes[id]
			return n.Unfit()
		}
		c.View.Read(func(*plan.ClusterView) {
			to, why = from, picker.Waits(d, from)
			if why == "" {
				to, why = picker.Pick(d, from, veto)
			}
		})
		return to, why
	}
}

func (c *JobCluster) Fits() func(d *base.Descriptor, from, to base.StoreID) bool {
	picker := c.newPicker()
	return func(d *base.Descriptor, from, to base.StoreID) (fits bool) {
		c.View.Read(func(*plan.ClusterView) { fits = picker != nil && picker.Fits(d, from, to) })
		return fits
	}
}

// Objection checks a change of replicas that a person asks for.
func (c *JobCluster) Objection(d *base.Descriptor, s placement.JobSpec) (why string) {
	if picker := c.newPicker(); picker != nil {
		c.View.Read(func(*plan.ClusterView) { why = picker.Objection(d, s.From, s.To, s.Learner) })
	}
	return why
}
