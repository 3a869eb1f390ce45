package shard

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/liveness"
)

// manyShards is a cluster of three with so many shards, all led and leased by store 1 and asleep.
func manyShards(t *testing.T, shards int) (c *cluster, ids []base.ShardID) {
	t.Helper()
	c = newCluster(t, 3, nil)
	ids = c.createLedByOne(shards)
	for _, id := range ids {
		c.untilAsleep(id)
	}
	return c, ids
}

func (c *cluster) createLedByOne(shards int) (ids []base.ShardID) {
	c.t.Helper()
	for i := range shards {
		id := shardID(10 + i)
		ids = append(ids, id)
		d := desc(id, fmt.Sprintf("%04d", i), fmt.Sprintf("%04d", i+1), 1, 2, 3)
		for at, r := range d.Replicas {
			if err := c.nodes[r.Store].store.Create(d, nil, at == 0); err != nil {
				c.t.Fatal(err)
			}
		}
	}
	for _, id := range ids {
		c.leads(id, 1)
	}
	return ids
}

func TestFailoverTakesTheTimeOfThePromiseAndLittleMore(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.crash(lead, 100)
	ticks := 0
	for ; c.leader(7) == nil; ticks++ {
		if ticks > 8+3 { // the promise, and what two followers may be apart
			t.Fatal("no leader")
		}
		c.tick()
	}
	c.mustReadNow(c.leased(7), 7, "a", "1")
	t.Logf("a leader after %d ticks of 100 ms", ticks)
}

// The other follower heard the lost leader's store for longer: it ignores the candidate at first.
func TestACandidateThatComesTooEarlyAsksAgain(t *testing.T) {
	for _, late := range []base.StoreID{2, 3} {
		c, lead := liveShard(t, nil)
		early := 5 - late
		c.net.Cut(1, early) // it hears nothing of store 1 for 400 ms before the others
		c.ticks(4)
		if c.nodes[early].live.Epoch(1, c.nodes[early].Boot()) == 0 {
			t.Fatal("lapsed already")
		}
		c.crash(lead, 100)
		ticks := 0
		for ; c.leader(7) == nil; ticks++ {
			if ticks > 8+6 {
				t.Fatalf("%s comes early: no leader %d ticks after store 1 has gone", early, ticks)
			}
			c.tick()
		}
		t.Logf("%s comes early: a leader after %d ticks", early, ticks)
	}
}

// Rules V1 and V12.
func TestGroupsOfALostStoreElectInBoundedBatches(t *testing.T) {
	const shards, batch = 200, 16
	c, ids := manyShards(t, shards)
	c.each(func(n *testNode) { n.store.workers[0].queue.wakeBatch = batch })
	c.crash(c.nodes[1], 100)
	campaigns := map[base.StoreID]map[base.ShardID]bool{}
	most := 0
	c.each(func(n *testNode) {
		campaigns[n.id] = map[base.ShardID]bool{}
		n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
			for i := range msgs {
				if msgs[i].Msg.Type == raftpb.MsgPreVote {
					campaigns[n.id][msgs[i].Shard] = true
				}
			}
		})
	})
	started := func() int { return len(campaigns[2]) + len(campaigns[3]) }
	led := func() (n int) {
		for _, id := range ids {
			if c.leader(id) != nil {
				n++
			}
		}
		return n
	}
	ticks, before := 0, 0
	for ; led() < shards; ticks++ {
		if ticks > 30 {
			t.Fatalf("%d of %d shards have a leader", led(), shards)
		}
		c.tick()
		most = max(most, started()-before)
		before = started()
	}
	if most > 2*2*batch { // the batch of the event and that of the tick may come together
		t.Errorf("%d groups campaigned within a tick, at most %d on each store", most, 2*batch)
	}
	if extra := started() - shards; extra > shards/20 {
		t.Errorf("%d campaigns for %d shards", started(), shards)
	}
	leads := map[base.StoreID]int{}
	for _, id := range ids {
		leads[c.leader(id).id]++
	}
	if leads[2] < shards*2/5 || leads[3] < shards*2/5 {
		t.Errorf("leaders per store: %v", leads)
	}
	t.Logf("%d ticks after the crash, %d campaigns, at most %d in a tick, leaders %v", ticks, started(), most, leads)
	for _, id := range ids {
		c.untilAsleep(id)
	}
}

