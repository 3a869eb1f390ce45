package harness

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/testutil"
)

// WaitTimeout is how long a condition may take that should hold within seconds: tests assert what happens, not how fast.
const WaitTimeout = workload.WaitTimeout

// Node is one member and its process, if it runs.
type Node struct {
	Index   int
	Dir     string
	Addr    string
	HTTP    string
	Etcd    string // the address of its etcd port, after ServeEtcd
	LogPath string
	Proc    *Proc
	Args    []string  // further flags of shardd start
	Balance bool      // the placement driver works; most tests place replicas by hand
	Bin     *Binaries // nil: those of the cluster
	Link    *Proxy    // what the others reach it through; nil: its own address
	Shell   []string  // commands of the shell that its process runs before it becomes the node
}

func (n *Node) running() bool { return n.Proc != nil && n.Proc.Running() }

// Public is the address that the node is known by in the cluster.
func (n *Node) Public() string {
	if n.Link != nil {
		return n.Link.Addr
	}
	return n.Addr
}

// Cluster is a set of shardd processes on this machine.
type Cluster struct {
	t     testing.TB
	bin   Binaries
	Dir   string
	Nodes []*Node
	Admin *admin.Client

	CtlFlags []string // further flags of shardctl, such as its certificate
}

// New prepares a cluster of n nodes; nothing runs yet. All its processes are killed at the end of the test, and its
// folder is removed unless SHARDD_E2E_KEEP is set. A failed test keeps the logs.
func New(t testing.TB, bin Binaries, n int) *Cluster {
	t.Helper()
	dir, err := os.MkdirTemp("", "shardd-e2e-")
	testutil.Must(t, err)
	c := &Cluster{t: t, bin: bin, Dir: dir}
	ports := FreePorts(t, 2*n)
	for i := range n {
		nd := &Node{Index: i, Dir: filepath.Join(dir, fmt.Sprintf("node%d", i)), Addr: ports[2*i], HTTP: ports[2*i+1],
			LogPath: filepath.Join(dir, fmt.Sprintf("node%d.log", i))}
		c.Nodes = append(c.Nodes, nd)
	}
	c.Admin, err = admin.Open(c.Addrs())
	testutil.Must(t, err)
	t.Cleanup(c.close)
	return c
}

// T is the test that the cluster belongs to.
func (c *Cluster) T() testing.TB { return c.t }

func (c *Cluster) close() {
	_ = c.Admin.Close()
	for _, n := range c.Nodes {
		if n.Proc != nil {
			n.Proc.Kill()
		}
	}
	for _, n := range c.Nodes {
		if n.Proc != nil && c.t.Failed() {
			c.t.Logf("last lines of %s:\n%s", n.LogPath, Tail(n.LogPath, 15))
		}
	}
	var err error
	switch {
	case os.Getenv("SHARDD_E2E_KEEP") != "":
		c.t.Logf("logs and data are kept in %s", c.Dir)
	case c.t.Failed():
		c.t.Logf("logs are kept in %s; SHARDD_E2E_KEEP=1 keeps the data too", c.Dir)
		err = keepOnlyLogs(c.Dir)
	default:
		err = os.RemoveAll(c.Dir)
	}
	if err != nil {
		c.t.Errorf("clean up %s: %v", c.Dir, err)
	}
}

// keepOnlyLogs removes everything but the process logs at the top of dir. Files named *.log further down are a store's data.
func keepOnlyLogs(dir string) error {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if filepath.Ext(e.Name()) != ".log" {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
		}
	}
	return err
}

