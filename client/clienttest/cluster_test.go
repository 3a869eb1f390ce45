package clienttest_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/node"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// onBothClocks runs a test as a user would. On the real clock it covers the TCP gateway and the shorter timeouts.
func onBothClocks(t *testing.T, test func(*testing.T)) {
	t.Parallel()
	t.Run("virtual time", func(t *testing.T) { synctest.Test(t, test) })
	t.Run("real clock", test)
}

func open(t *testing.T, c *clienttest.Cluster) *client.Range {
	return c.Client(t, client.WithTimeout(time.Minute)).All()
}

// put stores the key as its own value.
func put(t *testing.T, r *client.Range, key string) {
	t.Helper()
	if _, err := r.Put(t.Context(), []byte(key), []byte(key)); err != nil {
		t.Fatal(err)
	}
}

func wantStored(t *testing.T, r *client.Range, key string) {
	t.Helper()
	if v, err := r.Get(t.Context(), []byte(key)); err != nil || string(v.Bytes) != key {
		t.Fatalf("%s holds %q: %v", key, v.Bytes, err)
	}
}

func briefly(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	t.Cleanup(cancel)
	return ctx
}

func TestFaultsBetweenClientAndNode(t *testing.T) { onBothClocks(t, testFaultsBetweenClientAndNode) }

func testFaultsBetweenClientAndNode(t *testing.T) {
	c := clienttest.Start(t, clienttest.WithNodes(1))
	repeating, version := open(t, c), uint64(0)
	for _, lose := range []func(int){c.LoseAnswers, c.LoseWrites} {
		lose(2)
		var err error
		if version, err = repeating.CompareAndSwap(t.Context(), []byte("once"), version, nil); err != nil {
			t.Fatalf("a write that is sent again: %v", err)
		}
		if v, err := repeating.Get(t.Context(), []byte("once")); err != nil || v.Version != version {
			t.Fatalf("version %d is stored, and %d was returned: %v", v.Version, version, err)
		}
	}

	r := c.Client(t, client.WithTimeout(time.Minute), client.WithoutSessions()).All()
	put(t, r, "a")
	for _, size := range []int{1, 1 << 20} { // the large one spans many frames and chunks
		key, value := []byte("lost"), make([]byte, size)
		c.LoseWrites(2)
		for range 2 {
			if _, err := r.Put(t.Context(), key, value); !errors.Is(err, client.ErrAmbiguous) {
				t.Fatalf("a lost write: %v", err)
			}
			if _, err := r.Get(t.Context(), key); !errors.Is(err, client.ErrNotFound) {
				t.Fatalf("after a lost write: %v", err)
			}
		}
		c.LoseAnswers(1)
		wantStored(t, r, "a")
		if _, err := r.CompareAndSwap(t.Context(), key, 7, nil); !errors.Is(err, client.ErrConflict) {
			t.Fatalf("a write that fails keeps its response: %v", err)
		}
		if _, err := r.Put(t.Context(), key, value); !errors.Is(err, client.ErrAmbiguous) {
			t.Fatalf("a lost response: %v", err)
		}
		if v, err := r.Get(t.Context(), key); err != nil || len(v.Bytes) != size {
			t.Fatalf("after a lost response: %d bytes, %v", len(v.Bytes), err)
		}
		if err := r.Delete(t.Context(), key); err != nil {
			t.Fatalf("after the losses: %v", err)
		}
	}

	c.SetLatency(30 * time.Millisecond)
	start := time.Now()
	if wantStored(t, r, "a"); time.Since(start) < 60*time.Millisecond {
		t.Errorf("a round trip took %s", time.Since(start))
	}
	c.Heal()
	c.Isolate(c.Nodes()[0])
	if _, err := r.Get(briefly(t), []byte("a")); !errors.Is(err, client.ErrUnavailable) {
		t.Errorf("at an isolated node: %v", err)
	}
	c.Heal()
	wantStored(t, r, "a")
}

func TestDataOutlivesCrashesAndStops(t *testing.T) { onBothClocks(t, testDataOutlivesCrashesAndStops) }

func testDataOutlivesCrashesAndStops(t *testing.T) {
	c := clienttest.Start(t)
	r := open(t, c)
	put(t, r, "a")
	first := c.Leader(t, []byte("a"))
	first.Crash(t)
	if c.Leader(t, []byte("a")) == first {
		t.Fatalf("%s leads after its crash", first)
	}
	put(t, r, "b")
	for _, n := range c.Nodes() {
		n.Crash(t)
	}
	if _, err := r.Get(briefly(t), []byte("a")); !errors.Is(err, client.ErrUnavailable) {
		t.Fatalf("without nodes: %v", err)
	}
	for _, n := range c.Nodes() {
		n.Restart(t)
	}
	wantStored(t, r, "a")
	c.Leader(t, []byte("a")).Restart(t)
	wantStored(t, r, "b")
}

func TestFaultsBetweenNodes(t *testing.T) { onBothClocks(t, testFaultsBetweenNodes) }

