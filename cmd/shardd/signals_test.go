package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

// Hazard: timeout(1) sends two signals for one request to stop, and the node ended without handing anything over.
func TestOneRequestToStopIsOne(t *testing.T) {
	type signal struct {
		after time.Duration
		sig   syscall.Signal
		ends  bool
	}
	for _, signals := range [][]signal{
		{{0, syscall.SIGTERM, false}, {time.Millisecond, syscall.SIGTERM, false}, {2 * time.Second, syscall.SIGTERM, true}},
		{{0, syscall.SIGTERM, false}, {time.Second, syscall.SIGINT, true}},
		{{0, syscall.SIGTERM, false}, {3 * time.Second, syscall.SIGHUP, false}},
		{{0, syscall.SIGHUP, false}, {time.Millisecond, syscall.SIGTERM, false}, {time.Minute, syscall.SIGTERM, true}},
	} {
		var r stopRequest
		start := time.Now()
		for _, s := range signals {
			if got := r.again(s.sig, start.Add(s.after)); got != s.ends {
				t.Errorf("%v: %s after %s ends the process: %v", signals, s.sig, s.after, got)
			}
		}
	}
}

// startProcess runs a node in a process of its own until it waits for a cluster, and returns the read end of its log.
func startProcess(t *testing.T, prefix ...string) (*exec.Cmd, *os.File) {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	shardd := filepath.Join(t.TempDir(), "shardd") // by this name the test binary is the command
	if err := os.Symlink(self, shardd); err != nil {
		t.Fatal(err)
	}
	args := append(prefix, shardd, "start", "--data-dir", t.TempDir(), "--listen", "127.0.0.1:0")
	cmd := exec.Command(args[0], args[1:]...)
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd.Stdout, cmd.Stderr = w, w
	cmd.Env = slices.DeleteFunc(os.Environ(), func(kv string) bool { return strings.HasPrefix(kv, "SHARDD_") })
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	w.Close()
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // it has ended, if all is well
		r.Close()
	})
	var said []string
	lines := bufio.NewScanner(r)
	for lines.Scan() {
		said = append(said, lines.Text())
		if strings.Contains(lines.Text(), "waiting for init or join") {
			return cmd, r
		}
	}
	t.Fatalf("the node did not start: %v, %v\n%s", lines.Err(), cmd.Wait(), strings.Join(said, "\n"))
	return nil, nil
}

// Hazards: "shardd start | head" ended the node with the next line of its log, and a closed terminal ended it at once.
func TestANodeOutlivesTheReaderOfItsLogAndStopsGracefully(t *testing.T) {
	// A signal that is caught here has its usual effect on the processes that are started, though nohup(1) may run the test.
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGHUP} {
		cmd, log := startProcess(t)
		log.Close() // what it logs when it stops finds nobody
		for range 2 {
			if err := cmd.Process.Signal(sig); err != nil {
				t.Fatal(err)
			}
		}
		if err := cmd.Wait(); err != nil {
			t.Errorf("%s twice: %v", sig, err)
		}
	}
}

func TestANodeUnderNohupIgnoresItsTerminal(t *testing.T) {
	cmd, _ := startProcess(t, "sh", "-c", `trap "" HUP; exec "$0" "$@"`)
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", cmd.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	_, after, _ := strings.Cut(string(b), "SigIgn:")
	if ignored, err := strconv.ParseUint(strings.Fields(after)[0], 16, 64); err != nil || ignored&1 == 0 {
		t.Errorf("SIGHUP is not ignored any more: mask %x, %v", ignored, err)
	}
	if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err != nil {
		t.Error(err)
	}
}

// panicOnSignal lets a test make the command panic, with SIGUSR1.
func panicOnSignal() {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR1)
	go func() { panic(<-signals) }()
}

// Hazard: Go ends a crashed program with exit code 2, after which the unit does not restart the node.
func TestACrashIsNotTakenForABadSetting(t *testing.T) {
	if regexp.MustCompile(`(?m)^RestartPreventExitStatus=.*(ABRT|134)`).MatchString(packaged(t, "linux/shardd.service")) {
		t.Error("the unit does not restart a node after SIGABRT")
	}
	t.Setenv("GOTRACEBACK", "")
	for sig, says := range map[syscall.Signal]string{syscall.SIGABRT: "SIGABRT: abort", syscall.SIGUSR1: "panic: "} {
		cmd, log := startProcess(t, "sh", "-c", `ulimit -S -c "$(ulimit -H -c)"; exec "$0" "$@"`)
		limits, err := os.ReadFile(fmt.Sprintf("/proc/%d/limits", cmd.Process.Pid))
		if err != nil || !regexp.MustCompile(`Max core file size +(1|0 +0) `).Match(limits) {
			t.Fatalf("a crash would write the node's memory to disk: %v\n%s", err, limits)
		}
		if err := cmd.Process.Signal(sig); err != nil {
			t.Fatal(err)
		}
		stacks, _ := io.ReadAll(log)
		err = cmd.Wait()
		if cmd.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGABRT || !strings.Contains(string(stacks), says) {
			t.Errorf("after %s the node ends with %v, and says:\n%.500s", sig, err, stacks)
		}
	}
}
