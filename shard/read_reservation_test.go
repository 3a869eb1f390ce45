package shard

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// reserved drives a Reservation without letting time pass.
type reserved struct {
	c   *cluster
	res *Reservation
}

func (c *cluster) reserve(n *testNode) (reserved, []HeldShard) {
	c.t.Helper()
	r := reserved{c, n.store.Reserve()}
	var shards []HeldShard
	testutil.Must(c.t, c.withoutTicks(func(ctx context.Context) (err error) {
		shards, _, err = r.res.Add(ctx, allUserKeys())
		return err
	}))
	return r, shards
}

func (r reserved) pause() (shards []HeldShard) {
	r.c.t.Helper()
	testutil.Must(r.c.t, r.c.withoutTicks(func(ctx context.Context) (err error) {
		shards, err = r.res.Pause(ctx, allUserKeys())
		return err
	}))
	return shards
}

func (r reserved) resume() error  { return r.c.withoutTicks(r.res.Resume) }
func (r reserved) confirm() error { return r.c.withoutTicks(r.res.Confirm) }

func (r reserved) end() {
	_ = r.c.withoutTicks(func(ctx context.Context) error { r.res.End(ctx); return nil })
}

func (r reserved) pin(at ...Position) (pinned []base.ShardID) {
	r.c.t.Helper()
	testutil.Must(r.c.t, r.c.withoutTicks(func(ctx context.Context) error {
		v, shards, err := r.res.Pin(ctx, at)
		if err != nil {
			return err
		}
		pinned = shards
		return v.Close()
	}))
	return pinned
}

func TestAPauseReportsOnlyTheShardsThatWereWrittenSinceTheSurvey(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	idle, surveyed := c.reserve(lead)
	again := idle.pause()
	testutil.Must(t, idle.resume())
	testutil.Must(t, idle.confirm())
	idle.end()
	if len(surveyed) != 1 || surveyed[0].Index == 0 || len(again) != 0 || !c.asleep(7) {
		t.Fatalf("surveyed %v, paused %v, asleep: %t", surveyed, again, c.asleep(7))
	}

	busy, _ := c.reserve(lead)
	version := c.put(7, "a", "2").Arg
	if again := busy.pause(); len(again) != 1 || again[0].Index != surveyed[0].Index+1 || again[0].Timestamp != version {
		t.Errorf("after a write with version %d at index %d: %+v", version, surveyed[0].Index+1, again)
	}
	a := newResponses(t)
	c.write(lead, op(wire.OpPut, 7, "a", "3"), a, 0)
	c.settle()
	if a.missing() != 1 {
		t.Error("a write has passed the pause")
	}
	testutil.Must(t, busy.resume())
	if a.missing() != 0 {
		t.Error("the write still waits")
	}
	testutil.Must(t, busy.confirm())
}

func TestAPauseNeitherAwaitsNorCommitsTheEntriesInFlight(t *testing.T) {
	for _, outlasted := range []bool{false, true} {
		c, lead := liveShard(t, nil)
		version := c.put(7, "a", "2").Arg
		res, _ := c.reserve(lead)
		deliverAcks := c.holdMessages(lead)
		a := newResponses(t)
		c.write(lead, op(wire.OpPut, 7, "a", "3"), a, 0)
		c.settle()
		if held := res.pause(); len(held) != 1 || held[0].Timestamp != version {
			t.Fatalf("paused at %+v, want version %d", held, version)
		}
		overlapping, _ := c.reserve(lead)
		overlapping.pause()
		deliverAcks()
		c.settle()
		overlapping.end()
		if a.missing() != 1 {
			t.Fatal("the write was committed during the pause")
		}
		if outlasted {
			c.until("the write outlasts the pause", func() bool { return a.missing() == 0 })
		}
		err := res.resume()
		if (err != nil) != outlasted || a.missing() != 0 {
			t.Errorf("outlasted %t: the pause ends with %v, and %d writes wait", outlasted, err, a.missing())
		}
	}
}

