package shard

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// alwaysBusy makes a worker busy in each tick that follows a commit.
func alwaysBusy(cfg *Config) { cfg.BusyBytes = 1 }

// steadyShard is shard 7, led by store 1, on stores that another shard keeps busy. tick writes to that shard and ticks.
func steadyShard(t *testing.T, changes ...func(*Config)) (c *cluster, lead *testNode, tick func()) {
	t.Helper()
	c = newCluster(t, 3, func(cfg *Config) {
		for _, change := range append(changes, alwaysBusy) {
			change(cfg)
		}
	})
	c.create(desc(7, "a", "m", 1, 2, 3))
	c.create(desc(8, "m", "", 1, 2, 3))
	lead = c.leased(7)
	c.untilAsleep(7)
	tick = func() {
		c.put(8, "x", "y")
		c.tick()
	}
	tick()
	tick()
	return c, lead, tick
}

func (c *cluster) wantNoneAwake(shard base.ShardID) {
	c.t.Helper()
	c.each(func(n *testNode) {
		if n.store.replicas.lookup(shard).worker.awake() {
			c.t.Fatalf("the replica of %s on %s is awake", shard, n.id)
		}
	})
}

// Rule V11.
func TestAGroupThatIsWrittenSendsOnlyAppendsAndAcknowledgements(t *testing.T) {
	c, lead, tick := steadyShard(t)
	sent := c.count(func(m *raftwire.RaftMessage) bool { return m.Shard == 7 })
	const writes = 10
	for i := range writes {
		c.put(7, "a", fmt.Sprint(i))
		for range maxSettleTicks - 1 {
			tick()
			c.wantNoneAwake(7)
		}
	}
	if *sent != 4*writes {
		t.Errorf("%d messages for %d writes, want four for each", *sent, writes)
	}
	c.mustReadNow(lead, 7, "a", "9")
	for range 2*maxSettleTicks + ackTicks {
		tick()
		c.wantNoneAwake(7)
	}
	if *sent != 4*writes+4 || !c.asleep(7) {
		t.Errorf("after the last write: %d messages, asleep %t; want one round of heartbeats, and sleep", *sent-4*writes, c.asleep(7))
	}
	c.each(func(n *testNode) {
		if v, _ := c.local(n, 7, "a"); v != "9" {
			t.Errorf("%s sleeps with %q", n.id, v)
		}
	})
}

// A cached entry keeps the whole frame that it came in, and a group that is written all the time never quiesces.
func TestASteadyGroupCachesOnlyTheEntriesInFlight(t *testing.T) {
	c, lead, tick := steadyShard(t)
	const size = 4 << 10
	for range 2 * maxSettleTicks {
		c.put(7, "a", strings.Repeat("x", size))
		c.each(func(n *testNode) {
			most := int64(1) // the follower does not know yet that it is committed
			if n == lead {
				most = 2 * ackTicks
			}
			if got := n.eng.EntryCacheBytes() / size; got > most {
				t.Fatalf("%s caches %d entries, want at most %d", n.id, got, most)
			}
		})
		tick()
		c.wantNoneAwake(7)
	}
}

// Rule V11.
func TestASteadyLeaderRepeatsALostAppendSoon(t *testing.T) {
	for name, lostTo := range map[string]func(base.StoreID) bool{
		"to one follower":  func(s base.StoreID) bool { return s == 3 },
		"to all followers": func(base.StoreID) bool { return true },
	} {
		t.Run(name, func(t *testing.T) {
			c, lead, tick := steadyShard(t)
			lead.filter(func(m *raftwire.RaftMessage) bool { return m.Shard != 7 || !lostTo(m.ToStore) })
			a := newResponses(t)
			req := c.write(lead, op(wire.OpPut, 7, "a", "1"), a, 0)
			c.settle()
			lead.filter(nil)
			for range ackTicks {
				tick()
			}
			if ans, ok := a.of(req); !ok || ans.Code != wire.OK {
				t.Errorf("answered %t, with %s", ok, ans.Code)
			}
			c.each(func(n *testNode) {
				if got, want := n.store.replicas.lookup(7).lastIndexInLog(), lead.store.replicas.lookup(7).lastIndexInLog(); got != want {
					t.Errorf("the log of %s ends at %d, want %d", n.id, got, want)
				}
			})
		})
	}
}

