package control

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
)

// Remove removes a node from the cluster for good, and returns how many shards still list it. It is idempotent.
//
// It first checks that the node is empty or, if dead is set, that the node is down and every shard has a quorum without it. It
// then marks the node as removed in the meta shard, after which its replicas count as lost. Finally it tells all reachable
// nodes to reject the node. The other nodes learn of that with their next report.
func (ro *Roster) Remove(ctx context.Context, id base.StoreID, dead bool) (shards int, err error) {
	nodes, err := ro.Dir.Nodes(ctx)
	if err != nil {
		return 0, cluster.DirectoryStatus(err)
	}
	at := slices.IndexFunc(nodes, func(n placement.Node) bool { return n.ID == id })
	if at < 0 {
		return 0, status.Errorf(codes.NotFound, "no node %s", id)
	}
	if id == ro.Peers.Self.Store {
		return 0, status.Errorf(codes.FailedPrecondition,
			"%s leads the meta shard: decommission it, and try again", id)
	}
	listing, err := ro.shardsListing(ctx, id)
	if err != nil {
		return 0, err
	}
	if dead {
		err = ro.checkDead(ctx, nodes, id, listing)
	} else {
		err = ro.checkEmpty(ctx, id, listing)
	}
	if err != nil {
		return 0, err
	}
	fence := engine.Fence{Store: id}
	if fence.Issued, err = ro.shutOutCertificates(ctx, id); err != nil {
		return 0, err
	}
	if err := ro.Dir.SetCommission(ctx, id, placement.Removed); err != nil {
		return 0, cluster.DirectoryStatus(err)
	}
	ro.Jobs.Drains.Forget()
	ro.Fences.Learn(fence)
	ro.spreadFence(ctx, fence, nodes)
	if err := ro.Dir.Unretire(ctx, id); err != nil { // so that the lists show the removal
		return 0, cluster.DirectoryStatus(err)
	}
	if err := ro.CancelJobsFor(ctx, []base.StoreID{id}); err != nil {
		return 0, err // the call may be retried
	}
	ro.Logger.Warn("node removed", "removed", id.String(), "dead", dead, "shards", len(listing))
	return len(listing), nil
}

// shardsListing returns the shards whose descriptors in the index or the reports list a node.
func (ro *Roster) shardsListing(ctx context.Context, id base.StoreID) (out []*base.Descriptor, err error) {
	const perPage = 1000
	for after := []byte(nil); ; {
		page, next, err := ro.Dir.ListShards(ctx, after, perPage)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		for _, s := range page {
			d := s.Desc
			if newer, ok := ro.View.Descriptor(d.Shard); ok && newer.Epoch.Newer(d.Epoch) {
				d = newer
			}
			if _, ok := d.ReplicaOn(id); ok {
				out = append(out, d)
			}
		}
		if after = next; next == nil {
			return out, nil
		}
	}
}

// checkEmpty returns an error if a node has replicas, or may still be given some.
func (ro *Roster) checkEmpty(ctx context.Context, id base.StoreID, listing []*base.Descriptor) error {
	drains, err := jobs.ReadDrains(ctx, ro.Dir)
	if err != nil {
		return cluster.DirectoryStatus(err)
	}
	st := ro.Reports.Stores()[id]
	remedy := fmt.Sprintf("decommission it first (`shardctl nodes decommission %s --wait`)", id)
	if !st.Alive {
		remedy = fmt.Sprintf("the node is down; if it is gone for good, run `shardctl nodes remove %s --dead`; otherwise start it and %s",
			id, remedy)
	}
	switch c := drains.Commissions[id]; {
	case len(listing) > 0:
		return status.Errorf(codes.FailedPrecondition,
			"%s has replicas of %s, including %s: %s", id, base.Count(len(listing), "shard"), listing[0].Shard, remedy)
	case c != placement.Decommissioned && c != placement.Removed:
		return status.Errorf(codes.FailedPrecondition, "%s has not been decommissioned: %s", id, remedy)
	case st.Alive && st.Replicas > 0:
		return status.Errorf(codes.Aborted, "%s is still deleting %s: try again in a moment", id, base.Count(st.Replicas, "replica"))
	}
	return nil
}

