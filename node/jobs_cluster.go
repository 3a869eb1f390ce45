package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/shard"
)

// jobCluster is the jobs.Cluster of a running node.
type jobCluster struct{ m *member }

// callError tells the jobs what came of a call, without its gRPC code.
func callError(err error) error {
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

func (c jobCluster) Leads() (uint64, bool) { return c.m.meta.Leads() }

func (c jobCluster) Shard(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error) {
	now, err := c.m.shards.Status(ctx, id)
	return now, callError(err)
}

func (c jobCluster) Change(ctx context.Context, id base.ShardID, confVer uint64, changes []placement.Change) error {
	ops := map[placement.ChangeOp]shard.ReplicaOp{
		placement.ChangeAddLearner: shard.AddLearner, placement.ChangePromote: shard.Promote,
		placement.ChangeDemote: shard.Demote, placement.ChangeRemove: shard.Remove,
	}
	out := make([]shard.ReplicaChange, len(changes))
	for i, c := range changes {
		out[i] = shard.ReplicaChange{Op: ops[c.Op], Store: c.Store, Replica: c.Replica}
	}
	_, err := c.m.shards.ChangeReplicas(ctx, id, confVer, out)
	return callError(err)
}

func (c jobCluster) Transfer(ctx context.Context, id base.ShardID, to base.StoreID) error {
	_, _, err := c.m.shards.TransferLeader(ctx, id, to)
	return callError(err)
}

// diskTimeout bounds the question to a node whether it has a replica.
const diskTimeout = 2 * time.Second

func (c jobCluster) Disk(ctx context.Context, at base.StoreID, id base.ShardID) placement.DiskState {
	ctx, cancel := context.WithTimeout(ctx, diskTimeout)
	defer cancel()
	_, err := c.m.shards.Replica(ctx, at, id)
	switch status.Code(err) {
	case codes.OK:
		return placement.DiskHolds
	case codes.NotFound:
		return placement.DiskGone
	}
	st, heard := c.m.reports.view.Stores()[at]
	if c.m.isDown(st, heard) {
		return placement.DiskDown
	}
	return placement.DiskSilent
}

func (c jobCluster) Verify(ctx context.Context, id base.ShardID, rate uint64, report func(done, total uint64)) (
	[]string, error) {
	findings, err := c.m.shards.Verify(ctx, id, rate, report)
	return findings, callError(err)
}

func (c jobCluster) Nodes(ctx context.Context) (map[base.StoreID]placement.NodeStatus, error) {
	records, err := c.m.reports.nodes(ctx)
	if err != nil {
		return nil, err
	}
	marks, err := jobs.ReadMarks(ctx, c.m.dir)
	if err != nil {
		return nil, err
	}
	stores := c.m.reports.view.Stores()
	out := make(map[base.StoreID]placement.NodeStatus, len(records))
	for _, r := range records {
		st, heard := stores[r.ID]
		out[r.ID] = placement.NodeStatus{
			ID: r.ID, Heard: heard, Alive: st.Alive, Draining: marks.Mode(r.ID), Level: st.Level, FreeBytes: st.FreeBytes,
			Unhealthy: st.Unhealthy, Replicas: st.Replicas, Leaders: st.Leaders,
		}
	}
	return out, nil
}

func (c jobCluster) Find(ctx context.Context, key []byte) (*base.Descriptor, error) {
	shards, err := c.m.dir.Lookup(ctx, key, 1, false)
	if err != nil {
		return nil, callError(cluster.DirectoryStatus(err))
	}
	if len(shards) == 0 || !shards[0].Desc.Contains(key) {
		return nil, fmt.Errorf("the index has no shard for %x", key)
	}
	return shards[0].Desc, nil
}

// splitRequest returns the request for a split, without the ids of the new shards.
func (c jobCluster) splitRequest(ask jobs.SplitCommand) *pb.SplitShardRequest {
	d := ask.Desc
	limits := c.m.splitTarget(d)
	req := &pb.SplitShardRequest{
		ShardId: uint64(d.Shard), ConfVer: d.Epoch.ConfVer, Version: d.Epoch.Version,
		Keys: ask.Keys, Parts: ask.Parts, TargetBytes: limits.bytes,
		GroupDelimiter: limits.delimiter, GroupCount: limits.count, GroupPrefix: limits.prefix,
	}
	if len(ask.Keys) == 0 {
		req.By = ask.By.String()
	}
	return req
}

func (c jobCluster) Split(ctx context.Context, ask jobs.SplitCommand) error {
	m, req := c.m, c.splitRequest(ask)
	fresh := len(ask.Keys)
	if fresh == 0 {
		fresh = int(ask.Parts)
		if fresh == 0 {
			fresh = int(ask.Bytes/max(req.TargetBytes, 1)) + 2
		}
		fresh = min(max(fresh-1, 1), maxSplitParts)
	}
	first, err := m.dir.AllocIDs(ctx, placement.ShardIDs, fresh)
	if err != nil {
		return callError(cluster.DirectoryStatus(err))
	}
	for i := range fresh {
		req.NewShardIds = append(req.NewShardIds, first+uint64(i))
	}
	descs, err := m.shards.Split(ctx, req)
	if err != nil {
		return callError(err)
	}
	m.index.learn(descs)
	return nil
}

func (c jobCluster) Merge(ctx context.Context, left, right base.ShardID, note func(string)) error {
	d, err := c.m.merges.Merge(ctx, left, right, note)
	if err == nil {
		c.m.index.learn([][]byte{d.Append(nil)})
	}
	return callError(err)
}

// Picker chooses among the nodes as the rules want: the best fit, then the fewest replicas, then the lowest id.
func (c jobCluster) Picker(from base.StoreID) func(*base.Descriptor, map[base.StoreID]placement.NodeStatus) (
	base.StoreID, string) {
	p := c.m.rules.get()
	labels := make(map[base.StoreID]map[string]string)
	for id, st := range c.m.reports.view.Stores() {
		labels[id] = st.Node.Labels
	}
	fitters := make(map[int]*rules.Fitter)
	return func(d *base.Descriptor, nodes map[base.StoreID]placement.NodeStatus) (base.StoreID, string) {
		e := p.effective(d.Start)
		f := fitters[e.Index]
		if f == nil {
			f = rules.NewFitter(e)
			fitters[e.Index] = f
		}
		var placed []rules.Placed
		learner := false
		for _, r := range d.Replicas {
			if r.Store == from {
				learner = r.Role == base.RoleLearner
				continue
			}
			placed = append(placed, rules.Placed{
				Store: rules.Store{ID: r.Store, Labels: labels[r.Store]}, Learner: r.Role == base.RoleLearner,
			})
		}
		var best base.StoreID
		var bestFit rules.Fit
		var wrong []string
		for _, id := range sortedNodes(nodes) {
			n := nodes[id]
			s := rules.Store{ID: id, Labels: labels[id]}
			if id == from {
				continue
			}
			if _, has := d.ReplicaOn(id); has {
				wrong = append(wrong, id.String()+" has one")
				continue
			}
			if why := n.Unfit(); why != "" {
				wrong = append(wrong, id.String()+" "+why)
				continue
			}
			if ok, why := f.Allows(s); !ok {
				wrong = append(wrong, fmt.Sprintf("rule %s keeps it off %s: %s", e.Name, id, why))
				continue
			}
			fit := f.Fit(append(slices.Clip(placed), rules.Placed{Store: s, Learner: learner}))
			c := fit.Compare(bestFit)
			if best == 0 || c > 0 || c == 0 && n.Replicas < nodes[best].Replicas {
				best, bestFit = id, fit
			}
		}
		if best != 0 {
			return best, ""
		}
		return 0, strings.Join(wrong, ", ")
	}
}

func sortedNodes(nodes map[base.StoreID]placement.NodeStatus) []base.StoreID {
	ids := make([]base.StoreID, 0, len(nodes))
	for id := range nodes {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

// Listing returns the shards that list a node as far as the reports say.
func (c jobCluster) Listing(id base.StoreID) (out []*base.Descriptor) {
	p := &c.m.plan
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.view == nil {
		return nil
	}
	if s := p.view.Store(id); s != nil {
		s.Shards(func(sh *plan.Shard) bool {
			if sh.ListedOn(id) != nil && sh.End != "" {
				out = append(out, sh.Desc())
			}
			return true
		})
	}
	return out
}

func (c jobCluster) Leader(d *base.Descriptor) base.StoreID { return c.m.routes.LeaderOf(d) }

// Fits judges by the rules whether a replica may go to another node.
func (c jobCluster) Fits() func(d *base.Descriptor, from, to base.StoreID) bool {
	p := c.m.rules.get()
	labels := make(map[base.StoreID]map[string]string)
	for id, st := range c.m.reports.view.Stores() {
		labels[id] = st.Node.Labels
	}
	fitters := make(map[int]*rules.Fitter)
	return func(d *base.Descriptor, from, to base.StoreID) bool {
		e := p.effective(d.Start)
		f := fitters[e.Index]
		if f == nil {
			f = rules.NewFitter(e)
			fitters[e.Index] = f
		}
		var now, then []rules.Placed
		for _, r := range d.Replicas {
			at := rules.Placed{Store: rules.Store{ID: r.Store, Labels: labels[r.Store]}, Learner: r.Role == base.RoleLearner}
			now = append(now, at)
			if r.Store == from {
				at.Store = rules.Store{ID: to, Labels: labels[to]}
			}
			then = append(then, at)
		}
		ok, _ := f.Allows(rules.Store{ID: to, Labels: labels[to]})
		return ok && f.Fit(then).Compare(f.Fit(now)) >= 0
	}
}