// Two candidates with equal logs that stand together would split the votes, and wait for an election time-out each time: one
// of them yields. Without that some of the groups have no leader for 18 to 35 ticks.
func TestCandidatesThatStandTogetherHaveALeaderSoon(t *testing.T) {
	c, ids := manyShards(t, 60)
	rest := []*testNode{c.nodes[2], c.nodes[3]}
	for _, n := range rest {
		n.filter(func(*raftwire.RaftMessage) bool { return false })
	}
	c.crash(c.nodes[1], 100)
	c.until("both stand in every group", func() bool {
		return !slices.ContainsFunc(ids, func(id base.ShardID) bool {
			return slices.ContainsFunc(rest, func(n *testNode) bool {
				rw := &n.store.replicas.lookup(id).worker
				return rw.retries == 0 || rw.rn.BasicStatus().RaftState != raft.StatePreCandidate
			})
		})
	})
	for _, n := range rest {
		n.filter(func(*raftwire.RaftMessage) bool { return true })
	}
	led := func(id base.ShardID) bool { return c.leader(id) != nil }
	for ticks := 0; ; ticks++ {
		without := slices.DeleteFunc(slices.Clone(ids), led)
		if len(without) == 0 {
			break
		}
		if ticks == 5 {
			t.Fatalf("%d of %d groups have no leader after %d ticks", len(without), len(ids), ticks)
		}
		c.tick()
	}
}

// Without leases, Raft's clocks start the campaigns, and two of them fire at the same tick in every tenth group.
func TestCandidatesWithoutLeasesDoNotSplitTheVotes(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	ids := c.createLedByOne(60)
	c.ticks(5)
	before := c.nodes[1].store.replicas.lookup(ids[0]).worker.term
	c.crash(c.nodes[1], 100)
	for _, id := range ids {
		c.until("a leader", func() bool { return c.leader(id) != nil })
		if rounds := c.leader(id).store.replicas.lookup(id).worker.term - before; rounds != 1 {
			t.Errorf("%s needed %d rounds of votes", id, rounds)
		}
	}
}

// Rule V12.
func TestARestartOfAllStoresElectsWithoutAStorm(t *testing.T) {
	const shards = 200
	c, ids := manyShards(t, shards)
	c.each(func(n *testNode) { c.crash(n, 100) })
	for _, id := range c.ids() {
		c.start(c.nodes[id])
	}
	c.eachStore(func(n *testNode) {
		if got := n.store.quiescedReplicas.Load(); got != 0 && got != shards { // before their workers have looked
			t.Errorf("%d replicas of %s sleep", got, n.id)
		}
	})
	campaigns := c.count(func(m *raftwire.RaftMessage) bool {
		return m.Msg.Type == raftpb.MsgVote && m.To == 1 || m.From == 1 && m.Msg.Type == raftpb.MsgVote && m.To == 2
	})
	ticks := 0
	for ; ; ticks++ {
		led := 0
		for _, id := range ids {
			if c.leader(id) != nil {
				led++
			}
		}
		if led == shards {
			break
		}
		if ticks > 50 {
			t.Fatalf("%d of %d shards have a leader", led, shards)
		}
		c.tick()
	}
	leads := map[base.StoreID]int{}
	for _, id := range ids {
		leads[c.leader(id).id]++
	}
	if *campaigns > shards+shards/10 {
		t.Errorf("%d elections for %d shards", *campaigns, shards)
	}
	t.Logf("%d ticks, %d elections, leaders %v", ticks, *campaigns, leads)
}

