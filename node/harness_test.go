package node

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestMain(m *testing.M) {
	testutil.CollectLess()
	goleak.VerifyTestMain(m)
}

// waitTimeout bounds every wait for a condition; it is never what a passing test waits for.
const waitTimeout = 60 * time.Second

// inVirtualTime runs a test in virtual time, in parallel with others. Nodes keep their production timeouts there, and a busy
// machine causes no election. The test cannot have subtests, but a subtest can call inVirtualTime.
//
// A test that does not call it uses the same machines on the real clock, and says why it must.
func inVirtualTime(t *testing.T, test func(*testing.T)) {
	t.Parallel()
	testcluster.Run(t, test)
}

// runInVirtualTime is t.Run for a subtest in virtual time.
func runInVirtualTime(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { inVirtualTime(t, test) })
}

// clusters maps each running *testing.T to its *testcluster.Cluster, so that helpers need only t.
var clusters sync.Map

// clusterOf returns the machines and the network of a test. A subtest does not share those of its parent.
func clusterOf(t *testing.T) *testcluster.Cluster[*engine.FS] {
	c, known := clusters.LoadOrStore(t, testcluster.New(1, engine.NewMemFS))
	if !known {
		t.Cleanup(func() { clusters.Delete(t) })
	}
	return c.(*testcluster.Cluster[*engine.FS])
}

// proc is a node on a machine of the test's cluster. It can be stopped, killed and started again on what its disk holds.
type proc struct {
	*testcluster.Machine[*engine.FS]
	t    *testing.T
	name string
	join []string
	http string
	tune func(*Config) // changes the configuration of the next start
	made func(*Node)   // changes the node of the next start before it runs
	dial []grpc.DialOption

	n    *Node
	conn *grpc.ClientConn
}

// startSeed returns the seed of a test, and prints it if the test fails.
func startSeed(t *testing.T) int64 { return seeds.One(t) }

func newProc(t *testing.T, name string) *proc {
	return &proc{Machine: clusterOf(t).Add(name), t: t, name: name}
}

// config returns the configuration of the next start, without its connections to the network.
func (p *proc) config() Config {
	var w io.Writer = io.Discard
	if os.Getenv("SHARDD_TEST_LOG") != "" {
		w = os.Stderr
	}
	cfg := Config{
		DataDir: "data", FS: p.Disk(), Listen: p.Addr(), Clock: p.Clock, HTTP: p.http, Join: p.join, Version: "test",
		Labels: map[string]string{"name": p.name},
		Logger: slog.New(slog.NewTextHandler(w, nil)).With("proc", p.name),
		Settings: Settings{
			Workers: 1, ApplyWorkers: 1, CacheBytes: 1 << 20, MemTableBytes: 1 << 20, RowCacheBytes: 1 << 20,
			NoBalance: true, // most tests place replicas by hand
		},
		Fatal: func(err error) { p.t.Logf("%s: fatal: %v", p.name, err) },
	}
	if p.tune != nil {
		p.tune(&cfg)
	}
	return cfg
}

func (p *proc) start() *proc {
	p.t.Helper()
	if err := p.Start(p.build); err != nil {
		p.t.Fatalf("%s: %v", p.name, err)
	}
	p.conn = p.connect(p.dial...)
	p.t.Cleanup(func() { _ = p.Stop() }) // a test that cares how the node ends has looked by now
	return p
}

func (p *proc) build(env testcluster.Env[*engine.FS]) (_ testcluster.Process, err error) {
	cfg := p.config()
	cfg.Listener, cfg.Dial = env.Listener, env.Dial
	if cfg.HTTP != "" {
		if cfg.HTTPListener, err = p.Host.Listen(cfg.HTTP); err != nil {
			return nil, err
		}
	}
	if cfg.Etcd.Listen != "" {
		if cfg.Etcd.Listener, err = p.Host.Listen(cfg.Etcd.Listen); err != nil {
			return nil, err
		}
	}
	if p.n, err = New(cfg); err != nil {
		return nil, err
	}
	if p.made != nil {
		p.made(p.n)
	}
	return p.n, nil
}

// term stops the node as SIGTERM would and returns what Run returned.
func (p *proc) term() error {
	defer p.conn.Close()
	return p.Stop()
}

// kill stops the node at once and leaves what a power loss now would: unsynced blocks kept with a chance.
func (p *proc) kill(keepPercent int, seed int64) {
	_ = p.Crash(keepPercent, seed) // the node may have noticed that its disk is gone
	p.conn.Close()
}

// powerOff is kill for the node's own goroutines: it does not wait for the node to end. The test calls halt afterwards.
func (p *proc) powerOff(keepPercent int, seed int64) {
	p.SetDisk(p.Disk().PowerOff(keepPercent, seed))
	p.n.Kill()
}

// halt stops the node at once. Its disk keeps everything.
func (p *proc) halt() {
	_ = p.Kill() // Wait returns the same error
	p.conn.Close()
}

// moveAddr gives the node a new address for its next start.
func (p *proc) moveAddr() { p.SetAddr(clusterOf(p.t).Net.NewAddr()) }

// inMemory makes a gRPC client dial on the test's network.
func inMemory(t *testing.T) grpc.DialOption { return grpc.WithContextDialer(clusterOf(t).Dial) }