// Tail returns the last lines of a file.
func Tail(path string, lines int) string {
	b, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	all := strings.Split(strings.TrimRight(string(b), "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// Addrs are the addresses of all nodes.
func (c *Cluster) Addrs() []string {
	var out []string
	for _, n := range c.Nodes {
		out = append(out, n.Addr)
	}
	return out
}

// Endpoints is Addrs as --endpoints takes them.
func (c *Cluster) Endpoints() string { return strings.Join(c.Addrs(), ",") }

// Start starts the process of node i and waits until it answers or ends.
func (c *Cluster) Start(i int) {
	c.t.Helper()
	c.Launch(i)
	n := c.Nodes[i]
	at := c.Admin.At(n.Addr)
	c.Until("node answers", func(ctx context.Context) error {
		if !n.Proc.Running() {
			code, _ := n.Proc.Wait(0)
			c.t.Fatalf("node %d exited with code %d during startup:\n%s", i, code, Tail(n.LogPath, 15))
		}
		_, err := at.NodeStatus(ctx)
		return err
	})
}

// Launch starts the process of node i and waits for nothing.
func (c *Cluster) Launch(i int) {
	c.t.Helper()
	n := c.Nodes[i]
	if n.running() {
		c.t.Fatalf("node %d is already running", i)
	}
	args := append([]string{"start", "--data-dir", n.Dir, "--listen", n.Addr, "--http", n.HTTP}, n.Args...)
	if !n.Balance {
		args = append(args, "--balance=false")
	}
	if n.Link != nil {
		args = append(args, "--advertise", n.Link.Addr)
	}
	bin := c.bin
	if n.Bin != nil {
		bin = *n.Bin
	}
	command := bin.Shardd
	if len(n.Shell) > 0 {
		script := strings.Join(append(slices.Clone(n.Shell), `exec "$0" "$@"`), " && ")
		command, args = "/bin/sh", append([]string{"-c", script, command}, args...)
	}
	p, err := StartProc(fmt.Sprintf("node%d", i), n.LogPath, command, args...)
	testutil.Must(c.t, err)
	n.Proc = p
}

// StartAll starts every node that does not run.
func (c *Cluster) StartAll() {
	c.t.Helper()
	for i, n := range c.Nodes {
		if !n.running() {
			c.Start(i)
		}
	}
}

// Init makes the cluster and waits until it is healthy.
func (c *Cluster) Init(splits [][]byte) {
	c.t.Helper()
	c.Until("init", func(ctx context.Context) error {
		_, err := c.Admin.Init(ctx, c.Addrs(), splits)
		return err
	})
	c.WaitHealthy()
}

// Kill ends node i with SIGKILL.
func (c *Cluster) Kill(i int) { c.Nodes[i].Proc.Kill() }

// Pause stops the process of node i, as seen by the others, without ending it; Resume lets it go on.
func (c *Cluster) Pause(i int) { c.signal(i, syscall.SIGSTOP) }

// Resume ends a Pause.
func (c *Cluster) Resume(i int) { c.signal(i, syscall.SIGCONT) }

func (c *Cluster) signal(i int, sig syscall.Signal) {
	c.t.Helper()
	if err := c.Nodes[i].Proc.Signal(sig); err != nil {
		c.t.Fatalf("%s to node %d: %v", sig, i, err)
	}
}

// Until repeats try until it succeeds; the test fails after WaitTimeout.
func (c *Cluster) Until(what string, try func(ctx context.Context) error) {
	c.t.Helper()
	workload.MustUntil(c.t, what, try)
}

// WaitHealthy waits until every node that runs has reported itself healthy, and every shard has a leader and all its replicas.
func (c *Cluster) WaitHealthy() { c.waitStatus("healthy cluster", true) }

// WaitServing waits until all nodes that run are up and every shard has a leader, also if replicas are down or faulted.
func (c *Cluster) WaitServing() { c.waitStatus("serving cluster", false) }

func (c *Cluster) waitStatus(what string, healthy bool) {
	c.t.Helper()
	c.Until(what, func(ctx context.Context) error {
		st, err := c.Admin.ClusterStatus(ctx)
		if err != nil {
			return err
		}
		if st.GetShardsCreating() > 0 || st.GetShardsWithoutLeader() > 0 || healthy && st.GetShardsUnderReplicated() > 0 {
			return fmt.Errorf("shards: %d, creating %d, without leader %d, under-replicated %d",
				st.GetShards(), st.GetShardsCreating(), st.GetShardsWithoutLeader(), st.GetShardsUnderReplicated())
		}
		return c.eachRunning(ctx, func(_ *Node, own *sharddv1.NodeStatusResponse) error {
			return reported(st.GetNodes(), own, healthy)
		})
	})
}

// Info is what the cluster reports of node i.
func (c *Cluster) Info(i int) *sharddv1.NodeInfo {
	c.t.Helper()
	var found *sharddv1.NodeInfo
	id := c.ID(i)
	c.Until("list nodes", func(ctx context.Context) error {
		nodes, err := c.Admin.ListNodes(ctx)
		if err != nil {
			return err
		}
		at := slices.IndexFunc(nodes, func(n *sharddv1.NodeInfo) bool { return n.GetNodeId() == id })
		if at < 0 {
			return fmt.Errorf("node n%d at %s is not registered", id, c.Nodes[i].Public())
		}
		found = nodes[at]
		return nil
	})
	return found
}

// Leaders is how many shards each node leads; 0 for one that does not run.
func (c *Cluster) Leaders() []int {
	c.t.Helper()
	out := make([]int, len(c.Nodes))
	for i, n := range c.Nodes {
		if n.running() {
			out[i] = int(c.Info(i).GetLeaders())
		}
	}
	return out
}

// Busiest is the index of the node that leads most shards, and how many.
func (c *Cluster) Busiest() (index, leaders int) {
	c.t.Helper()
	for i, n := range c.Leaders() {
		if n > leaders || i == 0 {
			index, leaders = i, n
		}
	}
	return index, leaders
}

// DB opens a client to all nodes, closed at the end of the test.
func (c *Cluster) DB(opts ...client.Option) *client.DB {
	c.t.Helper()
	var db *client.DB
	c.Until("open a client", func(ctx context.Context) (err error) {
		db, err = client.Open(ctx, c.Addrs(), opts...)
		return err
	})
	c.t.Cleanup(func() { _ = db.Close() })
	return db
}

// Ctl runs shardctl against the cluster.
func (c *Cluster) Ctl(args ...string) (stdout, stderr string, code int) {
	c.t.Helper()
	return Run(c.t, "", c.bin.Shardctl, slices.Concat(args, c.CtlFlags, []string{"--endpoints", c.Endpoints()})...)
}

// PutBehindProxy lets the others reach node i through a proxy, which it returns; the test itself goes past it. Call it
// before the node's first start.
func (c *Cluster) PutBehindProxy(i int) *Proxy {
	c.t.Helper()
	n := c.Nodes[i]
	n.Link = NewProxy(c.t, n.Addr)
	return n.Link
}

// InitOn makes a cluster of nodes first alone, which must run; with one node every shard has one replica.
func (c *Cluster) InitOn(splits [][]byte, nodes ...int) {
	c.t.Helper()
	var addrs []string
	for _, i := range nodes {
		addrs = append(addrs, c.Nodes[i].Public())
	}
	c.Until("init", func(ctx context.Context) error {
		_, err := c.Admin.At(c.Nodes[nodes[0]].Addr).Init(ctx, addrs, splits)
		return err
	})
	c.WaitHealthy()
}

// Join starts node i so that it joins the cluster through the nodes that run, and waits until it belongs to it. It
// returns its id.
func (c *Cluster) Join(i int) uint64 {
	c.t.Helper()
	n := c.Nodes[i]
	if at := slices.Index(n.Args, "--join"); at >= 0 {
		n.Args = slices.Delete(n.Args, at, at+2)
	}
	for _, other := range c.Nodes {
		if other != n && other.running() {
			n.Args = append(n.Args, "--join", other.Addr)
			break
		}
	}
	c.Start(i)
	id := c.ID(i)
	c.Until("the cluster lists the node that has joined", func(ctx context.Context) error {
		nodes, err := c.Admin.ListNodes(ctx)
		if err == nil && !slices.ContainsFunc(nodes, func(n *sharddv1.NodeInfo) bool {
			return n.GetNodeId() == id && n.GetAlive()
		}) {
			err = fmt.Errorf("n%d is not among them, or not alive", id)
		}
		return err
	})
	return id
}

// ID is the id of node i, which runs; it waits until the node has one.
func (c *Cluster) ID(i int) uint64 {
	c.t.Helper()
	var id uint64
	c.Until("node has an id", func(ctx context.Context) error {
		st, err := c.Admin.At(c.Nodes[i].Addr).NodeStatus(ctx)
		if err == nil && st.GetNodeId() == 0 {
			err = errors.New("it belongs to no cluster: " + st.GetWaiting())
		}
		id = st.GetNodeId()
		return err
	})
	return id
}

// Wipe removes the data of node i, which does not run.
func (c *Cluster) Wipe(i int) {
	c.t.Helper()
	n := c.Nodes[i]
	if n.running() {
		c.t.Fatalf("node %d runs: stop it before its data is wiped", i)
	}
	testutil.Must(c.t, os.RemoveAll(n.Dir))
}

// Nodes get ports below those that the kernel gives out (from 32768 by default). One of those could go to a proxy, to
// another test or to any outgoing connection while its node is down, and the node would not start.
const (
	firstPort = 20000
	portCount = 10000
)

var portsTried atomic.Int64

// FreePorts returns loopback addresses that nobody listens on, and that no recent call has returned.
func FreePorts(t testing.TB, n int) []string {
	t.Helper()
	offset := int64(os.Getpid()) * 3821 // keeps processes with neighbouring ids apart
	var out []string
	for failed := 0; len(out) < n; {
		addr := fmt.Sprintf("127.0.0.1:%d", firstPort+(offset+portsTried.Add(1))%portCount)
		if l, err := net.Listen("tcp", addr); err == nil {
			l.Close()
			out = append(out, addr)
		} else if failed++; failed == 100 {
			t.Fatalf("find a free port: %v", err)
		}
	}
	return out
}