// Where the first in turn lacks entries, the others have refused it before their own turns, which are far away with many
// that wait.
func TestAVoterThatHasToRefuseACandidateGoesNext(t *testing.T) {
	const shards, batch = 100, 4
	c, ids := manyShards(t, shards)
	c.net.Isolate(3)
	for i, id := range ids {
		c.put(id, fmt.Sprintf("%04d", i), "x")
	}
	c.each(func(n *testNode) { c.crash(n, 100) })
	c.net.HealAll()
	asked, led := map[base.ShardID]int{}, map[base.ShardID]int{} // at which tick first
	ticks, first := 0, 0
	for _, id := range c.ids() {
		n := c.nodes[id]
		c.start(n)
		n.store.workers[0].queue.wakeBatch = batch
		n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
			for i := range msgs {
				if m := &msgs[i]; m.Msg.Type == raftpb.MsgPreVote {
					if _, ok := asked[m.Shard]; !ok {
						if asked[m.Shard] = ticks; n.id == 3 {
							first++
						}
					}
				}
			}
		})
	}
	for ; len(led) < shards; ticks++ {
		if ticks > 200 {
			t.Fatalf("%d of %d shards have a leader", len(led), shards)
		}
		c.tick()
		for _, id := range ids {
			if _, ok := led[id]; !ok && c.leader(id) != nil {
				led[id] = ticks
			}
		}
	}
	most := 0
	for _, id := range ids {
		most = max(most, led[id]-asked[id])
	}
	if first < shards/5 {
		t.Errorf("store 3, which lacks an entry, was first in %d of %d shards", first, shards)
	}
	if least := shards / batch; most >= least/2 {
		t.Errorf("a shard had a leader %d ticks after the first had asked; turns were at least %d apart", most, least)
	}
	t.Logf("store 3 was first in %d shards; leaders at most %d ticks after the first had asked, after %d in all", first, most, ticks)
}

// Rule V7.
func TestAStartedStoreVotesOnlyOnceItsOldLeaseGrantsAreOver(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	c.crash(two, 100)
	c.start(two)
	until := two.live.QuietUntil()
	if until <= two.Boot() {
		t.Fatal("it need not keep quiet")
	}
	term := c.termOf(two, 7)
	said := 0
	two.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for _, m := range msgs {
			switch m.Msg.Type {
			case raftpb.MsgVoteResp, raftpb.MsgPreVoteResp, raftpb.MsgVote, raftpb.MsgPreVote:
				if m.Msg.Reject {
					continue
				}
				if two.Boot() < until {
					t.Errorf("%s leaves %s before %s", m.Msg.Type, two.Boot(), until)
				}
				said++
			}
		}
	})
	lead.paused = true // it would tell the started replica that it leads
	c.nodes[3].paused = true
	ask := func() {
		for _, m := range []raftpb.Message{
			{Type: raftpb.MsgPreVote, Term: term + 1, Index: 1000, LogTerm: term},
			{Type: raftpb.MsgVote, Term: term + 1, Index: 1000, LogTerm: term},
		} {
			two.store.Step([]raftwire.RaftMessage{msgBetween(7, 3, 2, m)})
			c.drain()
		}
	}
	for two.Boot() < until {
		ask()
		if said > 0 {
			t.FailNow()
		}
		c.tick()
	}
	ask()
	if said == 0 {
		t.Fatal("it gives no vote afterwards either")
	}
}

// What a leader orders that has given its lease up is another matter: a rolling restart hands leaderships to stores that
// have just been started.
// Rule V7.
func TestALeadershipIsHandedToAStoreThatKeepsQuiet(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	c.crash(two, 100)
	c.start(two)
	c.until("it follows", func() bool { s, _, _ := two.store.Leader(7); return s == 1 })
	two.recorded = time.Hour
	c.crash(two, 100)
	c.start(two)
	c.until("it is counted", func() bool {
		s := lead.live.Held(2)
		return s != nil && s.Until > lead.Boot() && lead.store.replicas.lookup(7).counts(2, s.Epoch)
	})
	if res := c.outcome(c.transfer(lead, 7, 2)); res.err != nil {
		t.Fatal(res.err)
	}
	if !two.store.workerOf(7).inQuietPeriod(two.store.replicas.lookup(7)) {
		t.Fatal("it need not keep quiet")
	}
	c.mustReadNow(c.leased(7), 7, "a", "1")
}

