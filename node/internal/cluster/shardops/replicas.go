package shardops

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

// This file changes the members of a shard and transfers its leadership. The shard's leader does both.

// opNames has the names of the membership changes in InternalService.
var opNames = [...]string{
	shard.AddLearner: "add-learner", shard.Promote: "promote", shard.Demote: "demote", shard.Remove: "remove",
}

// ChangeReplicas changes the members of a shard. It returns the descriptor that the leader has applied, which may still be a
// joint configuration. Unless confVer is 0, the change is made only if the shard still has that ConfVer.
func (c *Client) ChangeReplicas(ctx context.Context, id base.ShardID, confVer uint64, changes []shard.ReplicaChange) (
	*base.Descriptor, error) {
	req := &pb.ChangeReplicasRequest{ClusterId: c.clusterID(), ShardId: uint64(id), ConfVer: confVer}
	for _, ch := range changes {
		req.Changes = append(req.Changes, &pb.ReplicaChange{Op: opNames[ch.Op],
			NodeId: uint64(ch.Store), ReplicaId: uint64(ch.Replica), Repair: ch.Repair})
	}
	resp, at, err := cluster.CallLeader(ctx, c.Routes, id, req, c.Local.ChangeReplicas, pb.InternalServiceClient.ChangeReplicas)
	if err != nil {
		return nil, err
	}
	return decodeDescriptor(at, resp.Descriptor_)
}

// ChangeReplicas implements InternalService.
func (s *Server) ChangeReplicas(ctx context.Context, req *pb.ChangeReplicasRequest) (*pb.ChangeReplicasResponse, error) {
	var changes []shard.ReplicaChange
	for _, c := range req.Changes {
		op := slices.Index(opNames[:], c.Op)
		if op < 0 || c.Op == "" {
			return nil, status.Errorf(codes.InvalidArgument, "change the replicas of s%d: unknown operation %q", req.ShardId, c.Op)
		}
		changes = append(changes, shard.ReplicaChange{
			Op: shard.ReplicaOp(op), Store: base.StoreID(c.NodeId), Replica: base.ReplicaID(c.ReplicaId), Repair: c.Repair,
		})
	}
	d, err := s.store.ChangeReplicas(ctx, base.ShardID(req.ShardId), req.ConfVer, changes)
	if err != nil {
		leader, err := redirect(storeStatus(err))
		return &pb.ChangeReplicasResponse{NotLeader: true, Leader: leader}, err
	}
	return &pb.ChangeReplicasResponse{Descriptor_: d.Append(nil)}, nil
}

// TransferLeader transfers the leadership of a shard to a node, and waits until that node leads. It returns the previous
// leader and the new term.
func (c *Client) TransferLeader(ctx context.Context, id base.ShardID, to base.StoreID) (from base.StoreID, term uint64, err error) {
	req := &pb.TransferRequest{ClusterId: c.clusterID(), ShardId: uint64(id), ToNode: uint64(to)}
	err = c.Routes.AtLeader(ctx, id, func(at base.StoreID) error {
		resp, err := callNode(ctx, c.Peers, at, req, c.Local.Transfer, pb.InternalServiceClient.Transfer)
		switch {
		case err != nil:
			return err
		case resp.Term == 0:
			return &cluster.NotLeaderError{Leader: base.StoreID(resp.Leader)}
		}
		from, term = at, resp.Term
		return nil
	})
	return from, term, err
}

// Transfer implements InternalService. A response with Term 0 says that this node does not lead the shard.
func (s *Server) Transfer(ctx context.Context, req *pb.TransferRequest) (*pb.TransferResponse, error) {
	term, err := s.store.Transfer(ctx, base.ShardID(req.ShardId), base.StoreID(req.ToNode))
	if err != nil {
		leader, err := redirect(cluster.LeadStatus(err))
		return &pb.TransferResponse{Leader: leader}, err
	}
	return &pb.TransferResponse{Term: term}, nil
}
