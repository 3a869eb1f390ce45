package shard

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// transfer asks for one and returns where its outcome will be.
func (c *cluster) transfer(n *testNode, shard base.ShardID, to base.StoreID) chan transferResult {
	c.t.Helper()
	ch := make(chan transferResult, 1)
	done := func(term uint64, err error) { ch <- transferResult{term, err} }
	if err := n.store.requestTransfer(shard, to, done); err != nil {
		c.t.Fatal(err)
	}
	return ch
}

func (c *cluster) outcome(ch chan transferResult) transferResult {
	return receive(c.until, "outcome of the transfer", ch)
}

func TestATransferEndsWhenTheTargetLeads(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	old := c.leader(7)
	to := old.id%3 + 1
	before := old.store.replicas.lookup(7).lead.Load().term
	res := c.outcome(c.transfer(old, 7, to))
	if res.err != nil || res.term <= before {
		t.Fatalf("term %d after %d, %v", res.term, before, res.err)
	}
	if s, term, _ := c.nodes[to].store.Leader(7); s != to || term != res.term {
		t.Fatalf("%s leads at %d", s, term)
	}
	c.put(7, "b", "2")
	var not *NotLeaderError
	if res := c.outcome(c.transfer(old, 7, to)); !errors.As(res.err, &not) || not.Leader != to {
		t.Fatalf("at a follower: %v", res.err)
	}
}

func TestTransfersToUnfitTargetsAreRefusedAndSayWhy(t *testing.T) {
	c := newCluster(t, 4, nil)
	d := desc(7, "", "", 1, 2, 3)
	d.Replicas[2].Role = base.RoleLearner
	c.create(d)
	c.put(7, "a", "1")
	lead := c.leader(7)
	other := base.StoreID(1)
	if lead.id == 1 {
		other = 2
	}
	var te *TransferError
	for to, why := range map[base.StoreID]string{3: "learner", 4: "no replica"} {
		if res := c.outcome(c.transfer(lead, 7, to)); !errors.As(res.err, &te) || !strings.Contains(te.Reason, why) {
			t.Errorf("to %s: %v, want %q", to, res.err, why)
		}
	}
	// The learner keeps quiet about the leader's fate: with the other voter cut off the target is inactive.
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.ToStore != other })
	c.net.Cut(other, lead.id)
	ch := c.transfer(lead, 7, other)
	res := c.outcome(ch)
	var not *NotLeaderError
	if !errors.As(res.err, &te) && !errors.As(res.err, &not) {
		t.Errorf("to an inactive target: %v", res.err)
	}
	if _, err := lead.store.Transfer(context.Background(), 9, 1); !errors.As(err, new(*NotFoundError)) {
		t.Errorf("unknown shard: %v", err)
	}
}

func TestWritesDuringATransferThatIsLostGoOnAfterwards(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	to := lead.id%3 + 1
	c.nodes[to].filter(func(*raftwire.RaftMessage) bool { return false }) // hears everything, says nothing
	ch := c.transfer(lead, 7, to)
	c.drain()
	a := newResponses(t)
	req := c.write(lead, op(wire.OpPut, 7, "k", "v"), a, time.Hour)
	res := c.outcome(ch)
	if res.err == nil {
		t.Fatal("the transfer succeeded without the target")
	}
	c.nodes[to].filter(nil)
	c.until("the write", func() bool { return a.missing() == 0 })
	ans, _ := a.of(req)
	if _, ok := c.get(7, "k"); ok != (ans.Code == wire.OK) {
		t.Fatalf("response %s, value there: %t", ans.Code, ok)
	}
}

