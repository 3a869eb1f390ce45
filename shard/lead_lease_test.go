package shard

import (
	"fmt"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/liveness"
)

// readNow reads by a lease; ok is false if that is not possible.
func (c *cluster) readNow(n *testNode, shard base.ShardID, key string) (resp wire.Response, ok bool) {
	c.t.Helper()
	o := op(wire.OpGet, shard, key, "")
	o.Version = version(n, shard)
	out, ok := n.store.ReadNow(&o, []byte("before"), n.Boot())
	if !ok {
		if string(out) != "before" {
			c.t.Fatalf("a read that was not possible left %q", out)
		}
		return resp, false
	}
	if _, err := wire.DecodeResponse(out[len("before"):], &resp); err != nil {
		c.t.Fatal(err)
	}
	return resp, true
}

// leased waits until a shard has a leader that reads by its lease.
func (c *cluster) leased(shard base.ShardID) (n *testNode) {
	c.t.Helper()
	c.until("a lease of "+shard.String(), func() bool {
		if n = c.leader(shard); n == nil {
			return false
		}
		_, ok := c.readNow(n, shard, "-")
		return ok
	})
	return n
}

// mustReadNow reads a key by the leader's lease.
func (c *cluster) mustReadNow(n *testNode, shard base.ShardID, key, want string) {
	c.t.Helper()
	resp, ok := c.readNow(n, shard, key)
	if !ok || resp.Code != wire.OK || string(resp.Payload) != want {
		c.t.Fatalf("%s on %s: %t, %s %q, want %q", key, n.id, ok, resp.Code, resp.Payload, want)
	}
}

// liveShard is a cluster of three with shard 7, led and leased by store 1, and "a" = "1" in it.
func liveShard(t *testing.T, tune func(*Config)) (c *cluster, lead *testNode) {
	c = newCluster(t, 3, tune)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead = c.leased(7)
	if lead.id != 1 {
		t.Fatalf("led by %s", lead.id)
	}
	c.everywhere(7, "a", "1")
	return c, lead
}

// msgBetween is one from the replica on a store to that on another.
func msgBetween(shard base.ShardID, from, to base.StoreID, m raftpb.Message) raftwire.RaftMessage {
	m.From, m.To = uint64(from), uint64(to)
	return raftwire.RaftMessage{
		Shard: shard, From: base.ReplicaID(from), To: base.ReplicaID(to), FromStore: from, ToStore: to, Msg: m,
	}
}

func (c *cluster) termOf(n *testNode, shard base.ShardID) uint64 {
	return n.store.replicas.lookup(shard).worker.rn.BasicStatus().Term
}

func TestALeaderWithALeaseReadsAloneAndAtOnce(t *testing.T) {
	c, lead := liveShard(t, nil)
	sent := 0
	lead.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) { sent += len(msgs) })
	c.mustReadNow(lead, 7, "a", "1")
	if resp, ok := c.readNow(lead, 7, "absent"); !ok || resp.Code != wire.NotFound {
		t.Fatalf("absent: %t %s", ok, resp.Code)
	}
	a := newResponses(t)
	req := c.readIndex(lead, 7, a, 0)
	if ans, ok := a.of(req); !ok || ans.Code != wire.OK {
		t.Fatalf("a read index under a lease was not answered at once: %t %s", ok, ans.Code)
	}
	if sent > 0 {
		t.Fatalf("%d messages for reads", sent)
	}
	for _, id := range []base.StoreID{2, 3} {
		if _, ok := c.readNow(c.nodes[id], 7, "a"); ok {
			t.Fatalf("%s reads without leading", id)
		}
	}
	if st, _ := lead.store.Status(7); !st.Lease || !st.Leads {
		t.Fatalf("%+v", st)
	}
}

// Rule V1.
func TestAFollowerIgnoresVotesWhileItsLeaseGrantIsActive(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	granted := 0
	two.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for _, m := range msgs {
			if (m.Msg.Type == raftpb.MsgVoteResp || m.Msg.Type == raftpb.MsgPreVoteResp) && !m.Msg.Reject {
				granted++
			}
		}
	})
	term := c.termOf(two, 7)
	// A delayed response of a higher term: raft takes the term and forgets its leader.
	two.store.Step([]raftwire.RaftMessage{msgBetween(7, 3, 2, raftpb.Message{Type: raftpb.MsgAppResp, Term: term + 3})})
	two.passes()
	if st := two.store.replicas.lookup(7).worker.rn.BasicStatus(); st.Lead != 0 || st.Term != term+3 {
		t.Fatalf("leader %d in term %d", st.Lead, st.Term)
	}
	for _, typ := range []raftpb.MessageType{raftpb.MsgPreVote, raftpb.MsgVote} {
		two.store.Step([]raftwire.RaftMessage{msgBetween(7, 3, 2, raftpb.Message{
			Type: typ, Term: term + 4, Index: 1000, LogTerm: term + 3,
		})})
		two.passes()
	}
	if granted > 0 {
		t.Fatalf("%d votes were given while the promise to %s binds", granted, lead.id)
	}
	c.mustReadNow(lead, 7, "a", "1")
	// It says so, and the leader makes room.
	c.until("a leader that all follow", func() bool {
		n := c.leader(7)
		return n != nil && c.termOf(n, 7) > term+3
	})
	c.mustGet(7, "a", "1")
}

