package shard

import (
	"runtime"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/liveness"
)

// Each of these tests holds one rule of leases that nothing else holds: it fails when that rule alone is taken out of the
// code. They build the one order of events in which the rule matters.

// syncsDone runs a store's workers until the syncs that were held are finished.
func (n *testNode) syncsDone() {
	for n.store.workers[0].syncing > 0 {
		n.store.pool.Poll(0)
		runtime.Gosched()
	}
}

// moveLeadership transfers a shard and waits until the target leads and a quorum follows it.
func (c *cluster) moveLeadership(from *testNode, shard base.ShardID, to base.StoreID) {
	c.t.Helper()
	ch := c.transfer(from, shard, to)
	c.until("the leadership has moved to "+to.String(), func() bool { return len(ch) > 0 && c.leader(shard) == c.nodes[to] })
}

// A follower learns of a commit from the leader's messages. If those left first, a follower could answer a read with the new
// value, and the leader a later one with the old value.
func TestReadersAtTheLeaderKnowACommitBeforeFollowersDo(t *testing.T) {
	c, lead := liveShard(t, nil)
	a := newResponses(t)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), a, time.Hour)
	lead.store.pool.Poll(0)
	lead.syncsDone()
	lead.paused = true
	c.settle() // the followers have the entry, and their responses wait at the leader
	release := c.holdSyncs(lead)
	c.write(lead, op(wire.OpPut, 7, "b", "1"), a, time.Hour)
	lead.store.pool.Poll(0) // the sync of "b" hangs; its appends, which carry the commit of "a", have left
	c.settle()
	for _, id := range []base.StoreID{2, 3} {
		if v, _ := c.local(c.nodes[id], 7, "a"); v != "2" {
			t.Fatalf("%s has %q: the commit index has not reached it", id, v)
		}
	}
	if ans, ok := c.readNow(lead, 7, "a"); ok && string(ans.Payload) == "1" {
		t.Errorf("the leader reads %q by its lease; followers have the next value", ans.Payload)
	}
	lead.paused = false
	release()
	c.until("answers", func() bool { return a.missing() == 0 })
}

// With a learner beside it, the only voter elects itself without asking anybody. Its appends must wait for its term: after
// a crash it could lead in the same term again, with other entries at the same indexes.
func TestNoMessageLeavesBeforeItsTermIsOnDisk(t *testing.T) {
	c := newCluster(t, 2, nil)
	c.create(withLearner(7))
	c.put(7, "a", "1")
	c.settle()
	n := c.nodes[1]
	c.crash(n, 100)
	c.start(n)
	c.pass(n.live.QuietUntil() - n.Boot()) // V7
	term := n.store.replicas.lookup(7).worker.term
	n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if m := msgs[i].Msg; m.Term > term && m.Type != raftpb.MsgPreVote {
				t.Errorf("%s of term %d left with %d entries, term %d is on disk", m.Type, m.Term, len(m.Entries), term)
			}
		}
	})
	release := c.holdSyncs(n)
	w, r := n.on()
	r.worker.campaign = campaignIfLeaderless
	n.store.call(r, func(r *replica) { // in the step in which it is elected, as if several ticks had come at once
		for range w.store.cfg.HeartbeatTick {
			r.worker.rn.Tick()
		}
	})
	c.drain()
	if got := r.worker.term; got == term || !r.worker.inflight() {
		t.Fatalf("term %d, in flight %t: it has not campaigned", got, r.worker.inflight())
	}
	n.tap(nil)
	release()
	c.put(7, "a", "2")
}

// A leader that a joint change turns into a learner is no voter of the incoming half: its own promise counts only in the
// outgoing one.
func TestALeaderCountsItselfOnlyWhereItIsAVoter(t *testing.T) {
	_, lead := liveShard(t, nil)
	w, r := lead.on()
	r.worker.conf = &raftpb.ConfState{Voters: []uint64{2, 3, 4}, VotersOutgoing: []uint64{1, 2, 3}}
	w.publishLease(r)
	if l := r.lease.Load(); l.halves[0].self || !l.halves[1].self {
		t.Errorf("halves %+v", l.halves)
	}
}

