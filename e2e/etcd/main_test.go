package etcd

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/grpclog"

	_ "github.com/shardd/shardd/e2e/etcd/internal/tworafts"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

// binaries is set before the tests begin.
var binaries harness.Binaries

func TestMain(m *testing.M) {
	// Kubernetes makes gRPC log every failed connection, and the tests cause many.
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, os.Stderr))
	if err := buildAndRun(m); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// buildAndRun builds the commands of this checkout, unless SHARDD_E2E_BIN names a directory that has them, and runs the tests.
func buildAndRun(m *testing.M) error {
	dir := os.Getenv("SHARDD_E2E_BIN")
	if dir == "" {
		var err error
		if dir, err = os.MkdirTemp("", "shardd-e2e-bin-"); err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		if _, err := harness.Build(dir); err != nil {
			return err
		}
	}
	binaries = harness.Binaries{Shardd: filepath.Join(dir, "shardd"), Shardctl: filepath.Join(dir, "shardctl")}
	m.Run()
	return nil
}

// startSteadyCluster starts three nodes for tests that inject no faults. The host name of a request chooses its keyspace.
func startSteadyCluster(t testing.TB) *harness.Cluster {
	t.Helper()
	c := harness.New(t, binaries, 3)
	for i, n := range c.Nodes {
		// An election can fail a write that is in flight. A busy machine must not cause one.
		n.Args = append(n.Args, "--election-ticks", "100")
		c.ServeEtcd(i, "")
	}
	c.StartAll()
	c.Init(nil)
	return c
}

// createKeyspace creates a keyspace with a new name, and returns the name. Three of four are split.
func createKeyspace(t testing.TB, c *harness.Cluster) string {
	t.Helper()
	number := keyspacesCreated.Add(1)
	name := fmt.Sprintf("test-%d", number)
	out, stderr, code := harness.Run(t, "", binaries.Shardctl, "keyspace", "create", name,
		"--endpoints", c.Endpoints(), "--timeout", harness.WaitTimeout.String())
	if code != 0 {
		t.Fatalf("create keyspace %s: exit code %d\n%s%s", name, code, out, stderr)
	}
	if number%4 != 0 {
		c.SplitTables(t, name)
	}
	return name
}

var keyspacesCreated atomic.Int64

// hostOf returns a host name that chooses a keyspace. It is sent in requests, and is never resolved.
func hostOf(keyspace string) string { return keyspace + ".etcd.test" }

// must returns the result of a call, and ends the test if the call has failed.
func must[T any](v T, err error) func(testing.TB) T { return testutil.Result(v, err) }
