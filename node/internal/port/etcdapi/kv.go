package etcdapi

import (
	"context"
	"errors"
	"io"
	"sync"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// Range implements etcd's KV service.
func (s *Server) Range(ctx context.Context, r *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Range(ctx, c.name, r, &c.output)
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
	return c.keyspaces.Txn(ctx, c.name, r, &c.output)
}

// Put implements etcd's KV service.
func (s *Server) Put(ctx context.Context, r *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Put(ctx, c.name, r)
}

// DeleteRange implements etcd's KV service.
func (s *Server) DeleteRange(ctx context.Context, r *etcdpb.DeleteRangeRequest) (*etcdpb.DeleteRangeResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.DeleteRange(ctx, c.name, r, &c.output)
}

// Compact implements etcd's KV service.
func (s *Server) Compact(ctx context.Context, r *etcdpb.CompactionRequest) (*etcdpb.CompactionResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Compact(ctx, c.name, r)
}

// Watch implements etcd's Watch service.
func (s *Server) Watch(stream etcdpb.Watch_WatchServer) error {
	c := callOf(stream.Context())
	return serveStream(stream.Context(), &s.receivers, stream.Recv, 0, func(ctx context.Context, requests <-chan *etcdpb.WatchRequest) error {
		return c.keyspaces.Watch(ctx, c.name, requests, stream)
	})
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
	c := callOf(stream.Context())
	recv := func() (*etcdpb.LeaseKeepAliveRequest, error) {
		req, err := stream.Recv()
		return &etcdpb.LeaseKeepAliveRequest{ID: req.GetID()}, err // its unknown fields could be large
	}
	return serveStream(stream.Context(), &s.receivers, recv, renewalBatch, func(ctx context.Context, requests <-chan *etcdpb.LeaseKeepAliveRequest) error {
		r := renewalStream{leases: c.keyspaces, slots: s.renewals, name: c.name, send: stream.Send}
		// The renewals use the context of the stream, because a bad request must not cancel the renewals before it.
		if err := r.serve(stream.Context(), requests, ctx.Done()); err != nil {
			return err
		}
		return ctx.Err()
	})
}

// serveStream calls serve with the requests of a stream. The channel buffers up to ahead of them, and is closed when the client closes
// its side. If a request cannot be received, the context of serve ends, and serveStream returns that error.
//
// A goroutine receives the requests, because no context interrupts recv. gRPC interrupts it only after the handler has returned, so
// the handler cannot join that goroutine. Server.Stop joins it through receivers.
func serveStream[R any](ctx context.Context, receivers *sync.WaitGroup, recv func() (*R, error), ahead int,
	serve func(context.Context, <-chan *R) error) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	requests := make(chan *R, ahead)
	receivers.Go(func() {
		for {
			req, err := recv()
			if errors.Is(err, io.EOF) {
				close(requests)
				return
			} else if err != nil {
				end(err)
				return
			}
			select {
			case requests <- req:
			case <-ctx.Done():
				return
			}
		}
	})
	err := serve(ctx, requests)
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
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