func testFaultsBetweenNodes(t *testing.T) {
	c := clienttest.Start(t, clienttest.WithSplits([]byte("x")))
	r, key := open(t, c), []byte("a")
	put(t, r, "a")

	c.Split(t, []byte("m"))
	c.Split(t, []byte("x")) // a boundary already
	for _, keys := range []string{"am", "mx"} {
		shards := map[uint64]bool{}
		for _, k := range []byte(keys) {
			_, err := r.CompareAndSwap(t.Context(), []byte{k}, 7, nil)
			if e, ok := errors.AsType[*client.OpError](err); ok {
				shards[e.Shard] = true
			}
		}
		if len(shards) != 2 {
			t.Fatalf("the keys %s are in the shards %v", keys, shards)
		}
	}

	c.SetPeerLatency(20 * time.Millisecond)
	start := time.Now()
	if put(t, r, "b"); time.Since(start) < 40*time.Millisecond {
		t.Errorf("a replicated write took %s", time.Since(start))
	}
	c.Heal()

	cut := c.Leader(t, key)
	c.Partition(cut)
	next := c.Leader(t, key)
	if next == cut {
		t.Fatalf("%s leads without a quorum", cut)
	}
	put(t, r, "c")
	c.Partition(next)
	if _, err := r.Put(briefly(t), []byte("d"), nil); err == nil {
		t.Fatal("a write succeeded while no two nodes reach each other")
	}
	c.Heal()
	// On an overloaded machine an election may follow the transfer.
	for attempt := 0; c.Leader(t, key) != cut; attempt++ {
		if attempt == 10 {
			t.Fatalf("%s does not become the leader", cut)
		}
		c.TransferLeader(t, key, cut)
	}
	wantStored(t, r, "c")
}

func TestBadOptionsAreRefused(t *testing.T) { onBothClocks(t, testBadOptionsAreRefused) }

func testBadOptionsAreRefused(t *testing.T) {
	for want, opt := range map[string]clienttest.Option{
		"at least one node": clienttest.WithNodes(0),
		"split":             clienttest.WithSplits(nil),
		"trace endpoint": clienttest.WithNodeConfig(func(i int, cfg *node.Config) {
			if i == 1 { // the first node runs by now, and has to be ended
				cfg.Tracing.Endpoint = "no URL"
			}
		}),
	} {
		if _, err := clienttest.New(t.Context(), opt); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestAProgramDialsTheClusterItself(t *testing.T) {
	onBothClocks(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1))
		dial := grpc.WithContextDialer(c.Dial)
		db, err := client.Open(t.Context(), c.Endpoints(), client.WithDialOptions(dial), client.WithoutSessions())
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		put(t, db.All(), "a")
		c.LoseAnswers(1)
		if _, err := db.All().Put(t.Context(), []byte("b"), nil); !errors.Is(err, client.ErrAmbiguous) {
			t.Errorf("a lost response: %v", err)
		}
		a, err := admin.Open(c.Endpoints(), dial)
		if err != nil {
			t.Fatal(err)
		}
		defer a.Close()
		if st, err := a.NodeStatus(t.Context()); err != nil || st.GetNodeId() != c.Nodes()[0].ID() {
			t.Errorf("%v: %v", st, err)
		}
		c.Isolate(c.Nodes()[0]) // the test ends with connections across the cut
		if _, err := a.NodeStatus(briefly(t)); err == nil {
			t.Error("the program's admin client reaches an isolated node")
		}
		if _, err := c.Admin().NodeStatus(t.Context()); err != nil {
			t.Errorf("the cluster's admin client: %v", err)
		}
	})
}

func TestVirtualTimeHasTheProductionTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			if s := cfg.Settings; s.Tick+s.LeaseSupport+s.ReportInterval+cfg.StopTimeout != 0 || s.ElectionTick != 0 {
				t.Errorf("a timeout is set: %+v", cfg)
			}
		}))
		r, key := open(t, c), []byte("a")
		if _, err := r.PutWith(t.Context(), key, key, client.TTL(time.Minute)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute - time.Second)
		wantStored(t, r, "a")
		time.Sleep(2 * time.Second)
		if _, err := r.Get(t.Context(), key); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("after the TTL: %v", err)
		}
	})
}

func TestALeaderThatCannotSendIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t)
		r, key := open(t, c), []byte("a")
		put(t, r, "a")
		mute := c.Leader(t, key)
		others := slices.DeleteFunc(c.Nodes(), func(n *clienttest.Node) bool { return n == mute })
		c.CutOneWay(mute, others[0])
		if put(t, r, "b"); c.Leader(t, key) != mute {
			t.Fatalf("%s has a quorum and does not lead", mute)
		}
		c.CutOneWay(mute, others[1])
		if put(t, r, "c"); c.Leader(t, key) == mute {
			t.Fatalf("%s leads although nobody hears it", mute)
		}
		c.Heal()
		c.TransferLeader(t, key, mute)
		wantStored(t, r, "c")
	})
}

func TestLostPacketsDelayOperations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t)
		r := open(t, c)
		slowest := func() (d time.Duration) {
			for range 50 {
				start := time.Now()
				put(t, r, "a")
				d = max(d, time.Since(start))
			}
			return d
		}
		const retransmission = 200 * time.Millisecond
		if d := slowest(); d >= retransmission {
			t.Errorf("without loss, a write took %s", d)
		}
		for name, setLoss := range map[string]func(float64){"clients": c.SetPacketLoss, "peers": c.SetPeerPacketLoss} {
			setLoss(0.3)
			if d := slowest(); d < retransmission/2 {
				t.Errorf("with loss for %s, the slowest write took %s", name, d)
			}
			c.Heal()
			time.Sleep(15 * time.Second) // the last retransmissions arrive
		}
	})
}

// A goroutine that waited for a mutex of the node would stop virtual time, and the node would never end.
func TestMetricsCanBeReadWhileANodeStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clienttest.Start(t).Nodes()[0]
		var reader sync.WaitGroup
		reader.Go(func() {
			for ; ; time.Sleep(100 * time.Microsecond) {
				if families, err := n.Metrics().Gather(); err != nil {
					t.Error(err)
				} else if len(families) == 0 {
					return
				}
			}
		})
		n.Stop(t)
		reader.Wait()
	})
}