// Rule V7.
func TestAGroupOfOneVoterNeedNotKeepQuiet(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	n := c.nodes[1]
	n.recorded = time.Hour
	c.crash(n, 0)
	c.start(n)
	c.until("it leads", func() bool { return c.leader(7) != nil })
	c.mustReadNow(c.leased(7), 7, "a", "1")

	// Unless its log may bring another configuration.
	r := n.store.replicas.lookup(7)
	w := n.store.workerOf(7)
	if w.inQuietPeriod(r) {
		t.Fatal("it keeps quiet")
	}
	// Or others were members before: it may have promised something to one that leads still, as far as that one knows.
	d := r.desc.Load()
	shrunk := *d
	shrunk.NextReplicaID++
	r.desc.Store(&shrunk)
	if !w.inQuietPeriod(r) {
		t.Fatal("it does not keep quiet though another replica was a member")
	}
	r.desc.Store(d)
	r.worker.confEntry = r.applied.Load() + 1
	last := r.lastIndex()
	if w.inQuietPeriod(r); r.worker.confEntry > last {
		t.Fatalf("a conf change at %d of %d was not looked for", r.worker.confEntry, last)
	}
}

// Rule V10.
func TestAStoreWithAStalledDiskLosesItsSupportAndItsLeases(t *testing.T) {
	c, lead := liveShard(t, nil)
	release := c.holdSyncs(lead)
	a := newResponses(t)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), a, 0)
	c.drain()
	lead.untilStalled()
	for ticks := 0; c.leader(7) == nil || c.leader(7) == lead; ticks++ {
		if ticks > 30 {
			t.Fatal("the stalled store still leads")
		}
		c.tickDraining(lead)
	}
	if _, ok := c.readNow(lead, 7, "a"); ok {
		t.Fatal("it reads by a lease")
	}
	release()
	c.mustGet(7, "a", "2")
}

// A store that takes no part in leases is no worse off than before there were any.
func TestAStoreWithoutLeasesWorksWithOthersThatHaveThem(t *testing.T) {
	c := newCluster(t, 3, nil)
	three := c.nodes[3]
	c.crash(three, 100)
	three.promise = -1
	c.start(three)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.mustReadNow(c.leased(7), 7, "a", "1")
	c.everywhere(7, "a", "1")
	// What its earlier incarnation was promised would be counted once more, and end: the others learn of a new incarnation from its
	// heartbeats.
	c.until("the support of its earlier life has ended", func() bool {
		for _, n := range c.nodes {
			if n != three && n.live.Epoch(3, n.Boot()) != 0 {
				return false
			}
		}
		return true
	})
	c.until("it leads", func() bool {
		lead := c.leader(7)
		if lead == nil {
			return false
		}
		if lead != three {
			_ = lead.store.requestTransfer(7, 3, func(uint64, error) {})
		}
		return lead == three
	})
	c.put(7, "a", "2")
	c.mustGet(7, "a", "2")
	c.ticks(100)
	if c.leader(7) != three {
		t.Fatal("it cannot lead")
	}
}

// replacedOn3 is a cluster in which a snapshot has just put a replica of shard 7 in the place of another one, on store 3, at
// which the worker has not looked yet.
func replacedOn3(t *testing.T) (c *cluster, lead *testNode, old, next *replica) {
	t.Helper()
	c, lead = liveShard(t, small)
	three := c.nodes[3]
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp })
	old = three.store.replicas.lookup(7)
	c.outgrow(7, "k", three)
	lead.filter(nil)
	three.hold = true
	c.until("a snapshot is installed", func() bool {
		for three.store.replicas.lookup(7) == old && (three.store.lifecycle.poll() || three.store.installs.poll()) {
		}
		return three.store.replicas.lookup(7) != old
	})
	three.hold = false
	if next = three.store.replicas.lookup(7); next.worker.predecessor != old || next.grant.Load() != nil {
		t.Fatal("the promise has gone over before the worker has looked")
	}
	if old.activeGrant(three.Boot()) == nil {
		t.Fatal("the old replica has promised nothing")
	}
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 3 })
	return c, lead, old, next
}

