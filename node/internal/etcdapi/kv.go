package etcdapi

import (
	"context"
	"errors"
	"io"

	etcdpb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Range implements etcd's KV service.
func (s *Server) Range(ctx context.Context, r *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Range(ctx, c.name, r, &c.memory)
}

// RangeStream implements etcd's KV service.
func (s *Server) RangeStream(r *etcdpb.RangeRequest, stream etcdpb.KV_RangeStreamServer) error {
	c := callOf(stream.Context())
	return c.keyspaces.RangeStream(stream.Context(), c.name, r, func(part *etcdpb.RangeResponse) error {
		return stream.Send(&etcdpb.RangeStreamResponse{RangeResponse: part})
	})
}

// Txn implements etcd's KV service.
func (s *Server) Txn(ctx context.Context, r *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Txn(ctx, c.name, r, &c.memory)
}

// Put implements etcd's KV service.
func (s *Server) Put(ctx context.Context, r *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Put(ctx, c.name, r)
}

// DeleteRange implements etcd's KV service.
func (s *Server) DeleteRange(ctx context.Context, r *etcdpb.DeleteRangeRequest) (*etcdpb.DeleteRangeResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.DeleteRange(ctx, c.name, r)
}

// Compact implements etcd's KV service.
func (s *Server) Compact(ctx context.Context, r *etcdpb.CompactionRequest) (*etcdpb.CompactionResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Compact(ctx, c.name, r)
}

// Watch implements etcd's Watch service.
func (s *Server) Watch(stream etcdpb.Watch_WatchServer) error {
	c := callOf(stream.Context())
	return c.keyspaces.Watch(stream.Context(), c.name, stream)
}

// LeaseGrant implements etcd's Lease service.
func (s *Server) LeaseGrant(ctx context.Context, r *etcdpb.LeaseGrantRequest) (*etcdpb.LeaseGrantResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.LeaseGrant(ctx, c.name, r)
}

// LeaseRevoke implements etcd's Lease service.
func (s *Server) LeaseRevoke(ctx context.Context, r *etcdpb.LeaseRevokeRequest) (*etcdpb.LeaseRevokeResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.LeaseRevoke(ctx, c.name, r)
}

// LeaseKeepAlive implements etcd's Lease service.
func (s *Server) LeaseKeepAlive(stream etcdpb.Lease_LeaseKeepAliveServer) error {
	ctx := stream.Context()
	c := callOf(ctx)
	// The end of ctx does not interrupt Recv, so Recv has a goroutine of its own. It returns once the stream has ended.
	requests, failed := make(chan *etcdpb.LeaseKeepAliveRequest), make(chan error, 1)
	go func() {
		for {
			req, err := stream.Recv()
			if err != nil {
				failed <- err
				return
			}
			select {
			case requests <- req:
			case <-ctx.Done():
				return
			}
		}
	}()
	for {
		select {
		case req := <-requests:
			resp, err := c.keyspaces.LeaseRenew(ctx, c.name, req)
			if err == nil {
				err = stream.Send(resp)
			}
			if err != nil {
				return err
			}
		case err := <-failed:
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// LeaseTimeToLive implements etcd's Lease service.
func (s *Server) LeaseTimeToLive(ctx context.Context, r *etcdpb.LeaseTimeToLiveRequest) (*etcdpb.LeaseTimeToLiveResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.LeaseTimeToLive(ctx, c.name, r)
}

// LeaseLeases implements etcd's Lease service.
func (s *Server) LeaseLeases(ctx context.Context, r *etcdpb.LeaseLeasesRequest) (*etcdpb.LeaseLeasesResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.LeaseLeases(ctx, c.name, r)
}
