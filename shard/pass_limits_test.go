package shard

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// Rule R7.
func TestQueuedWritesPastTheLimitAreBusyAndTheRestGoesOn(t *testing.T) {
	const limit = 4 << 10
	c := newCluster(t, 3, func(cfg *Config) { cfg.Limits.GroupQueue = limit })
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	release := c.holdSyncs(lead)
	a := newResponses(t)
	value := strings.Repeat("v", 1000)
	var reqs []uint64
	for range 20 { // the first makes a Ready that waits for its sync; nothing is stepped meanwhile
		reqs = append(reqs, c.write(lead, op(wire.OpPut, 7, "k", value), a, time.Hour))
		c.drain()
	}
	busy := 0
	for _, req := range reqs {
		ans, ok := a.of(req)
		if !ok {
			continue
		}
		if busy++; ans.Code != wire.Busy || string(ans.Payload) != "group-queue" || ans.Arg == 0 {
			t.Fatalf("over the limit: %s %q back-off %d", ans.Code, ans.Payload, ans.Arg)
		}
	}
	if held := lead.store.used.queue.Load(); held > limit || busy < 20-1-limit/1000 {
		t.Fatalf("%d bytes queued, %d busy", held, busy)
	}
	release()
	c.until("the others", func() bool { return a.missing() == 0 })
	c.put(7, "b", "2")
	if n := lead.store.used.queue.Load(); n != 0 {
		t.Fatalf("%d bytes still counted", n)
	}
}

// Rule R7.
func TestUncommittedBytesAreBoundedWithoutAQuorum(t *testing.T) {
	const limit = 16 << 10
	c := newCluster(t, 3, func(cfg *Config) {
		cfg.Limits.GroupUncommitted, cfg.Limits.GroupQueue = limit, limit
		cfg.EntryBytes = 2 << 10
	})
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	c.net.Isolate(lead.id)
	_, before := lead.store.replicas.lookup(7).worker.log.Bounds()
	a := newResponses(t)
	value := strings.Repeat("v", 1000)
	const writes = 100
	for range writes {
		c.write(lead, op(wire.OpPut, 7, "k", value), a, time.Hour)
		c.settle()
	}
	_, last := lead.store.replicas.lookup(7).worker.log.Bounds()
	if grown := (last - before) * 1000; grown > 2*limit || grown < limit/2 {
		t.Fatalf("the log grew by %d entries of 1 KB under a limit of %d bytes", last-before, limit)
	}
	if n := lead.store.used.uncommitted.Load(); n > limit {
		t.Fatalf("%d uncommitted bytes", n)
	}
	if open := a.missing(); open > 2*limit/1000 || open == 0 {
		t.Fatalf("%d of %d writes wait", open, writes)
	}
	c.net.HealAll()
	c.until("every request is answered", func() bool { return a.missing() == 0 })
	c.put(7, "b", "2")
	if n := lead.store.used.uncommitted.Load(); n != 0 {
		t.Fatalf("%d bytes still counted", n)
	}
}

// Rule R7.
func TestCommittedEntriesWaitInTheLogWhileApplyIsFull(t *testing.T) {
	const limit = 8 << 10
	c := newCluster(t, 3, func(cfg *Config) { cfg.Limits.GroupApply = limit; cfg.EntryBytes = 2 << 10 })
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	slow := c.nodes[lead.id%3+1]
	slow.hold = true
	a := newResponses(t)
	value := strings.Repeat("v", 1000)
	for range 60 {
		c.write(lead, op(wire.OpPut, 7, "k", value), a, time.Hour)
		c.settle()
	}
	c.tick()
	r := slow.store.replicas.lookup(7)
	if n := r.applyQueue.bytes.Load(); n > 2*limit {
		t.Fatalf("%d bytes in apply's queue", n)
	}
	if r.commit.Load()-r.applied.Load() < 50 {
		t.Fatalf("commit %d applied %d: apply does not lag", r.commit.Load(), r.applied.Load())
	}
	if s, _, ok := slow.store.Leader(7); !ok || s != lead.id {
		t.Fatal("a store with a slow apply lost its leader")
	}
	if a.missing() != 0 {
		t.Fatalf("%d writes wait for a follower's apply", a.missing())
	}
	slow.hold = false
	c.everywhere(7, "k", value)
	if n := slow.store.used.apply.Load(); n != 0 {
		t.Fatalf("%d bytes still counted", n)
	}
}

