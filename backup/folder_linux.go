package backup

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// writeThrough writes past the page cache. Dirty pages would reach the disk in one burst, ahead of the store's log, and
// clean ones would push the store's files out.
func writeThrough(file *os.File, chunk []byte) error {
	if len(chunk) == writeChunk {
		if _, err := unix.FcntlInt(file.Fd(), unix.F_SETFL, unix.O_DIRECT); err == nil {
			n, err := file.Write(chunk)
			if !errors.Is(err, unix.EINVAL) { // which says that the memory is not aligned; Go's large allocations are
				return err
			}
			chunk = chunk[n:]
		}
	}
	if _, err := unix.FcntlInt(file.Fd(), unix.F_SETFL, 0); err != nil {
		return err
	}
	if _, err := file.Write(chunk); err != nil {
		return err
	}
	_ = unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED) // a hint: starts the writeback, and drops what is written
	return nil
}

// preallocate spares the file system's journal an entry for each chunk. If it fails, the writes find out why.
func preallocate(file *os.File, size int) { _ = unix.Fallocate(int(file.Fd()), 0, 0, int64(size)) }
