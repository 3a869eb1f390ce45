package shard

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/shard/internal/sched"
	"github.com/shardd/shardd/shard/liveness"
)

// Raft sends a follower that it has lost nothing before that has answered a heartbeat. A store that is back must not wait for
// the next one: until it has what it lacks the loss of another store stops the group.
func TestALeaderThatIsAwakeSendsHeartbeatsForAStoreThatIsBackAtOnce(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	c.crash(two, 100)
	n := 0
	write := func() {
		n++
		c.put(7, "a", fmt.Sprint(n))
	}
	c.until("its support is over", func() bool {
		write() // so that the group stays awake
		s := lead.live.Held(2)
		return s == nil || s.Until <= lead.Boot()
	})
	lead.store.Unreachable(7, 1, 2)
	write()
	r := lead.store.replicas.lookup(7)
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if id == 2 && (pr.State != tracker.StateProbe || !pr.IsPaused()) {
			t.Fatalf("the follower is in %s, paused %t", pr.State, pr.IsPaused())
		}
	})
	c.start(two)
	for range 9 { // less than a tick of raft's
		c.clock.now.Add(int64(10 * time.Millisecond))
		c.heartbeat()
		c.settle()
	}
	if s := lead.live.Held(2); s == nil || s.Until <= lead.Boot() {
		t.Fatal("the store does not support the leader's")
	}
	if got, want := two.store.replicas.lookup(7).applied.Load(), r.applied.Load(); got != want {
		t.Errorf("it has applied %d of %d", got, want)
	}
}

// asleep reports whether every running replica of a shard sleeps.
func (c *cluster) asleep(shard base.ShardID) bool {
	all := true
	c.each(func(n *testNode) {
		if r := n.store.replicas.lookup(shard); r != nil {
			all = all && r.quiesced.Load()
		}
	})
	return all
}

// untilAsleep waits for that.
func (c *cluster) untilAsleep(shard base.ShardID) {
	c.t.Helper()
	c.until(shard.String()+" is asleep", func() bool { return c.asleep(shard) })
}

// count counts what all stores send.
func (c *cluster) count(f func(m *raftwire.RaftMessage) bool) *int {
	n := new(int)
	c.eachStore(func(node *testNode) {
		node.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
			for i := range msgs {
				if f(&msgs[i]) {
					*n++
				}
			}
		})
	})
	return n
}

func anyMessage(*raftwire.RaftMessage) bool { return true }

// A cached entry keeps the whole frame that it came in, with entries of other shards.
func TestAGroupThatSleepsKeepsNoEntriesInMemory(t *testing.T) {
	c, lead := liveShard(t, nil)
	cached := func() (bytes int64) {
		c.each(func(n *testNode) { bytes += n.eng.EntryCacheBytes() })
		return bytes
	}
	for i := range 10 {
		c.put(7, fmt.Sprint("k", i), "v")
	}
	if cached() == 0 {
		t.Fatal("nothing is cached while it is awake")
	}
	c.untilAsleep(7)
	if n := cached(); n != 0 {
		t.Fatalf("%d bytes are cached", n)
	}
	c.put(7, "z", "1")
	if cached() == 0 {
		t.Fatal("nothing is cached once it is awake again")
	}
	c.mustReadNow(lead, 7, "z", "1")
	c.everywhere(7, "z", "1")
}

// Otherwise its worker would read them from the disk to apply them, while all its other groups wait.
func TestAFollowerThatSleepsBeforeItsCommitNoticeKeepsItsEntriesCached(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	c.put(7, "k", "v")
	lead.filter(func(*raftwire.RaftMessage) bool { return false })
	n := c.nodes[2]
	r := n.store.replicas.lookup(7)
	c.until("the follower sleeps", r.quiesced.Load)
	if r.applied.Load() == r.lastIndexInLog() {
		t.Fatal("it knows of the commit")
	}
	if n.eng.EntryCacheBytes() == 0 {
		t.Error("it has dropped an entry that it has yet to apply")
	}
}

