package node

import (
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/control"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/node/internal/recovery"
	"github.com/shardd/shardd/node/internal/shardops"
)

// internalService serves the RPCs that nodes send to each other. It passes each RPC to the part that implements it.
type internalService struct {
	pb.UnimplementedInternalServiceServer
	n *Node
}

// member returns the running member after it has checked that the caller means its cluster. Callers of older versions
// name the cluster in the request only.
func (s *internalService) member(_ context.Context, clusterID []byte) (*member, error) {
	c, err := cluster.ParseID(clusterID)
	if err != nil {
		return nil, err
	}
	if id, ok := s.n.eng.Ident(); ok && id.Cluster != c {
		return nil, cluster.WrongCluster(s.n.addr, id.Cluster, c)
	}
	return s.n.needMember()
}

// onPart calls a method of a part of the member, after it has checked that the request is meant for this cluster.
func onPart[P any, Req interface{ GetClusterId() []byte }, Resp any](
	ctx context.Context, s *internalService, req Req, part func(*member) P, method func(P, context.Context, Req) (Resp, error),
) (resp Resp, err error) {
	m, err := s.member(ctx, req.GetClusterId())
	if err != nil {
		return resp, err
	}
	return method(part(m), ctx, req)
}

func bootstrapperOf(m *member) *membership.Bootstrapper { return m.bootstrapper }
func recovererOf(m *member) *recovery.Recoverer         { return m.recoverer }
func shardServerOf(m *member) *shardops.Server          { return m.shards.Local }
func receiverOf(m *member) *control.Receiver            { return m.reports }
func mergerOf(m *member) *shardops.Merger               { return m.merges }
func checksumsOf(m *member) *shardops.Checksums         { return m.shards.Checksums }

func (s *internalService) Adopt(ctx context.Context, req *pb.AdoptRequest) (*pb.AdoptResponse, error) {
	return s.n.enroller.Adopt(ctx, req)
}

func (s *internalService) Recall(ctx context.Context, req *pb.RecallRequest) (*pb.RecallResponse, error) {
	return s.n.rollback.Recall(ctx, req)
}

func (s *internalService) Join(ctx context.Context, req *pb.JoinRequest) (*pb.JoinResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return m.bootstrapper.Admit(ctx, req)
}

func (s *internalService) CreateReplicas(ctx context.Context, req *pb.CreateReplicasRequest) (*pb.CreateReplicasResponse, error) {
	return onPart(ctx, s, req, bootstrapperOf, (*membership.Bootstrapper).CreateReplicas)
}

func (s *internalService) Forgotten(ctx context.Context, req *pb.ForgottenRequest) (*pb.ForgottenResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return membership.Forgotten(m.store, req)
}

func (s *internalService) Inventory(ctx context.Context, req *pb.InventoryRequest) (*pb.InventoryResponse, error) {
	return onPart(ctx, s, req, recovererOf, (*recovery.Recoverer).Inventory)
}

func (s *internalService) FenceStores(ctx context.Context, req *pb.FenceStoresRequest) (*pb.FenceStoresResponse, error) {
	return onPart(ctx, s, req, recovererOf, (*recovery.Recoverer).FenceStores)
}

func (s *internalService) RecoverReplica(ctx context.Context, req *pb.RecoverReplicaRequest) (*pb.RecoverReplicaResponse, error) {
	return onPart(ctx, s, req, recovererOf, (*recovery.Recoverer).RecoverReplica)
}

func (s *internalService) ChangeReplicas(ctx context.Context, req *pb.ChangeReplicasRequest) (*pb.ChangeReplicasResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).ChangeReplicas)
}

func (s *internalService) Transfer(ctx context.Context, req *pb.TransferRequest) (*pb.TransferResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).Transfer)
}

func (s *internalService) Replica(ctx context.Context, req *pb.ReplicaRequest) (*pb.ReplicaResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).Replica)
}

func (s *internalService) Snapshots(ctx context.Context, req *pb.SnapshotsRequest) (*pb.SnapshotsResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).Snapshots)
}

func (s *internalService) SplitShard(ctx context.Context, req *pb.SplitShardRequest) (*pb.SplitShardResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).SplitShard)
}

func (s *internalService) ShardKeys(ctx context.Context, req *pb.ShardKeysRequest) (*pb.ShardKeysResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).ShardKeys)
}

func (s *internalService) FreezeShard(ctx context.Context, req *pb.FreezeShardRequest) (*pb.FreezeShardResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).FreezeShard)
}

func (s *internalService) FreezeState(ctx context.Context, req *pb.FreezeStateRequest) (*pb.FreezeStateResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).FreezeState)
}

func (s *internalService) CommitMerge(ctx context.Context, req *pb.CommitMergeRequest) (*pb.CommitMergeResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).CommitMerge)
}

func (s *internalService) AbortMerge(ctx context.Context, req *pb.AbortMergeRequest) (*pb.AbortMergeResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).AbortMerge)
}

func (s *internalService) MergeDecision(ctx context.Context, req *pb.MergeDecisionRequest) (*pb.MergeDecisionResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).MergeDecision)
}

func (s *internalService) EndFreeze(ctx context.Context, req *pb.EndFreezeRequest) (*pb.EndFreezeResponse, error) {
	return onPart(ctx, s, req, mergerOf, (*shardops.Merger).EndFreeze)
}

func (s *internalService) Verify(ctx context.Context, req *pb.VerifyRequest) (*pb.VerifyResponse, error) {
	return onPart(ctx, s, req, shardServerOf, (*shardops.Server).Verify)
}

func (s *internalService) Checksum(ctx context.Context, req *pb.ChecksumRequest) (*pb.ChecksumResponse, error) {
	return onPart(ctx, s, req, checksumsOf, (*shardops.Checksums).Checksum)
}

func (s *internalService) Report(ctx context.Context, req *pb.ReportRequest) (*pb.ReportResponse, error) {
	return onPart(ctx, s, req, receiverOf, (*control.Receiver).Report)
}

func (s *internalService) Ping(ctx context.Context, req *pb.PingRequest) (*pb.PingResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return &pb.PingResponse{WallUnixMicros: m.clock.Wall().UnixMicro()}, nil
}
