package node

import (
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/membership"
)

// internalService is what nodes ask of each other. Each call is beside the code that asks it.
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
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return m.bootstrapper.CreateReplicas(ctx, req)
}

func (s *internalService) Forgotten(ctx context.Context, req *pb.ForgottenRequest) (*pb.ForgottenResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return membership.Forgotten(m.store, req)
}

func (s *internalService) Inventory(ctx context.Context, req *pb.InventoryRequest) (*pb.InventoryResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return m.recoverer.Inventory(ctx, req)
}

func (s *internalService) FenceStores(ctx context.Context, req *pb.FenceStoresRequest) (*pb.FenceStoresResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return m.recoverer.FenceStores(ctx, req)
}

func (s *internalService) RecoverReplica(ctx context.Context, req *pb.RecoverReplicaRequest) (*pb.RecoverReplicaResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return m.recoverer.RecoverReplica(ctx, req)
}