func TestHandOverMovesEveryLeadershipThatCanMove(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "a", "b", 1, 2, 3))
	c.create(desc(8, "b", "c", 1, 2, 3))
	c.create(desc(9, "c", "d", 1))
	for _, s := range []base.ShardID{7, 8} {
		if n := c.leader(s); n.id != 1 {
			c.outcome(c.transfer(n, s, 1))
		}
	}
	type result struct {
		moved int
		err   error
	}
	ch := make(chan result, 1)
	go func() {
		moved, err := c.nodes[1].store.HandOver(t.Context())
		ch <- result{moved, err}
	}()
	for done := false; !done; {
		select {
		case res := <-ch:
			if res.err != nil || res.moved != 2 {
				t.Fatalf("%d moved, %v", res.moved, res.err)
			}
			done = true
		default:
			c.tick()
			runtime.Gosched() // HandOver waits on its own goroutine
		}
	}
	for _, s := range []base.ShardID{7, 8} {
		if n := c.leader(s); n == nil || n.id == 1 {
			t.Errorf("%s is still led by store 1", s)
		}
	}
}

// An idle group sends no appends: a follower that was lost for a moment is probed until the next write.
func TestAFollowerThatWasLostWhileIdleTakesOver(t *testing.T) {
	for _, any := range []bool{false, true} {
		c := newCluster(t, 3, nil)
		c.create(desc(7, "", "", 1, 2, 3))
		c.put(7, "a", "1")
		c.everywhere(7, "a", "1")
		lead := c.leader(7)
		d, _ := lead.store.Descriptor(7)
		from, _ := d.ReplicaOn(lead.id)
		for _, r := range d.Replicas {
			lead.store.Unreachable(7, from.Replica, r.Replica)
		}
		c.ticks(5)
		to := lead.id%3 + 1
		if any {
			to = 0
		}
		if res := c.outcome(c.transfer(lead, 7, to)); res.err != nil {
			t.Errorf("to any %t: %v", any, res.err)
		}
	}
}

// cockroach#81561. Snapshots are held back, so that the target goes on needing one.
func TestLeadershipGoesOnlyToVotersThatStayAndKeepUp(t *testing.T) {
	c := newCluster(t, 3, small)
	c.create(desc(7, "", "", 1, 2, 3))
	c.leads(7, 1)
	c.settled()
	lead := c.nodes[1]
	lead.ship.hold = true
	c.net.Isolate(3)
	c.fill(7, 100<<10)
	c.settled()
	c.net.HealAll()
	c.settled() // it is heard of, and known to need one
	var te *TransferError
	if res := c.outcome(c.transfer(lead, 7, 3)); !errors.As(res.err, &te) || !strings.Contains(te.Reason, "snapshot") {
		t.Fatalf("to the replica that needs a snapshot: %v", res.err)
	}
	if res := c.outcome(c.transfer(lead, 7, 0)); res.err != nil || c.leader(7).id != 2 {
		t.Fatalf("to whichever: %v", res.err)
	}
	c.outcome(c.transfer(c.nodes[2], 7, 1))
	lead.ship.hold = false
	c.everywhere(7, "k0", strings.Repeat("v", 450))
	if res := c.outcome(c.transfer(c.leader(7), 7, 3)); res.err != nil {
		t.Fatalf("once it has one: %v", res.err)
	}

	c.leads(7, 1)
	c.mustChange(7, demote(2))
	ch := c.transfer(lead, 7, 2)
	c.settle()
	if res := c.outcome(ch); !errors.As(res.err, &te) || !strings.Contains(te.Reason, "becomes a learner") {
		t.Fatalf("to one on its way out: %v", res.err)
	}
}

// handOver drives a HandOver of a store to its end.
func (c *cluster) handOver(n *testNode) (moved int, err error) {
	c.t.Helper()
	done := make(chan struct{})
	go func() {
		defer close(done)
		moved, err = n.store.HandOver(c.t.Context())
	}()
	for {
		select {
		case <-done:
			return moved, err
		default:
			c.tick()
			runtime.Gosched() // HandOver waits on its own goroutine
		}
	}
}