// Rule V1.
func TestFollowersOfASupportedStoreNeverCampaign(t *testing.T) {
	c, lead := liveShard(t, nil)
	term := c.termOf(lead, 7)
	lead.filter(func(m *raftwire.RaftMessage) bool { return false })
	lead.paused = true // its raft group, that is: it would step down
	for range 50 {
		c.clock.now.Add(int64(100 * time.Millisecond))
		lead.live.Tick(lead.Boot())
		c.heartbeat()
		c.each(func(n *testNode) { n.store.tick(true) })
		c.settle()
	}
	for _, id := range []base.StoreID{2, 3} {
		if got := c.termOf(c.nodes[id], 7); got != term {
			t.Fatalf("%s is in term %d, was in %d", id, got, term)
		}
	}
	lead.paused = false
	lead.filter(nil)
	c.put(7, "b", "2")
}

// Rule V2.
func TestAResponseGivenUnderAnEarlierEpochDoesNotCount(t *testing.T) {
	c, lead := liveShard(t, func(cfg *Config) { cfg.ElectionTick = 60 })
	old := map[base.StoreID]uint64{}
	for _, id := range []base.StoreID{2, 3} {
		old[id] = lead.live.Held(id).Epoch
		c.nodes[id].filter(func(m *raftwire.RaftMessage) bool { return false }) // no responses, no votes
	}
	lead.mute = true
	c.until("support lapses", func() bool {
		return c.nodes[2].live.Epoch(1, c.nodes[2].Boot()) == 0 && c.nodes[3].live.Epoch(1, c.nodes[3].Boot()) == 0
	})
	if _, ok := c.readNow(lead, 7, "a"); ok {
		t.Fatal("it reads without support")
	}
	lead.mute = false
	c.until("support is back", func() bool {
		for id, epoch := range old {
			if s := lead.live.Held(id); s.Epoch == epoch || s.Until <= lead.Boot() {
				return false
			}
		}
		return true
	})
	for range 3 {
		if _, ok := c.readNow(lead, 7, "a"); ok {
			t.Fatal("the promises of an earlier epoch count")
		}
		c.tick()
	}
	for _, id := range []base.StoreID{2, 3} {
		c.nodes[id].filter(nil)
	}
	c.mustReadNow(c.leased(7), 7, "a", "1")
}

// Rule V2.
func TestAFollowerWithoutTheTermsFirstEntryDoesNotCount(t *testing.T) {
	c, lead := liveShard(t, nil)
	// The next leader's appends get no responses; its heartbeats do, with lease acks.
	for _, id := range []base.StoreID{1, 3} {
		c.nodes[id].filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgAppResp || m.ToStore != 2 })
	}
	two := c.nodes[2]
	_ = c.transfer(lead, 7, 2)
	c.until("it leads", func() bool { return two.store.replicas.lookup(7).lead.Load().leads })
	for range 5 {
		c.tick()
		if r := two.store.replicas.lookup(7); r.leaseAt(two.Boot()) != nil {
			t.Fatal("it counts followers that may not have its log")
		}
	}
	for _, id := range []base.StoreID{1, 3} {
		c.nodes[id].filter(nil)
	}
	c.leased(7)
}

// Rule V3.
func TestALeaseReadSeesTheTermsFirstEntryApplied(t *testing.T) {
	_, lead := liveShard(t, nil)
	r := lead.store.replicas.lookup(7)
	first := r.lease.Load().first
	r.commit.Store(first - 1) // as it is in the moment in which the quorum is counted, before it is published
	if index, ok := r.leaseIndex(); !ok || index < first {
		t.Fatalf("index %d, %t, the term begins at %d", index, ok, first)
	}
	r.applied.Store(first - 1)
	o := op(wire.OpGet, 7, "a", "")
	if _, ok := lead.store.ReadNow(&o, nil, lead.Boot()); ok {
		t.Fatal("it reads before the first entry of its term is applied")
	}
}

