package control

import (
	"context"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// A node that starts on an empty volume joins under a new id, at the address of its former self. The driver need not wait for the old
// node to return, so it replaces the old replicas at once.
//
// The premise can be false, because addresses are reused, and the old node may return elsewhere. A repair costs only copies then, and
// stops when that node reports. A removal cannot be undone, so only an operator removes a node.
//
// Instead, the old node is retired once no shard lists it, if the operator has given the new node the same name, as Kubernetes does.
// The cluster lists a retired node apart from its members, and no longer calls it or waits for it. Its certificate is good only for
// its return (see package authz). Its next report, from any address, ends the retirement.

// findSuccessors returns, for each member at whose address another member responds, that other member. It calls only addresses that
// two records share.
func findSuccessors(ctx context.Context, peers *cluster.Peers, records []placement.Node) map[base.StoreID]base.StoreID {
	byAddress := make(map[string][]base.StoreID, len(records))
	var shared []string
	for _, n := range records {
		if peers.Book.IsFenced(n.ID) {
			continue
		}
		byAddress[n.Address] = append(byAddress[n.Address], n.ID)
		if len(byAddress[n.Address]) == 2 {
			shared = append(shared, n.Address)
		}
	}
	if len(shared) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, lateProbeTimeout)
	defer cancel()
	responders := ctxutil.Gather(shared, func(addr string) base.StoreID {
		st, err := peers.Conns.NodeStatus(ctx, addr)
		if err != nil || st.ClusterId != peers.Self.Cluster.String() {
			return 0
		}
		return base.StoreID(st.NodeId)
	})
	successors := make(map[base.StoreID]base.StoreID)
	for i, addr := range shared {
		for _, id := range byAddress[addr] {
			if id != responders[i] && id != peers.Self.Store && slices.Contains(byAddress[addr], responders[i]) {
				successors[id] = responders[i]
			}
		}
	}
	return successors
}

// retireReplaced retires the members that have no replicas left, and whose successor has their name. The next call retries a failure.
func (ro *Roster) retireReplaced(ctx context.Context) {
	var emptied []plan.Member
	ro.View.Read(func(v *plan.ClusterView) {
		for _, s := range v.Stores() {
			if s.ReplacedBy != 0 && s.Replicas == 0 && s.Commission != plan.Removed {
				emptied = append(emptied, s.Member)
			}
		}
	})
	if len(emptied) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, metaTimeout)
	defer cancel()
	names, err := ro.Dir.NodeNames(ctx)
	if err != nil {
		return
	}
	for _, old := range emptied {
		if names[old.ID] == "" || names[old.ID] != names[old.ReplacedBy] {
			continue
		}
		if err := ro.retire(ctx, old.ID); err != nil {
			ro.Logger.Info("cannot retire a replaced node yet", "replaced", old.ID.String(), "err", err)
		}
	}
}

// retire retires a node, unless it has returned or a shard lists it.
func (ro *Roster) retire(ctx context.Context, id base.StoreID) error {
	records, _, err := ro.Dir.CurrentNodes(ctx)
	at := slices.IndexFunc(records, func(n placement.Node) bool { return n.ID == id })
	if err != nil || at < 0 || ro.Reports.Alive(id) {
		return err
	}
	// The view of a new meta leader may lack shards, so the index decides.
	listing, err := ro.shardsListing(ctx, id)
	if err != nil || len(listing) > 0 {
		return err
	}
	if err := ro.CancelJobsFor(ctx, []base.StoreID{id}); err != nil {
		return err
	}
	if err := ro.Dir.Retire(ctx, id, records[at].Incarnation); err != nil {
		return err
	}
	ro.Logger.Warn("node retired because another has its address and name; it can still return", "retired", id.String())
	return nil
}

// Retired describes the retired nodes.
func (ro *Roster) Retired(ctx context.Context) ([]*pb.NodeInfo, error) {
	_, retired, err := ro.Dir.CurrentNodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if len(retired) == 0 {
		return nil, nil
	}
	records, err := ro.Dir.Nodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	names, err := ro.Dir.NodeNames(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	var out []*pb.NodeInfo
	for _, r := range records {
		if slices.Contains(retired, r.ID) {
			out = append(out, &pb.NodeInfo{
				NodeId: uint64(r.ID), Address: r.Address, HttpAddress: r.HTTP, Labels: r.Labels, Version: r.Version,
				Incarnation: r.Incarnation, Name: names[r.ID], Commission: "retired",
			})
		}
	}
	return out, nil
}
