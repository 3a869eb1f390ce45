package protocol

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// These are the errors of the protocol that Shardd sends or expects. Clients recognize them by code and text, and so does errors.Is.
var (
	ErrCanceled = newError(codes.Canceled, "request canceled")

	ErrCorrupt = newError(codes.DataLoss, "corrupt cluster")

	ErrDeadlineExceeded = newError(codes.DeadlineExceeded, "context deadline exceeded")

	ErrAuthNotEnabled       = newError(codes.FailedPrecondition, "authentication is not enabled")
	ErrLeaseExist           = newError(codes.FailedPrecondition, "lease already exists")
	ErrPermissionNotGranted = newError(codes.FailedPrecondition, "permission is not granted to the role")
	ErrRoleAlreadyExist     = newError(codes.FailedPrecondition, "role name already exists")
	ErrRoleNotFound         = newError(codes.FailedPrecondition, "role name not found")
	ErrRoleNotGranted       = newError(codes.FailedPrecondition, "role is not granted to the user")
	ErrRootRoleNotExist     = newError(codes.FailedPrecondition, "root user does not have root role")
	ErrRootUserNotExist     = newError(codes.FailedPrecondition, "root user does not exist")
	ErrUserAlreadyExist     = newError(codes.FailedPrecondition, "user name already exists")
	ErrUserNotFound         = newError(codes.FailedPrecondition, "user name not found")

	ErrAuthFailed         = newError(codes.InvalidArgument, "authentication failed, invalid user ID or password")
	ErrAuthOldRevision    = newError(codes.InvalidArgument, "revision of auth store is old")
	ErrDuplicateKey       = newError(codes.InvalidArgument, "duplicate key given in txn request")
	ErrEmptyKey           = newError(codes.InvalidArgument, "key is not provided")
	ErrInvalidAuthMgmt    = newError(codes.InvalidArgument, "invalid auth management")
	ErrInvalidSortOption  = newError(codes.InvalidArgument, "invalid sort option")
	ErrKeyNotFound        = newError(codes.InvalidArgument, "key not found")
	ErrLeaseProvided      = newError(codes.InvalidArgument, "lease is provided")
	ErrPermissionNotGiven = newError(codes.InvalidArgument, "permission not given")
	ErrRequestTooLarge    = newError(codes.InvalidArgument, "request is too large")
	ErrRoleEmpty          = newError(codes.InvalidArgument, "role name is empty")
	ErrTooManyOps         = newError(codes.InvalidArgument, "too many operations in txn request")
	ErrUserEmpty          = newError(codes.InvalidArgument, "user name is empty")
	ErrValueProvided      = newError(codes.InvalidArgument, "value is provided")

	ErrLeaseNotFound = newError(codes.NotFound, "requested lease not found")

	ErrCompacted        = newError(codes.OutOfRange, "mvcc: required revision has been compacted")
	ErrFutureRev        = newError(codes.OutOfRange, "mvcc: required revision is a future revision")
	ErrLeaseTTLTooLarge = newError(codes.OutOfRange, "too large lease TTL")

	ErrPermissionDenied = newError(codes.PermissionDenied, "permission denied")

	ErrNoSpace         = newError(codes.ResourceExhausted, "mvcc: database space exceeded")
	ErrTooManyRequests = newError(codes.ResourceExhausted, "too many requests")

	ErrInvalidAuthToken = newError(codes.Unauthenticated, "invalid auth token")

	ErrLeaderChanged              = newError(codes.Unavailable, "leader changed")
	ErrNoLeader                   = newError(codes.Unavailable, "no leader")
	ErrStopped                    = newError(codes.Unavailable, "server stopped")
	ErrTimeout                    = newError(codes.Unavailable, "request timed out")
	ErrTimeoutDueToConnectionLost = newError(codes.Unavailable, "request timed out, possibly due to connection lost")
)

func newError(code codes.Code, text string) error { return status.Error(code, "etcdserver: "+text) }

// Text returns an error without its code, as it appears in the fields of responses.
func Text(err error) string { return status.Convert(err).Message() }

// ContextError returns the error for a call whose context has ended, and otherwise nil.
func ContextError(ctx context.Context) error {
	switch err := ctx.Err(); {
	case errors.Is(err, context.DeadlineExceeded):
		return ErrDeadlineExceeded
	case err != nil:
		return ErrCanceled
	}
	return nil
}
