package shard

import (
	"math"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
)

// floorOf returns the version above which a shard's next entry starts.
func (n *testNode) floorOf(shard base.ShardID) uint64 {
	var e isolation.Entry
	defer e.End()
	floor, _, _ := n.store.replicas.lookup(shard).isolation.Propose(&e, 0)
	return floor
}

func (n *testNode) belowCeiling(shard base.ShardID, version uint64) bool {
	return n.store.replicas.lookup(shard).belowCeiling(version)
}

// untilBelowCeiling waits until a leader may serve a version.
func (c *cluster) untilBelowCeiling(n *testNode, shard base.ShardID, version uint64) {
	c.t.Helper()
	c.until("a ceiling above the version", func() bool { return n.belowCeiling(shard, version) })
}

func TestANewLeadersFloorCoversWhatWasBelowTheCeiling(t *testing.T) {
	// Each case returns the shard whose next leader must know. The store unaware has recorded no ceiling.
	for name, change := range map[string]func(c *cluster, leader, unaware *testNode) base.ShardID{
		"crash": func(c *cluster, leader, _ *testNode) base.ShardID {
			c.crash(leader, 0)
			return 7
		},
		"transfer": func(c *cluster, leader, unaware *testNode) base.ShardID {
			if res := c.outcome(c.transfer(leader, 7, unaware.id)); res.err != nil {
				c.t.Fatal(res.err)
			}
			return 7
		},
		"restart with clocks set back": func(c *cluster, _, _ *testNode) base.ShardID {
			c.each(func(n *testNode) { c.crash(n, 0) })
			for _, id := range c.ids() {
				c.nodes[id].wallSkew = -time.Hour
				c.start(c.nodes[id])
			}
			return 7
		},
		"split": func(c *cluster, _, _ *testNode) base.ShardID {
			c.mustSplit(7, side(8, "t"))
			return 8
		},
	} {
		t.Run(name, func(t *testing.T) {
			c, leader := liveShard(t, nil)
			unaware := c.nodes[leader.id%3+1]
			unaware.recordNoCeiling()
			version := wire.TimestampAt(leader.Wall().Add(time.Minute))
			c.untilBelowCeiling(leader, 7, version)
			if got := unaware.store.recordedCeiling(); got != 0 {
				t.Fatalf("the unaware store has recorded %d", got)
			}
			shard := change(c, leader, unaware)
			if floor := c.leased(shard).floorOf(shard); floor < version {
				t.Fatalf("the floor is %d, but %d was read", floor, version)
			}
		})
	}
}

func TestANewLeaderKeepsWhatItsVotersHaveToldATransaction(t *testing.T) {
	c, leader := liveShard(t, nil)
	version := wire.TimestampAt(leader.Wall().Add(time.Minute))
	c.each(func(n *testNode) { n.store.locks.shared.RaiseFloor(version) })
	next := c.nodes[leader.id%3+1]
	c.crash(next, 0)
	c.start(next)
	if res := c.outcome(c.transfer(leader, 7, next.id)); res.err != nil {
		t.Fatal(res.err)
	}
	if floor := c.leased(7).floorOf(7); floor < version {
		t.Errorf("the floor is %d, but the other nodes had %d", floor, version)
	}
}

func TestANewLeaderDoesNotVouchForTheOrderOfEarlierWrites(t *testing.T) {
	c, leader := liveShard(t, nil)
	before := leader.store.locks.shared.Logged()
	c.put(7, "a", "1")
	if !leader.store.replicas.lookup(7).isolation.Ordered(before) {
		t.Fatal("a plain write is out of order")
	}
	if res := c.outcome(c.transfer(leader, 7, leader.id%3+1)); res.err != nil {
		t.Fatal(res.err)
	}
	if c.leased(7).store.replicas.lookup(7).isolation.Ordered(before) {
		t.Error("the new leader reports an order that only the old one knew")
	}
}

func TestAnOnlyVoterStartsAtItsOwnCeiling(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "", 1))
	n := c.leased(7)
	version := wire.TimestampAt(n.Wall().Add(time.Minute))
	c.untilBelowCeiling(n, 7, version)
	c.crash(n, 0)
	c.start(n)
	if floor := c.leased(7).floorOf(7); floor < version {
		t.Fatalf("the floor is %d, but %d was read", floor, version)
	}
}

