package recovery

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement/recoveryplan"
)

// survey describes the replicas on the disks of all nodes. Each node is asked directly, and its address book leads to further nodes.
type survey struct {
	in    recoveryplan.Input
	nodes map[base.StoreID]*pb.InventoryResponse
	addrs map[base.StoreID]string // of all nodes that any survivor knows, including the lost nodes
	// problems names the survivors that did not respond and the lost nodes that did.
	problems []string
}

// takeSurvey collects the inventories of the given survivors. If survivors is nil, it asks all known nodes instead, and it also
// checks that the lost nodes do not respond.
func (r *Recoverer) takeSurvey(ctx context.Context, failed, survivors []base.StoreID, recoveryID uint64) *survey {
	g := &survey{nodes: make(map[base.StoreID]*pb.InventoryResponse), addrs: r.cfg.Peers.Book.All()}
	g.addrs[r.self.Store] = r.self.Addr
	for _, rep := range r.cfg.Meta.Desc().Replicas { // All omits the replicas on fenced nodes
		if addr, ok := r.cfg.Peers.Book.LastAddr(rep.Store); ok && g.addrs[rep.Store] == "" {
			g.addrs[rep.Store] = addr
		}
	}
	for _, f := range failed {
		if addr, ok := r.cfg.Peers.Book.LastAddr(f); ok {
			g.addrs[f] = addr
		}
	}
	fenced := make(map[base.StoreID]bool)
	silent := make(map[base.StoreID]error)
	for {
		var ask []base.StoreID
		for id := range g.addrs {
			_, have := g.nodes[id]
			_, tried := silent[id]
			switch {
			case have || tried || fenced[id] || slices.Contains(failed, id):
			case survivors != nil && !slices.Contains(survivors, id):
			default:
				ask = append(ask, id)
			}
		}
		if len(ask) == 0 {
			break
		}
		r.surveyRound(ctx, g, ask, recoveryID, fenced, silent)
	}
	for id, err := range silent {
		if !fenced[id] && !r.cfg.Peers.Book.IsRetired(id) { // else a survivor knows that it is gone
			g.problems = append(g.problems, fmt.Sprintf(
				"%s at %s does not answer %s (%v): start it or repair the network; list it as failed only if it is permanently lost",
				id, g.addrs[id], r.self.Store, err))
		}
	}
	for _, s := range survivors {
		if g.nodes[s] == nil && silent[s] == nil {
			g.problems = append(g.problems, fmt.Sprintf("%s cannot be contacted, because its address is unknown", s))
		}
	}
	if survivors == nil {
		r.probe(ctx, g, failed)
	}
	slices.Sort(g.problems)
	g.in.Failed = failed
	for id, inv := range g.nodes {
		rs, err := planReplicas(inv)
		if err != nil {
			g.problems = append(g.problems, err.Error())
		}
		g.in.Survivors = append(g.in.Survivors, id)
		g.in.Replicas = append(g.in.Replicas, rs...)
	}
	slices.Sort(g.in.Survivors)
	if survivors == nil {
		r.checkRetired(g)
	}
	return g
}

// checkRetired adds a problem for each retired node that a surviving replica still lists. That replica has missed the repair, so the
// node may have newer entries of its shard, and must be fenced or take part.
func (r *Recoverer) checkRetired(g *survey) {
	covered := slices.Concat(g.in.Failed, g.in.Survivors)
	for _, replica := range g.in.Replicas {
		if replica.Desc == nil {
			continue
		}
		for _, member := range replica.Desc.Replicas {
			if !slices.Contains(covered, member.Store) && r.cfg.Peers.Book.IsRetired(member.Store) {
				covered = append(covered, member.Store)
				g.problems = append(g.problems, fmt.Sprintf("%s is retired, but %s on %s still lists it: start it, or list it as failed",
					member.Store, replica.Shard, replica.Store))
			}
		}
	}
}

