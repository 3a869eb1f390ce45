package node

import (
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/cluster"
)

// Init implements AdminService.
func (s *adminService) Init(ctx context.Context, req *pb.InitRequest) (*pb.InitResponse, error) {
	return s.n.enroller.Init(ctx, req)
}

// RecoverQuorum implements AdminService.
func (s *adminService) RecoverQuorum(ctx context.Context, req *pb.RecoverQuorumRequest) (*pb.RecoverQuorumResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return m.recoverer.RecoverQuorum(ctx, req)
}

// ClusterVersion implements AdminService.
func (s *adminService) ClusterVersion(ctx context.Context, req *pb.ClusterVersionRequest) (*pb.ClusterVersionResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return cluster.CallMetaLeader(ctx, m.meta, req, m.upgrader.Status, pb.AdminServiceClient.ClusterVersion)
}

// SetClusterVersion implements AdminService.
func (s *adminService) SetClusterVersion(ctx context.Context, req *pb.SetClusterVersionRequest) (*pb.SetClusterVersionResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return cluster.CallMetaLeader(ctx, m.meta, req, m.upgrader.Set, pb.AdminServiceClient.SetClusterVersion)
}