func TestTheCeilingNeedsAQuorumThatHasRecordedIt(t *testing.T) {
	for _, leaderRecords := range []bool{true, false} {
		c, leader := liveShard(t, nil)
		version, only := wire.TimestampAt(leader.Wall()), leader
		if !leaderRecords {
			only = c.nodes[leader.id%3+1]
		}
		c.each(func(n *testNode) {
			if n != only {
				n.recordNoCeiling()
			}
		})
		for range 20 {
			if leader.belowCeiling(7, version) {
				t.Fatalf("one ceiling of three is enough (the leader's: %t)", leaderRecords)
			}
			leader.store.ceiling.poll()
			c.tick()
		}
		recorded := 0
		c.each(func(n *testNode) {
			if n.store.recordedCeiling() >= version {
				recorded++
			}
		})
		if recorded != 1 {
			t.Fatalf("%d stores have recorded the ceiling, want 1", recorded)
		}
	}
}

func TestNothingIsBelowTheCeilingWithoutALease(t *testing.T) {
	c, leader := liveShard(t, nil)
	version := wire.TimestampAt(leader.Wall())
	c.untilBelowCeiling(leader, 7, version)
	if allocs := testing.AllocsPerRun(10, func() { leader.belowCeiling(7, version) }); allocs != 0 {
		t.Errorf("%v allocations", allocs)
	}
	if c.nodes[leader.id%3+1].belowCeiling(7, version) {
		t.Error("a follower may serve the version")
	}
	leader.skew.Store(int64(testPromise))
	if leader.belowCeiling(7, version) {
		t.Error("a leader whose support has ended may serve the version")
	}
	leader.skew.Store(0)
	leader.onBoot = leader.store.replicas.lookup(7).giveUpLease
	if leader.belowCeiling(7, version) {
		t.Error("a leader that gives its lease up during the check may serve the version")
	}
	leader.onBoot = nil
}

func TestTheCeilingRisesOnceASecondAndOnlyOnDemand(t *testing.T) {
	c, leader := liveShard(t, nil)
	follower := c.nodes[leader.id%3+1]
	// rises counts the ceilings that the follower records during some ticks.
	rises := func(ticks int, each func()) (count int) {
		for range ticks {
			before := follower.store.recordedCeiling()
			each()
			c.tick()
			if follower.store.recordedCeiling() != before {
				count++
			}
		}
		return count
	}
	if got := rises(30, func() {}); got != 0 || leader.store.recordedCeiling() != 0 {
		t.Fatalf("%d syncs without demand", got)
	}
	c.untilBelowCeiling(leader, 7, wire.TimestampAt(leader.Wall()))
	steady := func() {
		if !leader.belowCeiling(7, wire.TimestampAt(leader.Wall())) {
			t.Fatal("a steady reader finds the ceiling too low")
		}
	}
	if got := rises(100, steady); got < 9 || got > 11 {
		t.Errorf("%d syncs in ten seconds", got)
	}
	c.ticks(550)
	steady()
	c.ticks(610)
	if got := rises(30, func() {}); got != 0 || leader.store.ceiling.inDemand() {
		t.Errorf("%d syncs a minute after the last read", got)
	}
}

func TestElectionsDoNotDriveTheCeilingAwayFromTheClock(t *testing.T) {
	c, leader := liveShard(t, nil)
	for range 50 {
		c.untilBelowCeiling(leader, 7, max(leader.floorOf(7)+1, wire.TimestampAt(leader.Wall())))
		if res := c.outcome(c.transfer(leader, 7, leader.id%3+1)); res.err != nil {
			t.Fatal(res.err)
		}
		leader = c.leased(7)
		if ceiling, limit := leader.store.recordedCeiling(), wire.TimestampAt(leader.Wall().Add(ceilingLead+2*time.Second)); ceiling > limit {
			t.Fatalf("the ceiling is %d ms too far ahead", (ceiling-limit)>>16)
		}
	}
}

// recordNoCeiling makes a store behave as if the sync of its next ceiling never ended.
func (n *testNode) recordNoCeiling() { n.store.ceiling.written = math.MaxUint64 }