// connect returns a new gRPC connection to the node, which is closed at the end of the test.
func (p *proc) connect(opts ...grpc.DialOption) *grpc.ClientConn {
	p.t.Helper()
	cc, err := grpc.NewClient("passthrough:///"+p.Addr(), append(append(rpc.DialOptions(), inMemory(p.t)), opts...)...)
	if err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { cc.Close() })
	return cc
}

// dialRaw opens a connection on the test's network, which is closed at the end of the test.
func dialRaw(t *testing.T, addr string) net.Conn {
	t.Helper()
	c, err := clusterOf(t).Dial(testContext(t), addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// openDB is client.Open on the test's network.
func openDB(ctx context.Context, t *testing.T, endpoints []string, opts ...client.Option) (*client.DB, error) {
	return client.Open(ctx, endpoints, append(opts, client.WithDialOptions(inMemory(t)))...)
}

// webClient returns an HTTP client on the test's network. It needs a config only for HTTPS.
func webClient(t *testing.T, config *tls.Config) *http.Client {
	c := clusterOf(t)
	tr := &http.Transport{
		TLSClientConfig: config,
		DialContext:     func(ctx context.Context, _, addr string) (net.Conn, error) { return c.Dial(ctx, addr) },
	}
	t.Cleanup(tr.CloseIdleConnections)
	return &http.Client{Transport: tr}
}

func (p *proc) admin() pb.AdminServiceClient { return pb.NewAdminServiceClient(p.conn) }
func (p *proc) kv() pb.KVServiceClient       { return pb.NewKVServiceClient(p.conn) }

// startProcs starts nodes that belong to no cluster. The first has the lowest address, so it becomes the founder.
func startProcs(t *testing.T, n int) []*proc {
	t.Helper()
	var out []*proc
	for i := range n {
		out = append(out, newProc(t, fmt.Sprintf("p%d", i)).start())
	}
	return out
}

func addrs(ps []*proc) (out []string) {
	for _, p := range ps {
		out = append(out, p.Addr())
	}
	return out
}

func splitKeys(shards int) (out [][]byte) {
	for i := 1; i < shards; i++ {
		out = append(out, fmt.Appendf(nil, "k%03d", i))
	}
	return out
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	t.Cleanup(cancel)
	return ctx
}

// startSettled starts and initializes a cluster, and waits until each of its shards has a leader and all replicas.
func startSettled(t *testing.T, nodes, shards int) []*proc {
	t.Helper()
	all := startProcs(t, nodes)
	initAll(t, all[0], all, shards)
	settled(t, all[0], shards)
	return all
}

// initAll makes a cluster of the nodes, asking one of them.
func initAll(t *testing.T, at *proc, ps []*proc, shards int) *pb.InitResponse {
	t.Helper()
	resp, err := at.admin().Init(testContext(t), &pb.InitRequest{Nodes: addrs(ps), Splits: splitKeys(shards)})
	if err != nil {
		t.Fatalf("init: %v", err)
	}
	if int(resp.Shards) != shards {
		t.Fatalf("init made %d shards, want %d", resp.Shards, shards)
	}
	return resp
}

// eventually waits until f returns nil. It asks less and less often, because each try costs CPU time and waiting costs none.
func eventually(t *testing.T, what string, f func(ctx context.Context) error) {
	t.Helper()
	ctx := testContext(t)
	var before error // of the last try that had time
	for gap := time.Millisecond; ; gap = min(2*gap, 200*time.Millisecond) {
		err := f(ctx)
		if err == nil {
			return
		}
		if ctx.Err() == nil {
			before = err
		}
		select {
		case <-ctx.Done():
			t.Fatalf("%s: %v; before: %v", what, err, before)
		case <-time.After(gap):
		}
	}
}

// settled waits until every shard has a leader and all replicas, as seen from p.
func settled(t *testing.T, p *proc, shards int) *pb.ClusterStatusResponse {
	t.Helper()
	var out *pb.ClusterStatusResponse
	eventually(t, "cluster settles", func(ctx context.Context) (err error) {
		out, err = p.admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err != nil {
			return err
		}
		if int(out.Shards) != shards+1 || out.ShardsWithoutLeader+out.ShardsUnderReplicated+out.ShardsCreating > 0 {
			return fmt.Errorf("status %v", out)
		}
		return nil
	})
	return out
}

// ledger remembers acknowledged writes.
type ledger struct {
	rows map[string]string
	rng  *rand.Rand
}

func newLedger(seed int64) *ledger {
	return &ledger{rows: map[string]string{}, rng: rand.New(rand.NewPCG(uint64(seed), 7))}
}

// put writes through p until it is acknowledged.
func (l *ledger) put(t *testing.T, p *proc, n, shards int) {
	t.Helper()
	for range n {
		key := fmt.Sprintf("k%03d-%d", l.rng.IntN(shards), l.rng.IntN(1000))
		value := strconv.FormatUint(l.rng.Uint64(), 36)
		eventually(t, "put", func(ctx context.Context) error {
			_, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
			return err
		})
		l.rows[key] = value
	}
}

// check reads every acknowledged write through p.
func (l *ledger) check(t *testing.T, p *proc) {
	t.Helper()
	for key, value := range l.rows {
		eventually(t, "get", func(ctx context.Context) error {
			resp, err := p.kv().Get(ctx, &pb.GetRequest{Key: []byte(key)})
			if err != nil {
				return err
			}
			if string(resp.Value) != value {
				t.Fatalf("%s: %s is %q, acknowledged %q", p.name, key, resp.Value, value)
			}
			return nil
		})
	}
}

var errPending = errors.New("not yet")
