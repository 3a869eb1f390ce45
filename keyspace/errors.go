package keyspace

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/sequencer"
	"github.com/shardd/shardd/router"
)

var (
	errTooManyRequests = etcdpb.ErrTooManyRequests
	errStopped         = etcdpb.ErrStopped
	errNotSequencer    = sequencer.ErrNotSequencer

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
	case ctx.Err() != nil:
		return etcdpb.ContextError(ctx)
	case errors.Is(err, router.ErrAmbiguous):
		return etcdpb.ErrTimeout
	case errors.Is(err, router.ErrOverloaded):
		return errTooManyRequests
	case errors.Is(err, router.ErrDiskFull):
		return etcdpb.ErrNoSpace
	case errors.Is(err, router.ErrUnavailable), errors.Is(err, errNotSequencer):
		return etcdpb.ErrNoLeader
	case errors.Is(err, context.DeadlineExceeded): // of a wait in this node
		return etcdpb.ErrTimeout
	}
	return status.Error(codes.Internal, err.Error())
}