func TestAReservationThatWasBrokenIsNotConfirmed(t *testing.T) {
	c, lead := liveShard(t, nil)
	outlasted, _ := c.reserve(lead)
	outlasted.pause()
	began := lead.Boot()
	c.put(7, "a", "2")
	if took := lead.Boot() - began; took < MaxPause || took > 2*MaxPause {
		t.Errorf("a pause that nobody has ended has lasted %s", took)
	}
	if outlasted.resume() == nil {
		t.Error("no error after a write during the pause")
	}
	outlasted.end()

	deposed, _ := c.reserve(lead)
	deposed.pause()
	testutil.Must(t, deposed.resume())
	lead.store.call(lead.store.replicas.lookup(7), func(r *replica) {
		st := r.worker.rn.BasicStatus()
		lead.store.workerOf(7).stepDown(r, &st)
	})
	c.settle()
	if deposed.confirm() == nil {
		t.Error("confirmed by a former leader")
	}
	c.put(7, "a", "3")
	testutil.Must(t, c.outcome(c.transfer(c.leader(7), 7, lead.id)).err)
	c.put(7, "a", "4")
	if err := deposed.confirm(); err == nil || !strings.Contains(err.Error(), "election") {
		t.Errorf("at a leader that has come back: %v", err)
	}
}

func TestChangesOfAReservedShardWaitForItsEnd(t *testing.T) {
	c, lead := liveShard(t, nil)
	first, _ := c.reserve(lead)
	split := make(chan splitResult, 1)
	go func() {
		d, _ := lead.store.Descriptor(7)
		left, rights, err := lead.store.Split(t.Context(), 7, d.Epoch, []SplitSide{side(8, "m")})
		split <- splitResult{left, rights, err}
	}()
	c.soon("the split waits", func() bool { return len(lead.store.workerOf(7).pauses.postponed) > 0 })
	c.ticks(3)
	late, shards := c.reserve(lead)
	if len(split) > 0 || len(shards) > 0 {
		t.Fatalf("%d splits have ended, and a second reservation has %v", len(split), shards)
	}
	late.end()
	first.end()
	testutil.Must(t, c.asked(split).err)

	second, _ := c.reserve(lead)
	transfer := c.transfer(lead, 7, 2)
	c.ticks(2 * lead.store.cfg.ElectionTick) // longer than the time limit of a transfer
	if c.leader(7) != lead {
		t.Fatal("a reserved shard has changed its leader")
	}
	second.end()
	testutil.Must(t, c.outcome(transfer).err)
}

func TestAStoreThatIsStoppingHandsOverItsReservedShards(t *testing.T) {
	c, lead := liveShard(t, nil)
	res, _ := c.reserve(lead)
	defer res.end()
	lead.store.PauseLeading(true)
	c.until("another store leads", func() bool {
		leader, _, _ := lead.store.Leader(7)
		return leader != 0 && leader != lead.store.cfg.Store
	})
}

func TestAFollowerIsCopiedAtThePauseIndexAfterWritesHaveGoneOn(t *testing.T) {
	c, lead := liveShard(t, func(cfg *Config) { cfg.CommitNotice = time.Hour })
	follower := c.nodes[2]
	version := c.put(7, "a", "2").Arg
	leading, shards := c.reserve(lead)
	following, _ := c.reserve(follower)
	leading.pause()
	following.pause()
	testutil.Must(t, leading.resume())
	c.put(7, "a", "3")
	c.put(7, "a", "4")
	if timestamp := follower.store.replicas.lookup(7).appliedState().Timestamp; timestamp > version {
		t.Fatalf("the follower has applied version %d, and the cut has %d", timestamp, version)
	}
	leading.pin()
	if got := following.pin(Position{Shard: 7, Index: shards[0].Index, Wait: true}); !slices.Equal(got, []base.ShardID{7}) {
		t.Errorf("pinned %v", got)
	}
	c.everywhere(7, "a", "4")
}
