package cluster

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

// DirectoryStatus converts an error of placement.Directory to a gRPC status.
func DirectoryStatus(err error) error {
	switch {
	case errors.Is(err, placement.ErrInvalid):
		return status.Error(codes.InvalidArgument, err.Error())
	case errors.Is(err, placement.ErrNotFound):
		return status.Error(codes.NotFound, err.Error())
	case errors.Is(err, placement.ErrStale):
		return status.Error(codes.FailedPrecondition, err.Error())
	case errors.Is(err, base.ErrNewer):
		return status.Errorf(codes.FailedPrecondition, "%v: start the newer release on all nodes", err)
	case errors.Is(err, base.ErrCorrupt):
		return status.Error(codes.DataLoss, err.Error())
	}
	return status.Errorf(codes.Unavailable, "meta shard: %v", err)
}

// NotBegun marks an Unavailable status as safe to retry. Use it where an RPC fails before it has changed anything.
func NotBegun(err error) error {
	if s := status.Convert(err); s.Code() == codes.Unavailable {
		return rpc.WithOutcome(codes.Unavailable, rpc.NotDone, s.Message())
	}
	return err
}

// WriteStatus is like DirectoryStatus for a write to the meta shard that is not idempotent.
func WriteStatus(err error) error {
	if errors.Is(err, router.ErrAmbiguous) {
		return rpc.WithOutcome(codes.Unknown, rpc.OutcomeUnknown,
			"the request may have taken effect, so check before you retry it: "+err.Error())
	}
	return NotBegun(DirectoryStatus(err))
}

// LeadStatus converts an error of a store operation that needs the leader to a gRPC status or a *NotLeaderError.
func LeadStatus(err error) error {
	if not, ok := errors.AsType[*shard.NotLeaderError](err); ok {
		return &NotLeaderError{not.Leader}
	}
	if errors.As(err, new(*shard.NotFoundError)) || errors.As(err, new(*shard.FaultedError)) {
		return &NotLeaderError{}
	}
	return StoreStatus(err)
}

// StoreStatus converts an error of the store to a gRPC status. FailedPrecondition means that the store has refused the operation.
func StoreStatus(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return status.FromContextError(err).Err()
	case errors.Is(err, shard.ErrStopping):
		return status.Error(codes.Unavailable, err.Error())
	}
	return status.Error(codes.FailedPrecondition, err.Error())
}

// WrongCluster is the status with which the node at addr, a member of cluster have, rejects a caller from cluster want.
func WrongCluster(addr string, have, want base.ClusterID) error {
	return status.Errorf(codes.FailedPrecondition,
		"node %s belongs to cluster %s and rejects requests of cluster %s (exit code %d): check the address, "+
			"and that both nodes run on the right data directories",
		addr, have, want, engine.ExitOtherCluster)
}

// ParseID converts the cluster id of a request.
func ParseID(b []byte) (c base.ClusterID, err error) {
	if len(b) != len(c) {
		return c, status.Errorf(codes.InvalidArgument, "the cluster id has %d bytes, but must have %d", len(b), len(c))
	}
	copy(c[:], b)
	return c, nil
}