// Raft stops sending when too many appends are in flight. The follower then rejects nothing, and only a heartbeat ends that.
// Rule V11.
func TestALeaderThatIsNeverIdleFeedsAFollowerThatLostAllAppends(t *testing.T) {
	c, lead, tick := steadyShard(t)
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.Shard != 7 || m.ToStore != 3 })
	for i := range lead.store.cfg.MaxInflightMsgs + 1 {
		c.put(7, "a", fmt.Sprint(i))
	}
	lead.filter(nil)
	for range 2*ackTicks + lead.store.cfg.HeartbeatTick {
		c.put(7, "a", "later")
		tick()
	}
	if got, want := c.nodes[3].store.replicas.lookup(7).lastIndexInLog(), lead.store.replicas.lookup(7).lastIndexInLog(); got != want {
		t.Errorf("the log of the follower ends at %d, want %d", got, want)
	}
}

// Rule V11.
func TestAFollowerThatMayNotLeadTrailsWithoutWakingItsLeader(t *testing.T) {
	c, lead, tick := steadyShard(t, func(cfg *Config) { cfg.MayLead = func(s base.StoreID) bool { return s != 3 } })
	r := lead.store.replicas.lookup(7)
	lead.filter(func(m *raftwire.RaftMessage) bool {
		return m.Shard != 7 || m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp
	})
	for i := range lead.store.cfg.MaxInflightMsgs + 1 {
		c.put(7, "a", fmt.Sprint(i))
	}
	for range 2 * remindTicks {
		c.put(7, "a", "later")
		tick()
		c.wantNoneAwake(7)
	}
	if lead.store.workers[lead.store.pool.Worker(7)].progressOfAll(nil)[7] == nil {
		t.Error("the standings leave the shard out")
	}
	lead.filter(nil)
	for range remindTicks + 2*ackTicks {
		c.put(7, "a", "last")
		tick()
	}
	if got, want := c.nodes[3].store.replicas.lookup(7).lastIndexInLog(), r.lastIndexInLog(); got != want {
		t.Errorf("the log of the follower ends at %d, want %d", got, want)
	}
}

func TestATrailingFollowerGetsFewHeartbeatsAndMustRespond(t *testing.T) {
	c, lead, tick := steadyShard(t, func(cfg *Config) { cfg.MayLead = func(s base.StoreID) bool { return s != 3 } })
	pass := func(ticks int) {
		for range ticks {
			tick()
		}
	}
	heartbeats, stopped := 0, false
	lead.filter(func(m *raftwire.RaftMessage) bool {
		if m.Shard != 7 || m.ToStore != 3 {
			return true
		}
		if m.Msg.Type == raftpb.MsgHeartbeat {
			heartbeats++
		}
		return !stopped && m.Msg.Type != raftpb.MsgApp
	})
	c.put(7, "a", "1")
	pass(4 * remindTicks)
	if heartbeats < 3 || heartbeats > 6 {
		t.Errorf("%d heartbeats, want about one in %d ticks", heartbeats, remindTicks)
	}
	stopped = true
	pass(2*remindTicks + 2*lead.store.cfg.ElectionTick + ackTicks)
	if p := progressOf(lead.store.replicas.lookup(7), lead.store.clock.Boot()); p[2].Active {
		t.Errorf("a follower that does not respond is active: %v", p)
	}
	c.wantNoneAwake(7)
}

// queuedSnapshots never gives a snapshot its turn.
type queuedSnapshots struct{ waiting []SnapshotRequest }

func (q *queuedSnapshots) Send(req SnapshotRequest) {
	req.Queued(true)
	q.waiting = append(q.waiting, req)
}

