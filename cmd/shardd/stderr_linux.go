package main

import (
	"os"

	"golang.org/x/sys/unix"
)

// crashPipeBytes is the largest pipe that Linux gives to an unprivileged process by default.
const crashPipeBytes = 1 << 20

// unblockCrashOutput keeps a full pipe from halting a crash. The runtime stops all goroutines and then writes their stacks to
// descriptor 2, so no timer could end that write, and the process would neither serve nor exit.
//
// Descriptor 2 therefore becomes non-blocking, and the runtime loses what does not fit. The pipe is enlarged, so that a reader that is
// only slow still gets the stacks. The mode belongs to the open file, which other processes share, so the pipe is opened again. The
// function returns a file that blocks as before, for everything else. That is stderr itself if it is no pipe, or if a step fails.
//
// A socket cannot be opened again. systemd, which passes one, ends a crashed node with its watchdog.
func unblockCrashOutput(stderr *os.File) *os.File {
	if st, err := stderr.Stat(); err != nil || st.Mode()&os.ModeNamedPipe == 0 {
		return stderr
	}
	reopened, err := unix.Open("/proc/self/fd/2", unix.O_WRONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return stderr
	}
	defer unix.Close(reopened)
	if size, err := unix.FcntlInt(uintptr(reopened), unix.F_GETPIPE_SZ, 0); err == nil && size < crashPipeBytes {
		_, _ = unix.FcntlInt(uintptr(reopened), unix.F_SETPIPE_SZ, crashPipeBytes) // the usual size still holds the cause of a crash
	}
	blocking, err := unix.FcntlInt(uintptr(unix.Stderr), unix.F_DUPFD_CLOEXEC, unix.Stderr+1)
	if err != nil {
		return stderr
	}
	_ = unix.Dup3(reopened, unix.Stderr, 0) // after a failure, both descriptors block
	return os.NewFile(uintptr(blocking), stderr.Name())
}
