package storeerr

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestClassifyPicksTheExitCode(t *testing.T) {
	for _, c := range []struct {
		err  error
		want int
	}{
		{nil, 0},
		{syscall.ENOSPC, ExitNoSpace},
		{syscall.EDQUOT, ExitNoSpace},
		{base.ErrNewer, ExitNewerFormat},
		{ErrCorrupt, ExitCorrupt},
		{os.ErrNotExist, ExitCorrupt},
		{errors.New("pebble refuses the directory"), ExitCorrupt},
		{syscall.EACCES, 0},
		{&SyncError{File: "f", Err: errors.New("the disk is gone")}, 0},
		{&OpenError{Code: ExitInUse}, ExitInUse},
	} {
		if err := Classify("data", c.err); ExitCode(err) != c.want || !errors.Is(err, c.err) {
			t.Errorf("%v: exit code %d and error %v, want code %d", c.err, ExitCode(err), err, c.want)
		}
	}
}