func TestALeaderNeedsNoTicksWhileTheSnapshotOfATrailingFollowerWaits(t *testing.T) {
	c, lead, tick := steadyShard(t, roomy, func(cfg *Config) { cfg.MayLead = func(s base.StoreID) bool { return s != 3 } })
	r, queue := lead.store.replicas.lookup(7), &queuedSnapshots{}
	lead.store.cfg.Snapshots = queue
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.Shard != 7 || m.ToStore != 3 })
	_, has, _ := c.nodes[3].log(7)
	c.until("the log is truncated", func() bool {
		c.put(7, "a", strings.Repeat("x", 32<<10))
		first, _, _ := lead.log(7)
		return first > has+1
	})
	lead.filter(nil)
	c.until("the snapshot waits", func() bool { return len(queue.waiting) > 0 && !r.worker.awake() })
	for range 2 * remindTicks {
		tick()
		c.wantNoneAwake(7)
	}
	queue.waiting[0].Queued(false)
	c.until("the leader wakes for the snapshot", r.worker.awake)
}

func TestALostCommitNoticeThatAReadWaitsForIsRepeatedSoon(t *testing.T) {
	c, lead, tick := steadyShard(t)
	c.put(7, "a", "1")
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.Shard != 7 })
	lead.store.ReadIndex([]ReadRequest{{Shard: 7, IndexOnly: true, Waiter: unheard{}}})
	c.settle()
	lead.filter(nil)
	for range lead.store.cfg.HeartbeatTick {
		tick()
	}
	if got, want := c.nodes[2].store.replicas.lookup(7).commit.Load(), lead.store.replicas.lookup(7).commit.Load(); got != want {
		t.Errorf("the follower knows the commit index %d, want %d", got, want)
	}
}

// unheard is a Waiter that ignores its responses.
type unheard struct{}

func (unheard) Complete(uint64, wire.Response) {}

func TestAWriteThatWaitsAtASteadyLeaderEndsAtItsDeadline(t *testing.T) {
	c, lead, tick := steadyShard(t)
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.Shard != 7 || m.Msg.Type != raftpb.MsgApp })
	a := newResponses(t)
	req := c.write(lead, op(wire.OpPut, 7, "a", "1"), a, 150*time.Millisecond)
	c.settle()
	for range ackTicks {
		tick()
	}
	if ans, ok := a.of(req); !ok || ans.Code != wire.Ambiguous {
		t.Errorf("answered %t, with %s", ok, ans.Code)
	}
}

func TestASteadyGroupWritesOnWithoutAFollowerAndElectsWithoutItsLeader(t *testing.T) {
	c, lead, tick := steadyShard(t)
	three := c.nodes[3]
	c.crash(three, 100)
	c.until("its support is over", func() bool { return lead.live.Held(3).Until <= lead.Boot() })
	for i := range 10 {
		c.put(7, "a", fmt.Sprint(i))
		tick()
		c.wantNoneAwake(7)
	}
	c.start(three)
	c.everywhere(7, "a", "9")
	tick()
	c.put(7, "a", "only the leader knows that this is committed")
	c.crash(lead, 100)
	c.everywhere(7, "a", "only the leader knows that this is committed")
}

func TestAnInventoryEndsALeadershipThatIsSteadyOnAFaultedFollower(t *testing.T) {
	t.Run("that may lead", func(t *testing.T) { inventoryEndsLeadership(t) })
	t.Run("that may trail", func(t *testing.T) {
		inventoryEndsLeadership(t, func(cfg *Config) { cfg.MayLead = func(s base.StoreID) bool { return s != 2 } })
	})
}

func inventoryEndsLeadership(t *testing.T, changes ...func(*Config)) {
	c, lead, _ := steadyShard(t, changes...)
	c.untilAsleep(7)
	two := c.nodes[2]
	two.store.faults.fault(two.store.replicas.lookup(7), "a test", nil)
	c.crash(c.nodes[3], 100)
	c.until("the support of store 3 is over", func() bool { return lead.live.Held(3).Until <= lead.Boot() })
	if c.leader(7) != lead {
		t.Fatal("the leader has noticed by itself")
	}
	var done atomic.Bool
	go func() {
		lead.store.Inventory(t.Context(), 6, 1)
		done.Store(true)
	}()
	c.beside("the inventory", done.Load)
	c.until("the leader steps down", func() bool { return c.leader(7) == nil })
}