func TestASnapshotKeepsThePromiseOfTheReplicaItReplaces(t *testing.T) {
	c, _, old, next := replacedOn3(t)
	three := c.nodes[3]
	next.in.Lock()
	next.in.msgs = nil // of the leader: they would make it promise again
	next.in.Unlock()
	three.passes()
	if p := next.activeGrant(three.Boot()); p == nil || p != old.grant.Load() {
		t.Fatalf("promised %+v, before %+v", p, old.grant.Load())
	}
	granted := 0
	three.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if m := &msgs[i].Msg; m.Type == raftpb.MsgPreVoteResp && !m.Reject {
				granted++
			}
		}
	})
	three.asks(2, 1000, 1000)
	if granted > 0 {
		t.Fatal("it votes against the leader that the old one follows")
	}
}

// A leader gives up in the moment in which the object changes: its word meets the old one.
func TestALeaderReleaseOutlivesAReplacementBySnapshot(t *testing.T) {
	c, lead, old, next := replacedOn3(t)
	three := c.nodes[3]
	three.store.workerOf(7).queue.takeLeaderRelease(old, lead.id, &liveness.Group{Shard: 7, Term: c.termOf(lead, 7)})
	three.passes()
	if p := next.activeGrant(three.Boot()); p != nil {
		t.Fatalf("bound by %+v", p)
	}
}

func TestAReleaseThatOvertakesTheLeadersLastWordsStands(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	r := two.store.replicas.lookup(7)
	term := c.termOf(lead, 7)
	lead.paused, c.nodes[3].paused = true, true
	two.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term}})
	c.drain()
	if r.grant.Load() != nil {
		t.Fatal("the promise stays")
	}
	two.store.Step([]raftwire.RaftMessage{msgBetween(7, 1, 2, raftpb.Message{Type: raftpb.MsgHeartbeat, Term: term})})
	c.drain()
	if p := r.grant.Load(); p != nil {
		t.Fatalf("promised again to a leader that gave up: %+v", p)
	}
}

func TestAReleaseStandsWhileTheLeadersLastMessagesWaitForTheDisk(t *testing.T) {
	c, lead := liveShard(t, func(cfg *Config) { cfg.ElectionTick = 60 })
	two, term := c.nodes[2], c.termOf(lead, 7)
	release := c.holdSyncs(two)
	c.write(lead, op(wire.OpPut, 7, "b", "1"), newResponses(t), time.Hour)
	c.drain()
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 2 })
	two.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term}})
	for range 2 * testPromise / two.store.cfg.Tick {
		c.tickDraining(two)
	}
	release()
	two.syncsDone()
	two.store.Step([]raftwire.RaftMessage{msgBetween(7, 1, 2, raftpb.Message{Type: raftpb.MsgHeartbeat, Term: term})})
	c.drain()
	if p := two.store.replicas.lookup(7).activeGrant(two.Boot()); p != nil {
		t.Fatalf("a leader that gave up has a grant again: %+v", p)
	}
}

// asks hands a replica of shard 7 another store's request for a pre-vote in the next term.
func (n *testNode) asks(from base.StoreID, logTerm, index uint64) {
	n.store.Step([]raftwire.RaftMessage{msgBetween(7, from, n.id, raftpb.Message{
		Type: raftpb.MsgPreVote, Term: n.store.replicas.lookup(7).worker.term + 1, LogTerm: logTerm, Index: index,
	})})
	n.passes()
}

// queuedElection has the replica of shard 7 on store 2 wait for its turn, which is the second of two. Store 3 is mute.
func queuedElection(t *testing.T) (c *cluster, two *testNode) {
	t.Helper()
	c, lead := liveShard(t, nil)
	two = c.nodes[2]
	c.nodes[3].filter(func(*raftwire.RaftMessage) bool { return false })
	c.crash(lead, 100)
	c.until("store 2 waits for its turn", func() bool { return two.store.replicas.lookup(7).worker.election.queued })
	if rank, ok := two.store.workerOf(7).queue.rank(two.store.replicas.lookup(7), 1); !ok || rank != 1 {
		t.Fatalf("turn %d (%t)", rank, ok)
	}
	return c, two
}

// ticksAlone gives one store ticks until cond holds, and says how many.
func (c *cluster) ticksAlone(n *testNode, most int, each func(), cond func() bool) (ticks int) {
	c.t.Helper()
	for ; !cond(); ticks++ {
		if ticks >= most {
			c.t.Fatalf("not within %d ticks", most)
		}
		c.clock.now.Add(int64(n.store.cfg.Tick))
		n.store.tick(true)
		n.passes()
		each()
	}
	return ticks
}