// Rule V3.
func TestEveryHalfOfAJointConfigurationNeedsACountedQuorum(t *testing.T) {
	c := newCluster(t, 5, nil)
	one := c.nodes[1]
	good := func(id base.StoreID) leaseVoter { return leaseVoter{id, one.live.Held(id).Epoch} }
	stale := func(id base.StoreID) leaseVoter { return leaseVoter{id, one.live.Held(id).Epoch - 1} }
	half := func(voters int, self bool, others ...leaseVoter) leaseHalf { return leaseHalf{voters, self, others} }
	for name, tc := range map[string]struct {
		l    lease
		want bool
	}{
		"alone":                         {lease{halves: [2]leaseHalf{half(1, true)}}, true},
		"one of three":                  {lease{halves: [2]leaseHalf{half(3, true)}}, false},
		"two of three":                  {lease{halves: [2]leaseHalf{half(3, true, good(2))}}, true},
		"two of three, one stale":       {lease{halves: [2]leaseHalf{half(3, true, stale(2))}}, false},
		"not a voter itself, one":       {lease{halves: [2]leaseHalf{half(3, false, good(2))}}, false},
		"not a voter itself, two":       {lease{halves: [2]leaseHalf{half(3, false, good(2), good(3))}}, true},
		"two of four":                   {lease{halves: [2]leaseHalf{half(4, true, good(2))}}, false},
		"joint, both":                   {lease{halves: [2]leaseHalf{half(3, true, good(2)), half(3, true, good(4))}}, true},
		"joint, only the incoming":      {lease{halves: [2]leaseHalf{half(3, true, good(2)), half(3, true, stale(4))}}, false},
		"joint, only the outgoing":      {lease{halves: [2]leaseHalf{half(3, false, good(2)), half(3, true, good(4))}}, false},
		"joint, on its way out, a half": {lease{halves: [2]leaseHalf{half(3, false, good(2), good(3)), half(3, true)}}, false},
	} {
		if got := tc.l.holds(one.live, one.Boot()); got != tc.want {
			t.Errorf("%s: %t", name, got)
		}
	}
	l := lease{halves: [2]leaseHalf{half(3, true, good(2))}}
	if l.holds(one.live, one.live.Held(2).Until) {
		t.Error("it holds when its time is over")
	}
}

// Rule V4.
func TestATransferEndsTheLeaseOfTheTerm(t *testing.T) {
	c, lead := liveShard(t, nil)
	term := c.termOf(lead, 7)
	orders := 0
	lead.filter(func(m *raftwire.RaftMessage) bool { // what leaves with a lease is checked on the way here
		if m.Msg.Type == raftpb.MsgTimeoutNow {
			orders++
			return orders > 1 // the first one is lost
		}
		return true
	})
	ch := c.transfer(lead, 7, 2)
	c.settle()
	if orders != 1 {
		t.Fatalf("%d orders", orders)
	}
	ticks := 0
	for ; c.termOf(lead, 7) == term; ticks++ {
		if _, ok := c.readNow(lead, 7, "a"); ok {
			t.Fatal("it reads by a lease that it has given up")
		}
		if ticks > 2*lead.store.cfg.ElectionTick {
			t.Fatal("the leadership without a lease stays")
		}
		c.tick()
	}
	<-ch
	if orders < 2 {
		t.Error("it does not try to hand over again")
	}
	c.mustReadNow(c.leased(7), 7, "a", "1")
	t.Logf("a new term after %d ticks", ticks)
}

// Rule V4.
func TestALeaderThatCannotHandOverFreesItsFollowers(t *testing.T) {
	c, lead := liveShard(t, nil)
	term := c.termOf(lead, 7)
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgTimeoutNow })
	_ = c.transfer(lead, 7, 2)
	ticks := 0
	for c.settle(); lead.store.replicas.lookup(7).worker.leads; ticks++ {
		if ticks > 2*lead.store.cfg.ElectionTick {
			t.Fatal("it leads without a lease for more than two election timeouts")
		}
		c.tick()
	}
	for ; c.leader(7) == nil || c.termOf(c.leader(7), 7) == term; ticks++ {
		if ticks > 45 { // without V8 the followers keep their promises for a check's time
			t.Fatal("no other leader")
		}
		c.tick()
	}
	if c.leased(7) == lead {
		t.Log("the old leader won again")
	}
	t.Logf("another term leads after %d ticks", ticks)
}

// Rule V4.
func TestAnOnlyVoterRegainsItsLeaseAfterAFailedTransfer(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	lead := c.leased(7)
	term := c.termOf(lead, 7)
	lead.store.replicas.lookup(7).giveUpLease() // as if the target had been removed since
	c.put(7, "a", "2")
	c.until("a term with a lease", func() bool { return c.termOf(lead, 7) > term && c.leased(7) == lead })
	c.mustReadNow(lead, 7, "a", "2")
}

// Rule V5.
func TestAReadWaitsForTheCommitIndexThatIsKnownWhenItArrives(t *testing.T) {
	c, lead := liveShard(t, nil)
	lead.lazy = true // apply stands still there
	a := newResponses(t)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), a, 0)
	c.until("committed", func() bool {
		r := lead.store.replicas.lookup(7)
		return r.commit.Load() > r.applied.Load() && c.nodes[2].store.replicas.lookup(7).applied.Load() >= r.commit.Load()
	})
	if _, ok := c.readNow(lead, 7, "a"); ok {
		t.Fatal("it reads before what is committed is applied")
	}
	req := c.readIndex(lead, 7, a, 0)
	c.tick()
	if _, ok := a.of(req); ok {
		t.Fatal("a read index is answered before what is committed is applied")
	}
	lead.lazy = false
	c.until("the answer", func() bool { _, ok := a.of(req); return ok })
	c.mustReadNow(lead, 7, "a", "2")
}

