package shard

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/admission"
	"github.com/shardd/shardd/shard/internal/sweep"
)

// writeLow is cluster.write with low priority.
func (c *cluster) writeLow(n *testNode, o wire.Op, a *responses, deadline time.Duration) uint64 {
	c.next++
	a.expect(c.next)
	n.store.Write([]WriteRequest{{
		Shard: o.Shard, Version: o.Version, Req: c.next, Raw: o.Append(nil), Deadline: c.clock.Boot() + deadline, Waiter: a, Low: true,
	}})
	return c.next
}

// slowCommit commits the writes that send submits, and lets a time pass between their proposal and their commit.
func (c *cluster) slowCommit(n *testNode, took time.Duration, send func()) {
	release := c.holdSyncs(n)
	send()
	c.drain()
	c.clock.now.Add(int64(took))
	release()
	c.settle()
}

// twoLeaders returns a cluster in which the first node leads shard 7, and the second node leads shard 8 and follows shard 7.
func twoLeaders(t *testing.T, tune func(*Config)) (c *cluster, of7, of8 *testNode) {
	c = newCluster(t, 3, tune)
	c.create(desc(7, "a", "b", 1, 2, 3))
	c.create(desc(8, "b", "c", 2, 3, 1))
	c.put(7, "a", "")
	c.put(8, "b", "")
	if c.leader(7) == c.leader(8) {
		t.Fatal("the shards have the same leader")
	}
	c.ticks(10)
	return c, c.leader(7), c.leader(8)
}

func TestLowPriorityWritesYieldOnlyWhileTheForegroundWritesOfAReplicaAreDelayed(t *testing.T) {
	slow := func(shard base.ShardID, key string) func(*cluster, *testNode) {
		return func(c *cluster, _ *testNode) { c.delayWrites(shard, key) }
	}
	for name, tc := range map[string]struct {
		beside func(c *cluster, of7 *testNode)
		yields bool
	}{
		"nothing":                 {beside: func(*cluster, *testNode) {}},
		"large, quick puts":       {beside: func(c *cluster, _ *testNode) { c.put(8, "b", strings.Repeat(tenth, 9)) }},
		"puts at the same leader": {beside: slow(8, "b"), yields: true},
		"puts at another leader":  {beside: slow(7, "a"), yields: true},
		"low-priority puts at another leader": {beside: func(c *cluster, of7 *testNode) {
			c.writeLow(of7, op(wire.OpPut, 7, "a", ""), newResponses(c.t), time.Second)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			c, of7, of8 := twoLeaders(t, func(cfg *Config) { cfg.CommitNotice = -1 })
			c.slowCommit(of8, 50*time.Millisecond, func() { c.writeLow(of8, op(wire.OpPut, 8, "b", tenth), newResponses(t), time.Second) })
			c.writeLow(of7, op(wire.OpPut, 7, "a", ""), newResponses(t), time.Second)
			tc.beside(c, of7)
			c.settle()
			low := newResponses(t)
			var last uint64
			for i := range 5 {
				last = c.writeLow(of8, op(wire.OpPut, 8, "b1", fmt.Sprint(tenth, i)), low, time.Minute)
			}
			c.settle()
			if st := of8.store.Admission(); (low.missing() > 0) != tc.yields || (st.LowRate > 0) != tc.yields {
				t.Fatalf("%d writes wait: %+v", low.missing(), st)
			}
			c.until("all have had their turn", func() bool {
				c.put(8, "b", "")
				return low.missing() == 0
			})
			if resp, _ := low.of(last); resp.Code != wire.OK {
				t.Fatalf("%s %q", resp.Code, resp.Payload)
			}
			c.mustGet(8, "b1", fmt.Sprint(tenth, 4))
			c.tick()
			if next, _ := of8.store.admissions.poll(false); next != never {
				t.Errorf("nothing waits, but the store wants a timer in %s", next)
			}
		})
	}
}

func TestBesideALightLoadEachCommitReleasesMoreLowPriorityWrites(t *testing.T) {
	c, n, _ := twoLeaders(t, nil)
	g, low := &n.store.admissions, newResponses(t)
	c.slowCommit(n, 50*time.Millisecond, func() { c.writeLow(n, op(wire.OpPut, 7, "a", tenth), low, time.Minute) })
	c.put(7, "a", "")
	release := c.holdSyncs(n)
	for range 8 {
		c.writeLow(n, op(wire.OpPut, 7, "a", tenth), low, time.Minute)
	}
	c.drain()
	if waiting := n.store.Admission().LowBytes / int64(len(tenth)); waiting != 5 {
		t.Fatalf("%d writes wait, want the 5 beyond the window", waiting)
	}
	select {
	case <-g.wake:
	default:
	}
	release()
	c.settle()
	if low.missing() > 0 || len(g.wake) == 0 {
		t.Errorf("after the commits, %d writes wait, and the loop has %d wake-ups", low.missing(), len(g.wake))
	}
}

