package storefs

import "github.com/cockroachdb/pebble/v2/vfs"

// ReadDirect reads past the page cache if the file system allows that, and returns how many bytes it got before any error.
// p and offset must be aligned to pages, in this and all later reads of the file.
func ReadDirect(file vfs.File, p []byte, offset int64) int {
	if fd := file.Fd(); fd != vfs.InvalidFd {
		setDirect(fd, true)
	}
	n, _ := file.ReadAt(p, offset)
	return n
}

// Uncache removes the first bytes of a file from the page cache, or all of them for 0, as far as they have reached the disk.
func Uncache(file vfs.File, bytes int64) {
	if fd := file.Fd(); fd != vfs.InvalidFd {
		uncache(fd, bytes)
	}
}
