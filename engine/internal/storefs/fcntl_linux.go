package storefs

import (
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// lockForReading takes a shared lock on a file without opening it for writing. It conflicts with the lock of a running store.
func lockForReading(name string) (io.Closer, error) {
	file, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	if err := unix.FcntlFlock(file.Fd(), unix.F_SETLK, &unix.Flock_t{Type: unix.F_RDLCK}); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// setDirect switches direct I/O of an open file on or off, and reports whether the file system accepted the change.
func setDirect(fd uintptr, on bool) bool {
	flags, err := unix.FcntlInt(fd, unix.F_GETFL, 0)
	if err != nil {
		return false
	}
	if flags &^= unix.O_DIRECT; on {
		flags |= unix.O_DIRECT
	}
	_, err = unix.FcntlInt(fd, unix.F_SETFL, flags)
	return err == nil
}

// readCached reads as much of p as the page cache has. It fails with EAGAIN if that is nothing.
func readCached(fd uintptr, p []byte, off int64) (int, error) {
	return unix.Preadv2(int(fd), [][]byte{p}, off, unix.RWF_NOWAIT)
}

func uncache(fd uintptr, bytes int64) { _ = unix.Fadvise(int(fd), 0, bytes, unix.FADV_DONTNEED) } // advice