// checkDead returns an error if a node is alive, or if some shard has no quorum without it. A removal cannot be undone and a
// report may be seconds old, so checkDead calls every node that matters.
func (ro *Roster) checkDead(ctx context.Context, nodes []placement.Node, id base.StoreID, listing []*base.Descriptor) error {
	if st := ro.Reports.Stores()[id]; st.Alive {
		return status.Errorf(codes.FailedPrecondition, "%s is alive and reported %s ago: decommission it instead",
			id, st.LastSeen.Round(1e6))
	}
	// Nodes that have not reported are asked too, because this node may have become the meta leader only a moment ago.
	aliveByStore := ro.responding(ctx, nodes, func(s base.StoreID) bool {
		return s == id || slices.ContainsFunc(listing, func(d *base.Descriptor) bool {
			_, ok := d.ReplicaOn(s)
			return ok
		})
	})
	if aliveByStore[id] {
		return status.Errorf(codes.FailedPrecondition, "%s is alive and responds: decommission it instead", id)
	}
	aliveByStore[ro.Peers.Self.Store] = true
	return cluster.InParallel(listing, func(d *base.Descriptor) error {
		if !base.HasQuorum(d, func(s base.StoreID) bool { return aliveByStore[s] && ro.canVote(ctx, s, d.Shard) }) {
			return status.Errorf(codes.FailedPrecondition, "as %s sees it, %s has no quorum without %s: bring back one of the replicas that "+
				"`shardctl shards show %[2]s` lists as silent or faulted. Only if they are permanently lost, see `shardctl unsafe recover-quorum`",
				ro.Peers.Self.Store, d.Shard, id)
		}
		return nil
	})
}

// canVote asks a node whether its replica of a shard has not faulted. A replica that does not exist yet is created on demand.
func (ro *Roster) canVote(ctx context.Context, at base.StoreID, id base.ShardID) bool {
	resp, err := ro.Ops.Replica(ctx, at, id)
	return err == nil && resp.GetStatus().GetFaulted() == "" || status.Code(err) == codes.NotFound
}

// CancelJobsFor ends the jobs that would give replicas to nodes that are gone, or empty them. They would wait for those nodes
// and lock their shards meanwhile.
func (ro *Roster) CancelJobsFor(ctx context.Context, gone []base.StoreID) error {
	jobs, err := ro.Dir.RunningJobs(ctx)
	if err != nil {
		return cluster.DirectoryStatus(err)
	}
	for _, j := range jobs {
		empties := j.Spec.Kind == placement.JobDrain || j.Spec.Kind == placement.JobDecommission
		if !slices.Contains(gone, j.Spec.To) && !(empties && slices.Contains(gone, j.Spec.From)) {
			continue
		}
		_, err := ro.Jobs.Cancel(ctx, j.ID)
		if err != nil && !errors.Is(err, placement.ErrEnded) && !errors.Is(err, placement.ErrNotFound) {
			return cluster.DirectoryStatus(err)
		}
		ro.Logger.Info("job cancelled because its node is gone", "job", j.ID.String())
	}
	return nil
}

// spreadFence tells the reachable nodes to reject a removed node at once.
func (ro *Roster) spreadFence(ctx context.Context, fence engine.Fence, nodes []placement.Node) {
	id := fence.Store
	req := &pb.FenceStoresRequest{ClusterId: ro.Peers.Self.Cluster[:], Nodes: []uint64{uint64(id)}, IssuedS: fence.Issued}
	ctx, cancel := context.WithTimeout(ctx, cluster.ForwardTimeout)
	defer cancel()
	err := cluster.InParallel(nodes, func(n placement.Node) error {
		to := n.ID
		if to == id || to == ro.Peers.Self.Store || ro.Peers.Book.IsFenced(to) {
			return nil
		}
		_, err := ro.Peers.Internal(to).FenceStores(ctx, req)
		return err
	})
	if err != nil {
		ro.Logger.Info("some nodes will learn of the removal only with their next report", "removed", id.String(), "err", err)
	}
}
