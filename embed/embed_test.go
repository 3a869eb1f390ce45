package embed_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/embed"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// world is a network of machines in memory, for tests in virtual time.
type world struct {
	*testing.T
	*testcluster.Cluster[*engine.FS]
	addrs []string // of the machines, ascending
}

func inWorld(t *testing.T, machines int, f func(w *world)) {
	testcluster.Run(t, func(t *testing.T) {
		w := &world{T: t, Cluster: testcluster.New(1, engine.NewMemFS)}
		for i := range machines {
			w.addrs = append(w.addrs, w.Add(fmt.Sprint("m", i)).Addr())
		}
		f(w)
	})
}

// on returns cfg for a node on a machine. The node gets a socket only if cfg has Listen.
func (w *world) on(machine int, cfg embed.Config) embed.Config {
	m := w.Machines()[machine]
	cfg.Dir, cfg.MemoryBytes, cfg.Logger = "data", 128<<20, slog.New(slog.DiscardHandler)
	cfg.Configure = func(c *node.Config) {
		c.FS, c.Clock, c.Dial, c.Settings.ReserveBytes = m.Disk(), m.Clock, m.Host.Dial, -1
		if cfg.Listen != "" {
			l, err := m.Host.Listen(cfg.Listen)
			w.must(err)
			c.Listener = l
		}
	}
	return cfg
}

func (w *world) must(err error) {
	w.Helper()
	if err != nil {
		w.Fatal(err)
	}
}

func (w *world) start(machine int, cfg embed.Config) *embed.Node {
	w.Helper()
	n, err := embed.Start(w.on(machine, cfg))
	w.must(err)
	w.Cleanup(func() { _ = n.Close() }) // tests check the errors that matter
	return n
}

// peer starts one of the nodes of a cluster on the first three machines.
func (w *world) peer(machine int) *embed.Node {
	w.Helper()
	return w.start(machine, embed.Config{Listen: w.addrs[machine], Peers: []string{w.addrs[1], w.addrs[2], w.addrs[0]}})
}

func (w *world) within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(w.Context(), d)
	w.Cleanup(cancel)
	return ctx
}

func (w *world) client(n *embed.Node, opts ...client.Option) *client.DB {
	w.Helper()
	db, err := n.Client(w.within(time.Minute), opts...)
	w.must(err)
	return db
}

// count adds one to a counter, which must then have the given value.
func (w *world) count(db *client.DB, want int64) {
	w.Helper()
	if got, err := db.All().Add(w.within(time.Minute), []byte("count"), 1); err != nil || got != want {
		w.Fatalf("the counter is %d, want %d: %v", got, want, err)
	}
}

// notReady checks that a node stays unready, and that it gives the reason.
func (w *world) notReady(n *embed.Node, reason string) {
	w.Helper()
	_, err := n.Client(w.within(8 * time.Second))
	if !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), reason) {
		w.Fatalf("got %v, want a timeout that mentions %q", err, reason)
	}
	select {
	case <-n.Ready():
		w.Fatal("the node is ready")
	case <-n.Done():
		w.Fatal(n.Wait())
	default:
	}
}

func (w *world) admin(addr string, opts ...admin.Option) *admin.Client {
	w.Helper()
	a, err := admin.Open([]string{addr}, append(opts, grpc.WithContextDialer(w.Dial))...)
	w.must(err)
	w.Cleanup(func() { a.Close() })
	return a
}

func TestPeersFormOneClusterInAnyOrderAndKeepItOverRestarts(t *testing.T) {
	for last := range 3 {
		t.Run(fmt.Sprint("last=", last), func(t *testing.T) {
			inWorld(t, 3, func(w *world) {
				nodes := []*embed.Node{w.peer((last + 1) % 3), w.peer((last + 2) % 3)}
				for _, n := range nodes {
					w.notReady(n, w.addrs[last])
				}
				nodes = append(nodes, w.peer(last))
				for i, n := range nodes {
					w.count(w.client(n), int64(i+1))
					<-n.Ready()
				}
				for _, n := range nodes {
					w.must(n.Close())
				}

				first := w.peer(last)
				w.notReady(first, "majority")
				second := w.peer((last + 1) % 3)
				w.count(w.client(first), 4)
				w.count(w.client(second), 5)
			})
		})
	}
}

