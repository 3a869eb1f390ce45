// Package errcode gives the errors of backup storage their gRPC status codes, which decide whether a job tries again. It is not a
// part of package backup, because that does not know gRPC.
package errcode

import (
	"errors"
	"io/fs"
	"syscall"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/rpc"
)

// Status gives an error of the storage its code.
func Status(err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	code := status.FromContextError(err).Code()
	switch {
	case backup.IsAboutKeys(err):
		return rpc.WithCause(codes.InvalidArgument, rpc.BackupKey, err.Error())
	case errors.Is(err, backup.ErrLocation), errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		code = codes.InvalidArgument
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT): // to wait would keep the disk full, and it may be a store's too
		return rpc.WithCause(codes.FailedPrecondition, rpc.DestinationFull, err.Error())
	case errors.Is(err, backup.ErrDamaged):
		code = codes.DataLoss
	case errors.Is(err, fs.ErrNotExist):
		code = codes.NotFound
	}
	return status.Error(code, err.Error())
}

// RunningStatus is Status for a job that has begun. Its keys have worked before, so it waits for them to work again.
func RunningStatus(err error) error {
	if errors.Is(err, backup.ErrAuthentication) {
		return status.Error(codes.Unknown, err.Error())
	}
	return Status(err)
}

// AtNode returns the Status of an error, with the node that has met it. It returns nil for nil.
func AtNode(node base.StoreID, err error) error { return longjob.AtNode(node, Status(err)) }