// Rule V9.
func TestAnIdleGroupQuiescesAndAWriteWakesIt(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	sent := c.count(anyMessage)
	passes := lead.store.workers[0].passes
	c.ticks(200)
	if *sent > 0 || !c.asleep(7) {
		t.Fatalf("%d messages, asleep %t", *sent, c.asleep(7))
	}
	if n := len(lead.store.workers[0].awake); n > 0 {
		t.Fatalf("%d replicas are ticked in %d passes", n, lead.store.workers[0].passes-passes)
	}
	c.mustReadNow(lead, 7, "a", "1")
	c.put(7, "a", "2")
	c.mustReadNow(lead, 7, "a", "2")
	c.untilAsleep(7)
	c.everywhere(7, "a", "2")
	if got := lead.store.quiescedReplicas.Load(); got != 1 {
		t.Fatalf("%d replicas sleep, by the count", got)
	}
	for _, id := range c.ids() {
		if o := c.nodes[id].store.Orphans(); len(o) > 0 {
			t.Fatalf("a replica that sleeps believes itself forgotten: %v", o)
		}
	}
}

// Rule V9.
func TestAFollowerThatIsDownKeepsNobodyAwake(t *testing.T) {
	c, _ := liveShard(t, nil)
	three := c.nodes[3]
	c.crash(three, 100)
	c.until("the others sleep without it", func() bool { return c.asleep(7) })
	c.put(7, "a", "2")
	c.untilAsleep(7)
	c.start(three)
	c.until("it is fed", func() bool {
		v, ok := c.local(three, 7, "a")
		return ok && v == "2"
	})
	c.untilAsleep(7)
	if c.leader(7).id != 1 {
		t.Fatal("another leader")
	}
}

// A store that did not lapse, but was not heard of for a while, comes back under the same epoch.
// Rule V9.
func TestAFollowerThatWasCutOffIsFedWhenItsSupportReturns(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	c.net.Isolate(3)
	c.until("its support runs out", func() bool {
		s := lead.live.Held(3)
		return s.Until <= lead.Boot()
	})
	c.put(7, "a", "2")
	c.ticks(3)
	c.net.HealAll()
	c.everywhere(7, "a", "2")
	c.untilAsleep(7)
}

// Rule V9.
func TestAFollowerThatLivesAndLagsKeepsItsLeaderAwake(t *testing.T) {
	c, lead := liveShard(t, nil)
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp })
	c.put(7, "a", "2")
	for range 60 {
		c.tick()
		if lead.store.replicas.lookup(7).quiesced.Load() {
			t.Fatal("the leader sleeps while a follower lacks an entry")
		}
	}
	lead.filter(nil)
	c.everywhere(7, "a", "2")
	c.untilAsleep(7)
}

// V11: what was lost is sent again, though nobody asks for it.
func TestALostAppendIsSentAgainBeforeTheGroupQuiesces(t *testing.T) {
	c, lead := liveShard(t, nil)
	lost := 0
	lead.filter(func(m *raftwire.RaftMessage) bool {
		if m.Msg.Type == raftpb.MsgApp && lost < 3 {
			lost++
			return false
		}
		return true
	})
	c.put(7, "a", "2")
	if lost != 3 {
		t.Fatalf("%d appends were lost", lost)
	}
	c.everywhere(7, "a", "2")
	c.untilAsleep(7)
}

// Every replica knows the last commit index when its group falls asleep: nothing would tell it later.
// Rule V9.
func TestAllKnowWhatIsCommittedWhenTheyQuiesce(t *testing.T) {
	c, lead := liveShard(t, nil)
	for i := range 20 {
		c.put(7, "a", fmt.Sprint(i))
		c.untilAsleep(7)
		c.each(func(n *testNode) {
			if v, ok := c.local(n, 7, "a"); !ok || v != fmt.Sprint(i) {
				t.Fatalf("%s sleeps with %q, led by %s", n.id, v, lead.id)
			}
		})
	}
}