// Rule R7.
func TestAFullInboxDropsMessagesAndRecovers(t *testing.T) {
	const limit = 8 << 10
	c := newCluster(t, 3, func(cfg *Config) { cfg.Limits.GroupInbox = limit; cfg.EntryBytes = 2 << 10 })
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	slow := c.nodes[lead.id%3+1]
	release := c.holdSyncs(slow)
	a := newResponses(t)
	value := strings.Repeat("v", 1000)
	for range 60 {
		c.write(lead, op(wire.OpPut, 7, "k", value), a, time.Hour)
		for a.missing() > 0 {
			c.drain()
		}
	}
	if n := slow.store.used.inbox.Load(); n > limit || n < limit/4 {
		t.Fatalf("%d bytes in the inbox", n)
	}
	release()
	c.put(7, "z", "end")
	c.everywhere(7, "z", "end")
	if n := slow.store.used.inbox.Load(); n != 0 {
		t.Fatalf("%d bytes still counted", n)
	}
}

func TestAnOperationLargerThanEveryLimitStillPassesAlone(t *testing.T) {
	c := newCluster(t, 3, func(cfg *Config) {
		cfg.EntryBytes = 1 << 10
		cfg.Limits = Limits{GroupInbox: 1 << 10, GroupQueue: 1 << 10, GroupUncommitted: 1 << 10, GroupApply: 1 << 10}
	})
	c.create(desc(7, "", "", 1, 2, 3))
	value := strings.Repeat("v", 100_000)
	c.put(7, "a", value)
	c.everywhere(7, "a", value)
}

// tikv#14929, cockroach#90314: followers or state machines that are slow, a little for each of many groups, eat all
// memory. The limits per group cannot help there; each buffer has one budget for the whole store as well.

const (
	budgetGroups = 16
	budgetLimit  = 32 << 10
	budgetSize   = 1000
	budgetItem   = 2 << 10 // an entry, and a message: every group may always hold one, whatever the others hold
)

func groupKey(i int) string { return fmt.Sprintf("%02d", i) }

// newBudgetCluster has many groups, all led by the first store, with one limit for all of them together.
func newBudgetCluster(t *testing.T, stores int, limits Limits) (c *cluster, lead *testNode) {
	c = newLeaselessCluster(t, stores, func(cfg *Config) {
		cfg.Limits, cfg.EntryBytes, cfg.MaxSizePerMsg = limits, budgetItem, budgetItem
	})
	on := []base.StoreID{1, 2, 3}[:stores]
	for i := range budgetGroups {
		c.create(desc(shardID(100+i), groupKey(i), groupKey(i+1), on...))
		if c.leader(shardID(100+i)) != c.nodes[1] {
			t.Fatalf("%s is not led by the first store", shardID(100+i))
		}
	}
	c.settle()
	return c, c.nodes[1]
}

// flood sends rounds writes to every group of a store, without waiting for responses.
func (c *cluster) flood(n *testNode, rounds int, move func()) (a *responses, reqs []uint64) {
	a = newResponses(c.t)
	for range rounds {
		for i := range budgetGroups {
			o := op(wire.OpPut, shardID(100+i), groupKey(i), strings.Repeat("v", budgetSize))
			reqs = append(reqs, c.write(n, o, a, time.Hour))
		}
		move()
	}
	return a, reqs
}

