package shard

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// settleBut is settle for a cluster in which the disk of one store stands still.
func (c *cluster) settleBut(stalled *testNode) {
	for busy := true; busy; runtime.Gosched() {
		c.drain()
		busy = false
		c.each(func(n *testNode) { busy = busy || n != stalled && n.store.workers[0].syncing > 0 })
	}
}

// holdMessages keeps what is sent to a store, until deliver is called.
func (c *cluster) holdMessages(to *testNode) (deliver func()) {
	var held []raftwire.RaftMessage
	c.each(func(n *testNode) {
		n.filter(func(m *raftwire.RaftMessage) bool {
			if m.ToStore == to.id {
				held = append(held, *m)
			}
			return m.ToStore != to.id
		})
	})
	return func() {
		c.each(func(n *testNode) { n.filter(nil) })
		to.store.Step(held)
	}
}

// record returns what a store sends from now on.
func (n *testNode) record() *[]raftpb.Message {
	var sent []raftpb.Message
	n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			sent = append(sent, msgs[i].Msg)
		}
	})
	return &sent
}

func twoSyncs(cfg *Config) { cfg.SyncDepth = 2 }

// overlapCluster has the shards 7, up to "m", and 8, both led by store 1. Followers hear of commits at once.
func overlapCluster(t *testing.T, tune func(*Config)) (c *cluster, lead *testNode) {
	c = newCluster(t, 3, func(cfg *Config) {
		if cfg.CommitNotice = -1; tune != nil {
			tune(cfg)
		}
	})
	c.create(desc(7, "", "m", 1, 2, 3))
	c.create(desc(8, "m", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.put(8, "n", "1")
	return c, c.nodes[1]
}

// Rule R1.
func TestAWriteIsAnsweredWhileALaterOneSyncs(t *testing.T) {
	for _, noOverlap := range []bool{false, true} {
		t.Run(fmt.Sprint("NoOverlap ", noOverlap), func(t *testing.T) {
			c, lead := overlapCluster(t, func(cfg *Config) { cfg.NoOverlap = noOverlap })
			a, deliver := newResponses(t), c.holdMessages(lead)
			first := []uint64{c.write(lead, op(wire.OpPut, 7, "a", "2"), a, 0), c.write(lead, op(wire.OpPut, 8, "n", "2"), a, 0)}
			c.settle()
			release := c.holdSyncs(lead)
			later := c.write(lead, op(wire.OpPut, 7, "a", "3"), a, 0)
			c.settleBut(lead)
			deliver()
			c.settleBut(lead)
			for _, req := range first {
				if _, ok := a.of(req); ok == noOverlap {
					t.Errorf("write %d is durable everywhere; answered: %t", req, ok)
				}
			}
			if _, ok := a.of(later); ok {
				t.Error("a write is answered before the leader's sync")
			}
			release()
			c.until("the answers", func() bool { return a.missing() == 0 })
			c.everywhere(7, "a", "3")
			if got := lead.store.used.inbox.Load(); got != 0 {
				t.Errorf("%d bytes of messages are still counted", got)
			}
		})
	}
}

// Rule R1. With one follower down, the other one and the leader's memory are no quorum.
func TestALeaderCountsItsOwnEntriesOnceTheyAreDurable(t *testing.T) {
	c, lead := overlapCluster(t, twoSyncs)
	c.stop(c.nodes[3])
	r, sent := lead.store.replicas.lookup(7), lead.record()
	durable := r.commit.Load()
	release, a := c.holdSyncs(lead), newResponses(t)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), a, 0)
	c.settleBut(lead)
	lead.store.workers[0].peek(func() { lead.store.workers[0].heartbeatNow(r, 2) })
	c.settleBut(lead)
	if got := c.nodes[2].store.replicas.lookup(7).lastIndexInLog(); got != durable+1 {
		t.Fatalf("the follower's log ends at %d, want %d", got, durable+1)
	}
	if got := r.commit.Load(); got != durable || a.missing() != 1 {
		t.Errorf("commit index %d with %d durable, %d writes wait", got, durable, a.missing())
	}
	if i := slices.IndexFunc(*sent, func(m raftpb.Message) bool { return m.Commit > durable }); i >= 0 {
		t.Errorf("%s tells commit index %d with %d durable", (*sent)[i].Type, (*sent)[i].Commit, durable)
	}
	release()
	c.settle()
	if a.missing() > 0 {
		t.Error("the acknowledgement that has waited is not stepped after the sync")
	}
}

func (r *replica) lastIndexInLog() uint64 {
	_, last := r.worker.log.Bounds()
	return last
}

// Rule R1.
func TestAFollowerAcknowledgesAndAppliesOnlyWhatItHasSynced(t *testing.T) {
	for _, crash := range []bool{false, true} {
		t.Run(fmt.Sprint("crash ", crash), func(t *testing.T) {
			c, lead := overlapCluster(t, twoSyncs)
			n, a := c.nodes[2], newResponses(t)
			r, sent := n.store.replicas.lookup(7), n.record()
			durable := r.lastIndexInLog()
			release := c.holdSyncs(n)
			for _, v := range []string{"2", "3"} {
				c.write(lead, op(wire.OpPut, 7, "a", v), a, 0)
				c.settleBut(n)
			}
			if last, commit := r.lastIndexInLog(), r.commit.Load(); last != durable+2 || commit != last {
				t.Fatalf("log up to %d, commit index %d: want two more Readies than %d in flight", last, commit, durable)
			}
			if got := r.applied.Load(); got != durable || len(*sent) > 0 {
				t.Fatalf("%d is durable; it has applied %d and sent %v", durable, got, *sent)
			}
			if crash {
				fs := n.fs.CrashClone(0, 1)
				release()
				c.stop(n)
				n.fs = fs
				c.start(n)
				c.everywhere(7, "a", "3")
				return
			}
			release()
			c.settle()
			if got := r.applied.Load(); got != durable+2 {
				t.Errorf("applied %d after the syncs, want %d", got, durable+2)
			}
			byIndex := func(a, b raftpb.Message) int { return int(a.Index) - int(b.Index) }
			if len(*sent) == 0 || !slices.IsSortedFunc(*sent, byIndex) || (*sent)[len(*sent)-1].Index != durable+2 {
				t.Errorf("acknowledgements %v, want them in order up to %d", *sent, durable+2)
			}
		})
	}
}