func TestAPeerThatHasLostItsDiskNeverFormsASecondCluster(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		nodes := []*embed.Node{w.peer(0), w.peer(1), w.peer(2)}
		for i, n := range nodes {
			w.count(w.client(n), int64(i+1))
		}
		for _, n := range nodes {
			w.must(n.Close())
		}
		w.Machines()[0].SetDisk(engine.NewMemFS()) // this node has created the cluster
		empty := w.peer(0)
		w.notReady(empty, w.addrs[1])
		w.peer(1)
		w.notReady(empty, "join")
		w.peer(2)
		w.count(w.client(empty), 4)
		if st, err := w.admin(w.addrs[0]).NodeStatus(w.Context()); err != nil || st.NodeId <= 3 {
			w.Fatalf("the empty node is n%d, want a new id: %v", st.GetNodeId(), err)
		}
	})
}

func TestANodeWithoutASocketGrowsIntoACluster(t *testing.T) {
	inWorld(t, 2, func(w *world) {
		joiner := w.start(1, embed.Config{Listen: w.addrs[1], Join: w.addrs[:1]})
		first := w.start(0, embed.Config{})
		w.count(w.client(first), 1)
		w.notReady(joiner, "join through "+w.addrs[0])
		w.must(first.Close())

		first = w.start(0, embed.Config{Listen: w.addrs[0]})
		w.count(w.client(first), 2)
		w.count(w.client(joiner), 3)
		w.must(first.Close())

		if _, err := embed.Start(w.on(0, embed.Config{})); err == nil || !strings.Contains(err.Error(), "set Listen") {
			w.Fatalf("a member of a larger cluster starts without a socket: %v", err)
		}
	})
}

func TestTheClientReachesItsOwnNodeWithoutTheNetwork(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		cfg := w.on(0, embed.Config{Listen: w.addrs[0], Advertise: "localhost:7400"})
		onMachine := cfg.Configure
		cfg.Configure = func(c *node.Config) {
			onMachine(c)
			c.Dial = func(_ context.Context, addr string) (net.Conn, error) {
				w.Errorf("%s is dialled", addr)
				return nil, syscall.ECONNREFUSED
			}
		}
		n, db, err := embed.Open(w.within(time.Minute), cfg)
		w.must(err)
		w.Cleanup(func() { _ = n.Close() })
		w.count(db, 1)
		large := make([]byte, 1<<20) // more than a connection buffers
		_, err = db.All().Put(w.Context(), []byte("large"), large)
		w.must(err)
		if v, err := w.client(n).All().Get(w.Context(), []byte("large")); err != nil || len(v.Bytes) != len(large) {
			w.Fatalf("a second client reads %d bytes: %v", len(v.Bytes), err)
		}

		w.must(n.Close())
		w.must(n.Close())
		if _, err := db.All().Get(w.Context(), []byte("count")); !errors.Is(err, client.ErrClosed) {
			w.Errorf("Get after Close: %v", err)
		}
		if _, err := n.Client(w.Context()); !errors.Is(err, client.ErrClosed) {
			w.Errorf("Client after Close: %v", err)
		}
	})
}

// Where shardd exits, the test binary would exit too.
func TestADiskFaultStopsTheNodeAndNotTheProgram(t *testing.T) {
	for name, fail := range map[string]func(*engine.FS, error){"sync": (*engine.FS).FailSyncs, "write": (*engine.FS).FailWrites} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, 3, func(w *world) {
				nodes := []*embed.Node{w.peer(0), w.peer(1), w.peer(2)}
				db, disk := w.client(nodes[0]), w.Machines()[0].Disk()
				w.count(db, 1)

				fail(disk, syscall.EIO)
				w.count(db, 2)
				select {
				case <-nodes[0].Done():
				case <-time.After(30 * time.Second):
					w.Fatal("the node still runs")
				}
				if err := nodes[0].Wait(); !errors.Is(err, syscall.EIO) {
					w.Fatalf("Wait returns %v", err)
				}
				if _, err := nodes[0].Client(w.Context()); !errors.Is(err, syscall.EIO) {
					w.Fatalf("Client returns %v", err)
				}
				w.count(db, 3) // through the other nodes
				if err := nodes[0].Close(); !errors.Is(err, syscall.EIO) {
					w.Fatalf("Close returns %v", err)
				}

				fail(disk, nil)
				w.count(w.client(w.peer(0)), 4)
			})
		})
	}
}