// Rule V12.
func TestAnIgnoredVoteWakesTheLeader(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	heartbeats := c.count(func(m *raftwire.RaftMessage) bool { return m.Msg.Type == raftpb.MsgHeartbeat })
	term := c.termOf(lead, 7)
	for _, to := range []base.StoreID{1, 3} {
		c.nodes[to].store.Step([]raftwire.RaftMessage{msgBetween(7, 2, to, raftpb.Message{
			Type: raftpb.MsgPreVote, Term: term + 1, Index: 1000, LogTerm: term,
		})})
	}
	c.ticks(5)
	if *heartbeats == 0 {
		t.Fatal("the leader sleeps on, though somebody looks for one")
	}
	c.untilAsleep(7)
	if got := c.termOf(lead, 7); got != term {
		t.Fatalf("term %d, was %d", got, term)
	}
}

// Rule V12.
func TestAStartedStoreLearnsItsLeadersWithoutAnElection(t *testing.T) {
	c := newCluster(t, 3, nil)
	const shards = 20
	for i := range shards {
		c.create(desc(shardID(10+i), fmt.Sprintf("%02d", i), fmt.Sprintf("%02d", i+1), 1, 2, 3))
	}
	terms := map[base.ShardID]uint64{}
	for i := range shards {
		c.leased(shardID(10 + i))
		c.untilAsleep(shardID(10 + i))
		terms[shardID(10+i)] = c.termOf(c.nodes[1], shardID(10+i))
	}
	three := c.nodes[3]
	c.crash(three, 100)
	c.ticks(20)
	c.start(three)
	c.until("its replicas know their leaders", func() bool {
		for i := range shards {
			if s, _, ok := three.store.Leader(shardID(10 + i)); !ok || s == 0 {
				return false
			}
		}
		return true
	})
	for i := range shards {
		c.untilAsleep(shardID(10 + i))
		if got := c.termOf(c.nodes[1], shardID(10+i)); got != terms[shardID(10+i)] {
			t.Fatalf("shard %d is in term %d, was in %d", 10+i, got, terms[shardID(10+i)])
		}
	}
}

func TestAnOnlyVoterLeadsAfterAStartWithoutAnElectionTimeout(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	one := c.nodes[1]
	c.crash(one, 100)
	c.start(one)
	c.ticks(one.store.cfg.ElectionTick / 2)
	if leader, _, _ := one.store.Leader(7); leader != 1 {
		t.Fatal("it still waits for a leader")
	}
}

// A replica of which nobody knows that it missed its removal must not sleep in the belief that all is well (I5).
func TestAReplicaThatMissedItsRemovalDoesNotSleepForEver(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3, 4))
	c.put(7, "a", "1")
	lead := c.leased(7)
	gone := lead.id%4 + 1
	c.untilAsleep(7)
	c.mustChange(7, ReplicaChange{Op: Demote, Store: gone})
	c.until("the joint configuration is left", func() bool { return !isJoint(c.desc(7)) })
	c.each(func(n *testNode) { n.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != gone }) }) // hears no farewell
	c.mustChange(7, ReplicaChange{Op: Remove, Store: gone})
	c.ticks(3)
	if n := c.nodes[gone]; n.store.replicas.lookup(7).activeGrant(n.Boot()) != nil {
		t.Error("its leader's store does not tell it that it owes nothing any more")
	}
	c.until("it asks", func() bool { return len(c.nodes[gone].store.Orphans()) > 0 })
}