// busyFor counts the requests that were refused for a reason; another refusal is an error.
func (a *responses) busyFor(reqs []uint64, reason string) (n int) {
	a.t.Helper()
	for _, req := range reqs {
		ans, ok := a.of(req)
		switch {
		case !ok || ans.Code == wire.OK:
		case ans.Code == wire.Busy && string(ans.Payload) == reason && ans.Arg > 0:
			n++
		default:
			a.t.Fatalf("request %d: %s %q", req, ans.Code, ans.Payload)
		}
	}
	return n
}

func TestQueuedWritesOfAllGroupsShareOneBudget(t *testing.T) {
	c, lead := newBudgetCluster(t, 3, Limits{StoreQueue: budgetLimit})
	release := c.holdSyncs(lead)
	a, reqs := c.flood(lead, 20, c.drain)
	if used := lead.store.used.queue.Load(); used > budgetLimit+budgetGroups*budgetItem {
		t.Errorf("%d bytes queued under a limit of %d", used, budgetLimit)
	}
	if n := a.busyFor(reqs, "store-queue"); n < len(reqs)/2 {
		t.Errorf("only %d of %d writes were refused", n, len(reqs))
	}
	release()
	c.until("the others", func() bool { return a.missing() == 0 })
	a.busyFor(reqs, "store-queue")
	if used := lead.store.used.queue.Load(); used != 0 {
		t.Errorf("%d bytes still counted", used)
	}
	c.put(100, groupKey(0), "end")
}

func TestUncommittedWritesOfAllGroupsShareOneBudget(t *testing.T) {
	c, lead := newBudgetCluster(t, 3, Limits{StoreUncommitted: budgetLimit, StoreQueue: budgetLimit})
	c.net.Isolate(lead.id)
	before := logBytes(lead)
	a, reqs := c.flood(lead, 20, c.settle)
	// Each group may have one entry of its own in flight, and one write queued.
	if used := lead.store.used.uncommitted.Load(); used > budgetLimit+budgetGroups*budgetItem {
		t.Errorf("%d uncommitted bytes under a limit of %d", used, budgetLimit)
	}
	if grown := logBytes(lead) - before; grown > 2*(budgetLimit+budgetGroups*budgetItem) {
		t.Errorf("the logs grew by %d bytes", grown)
	}
	if n := a.busyFor(reqs, "store-queue"); n < len(reqs)/2 {
		t.Errorf("only %d of %d writes were refused", n, len(reqs))
	}
	c.net.HealAll()
	c.until("every request is answered", func() bool { return a.missing() == 0 })
	c.until("nothing is counted any more", func() bool {
		return lead.store.used.uncommitted.Load() == 0 && lead.store.used.queue.Load() == 0
	})
}

func logBytes(n *testNode) (sum uint64) {
	for i := range budgetGroups {
		sum += n.store.replicas.lookup(shardID(100 + i)).worker.log.Bytes()
	}
	return sum
}

func TestAFollowerThatFallsBehindInAllGroupsKeepsToOneBudget(t *testing.T) {
	c, lead := newBudgetCluster(t, 3, Limits{StoreInbox: budgetLimit})
	slow := c.nodes[3]
	release := c.holdSyncs(slow)
	a, _ := c.flood(lead, 20, c.drain)
	for i := 0; a.missing() > 0; i++ {
		if i == 1000 {
			t.Fatalf("%d writes wait for a follower that is behind", a.missing())
		}
		c.tickDraining(slow)
	}
	one := int64(budgetItem + budgetSize + 2*messageOverhead)
	if used := slow.store.used.inbox.Load(); used > budgetLimit+budgetGroups*one || used < budgetLimit/2 {
		t.Errorf("%d bytes in the inboxes under a limit of %d", used, budgetLimit)
	}
	release()
	for i := range budgetGroups {
		c.put(shardID(100+i), groupKey(i), "end")
		c.everywhere(shardID(100+i), groupKey(i), "end")
	}
	if used := slow.store.used.inbox.Load(); used != 0 {
		t.Errorf("%d bytes still counted", used)
	}
}