func (n *testNode) campaigns() bool {
	return n.store.replicas.lookup(7).worker.rn.BasicStatus().RaftState != raft.StateFollower
}

// The first in turn lacks what only the lost leader and the second have.
func TestACandidateThatCannotWinHoldsNobodyUp(t *testing.T) {
	c, lead := liveShard(t, nil)
	three := c.nodes[3]
	if rank, ok := three.store.workerOf(7).queue.rank(three.store.replicas.lookup(7), 1); !ok || rank != 0 {
		t.Fatalf("turn %d (%t)", rank, ok)
	}
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp })
	c.put(7, "a", "2")
	c.crash(lead, 100)
	asked := 0
	three.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if to == 2 && msgs[i].Msg.Type == raftpb.MsgPreVote {
				asked++
			}
		}
	})
	ticks := 0
	for ; c.leader(7) == nil; ticks++ {
		if ticks > 8+rankTicks+2 { // the promise, the second turn, and what the followers may be apart
			t.Fatal("no leader")
		}
		c.tick()
	}
	if asked > 2 { // the first one may come before the other store has lost the leader
		t.Errorf("%d requests of a candidate that was refused at once", asked)
	}
	c.mustReadNow(c.leased(7), 7, "a", "2")
	t.Logf("a leader after %d ticks of 100 ms", ticks)
}

func TestACandidateWithAWorseLogIsNotLetGoFirst(t *testing.T) {
	c, two := queuedElection(t)
	since := two.store.replicas.lookup(7).worker.election.since
	two.asks(3, 1, 1)
	if got := two.store.replicas.lookup(7).worker.election.since; got != since {
		t.Fatalf("its turn was put off by %s", got-since)
	}
	two.asks(3, 1000, 1000)
	if got := two.store.replicas.lookup(7).worker.election.since; got <= since {
		t.Fatal("it does not wait for one that can win")
	}
	c.ticksAlone(two, 3*rankTicks, func() {}, two.campaigns)
}

func TestACandidateIsLetGoFirstOnceHoweverOftenItAsks(t *testing.T) {
	c, two := queuedElection(t)
	w := two.store.workerOf(7)
	ask := func() {
		two.asks(3, 1000, 1000)
		if len(w.queue.elections) > 1 || w.queue.electionsPeak > 1 {
			t.Fatalf("%d entries, %d at most", len(w.queue.elections), w.queue.electionsPeak)
		}
	}
	ask()
	c.ticksAlone(two, 3*rankTicks, ask, two.campaigns)
}

// The word of the lapse is in flight when a candidate asks: it finds no promise to end.
func TestWhoLetsACandidateEndItsPromiseStandsIfThatOneLoses(t *testing.T) {
	c, _ := liveShard(t, nil)
	two := c.nodes[2]
	r := two.store.replicas.lookup(7)
	for _, id := range []base.StoreID{1, 3} {
		c.nodes[id].filter(func(*raftwire.RaftMessage) bool { return false })
	}
	c.clock.now.Add(int64(testPromise + time.Millisecond))
	two.asks(3, 1, 1)
	if r.grant.Load() != nil || !r.worker.election.queued {
		t.Fatalf("promised %+v, waits for its turn: %t", r.grant.Load(), r.worker.election.queued)
	}
	c.ticksAlone(two, 2*rankTicks, func() {}, two.campaigns)
}

// starved is a store whose process gets the processor now and then: what others say waits meanwhile, as raft messages do.
type starved struct {
	*Store
	n     *testNode
	waits []func()
}

func (s *starved) Liveness(from base.StoreID, incarnation uint64, payload []byte) {
	if s.n.paused {
		s.waits = append(s.waits, func() { s.Store.Liveness(from, incarnation, payload) })
		return
	}
	s.Store.Liveness(from, incarnation, payload)
}

// noRecord is a disk that need not remember promises: no store restarts here.
type noRecord struct{}

func (noRecord) RaisePromise(time.Duration) (time.Duration, error) { return 0, nil }
func (noRecord) LowerPromise(time.Duration) error                  { return nil }

