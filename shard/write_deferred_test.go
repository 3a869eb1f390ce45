package shard

import (
	"fmt"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// busyFollower returns a cluster whose workers are busy, and a follower of shard 7 that has applied everything.
func busyFollower(t *testing.T) (*cluster, *testNode) {
	q := &asker{}
	c := newCluster(t, 3, func(cfg *Config) { cfg.Indexes, cfg.BusyBytes, cfg.CommitNotice = q, 1<<10, -1 })
	q.c = c
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "k", "old")
	c.everywhere(7, "k", "old")
	c.put(7, "load", strings.Repeat("x", 2<<10))
	c.tick()
	return c, c.nodes[c.leader(7).id%3+1]
}

// deferPut writes a value and checks that the follower knows of its commit but has not applied it.
func deferPut(c *cluster, f *testNode, value string) {
	c.t.Helper()
	c.put(7, "k", value)
	r, lead := f.store.replicas.lookup(7), c.leader(7).store.replicas.lookup(7)
	if r.commit.Load() != lead.applied.Load() || r.applied.Load() >= r.commit.Load() {
		c.t.Fatalf("the follower has committed %d and applied %d, and the leader has applied %d",
			r.commit.Load(), r.applied.Load(), lead.applied.Load())
	}
}

func wantLocal(c *cluster, f *testNode, want string) {
	c.t.Helper()
	if got, _ := c.local(f, 7, "k"); got != want {
		c.t.Fatalf("the follower has %.20q, want %.20q", got, want)
	}
}

func TestABusyFollowerAppliesItsEntriesTogetherWithinTheSettleTime(t *testing.T) {
	c, f := busyFollower(t)
	const ticks = maxSettleTicks - 1
	for i := range ticks {
		wantLocal(c, f, "old")
		deferPut(c, f, fmt.Sprint(i))
		c.put(7, "load", strings.Repeat("x", 1<<10)) // enough to stay busy
		c.tick()
	}
	wantLocal(c, f, fmt.Sprint(ticks-1))
	if n := testutil.Value(t, f.store.metrics.deferred); n != 2*ticks {
		t.Errorf("%g entries were deferred, want %d", n, 2*ticks)
	}
	c.tick() // a tick without writes ends the delays
	c.put(7, "k", "calm")
	wantLocal(c, f, "calm")
}

func TestWhateverWaitsForAFollowerEndsItsDelay(t *testing.T) {
	for name, wait := range map[string]func(*cluster, *testNode){
		"a read": func(c *cluster, f *testNode) {
			a := newResponses(c.t)
			if got := a.code(c.anyRead(f, 7, 1, 0, a)); got != wire.OK {
				c.t.Fatalf("the read got %s", got)
			}
		},
		"an index that is asked ahead of need": func(c *cluster, f *testNode) {
			r := f.store.replicas.lookup(7)
			f.store.asks.onResponse(&ask{r: r, at: f.Boot()}, wire.Response{Code: wire.OK, Arg: r.commit.Load()}, nil)
		},
		"many bytes": func(c *cluster, _ *testNode) { c.put(7, "large", strings.Repeat("x", deferBytes)) },
		"an entry that reads": func(c *cluster, _ *testNode) {
			o := op(wire.OpPut, 7, "absent", "v")
			o.Flags = wire.FlagIfVersion
			c.write(c.leader(7), o, newResponses(c.t), 0)
		},
		"a watch": func(c *cluster, f *testNode) {
			h := f.store.OpenHistory(wire.SpanOf(base.UserKey([]byte("watched"))))
			c.t.Cleanup(h.Close)
			c.put(7, "watched", "v")
		},
		"a request to park": func(c *cluster, f *testNode) {
			r, parked := f.store.replicas.lookup(7), false
			f.store.lifecycle.park(r, func(ok bool) { parked = ok })
			if c.settle(); !parked {
				c.t.Fatal("the replica is not parked")
			}
			f.store.lifecycle.unpark(r)
		},
	} {
		t.Run(name, func(t *testing.T) {
			c, f := busyFollower(t)
			deferPut(c, f, "new")
			wait(c, f)
			c.settle()
			wantLocal(c, f, "new")
		})
	}
}

func TestAWatchOfAnotherKeyLetsAFollowerDeferAPut(t *testing.T) {
	c, f := busyFollower(t)
	h := f.store.OpenHistory(wire.SpanOf(base.UserKey([]byte("watched"))))
	defer h.Close()
	deferPut(c, f, "new")
}

func TestACrashLosesNoDeferredEntry(t *testing.T) {
	c, f := busyFollower(t)
	deferPut(c, f, "new")
	c.crash(f, 0)
	c.start(f)
	c.everywhere(7, "k", "new")
}
