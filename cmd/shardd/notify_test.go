package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// notifySocket is the end of a service manager: each call returns what one datagram says.
func notifySocket(t *testing.T) (name string, next func() string) {
	t.Helper()
	name = filepath.Join(t.TempDir(), "notify")
	c, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: name, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return name, func() string {
		t.Helper()
		b := make([]byte, 4096)
		if err := c.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}
		n, err := c.Read(b)
		if err != nil {
			t.Fatal(err)
		}
		return string(b[:n])
	}
}

func TestTheServiceManagerIsToldHowANodeDoes(t *testing.T) {
	name, next := notifySocket(t)
	cmd, _ := startProcess(t, "env", "NOTIFY_SOCKET="+name, "WATCHDOG_USEC=200000")
	if got := next(); !strings.HasPrefix(got, "READY=1\nSTATUS=Listening on 127.0.0.1:") {
		t.Errorf("first %q", got)
	}
	if got := next(); got != "WATCHDOG=1" {
		t.Errorf("then %q", got)
	}
	if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	for got := next(); ; got = next() {
		if strings.HasPrefix(got, "STOPPING=1\n") && strings.HasSuffix(got, "\nEXTEND_TIMEOUT_USEC=40000000") {
			break
		}
		if got != "WATCHDOG=1" {
			t.Errorf("%q before the stop", got)
		}
	}
	if err := cmd.Wait(); err != nil {
		t.Error(err)
	}
}

func TestANodeThatIsNotWellDoesNotFeedTheWatchdog(t *testing.T) {
	name, next := notifySocket(t)
	env := map[string]string{"NOTIFY_SOCKET": name, "WATCHDOG_USEC": "10000", "WATCHDOG_PID": "7"}
	getenv := func(k string) string { return env[k] }
	if s := supervisorOf(getenv, 8, nil); s.watchdog != 0 {
		t.Errorf("the watchdog of another process: %s", s.watchdog)
	}
	var asked atomic.Int32
	end := supervisorOf(getenv, 7, slog.New(slog.DiscardHandler)).watch(context.Background(), "a:1", time.Second, func() error {
		if asked.Add(1) < 4 {
			return errors.New("the disk is stalled")
		}
		return nil
	})
	defer end()
	if got := next(); got != "READY=1\nSTATUS=Listening on a:1" {
		t.Errorf("first %q", got)
	}
	if got := next(); got != "WATCHDOG=1" || asked.Load() < 4 {
		t.Errorf("%q after %d requests", got, asked.Load())
	}
}

// Hazard: a node that had stopped before the goroutine of watch ran again left the service manager without notice.
func TestAQuickStopIsToldToo(t *testing.T) {
	name, next := notifySocket(t)
	s := supervisor{socket: name, log: slog.New(slog.DiscardHandler)}
	for range 100 {
		ctx, stop := context.WithCancel(context.Background())
		end := s.watch(ctx, "a:1", time.Second, nil)
		stop()
		end()
		s.tell("exited")
		for _, want := range []string{"READY=1\n", "STOPPING=1\n", "exited"} {
			if got := next(); !strings.HasPrefix(got, want) {
				t.Fatalf("%q in place of %q", got, want)
			}
		}
	}
}
