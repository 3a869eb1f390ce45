// Package clienttest runs a Shardd cluster inside a test, and makes it fail in the ways that a program has to survive.
//
//	synctest.Test(t, func(t *testing.T) {
//		c := clienttest.Start(t)
//		users := c.Client(t).Prefix([]byte("users/"))
//		c.LoseAnswers(1)
//		_, err := users.Put(ctx, key, value) // sent twice, and stored once
//		c.Leader(t, key).Crash(t)
//		v, err := users.Get(ctx, key) // served by the next leader
//	})
//
// The nodes are the ones of shardd. Their disks and the network between them are in memory. The placement driver is off,
// so shards split only when the test says so. Clusters share nothing, and tests with a cluster each may run in parallel.
//
// # Virtual time
//
// Inside testing/synctest the cluster opens no socket, and its nodes have their production timeouts. Time advances only
// when all goroutines wait, so waiting costs little and a busy machine causes no election. Each packet takes 200 µs. Clients
// reach the nodes through [Cluster.Client] or [Cluster.Dial]. The order in which goroutines run stays random.
//
// # The real clock
//
// Outside testing/synctest the nodes have shorter timeouts, and [Cluster.Endpoints] are real loopback addresses. Use this
// mode for a program that runs in another process or needs real sockets.
//
// Methods that take a testing.TB wait until they are done and call Fatal on it otherwise, so they belong on the goroutine
// of that test. The other methods may be called from any goroutine; in virtual time, from any goroutine of the same bubble.
package clienttest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

const (
	// waitLimit bounds each wait for the cluster. It is long because machines that run tests are often overloaded.
	waitLimit = time.Minute
	// lingerTime is longer than the timeouts with which gRPC closes a connection in the background.
	lingerTime = 10 * time.Second
)

// Option changes how a cluster is set up.
type Option func(*options)

type options struct {
	nodes     int
	splits    [][]byte
	logger    *slog.Logger
	configure []func(int, *node.Config)
}

// WithNodes sets the number of nodes. Default 3. One is enough for a test that stops no node.
func WithNodes(n int) Option { return func(o *options) { o.nodes = n } }

// WithSplits starts a shard at each of the keys, which are in ascending order. Default: one shard holds all keys.
func WithSplits(keys ...[]byte) Option {
	return func(o *options) { o.splits = append(o.splits, keys...) }
}

// WithLogger gives the nodes a logger, for example one that writes to t.Output(). Default: silent.
func WithLogger(l *slog.Logger) Option { return func(o *options) { o.logger = l } }

// WithNodeConfig lets f change the configuration of Nodes()[i] before each of its starts, for example Labels, Settings or
// Tracing. f must leave the addresses, the file system and TLS as they are.
func WithNodeConfig(f func(i int, cfg *node.Config)) Option {
	return func(o *options) { o.configure = append(o.configure, f) }
}

// Cluster is a running cluster.
type Cluster struct {
	options  options
	virtual  bool // the cluster runs inside testing/synctest
	machines *testcluster.Cluster[*engine.FS]
	gateway  *gateway // nil in virtual time
	losses   losses
	nodes    []*Node
	// The faults of the network spare these two.
	admin *admin.Client
	db    *client.DB
}

// Start returns a cluster in which every shard has a leader. It is closed when the test ends.
func Start(t testing.TB, opts ...Option) *Cluster {
	t.Helper()
	c, err := New(t.Context(), opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Errorf("clienttest: %v", err)
		}
	})
	return c
}

// New is like Start, but for a cluster that outlives a test, as in TestMain. ctx applies only to starting the cluster. The
// caller must call Close.
func New(ctx context.Context, opts ...Option) (*Cluster, error) {
	o := options{nodes: 3, logger: slog.New(slog.DiscardHandler)}
	for _, opt := range opts {
		opt(&o)
	}
	if o.nodes < 1 {
		return nil, fmt.Errorf("clienttest: WithNodes(%d): a cluster needs at least one node", o.nodes)
	}
	c := &Cluster{options: o, virtual: testcluster.InVirtualTime(), machines: testcluster.New(1, engine.NewMemFS)}
	ctx, cancel := context.WithTimeout(ctx, waitLimit)
	defer cancel()
	if err := c.start(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("clienttest: start a cluster: %w", err), c.Close())
	}
	return c, nil
}