// work sums what all stores have done so far.
func (c *cluster) work() map[string]float64 {
	sums := map[string]float64{}
	c.each(func(n *testNode) {
		m := n.store.metrics
		for name, metric := range map[string]prometheus.Metric{"visits": m.passGroups, "Readies": m.readies, "truncations": m.truncations} {
			sums[name] += testutil.Value(c.t, metric)
		}
		sums["keys"] += testutil.Sum(c.t, n.counts, "shardd_engine_memtable_keys_total")
	})
	return sums
}

// A cluster that makes 10,000 updates a second writes to each of 1,024 shards about once per tick, and to each of 8,192 shards
// about once in eight ticks. This test has fewer shards with the same rates and the same share of spare log. Each write is an
// entry of its own, which takes four Readies: one at each follower, and two at the leader. It takes four to six visits, depending on
// whether the leader's sync ends before the acknowledgements arrive.
func TestAShardCostsOnlyWhatItsWritesCost(t *testing.T) {
	const shards = 32
	for _, tc := range []struct {
		standsFor, writesPerTick, ticks int
		most                            map[string]float64 // per write, summed over three stores
	}{
		{1024, shards, 100, map[string]float64{"visits": 6.1, "Readies": 4.1, "heartbeat messages": 0.01, "truncations": 0.12, "keys": 3.3}},
		{8192, shards / 8, 400, map[string]float64{"visits": 6.7, "Readies": 4.6, "heartbeat messages": 0.5, "truncations": 0.65, "keys": 4}},
	} {
		t.Run(fmt.Sprint(tc.standsFor, " shards"), func(t *testing.T) {
			c := newCluster(t, 3, func(cfg *Config) {
				alwaysBusy(cfg)
				cfg.Compaction.SpareBytes = Compaction{}.withDefaults().SpareBytes * shards / uint64(tc.standsFor)
			})
			for i := range shards {
				c.create(desc(shardID(10+i), fmt.Sprintf("%02d", i), fmt.Sprintf("%02d", i+1), 1, 2, 3))
			}
			random, value := rand.New(rand.NewPCG(1, 2)), strings.Repeat("v", 1024)
			run := func() {
				for range tc.ticks {
					for range tc.writesPerTick {
						i := random.IntN(shards)
						c.put(shardID(10+i), fmt.Sprintf("%02d/%d", i, random.Uint32()), value)
					}
					c.tick()
				}
			}
			run() // until the logs have their usual size
			heartbeats := c.count(func(m *raftwire.RaftMessage) bool { return isHeartbeat(m) || m.Msg.Type == raftpb.MsgHeartbeatResp })
			before := c.work()
			run()
			after := c.work()
			after["heartbeat messages"] = float64(*heartbeats)
			for name, most := range tc.most {
				got := (after[name] - before[name]) / float64(tc.ticks*tc.writesPerTick)
				if t.Logf("%.3f %s per write", got, name); got > most {
					t.Errorf("too many %s: want at most %g", name, most)
				}
			}
		})
	}
}

// Hazard: each report comes just after Raft's check for a quorum, and so finds healthy followers silent.
func TestAFollowerStaysActiveAcrossTheCheckForAQuorum(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	r := lead.store.replicas.lookup(7)
	lost, cleared := false, false
	lead.filter(func(*raftwire.RaftMessage) bool { return !lost })
	for i := range 4 * lead.store.cfg.ElectionTick {
		lost = i%3 == 0 // as if the responses of that tick were still in flight
		c.tick()
		cleared = cleared || !r.mostVotersResponded()
		for _, p := range progressOf(r, lead.store.clock.Boot()) {
			if !p.Active {
				t.Fatalf("after %d ticks: %+v", i+1, p)
			}
		}
	}
	if !cleared {
		t.Error("the test has never looked while Raft's marks were cleared")
	}
}