func TestStateMachinesThatFallBehindKeepToOneBudget(t *testing.T) {
	c, lead := newBudgetCluster(t, 3, Limits{StoreApply: budgetLimit})
	slow := c.nodes[3]
	slow.hold = true
	a, _ := c.flood(lead, 20, c.settle)
	c.tick()
	if a.missing() != 0 {
		t.Fatalf("%d writes wait for a follower's state machines", a.missing())
	}
	lag := uint64(0)
	for i := range budgetGroups {
		r := slow.store.replicas.lookup(shardID(100 + i))
		lag += r.commit.Load() - r.applied.Load()
	}
	if used := slow.store.used.apply.Load(); used > budgetLimit+budgetGroups*2*budgetItem || lag < budgetGroups*10 {
		t.Errorf("%d bytes handed to apply under a limit of %d, %d entries behind", used, budgetLimit, lag)
	}
	slow.hold = false
	for i := range budgetGroups {
		c.everywhere(shardID(100+i), groupKey(i), strings.Repeat("v", budgetSize))
	}
	if used := slow.store.used.apply.Load(); used != 0 {
		t.Errorf("%d bytes still counted", used)
	}
}

func TestWaitingReadsOfAllGroupsShareOneBudget(t *testing.T) {
	const limit = 40
	c, lead := newBudgetCluster(t, 3, Limits{StoreReads: limit})
	c.each(func(n *testNode) {
		n.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgHeartbeatResp })
	})
	a := newResponses(t)
	var reqs []uint64
	for range 10 {
		for i := range budgetGroups {
			reqs = append(reqs, c.readIndex(lead, shardID(100+i), a, time.Hour))
		}
		c.settle()
	}
	if open := a.missing(); open > limit+budgetGroups || open < limit {
		t.Errorf("%d reads wait under a limit of %d", open, limit)
	}
	a.busyFor(reqs, "store-reads")
	c.each(func(n *testNode) { n.filter(nil) })
	c.until("the reads", func() bool { return a.missing() == 0 })
	a.busyFor(reqs, "store-reads")
}

// What one more byte in a replica would cost: the runtime gives an object the next of its sizes, here 2,048 bytes, of which 8 are
// its own; the one after that is 2,304.
func TestAReplicaThatSleepsTakesLittleMemory(t *testing.T) {
	const size, header = 2048, 8
	if n := reflect.TypeFor[replica]().Size() + header; n > size {
		t.Errorf("a replica takes %d bytes, want at most %d", n, size)
	}
	c, _ := liveShard(t, nil)
	c.untilAsleep(7)
	c.each(func(n *testNode) {
		r := n.store.replicas.lookup(7)
		if _, _, err := r.worker.log.InitialState(); err == nil {
			t.Errorf("%s keeps what raft has started from", n.id)
		}
		if got := cap(r.worker.peers); got != len(r.desc.Load().Replicas) {
			t.Errorf("%s has room for %d peers", n.id, got)
		}
		if r.worker.history.changes[0].conf != r.worker.conf {
			t.Errorf("%s keeps its configuration twice", n.id)
		}
	})
}

