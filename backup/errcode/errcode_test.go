package errcode

import (
	"context"
	"fmt"
	"io/fs"
	"syscall"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/rpc"
)

func TestEachStorageErrorHasOneCode(t *testing.T) {
	for err, code := range map[error]codes.Code{
		backup.ErrLocation: codes.InvalidArgument, backup.ErrKey: codes.InvalidArgument, backup.ErrAuthentication: codes.InvalidArgument,
		fs.ErrPermission: codes.InvalidArgument, syscall.EROFS: codes.InvalidArgument, syscall.ENOSPC: codes.FailedPrecondition,
		syscall.EDQUOT:    codes.FailedPrecondition,
		backup.ErrDamaged: codes.DataLoss, fs.ErrNotExist: codes.NotFound, context.DeadlineExceeded: codes.DeadlineExceeded, syscall.EIO: codes.Unknown,
	} {
		reworded := fmt.Errorf("in other words: %w", err)
		if got := AtNode(2, reworded); status.Code(got) != code || (rpc.CauseOf(got) == rpc.BackupKey) != (err == backup.ErrKey) {
			t.Errorf("%v has the cause %q, want the code %s", got, rpc.CauseOf(got), code)
		}
		if err == backup.ErrAuthentication {
			code = codes.Unknown
		}
		if got := RunningStatus(reworded); status.Code(got) != code {
			t.Errorf("in a running job: %v, want the code %s", got, code)
		}
	}
}