// Rule V5.
func TestALeaderSlowToApplyASplitDoesNotReadWhatItGaveAway(t *testing.T) {
	c, lead := liveShard(t, nil)
	lead.lazy = true
	ch := c.split(lead, 7, SplitSide{ID: 8, Start: base.UserKey([]byte("m"))})
	right := func() *testNode {
		for _, id := range []base.StoreID{2, 3} {
			if r := c.nodes[id].store.replicas.lookup(8); r != nil && r.lead.Load().leads {
				return c.nodes[id]
			}
		}
		return nil
	}
	c.until("the right side is led elsewhere", func() bool {
		if n := c.nodes[2]; n.store.replicas.lookup(8) != nil {
			_ = n.store.call(n.store.replicas.lookup(8), func(r *replica) { r.worker.campaign = campaignIfLeaderless })
		}
		return right() != nil
	})
	a := newResponses(t)
	o := op(wire.OpPut, 8, "x", "new")
	o.Version = version(right(), 8)
	req := c.write(right(), o, a, 0)
	c.until("a write there", func() bool { _, ok := a.of(req); return ok })
	if ans, _ := a.of(req); ans.Code != wire.OK {
		t.Fatal(ans.Code)
	}
	o = op(wire.OpGet, 7, "x", "")
	if out, ok := lead.store.ReadNow(&o, nil, lead.Boot()); ok {
		t.Fatalf("it answers for the range that it gave away: %q", out)
	}
	lead.lazy = false
	c.splitOutcome(ch)
	if ans, ok := c.readNow(lead, 7, "x"); ok && ans.Code != wire.EpochMismatch {
		t.Fatalf("%s", ans.Code)
	}
}

// Rule V6.
func TestAPauseAfterTheViewWasOpenedIsNoticed(t *testing.T) {
	c, lead := liveShard(t, nil)
	o := op(wire.OpGet, 7, "a", "")
	now := lead.Boot()
	reads := 0
	lead.onBoot = func() { // the process stands still just before the last look at the clock
		if reads++; reads == 1 {
			c.clock.now.Add(int64(2 * time.Second))
		}
	}
	out, ok := lead.store.ReadNow(&o, nil, now)
	lead.onBoot = nil
	if ok || len(out) > 0 {
		t.Fatalf("it answers after a pause: %q", out)
	}
	if reads == 0 {
		t.Fatal("the clock was not read")
	}
}

// Rule V8.
func TestALeadershipThatEndsIsToldToTheFollowers(t *testing.T) {
	c, lead := liveShard(t, nil)
	lead.store.faults.fault(lead.store.replicas.lookup(7), "as by a damaged disk", nil)
	lead.store.pool.Enqueue(7)
	ticks := 0
	for c.settle(); c.leader(7) == nil; ticks++ {
		if ticks > 12 {
			t.Fatal("the followers go on supporting a live store whose replica is gone")
		}
		c.tick()
	}
	c.leased(7)
	t.Logf("another leader after %d ticks", ticks)
	lead.faults = nil
}

// A release that is late may find a later replica of the shard, which the leader may count: it keeps its promise.
// Rule V8.
func TestAReleaseOfAnEarlierReplicaEndsNoLeaseGrant(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	r, term := two.store.replicas.lookup(7), c.termOf(lead, 7)
	two.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term, Follower: r.id + 1}})
	two.passes()
	if r.activeGrant(two.Boot()) == nil || r.worker.election.queued {
		t.Fatal("the promise has ended")
	}
	two.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term, Follower: r.id}})
	two.passes()
	if r.activeGrant(two.Boot()) != nil {
		t.Fatal("its own release did not end the promise")
	}
}

// The stores of all others hear at once that the leader of before leads no more, maybe before they hear of the next one: the
// target of a transfer must not meet candidates because of that.
// Rule V8.
func TestAReleasedFollowerFirstWaitsForTheNextLeader(t *testing.T) {
	c, lead := liveShard(t, nil)
	three := c.nodes[3] // whose turn is the first
	r, term := three.store.replicas.lookup(7), c.termOf(lead, 7)
	if rank, ok := three.store.workerOf(7).queue.rank(r, 1); !ok || rank != 0 {
		t.Fatalf("turn %d (%t)", rank, ok)
	}
	three.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term}})
	three.passes()
	if st := r.worker.rn.BasicStatus(); st.RaftState != raft.StateFollower || !r.worker.election.queued {
		t.Fatalf("%s at once", st.RaftState)
	}
	three.filter(func(*raftwire.RaftMessage) bool { return false })
	ticks := 0
	for ; r.worker.rn.BasicStatus().RaftState == raft.StateFollower; ticks++ {
		if ticks > 3*rankTicks {
			t.Fatal("it never stands")
		}
		c.clock.now.Add(int64(three.store.cfg.Tick))
		three.store.tick(true)
		three.passes()
	}
	if ticks < rankTicks {
		t.Errorf("it stands after %d ticks", ticks)
	}
}