func TestAReplicaThatSleepsKeepsNoEmptyQueues(t *testing.T) {
	r := &replica{}
	in, rw := &r.in, &r.worker
	in.msgs, in.writes, in.reads = make([]inMessage, 0, 1), make([]WriteRequest, 0, 1), make([]ReadRequest, 0, 1)
	r.applyQueue.tasks = make([]applyTask, 0, 1)
	rw.held, rw.notices = make([]raftpb.Message, 0, 1), make([]notice, 0, 1)
	rw.writes, rw.reads = make([]WriteRequest, 0, 1), make([]ReadRequest, 0, 1)
	rw.unbound, rw.pending, rw.tracked = make([]*proposal, 0, 1), make([]*proposal, 0, 1), make([]*tracked, 0, 1)
	rw.indexes, rw.snapshots = make([]readIndex, 0, 1), &followerSnapshots{}
	rw.calls, rw.asked = make([]func(*replica), 0, 1), make([]transferRequest, 0, 1)
	r.releaseBuffers()
	for i, kept := range []bool{
		in.msgs != nil, in.writes != nil, in.reads != nil, r.applyQueue.tasks != nil, rw.held != nil, rw.notices != nil,
		rw.writes != nil, rw.reads != nil, rw.unbound != nil, rw.pending != nil, rw.tracked != nil, rw.indexes != nil,
		rw.snapshots != nil, rw.calls != nil, rw.asked != nil,
	} {
		if kept {
			t.Errorf("queue %d is kept", i)
		}
	}
	rw.notices = make([]notice, 1)
	r.applyQueue.tasks = make([]applyTask, 1)
	if r.releaseBuffers(); len(rw.notices) != 1 || len(r.applyQueue.tasks) != 1 {
		t.Error("what is queued is given up")
	}
}

func TestRaftsLoggerTakesNoMemoryOfItsOwn(t *testing.T) {
	r := &replica{}
	var l raft.Logger
	if n := testing.AllocsPerRun(100, func() { l = raftLogger{Replica: r} }); n != 0 || l == nil {
		t.Errorf("%v allocations", n)
	}
}

func TestTheSeldomPartOfAnInboxIsTakenWhole(t *testing.T) {
	var in inbox
	if got := in.takeRareLocked(); len(got.calls)+len(got.unreachable) > 0 || in.rare != nil {
		t.Fatalf("something in an empty inbox: %+v", got)
	}
	in.rareLocked().unreachable = []base.ReplicaID{2}
	in.rareLocked().calls = []func(*replica){func(*replica) {}}
	got := in.takeRareLocked()
	if len(got.calls) != 1 || len(got.unreachable) != 1 || in.rare != nil {
		t.Fatalf("took %+v, left %+v", got, in.rare)
	}
}

// Hazard: a leader read up to 128 large entries from the disk for a follower that lagged, in one step, and again as often as they
// were dropped on the way; other shards of the store waited meanwhile.
func TestWhatIsOnItsWayToAFollowerIsBoundedInBytes(t *testing.T) {
	const size, entries = 20 << 10, 60
	c := newCluster(t, 3, func(cfg *Config) { cfg.MaxSizePerMsg, cfg.EntryBytes = 1<<10, 1<<10 })
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	slow := c.nodes[lead.id%3+1]
	c.net.Isolate(slow.id)
	value := strings.Repeat("v", size)
	for i := range entries {
		c.put(7, fmt.Sprint("k", i), value)
	}
	window := lead.store.cfg.feedBytes()
	if window > size*entries/4 {
		t.Fatalf("a window of %d bytes does not show", window)
	}
	sent, most := map[uint64]uint64{}, uint64(0) // what is not acknowledged, by index
	lead.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if to != slow.id || msgs[i].Msg.Type != raftpb.MsgApp {
				continue
			}
			for _, e := range msgs[i].Msg.Entries {
				sent[e.Index] = uint64(len(e.Data))
			}
			bytes := uint64(0)
			for _, n := range sent {
				bytes += n
			}
			most = max(most, bytes)
		}
	})
	slow.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if m := &msgs[i].Msg; m.Type == raftpb.MsgAppResp {
				for index := range sent {
					if m.Reject || index <= m.Index {
						delete(sent, index)
					}
				}
			}
		}
	})
	c.net.HealAll()
	c.everywhere(7, fmt.Sprint("k", entries-1), value)
	if most > window+2*size || most < window/2 {
		t.Errorf("%d bytes were on their way at once, the window is %d", most, window)
	}
	lead.tap(nil)
	slow.tap(nil)
}
