package main

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// site is a network in memory with machines on it, and a user who runs shardctl in this process. Its nodes have the
// production timeouts and belong to no cluster at first. Package clienttest would leave nothing for `shardctl init` to do.
type site struct {
	*testcluster.Cluster[*engine.FS]
	t *testing.T
}

// newSite returns a site whose nodes stop when the test ends.
func newSite(t *testing.T) site {
	s := site{testcluster.New(1, engine.NewMemFS), t}
	t.Cleanup(func() {
		for _, m := range s.Machines() {
			if err := m.Stop(); err != nil {
				t.Errorf("%s ended with %v", m, err)
			}
		}
	})
	return s
}

func networkOf(dial func(ctx context.Context, addr string) (net.Conn, error)) env.Network {
	return env.Network{Dial: dial, Options: []admin.Option{grpc.WithContextDialer(dial)}}
}

// execute runs shardctl.
func (s site) execute(endpoints string, args ...string) (code int, stdout, stderr string) {
	return executeOn(s.t, networkOf(s.Dial), endpoints, args...)
}

// executeOn runs shardctl with the given network.
func executeOn(t *testing.T, nw env.Network, endpoints string, args ...string) (code int, stdout, stderr string) {
	vars := map[string]string{"SHARDCTL_ENDPOINTS": endpoints, "SHARDCTL_CONFIG": os.DevNull}
	var out, errOut locked
	root := newRoot(func(name string) string { return vars[name] }, nw)
	code = cli.Execute(t.Context(), root, args, strings.NewReader(""), &out, &errOut)
	return code, out.b.String(), errOut.b.String()
}

// refusing returns an address at which nobody listens.
func (s site) refusing() string { return s.Net.NewAddr() }

// listen listens at a new address until the test ends.
func (s site) listen() net.Listener {
	s.t.Helper()
	lis, err := s.Clients.Listen(s.Net.NewAddr())
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { _ = lis.Close() }) // a server may have closed it
	return lis
}

// startNodes starts nodes and returns their addresses. The placement driver is off unless tune turns it on.
func (s site) startNodes(count int, tune ...func(*node.Config)) (addrs []string) {
	s.t.Helper()
	for range count {
		m := s.Add(fmt.Sprint("machine-", len(s.Machines())+1))
		s.start(m, tune...)
		addrs = append(addrs, m.Addr())
	}
	return addrs
}

// start starts the node of a machine.
func (s site) start(m *testcluster.Machine[*engine.FS], tune ...func(*node.Config)) {
	s.t.Helper()
	err := m.Start(func(env testcluster.Env[*engine.FS]) (testcluster.Process, error) {
		cfg := node.Config{
			DataDir: m.String(), FS: env.FS, Listen: env.Listen, Listener: env.Listener, Dial: env.Dial, Clock: env.Clock,
			Version: "test", Logger: slog.New(slog.DiscardHandler), Labels: map[string]string{"zone": "a"},
			Settings: node.Settings{CacheBytes: 8 << 20, MemTableBytes: 8 << 20, EntryCacheBytes: 8 << 20, ReserveBytes: -1, NoBalance: true},
		}
		for _, f := range tune {
			f(&cfg)
		}
		return node.New(cfg)
	})
	if err != nil {
		s.t.Fatal(err)
	}
}

// joining makes a node join the cluster of the nodes at addrs.
func joining(addrs ...string) func(*node.Config) { return func(cfg *node.Config) { cfg.Join = addrs } }

// drivenIn puts a node into a zone, and turns the placement driver on.
func drivenIn(zone string) func(*node.Config) {
	return func(cfg *node.Config) { cfg.Labels, cfg.Settings.NoBalance = map[string]string{"zone": zone}, false }
}