// A follower whose disk stood still steps its leader's last messages long after the release, and grants the lease again.
// Rule V8.
func TestAFollowerThatIgnoresACandidateAsksAboutItsLeader(t *testing.T) {
	c, lead := liveShard(t, nil)
	term, three := c.termOf(lead, 7), c.nodes[3]
	three.filter(func(*raftwire.RaftMessage) bool { return false }) // nobody can be elected meanwhile
	lead.store.faults.fault(lead.store.replicas.lookup(7), "as by a damaged disk", nil)
	lead.store.pool.Enqueue(7)
	lead.faults = nil
	election := three.store.cfg.ElectionTick
	c.ticks(2 * election)
	three.store.Step([]raftwire.RaftMessage{msgBetween(7, 1, 3, raftpb.Message{Type: raftpb.MsgHeartbeat, Term: term})})
	three.passes()
	if three.store.replicas.lookup(7).activeGrant(three.Boot()) == nil {
		t.Fatal("the late heartbeat has got no lease grant")
	}
	three.filter(nil)
	w, r := c.nodes[2].on()
	w.queue.addElection(r, 1)
	for ticks := 0; c.leader(7) == nil; ticks++ {
		if ticks > election {
			t.Fatal("store 3 goes on waiting for a leader that is gone")
		}
		c.tick()
	}
}

// A release goes by another lane than appends, and overtakes them.
// Rule V8.
func TestALateAppendOfALeaderThatGaveUpStopsNoElection(t *testing.T) {
	c, _ := liveShard(t, nil)
	three := c.nodes[3]
	r, term := three.store.replicas.lookup(7), c.termOf(three, 7)
	three.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term}})
	three.passes()
	three.store.Step([]raftwire.RaftMessage{msgBetween(7, 1, 3, raftpb.Message{Type: raftpb.MsgHeartbeat, Term: term})})
	three.passes()
	if r.grant.Load() != nil || !r.worker.election.queued {
		t.Fatalf("promise %v, queued %t", r.grant.Load(), r.worker.election.queued)
	}
	three.filter(func(*raftwire.RaftMessage) bool { return false })
	for ticks := 0; r.worker.rn.BasicStatus().RaftState == raft.StateFollower; ticks++ {
		if ticks > 3*rankTicks {
			t.Fatal("it does not stand in its turn")
		}
		c.clock.now.Add(int64(three.store.cfg.Tick))
		three.store.tick(true)
		three.passes()
	}
}

// What takes the place of a replica that has stopped must not inherit a promise that nobody counts on any more.
// Rule V8.
func TestAReleaseReachesAReplicaThatHasStopped(t *testing.T) {
	c, lead := liveShard(t, nil)
	three := c.nodes[3]
	r, term := three.store.replicas.lookup(7), c.termOf(lead, 7)
	three.store.faults.fault(r, "a test", nil)
	three.store.pool.Enqueue(7)
	three.passes()
	three.faults = nil
	if !r.worker.disposed() || r.activeGrant(three.Boot()) == nil {
		t.Fatalf("disposed %t, bound %v", r.worker.disposed(), r.activeGrant(three.Boot()))
	}
	three.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term}})
	three.passes()
	if r.activeGrant(three.Boot()) != nil || r.worker.election.queued {
		t.Fatalf("bound %v, queued %t", r.activeGrant(three.Boot()), r.worker.election.queued)
	}
}

// Rule V8.
func TestAskedAStoreSaysWhatItDoesNotLead(t *testing.T) {
	c, lead := liveShard(t, nil)
	term := c.termOf(lead, 7)
	g := liveness.Group{Shard: 7, Term: term}
	mine := liveness.Group{Shard: 7, Term: term, Follower: 2}
	if got := c.nodes[2].store.follows(1); len(got) != 1 || got[0] != mine {
		t.Fatalf("store 2 follows %v on store 1", got)
	}
	if got := c.nodes[2].store.follows(3); len(got) != 0 {
		t.Fatalf("store 2 follows %v on store 3", got)
	}
	for _, tc := range []struct {
		n    *testNode
		g    liveness.Group
		want bool
	}{{lead, g, true}, {lead, mine, true}, {lead, liveness.Group{Shard: 7, Term: term - 1}, false}, {lead, liveness.Group{Shard: 9, Term: 1}, false},
		{c.nodes[2], g, false}} {
		if got := tc.n.store.leads(tc.g); got != tc.want {
			t.Errorf("%s leads %v: %t", tc.n.id, tc.g, got)
		}
	}
}

// Rule V13.
func TestALeaderThatIsNoVoterHoldsNoLease(t *testing.T) {
	c, lead := liveShard(t, nil)
	r := lead.store.replicas.lookup(7)
	lead.store.call(r, func(r *replica) {
		r.worker.nonvoter = true
		lead.store.workerOf(7).publishLease(r)
	})
	c.drain()
	if _, ok := c.readNow(lead, 7, "a"); ok {
		t.Fatal("it reads by a lease")
	}
}