func TestHandOverGoesToFitStoresAndToOthersOnlyIfThereAreNone(t *testing.T) {
	var unfit atomic.Uint64 // one store's id
	c := newCluster(t, 4, func(cfg *Config) {
		cfg.MayLead = func(id base.StoreID) bool { return uint64(id) != unfit.Load() }
	})
	for i := range 200 { // more than go at once
		d := desc(shardID(10+i), string(rune('A'+i/26%26))+string(rune('A'+i%26)), string(rune('A'+i/26%26))+string(rune('A'+i%26))+"z", 1, 2, 3)
		if i >= 198 {
			d.Replicas, d.NextReplicaID = d.Replicas[:2], 3
		}
		c.create(d)
		c.leads(d.Shard, 1)
	}
	unfit.Store(2)
	moved, err := c.handOver(c.nodes[1])
	if err != nil || moved != 200 {
		t.Fatalf("%d moved, %v", moved, err)
	}
	for i := range 200 {
		want := base.StoreID(3)
		if i >= 198 {
			want = 2 // nobody else has a voter
		}
		if n := c.leader(shardID(10 + i)); n == nil || n.id != want {
			t.Fatalf("%s is led by %v, want %s", shardID(10+i), n, want)
		}
	}
}

func TestHandOverTriesAgainWhatDoesNotArrive(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.leads(7, 1)
	c.put(7, "a", "1")
	c.everywhere(7, "a", "1")
	n := c.nodes[1]
	lost := 0
	n.filter(func(m *raftwire.RaftMessage) bool {
		if m.Msg.Type != raftpb.MsgTimeoutNow || lost > 0 {
			return true
		}
		lost++
		return false
	})
	if moved, err := c.handOver(n); err != nil || moved != 1 || lost != 1 {
		t.Fatalf("%d moved, %d lost, %v", moved, lost, err)
	}
}

func TestHandOverReportsNoFailureOfALeadershipThatHasLeft(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.leads(7, 2)
	h := &handOver{s: c.nodes[1].store, stuck: map[base.ShardID]error{7: errors.New(reasonLate)}}
	if h.fill() || h.moved != 1 || len(h.reasons()) > 0 {
		t.Errorf("%d moved, and %v are left: %v", h.moved, h.todo, h.reasons())
	}
}

// A client whose route still ends at a store with a stalled disk must hear at once that its write has not happened, not
// wait there for its deadline while another replica leads.
func TestAStoreWithAStalledDiskRefusesWritesAtOnce(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "a", "c", 1, 2, 3))
	c.put(7, "a", "1")
	n := c.leader(7)
	release := c.holdSyncs(n)
	a := newResponses(t)
	c.write(n, op(wire.OpPut, 7, "a", "2"), a, time.Hour) // its sync is the one that hangs
	c.drain()
	n.untilStalled()
	c.tickDraining(n)
	req := c.write(n, op(wire.OpPut, 7, "b", "1"), a, time.Hour)
	if ans, ok := a.of(req); !ok || ans.Code != wire.NotLeader || ans.Arg == 0 || ans.Arg == uint64(n.id) {
		t.Fatalf("answered %t: %s, try %d", ok, ans.Code, ans.Arg)
	}
	release()
	c.until("the first write is decided", func() bool { return a.missing() == 0 })
	c.until("a leader", func() bool { return c.leader(7) != nil })
	if _, ok := c.get(7, "b"); ok {
		t.Fatal("a write that was refused is there")
	}
	c.put(7, "b", "2")
}

// stall makes the disk of a store stand still, with a write of a shard in flight, until the store has noticed.
func (c *cluster) stall(n *testNode, write wire.Op, a *responses) (req uint64, release func()) {
	release = c.holdSyncs(n)
	req = c.write(n, write, a, time.Hour)
	c.drain()
	n.untilStalled()
	return req, release
}

