// Package programs runs unmodified programs that were written for etcd on a keyspace. The keyspace lives in a cluster of real
// processes, and in most tests a harness.Churn splits it, moves its shards and kills nodes meanwhile. Everything listens on loopback.
//
// The tests of the Helm chart are here too, because they need Kubernetes' programs. They skip without those.
//
// Run the tests with `make test-etcd-programs`, which sets SHARDD_E2E=programs. Without that they skip. With it, a test fails if
// one of its programs is not on PATH. CONTRIBUTING.md lists the programs.
package programs

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	// nodes is one more than the three replicas of a shard, so that a replica can move.
	nodes = 4
	// calm is the time between two faults.
	calm = time.Second
	// pace is the time between two iterations of a client, which keeps the tests from saturating the CPU.
	pace = 200 * time.Millisecond
)

var smallNode = []string{"--memtable", "16MiB", "--cache", "32MiB", "--entry-cache", "32MiB"}

func enabled() bool { return os.Getenv("SHARDD_E2E") == "programs" }

func TestMain(m *testing.M) {
	if !enabled() {
		os.Exit(m.Run()) // every test skips itself
	}
	os.Exit(harness.RunWithBinaries(m))
}

// need ends the test unless it is enabled and all the programs are on PATH. It also removes the variables through which the user's
// own settings could lead a program to another server.
func need(t *testing.T, programs ...string) {
	t.Helper()
	if !enabled() {
		t.Skip("runs with `make test-etcd-programs`")
	}
	for _, name := range programs {
		if _, err := exec.LookPath(name); err != nil {
			t.Fatalf("this test needs %s: install it, or add its directory to PATH", name)
		}
	}
	settings := regexp.MustCompile(`^(ETCD|HELM_|KUBE|PATRONI|PG|VAULT|OTEL_|RABBITMQ_|ERL_)|(?i:_proxy)$`)
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); settings.MatchString(name) {
			t.Setenv(name, "") // restores the value after the test
			testutil.Must(t, os.Unsetenv(name))
		}
	}
}

// startKeyspace starts a cluster without TLS whose etcd ports all serve one keyspace.
func startKeyspace(t *testing.T, name string) *harness.Cluster {
	t.Helper()
	return harness.StartKeyspace(t, harness.Built(), nodes, name, smallNode...)
}

// finish ends the faults. It checks that each kind has happened, and that the keyspace and all its replicas are intact.
func finish(t *testing.T, c *harness.Cluster, churn *harness.Churn, keyspace string) {
	t.Helper()
	f := churn.Stop()
	t.Logf("faults: %+v", f)
	if f.Splits == 0 || f.Moves == 0 || f.SequencerKills == 0 {
		t.Error("the test has ended before each kind of fault has happened")
	}
	c.MustCtl("keyspace", "check", keyspace)
	c.Verify()
}

// until repeats try until it succeeds. Unlike Cluster.Until, it is slow enough for a try that starts a process.
func until(t *testing.T, what string, try func() error) {
	t.Helper()
	err := workload.Until(t.Context(), harness.WaitTimeout, func(context.Context) error {
		err := try()
		if err != nil {
			time.Sleep(pace)
		}
		return err
	})
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

func decode[T any](t *testing.T, text string) (v T) {
	t.Helper()
	if err := json.Unmarshal([]byte(text), &v); err != nil {
		t.Fatalf("%v in %.500q", err, text)
	}
	return v
}

func writeFile(t *testing.T, path, text string) string {
	t.Helper()
	testutil.Must(t, os.WriteFile(path, []byte(text), 0o644))
	return path
}

func urls(scheme string, addrs []string) []string {
	out := make([]string, len(addrs))
	for i, addr := range addrs {
		out[i] = scheme + "://" + addr
	}
	return out
}

// port returns the port of an address from harness.FreePorts.
func port(addr string) string { return addr[strings.LastIndexByte(addr, ':')+1:] }

// daemon is a program that runs in the background until the test ends.
type daemon struct {
	*harness.Proc
	t   *testing.T
	log string
}

// startDaemon keeps the program's output in the cluster's directory, which remains if the test fails.
func startDaemon(t *testing.T, c *harness.Cluster, name string, cmd *exec.Cmd) *daemon {
	t.Helper()
	d := &daemon{t: t, log: filepath.Join(c.Dir, name+".log")}
	var err error
	d.Proc, err = harness.StartCmd(name, d.log, cmd)
	testutil.Must(t, err)
	t.Cleanup(func() {
		d.Kill()
		if t.Failed() {
			t.Logf("last lines of %s:\n%.3000s", d.log, harness.Tail(d.log, 8))
		}
	})
	return d
}

// lines returns the complete lines that the program has printed.
func (d *daemon) lines() []string {
	d.t.Helper()
	text, err := os.ReadFile(d.log)
	testutil.Must(d.t, err)
	lines := strings.Split(string(text), "\n")
	return lines[1 : len(lines)-1] // the harness writes the first line
}

func (d *daemon) mustRun() {
	d.t.Helper()
	if !d.Running() {
		d.t.Fatalf("%s has exited", d.Name)
	}
}

// tool is a command-line client with the flags that all its calls share.
type tool struct {
	t     *testing.T
	name  string
	flags []string
	// transient matches the errors that a fault may cause. The outcome of such a command is unknown.
	transient *regexp.Regexp
}

func (x tool) command(args ...string) *exec.Cmd {
	cmd := exec.CommandContext(x.t.Context(), x.name, x.flags...)
	cmd.Args = append(cmd.Args, args...)
	return cmd
}

// try runs a command once. It may be called from any goroutine.
func (x tool) try(stdin string, args ...string) (string, error) {
	var out, stderr strings.Builder
	cmd := x.command(args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(stdin), &out, &stderr
	if err := cmd.Run(); err != nil {
		return out.String(), fmt.Errorf("%s %.200s: %w: %s", x.name, strings.Join(args, " "), err, strings.TrimSpace(stderr.String()))
	}
	return strings.TrimSpace(out.String()), nil
}

// settle repeats a command until it succeeds or fails with an error that no fault explains.
func (x tool) settle(stdin string, args ...string) (out string, err error) {
	x.t.Helper()
	until(x.t, "get a definite result", func() error {
		if out, err = x.try(stdin, args...); err != nil && x.transient.MatchString(err.Error()) {
			x.t.Logf("repeating %.600v", err)
			return err
		}
		return nil
	})
	return out, err
}

// pipe runs an idempotent command that must succeed, and returns its output.
func (x tool) pipe(stdin string, args ...string) string {
	x.t.Helper()
	out, err := x.settle(stdin, args...)
	testutil.Must(x.t, err)
	return out
}

// run is pipe without input.
func (x tool) run(args ...string) string {
	x.t.Helper()
	return x.pipe("", args...)
}

// expect runs a command whose output must be exactly want.
func (x tool) expect(want string, args ...string) {
	x.t.Helper()
	if got := x.run(args...); got != want {
		x.t.Fatalf("%s %s printed %.500q, want %.500q", x.name, strings.Join(args, " "), got, want)
	}
}

// refuse runs a command that must fail with an error that contains want.
func (x tool) refuse(want string, args ...string) {
	x.t.Helper()
	if out, err := x.settle("", args...); err == nil || !strings.Contains(err.Error(), want) {
		x.t.Fatalf("%s %s printed %.500q and returned %v, want an error with %q", x.name, strings.Join(args, " "), out, err, want)
	}
}