// Rule V13.
func TestAQueuedElectionIsCheckedAgainWhenItsTurnComes(t *testing.T) {
	c, lead := liveShard(t, nil)
	term := c.termOf(lead, 7)
	// Both followers lose the leader's store for a moment, and have it back before their turn.
	for _, id := range []base.StoreID{2, 3} {
		n := c.nodes[id]
		epoch := n.live.Epoch(1, n.Boot())
		n.store.onLapse(1, epoch)
	}
	c.ticks(30)
	if got := c.termOf(lead, 7); got != term || c.leader(7) != lead {
		t.Fatalf("term %d, was %d", got, term)
	}
}

func TestMovesKeepLeasesSafe(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	for i := range 3 {
		c.put(7, "k", fmt.Sprint(i))
		lead := c.leased(7)
		from, to := base.StoreID(0), base.StoreID(0)
		d := c.desc(7)
		for _, id := range c.ids() {
			if _, ok := d.ReplicaOn(id); !ok {
				to = id
			} else if id != lead.id || i == 2 {
				from = id
			}
		}
		c.mustChange(7, ReplicaChange{Op: AddLearner, Store: to})
		c.everywhere(7, "k", fmt.Sprint(i))
		c.mustChange(7, ReplicaChange{Op: Promote, Store: to}, ReplicaChange{Op: Demote, Store: from})
		c.until("the joint configuration is left", func() bool { return c.leader(7) != nil && !isJoint(c.desc(7)) })
		c.mustChange(7, ReplicaChange{Op: Remove, Store: from})
		c.mustReadNow(c.leased(7), 7, "k", fmt.Sprint(i))
	}
}

// on returns a store's replica of shard 7 and its worker, which runs on the test's goroutine.
func (n *testNode) on() (w *worker, r *replica) {
	return n.store.workerOf(7), n.store.replicas.lookup(7)
}

func (n *testNode) state() raft.StateType {
	_, r := n.on()
	return r.worker.rn.BasicStatus().RaftState
}

// Rule V2.
func TestOnlyLeaseAcksOfTheTermCountAndNoneReplacesALaterOne(t *testing.T) {
	c, lead := liveShard(t, nil)
	_, r := lead.on()
	was, term := r.worker.leading.ackOf(3), c.termOf(lead, 7)
	for what, tc := range map[string]struct{ term, epoch, commit uint64 }{
		"a later epoch in the term before": {term - 1, was.epoch + 1, was.commit},
		"the same, and commit index":       {term - 1, was.epoch, was.commit + 1},
		"an earlier epoch":                 {term, was.epoch - 1, was.commit + 1},
		"no epoch":                         {term, 0, 0},
		"an earlier commit index":          {term, was.epoch, was.commit - 1},
	} {
		m := msgBetween(7, 3, 1, raftpb.Message{Type: raftpb.MsgHeartbeatResp, Term: tc.term})
		m.LeaseAck = raftwire.LeaseAck{Epoch: tc.epoch, Commit: tc.commit}
		lead.store.Step([]raftwire.RaftMessage{m})
		lead.passes()
		if got := r.worker.leading.ackOf(3); got.epoch != was.epoch || got.commit != was.commit {
			t.Fatalf("%s: %+v, was %+v", what, got, was)
		}
	}
}

// Rule V2.
func TestALeaseAckGoesToTheLeaderOfItsTermAlone(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	w, r := two.on()
	p, term := r.grant.Load(), c.termOf(lead, 7)
	timestamp := func(to base.StoreID, m raftpb.Message) uint64 { return w.leaseAck(r, &m, to).Epoch }
	good := raftpb.Message{Type: raftpb.MsgAppResp, To: 1, Term: term}
	if got := timestamp(1, good); got != p.epoch || got == 0 {
		t.Fatalf("lease ack of %x, promised under %x", got, p.epoch)
	}
	later, other, vote := good, good, good
	later.Term++
	other.To = 3
	vote.Type = raftpb.MsgVoteResp
	for what, got := range map[string]uint64{
		"a later term":    timestamp(1, later),
		"another replica": timestamp(1, other),
		"another store":   timestamp(3, good),
		"a vote":          timestamp(1, vote),
	} {
		if got != 0 {
			t.Errorf("%s: lease ack of %x", what, got)
		}
	}
	// What was to be said in the old term is no promise once raft has moved on.
	two.store.Step([]raftwire.RaftMessage{msgBetween(7, 3, 2, raftpb.Message{Type: raftpb.MsgAppResp, Term: term + 1})})
	two.passes()
	if got := timestamp(1, good); got != 0 || r.grant.Load() != p {
		t.Errorf("lease ack of %x in term %d", got, c.termOf(two, 7))
	}
}

