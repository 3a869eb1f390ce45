package shard

import (
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
)

// catchUpTest is a shard with a small log budget, whose third replica needs a snapshot.
type catchUpTest struct {
	*cluster
	lead, late *testNode
	req        SnapshotRequest // which the test carries out
	allowed    uint64          // the follower gets no entry above this index
}

func newCatchUpTest(t *testing.T) *catchUpTest {
	c := &catchUpTest{cluster: newCluster(t, 3, small)}
	c.lead, c.late = c.nodes[1], c.nodes[3]
	c.create(desc(7, "", "", 1, 2, 3))
	c.leads(7, 1)
	c.stop(c.late)
	c.fill(7, 32<<10)
	c.settled()
	c.settled()
	c.lead.ship.hold = true
	c.start(c.late)
	c.until("a snapshot is wanted", func() bool { return len(c.lead.ship.waiting()) == 1 })
	c.req, c.lead.ship.queue = c.lead.ship.queue[0], nil
	c.lead.filter(func(m *raftwire.RaftMessage) bool {
		ents := m.Msg.Entries
		if m.To != 3 || len(ents) == 0 {
			return true
		}
		if ents[0].Index > c.allowed {
			return false
		}
		m.Msg.Entries = ents[:min(uint64(len(ents)), c.allowed-ents[0].Index+1)]
		return true
	})
	return c
}

// snapshot reads the shard, runs travel, and installs what it has read.
func (c *catchUpTest) snapshot(travel func()) {
	c.t.Helper()
	m, st, err := c.lead.ship.stage(c.req, c.late)
	if err != nil {
		c.t.Fatal(err)
	}
	c.allowed = m.Applied.Index
	travel()
	c.late.store.installs.installSnapshot(m, st, c.req.Done)
	c.until("the snapshot is installed", func() bool { return c.installs() > 0 })
	c.settle()
}

// overBudget writes six times the budget of the log.
func (c *catchUpTest) overBudget() {
	c.fill(7, 96<<10)
	c.settled()
}

// second lets an election timeout pass, in which the leader writes and the follower takes so many entries.
func (c *catchUpTest) second(written int, taken uint64) {
	c.fill(7, written*512)
	c.allowed += taken
	c.ticks(c.lead.store.cfg.ElectionTick)
}

func (c *catchUpTest) wantAbandoned(want float64) {
	c.t.Helper()
	if got := testutil.Value(c.t, c.lead.store.metrics.abandoned); got != want {
		c.t.Fatalf("%g catch-ups were abandoned, want %g", got, want)
	}
}

func (c *catchUpTest) wantShortLog() {
	c.t.Helper()
	if first, last, bytes := c.lead.log(7); bytes > 2*c.lead.store.cfg.Compaction.MinBytes {
		c.t.Fatalf("the leader keeps %d bytes, entries %d to %d", bytes, first, last)
	}
}

// wantCaughtUp checks that the follower gets all entries without another snapshot, and that the log is cut afterwards.
func (c *catchUpTest) wantCaughtUp() {
	c.t.Helper()
	c.lead.filter(nil)
	c.put(7, "end", "x")
	c.settled()
	if n := testutil.Value(c.t, c.lead.store.metrics.snapshots); n != 1 {
		c.t.Fatalf("the leader has wanted %g snapshots", n)
	}
	c.everywhere(7, "end", "x")
	c.wantAbandoned(0)
	c.wantShortLog()
	c.checkLogs(7)
}

func TestTheLogIsKeptWhileAFollowerGainsAfterItsSnapshot(t *testing.T) {
	c := newCatchUpTest(t)
	c.snapshot(func() {
		c.lead.store.replicas.lookup(7).worker.sending()[0].Started -= 24 * time.Hour // as for a very large shard
		c.overBudget()
	})
	for range catchUpSlack + 10 {
		c.second(2, 5)
	}
	if _, _, bytes := c.lead.log(7); bytes > 64<<10 {
		t.Errorf("the leader keeps %d bytes, although the follower has taken most of them", bytes)
	}
	c.wantCaughtUp()
}

func TestTheLogIsNotKeptForAFollowerThatDoesNotGain(t *testing.T) {
	for name, taken := range map[string]uint64{"it stands still": 0, "it falls behind": 1} {
		t.Run(name, func(t *testing.T) {
			c := newCatchUpTest(t)
			c.snapshot(c.overBudget)
			for range catchUpSlack - 2 {
				c.second(2, taken)
			}
			c.wantAbandoned(0)
			for range 10 {
				c.second(2, taken)
			}
			c.wantAbandoned(1)
			c.wantShortLog()
		})
	}
}

func TestAPinnedLogDoesNotFillTheDisk(t *testing.T) {
	squeeze := func(c *catchUpTest) {
		c.overBudget()
		c.wantAbandoned(0)
		c.lead.fs.SetFree(1 << 40)
		_, _, low, _ := c.lead.eng.Space()
		c.lead.fs.SetFree(low + 64<<10)
		c.settled()
		c.wantAbandoned(1)
		c.wantShortLog()
	}
	t.Run("during the snapshot", func(t *testing.T) {
		c := newCatchUpTest(t)
		c.snapshot(func() { squeeze(c) })
	})
	t.Run("after it", func(t *testing.T) {
		c := newCatchUpTest(t)
		c.snapshot(c.overBudget)
		squeeze(c)
	})
}

func TestASnapshotThatWaitsForItsTurnKeepsNoLog(t *testing.T) {
	c := newCatchUpTest(t)
	c.req.Queued(true)
	c.overBudget()
	c.wantShortLog()
	c.req.Queued(false)
	c.snapshot(c.overBudget)
	c.wantCaughtUp()
}

func TestALeaderWaitsLongerOnlyForAWeakFollowerThatItCanSpare(t *testing.T) {
	c := newCatchUpTest(t)
	c.lead.store.cfg.MayLead = func(s base.StoreID) bool { return s != c.late.id }
	c.req.Queued(true)
	c.overBudget() // the index that Raft knows is truncated
	c.req.Queued(false)
	c.late.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgAppResp })
	c.snapshot(func() {})
	wantAfterAWhile := func(want float64) {
		t.Helper()
		c.ticks(4 * c.lead.store.cfg.ElectionTick)
		if got := testutil.Value(t, c.lead.store.metrics.snapshots); got != want {
			t.Fatalf("the leader has wanted %g snapshots, want %g", got, want)
		}
	}
	wantAfterAWhile(1)
	c.stop(c.nodes[2])
	wantAfterAWhile(2)
}

func TestALateAcknowledgementCausesNoSecondSnapshot(t *testing.T) {
	c := newCatchUpTest(t)
	st := c.lead.store.replicas.lookup(7).worker.rn.Status()
	c.late.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgAppResp })
	c.snapshot(func() {})
	c.tick()
	c.lead.store.Step([]raftwire.RaftMessage{{
		Shard: 7, From: 3, To: 1, FromStore: 3, ToStore: 1,
		Msg: raftpb.Message{Type: raftpb.MsgAppResp, From: 3, To: 1, Term: st.Term, Index: st.Progress[3].Match + 1},
	}})
	c.settle()
	c.late.filter(nil)
	c.wantCaughtUp()
}
