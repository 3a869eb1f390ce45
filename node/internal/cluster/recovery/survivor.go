package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

const (
	// inventoryPage is the number of replicas in one response, which keeps it well below the message size limit.
	inventoryPage = 2000
	// inventoryWait bounds the wait for the replicas' workers.
	inventoryWait = time.Second
)

// Inventory implements the RPC of InternalService. It returns a page of the replicas on this node without using the meta shard.
// During a recovery it first waits for the step that is in progress.
func (r *Recoverer) Inventory(ctx context.Context, req *pb.InventoryRequest) (*pb.InventoryResponse, error) {
	if id := base.StoreID(req.AskingNode); r.cfg.Peers.Book.IsFenced(id) {
		return nil, cluster.RemovedStatus(id)
	}
	if req.RecoveryId != 0 {
		r.stepMu.Lock()
		defer r.stepMu.Unlock()
	}
	id, _ := r.cfg.Engine.Ident()
	resp := &pb.InventoryResponse{
		NodeId: uint64(r.self.Store), Addresses: r.cfg.Peers.Addresses(), HttpAddress: r.cfg.Node.HTTP,
		Labels: r.cfg.Node.Labels, Version: r.cfg.Node.Version, Incarnation: r.self.Incarnation,
	}
	for _, f := range id.Fences {
		resp.Fenced = append(resp.Fenced, uint64(f.Store))
	}
	if rec := id.Recovery; rec != nil {
		resp.RecoveryId, resp.RecoveryStage = rec.ID, rec.Stage.String()
	}
	if req.RecoveryId != 0 && req.RecoveryId != resp.RecoveryId {
		return nil, status.Errorf(codes.Aborted, "%s is in recovery %d, not %d", r.self.Store, resp.RecoveryId, req.RecoveryId)
	}
	wait, cancel := context.WithTimeout(ctx, inventoryWait)
	defer cancel()
	all := r.cfg.Store.Inventory(wait, base.ShardID(req.AfterShardId), inventoryPage)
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

// The actions of a step. With an empty action, the replica becomes the only voter of its shard.
const (
	recoverDrop   = "drop"
	recoverCreate = "create"
	recoverSettle = "settle"
)

// RecoverReplica implements the RPC of InternalService: it takes one step. A survivor takes steps only for the recovery that it has
// recorded, so at most one of two coordinators succeeds. A step is idempotent, and it is synced before the response.
func (r *Recoverer) RecoverReplica(ctx context.Context, req *pb.RecoverReplicaRequest) (*pb.RecoverReplicaResponse, error) {
	if err := r.step(ctx, req); err != nil {
		return nil, err
	}
	return &pb.RecoverReplicaResponse{Descriptor_: req.Descriptor_}, nil
}

func (r *Recoverer) step(ctx context.Context, req *pb.RecoverReplicaRequest) error {
	r.stepMu.Lock()
	defer r.stepMu.Unlock()
	id, _ := r.cfg.Engine.Ident()
	if rec := id.Recovery; rec == nil || rec.ID != req.RecoveryId || rec.Stage.Ended() {
		return status.Errorf(codes.Aborted, "recovery %d is not in progress on %s", req.RecoveryId, r.self.Store)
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
		r.cfg.Meta.Learn(d)
	}
	if perr := r.cfg.CrashPoint("shard recovered"); perr != nil {
		return perr
	}
	return cluster.StoreStatus(err) // after FailedPrecondition the coordinator has to plan again
}

func (r *Recoverer) recoverOne(ctx context.Context, req *pb.RecoverReplicaRequest, d *base.Descriptor) error {
	sh, replica := base.ShardID(req.ShardId), base.ReplicaID(req.ReplicaId)
	switch {
	case req.Action == recoverDrop && d == nil:
		return r.cfg.Store.RemoveReplica(ctx, sh, replica, shard.Proof{Discarded: true})
	case req.Action == recoverDrop:
		return r.cfg.Store.RemoveReplica(ctx, sh, replica, shard.Proof{Desc: d})
	case req.Action == recoverCreate && d != nil:
		var data []engine.KV
		for _, kv := range req.MetaData {
			data = append(data, engine.KV{Key: kv.Key, Value: kv.Value})
		}
		return r.cfg.Store.Create(d, data, true)
	case req.Action == recoverSettle:
		return r.cfg.Store.Recover(ctx, shard.Recovery{Shard: sh, Replica: replica, SettleOnly: true})
	case req.Action == "" && d != nil:
		return r.cfg.Store.Recover(ctx, shard.Recovery{Shard: sh, Replica: replica, Desc: d, Version: req.Version, Term: req.Term})
	}
	return fmt.Errorf("recover %s: unknown action %q, or no descriptor", sh, req.Action)
}

// FenceStores implements the RPC of InternalService. It fences nodes that were removed or lost, and records the stage of a recovery.
func (r *Recoverer) FenceStores(_ context.Context, req *pb.FenceStoresRequest) (*pb.FenceStoresResponse, error) {
	c, err := fenceChange(req)
	if err == nil && slices.Contains(req.Nodes, uint64(r.self.Store)) && c.Recovery == nil {
		err = cluster.RemovedStatus(r.self.Store)
	}
	if err == nil {
		err = r.takeFences(c)
	}
	if err != nil {
		return nil, err
	}
	if len(req.MetaDescriptor) > 0 {
		d, _, err := base.DecodeDescriptor(req.MetaDescriptor)
		if err != nil {
			return nil, status.Errorf(codes.InvalidArgument, "fence: meta descriptor: %v", err)
		}
		r.cfg.Meta.Learn(d)
	}
	return &pb.FenceStoresResponse{}, nil
}

// takeFences changes the fences once no step is in progress on this node.
func (r *Recoverer) takeFences(c engine.FenceChange) error {
	r.stepMu.Lock()
	defer r.stepMu.Unlock()
	defer r.told.Add(1)
	switch err := r.cfg.Fences.Change(c); {
	case errors.As(err, new(*engine.StaleRecoveryError)):
		return status.Error(codes.Aborted, err.Error())
	case err != nil:
		return status.Errorf(codes.FailedPrecondition, "%v", err)
	}
	return nil
}

// fenceChange converts a request to the change that it asks for.
func fenceChange(req *pb.FenceStoresRequest) (c engine.FenceChange, err error) {
	failed := storeIDs(req.Nodes)
	if req.RecoveryId != 0 {
		r := &engine.Recovery{
			ID: req.RecoveryId, Coordinator: base.StoreID(req.Coordinator), Failed: failed, Survivors: storeIDs(req.Survivors),
		}
		if len(req.PlanToken) != len(r.Token) {
			return c, status.Errorf(codes.InvalidArgument, "fence: the plan token has %d bytes, but must have %d",
				len(req.PlanToken), len(r.Token))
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
		c.Add = append(c.Add, engine.Fence{Store: s, Recovery: req.RecoveryId, Issued: req.IssuedS})
	}
	return c, nil
}