// The word of its removal may be lost altogether: it asks its leader from time to time, which does not lead it any more.
func TestAReplicaThatWasRemovedIsNotLed(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3, 4))
	lead := c.leased(7)
	gone := c.nodes[lead.id%4+1]
	id := gone.store.replicas.lookup(7).id
	g := liveness.Group{Shard: 7, Term: c.termOf(lead, 7), Follower: id}
	c.mustChange(7, ReplicaChange{Op: Demote, Store: gone.id})
	c.until("the joint configuration is left", func() bool { return !isJoint(c.desc(7)) })
	if !lead.store.leads(g) {
		t.Fatal("it does not lead its learner")
	}
	listed := lead.store.replicas.lookup(7).desc.Load()
	c.each(func(n *testNode) { n.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != gone.id }) })
	gone.deaf = true
	c.mustChange(7, ReplicaChange{Op: Remove, Store: gone.id})
	c.ticks(5)
	if gone.store.replicas.lookup(7).activeGrant(gone.Boot()) == nil {
		t.Fatal("it has heard of its removal")
	}
	r := lead.store.replicas.lookup(7)
	if d := r.leaseDesc.Load(); lead.store.leads(g) || d != r.desc.Load() {
		t.Fatalf("it leads what it has removed; it goes by %s", d)
	}
	// Its worker, and so its lease, may not know yet what is applied.
	r.leaseDesc.Store(listed)
	if !lead.store.leads(g) {
		t.Fatal("it does not lead a replica that it may count")
	}
	r.leaseDesc.Store(r.desc.Load())
	next := g
	next.Follower = r.desc.Load().NextReplicaID // added, and not known here yet
	if !lead.store.leads(next) {
		t.Fatal("it does not lead a replica that is newer than its descriptor")
	}
	gone.deaf = false
	c.until("it is told, and asks whether it still should exist", func() bool { return len(gone.store.Orphans()) > 0 })
}

// An old message of its leader's comes after the word that it was removed: it follows that leader again, as far as it knows,
// and only its own request can bring the truth to light.
func TestARemovedReplicaThatFollowsAnOldMessageWakesAgain(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3, 4))
	c.put(7, "a", "1")
	lead := c.leased(7)
	gone := lead.id%4 + 1
	c.mustChange(7, ReplicaChange{Op: Demote, Store: gone})
	c.until("the joint configuration is left", func() bool { return !isJoint(c.desc(7)) })
	c.each(func(n *testNode) { n.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != gone }) }) // hears no farewell
	c.mustChange(7, ReplicaChange{Op: Remove, Store: gone})
	n := c.nodes[gone]
	c.until("it looks for proof", func() bool { return len(n.store.Orphans()) > 0 })
	old := raftpb.Message{Type: raftpb.MsgHeartbeat, Term: c.termOf(lead, 7)}
	n.store.Step([]raftwire.RaftMessage{msgBetween(7, lead.id, gone, old)})
	c.until("it sleeps", func() bool { return n.store.replicas.lookup(7).quiesced.Load() })
	c.until("it looks for proof again", func() bool { return len(n.store.Orphans()) > 0 })
}

func TestALeaderIsToldOfEachStoreThatTakesPart(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	// A whole lapse of one store, both ways: what it promised is over, so it has to promise again.
	c.net.Isolate(3)
	c.ticks(15)
	c.net.HealAll()
	c.until("store 3 is counted again", func() bool {
		l, s := lead.store.replicas.lookup(7).lease.Load(), lead.live.Held(3)
		return l != nil && s != nil && s.Until > lead.Boot() && lead.store.replicas.lookup(7).counts(3, s.Epoch)
	})
	c.untilAsleep(7)
	if n := c.leader(7); n != lead {
		t.Fatalf("led by %v", n)
	}
}

func TestSleepersOverTheStoresCapAreWokenToCutTheirLogs(t *testing.T) {
	c := newCluster(t, 1, small)
	c.create(desc(7, "a", "b", 1))
	c.create(desc(8, "b", "c", 1))
	c.fill(7, 12<<10)
	c.untilAsleep(7)
	n := c.nodes[1]
	before := n.store.replicas.lookup(7).logBytes()
	n.store.cfg.Compaction.StoreCapBytes = before / 2
	c.until("the log of the sleeper is cut", func() bool { return n.store.replicas.lookup(7).logBytes() < before })
}

