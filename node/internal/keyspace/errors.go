package keyspace

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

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
	// errVersionMissing means that a version row is absent. Unless the sweep has deleted it, the keyspace is damaged.
	errVersionMissing = damaged("a version row is missing")
)

func errNotFound(name string) error {
	return status.Errorf(codes.NotFound, "keyspace %s does not exist: restore it from a backup, or create an empty one with "+
		"`shardctl keyspace create %[1]s`", name)
}

// errInactive says why a keyspace serves no requests.
func errInactive(name string, s State) error {
	const activate = "run `shardctl keyspace activate %[1]s`"
	why := map[State]string{
		Loading:    "is still being imported: if that has failed, run `shardctl keyspace delete %[1]s` and start again",
		Incomplete: "is being deleted or restored: if that was interrupted, repeat the restore or run `shardctl keyspace delete %[1]s`",
		Restored:   "was restored and is not active yet: once the restore has ended, " + activate,
		Recovered:  "may have lost writes in a recovery of lost quorums: " + activate,
		Creating:   "is still being created: if that was interrupted, run `shardctl keyspace create %[1]s` again",
		Damaged: "is damaged, unless a restore is still running: restore it from a backup, or keep what is left with " +
			"`shardctl keyspace activate %[1]s --repair`",
	}[s]
	if why == "" {
		return damaged("its head has %s", s)
	}
	return status.Errorf(codes.FailedPrecondition, "keyspace %[1]s "+why, name)
}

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

func isDamage(err error) bool { return status.Code(err) == codes.DataLoss }
