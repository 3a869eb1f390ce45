// Package etcdapi serves etcd's v3 API on a port of its own. It finds the keyspace of each call and passes the call to package
// keyspace, which holds all state.
package etcdapi

import (
	"context"
	"errors"
	"io"
	"math"
	"net"
	"time"

	etcdpb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/keyspace"
)

// Version is the release of etcd whose API the port serves.
const Version = "3.7.0"

// Config holds the dependencies of a Server.
type Config struct {
	// Member returns the node's id and keyspaces, or an Unavailable status while the node does not serve.
	Member func() (base.StoreID, *keyspace.Service, error)
	// Keyspace is the keyspace that the port is bound to.
	Keyspace string
}

// Server serves one port.
type Server struct {
	etcdpb.UnimplementedMaintenanceServer
	etcdpb.UnsafeKVServer
	etcdpb.UnsafeWatchServer
	etcdpb.UnsafeLeaseServer

	cfg  Config
	grpc *grpc.Server
}

// New returns a Server that serves nothing before Serve.
func New(cfg Config) *Server {
	s := &Server{cfg: cfg}
	s.grpc = grpc.NewServer(
		grpc.MaxRecvMsgSize(keyspace.MaxRequestBytes+512<<10), grpc.MaxSendMsgSize(math.MaxInt32), grpc.WaitForHandlers(true),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)
	etcdpb.RegisterKVServer(s.grpc, s)
	etcdpb.RegisterWatchServer(s.grpc, s)
	etcdpb.RegisterLeaseServer(s.grpc, s)
	etcdpb.RegisterMaintenanceServer(s.grpc, s)
	return s
}

// Serve serves a listener until Stop is called.
func (s *Server) Serve(l net.Listener) error {
	if err := s.grpc.Serve(l); !errors.Is(err, grpc.ErrServerStopped) {
		return err
	}
	return nil
}

// Stop closes all connections, and waits for the calls in flight.
func (s *Server) Stop() { s.grpc.Stop() }

// call is where a call goes.
type call struct {
	node      base.StoreID
	keyspaces *keyspace.Service
	name      string
}

func (s *Server) admit(context.Context) (c call, err error) {
	c.name = s.cfg.Keyspace
	c.node, c.keyspaces, err = s.cfg.Member()
	return c, err
}

// unary serves a call with a method of keyspace.Service.
func unary[Req, Resp any](ctx context.Context, s *Server, req Req,
	method func(*keyspace.Service, context.Context, string, Req) (Resp, error)) (none Resp, err error) {
	c, err := s.admit(ctx)
	if err != nil {
		return none, err
	}
	return method(c.keyspaces, ctx, c.name, req)
}

// Range implements etcd's KV service.
func (s *Server) Range(ctx context.Context, r *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	c, err := s.admit(ctx)
	if err != nil {
		return nil, err
	}
	var memory keyspace.Reservation
	defer memory.Release()
	return c.keyspaces.Range(ctx, c.name, r, &memory)
}

// RangeStream implements etcd's KV service.
func (s *Server) RangeStream(r *etcdpb.RangeRequest, stream etcdpb.KV_RangeStreamServer) error {
	c, err := s.admit(stream.Context())
	if err != nil {
		return err
	}
	return c.keyspaces.RangeStream(stream.Context(), c.name, r, func(part *etcdpb.RangeResponse) error {
		return stream.Send(&etcdpb.RangeStreamResponse{RangeResponse: part})
	})
}

// Txn implements etcd's KV service.
func (s *Server) Txn(ctx context.Context, r *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	c, err := s.admit(ctx)
	if err != nil {
		return nil, err
	}
	var memory keyspace.Reservation
	defer memory.Release()
	return c.keyspaces.Txn(ctx, c.name, r, &memory)
}

// Put implements etcd's KV service.
func (s *Server) Put(ctx context.Context, r *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	return unary(ctx, s, r, (*keyspace.Service).Put)
}

// DeleteRange implements etcd's KV service.
func (s *Server) DeleteRange(ctx context.Context, r *etcdpb.DeleteRangeRequest) (*etcdpb.DeleteRangeResponse, error) {
	return unary(ctx, s, r, (*keyspace.Service).DeleteRange)
}

// Compact implements etcd's KV service.
func (s *Server) Compact(ctx context.Context, r *etcdpb.CompactionRequest) (*etcdpb.CompactionResponse, error) {
	return unary(ctx, s, r, (*keyspace.Service).Compact)
}

// Watch implements etcd's Watch service.
func (s *Server) Watch(stream etcdpb.Watch_WatchServer) error {
	c, err := s.admit(stream.Context())
	if err != nil {
		return err
	}
	return c.keyspaces.Watch(stream.Context(), c.name, stream)
}

// LeaseGrant implements etcd's Lease service.
func (s *Server) LeaseGrant(ctx context.Context, r *etcdpb.LeaseGrantRequest) (*etcdpb.LeaseGrantResponse, error) {
	return unary(ctx, s, r, (*keyspace.Service).LeaseGrant)
}

// LeaseRevoke implements etcd's Lease service.
func (s *Server) LeaseRevoke(ctx context.Context, r *etcdpb.LeaseRevokeRequest) (*etcdpb.LeaseRevokeResponse, error) {
	return unary(ctx, s, r, (*keyspace.Service).LeaseRevoke)
}

// LeaseKeepAlive implements etcd's Lease service.
func (s *Server) LeaseKeepAlive(stream etcdpb.Lease_LeaseKeepAliveServer) error {
	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		resp, err := unary(stream.Context(), s, req, (*keyspace.Service).LeaseRenew)
		if err != nil {
			return err
		}
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
}

// LeaseTimeToLive implements etcd's Lease service.
func (s *Server) LeaseTimeToLive(ctx context.Context, r *etcdpb.LeaseTimeToLiveRequest) (*etcdpb.LeaseTimeToLiveResponse, error) {
	return unary(ctx, s, r, (*keyspace.Service).LeaseTimeToLive)
}

// LeaseLeases implements etcd's Lease service.
func (s *Server) LeaseLeases(ctx context.Context, r *etcdpb.LeaseLeasesRequest) (*etcdpb.LeaseLeasesResponse, error) {
	return unary(ctx, s, r, (*keyspace.Service).LeaseLeases)
}

// Status implements etcd's Maintenance service.
func (s *Server) Status(ctx context.Context, _ *etcdpb.StatusRequest) (*etcdpb.StatusResponse, error) {
	c, err := s.admit(ctx)
	if err != nil {
		return nil, err
	}
	info, err := c.keyspaces.Status(ctx, c.name)
	if err != nil {
		return nil, err
	}
	return &etcdpb.StatusResponse{
		Header:  &etcdpb.ResponseHeader{ClusterId: info.ClusterID, MemberId: uint64(c.node), Revision: info.Revision, RaftTerm: info.Term},
		Version: Version, StorageVersion: Version, Leader: uint64(info.Sequencer), RaftTerm: info.Term,
		RaftIndex: uint64(info.Revision), RaftAppliedIndex: uint64(info.Revision),
		DbSize: info.Bytes, DbSizeInUse: info.Bytes, DbSizeQuota: info.QuotaBytes, DowngradeInfo: &etcdpb.DowngradeInfo{},
	}, nil
}