func TestSleepersWhoseLogsCannotBeCutSleepOnOverTheStoresCap(t *testing.T) {
	c := newCluster(t, 1, small)
	c.create(desc(7, "", "", 1))
	c.fill(7, 12<<10)
	n := c.nodes[1]
	c.untilAsleep(7)
	rw := &n.store.replicas.lookup(7).worker
	rw.history.reset(n.store.replicas.lookup(7).applied.Load(), rw.conf) // as after a restart: which configuration they had is not known
	before := n.store.replicas.lookup(7).logBytes()
	n.store.cfg.Compaction.StoreCapBytes = before * 3 / 4
	for range 20 {
		c.tick()
		if !c.asleep(7) {
			t.Fatal("it is woken for nothing")
		}
	}
	if w := n.store.workerOf(7); w.logs.logLevel >= before {
		t.Fatalf("%d bytes are not over the cap of %d", before, w.logs.logLevel)
	}
	n.store.cfg.Compaction.StoreCapBytes = before / 4 // now all of them go
	c.until("its log is cut", func() bool { return n.store.replicas.lookup(7).logBytes() < before })
}

func TestProgressWakesNobodyAndKnowsWhoIsThere(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	look := func() (out []Progress) {
		ch := make(chan []Progress, 1)
		w := lead.store.workerOf(7)
		w.peek(func() { ch <- progressOf(lead.store.replicas.lookup(7), w.now) })
		c.settle()
		return <-ch
	}
	for _, p := range look() {
		if !p.Active {
			t.Errorf("%+v", p)
		}
	}
	c.stop(c.nodes[3])
	c.ticks(40)
	for _, p := range look() {
		if p.Active != (p.Store != 3) {
			t.Errorf("long after store 3 has gone: %+v", p)
		}
	}
	if !c.asleep(7) {
		t.Error("looking at it has woken it")
	}
}

func TestPausedAndStalledLeadersDoNotSleepOnTheirLeaderships(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	lead.store.PauseLeading(true)
	c.until("it is handed over", func() bool { n := c.leader(7); return n != nil && n != lead })
	c.mustReadNow(c.leased(7), 7, "a", "1")
}

// Two stores come back in one batch of events: the one that lags must not stay so because the other one does not.
// Rule V9.
func TestEachReasonToWakeALeaderCounts(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	r := lead.store.replicas.lookup(7)
	for _, stores := range [][]base.StoreID{{2, 3}, {3, 2}, {2, 0}} {
		acks := r.worker.leading.acks
		for i := range acks {
			if acks[i].replica == 3 {
				acks[i].commit-- // as if it did not know the last commit index
			}
		}
		for _, store := range stores {
			if store == 0 {
				lead.store.peerStores.wakeQuiesced()
			} else {
				lead.store.onSupport(store, 0, false)
			}
		}
		lead.passes()
		if r.quiesced.Load() {
			t.Fatalf("events of %v leave it asleep", stores)
		}
		c.untilAsleep(7)
	}
}

// A leader may fall asleep right behind a heartbeat: if the responses made it send the next one, that would never end.
// Rule V9.
func TestAHeartbeatAndItsResponseWakeNoQuiescedReplica(t *testing.T) {
	c, lead := liveShard(t, nil)
	var heartbeat raftwire.RaftMessage
	lead.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
		for _, m := range msgs {
			if to == 2 && m.Msg.Type == raftpb.MsgHeartbeat {
				heartbeat = m
			}
		}
	})
	c.put(7, "a", "2")
	c.until("a heartbeat was sent", func() bool { return heartbeat.Shard == 7 })
	c.untilAsleep(7)
	others := 0
	responses := c.count(func(m *raftwire.RaftMessage) bool {
		if m.Msg.Type != raftpb.MsgHeartbeatResp {
			others++
		}
		return m.Msg.Type == raftpb.MsgHeartbeatResp
	})
	for range 3 {
		c.nodes[2].store.Step([]raftwire.RaftMessage{heartbeat})
		c.settle()
		c.each(func(n *testNode) {
			if n.store.replicas.lookup(7).worker.awake() {
				t.Fatalf("the replica on %s was woken", n.id)
			}
		})
		c.untilAsleep(7)
	}
	if *responses != 3 || others != 0 {
		t.Fatalf("%d responses and %d other messages, want 3 and none", *responses, others)
	}
}