// Each process stands still for up to 1.2 s between two moments in which it runs: often longer than the promise lasts.
func TestIdleShardsKeepTheirLeadersWithoutProcessorTime(t *testing.T) {
	const shards = 20
	for _, longer := range []bool{false, true} {
		c := newCluster(t, 3, nil)
		for i := range shards {
			c.create(desc(shardID(10+i), string(rune('a'+i)), string(rune('b'+i)), 1, 2, 3))
		}
		for i := range shards {
			c.untilAsleep(shardID(10 + i))
		}
		slow := map[base.StoreID]*starved{}
		c.each(func(n *testNode) {
			s := &starved{Store: n.store, n: n}
			at := c.net.Node(n.id, s)
			at.SetIncarnation(n.incarnation)
			n.sender.(*lateSender).to = at
			slow[n.id] = s
		})
		terms := func() (sum uint64) {
			for i := range shards {
				high := uint64(0)
				c.eachStore(func(n *testNode) { high = max(high, c.termOf(n, shardID(10+i))) })
				sum += high
			}
			return sum
		}
		rng := rand.New(rand.NewPCG(7, 7))
		next := map[base.StoreID]int{}
		run := func(d time.Duration) {
			for range int(d / (100 * time.Millisecond)) {
				c.clock.now.Add(int64(100 * time.Millisecond))
				c.eachStore(func(n *testNode) {
					if n.paused = next[n.id] > 0; n.paused {
						next[n.id]--
					} else {
						next[n.id] = rng.IntN(12)
					}
				})
				c.each(func(n *testNode) {
					for _, f := range slow[n.id].waits {
						f()
					}
					slow[n.id].waits = nil
					if longer {
						if err := n.live.KeepRecord(noRecord{}); err != nil {
							t.Fatal(err)
						}
					}
					n.live.Tick(n.Boot())
					n.store.tick(true)
				})
				c.settle()
			}
		}
		run(30 * time.Second)
		before := terms()
		run(60 * time.Second)
		changes := terms() - before
		t.Logf("longer promises %t: %d elections of %d shards in a minute", longer, changes, shards)
		if longer != (changes == 0) {
			t.Errorf("longer promises %t: %d elections of idle shards in a minute", longer, changes)
		}
		c.eachStore(func(n *testNode) { n.paused = false })
	}
}

// Rules R2 and R7.
func TestACampaignDoesNotLoadTheBacklogButHeedsItsChanges(t *testing.T) {
	for _, change := range []string{"none", "in the log", "just received"} {
		t.Run(change, func(t *testing.T) {
			c := newCluster(t, 4, func(cfg *Config) { cfg.Limits.GroupApply = 8 << 10 })
			c.create(desc(7, "", "", 1, 2, 3))
			lead, behind := c.leader(7), c.nodes[3]
			behind.hold = true
			for range 16 {
				c.put(7, "k", strings.Repeat("v", maxCommittedPerReady/8))
			}
			if change == "in the log" {
				testutil.Must(t, c.decided(c.change(lead, 7, 0, add(4))).err)
			}
			c.ticks(10)
			r := behind.store.replicas.lookup(7)
			rn, last := r.worker.rn, r.lastIndexInLog()
			st := rn.BasicStatus()
			if st.Commit != last || last-st.Applied < 12 {
				t.Fatalf("no backlog: applied %d, committed %d of %d", st.Applied, st.Commit, last)
			}
			loaded := 0
			for _, e := range testutil.Result(raftStorage{r}.Entries(st.Applied+1, last+1, math.MaxUint64))(t) {
				loaded += len(e.Data)
			}
			if loaded > maxCommittedPerReady {
				t.Errorf("Raft gets %d bytes at once", loaded)
			}
			if change == "just received" {
				testutil.Must(t, rn.Step(raftpb.Message{
					Type: raftpb.MsgApp, From: st.Lead, To: st.ID, Term: st.Term, LogTerm: st.Term, Index: last, Commit: last + 1,
					Entries: []raftpb.Entry{{Term: st.Term, Index: last + 1, Type: raftpb.EntryConfChangeV2}},
				}))
			}
			testutil.Must(t, rn.Campaign())
			if campaigns := rn.BasicStatus().Lead == 0; campaigns != (change == "none") {
				t.Errorf("it campaigns: %t", campaigns)
			}
		})
	}
}

