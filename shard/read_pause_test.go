package shard

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

func allUserKeys() wire.Spans { return wire.Spans{{Start: base.UserStart(), End: base.UserEnd()}} }

// withoutTicks runs the cluster until f has returned. No time passes.
func (c *cluster) withoutTicks(f func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	for len(done) == 0 {
		c.settle()
		runtime.Gosched()
	}
	c.settle()
	return errors.Join(<-done, ctx.Err())
}

// holdAll pauses the shards that a store leads, and returns their positions.
func (c *cluster) holdAll(n *testNode) (at []Position, r reserved) {
	c.t.Helper()
	r, _ = c.reserve(n)
	r.pause()
	testutil.Must(c.t, c.withoutTicks(r.res.notifyFollowers))
	for i := range r.res.shares {
		for _, l := range r.res.shares[i].leaders {
			at = append(at, Position{Shard: l.r.shard, Index: l.held.Index})
		}
	}
	return at, r
}

// pinning returns the stores that can pin all positions now.
func (c *cluster) pinning(at []Position) (stores []base.StoreID) {
	c.each(func(n *testNode) {
		v, pinned, err := n.store.pauses.pin(c.t.Context(), at)
		if err != nil {
			c.t.Fatal(err)
		}
		defer v.Close()
		if len(pinned) == len(at) {
			stores = append(stores, n.id)
		}
	})
	return stores
}

func TestAHeldLeaderProposesNothingUntilItsLastRelease(t *testing.T) {
	c, lead := liveShard(t, func(cfg *Config) { cfg.CommitNotice = time.Hour })
	c.put(7, "a", "1")
	at, first := c.holdAll(lead)
	_, second := c.holdAll(lead)
	a := newResponses(t)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), a, 0)
	split := c.split(lead, 7, side(8, "m"))
	first.end()
	if a.missing() != 1 {
		t.Fatal("the write has not waited")
	}
	if got := c.pinning(at); len(got) != 3 {
		t.Errorf("only %v know of the last commit", got)
	}
	if e, ok := errors.AsType[*BoundaryError](c.splitOutcome(split).err); !ok || !e.Retry {
		t.Errorf("split of a held shard: %v", e)
	}
	second.end()
	if a.missing() != 0 {
		t.Error("the write still waits")
	}
	if got := c.pinning(at); slices.Contains(got, lead.id) {
		t.Errorf("%v pin an index that the leader has left", got)
	}
}

func TestAShardWhoseRangeIsChangingTakesNoHold(t *testing.T) {
	c, lead := liveShard(t, nil)
	lead.hold = true
	split := c.split(lead, 7, side(8, "m"))
	c.until("the split is in the log", func() bool { return len(lead.store.replicas.lookup(7).worker.tracked) > 0 })
	if at, _ := c.holdAll(lead); len(at) != 0 {
		t.Fatalf("held with a split that is not applied: %v", at)
	}
	lead.hold = false
	c.splitOutcome(split)
	c.until("a leader", func() bool { return c.leader(8) != nil })
	c.put(8, "x", "1")
	c.mustFreeze(1, 8, 7)
	if at, _ := c.holdAll(c.leader(8)); slices.ContainsFunc(at, func(p Position) bool { return p.Shard == 8 }) {
		t.Errorf("held while frozen: %v", at)
	}
}

func TestAHoldWaitsForNoFollowerThatLagsAndWakesNobody(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	at, held := c.holdAll(lead)
	got, err := c.pinning(at), errors.Join(held.resume(), held.confirm())
	held.end()
	if len(at) != 1 || len(got) != 3 || err != nil || !c.asleep(7) {
		t.Errorf("%v pinned on %v, confirmed: %v, asleep: %t", at, got, err, c.asleep(7))
	}
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp })
	c.put(7, "a", "1")
	at, _ = c.holdAll(lead)
	if got := c.pinning(at); !slices.Equal(got, []base.StoreID{1, 2}) {
		t.Errorf("pinned on %v, while 3 lacks an entry", got)
	}
}

func TestAShardCoolsDownTwentyTimesAsLongAsItWasHeld(t *testing.T) {
	c, lead := liveShard(t, nil)
	coolDown := func() (d time.Duration) {
		if err := c.withoutTicks(func(ctx context.Context) (err error) {
			res := lead.store.Reserve()
			defer res.End(ctx)
			_, d, err = res.Add(ctx, allUserKeys())
			return err
		}); err != nil {
			t.Fatal(err)
		}
		return d
	}
	began := lead.Boot()
	_, first := c.holdAll(lead)
	c.tick()
	_, second := c.holdAll(lead) // holds that overlap count once, even if the later one ends first
	c.tick()
	second.end()
	first.end()
	if got, want := coolDown(), 20*(lead.Boot()-began)-coolDownCredit; got != want {
		t.Errorf("cools down for %s, want %s", got, want)
	}
	c.until("the rest is over", func() bool { return coolDown() == 0 })

	_, abandoned := c.holdAll(lead)
	c.ticks(6)
	abandoned.end()
	if coolDown() > 4*time.Second {
		t.Errorf("after a hold that has reached its limit it cools down for %s", coolDown())
	}
}