func noSleep(cfg *Config) { cfg.NoSleep = true }

func isHeartbeat(m *raftwire.RaftMessage) bool { return m.Msg.Type == raftpb.MsgHeartbeat }

// isQuiet reports whether every running replica of a shard is steady or quiesced.
func (c *cluster) isQuiet(shard base.ShardID) bool {
	all := true
	c.each(func(n *testNode) {
		if r := n.store.replicas.lookup(shard); r != nil {
			all = all && r.worker.steadyAt != 0 && n.store.workerOf(shard).mayQuiesce(r)
		}
	})
	return all
}

// quietShard is a shard led by store 1 that may not sleep, and has nothing to do.
func quietShard(t *testing.T) (c *cluster, lead *testNode) {
	t.Helper()
	c, lead = liveShard(t, noSleep)
	c.until("it rests", func() bool { return c.isQuiet(7) })
	return c, lead
}

func TestAnIdleGroupThatMayNotSleepSendsFewHeartbeats(t *testing.T) {
	c, lead := quietShard(t)
	term := c.termOf(lead, 7)
	var heartbeats, others int
	c.count(func(m *raftwire.RaftMessage) bool {
		switch {
		case isHeartbeat(m):
			heartbeats++
		case m.Msg.Type != raftpb.MsgHeartbeatResp:
			others++
		}
		return true
	})
	const ticks = 600
	for range ticks {
		c.tick()
		c.each(func(n *testNode) {
			if n.store.replicas.lookup(7).quiesced.Load() {
				t.Fatalf("it sleeps at %s", n.id)
			}
		})
	}
	if want := 2 * ticks / slowHeartbeatEvery; heartbeats < want-2 || heartbeats > want+2 || others > 0 {
		t.Fatalf("%d heartbeats and %d other messages in %d ticks, want about %d and none", heartbeats, others, ticks, want)
	}
	if got := c.termOf(lead, 7); got != term || c.leader(7) != lead {
		t.Fatalf("term %d, was %d", got, term)
	}
	c.mustReadNow(lead, 7, "a", "1")
	c.put(7, "a", "2")
	c.everywhere(7, "a", "2")
}

// Most of what a tick costs is the visit of the replica.
func TestAGroupThatIsSteadyIsVisitedOnlyForItsHeartbeats(t *testing.T) {
	c, lead := quietShard(t)
	r := lead.store.replicas.lookup(7)
	visits, last := 0, r.worker.visited
	const ticks = 200
	for range ticks {
		c.tick()
		if r.worker.visited != last {
			visits, last = visits+1, r.worker.visited
		}
	}
	if visits != ticks/slowHeartbeatEvery {
		t.Fatalf("visited in %d of %d ticks", visits, ticks)
	}
}

// A store comes back, and a follower there does not know all that is committed: it gets a heartbeat at once.
// Rule V9.
func TestAnEventMakesASlowlyTickedLeaderSendAHeartbeat(t *testing.T) {
	c, lead := quietShard(t)
	r := lead.store.replicas.lookup(7)
	w := lead.store.workerOf(7)
	c.until("its beat is far", func() bool { return w.slowHeartbeatPhase(7) == 1 && c.isQuiet(7) })
	heartbeats := c.count(isHeartbeat)
	for i := range r.worker.leading.acks {
		if s := &r.worker.leading.acks[i]; s.replica == 3 {
			s.commit--
		}
	}
	lead.store.onSupport(3, 0, false)
	lead.passes()
	if *heartbeats == 0 {
		t.Fatal("no heartbeat")
	}
	c.until("it rests", func() bool { return c.isQuiet(7) })
}