func TestALeaderWithALeaseWaitsLongerForItsQuorum(t *testing.T) {
	c, lead, tick := steadyShard(t)
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.Shard != 7 })
	c.write(lead, op(wire.OpPut, 7, "a", "1"), newResponses(t), 0)
	leadsAfter := func(elections int) bool {
		for range elections * lead.store.cfg.ElectionTick {
			tick()
		}
		return lead.store.replicas.lookup(7).worker.leads
	}
	if !leadsAfter(1 + graceElections) {
		t.Fatal("the leader has stepped down before it could learn of a slow disk")
	}
	if leadsAfter(2) {
		t.Error("the leader stays without a quorum")
	}
}

func TestElectionsSlowDownOnlyIfTheQuorumNeedsASlowDisk(t *testing.T) {
	c, ids := manyShards(t, 1)
	s := c.nodes[1].store
	r, w := s.replicas.lookup(ids[0]), &worker{store: s, turns: 30}
	slow := time.Duration(s.cfg.ElectionTick) * s.cfg.Tick * 6 / 10
	for _, tc := range []struct {
		syncs  map[base.StoreID]time.Duration
		ticks  int
		yields bool
	}{
		{map[base.StoreID]time.Duration{1: 0, 2: 0, 3: slow}, 30, false},
		{map[base.StoreID]time.Duration{1: 0, 3: slow}, 10, false},
		{map[base.StoreID]time.Duration{1: slow, 2: 0}, 10, true},
		{map[base.StoreID]time.Duration{1: time.Hour, 2: time.Hour}, 30 / maxSlowdown, false},
	} {
		s.SetSyncTimes(tc.syncs)
		if ticks, yields := w.slowedTicks(r, 30), s.hasQuickerVoter(r); ticks != tc.ticks || yields != tc.yields {
			t.Errorf("%+v: %d of 30 ticks count, and yields is %t", tc, ticks, yields)
		}
	}
}

func TestOneElectionIsEnoughBeforeASlowDiskIsKnown(t *testing.T) {
	for _, late := range [][]raftpb.MessageType{{raftpb.MsgVoteResp}, {raftpb.MsgAppResp, raftpb.MsgHeartbeatResp}} {
		t.Run(late[0].String(), func(t *testing.T) {
			c, ids := manyShards(t, 1)
			quick, slow := c.nodes[2], c.nodes[3]
			r := quick.store.replicas.lookup(ids[0])
			term := r.worker.term
			var held []raftwire.RaftMessage
			slow.filter(func(m *raftwire.RaftMessage) bool {
				if slices.Contains(late, m.Msg.Type) {
					held = append(held, *m)
					return false
				}
				return true
			})
			slow.store.PauseLeading(true)
			c.stop(c.nodes[1])
			c.until("the slow voter responds", func() bool { return len(held) > 0 && r.worker.term > term })
			c.ticks(quick.store.cfg.ElectionTick * 5 / 2)
			slow.filter(func(*raftwire.RaftMessage) bool { return true })
			quick.store.Step(held)
			c.put(ids[0], "0000/a", "1")
			if got := r.worker.term; got != term+1 {
				t.Errorf("the election has taken %d terms", got-term)
			}
		})
	}
}

func TestANewLeaderRepeatsLostMessagesWhileItWaitsForItsQuorum(t *testing.T) {
	c, ids := manyShards(t, 1)
	next := c.nodes[2]
	r, cfg, lossy := next.store.replicas.lookup(ids[0]), &next.store.cfg, true
	next.filter(func(m *raftwire.RaftMessage) bool { return !lossy || !fromLeader(m.Msg.Type) })
	c.nodes[3].store.PauseLeading(true)
	c.stop(c.nodes[1])
	c.until("n2 leads", func() bool { return r.worker.leads })
	c.ticks(cfg.ElectionTick)
	lossy = false
	c.ticks(2 * cfg.HeartbeatTick)
	if r.leaseAt(next.Boot()) == nil {
		t.Error("the leader has no lease yet")
	}
}