// Rule V9.
func TestWhatKeepsALeaderAwake(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	w, r := lead.on()
	rw := &r.worker
	rests := func() bool { return w.maySkipTicks(r) && w.mayQuiesce(r) }
	third := func() *followerAck {
		for i := range rw.leading.acks {
			if rw.leading.acks[i].replica == 3 {
				return &rw.leading.acks[i]
			}
		}
		t.Fatal("no lease ack")
		return nil
	}
	if !rests() {
		t.Fatal("it sleeps though it may not")
	}
	lease := r.lease.Load()
	for what, f := range map[string]func() (undo func()){
		"a promise of an earlier epoch": func() func() { third().epoch--; return func() { third().epoch++ } },
		"an earlier commit index":       func() func() { third().commit--; return func() { third().commit++ } },
		"no lease":                      func() func() { r.lease.Store(nil); return func() { r.lease.Store(lease) } },
		"a conf change that is not applied": func() func() {
			was := rw.confEntry
			rw.confEntry = r.applied.Load() + 1
			return func() { rw.confEntry = was }
		},
		"its turn to stand":        func() func() { rw.election.queued = true; return func() { rw.election.queued = false } },
		"an election to call":      func() func() { rw.campaign = campaignIfLeaderless; return func() { rw.campaign = noCampaign } },
		"leaderships to give up":   func() func() { lead.store.paused.Store(true); return func() { lead.store.paused.Store(false) } },
		"a disk that stands still": func() func() { lead.store.stalled.Store(true); return func() { lead.store.stalled.Store(false) } },
	} {
		undo := f()
		if rests() {
			t.Errorf("it may sleep with %s", what)
		}
		if undo(); !rests() {
			t.Fatalf("it may not sleep without %s", what)
		}
	}
	// One that is down has missed its chance: it is fed when it is back.
	c.stop(c.nodes[3])
	c.until("its support is over", func() bool { return lead.live.Held(3).Until <= lead.Boot() })
	c.until("the others sleep", func() bool { return c.asleep(7) })
	if third().commit--; !rests() {
		t.Error("a follower that is down keeps its leader awake")
	}
}

// Rule V9.
func TestWhatKeepsAFollowerAwake(t *testing.T) {
	c, _ := liveShard(t, nil)
	c.untilAsleep(7)
	w, r := c.nodes[2].on()
	good := *r.grant.Load()
	for what, tc := range map[string]struct {
		p    *leaseGrant
		want bool
	}{
		"its promise to its leader":     {&good, true},
		"no promise":                    {nil, false},
		"a promise of an earlier epoch": {&leaseGrant{good.store, good.replica, good.term, good.epoch - 1}, false},
		"a promise to another":          {&leaseGrant{good.store, good.replica + 1, good.term, good.epoch}, false},
		"a promise to one of before":    {&leaseGrant{good.store, good.replica, good.term - 1, good.epoch}, false},
	} {
		if r.grant.Store(tc.p); w.maySkipTicks(r) != tc.want {
			t.Errorf("with %s it may sleep: %t", what, !tc.want)
		}
	}
	r.grant.Store(&good)
}

// A leader that loses its quorum must find that out, though all that it lacks is on stores that are down.
// Rule V9.
func TestALeaderWithoutALeaseDoesNotQuiesce(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	c.net.Isolate(1)
	_, r := lead.on()
	c.until("it steps down", func() bool { return !r.worker.leads })
	c.net.HealAll()
	c.mustReadNow(c.leased(7), 7, "a", "1")
}

// A leader gets its ticks even where followers get none of those that fire: on a store that keeps quiet.
// Rule V11.
func TestALeaderOnAQuietStoreSendsAgainWhatWasLost(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	two.recorded = 10 * time.Minute
	c.crash(two, 100)
	c.start(two)
	c.until("it is counted, and supported", func() bool {
		s, one, three := lead.live.Held(2), two.live.Held(1), two.live.Held(3)
		return s != nil && one != nil && three != nil && s.Until > lead.Boot() && lead.store.replicas.lookup(7).counts(2, s.Epoch)
	})
	if res := c.outcome(c.transfer(lead, 7, 2)); res.err != nil {
		t.Fatal(res.err)
	}
	if w, r := two.on(); !w.inQuietPeriod(r) || c.leased(7) != two {
		t.Fatal("it does not lead, or need not keep quiet")
	}
	lost := 0
	two.filter(func(m *raftwire.RaftMessage) bool {
		if m.Msg.Type == raftpb.MsgApp && lost < 3 {
			lost++
			return false
		}
		return true
	})
	c.put(7, "a", "2")
	c.everywhere(7, "a", "2")
}

// Rule V13.
func TestAQueuedElectionStartsOnlyIfItIsStillNeeded(t *testing.T) {
	c, _ := liveShard(t, nil)
	w, r := c.nodes[3].on() // whose turn is the first
	rw := &r.worker
	kept := r.grant.Load()
	for what, f := range map[string]func() (undo func()){
		"its leader's store is supported": func() func() { r.grant.Store(kept); return func() {} },
		"there is another term":           func() func() { rw.term++; return func() { rw.term-- } },
		"it leads":                        func() func() { rw.leads = true; return func() { rw.leads = false } },
	} {
		r.grant.Store(nil)
		w.queue.addElection(r, 1)
		undo := f()
		before := w.queue.woken
		_, waits := w.queue.startElectionIfDue(r)
		cost := w.queue.woken - before
		if undo(); waits || cost > 0 || rw.election.queued || rw.campaign != noCampaign {
			t.Errorf("%s: waits %t, stands %d", what, waits, rw.campaign)
		}
	}
	r.grant.Store(nil)
	w.queue.addElection(r, 1)
	before := w.queue.woken
	_, waits := w.queue.startElectionIfDue(r)
	if cost := w.queue.woken - before; waits || cost != 1 || rw.campaign != campaignNow {
		t.Errorf("with reason: waits %t, stands %d", waits, rw.campaign)
	}
	rw.campaign = noCampaign
	r.grant.Store(kept)
}