// The target of a transfer needs votes of followers whose promise to the old leader still binds. If they ignored it, the
// shard would have no leader until the promise ends.
func TestATransferWinsTheVotesOfBoundFollowers(t *testing.T) {
	c := newCluster(t, 5, nil)
	c.create(desc(7, "", "", 1, 2, 3, 4, 5))
	c.put(7, "a", "1")
	lead := c.leased(7)
	c.ticks(5)
	to := c.nodes[lead.id%5+1]
	term := c.termOf(lead, 7)
	ch := c.transfer(lead, 7, to.id)
	c.settle()
	if c.leader(7) != to || c.termOf(to, 7) != term+1 {
		t.Errorf("%s does not lead in term %d without a tick", to.id, term+1)
	}
	c.until("outcome", func() bool { return len(ch) > 0 })
}

// A read takes its index under one lease and looks for that lease again at its end. Between the two the leadership may have
// gone away and come back, with writes of another leader.
func TestALeaseOfALaterTermDoesNotConfirmAnEarlierRead(t *testing.T) {
	c, lead := liveShard(t, nil)
	_, r := lead.on()
	l := r.leaseAt(lead.Boot()) // a read begins, and stands still
	c.moveLeadership(lead, 7, 2)
	c.put(7, "a", "2")
	c.moveLeadership(c.nodes[2], 7, 1)
	if c.leased(7) != lead {
		t.Fatal("store 1 has no lease again")
	}
	if r.stillHolds(l.term) {
		t.Errorf("the lease of term %d confirms a read that began in term %d", r.lease.Load().term, l.term)
	}
}

func TestALapsedLeaseConfirmsNoReadIndex(t *testing.T) {
	c, lead := liveShard(t, nil)
	c.clock.now.Add(int64(2 * time.Second)) // the process stood still, and another replica may lead
	a := newResponses(t)
	req := c.readIndex(lead, 7, a, time.Minute)
	if ans, ok := a.of(req); ok && ans.Code == wire.OK {
		t.Error("a read index is confirmed by a lease that is over")
	}
	c.until("answers", func() bool { return a.missing() == 0 })
}

// A follower's response may wait for its disk while its support of the leader's store lapses and begins again. In between it was
// free to vote, so the response must not carry the new epoch.
func TestAResponseCarriesTheEpochInWhichItsMessageWasTaken(t *testing.T) {
	c, lead := liveShard(t, func(cfg *Config) { cfg.ElectionTick = 60 })
	two := c.nodes[2]
	old := two.live.Epoch(1, two.Boot())
	release := c.holdSyncs(two)
	a := newResponses(t)
	c.write(lead, op(wire.OpPut, 7, "b", "1"), a, time.Hour)
	c.drain() // the entry stands in the log of store 2, whose sync hangs
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != 2 })
	lead.mute = true
	for range 12 {
		c.tickDraining(two)
	}
	lead.mute = false
	for range 5 {
		c.tickDraining(two)
	}
	now := two.live.Epoch(1, two.Boot())
	if now == 0 || now == old {
		t.Fatalf("epochs %d and %d: want a new one", old, now)
	}
	responses := 0
	two.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if m := &msgs[i]; m.Msg.Type == raftpb.MsgAppResp && m.ToStore == 1 {
				responses++
				if m.LeaseAck.Epoch == now {
					t.Errorf("a response to a message of epoch %d has the lease ack of epoch %d", old, now)
				}
			}
		}
	})
	release()
	two.syncsDone()
	if responses == 0 {
		t.Fatal("no response has left")
	}
	two.tap(nil)
	lead.filter(nil)
	c.until("answers", func() bool { return a.missing() == 0 })
}

// A release may be late: the same store may lead the shard again, and count the promise that was made since.
func TestAReleaseOfAnEarlierTermEndsNoLaterPromise(t *testing.T) {
	c, lead := liveShard(t, nil)
	term := c.termOf(lead, 7)
	c.moveLeadership(lead, 7, 2)
	c.moveLeadership(c.nodes[2], 7, 1)
	c.leased(7)
	c.ticks(5)
	three := c.nodes[3]
	_, r := three.on()
	if r.activeGrant(three.Boot()) == nil {
		t.Fatal("store 3 has made no promise")
	}
	three.store.onReleased(1, []liveness.Group{{Shard: 7, Term: term}})
	three.passes()
	if r.activeGrant(three.Boot()) == nil {
		t.Errorf("a release of term %d has ended the promise of term %d", term, c.termOf(lead, 7))
	}
}

