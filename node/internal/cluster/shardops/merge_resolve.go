package shardops

import (
	"cmp"
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// The leader of a frozen shard must find out whether its merge committed. It tries three sources in order:
//
//  1. The left shard, whose Raft log holds the decision.
//  2. If the left shard is gone, the shard that now ends where the frozen shard begins. That shard records since when it has
//     had this end key (apply.OutcomeFor). An earlier release did not write the record.
//  3. The nodes of the frozen shard. The first replica of the left shard to apply a commit deletes the frozen replica on its
//     node. So if the left shard is past the epoch of the merge and all frozen replicas still exist, the merge did not commit
//     and never will.

// AskMerge implements shard.MergeAsker. The store has at most one call in flight for each frozen shard that it leads.
func (mg *Merger) AskMerge(q shard.MergeOutcomeRequest, abort bool, done func(shard.MergeOutcome)) {
	mg.Background.Add(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
		defer cancel()
		out, err := mg.Resolve(ctx, q, abort)
		if err != nil {
			mg.Logger.Debug("cannot determine the outcome of a merge", "merge", q.ID, "left", q.Left, "right", q.Right, "err", err)
			out = apply.MergeUnknown
		}
		done(out)
	})
}

// Resolve finds out the outcome of a merge. If abort is set, it aborts a merge that is still undecided. An error explains
// why the outcome is unknown.
func (mg *Merger) Resolve(ctx context.Context, q shard.MergeOutcomeRequest, abort bool) (out shard.MergeOutcome, err error) {
	// The index may still list a left shard that is gone. Keep half of the timeout for the other sources.
	first, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout/2)
	if abort {
		out, err = mg.Shards.abortMerge(first, q)
	} else {
		out, err = mg.Shards.mergeDecision(first, q, q.Left)
	}
	cancel()
	if err == nil && out != apply.MergeUnknown {
		return out, nil
	}
	if err == nil {
		err = fmt.Errorf("%s has no record of the merge", q.Left)
	}
	next, nerr := mg.leftNeighbour(ctx, q)
	if nerr != nil {
		return apply.MergeUnknown, fmt.Errorf("%w; find the shard that ends where %s begins: %w", err, q.Right, nerr)
	}
	if next.Shard != q.Left {
		out, nerr := mg.Shards.mergeDecision(ctx, q, next.Shard)
		if nerr == nil && out.Final() {
			return out, nil
		}
	}
	if next.Epoch.Version <= q.Epoch.Version {
		return apply.MergeUnknown, err // the left shard can still decide
	}
	if kerr := mg.checkReplicasExist(ctx, q.Right); kerr != nil {
		return apply.MergeUnknown, fmt.Errorf("%s no longer knows whether it absorbed %s, and %w", q.Left, q.Right, kerr)
	}
	return apply.MergeAborted, nil
}

// mergeDecision asks the leader of shard id for the outcome of a merge. That shard is the left shard or its successor.
func (c *Client) mergeDecision(ctx context.Context, q shard.MergeOutcomeRequest, id base.ShardID) (
	out shard.MergeOutcome, err error) {
	req := &pb.MergeDecisionRequest{
		ClusterId: c.clusterID(), ShardId: uint64(q.Left), MergeId: q.ID, ConfVer: q.Epoch.ConfVer, Version: q.Epoch.Version,
		RightShardId: uint64(q.Right), RightStart: []byte(q.Start),
	}
	if id != q.Left {
		req.NeighbourId = uint64(id)
	}
	resp, _, err := cluster.CallLeader(ctx, c.Routes, id, req, c.Local.MergeDecision, pb.InternalServiceClient.MergeDecision)
	if err != nil {
		return out, err
	}
	return outcomeOf(resp.Decision), nil
}

// MergeDecision implements InternalService. Any replica may report a final outcome. Only the leader may report that the
// merge is undecided, and that response may be stale at once.
func (s *Server) MergeDecision(ctx context.Context, req *pb.MergeDecisionRequest) (
	*pb.MergeDecisionResponse, error) {
	left := base.ShardID(req.ShardId)
	out, err := s.store.MergeDecision(shard.MergeOutcomeRequest{
		ID: req.MergeId, Left: left, Epoch: base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
		Right: base.ShardID(req.RightShardId), Start: string(req.RightStart),
	})
	at := left
	if req.NeighbourId != 0 {
		at, err = base.ShardID(req.NeighbourId), nil
	}
	if err != nil {
		return &pb.MergeDecisionResponse{NotLeader: true}, nil
	}
	if lead, _, _ := s.store.Leader(at); !out.Final() && lead != s.self {
		return &pb.MergeDecisionResponse{NotLeader: true, Leader: uint64(lead)}, nil
	}
	return &pb.MergeDecisionResponse{Decision: out.String()}, nil
}

// abortMerge proposes an abort to the left shard, and returns the outcome that its Raft log has decided.
func (c *Client) abortMerge(ctx context.Context, q shard.MergeOutcomeRequest) (out shard.MergeOutcome, err error) {
	req := &pb.AbortMergeRequest{
		ClusterId: c.clusterID(), ShardId: uint64(q.Left), MergeId: q.ID, ConfVer: q.Epoch.ConfVer, Version: q.Epoch.Version,
		RightShardId: uint64(q.Right), RightStart: []byte(q.Start),
	}
	resp, _, err := cluster.CallLeader(ctx, c.Routes, q.Left, req, c.Local.AbortMerge, pb.InternalServiceClient.AbortMerge)
	if err != nil {
		return out, err
	}
	return outcomeOf(resp.Decision), nil
}

