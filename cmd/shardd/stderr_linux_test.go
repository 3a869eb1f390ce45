package main

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/test/testutil"
)

// fillPipe leaves no space in the pipe with the given read end.
func fillPipe(t *testing.T, r *os.File) {
	t.Helper()
	fd, err := syscall.Open(fmt.Sprintf("/proc/self/fd/%d", r.Fd()), syscall.O_WRONLY|syscall.O_NONBLOCK|syscall.O_CLOEXEC, 0)
	testutil.Must(t, err)
	defer syscall.Close(fd)
	for _, size := range []int{4096, 1} {
		for err = nil; err == nil; {
			_, err = syscall.Write(fd, make([]byte, size))
		}
		if !errors.Is(err, syscall.EAGAIN) {
			t.Fatal(err)
		}
	}
}

func expectEnd(t *testing.T, cmd *exec.Cmd, want string) {
	t.Helper()
	defer time.AfterFunc(time.Minute, func() { _ = cmd.Process.Kill() }).Stop()
	_ = cmd.Wait() // ProcessState says the same
	if got := cmd.ProcessState.String(); got != want {
		t.Errorf("the process ends with %q, want %q", got, want)
	}
}

// These are real processes, so the test takes real time.
func TestANodeExitsAlthoughNobodyReadsItsLog(t *testing.T) {
	t.Setenv("GOTRACEBACK", "")
	for name, c := range map[string]struct {
		signals []syscall.Signal
		want    string
	}{
		"a signal":        {[]syscall.Signal{syscall.SIGTERM}, "exit status 0"},
		"a second signal": {[]syscall.Signal{syscall.SIGTERM, syscall.SIGINT}, "exit status 130"},
		"a panic":         {[]syscall.Signal{syscall.SIGUSR1}, "signal: aborted"},
		"a watchdog":      {[]syscall.Signal{syscall.SIGABRT}, "signal: aborted"},
	} {
		cmd, log := startProcess(t, "env", "SHARDD_AUDIT_LOG=stderr")
		fillPipe(t, log)
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for i, sig := range c.signals {
				// Each of the two logs delays the exit by two seconds, which leaves time for a second signal.
				time.Sleep(time.Duration(i) * oneRequest * 3 / 2)
				testutil.Must(t, cmd.Process.Signal(sig))
			}
			expectEnd(t, cmd, c.want)
		})
	}
	t.Run("an error", func(t *testing.T) {
		t.Parallel()
		taken, err := net.Listen("tcp", "127.0.0.1:0")
		testutil.Must(t, err)
		defer taken.Close()
		r, w, err := os.Pipe()
		testutil.Must(t, err)
		defer r.Close()
		defer w.Close()
		_, err = unix.FcntlInt(w.Fd(), unix.F_SETPIPE_SZ, crashPipeBytes) // or the node would make space
		testutil.Must(t, err)
		fillPipe(t, r)
		cmd := exec.Command("shardd", "start", "--data-dir", t.TempDir(), "--listen", taken.Addr().String())
		cmd.Env, cmd.Stderr = []string{}, w
		testutil.Must(t, cmd.Start())
		expectEnd(t, cmd, "exit status 1")
	})
}