// A follower that kept its promise to the leader of before would ignore elections that the present leader's group needs.
func TestFollowingAnUnsupportedLeaderEndsTheEarlierPromise(t *testing.T) {
	c, lead := liveShard(t, nil)
	two, three := c.nodes[2], c.nodes[3]
	two.mute = true // nobody supports it
	c.until("store 2 has no support", func() bool {
		return three.live.Epoch(2, three.Boot()) == 0 && lead.live.Epoch(2, lead.Boot()) == 0
	})
	c.moveLeadership(lead, 7, 2)
	three.deaf, lead.deaf = true, true
	c.until("store 3 follows it", func() bool { s, _, _ := three.store.Leader(7); return s == 2 })
	if p := three.store.replicas.lookup(7).activeGrant(three.Boot()); p != nil {
		t.Errorf("it keeps a promise to %s of term %d", p.store, p.term)
	}
}

// What an earlier incarnation of the store has promised is not known, so it may not campaign either: a candidate votes for itself.
func TestAReplicaAsksForNoVotesWhileItsStoreKeepsQuiet(t *testing.T) {
	for what, hears := range map[string]bool{"it hears nothing": false, "it hears of a later term": true} {
		t.Run(what, func(t *testing.T) {
			c, lead := liveShard(t, nil)
			later := c.termOf(lead, 7) + 1
			three := c.nodes[3]
			three.recorded = 10 * time.Second
			c.crash(three, 100)
			c.start(three)
			c.stop(c.nodes[1])
			c.stop(c.nodes[2])
			w, r := three.on()
			three.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
				for i := range msgs {
					if ty := msgs[i].Msg.Type; ty == raftpb.MsgPreVote || ty == raftpb.MsgVote {
						t.Errorf("it asks for votes %s before it may vote", three.live.QuietUntil()-three.Boot())
					}
				}
			})
			c.settle()
			if hears { // it waits for no turn any more, and goes by raft's own clock
				three.store.Step([]raftwire.RaftMessage{msgBetween(7, 2, 3, raftpb.Message{Type: raftpb.MsgAppResp, Term: later})})
				c.settle()
			}
			w.wake(r)
			for three.Boot() < three.live.QuietUntil()-time.Second && !t.Failed() {
				c.tick()
			}
		})
	}
}

// The promise goes to whoever raft follows. A heartbeat that was in flight for long would move it to a store that does not
// lead any more, and leave the present leader without it.
func TestALateHeartbeatOfAnEarlierLeaderMovesNoPromise(t *testing.T) {
	c, lead := liveShard(t, nil)
	term := c.termOf(lead, 7)
	c.moveLeadership(lead, 7, 2)
	c.leased(7)
	three := c.nodes[3]
	_, r := three.on()
	c.until("a promise", func() bool { p := r.activeGrant(three.Boot()); return p != nil && p.store == 2 })
	three.store.Step([]raftwire.RaftMessage{msgBetween(7, 1, 3, raftpb.Message{Type: raftpb.MsgHeartbeat, Term: term})})
	three.passes()
	if p := r.activeGrant(three.Boot()); p == nil || p.store != 2 {
		t.Errorf("promised %+v", p)
	}
}

// Else it would keep quiet for the leader of before as soon as it leads no more, and nobody may be there to elect another one.
func TestALeaderOwesNoPromiseToTheLeaderBefore(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	two.deaf = true // the word that store 1 leads no more is lost
	c.moveLeadership(lead, 7, 2)
	if p := two.store.replicas.lookup(7).grant.Load(); p != nil {
		t.Errorf("the leader keeps a promise to %s of term %d", p.store, p.term)
	}
}

func TestOnlyTheLeadersStoreReleasesItsFollowers(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	_, r := two.on()
	two.store.onReleased(3, []liveness.Group{{Shard: 7, Term: c.termOf(lead, 7)}})
	two.passes()
	if p := r.activeGrant(two.Boot()); p == nil || p.store != 1 {
		t.Errorf("store 3 has ended what store 2 promised store 1: %+v", p)
	}
}