// Heartbeats of many shards do not come in one burst.
func TestHeartbeatsOfGroupsThatAreSteadyAreSpread(t *testing.T) {
	w := &worker{store: &Store{workers: make([]*worker, 1)}}
	at := map[uint64]int{}
	for i := range 10 * slowHeartbeatEvery {
		for w.turns = 0; w.slowHeartbeatPhase(shardID(i)) != 0; w.turns++ {
		}
		at[w.turns]++
	}
	for turn := range uint64(slowHeartbeatEvery) {
		if at[turn] != 10 {
			t.Fatalf("%d groups send heartbeats at tick %d of %d, want 10", at[turn], turn, slowHeartbeatEvery)
		}
	}
}

func TestAGroupThatIsSteadySendsWhatWasLostAgainAtItsUsualHeartbeat(t *testing.T) {
	c, lead := quietShard(t)
	lost := 0
	lead.filter(func(m *raftwire.RaftMessage) bool {
		if m.Msg.Type == raftpb.MsgApp && m.ToStore == 3 && lost < 1 {
			lost++
			return false
		}
		return true
	})
	c.put(7, "a", "2")
	c.ticks(3 * lead.store.cfg.HeartbeatTick)
	if v, ok := c.local(c.nodes[3], 7, "a"); lost != 1 || !ok || v != "2" {
		t.Fatalf("%d appends lost; store 3 has %q", lost, v)
	}
}

// Rule V12.
func TestAnIgnoredVoteMakesASlowlyTickedLeaderSendAHeartbeat(t *testing.T) {
	c, lead := quietShard(t)
	for turn := range 3 {
		c.until("it rests", func() bool { return c.isQuiet(7) })
		w := lead.store.workerOf(7)
		c.until("its beat is far", func() bool { return w.slowHeartbeatPhase(7) == 1 })
		heartbeats := c.count(isHeartbeat)
		lead.store.Step([]raftwire.RaftMessage{msgBetween(7, 2, 1, raftpb.Message{
			Type: raftpb.MsgPreVote, Term: c.termOf(lead, 7) + 1, Index: 1000, LogTerm: 1,
		})})
		c.ticks(4)
		if *heartbeats == 0 {
			t.Fatalf("turn %d: no heartbeat, though somebody looks for a leader", turn)
		}
	}
}

func TestAFollowerThatComesBackToAGroupThatIsSteadyIsFed(t *testing.T) {
	c, _ := quietShard(t)
	three := c.nodes[3]
	c.crash(three, 100)
	c.put(7, "a", "2")
	c.until("the others rest without it", func() bool { return c.isQuiet(7) })
	c.start(three)
	c.until("it is fed", func() bool {
		v, ok := c.local(three, 7, "a")
		return ok && v == "2"
	})
	c.until("all rest", func() bool { return c.isQuiet(7) })
	if c.leader(7).id != 1 {
		t.Fatal("another leader")
	}
}

func TestAGroupThatIsSteadyElectsAnotherLeaderWhenItsOwnIsGone(t *testing.T) {
	c, lead := quietShard(t)
	limit := 3 * lead.store.cfg.ElectionTick
	c.stop(lead)
	ticks := 0
	c.until("there is another leader", func() bool { ticks++; n := c.leader(7); return n != nil && n != lead })
	if ticks > limit {
		t.Fatalf("after %d ticks, want at most %d", ticks, limit)
	}
	c.until("they rest", func() bool { return c.isQuiet(7) })
}

// A leader that nobody supports does not stay steady: raft finds that its quorum is gone.
func TestALeaderThatIsSteadyStepsDownWhenItsQuorumIsGone(t *testing.T) {
	c, lead := quietShard(t)
	c.net.Isolate(1)
	ticks := 0
	c.until("it leads no more", func() bool { ticks++; return !lead.store.replicas.lookup(7).worker.leads })
	if limit := 4 * lead.store.cfg.ElectionTick; ticks > limit {
		t.Fatalf("after %d ticks, want at most %d", ticks, limit)
	}
	c.net.HealAll()
	c.until("they rest", func() bool { return c.isQuiet(7) })
}