func TestAStalledStoreHandsItsLeadershipsOver(t *testing.T) {
	const shards = 6
	key := func(i int) string { return string(rune('a' + i)) }
	for _, tc := range []struct{ live, asleep bool }{{false, false}, {true, false}, {true, true}} {
		t.Run(fmt.Sprintf("leases %t, asleep %t", tc.live, tc.asleep), func(t *testing.T) {
			c := makeCluster(t, 3, nil, tc.live, 0) // a nil Liveness has its own way to hand over
			c.ticks(10)
			n := c.nodes[1]
			for i := range shards {
				id := shardID(10 + i)
				c.create(desc(id, key(i), key(i+1), 1, 2, 3))
				c.until("led by store 1", func() bool {
					if l := c.leader(id); l != nil && l != n {
						_, _ = c.moveTo(l, id, n)
					}
					return c.leader(id) == n
				})
			}
			for i := range shards {
				c.put(shardID(10+i), key(i), "1")
			}
			for i := range shards {
				if id := shardID(10 + i); tc.asleep {
					c.untilAsleep(id)
				}
			}
			a := newResponses(t)
			open, release := c.stall(n, op(wire.OpPut, 10, key(0), "2"), a)
			queued := c.write(n, op(wire.OpPut, 10, key(0), "3"), a, time.Hour) // behind the Ready that hangs
			ticks := 0
			for moved := 0; moved < shards; ticks++ {
				if ticks > 2 {
					t.Fatalf("%d of %d shards are led elsewhere after %d ticks", moved, shards, ticks)
				}
				c.tickDraining(n)
				moved = 0
				for i := range shards {
					if l := c.leader(shardID(10 + i)); l != nil && l != n {
						moved++
					}
				}
			}
			if ans, ok := a.of(queued); !ok || ans.Code != wire.NotLeader || ans.Arg == 0 {
				t.Errorf("the write that was not proposed: answered %t, %s, try %d", ok, ans.Code, ans.Arg)
			}
			for range n.store.cfg.ElectionTick {
				c.tickDraining(n)
			}
			if ans, ok := a.of(open); !ok || ans.Code != wire.Ambiguous {
				t.Errorf("the write whose sync hangs: answered %t, %s", ok, ans.Code)
			}
			release()
			for i := range shards {
				c.until("a leader", func() bool { return c.leader(shardID(10+i)) != nil })
				c.put(shardID(10+i), key(i), "4")
				c.everywhere(shardID(10+i), key(i), "4")
			}
		})
	}
}

// Nobody else may have taken over: the store leads again by an election, since its leases of the term are gone.
func TestALeadershipThatWasGivenAwayInVainEndsWithTheStall(t *testing.T) {
	for _, live := range []bool{false, true} {
		c := makeCluster(t, 3, nil, live, 0) // a nil Liveness has its own way to step down
		c.ticks(10)
		c.create(desc(7, "", "", 1, 2, 3))
		c.put(7, "a", "1")
		n, a := c.leader(7), newResponses(t)
		term := c.termOf(n, 7)
		_, release := c.stall(n, op(wire.OpPut, 7, "a", "2"), a)
		n.filter(func(*raftwire.RaftMessage) bool { return false })
		c.tickDraining(n)
		if l := n.store.replicas.lookup(7).lead.Load(); l.leads || l.store == 0 || l.store == n.id {
			t.Fatalf("leads %t, and names %s", l.leads, l.store)
		}
		release()
		n.filter(nil)
		c.until("a leader", func() bool { return c.leader(7) != nil })
		c.put(7, "a", "3")
		if got := c.termOf(c.leader(7), 7); got == term {
			t.Errorf("the leadership of term %d goes on", got)
		}
		c.until("the first write is decided", func() bool { return a.missing() == 0 })
	}
}