func TestASmallPutNeitherWaitsBehindLowPriorityWritesNorPaysTheirDebt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		n := c.leader(lockedShard)
		fallBehind(n)
		low := func(key string, deadline time.Duration) uint64 {
			return c.writeLow(n, op(wire.OpPut, lockedShard, key, strings.Repeat("x", admission.MinRate)), c.responses, deadline)
		}
		first, hasty, overtaken, patient := low("b", time.Hour), low("c", time.Second), low("d", time.Hour), low("e", 6*time.Second)
		small := c.send(op(wire.OpPut, lockedShard, "f", ""))
		c.waits(overtaken, patient)
		if resp, ok := c.responses.of(small); !ok || resp.Code != wire.OK {
			t.Fatalf("the small put: answered %v, %s", ok, resp.Code)
		}
		c.want(first, wire.OK)
		c.want(overtaken, wire.OK)
		for key, req := range map[string]uint64{"c": hasty, "e": patient} {
			if resp := c.want(req, wire.Busy); resp.Flags&wire.FlagOverloaded == 0 {
				t.Errorf("the rejection of %s has the flags %#x", key, resp.Flags)
			}
			if _, found := c.get(lockedShard, key); found {
				t.Errorf("%s was rejected, and yet written", key)
			}
		}

		left, turn := low("g", time.Hour), make(chan wire.Response, 1)
		batch := op(wire.OpTransact, lockedShard, "h", "")
		n.store.AwaitLowTurn(&batch, c.clock.Boot()+time.Hour, func(resp wire.Response) { turn <- resp })
		c.waits(left)
		c.stop(n)
		c.want(left, wire.Unavailable)
		if resp := <-turn; resp.Code != wire.Unavailable {
			t.Errorf("a batch over shards that waited when the store stopped: %s", resp.Code)
		}
	})
}

func TestBackgroundWorkPausesOnAllReplicasWhileForegroundWritesAreSlow(t *testing.T) {
	c, leader, follower := twoLeaders(t, func(cfg *Config) { cfg.CommitNotice = -1 })
	want := func(when string, pause time.Duration) {
		t.Helper()
		for _, n := range []*testNode{leader, follower} {
			if got := n.store.admissions.pauseAfter(governor.Backup, time.Millisecond); got != pause {
				t.Errorf("%s, work on %s pauses for %s, want %s", when, n.id, got, pause)
			}
		}
	}
	c.put(7, "a", "")
	want("beside fast puts", 0)
	c.delayWrites(7, "a")
	want("beside slow puts", 15*time.Millisecond)
	c.clock.now.Add(int64(linger))
	want("after the puts", 0)
}

// delayWrites makes every other put to a shard slow, until background work is at its floor on all replicas.
func (c *cluster) delayWrites(shard base.ShardID, key string) {
	n := c.leader(shard)
	for range 10 {
		c.slowCommit(n, 40*time.Millisecond, func() { c.write(n, op(wire.OpPut, shard, key, ""), newResponses(c.t), 0) })
		c.put(shard, key, "")
	}
}

func TestSweepsYieldToSlowWritesUntilTheirRowsAreOverdue(t *testing.T) {
	const rows = 6
	for late, entries := range map[time.Duration]uint64{0: rows / 2, sweep.YieldUntilLate: 1} {
		c, n, _ := twoLeaders(t, nil)
		for i := range rows {
			c.putFor(7, fmt.Sprint(strings.Repeat("a", sweep.YieldingBytes/2), i), 1, time.Millisecond)
		}
		c.clock.now.Add(int64(late))
		c.delayWrites(7, "a")
		r, ended := n.store.replicas.lookup(7), make(chan error, 1)
		before := r.applied.Load()
		go func() {
			_, err := n.store.sweeper.pass(t.Context(), 0, n.store.sweeper.now(), false)
			ended <- err
		}()
		c.beside("the pass has ended", func() bool { return len(ended) > 0 })
		if err, got := <-ended, r.applied.Load()-before; err != nil || got != entries || n.eng.ExpiredRows() != rows {
			t.Errorf("%s late: %d entries removed %d rows, want %d entries: %v", late, got, n.eng.ExpiredRows(), entries, err)
		}
	}
}

func TestWritesThatWouldWaitTooLongAreRejectedBeforeTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		n := c.leader(lockedShard)
		c.create(desc(lockedShard+1, "z", "", n.id))
		c.put(lockedShard+1, "z", "")
		c.put(lockedShard, "b", "")

		release := c.holdSyncs(n)
		burst := []uint64{c.send(op(wire.OpPut, lockedShard, "b", tenth+tenth)), c.send(op(wire.OpPut, lockedShard, "b", tenth))}
		c.drain()
		c.clock.now.Add(int64(admission.TargetDelay))
		excess := c.send(op(wire.OpPut, lockedShard, "c", ""))
		spared := append(burst, c.send(preparePuts(1, 0, "d")), c.write(n, op(wire.OpPut, lockedShard+1, "z", ""), c.responses, 0))
		resp, _ := c.responses.of(excess)
		if resp.Code != wire.Busy || resp.Flags&wire.FlagOverloaded == 0 || !n.store.Admission().Shedding {
			t.Errorf("a write behind a long backlog: %s %q", resp.Code, resp.Payload)
		}
		release()
		for _, req := range spared {
			c.want(req, wire.OK)
		}
		if _, found := c.get(lockedShard, "c"); found {
			t.Error("the rejected write has happened")
		}
		c.want(c.send(op(wire.OpPut, lockedShard, "c", "")), wire.OK)
	})
}

func TestAWriteWithLessTimeThanACommitTakesIsNotProposed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		n := c.leader(lockedShard)
		for range 20 {
			c.slowCommit(n, 50*time.Millisecond, func() { c.send(op(wire.OpPut, lockedShard, "b", "")) })
		}
		put := func(key string, deadline time.Duration) uint64 {
			return c.write(n, op(wire.OpPut, lockedShard, key, ""), c.responses, deadline)
		}
		if resp := c.want(put("c", 40*time.Millisecond), wire.Busy); !strings.Contains(string(resp.Payload), "take at least 50ms") {
			t.Errorf("%q", resp.Payload)
		}
		c.want(put("d", 60*time.Millisecond), wire.OK)
		if _, found := c.get(lockedShard, "c"); found {
			t.Error("the rejected write has happened")
		}
	})
}
