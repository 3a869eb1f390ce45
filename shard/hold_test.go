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

func (c *cluster) holdAll(n *testNode) (at []Position, release func()) {
	c.t.Helper()
	var held []HeldShard
	var end func(context.Context)
	if err := c.withoutTicks(func(ctx context.Context) (err error) {
		held, end, err = n.store.Hold(ctx, allUserKeys())
		return err
	}); err != nil {
		c.t.Fatal(err)
	}
	for _, h := range held {
		at = append(at, Position{Shard: h.Desc.Shard, Index: h.Index})
	}
	return at, func() { _ = c.withoutTicks(func(ctx context.Context) error { end(ctx); return nil }) }
}

func (c *cluster) confirmHold(n *testNode, at []Position) error {
	return c.withoutTicks(func(ctx context.Context) error { return n.store.Confirm(ctx, at) })
}

// pinning returns the stores that can pin all positions now.
func (c *cluster) pinning(at []Position) (stores []base.StoreID) {
	c.each(func(n *testNode) {
		v, pinned, err := n.store.Pin(c.t.Context(), at)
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
	a := newAnswers(t)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), a, 0)
	split := c.split(lead, 7, side(8, "m"))
	first()
	if err := c.confirmHold(lead, at); err != nil || a.missing() != 1 {
		t.Fatalf("the log has grown: %v, %d writes wait", err, a.missing())
	}
	if got := c.pinning(at); len(got) != 3 {
		t.Errorf("only %v know of the last commit", got)
	}
	if e, ok := errors.AsType[*BoundaryError](c.splitOutcome(split).err); !ok || !e.Retry {
		t.Errorf("split of a held shard: %v", e)
	}
	second()
	if a.missing() != 0 {
		t.Error("the write still waits")
	}
	if got := c.pinning(at); slices.Contains(got, lead.id) {
		t.Errorf("%v pin an index that the leader has left", got)
	}
}

func TestAHoldThatWasBrokenIsNotConfirmed(t *testing.T) {
	c, lead := liveShard(t, nil)
	at, release := c.holdAll(lead)
	began := lead.Boot()
	c.put(7, "a", "1")
	if took := lead.Boot() - began; took < MaxHold || took > 2*MaxHold {
		t.Errorf("a hold that nobody released has lasted %s", took)
	}
	if c.confirmHold(lead, at) == nil {
		t.Error("confirmed after a write")
	}
	release()
	at, release = c.holdAll(lead)
	release()
	c.outcome(c.transfer(lead, 7, 2))
	if c.confirmHold(lead, at) == nil {
		t.Error("confirmed by a former leader")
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
	at, release := c.holdAll(lead)
	got, err := c.pinning(at), c.confirmHold(lead, at)
	if release(); len(at) != 1 || len(got) != 3 || err != nil || !c.asleep(7) {
		t.Errorf("%v pinned on %v, confirmed: %v, asleep: %t", at, got, err, c.asleep(7))
	}
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp })
	c.put(7, "a", "1")
	at, _ = c.holdAll(lead)
	if got := c.pinning(at); !slices.Equal(got, []base.StoreID{1, 2}) {
		t.Errorf("pinned on %v, while 3 lacks an entry", got)
	}
}

func TestAShardRestsTwentyTimesAsLongAsItWasHeld(t *testing.T) {
	c, lead := liveShard(t, nil)
	rest := func() (d time.Duration) {
		if err := c.withoutTicks(func(ctx context.Context) (err error) {
			_, d, err = lead.store.Holdable(ctx, allUserKeys())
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
	second()
	first()
	if got, want := rest(), 20*(lead.Boot()-began)-restCredit; got != want {
		t.Errorf("rests for %s, want %s", got, want)
	}
	c.until("the rest is over", func() bool { return rest() == 0 })

	_, abandoned := c.holdAll(lead)
	c.ticks(6)
	if abandoned(); rest() > 4*time.Second {
		t.Errorf("after a hold that has reached its limit it rests for %s", rest())
	}
}