// Whoever wrote to a leader that is cut off learns soon after it has stepped down that the outcome is not known.
func TestWritesAtALeaderThatIsCutOffEndSoonAfterItStepsDown(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	n, a := c.leader(7), newResponses(t)
	c.net.Isolate(n.id)
	req := c.write(n, op(wire.OpPut, 7, "a", "2"), a, time.Hour)
	r := n.store.replicas.lookup(7)
	c.until("it steps down", func() bool { return !r.lead.Load().leads })
	ticks := 0
	for ; a.missing() > 0; ticks++ {
		if ticks > 2*n.store.cfg.ElectionTick {
			t.Fatalf("no response %d ticks after it has stepped down", ticks)
		}
		c.tick()
	}
	if ans, _ := a.of(req); ans.Code != wire.Ambiguous {
		t.Errorf("answered %s", ans.Code)
	}
	c.net.HealAll()
	c.put(7, "a", "3")
	c.everywhere(7, "a", "3")
}

// Stores that share a slow disk stand still together. Nobody could take over, so the leaders stay, and go on with the disk.
func TestLeadershipsStayWhereAllDisksStandStill(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	n, a := c.leader(7), newResponses(t)
	term := c.termOf(n, 7)
	var release []func()
	c.each(func(n *testNode) { release = append(release, c.holdSyncs(n)) })
	req := c.write(n, op(wire.OpPut, 7, "a", "2"), a, time.Hour)
	c.drain()
	c.each(func(n *testNode) {
		n.untilStalled()
	})
	for range 3 {
		c.clock.now.Add(int64(n.store.cfg.Tick))
		c.heartbeat()
		c.each(func(n *testNode) { n.store.tick(true) })
		c.drain()
	}
	for _, f := range release {
		f()
	}
	c.until("the write is decided", func() bool { return a.missing() == 0 })
	if ans, _ := a.of(req); ans.Code != wire.OK {
		t.Errorf("answered %s", ans.Code)
	}
	if l := c.leader(7); l != n || c.termOf(n, 7) != term {
		t.Errorf("the leadership of term %d has ended", term)
	}
}

func TestAPausedStoreShedsItsLeadershipsAtAPace(t *testing.T) {
	c := newCluster(t, 3, nil)
	const shards = 3 * shedPerTick
	for i := range shards {
		c.create(desc(base.ShardID(7+i), fmt.Sprintf("%02d", i), fmt.Sprintf("%02d", i+1), 1, 2, 3))
	}
	for i := range shards {
		c.leads(base.ShardID(7+i), 1)
	}
	c.untilAsleep(7)
	c.nodes[1].store.PauseLeading(true)
	before := shards
	c.until("all leaderships have left", func() bool {
		left := 0
		for _, r := range c.nodes[1].store.replicas.all() {
			if r.lead.Load().leads {
				left++
			}
		}
		if before-left > 2*shedPerTick { // the first tick also has what was left of the one before
			t.Fatalf("%d leaderships have left in one tick", before-left)
		}
		before = left
		return left == 0
	})
}

func TestLateAppendsOfALeaderThatSteppedDownDelayNoElection(t *testing.T) {
	for name, start := range map[string]func(*testing.T, int, func(*Config)) *cluster{"leases": newCluster, "no leases": newLeaselessCluster} {
		t.Run(name, func(t *testing.T) {
			c := start(t, 3, nil)
			c.create(desc(7, "", "", 1, 2, 3))
			c.leads(7, 1)
			old, late := c.nodes[1], map[base.StoreID][]raftwire.RaftMessage{}
			old.filter(func(m *raftwire.RaftMessage) bool {
				if m.Msg.Type == raftpb.MsgApp {
					late[m.ToStore] = []raftwire.RaftMessage{*m}
				}
				return m.Msg.Type != raftpb.MsgTimeoutNow
			})
			c.put(7, "a", "1")
			old.store.PauseLeading(true)
			c.until("the leader steps down", func() bool { return c.leader(7) == nil })
			for range 2*old.store.cfg.ElectionTick + 1 {
				for to, msgs := range late {
					c.nodes[to].store.Step(msgs)
				}
				c.tick()
			}
			if lead := c.leader(7); lead == nil || lead == old {
				t.Error("no other replica leads")
			}
		})
	}
}