// Rule R1.
func TestAnOnlyVoterServesReadsWhileItsWriteSyncs(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	n, a := c.nodes[1], newResponses(t)
	release := c.holdSyncs(n)
	c.write(n, op(wire.OpPut, 7, "a", "2"), a, 0)
	c.drain()
	read := c.readIndex(n, 7, a, 0)
	if ans, ok := a.of(read); !ok || ans.Code != wire.OK {
		t.Errorf("read: %t %s; it waits for an entry that is not committed", ok, ans.Code)
	}
	if v, _ := c.local(n, 7, "a"); v != "1" {
		t.Errorf("%q is read before its sync", v)
	}
	release()
	c.settle()
	if r := n.store.replicas.lookup(7); a.missing() > 0 || r.commit.Load() != r.lastIndexInLog() {
		t.Errorf("after the sync %d wait, and the commit index is %d of %d", a.missing(), r.commit.Load(), r.lastIndexInLog())
	}
}

// Rule R1. If later writes passed the call, a busy group would never be without a sync, and the call would never run.
func TestWhatIsRareWaitsForTheSyncsAndWritesWaitBehindIt(t *testing.T) {
	c, lead := overlapCluster(t, twoSyncs)
	r, a := lead.store.replicas.lookup(7), newResponses(t)
	release := c.holdSyncs(lead)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), a, 0)
	c.drain()
	last, called := r.lastIndexInLog(), false
	lead.store.call(r, func(r *replica) {
		if called = true; r.worker.readyInFlight() || r.lastIndexInLog() != last {
			t.Errorf("called with the log at %d, want %d and durable", r.lastIndexInLog(), last)
		}
	})
	c.write(lead, op(wire.OpPut, 7, "a", "3"), a, 0)
	c.settleBut(lead)
	release()
	c.settle()
	if !called || a.missing() > 0 {
		t.Errorf("after the sync: called %t, %d writes wait", called, a.missing())
	}
}

// Rule R1.
func TestALaterTermWaitsForTheSyncsOfTheGroup(t *testing.T) {
	c, lead := overlapCluster(t, twoSyncs)
	n := c.nodes[2]
	r := n.store.replicas.lookup(7)
	release := c.holdSyncs(n)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), newResponses(t), 0)
	c.settleBut(n)
	term := r.worker.term
	n.store.Step([]raftwire.RaftMessage{{
		Shard: 7, From: 3, To: 2, FromStore: 3, ToStore: 2, Msg: raftpb.Message{Type: raftpb.MsgHeartbeat, From: 3, To: 2, Term: term + 1},
	}})
	c.settleBut(n)
	if r.worker.term != term {
		t.Errorf("it is in term %d while an entry of term %d syncs", r.worker.term, term)
	}
	release()
	c.settle()
	if r.worker.term != term+1 {
		t.Errorf("term %d after the sync, want %d", r.worker.term, term+1)
	}
}

// Rule L2.
func TestASyncThatLastsATickEndsTheOverlap(t *testing.T) {
	c, lead := overlapCluster(t, nil)
	n := c.nodes[2]
	c.holdSyncs(n)
	c.write(lead, op(wire.OpPut, 7, "a", "2"), newResponses(t), 0)
	c.settleBut(n)
	responses := func() bool {
		sent, w := n.record(), lead.store.workers[0]
		w.peek(func() { w.heartbeatNow(lead.store.replicas.lookup(8), n.id) })
		c.settleBut(n)
		return len(*sent) > 0
	}
	if !responses() {
		t.Error("a heartbeat waits for the sync of another group")
	}
	c.clock.now.Add(int64(n.store.cfg.Tick))
	if responses() {
		t.Error("a store whose disk stands still answers heartbeats")
	}
}

func TestWritesGatherBehindASync(t *testing.T) {
	large := strings.Repeat("v", 2*lightBytes)
	for name, tc := range map[string]struct {
		tune   func(*Config)
		values []string // written one after the other, to the shards in turn
		syncs  int
	}{
		"by default":              {nil, []string{"1", "2"}, 1},
		"a second one":            {twoSyncs, []string{"1", "2"}, 2},
		"no third":                {twoSyncs, []string{"1", "2", "3"}, 2},
		"not for much":            {twoSyncs, []string{"1", large}, 1},
		"not past one that waits": {twoSyncs, []string{"1", large, "3"}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			c, lead := overlapCluster(t, tc.tune)
			release, a := c.holdSyncs(lead), newResponses(t)
			c.holdMessages(lead)
			for i, v := range tc.values {
				c.write(lead, op(wire.OpPut, shardID(7+i%2), []string{"a", "n"}[i%2], v), a, 0)
				c.settleBut(lead)
			}
			if got := lead.store.workers[0].syncing; got != tc.syncs {
				t.Errorf("%d syncs are in flight, want %d", got, tc.syncs)
			}
			release()
			c.each(func(n *testNode) { n.filter(nil) })
			c.until("the answers", func() bool { return a.missing() == 0 })
		})
	}
}
