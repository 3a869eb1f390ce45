package clienttest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// Node is one node of a Cluster. It keeps its id, its address and its data over restarts.
type Node struct {
	cluster *Cluster
	index   int
	id      uint64
	machine *testcluster.Machine[*engine.FS]

	// busy is held while the node starts or ends. It is a channel, because waiting for a mutex would stop virtual time.
	busy    chan struct{}
	process atomic.Pointer[process] // nil while the node is down
}

// process is a node from one start to its end.
type process struct {
	node  *node.Node
	fatal chan error // the first failure of the store
}

// ID returns the id of the node, as in client.ShardInfo and client.OpError.
func (n *Node) ID() uint64 { return n.id }

// Addr returns the address of the node, host:port.
func (n *Node) Addr() string { return n.machine.Addr() }

// String names the node as logs and errors do.
func (n *Node) String() string { return fmt.Sprintf("n%d", n.id) }

// Metrics returns the metrics of the node since its last start. A node that is down has none.
func (n *Node) Metrics() prometheus.Gatherer {
	if p := n.process.Load(); p != nil {
		return p.node.Metrics()
	}
	return prometheus.Gatherers{}
}

// Stop stops the node as SIGTERM does: the node transfers its leaderships and finishes the requests in flight. Stop does nothing
// if the node is down.
func (n *Node) Stop(t testing.TB) {
	t.Helper()
	if err := n.end(n.machine.Stop); err != nil {
		t.Fatalf("clienttest: stop: %v", err)
	}
}

// Crash stops the node immediately. Its connections break, and its store loses all unsynced data, as in a power failure. Crash
// does nothing if the node is down.
func (n *Node) Crash(t testing.TB) {
	t.Helper()
	err := n.end(func() error { return n.machine.Crash(0, 0) })
	if err != nil {
		t.Fatalf("clienttest: crash: %v", err)
	}
}

// Restart starts the node with its existing data, and first calls Stop if the node is running. It returns when the node accepts
// requests. The node's replicas may still be catching up.
func (n *Node) Restart(t testing.TB) {
	t.Helper()
	n.Stop(t)
	must(t, "restart "+n.String(), func(ctx context.Context) error {
		if err := n.start(); err != nil {
			return err
		}
		_, err := n.awaitServing(ctx)
		return err
	})
}

func (n *Node) start() error {
	n.busy <- struct{}{}
	defer func() { <-n.busy }()
	p := &process{fatal: make(chan error, 1)}
	err := n.machine.Start(func(env testcluster.Env[*engine.FS]) (_ testcluster.Process, err error) {
		cfg := n.config(env)
		cfg.Fatal = func(err error) { p.fatal <- err } // the default would end the test binary
		for _, f := range n.cluster.options.configure {
			f(n.index, &cfg)
		}
		p.node, err = node.New(cfg)
		return p.node, err
	})
	if err == nil {
		n.process.Store(p)
	}
	return err
}

func (n *Node) config(env testcluster.Env[*engine.FS]) node.Config {
	cfg := node.Config{
		DataDir: "data", FS: env.FS, Listen: env.Listen, Listener: env.Listener, Advertise: env.Listen, Dial: env.Dial,
		Clock: env.Clock, Logger: n.cluster.options.logger, Version: "clienttest",
		Settings: node.Settings{
			Workers: 1, ApplyWorkers: 1, NoBalance: true,
			CacheBytes: 8 << 20, MemTableBytes: 8 << 20, EntryCacheBytes: 8 << 20, RowCacheBytes: 1 << 20, ReserveBytes: -1,
			SplitBytes: -1, // without the driver a full shard would refuse writes for ever
		},
	}
	if !n.cluster.virtual {
		s := &cfg.Settings
		s.Tick, s.ElectionTick, s.LeaseSupport = 20*time.Millisecond, 20, 400*time.Millisecond
		s.ReportInterval, cfg.StopTimeout = 100*time.Millisecond, 2*time.Second
	}
	return cfg
}

// awaitServing returns the id of the node once it takes requests.
func (n *Node) awaitServing(ctx context.Context) (id uint64, err error) {
	err = retry(ctx, func(ctx context.Context) error {
		st, err := n.cluster.admin.At(n.Addr()).NodeStatus(ctx)
		if id = st.GetNodeId(); st.GetWaiting() != "" {
			return errors.New(st.GetWaiting())
		}
		return err
	})
	return id, err
}

// end ends the process by one of the machine's methods, and reports what has failed in it. It does nothing if the node is
// down.
func (n *Node) end(how func() error) error {
	n.busy <- struct{}{}
	defer func() { <-n.busy }()
	p := n.process.Swap(nil)
	if p == nil {
		return nil
	}
	errs := []error{how()}
	n.machine.Host.CloseConns()
	if len(p.fatal) > 0 {
		errs = append(errs, <-p.fatal)
	}
	// A node that crashes may notice that its disk is gone.
	errs = slices.DeleteFunc(errs, func(err error) bool { return errors.Is(err, engine.ErrPowerOff) })
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("node %s: %w", n, err)
	}
	return nil
}
