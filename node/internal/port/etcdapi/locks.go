package etcdapi

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// lockServer implements etcd's Lock service.
type lockServer struct{ etcdpb.UnsafeLockServer }

func (lockServer) Lock(ctx context.Context, r *etcdpb.LockRequest) (*etcdpb.LockResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Locks().Lock(ctx, c.name, r))
}

func (lockServer) Unlock(ctx context.Context, r *etcdpb.UnlockRequest) (*etcdpb.UnlockResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Locks().Unlock(ctx, c.name, r))
}

// electionServer implements etcd's Election service.
type electionServer struct {
	etcdpb.UnsafeElectionServer
}

func (electionServer) Campaign(ctx context.Context, r *etcdpb.CampaignRequest) (*etcdpb.CampaignResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Locks().Campaign(ctx, c.name, r))
}

func (electionServer) Proclaim(ctx context.Context, r *etcdpb.ProclaimRequest) (*etcdpb.ProclaimResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Locks().Proclaim(ctx, c.name, r))
}

func (electionServer) Resign(ctx context.Context, r *etcdpb.ResignRequest) (*etcdpb.ResignResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Locks().Resign(ctx, c.name, r))
}

func (electionServer) Leader(ctx context.Context, r *etcdpb.LeaderRequest) (*etcdpb.LeaderResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Locks().Leader(ctx, c.name, r)
}

func (electionServer) Observe(r *etcdpb.LeaderRequest, stream etcdpb.Election_ObserveServer) error {
	c := callOf(stream.Context())
	return c.keyspaces.Locks().Observe(stream.Context(), c.name, r, stream.Send)
}

// withLockError gives a rejected request the code Unknown, as etcd's Lock and Election services do. etcd gives that code to all
// errors. Here the errors that are worth a retry keep their codes, so that clients can recognize them.
func withLockError[R any](resp *R, err error) (*R, error) {
	for _, rejection := range []error{
		etcdpb.ErrLeaseNotFound, etcdpb.ErrEmptyKey, etcdpb.ErrRequestTooLarge, etcdpb.ErrNoSpace,
	} {
		if errors.Is(err, rejection) {
			return nil, status.Error(codes.Unknown, status.Convert(err).Message())
		}
	}
	return resp, err
}
