package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement/recovery"
	"github.com/shardd/shardd/shard"
)

// survey is what the nodes have on their disks. Each node is asked directly, and the address books lead from one to the
// next, so nothing depends on the meta shard.
type survey struct {
	in    recovery.Input
	nodes map[base.StoreID]*pb.InventoryResponse
	addrs map[base.StoreID]string // of everyone that any of them knows, the failed ones included
	// problems names the nodes that did not answer, and the failed nodes that did.
	problems []string
}

// takeSurvey asks the survivors of a recovery, or all known nodes if there is no such list. It then asks the failed nodes
// whether they live after all.
func (r *recoverer) takeSurvey(ctx context.Context, failed, survivors []base.StoreID, recoveryID uint64) *survey {
	m := r.m
	g := &survey{nodes: make(map[base.StoreID]*pb.InventoryResponse), addrs: m.addresses.All()}
	g.addrs[m.self] = m.n.addr
	for _, rep := range m.meta.Desc().Replicas { // address books may no longer have them
		if addr, ok := m.addresses.LastAddr(rep.Store); ok && g.addrs[rep.Store] == "" {
			g.addrs[rep.Store] = addr
		}
	}
	for _, f := range failed {
		if addr, ok := m.addresses.LastAddr(f); ok {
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
		if !fenced[id] { // else a survivor knows that it was removed
			g.problems = append(g.problems, fmt.Sprintf(
				"%s at %s does not answer (%v): start it, or name it as failed too", id, g.addrs[id], err))
		}
	}
	for _, s := range survivors {
		if g.nodes[s] == nil && silent[s] == nil {
			g.problems = append(g.problems, fmt.Sprintf("%s cannot be asked: its address is unknown", s))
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
	return g
}

// surveyRound asks some nodes at the same time and takes their answers in.
func (r *recoverer) surveyRound(ctx context.Context, g *survey, ask []base.StoreID, recoveryID uint64,
	fenced map[base.StoreID]bool, silent map[base.StoreID]error) {
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, id := range ask {
		addr := g.addrs[id]
		wg.Go(func() {
			inv, err := r.askInventory(ctx, cluster.NodeAddr{ID: id, Addr: addr}, recoveryID)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				silent[id] = err
				return
			}
			g.nodes[id] = inv
		})
	}
	wg.Wait()
	for _, id := range ask {
		inv := g.nodes[id]
		if inv == nil {
			continue
		}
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

// probe asks the failed nodes whether they live.
func (r *recoverer) probe(ctx context.Context, g *survey, failed []base.StoreID) {
	m := r.m
	var mu sync.Mutex
	var wg sync.WaitGroup
	add := func(format string, args ...any) {
		mu.Lock()
		defer mu.Unlock()
		g.problems = append(g.problems, fmt.Sprintf(format, args...))
	}
	for _, f := range failed {
		addr := g.addrs[f]
		switch {
		case f == m.self:
			add("%s is alive, it is the one that was asked: it is not lost", f)
			continue
		case addr == "":
			add("%s is not known to any node that answers", f)
			continue
		}
		wg.Go(func() {
			ask, cancel := context.WithTimeout(ctx, cluster.ProbeTimeout)
			defer cancel()
			st, err := m.n.conns.NodeStatus(ask, addr)
			if err == nil && st.ClusterId == m.cluster.String() && base.StoreID(st.NodeId) == f {
				add("%s is alive, it answers at %s: stop it first if what it has is to be given up", f, addr)
			}
		})
	}
	wg.Wait()
}

// What a node has on its own disk, asked for directly: nothing here may depend on the meta shard.

const (
	// inventoryPage is how many replicas one answer has. It stays well below the largest message.
	inventoryPage = 2000
	// inventoryWait bounds the wait for the replicas' workers.
	inventoryWait = time.Second
)

// Inventory implements InternalService.
func (s *internalService) Inventory(ctx context.Context, req *pb.InventoryRequest) (*pb.InventoryResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	if id := base.StoreID(req.AskingNode); m.addresses.IsFenced(id) {
		return nil, cluster.RemovedStatus(id)
	}
	return m.recoverer.inventory(ctx, req)
}

// inventory returns a page of the replicas on this node. If a recovery has begun, it waits for its running step.
func (r *recoverer) inventory(ctx context.Context, req *pb.InventoryRequest) (*pb.InventoryResponse, error) {
	m := r.m
	if req.RecoveryId != 0 {
		r.here.Lock()
		defer r.here.Unlock()
	}
	id, _ := m.n.eng.Ident()
	resp := &pb.InventoryResponse{
		NodeId: uint64(m.self), Addresses: map[uint64]string{uint64(m.self): m.n.addr}, HttpAddress: m.n.publicHTTP(),
		Labels: m.n.cfg.Labels, Version: m.n.cfg.Version, Incarnation: m.incarnation,
	}
	for s, addr := range m.addresses.All() {
		resp.Addresses[uint64(s)] = addr
	}
	for _, f := range id.Fences {
		resp.Fenced = append(resp.Fenced, uint64(f.Store))
	}
	if rec := id.Recovery; rec != nil {
		resp.RecoveryId, resp.RecoveryCoordinator = rec.ID, uint64(rec.Coordinator)
		resp.RecoveryStage, resp.RecoveryToken = rec.Stage.String(), rec.Token[:]
		resp.RecoveryFailed, resp.RecoverySurvivors = numbers(rec.Failed), numbers(rec.Survivors)
	}
	if req.RecoveryId != 0 && req.RecoveryId != resp.RecoveryId {
		return nil, status.Errorf(codes.Aborted, "%s is in recovery %d, not %d", m.self, resp.RecoveryId, req.RecoveryId)
	}
	wait, cancel := context.WithTimeout(ctx, inventoryWait)
	defer cancel()
	all := m.store.Inventory(wait, base.ShardID(req.AfterShardId), inventoryPage)
	resp.More = len(all) == inventoryPage
	for i := range all {
		inv := &all[i]
		rep := &pb.LocalReplica{
			ShardId: uint64(inv.Shard), ReplicaId: uint64(inv.Replica), Faulted: inv.Faulted, Term: inv.Term,
			LastTerm: inv.LastTerm, LastIndex: inv.LastIndex, Commit: inv.Commit, Applied: inv.Applied, Leads: inv.Leads,
			Leader: uint64(inv.Leader), SilentMs: uint64(inv.Silent.Milliseconds()), Changes: inv.Changes,
			MergingInto: uint64(inv.MergingInto), Busy: inv.Busy, Settled: inv.Settled,
		}
		if inv.Desc != nil {
			rep.Descriptor_ = inv.Desc.Append(nil)
		}
		resp.Replicas = append(resp.Replicas, rep)
	}
	return resp, nil
}

func numbers(ids []base.StoreID) (out []uint64) {
	for _, id := range ids {
		out = append(out, uint64(id))
	}
	return out
}

// askInventory asks a node for all pages of its inventory, and joins them.
func (r *recoverer) askInventory(ctx context.Context, p cluster.NodeAddr, recoveryID uint64) (*pb.InventoryResponse, error) {
	m := r.m
	var whole *pb.InventoryResponse
	req := &pb.InventoryRequest{ClusterId: m.cluster[:], RecoveryId: recoveryID}
	for {
		var page *pb.InventoryResponse
		var err error
		if p.ID == m.self {
			page, err = r.inventory(ctx, req)
		} else {
			c, cerr := m.peers.InternalAt(p)
			if cerr != nil {
				return nil, cerr
			}
			ask, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
			page, err = c.Inventory(ask, req)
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

// planReplicas are the replicas of an inventory as the planner takes them.
func planReplicas(inv *pb.InventoryResponse) ([]recovery.Replica, error) {
	var out []recovery.Replica
	for _, r := range inv.Replicas {
		p := recovery.Replica{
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

// A survivor takes a step only for the recovery on its own record. Of two coordinators, at most one therefore gets
// anything done. Each step is synced before the answer, and repeating it changes nothing.

// Actions of RecoverReplica; none: the replica becomes the only voter.
const (
	recoverDrop   = "drop"
	recoverCreate = "create"
	recoverSettle = "settle"
)

// RecoverReplica implements InternalService.
func (s *internalService) RecoverReplica(ctx context.Context, req *pb.RecoverReplicaRequest) (
	*pb.RecoverReplicaResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	if err := m.recoverer.recoverHere(ctx, req); err != nil {
		return nil, err
	}
	return &pb.RecoverReplicaResponse{Descriptor_: req.Descriptor_}, nil
}

func (r *recoverer) recoverHere(ctx context.Context, req *pb.RecoverReplicaRequest) error {
	m := r.m
	r.here.Lock()
	defer r.here.Unlock()
	id, _ := m.n.eng.Ident()
	if rec := id.Recovery; rec == nil || rec.ID != req.RecoveryId || rec.Stage.Ended() {
		return status.Errorf(codes.Aborted, "recovery %d is not under way on %s", req.RecoveryId, m.self)
	}
	var d *base.Descriptor
	if len(req.Descriptor_) > 0 {
		var err error
		if d, _, err = base.DecodeDescriptor(req.Descriptor_); err != nil || d.Shard != base.ShardID(req.ShardId) {
			return status.Errorf(codes.InvalidArgument, "recover s%d: descriptor %v: %v", req.ShardId, d, err)
		}
	}
	err := r.recoverOne(ctx, req, d)
	if err == nil && d != nil && d.Shard == base.MetaShard {
		m.meta.Learn(d)
	}
	if perr := m.n.crashPoint("shard recovered"); perr != nil {
		return perr
	}
	return recoverStatus(err)
}

func (r *recoverer) recoverOne(ctx context.Context, req *pb.RecoverReplicaRequest, d *base.Descriptor) error {
	m := r.m
	sh, replica := base.ShardID(req.ShardId), base.ReplicaID(req.ReplicaId)
	switch {
	case req.Action == recoverDrop && d == nil:
		return m.store.GiveUp(ctx, sh, replica)
	case req.Action == recoverDrop:
		return m.store.RemoveReplica(ctx, sh, replica, d)
	case req.Action == recoverCreate && d != nil:
		var data []engine.KV
		for _, kv := range req.MetaData {
			data = append(data, engine.KV{Key: kv.Key, Value: kv.Value})
		}
		return m.store.Create(d, data, true)
	case req.Action == recoverSettle:
		return m.store.Settle(ctx, sh, replica)
	case req.Action == "" && d != nil:
		return m.store.Recover(ctx, replica, d, req.Version, req.Term)
	}
	return fmt.Errorf("recover %s: unknown action %q, or no descriptor", sh, req.Action)
}

// recoverStatus maps the outcome of a step. After FailedPrecondition the coordinator has to plan again.
func recoverStatus(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return status.FromContextError(err).Err()
	case errors.Is(err, shard.ErrStopping):
		return status.Error(codes.Unavailable, err.Error())
	}
	return status.Error(codes.FailedPrecondition, err.Error())
}

// askRecover has a node take a step.
func (r *recoverer) askRecover(ctx context.Context, at base.StoreID, req *pb.RecoverReplicaRequest) error {
	m := r.m
	req.ClusterId = m.cluster[:]
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.CallTimeout)
	defer cancel()
	if at == m.self {
		return r.recoverHere(ctx, req)
	}
	c, err := m.peers.Internal(at)
	if err != nil {
		return status.Error(codes.Unavailable, err.Error())
	}
	_, err = c.RecoverReplica(ctx, req)
	return err
}

// dropRequest removes a replica: with a proof if its shard lives on, else for good.
func dropRequest(recoveryID uint64, d recovery.Drop, proof *base.Descriptor) *pb.RecoverReplicaRequest {
	req := &pb.RecoverReplicaRequest{
		ShardId: uint64(d.Shard), ReplicaId: uint64(d.Replica), RecoveryId: recoveryID, Action: recoverDrop,
	}
	if proof != nil {
		req.Descriptor_ = proof.Append(nil)
	}
	return req
}

// FenceStores implements InternalService.
func (s *internalService) FenceStores(ctx context.Context, req *pb.FenceStoresRequest) (*pb.FenceStoresResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	c, err := fenceChange(req)
	if err == nil && slices.Contains(req.Nodes, uint64(m.self)) && c.Recovery == nil {
		err = cluster.RemovedStatus(m.self)
	}
	if err == nil {
		err = m.takeFences(c)
	}
	if err != nil {
		return nil, err
	}
	if len(req.MetaDescriptor) > 0 {
		d, _, err := base.DecodeDescriptor(req.MetaDescriptor)
		if err != nil {
			return nil, status.Errorf(codes.InvalidArgument, "fence: meta descriptor: %v", err)
		}
		m.meta.Learn(d)
	}
	return &pb.FenceStoresResponse{}, nil
}

// takeFences changes the fences after all steps of an earlier recovery on this node have ended.
func (m *member) takeFences(c engine.FenceChange) error {
	m.recoverer.here.Lock()
	defer m.recoverer.here.Unlock()
	var stale *engine.StaleRecoveryError
	switch err := m.fences.Change(c); {
	case errors.As(err, &stale):
		return status.Error(codes.Aborted, err.Error())
	case err != nil:
		return status.Errorf(codes.FailedPrecondition, "%v", err)
	}
	return nil
}

// fenceChange reads a request.
func fenceChange(req *pb.FenceStoresRequest) (c engine.FenceChange, err error) {
	stores := func(ids []uint64) (out []base.StoreID) {
		for _, id := range ids {
			out = append(out, base.StoreID(id))
		}
		slices.Sort(out)
		return out
	}
	failed := stores(req.Nodes)
	if req.RecoveryId != 0 {
		r := &engine.Recovery{
			ID: req.RecoveryId, Coordinator: base.StoreID(req.Coordinator), Failed: failed, Survivors: stores(req.Survivors),
		}
		if len(req.PlanToken) != len(r.Token) {
			return c, status.Errorf(codes.InvalidArgument, "fence: token of %d bytes", len(req.PlanToken))
		}
		copy(r.Token[:], req.PlanToken)
		for s := engine.RecoveryFence; s <= engine.RecoveryStopped; s++ {
			if s.String() == req.Stage {
				r.Stage = s
			}
		}
		c.Recovery = r
	}
	if c.Recovery != nil && c.Recovery.Stage == engine.RecoveryCancelled {
		c.Lift = failed
		return c, nil
	}
	for _, s := range failed {
		c.Add = append(c.Add, engine.Fence{Store: s, Recovery: req.RecoveryId})
	}
	return c, nil
}
