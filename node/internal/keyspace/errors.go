package keyspace

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
	"github.com/shardd/shardd/router"
)

var (
	errTooManyRequests = rpctypes.ErrGRPCRequestTooManyRequests
	errStopped         = rpctypes.ErrGRPCStopped

	// errNotSequencer means that a request has had no effect, and may be sent to the sequencer again.
	errNotSequencer = errors.New("this node is not the sequencer")
	// errReplaced means that a request has had no effect, because the keyspace was deleted, restored or activated since this node
	// opened it.
	errReplaced = status.Error(codes.Unavailable, "the keyspace was deleted, restored or activated: send the request again")
)

// toStatus turns an error into the status that etcd returns in the same situation. Clients compare both the code and the text.
func toStatus(ctx context.Context, err error) error {
	if _, isStatus := err.(interface{ GRPCStatus() *status.Status }); isStatus || err == nil {
		return err
	}
	switch {
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return rpctypes.ErrGRPCDeadlineExceeded
	case ctx.Err() != nil:
		return rpctypes.ErrGRPCCanceled
	case errors.Is(err, router.ErrAmbiguous):
		return rpctypes.ErrGRPCTimeout
	case errors.Is(err, router.ErrOverloaded):
		return errTooManyRequests
	case errors.Is(err, router.ErrDiskFull):
		return rpctypes.ErrGRPCNoSpace
	case errors.Is(err, router.ErrUnavailable), errors.Is(err, errNotSequencer):
		return rpctypes.ErrGRPCNoLeader
	}
	return status.Error(codes.Internal, err.Error())
}