func (c *Cluster) start(ctx context.Context) (err error) {
	if !c.virtual {
		if c.gateway, err = startGateway(c.options.nodes, c.Dial); err != nil {
			return err
		}
	}
	for i := range c.options.nodes {
		n := &Node{cluster: c, index: i, machine: c.machines.Add(fmt.Sprint("node ", i)), busy: make(chan struct{}, 1)}
		if c.gateway != nil {
			n.machine.SetAddr(c.gateway.listeners[i].Addr().String())
		}
		c.nodes = append(c.nodes, n)
		if err := n.start(); err != nil {
			return err
		}
	}
	dial := grpc.WithContextDialer(c.machines.Net.NewHost("control").Dial)
	if c.admin, err = admin.Open(c.Endpoints(), dial); err != nil {
		return err
	}
	err = retry(ctx, func(ctx context.Context) error {
		_, err := c.admin.Init(ctx, c.Endpoints(), c.options.splits)
		return err
	})
	if err != nil {
		return err
	}
	for _, n := range c.nodes {
		if n.id, err = n.awaitServing(ctx); err != nil {
			return err
		}
	}
	if c.db, err = client.Open(ctx, c.Endpoints(), client.WithDialOptions(dial)); err != nil {
		return err
	}
	// A crash before all replicas exist would cost a shard its quorum.
	return retry(ctx, func(ctx context.Context) error {
		st, err := c.admin.ClusterStatus(ctx)
		if err == nil && st.GetShardsWithoutLeader()+st.GetShardsUnderReplicated()+st.GetShardsCreating() > 0 {
			return fmt.Errorf("not all shards are ready: %v", st)
		}
		return err
	})
}

// Close stops all nodes and waits for their goroutines to exit. Its error lists the nodes that failed unexpectedly. In virtual
// time it lets ten seconds pass, so that the goroutines of closed connections can exit.
func (c *Cluster) Close() error {
	var errs []error
	if c.db != nil {
		errs = append(errs, c.db.Close())
	}
	if c.admin != nil {
		errs = append(errs, c.admin.Close())
	}
	if c.gateway != nil {
		c.gateway.close()
	}
	for _, n := range c.nodes {
		errs = append(errs, n.end(n.machine.Kill))
	}
	if c.virtual {
		time.Sleep(lingerTime) // virtual time stops when the test returns, and synctest fails if a goroutine is left
	}
	return errors.Join(errs...)
}

// Nodes returns all nodes, running or not, always in the same order.
func (c *Cluster) Nodes() []*Node { return slices.Clone(c.nodes) }

// Endpoints returns the addresses of the nodes. On the real clock they are loopback addresses, and faults apply to every
// client that uses them, also in another process. In virtual time only Dial leads to them.
func (c *Cluster) Endpoints() []string {
	addrs := make([]string, len(c.nodes))
	for i, n := range c.nodes {
		addrs[i] = n.Addr()
	}
	return addrs
}

// Dial connects to one of Endpoints as a client, so all faults apply. A program that opens its own clients needs it in
// virtual time, and may use it on the real clock:
//
//	dial := grpc.WithContextDialer(c.Dial)
//	db, err := client.Open(ctx, c.Endpoints(), client.WithDialOptions(dial))
//	a, err := admin.Open(c.Endpoints(), dial)
func (c *Cluster) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := c.machines.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return &lossyConn{Conn: conn, losses: &c.losses, writes: newWriteWatcher()}, nil
}

// Client opens a client, which is closed when the test ends.
func (c *Cluster) Client(t testing.TB, opts ...client.Option) (db *client.DB) {
	t.Helper()
	if c.virtual {
		opts = append([]client.Option{client.WithDialOptions(grpc.WithContextDialer(c.Dial))}, opts...)
	}
	must(t, "open a client", func(ctx context.Context) (err error) {
		db, err = client.Open(ctx, c.Endpoints(), opts...)
		return err
	})
	t.Cleanup(func() { _ = db.Close() }) // the test is over, and the cluster reports its own failures
	return db
}

// Admin returns a client for everything that shardctl can do. Network faults do not affect its connections. It is closed with
// the cluster.
func (c *Cluster) Admin() *admin.Client { return c.admin }

// must runs f within waitLimit, and ends the test if it fails.
func must(t testing.TB, what string, f func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitLimit) // t.Context() has ended when a cleanup runs
	defer cancel()
	if err := f(ctx); err != nil {
		t.Fatalf("clienttest: %s: %v", what, err)
	}
}

// retry calls f until it succeeds, its request turns out to be invalid, or ctx ends.
func retry(ctx context.Context, f func(context.Context) error) error {
	pauses := ctxutil.Backoff{First: 2 * time.Millisecond, Most: 50 * time.Millisecond}
	for {
		err := f(ctx)
		if err == nil || errors.Is(err, client.ErrInvalid) || errors.Is(err, admin.ErrInvalid) {
			return err
		}
		if !ctxutil.Sleep(ctx, pauses.Next()) {
			return fmt.Errorf("gave up; check that a majority of the nodes are running and connected: %w", err)
		}
	}
}