func TestARemovedNodeStopsAndSaysWhy(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		nodes := []*embed.Node{w.peer(0), w.peer(1), w.peer(2)}
		for i, n := range nodes {
			w.count(w.client(n), int64(i+1))
		}
		w.must(nodes[2].Close())
		time.Sleep(30 * time.Second) // only a silent node can be declared dead
		_, err := w.admin(w.addrs[0]).RemoveNode(w.within(time.Minute), 3, true)
		w.must(err)
		time.Sleep(5 * time.Second)
		_, _, err = embed.Open(w.within(time.Minute), w.on(2, embed.Config{Listen: w.addrs[2], Peers: w.addrs}))
		if engine.ExitCode(err) != 12 || !strings.Contains(err.Error(), "removed") {
			w.Fatalf("got %v", err)
		}
	})
}

func TestCloseEndsTheWaitForOtherNodes(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		n := w.peer(0)
		time.AfterFunc(time.Second, func() { _ = n.Close() })
		if _, err := n.Client(w.within(time.Minute)); !errors.Is(err, client.ErrClosed) {
			w.Fatalf("got %v", err)
		}
		w.must(n.Wait())
	})
}

func TestTheProgramBecomesTheFirstAdminAndHasOnlyTheRightsOfItsCertificate(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		ca := pkitest.New(w.T, base.ClusterID{})
		var nodes []*embed.Node
		for i, addr := range w.addrs {
			f := ca.Node(base.StoreID(i + 1))
			nodes = append(nodes, w.start(i, embed.Config{Listen: addr, Peers: w.addrs, TLS: node.TLS{CA: f.CA, Cert: f.Cert, Key: f.Key}}))
		}
		ops, shop := ca.Client("ops"), ca.Client("shop")
		overNetwork := w.admin(w.addrs[0], admin.WithTLS(ops.CA, ops.Cert, ops.Key))
		wantDenied := func(why string) {
			_, err := overNetwork.ApplyAccess(w.within(time.Minute), "principals: [{name: ops, grants: [{admin: true}]}]", 0)
			if !errors.Is(err, admin.ErrDenied) || !strings.Contains(err.Error(), why) {
				w.Fatalf("another certificate gets %v, want %q", err, why)
			}
		}
		<-nodes[0].Ready()
		wantDenied("no access document")
		var opening sync.WaitGroup
		for _, n := range nodes { // all programs start at once
			opening.Go(func() {
				if _, err := n.Client(w.within(time.Minute), client.WithTLS(shop.CA, shop.Cert, shop.Key)); err != nil {
					w.Error(err)
				}
			})
		}
		opening.Wait()
		wantDenied("does not name this principal")
		if _, err := nodes[1].Client(w.within(time.Minute), client.WithTLS(ops.CA, ops.Cert, ops.Key)); !errors.Is(err, client.ErrDenied) {
			w.Fatalf("a second principal of the program: %v", err)
		}
		db := w.client(nodes[0], client.WithTLS(shop.CA, shop.Cert, shop.Key))
		w.count(db, 1)
		if _, err := nodes[0].Client(w.within(time.Minute)); err == nil || !strings.Contains(err.Error(), "client.WithTLS") {
			w.Fatalf("a client without TLS: %v", err)
		}

		_, err := w.admin(w.addrs[0], admin.WithTLS(shop.CA, shop.Cert, shop.Key)).ApplyAccess(w.within(time.Minute), `principals:
  - {name: ops, grants: [{admin: true}]}
  - {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]}
`, 1)
		w.must(err)
		time.Sleep(5 * time.Second) // all nodes have the document
		_, err = db.All().Put(w.Context(), []byte("shop/1"), []byte("v"))
		w.must(err)
		if _, err := db.All().Get(w.Context(), []byte("count")); !errors.Is(err, client.ErrDenied) {
			w.Fatalf("a read without a grant: %v", err)
		}
	})
}
