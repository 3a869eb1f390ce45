package etcdapi

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/etcd/api/v3electionpb"
	"github.com/shardd/shardd/internal/etcd/api/v3lockpb"
	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
)

// lockServer implements etcd's Lock service.
type lockServer struct{ v3lockpb.UnsafeLockServer }

func (lockServer) Lock(ctx context.Context, r *v3lockpb.LockRequest) (*v3lockpb.LockResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Lock(ctx, c.name, r))
}

func (lockServer) Unlock(ctx context.Context, r *v3lockpb.UnlockRequest) (*v3lockpb.UnlockResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Unlock(ctx, c.name, r))
}

// electionServer implements etcd's Election service.
type electionServer struct {
	v3electionpb.UnsafeElectionServer
}

func (electionServer) Campaign(ctx context.Context, r *v3electionpb.CampaignRequest) (*v3electionpb.CampaignResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Campaign(ctx, c.name, r))
}

func (electionServer) Proclaim(ctx context.Context, r *v3electionpb.ProclaimRequest) (*v3electionpb.ProclaimResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Proclaim(ctx, c.name, r))
}

func (electionServer) Resign(ctx context.Context, r *v3electionpb.ResignRequest) (*v3electionpb.ResignResponse, error) {
	c := callOf(ctx)
	return withLockError(c.keyspaces.Resign(ctx, c.name, r))
}

func (electionServer) Leader(ctx context.Context, r *v3electionpb.LeaderRequest) (*v3electionpb.LeaderResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.Leader(ctx, c.name, r)
}

func (electionServer) Observe(r *v3electionpb.LeaderRequest, stream v3electionpb.Election_ObserveServer) error {
	c := callOf(stream.Context())
	return c.keyspaces.Observe(stream.Context(), c.name, r, stream.Send)
}

// withLockError gives a rejected request the code Unknown, as etcd's Lock and Election services do. etcd gives that code to all
// errors. Here the errors that are worth a retry keep their codes, so that clients can recognize them.
func withLockError[R any](resp *R, err error) (*R, error) {
	for _, rejection := range []error{
		rpctypes.ErrGRPCLeaseNotFound, rpctypes.ErrGRPCEmptyKey, rpctypes.ErrGRPCRequestTooLarge, rpctypes.ErrGRPCNoSpace,
	} {
		if errors.Is(err, rejection) {
			return nil, status.Error(codes.Unknown, status.Convert(err).Message())
		}
	}
	return resp, err
}