// Rule V13.
func TestACandidateChecksForALeaderBeforeItCampaigns(t *testing.T) {
	c, _ := liveShard(t, nil)
	two := c.nodes[2]
	w, r := two.on()
	kept := r.grant.Load()
	for what, f := range map[string]func(){
		"its promise binds": func() { r.worker.campaign = campaignNow },
		"it knows a leader": func() { r.worker.campaign = campaignIfLeaderless; r.grant.Store(nil) },
	} {
		f()
		w.queue.startCampaign(r)
		if got := two.state(); got != raft.StateFollower || r.worker.campaign != noCampaign {
			t.Fatalf("%s, and it is %s", what, got)
		}
		r.grant.Store(kept)
	}
	// One that keeps quiet stands later.
	two.recorded = 10 * time.Minute
	c.crash(two, 100)
	c.start(two)
	two.passes()
	w, r = two.on()
	r.worker.campaign = campaignNow
	if w.queue.startCampaign(r); two.state() != raft.StateFollower || r.worker.campaign != campaignNow {
		t.Fatalf("it keeps quiet, and is %s", two.state())
	}
	r.worker.campaign = noCampaign
}

func TestACandidateThatNobodyAnswersAsksAgain(t *testing.T) {
	c, lead := liveShard(t, nil)
	three := c.nodes[3]
	c.nodes[2].filter(func(*raftwire.RaftMessage) bool { return false })
	asked := 0
	three.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if to == 2 && msgs[i].Msg.Type == raftpb.MsgPreVote {
				asked++
			}
		}
	})
	c.crash(lead, 100)
	c.until("it stands", func() bool { return asked > 0 })
	for range campaignAttempts * campaignTicks { // less than raft itself would wait
		c.tick()
	}
	if asked < campaignAttempts {
		t.Fatalf("%d requests", asked)
	}
}

func TestOfTwoCandidatesThatAreEqualOneYields(t *testing.T) {
	for _, id := range []base.StoreID{2, 3} {
		c, lead := liveShard(t, nil)
		n := c.nodes[id]
		other := 5 - id
		n.filter(func(*raftwire.RaftMessage) bool { return false })
		c.nodes[other].filter(func(*raftwire.RaftMessage) bool { return false })
		c.crash(lead, 100)
		c.until("it stands", func() bool { return n.state() == raft.StatePreCandidate })
		w, r := n.on()
		r.worker.retries = campaignAttempts
		_, last := r.worker.log.Bounds()
		term, err := r.worker.log.Term(last)
		if err != nil {
			t.Fatal(err)
		}
		m := inMessage{store: other, msg: raftpb.Message{
			Type: raftpb.MsgPreVote, From: uint64(other), To: uint64(id), Term: r.worker.term + 1, LogTerm: term, Index: last,
		}}
		yields := prefers(r, base.ReplicaID(other))
		if yields == (id == 3) {
			t.Fatalf("store %s yields: %t", id, yields)
		}
		if got := w.queue.admitsUnboundVote(r, &m); got != yields || (r.worker.deferring > 0) != yields {
			t.Fatalf("store %s lets the other pass: %t, and waits for %d ticks", id, got, r.worker.deferring)
		}
		if !yields {
			m.msg.Index++ // a better one goes first
			if !w.queue.admitsUnboundVote(r, &m) || r.worker.deferring == 0 {
				t.Fatal("it does not yield to one that has more")
			}
		}
		if w.queue.retryCampaign(r, rankTicks-1); r.worker.rn.HasReady() {
			t.Fatal("it does not wait")
		}
		if w.queue.retryCampaign(r, 1); !r.worker.rn.HasReady() {
			t.Fatal("it does not ask when the other has had its time")
		}
		n.passes()
	}
}

// A follower in a higher term owes its leader silence until that one knows; a leader that sleeps is not going to ask.
func TestALeaderThatSleepsIsToldOfAHigherTermUntilItKnows(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.untilAsleep(7)
	two, term := c.nodes[2], c.termOf(lead, 7)
	lost := 0
	two.filter(func(m *raftwire.RaftMessage) bool {
		if m.Msg.Type == raftpb.MsgAppResp && m.Msg.Term > term && lost < 2 {
			lost++
			return false
		}
		return true
	})
	two.store.Step([]raftwire.RaftMessage{msgBetween(7, 3, 2, raftpb.Message{Type: raftpb.MsgAppResp, Term: term + 3})})
	c.until("a leader that all follow", func() bool {
		n := c.leader(7)
		return n != nil && c.termOf(n, 7) > term+3
	})
	if lost != 2 {
		t.Fatalf("%d reminders were lost", lost)
	}
}
