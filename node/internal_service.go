package node

import (
	"context"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/cluster/recovery"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/shard"
)

// internalService serves the RPCs that nodes send to each other. Most handlers are methods of the embedded parts. The Enroller
// and the RollbackDetector are set only in the value that serves the RPCs which package rpcpolicy marks as BeforeJoin.
type internalService struct {
	pb.UnsafeInternalServiceServer // makes a missing handler a compile error
	*membership.Enroller
	*membership.RollbackDetector
	*membership.Bootstrapper
	*recovery.Recoverer
	*shardops.Server
	*shardops.Merger
	*shardops.Checksums
	*control.Receiver
	store *shard.Store
	clock clock.Clock
	etcd  *pb.EtcdPort // nil if the node has none
}

var _ pb.InternalServiceServer = (*internalService)(nil)

// wireInternalService gives the handlers of InternalService their parts.
func (m *member) wireInternalService() {
	m.internal = internalService{
		Bootstrapper: m.bootstrapper, Recoverer: m.recoverer, Server: m.shards.Local, Merger: m.merges,
		Checksums: m.shards.Checksums, Receiver: m.receiver, store: m.store, clock: m.n.cfg.Clock, etcd: m.n.etcdPort(),
	}
}

// internalService returns the description of InternalService for the gRPC server.
func (n *Node) internalService() *grpc.ServiceDesc {
	early := &internalService{Enroller: n.enroller, RollbackDetector: n.rollback}
	return n.servedByMember(pb.InternalService_ServiceDesc, func(m *member) any { return &m.internal }, early, n.checkCluster)
}

// checkCluster rejects a request that is meant for another cluster. A call to an address, as during init, names the cluster only
// in the request, and not in the metadata that rpcserver.Doorman checks.
func (n *Node) checkCluster(req any) error {
	named, ok := req.(interface{ GetClusterId() []byte })
	if !ok {
		return nil // a node that joins does not know the cluster's id yet
	}
	c, err := cluster.ParseID(named.GetClusterId())
	if err != nil {
		return err
	}
	if m := n.member.Load(); m != nil && m.cluster == c { // Ident copies the records of all nodes
		return nil
	}
	if id, ok := n.eng.Ident(); ok && id.Cluster != c {
		return cluster.WrongCluster(n.addr, id.Cluster, c)
	}
	return nil
}

func (s *internalService) Join(ctx context.Context, req *pb.JoinRequest) (*pb.JoinResponse, error) {
	return s.Admit(ctx, req)
}

func (s *internalService) Forgotten(_ context.Context, req *pb.ForgottenRequest) (*pb.ForgottenResponse, error) {
	return membership.Forgotten(s.store, req)
}

func (s *internalService) Ping(context.Context, *pb.PingRequest) (*pb.PingResponse, error) {
	return &pb.PingResponse{WallUnixMicros: s.clock.Wall().UnixMicro(), Etcd: s.etcd}, nil
}