// countingClock counts its readings.
type countingClock struct {
	manualClock
	reads atomic.Int64
}

func (c *countingClock) Boot() time.Duration {
	c.reads.Add(1)
	return c.manualClock.Boot()
}

func TestAStoreWhoseReplicasAllSleepTicksHalfAsOften(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		clk := &countingClock{}
		s := &Store{clock: clk, wakeTicker: make(chan struct{}, 1)}
		s.cfg = Config{Tick: 100 * time.Millisecond, Workers: 1}.withDefaults()
		s.initParts()
		s.pool = sched.New(1, func(int, []uint64) {})
		w := newWorker(s, 0)
		s.workers = []*worker{w}
		ticked := func() int {
			w.mu.Lock()
			defer w.mu.Unlock()
			n := w.mu.ticks
			w.mu.ticks = 0
			return n
		}
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() { s.tickLoop(ctx) })
		watch := func(what string, wakes, ticks int64) {
			t.Helper()
			synctest.Sleep(time.Second) // whatever was in flight
			before, _ := clk.reads.Load(), ticked()
			synctest.Sleep(10 * time.Second)
			if n, got := clk.reads.Load()-before, int64(ticked()); n < wakes-1 || n > wakes+1 || got < ticks-1 || got > ticks+1 {
				t.Errorf("%s: %d wake-ups and %d ticks of the worker in 10 s, want %d and %d", what, n, got, wakes, ticks)
			}
		}
		w.noteIdle()
		watch("asleep", 50, 10)
		w.awake = []*replica{{}}
		w.noteIdle()
		ticked()
		synctest.Sleep(s.cfg.Tick)
		if n := ticked(); n != 1 {
			t.Errorf("%d ticks in the first tick awake", n)
		}
		watch("awake", 100, 100)
		cancel()
		wg.Wait()
	})
}

// Nothing makes an orphan of a replica without a word to those who look for orphans; but if something did, it would be found.
func TestOrphansAreFoundWithoutALookAtAllReplicas(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	s := lead.store
	for s.suspects.rounds%fullLookEvery != 1 {
		s.Orphans() // the next look at all is far away
	}
	r := s.replicas.lookup(7)
	r.newer.Store(true)
	for range fullLookEvery - 1 {
		if o := s.Orphans(); len(o) > 0 {
			t.Fatalf("all replicas are looked at again: %v", o)
		}
	}
	if o := s.Orphans(); len(o) != 1 {
		t.Fatalf("%d orphans in a look at all", len(o))
	}
	if o := s.Orphans(); len(o) != 1 {
		t.Fatalf("%d orphans right after it", len(o))
	}
	r.newer.Store(false)
	if o := s.Orphans(); len(o) != 0 || len(s.suspects.list) != 0 {
		t.Fatalf("%v is no orphan any more; %d in doubt", o, len(s.suspects.list))
	}
	newer := msgBetween(7, 2, 1, raftpb.Message{Type: raftpb.MsgVote, Term: c.termOf(lead, 7) + 1})
	newer.To, newer.Msg.To = r.id+9, uint64(r.id)+9
	s.Step([]raftwire.RaftMessage{newer})
	if o := s.Orphans(); len(o) != 1 {
		t.Fatalf("%d orphans once a newer replica is addressed", len(o))
	}
}

func TestAFaultedReplicaIsAnOrphanAtOnce(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	s := lead.store
	for s.suspects.rounds%fullLookEvery != 1 {
		s.Orphans()
	}
	s.faults.fault(s.replicas.lookup(7), "for the test", nil)
	if o := s.Orphans(); len(o) != 1 {
		t.Fatalf("%d orphans", len(o))
	}
}