// The word of a removal may come late, when the store has a later replica of the shard, which the leader counts.
func TestTheReleaseOfARemovedReplicaNamesIt(t *testing.T) {
	c, lead := liveShard(t, nil)
	rep, _ := c.desc(7).ReplicaOn(3)
	three := c.nodes[3]
	three.released = nil
	c.mustChange(7, ReplicaChange{Op: Demote, Store: 3})
	c.until("the joint configuration is left", func() bool { return c.leader(7) != nil && !isJoint(c.desc(7)) })
	c.mustChange(7, ReplicaChange{Op: Remove, Store: 3})
	c.until("the release", func() bool { return len(three.released) > 0 })
	for _, g := range three.released {
		if g.Follower != rep.Replica {
			t.Errorf("%s releases %+v, want replica %d alone", lead.id, g, rep.Replica)
		}
	}
}

func TestFollowersRenewAPromiseThatNamesAnEarlierEpochOrTerm(t *testing.T) {
	c, lead := liveShard(t, nil)
	two := c.nodes[2]
	w, r := two.on()
	good := *r.grant.Load()
	for what, old := range map[string]leaseGrant{
		"epoch": {good.store, good.replica, good.term, good.epoch - 1},
		"term":  {good.store, good.replica, good.term - 1, good.epoch},
	} {
		r.grant.Store(&old)
		w.queue.addElection(r, 1)
		two.store.Step([]raftwire.RaftMessage{msgBetween(7, 1, 2, raftpb.Message{Type: raftpb.MsgHeartbeat, Term: c.termOf(lead, 7)})})
		two.passes()
		if p := r.grant.Load(); p == nil || *p != good {
			t.Errorf("an earlier %s: promised %+v, want %+v", what, p, good)
		}
		if r.worker.election.queued {
			t.Errorf("an earlier %s: it waits for its turn to stand against a leader that it hears", what)
		}
	}
}

// A quorum of the voters of before is none of those of now.
func TestALeaseFollowsTheConfigurationAtOnce(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leased(7)
	c.mustChange(7, ReplicaChange{Op: AddLearner, Store: 4})
	c.everywhere(7, "a", "1")
	_, r := lead.on()
	seen := 0
	lead.onBoot = func() { // at any moment
		l := r.lease.Load()
		if conf := r.worker.conf; l != nil && len(conf.Voters) != l.halves[0].voters {
			seen++
		}
	}
	c.mustChange(7, ReplicaChange{Op: Promote, Store: 4})
	lead.onBoot = nil
	if l := r.lease.Load(); seen > 0 || l == nil || l.halves[0].voters != 4 {
		t.Errorf("the lease %+v is of another configuration than %+v, seen %d times", l, r.worker.conf, seen)
	}
}

func TestTheSecondTransferLooksForAnotherTarget(t *testing.T) {
	c, lead := liveShard(t, nil)
	orders := map[base.StoreID]int{}
	lead.filter(func(m *raftwire.RaftMessage) bool {
		if m.Msg.Type != raftpb.MsgTimeoutNow {
			return true
		}
		orders[m.ToStore]++
		return m.ToStore != 2 // which never hears of it
	})
	_ = c.transfer(lead, 7, 2)
	c.until("another leader", func() bool { n := c.leader(7); return n != nil && n != lead })
	if orders[2] != 1 || orders[3] != 1 {
		t.Errorf("orders to take over by store: %v, want one for each", orders)
	}
}

// What was confirmed and is not applied says nothing about the age of the state.
func TestOnlyAppliedConfirmationsProveAnAge(t *testing.T) {
	c, _ := liveShard(t, nil)
	three := c.nodes[3]
	_, r := three.on()
	r.followerReads.fresh.Store(nil)
	now, applied := three.Boot(), r.applied.Load()
	r.followerReads.noteFresh(applied+1, now-2*time.Second, &r.applied)
	r.followerReads.noteFresh(applied+2, now-time.Second, &r.applied)
	if age, ok := r.followerReads.fresh.Load().age(applied, now); ok {
		t.Errorf("an age of %s is proved by indexes that are not applied", age)
	}
}

func TestTheAgeOfAReadIndexCountsFromItsRequest(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	_, r := lead.on()
	r.followerReads.fresh.Store(nil)
	a := newResponses(t)
	asked := lead.Boot()
	c.readIndex(lead, 7, a, time.Minute)
	lead.passes() // the request has left
	c.clock.now.Add(int64(300 * time.Millisecond))
	c.until("the answer", func() bool { return a.missing() == 0 })
	if f := r.followerReads.fresh.Load(); f == nil || f.latest.at > asked {
		t.Errorf("asked at %s, confirmed as of %+v", asked, f)
	}
}