// surveyRound asks some nodes concurrently and adds their responses to the survey.
func (r *Recoverer) surveyRound(ctx context.Context, g *survey, ask []base.StoreID, recoveryID uint64,
	fenced map[base.StoreID]bool, silent map[base.StoreID]error) {
	type response struct {
		inventory *pb.InventoryResponse
		err       error
	}
	responses := ctxutil.Gather(ask, func(id base.StoreID) response {
		inv, err := r.askInventory(ctx, cluster.NodeAddr{ID: id, Addr: g.addrs[id]}, recoveryID)
		return response{inv, err}
	})
	for i, id := range ask {
		inv, err := responses[i].inventory, responses[i].err
		if err != nil {
			silent[id] = err
			continue
		}
		g.nodes[id] = inv
		for _, f := range inv.Fenced {
			fenced[base.StoreID(f)] = true
		}
		for s, addr := range inv.Addresses {
			if g.addrs[base.StoreID(s)] == "" {
				g.addrs[base.StoreID(s)] = addr
			}
		}
	}
}

// probe adds a problem to the survey for each lost node that is unknown or still responds.
func (r *Recoverer) probe(ctx context.Context, g *survey, failed []base.StoreID) {
	problems := ctxutil.Gather(failed, func(f base.StoreID) string {
		switch addr := g.addrs[f]; {
		case f == r.self.Store:
			return fmt.Sprintf("%s is alive, it is the node that received this request: do not list it as failed", f)
		case addr == "" && r.cfg.Peers.Book.IsRetired(f):
		case addr == "":
			return fmt.Sprintf("%s is not known to any node that answers", f)
		case r.cfg.Peers.Responds(ctx, cluster.NodeAddr{ID: f, Addr: addr}):
			return fmt.Sprintf("%s is alive, it answers at %s: do not list it as failed", f, addr)
		}
		return ""
	})
	g.problems = append(g.problems, slices.DeleteFunc(problems, func(p string) bool { return p == "" })...)
}

// askInventory asks a node for all pages of its inventory, and joins them.
func (r *Recoverer) askInventory(ctx context.Context, p cluster.NodeAddr, recoveryID uint64) (*pb.InventoryResponse, error) {
	var whole *pb.InventoryResponse
	req := &pb.InventoryRequest{ClusterId: r.self.Cluster[:], RecoveryId: recoveryID}
	for {
		var page *pb.InventoryResponse
		var err error
		if p.ID == r.self.Store {
			page, err = r.Inventory(ctx, req)
		} else {
			ask, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
			page, err = r.cfg.Peers.InternalAt(p).Inventory(ask, req)
			cancel()
		}
		switch {
		case err != nil:
			return nil, err
		case whole == nil:
			whole = page
		default:
			whole.Replicas = append(whole.Replicas, page.Replicas...)
		}
		if !page.More || len(page.Replicas) == 0 {
			return whole, nil
		}
		req.AfterShardId = page.Replicas[len(page.Replicas)-1].ShardId
	}
}

// planReplicas converts the replicas of an inventory for the planner.
func planReplicas(inv *pb.InventoryResponse) ([]recoveryplan.Replica, error) {
	var out []recoveryplan.Replica
	for _, r := range inv.Replicas {
		p := recoveryplan.Replica{
			Store: base.StoreID(inv.NodeId), Shard: base.ShardID(r.ShardId), Replica: base.ReplicaID(r.ReplicaId),
			Faulted: r.Faulted, Term: r.Term, LastTerm: r.LastTerm, LastIndex: r.LastIndex, Commit: r.Commit,
			Applied: r.Applied, Leads: r.Leads, Silent: time.Duration(r.SilentMs) * time.Millisecond, Changes: r.Changes,
			Busy: r.Busy, Settled: r.Settled,
		}
		if len(r.Descriptor_) > 0 {
			d, _, err := base.DecodeDescriptor(r.Descriptor_)
			if err != nil {
				return nil, status.Errorf(codes.DataLoss, "inventory of n%d: %v", inv.NodeId, err)
			}
			p.Desc = d
		}
		out = append(out, p)
	}
	return out, nil
}