// AbortMerge implements InternalService.
func (s *Server) AbortMerge(ctx context.Context, req *pb.AbortMergeRequest) (*pb.AbortMergeResponse, error) {
	q := shard.MergeOutcomeRequest{
		ID: req.MergeId, Left: base.ShardID(req.ShardId), Epoch: base.Epoch{ConfVer: req.ConfVer, Version: req.Version},
		Right: base.ShardID(req.RightShardId), Start: string(req.RightStart),
	}
	if out, err := s.store.MergeDecision(q); err == nil && out.Final() {
		return &pb.AbortMergeResponse{Decision: out.String()}, nil
	}
	out, err := s.store.AbortMerge(ctx, q.Left, wire.AbortMerge{ID: q.ID, Right: q.Right, Epoch: q.Epoch})
	if err != nil {
		leader, err := redirect(storeStatus(err))
		return &pb.AbortMergeResponse{NotLeader: true, Leader: leader}, err
	}
	return &pb.AbortMergeResponse{Decision: out.String()}, nil
}

// outcomeOf parses the name of an outcome in InternalService.
func outcomeOf(word string) shard.MergeOutcome {
	for _, o := range []shard.MergeOutcome{apply.MergePending, apply.MergeCommitted, apply.MergeAborted} {
		if o.String() == word {
			return o
		}
	}
	return apply.MergeUnknown
}

// leftNeighbour returns the indexed descriptor of the shard that owns the keys just below the frozen shard.
func (mg *Merger) leftNeighbour(ctx context.Context, q shard.MergeOutcomeRequest) (*base.Descriptor, error) {
	shards, err := mg.Dir.Lookup(ctx, []byte(q.Start), 1, true)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if len(shards) == 0 || string(shards[0].Desc.Start) >= q.Start || string(shards[0].Desc.End) < q.Start {
		return nil, status.Error(codes.Unavailable, "the shard index has no such shard yet")
	}
	return shards[0].Desc, nil
}

// checkReplicasExist returns an error unless every replica of the frozen shard is known to be still on its node.
func (mg *Merger) checkReplicasExist(ctx context.Context, right base.ShardID) error {
	d, ok := mg.Store.Descriptor(right)
	if !ok || d == nil {
		return status.Errorf(codes.Unavailable, "%s has no replica of %s", mg.Shards.Local.self, right)
	}
	errs := ctxutil.Gather(d.Replicas, func(rep base.ReplicaDesc) error {
		switch resp, err := mg.Shards.Replica(ctx, rep.Store, right); {
		case err != nil:
			return fmt.Errorf("the replica on %s could not be checked: %w", rep.Store, err)
		case resp.Status.ReplicaId != uint64(rep.Replica):
			return fmt.Errorf("replica %d of %s is on %s instead of replica %d", resp.Status.ReplicaId, right, rep.Store, rep.Replica)
		}
		return nil
	})
	return cmp.Or(errs...)
}

// Thaw makes the leader of a frozen shard abort its merge and serve again. It fails if the merge may have committed.
func (mg *Merger) Thaw(ctx context.Context, id base.ShardID) (*pb.EndFreezeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, 3*cluster.LeaderTimeout)
	defer cancel()
	req := &pb.EndFreezeRequest{ClusterId: mg.Shards.clusterID(), ShardId: uint64(id)}
	resp, _, err := cluster.CallLeader(ctx, mg.Shards.Routes, id, req, mg.EndFreeze, pb.InternalServiceClient.EndFreeze)
	return resp, err
}

// EndFreeze implements InternalService. It is the leader's side of Thaw.
func (mg *Merger) EndFreeze(ctx context.Context, req *pb.EndFreezeRequest) (*pb.EndFreezeResponse, error) {
	id := base.ShardID(req.ShardId)
	if lead, _, _ := mg.Store.Leader(id); lead != mg.Shards.Local.self {
		return &pb.EndFreezeResponse{NotLeader: true, Leader: uint64(lead)}, nil
	}
	st, err := mg.Store.AppliedState(id)
	if err != nil {
		return nil, storeStatus(err)
	}
	if st.Freeze == nil {
		return &pb.EndFreezeResponse{}, nil
	}
	f := st.Freeze
	q := shard.MergeOutcomeRequest{ID: f.ID, Left: f.Into, Epoch: f.IntoEpoch, Right: id, Start: string(st.Desc.Start)}
	switch out, err := mg.Resolve(ctx, q, true); {
	case err != nil:
		return nil, status.Errorf(codes.FailedPrecondition,
			"%s stays frozen: it is not known whether merge %d into %s was committed: %v", id, f.ID, f.Into, err)
	case out == apply.MergeCommitted:
		return nil, status.Errorf(codes.FailedPrecondition,
			"%s stays frozen: merge %d was committed, its keys belong to %s, and its replicas will be deleted automatically",
			id, f.ID, f.Into)
	case out != apply.MergeAborted:
		return nil, status.Errorf(codes.FailedPrecondition, "%s stays frozen: merge %d into %s is %s", id, f.ID, f.Into, out)
	}
	err = mg.Store.Thaw(ctx, id, f.ID)
	if err != nil {
		leader, err := redirect(storeStatus(err))
		return &pb.EndFreezeResponse{NotLeader: true, Leader: leader}, err
	}
	mg.Logger.Info("shard thawed on request", "shard", id.String(), "merge", f.ID, "into", f.Into.String())
	return &pb.EndFreezeResponse{Thawed: true, MergeId: f.ID, IntoShardId: uint64(f.Into)}, nil
}
