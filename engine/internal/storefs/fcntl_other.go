//go:build !linux

package storefs

import (
	"io"
	"os"
	"syscall"
)

func lockForReading(name string) (io.Closer, error) {
	return nil, &os.PathError{Op: "open", Path: name, Err: syscall.EROFS}
}

func setDirect(uintptr, bool) bool { return false }

func readCached(uintptr, []byte, int64) (int, error) { return 0, syscall.ENOSYS }

func uncache(uintptr, int64) {}
