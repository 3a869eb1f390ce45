package shard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"
	"go.uber.org/goleak"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

func TestANewLearnerGetsASnapshotAndCatchesUp(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	for _, k := range []string{"a", "b", "c"} {
		c.put(7, k, "v"+k)
	}
	r := c.learner(7, 4)
	if r.id != 4 {
		t.Fatalf("replica %d", r.id)
	}
	c.put(7, "d", "vd")
	for _, k := range []string{"a", "b", "c", "d"} {
		c.everywhere(7, k, "v"+k)
	}
	d, _ := c.nodes[4].store.Descriptor(7)
	if rep, ok := d.ReplicaOn(4); !ok || rep.Role != base.RoleLearner {
		t.Fatalf("descriptor %s", d)
	}
	// It goes on after a restart, from the log alone.
	c.crash(c.nodes[4], 0)
	c.put(7, "e", "ve")
	c.start(c.nodes[4])
	c.everywhere(7, "e", "ve")
}

// follower returns what the leader knows of a replica.
func follower(lead *testNode, shard base.ShardID, id base.ReplicaID) (out tracker.Progress) {
	lead.store.replicas.lookup(shard).worker.rn.WithProgress(func(to uint64, _ raft.ProgressType, pr tracker.Progress) {
		if to == uint64(id) {
			out = pr
		}
	})
	return out
}

// TestEverySnapshotEndsInOneReport: success, a broken stream, and a decline with its wait; until the wait is over raft
// does not try again, and after the report it does (R10).
func TestEverySnapshotEndsInOneReport(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	lead := c.leader(7)
	lead.ship.hold = true
	c.changed(7, ReplicaChange{Op: AddLearner, Store: 4})
	w := func() *replicaWorker { return &lead.store.replicas.lookup(7).worker }
	wanted := func() { c.until("a snapshot is wanted", func() bool { return len(lead.ship.waiting()) == 1 }) }
	end := func(err error) SnapshotRequest {
		t.Helper()
		wanted()
		req := lead.ship.waiting()[0]
		if req.Shard != 7 || req.To != 4 || req.ToStore != 4 || req.Index == 0 || req.Recovery {
			t.Fatalf("request %+v", req)
		}
		if s := w().sending(); len(s) != 1 || s[0].To != 4 || s[0].Index != req.Index || s[0].Started == 0 {
			t.Fatalf("in flight %+v", s)
		}
		lead.ship.mu.Lock()
		lead.ship.queue = nil
		lead.ship.mu.Unlock()
		req.Done(err)
		c.settle()
		if len(w().sending()) != 0 {
			t.Fatalf("still in flight: %+v", w().sending())
		}
		return req
	}
	quiet := func(ticks int) {
		t.Helper()
		for i := range ticks {
			if len(lead.ship.waiting()) > 0 {
				t.Fatalf("asked again after %d ticks", i)
			}
			c.tick()
		}
	}
	for range 5 { // while it is in flight nobody asks again
		wanted()
		c.tick()
	}
	end(errors.New("the stream broke"))
	quiet(9)
	end(&DeclinedError{Shard: 7, Replica: 4, Reason: "no slot", Wait: 3 * time.Second})
	if pr := follower(lead, 7, 4); pr.State != tracker.StateSnapshot {
		t.Fatalf("state %s before the wait is over", pr.State)
	}
	quiet(29)
	req := end(&DeclinedError{Shard: 7, Replica: 4, Reason: "for ever"})
	quiet(9)
	wanted()
	req.Done(nil) // a second end of an old one is for nobody
	c.settle()
	if len(w().sending()) != 1 {
		t.Fatalf("in flight: %+v", w().sending())
	}
	lead.ship.hold = false
	c.initialised(7, 4)
	c.until("fed from the log", func() bool { return follower(lead, 7, 4).State == tracker.StateReplicate })
	if len(w().sending())+len(w().reports()) > 0 {
		t.Fatalf("left: %+v %+v", w().sending(), w().reports())
	}
	// Without a sender raft is told that there are none.
	lead.store.cfg.Snapshots = nil
	if _, ok := lead.store.replicas.lookup(7).offer(); ok {
		t.Fatal("offered")
	}
}

// TestALeaderThatChangesWhileASnapshotTravelsHarmsNothing: the stream of the old leader ends in any way at any time, the
// new one sends its own.
func TestALeaderThatChangesWhileASnapshotTravelsHarmsNothing(t *testing.T) {
	for _, outcome := range []error{nil, errors.New("broken")} {
		c := newCluster(t, 4, nil)
		c.create(desc(7, "", "", 1, 2, 3))
		c.put(7, "a", "1")
		old := c.leader(7)
		old.ship.hold = true
		c.changed(7, ReplicaChange{Op: AddLearner, Store: 4})
		c.until("a snapshot is wanted", func() bool { return len(old.ship.waiting()) == 1 })
		req := old.ship.waiting()[0]
		m, st, err := old.ship.stage(req, c.nodes[4])
		if err != nil {
			t.Fatal(err)
		}
		c.net.Isolate(old.id)
		c.until("another leader", func() bool { n := c.leader(7); return n != nil && n != old })
		lead := c.leader(7)
		c.put(7, "b", "2")
		c.until("its snapshot is in", func() bool { return c.nodes[4].store.replicas.serving(7) != nil })
		c.everywhere4(7, "b", "2", lead)

		// Now the old leader's arrives: of an older term, and nobody needs it.
		n, was := c.nodes[4], c.nodes[4].store.replicas.lookup(7)
		ch := make(chan error, 1)
		n.store.installs.installSnapshot(m, st, func(err error) { ch <- err })
		c.settle()
		declinedAs(t, <-ch, "term")
		if n.store.replicas.lookup(7) != was {
			t.Fatal("an old leader's snapshot was installed")
		}
		req.Done(outcome)
		c.net.HealAll()
		c.ticks(20)
		if w := old.store.replicas.lookup(7).worker; len(w.sending())+len(w.reports()) > 0 {
			t.Fatalf("left at the old leader: %+v %+v", w.sending(), w.reports())
		}
		old.ship.mu.Lock()
		old.ship.queue = nil
		old.ship.mu.Unlock()
		old.ship.hold = false
		c.put(7, "c", "3")
		c.everywhere(7, "c", "3")
		c.everywhere(7, "a", "1")
	}
}

// everywhere4 waits until a store that hears the leader has applied a value.
func (c *cluster) everywhere4(shard base.ShardID, key, want string, lead *testNode) {
	c.t.Helper()
	c.until(key+" on n4, led by "+lead.id.String(), func() bool {
		v, ok := c.local(c.nodes[4], shard, key)
		return ok && v == want
	})
}

// TestALeadershipThatComesBackFindsItsSnapshotInFlight: the one request answers the MsgSnap of both terms.
func TestALeadershipThatComesBackFindsItsSnapshotInFlight(t *testing.T) {
	c := newCluster(t, 2, nil)
	d := desc(7, "", "", 1, 2)
	d.Replicas[1].Role = base.RoleLearner
	if err := c.nodes[1].store.Create(d, nil, true); err != nil {
		t.Fatal(err)
	}
	lead := c.nodes[1]
	lead.ship.hold = true
	c.until("a snapshot is wanted", func() bool { return len(lead.ship.waiting()) == 1 })
	r := lead.store.replicas.lookup(7)
	term := r.worker.rn.BasicStatus().Term
	// A message of a later term deposes it, and it wins the next election alone.
	c.step(lead, message(raftpb.MsgAppResp, 7, 2, 1, 2, 1, term+3))
	c.until("a new term and a second MsgSnap", func() bool {
		return r.lead.Load().leads && r.lead.Load().term > term && follower(lead, 7, 2).State == tracker.StateSnapshot
	})
	if got := lead.ship.waiting(); len(got) != 1 || len(r.worker.sending()) != 1 {
		t.Fatalf("%d requests, in flight %+v", len(got), r.worker.sending())
	}
	// It carries the old term, which the learner has left: declined, reported in the new term, sent again.
	lead.ship.hold = false
	c.initialised(7, 2)
	c.put(7, "a", "1")
	c.everywhere(7, "a", "1")
}

// TestAFollowerThatRestartsInMidInstallIsSentAnother: between staging and ingest, and just after the ingest.
func TestAFollowerThatRestartsInMidInstallIsSentAnother(t *testing.T) {
	for _, after := range []bool{false, true} {
		c := newCluster(t, 4, nil)
		c.create(desc(7, "", "", 1, 2, 3))
		c.put(7, "a", "1")
		lead, n := c.leader(7), c.nodes[4]
		crashed := 0
		lead.ship.staged = func(m *engine.SnapshotMeta, st *engine.Staging) {
			if crashed++; crashed > 1 {
				return
			}
			done := make(chan error, 1)
			n.store.installs.installSnapshot(m, st, func(err error) { done <- err })
			for after && len(done) == 0 {
				n.store.poll()
			}
			c.crash(n, 0)
		}
		lead.ship.down = func() bool { return crashed == 1 }
		c.changed(7, ReplicaChange{Op: AddLearner, Store: 4})
		c.until("staged", func() bool { return crashed == 1 })
		c.start(n)
		if got := n.store.replicas.serving(7) != nil; got != after {
			t.Fatalf("initialised %t, want %t", got, after)
		}
		crashed++
		c.noStagings(n)
		c.initialised(7, 4)
		c.put(7, "b", "2")
		c.everywhere(7, "a", "1")
		c.everywhere(7, "b", "2")
		if len(n.faults) > 0 {
			t.Fatal(n.faults)
		}
	}
}

// TestASnapshotRightAfterAConfChangeCarriesIt: its configuration is the one at its index (hazard matrixone#23281).
func TestASnapshotRightAfterAConfChangeCarriesIt(t *testing.T) {
	c := newCluster(t, 5, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	var metas []*engine.SnapshotMeta
	for _, n := range c.nodes {
		n.ship.touch = func(m *engine.SnapshotMeta) { metas = append(metas, m) }
	}
	c.changed(7, ReplicaChange{Op: AddLearner, Store: 4})
	c.changed(7, ReplicaChange{Op: AddLearner, Store: 5})
	c.initialised(7, 4)
	c.initialised(7, 5)
	c.until("the learners are close", func() bool { return follower(c.leader(7), 7, 5).State == tracker.StateReplicate })
	c.changed(7, ReplicaChange{Op: Promote, Store: 5})
	if len(metas) < 2 {
		t.Fatalf("%d snapshots", len(metas))
	}
	for _, m := range metas {
		if err := m.Applied.Conf.Equivalent(engine.ConfStateOf(m.Desc)); err != nil || !lists(&m.Applied.Conf, m.To) {
			t.Errorf("snapshot for %d at %d: %v, configuration %v, descriptor %s",
				m.To, m.Applied.Index, err, m.Applied.Conf, m.Desc)
		}
	}
	c.until("the same configuration everywhere", func() bool {
		want, _ := c.leader(7).store.Status(7)
		same := len(want.Conf.VotersOutgoing) == 0 && len(want.Conf.Voters) == 4
		c.each(func(n *testNode) {
			st, _ := n.store.Status(7)
			same = same && st.Conf.Equivalent(want.Conf) == nil
		})
		return same
	})
}

// TestALeaderWhoseDataCannotBeReadForASnapshotStops: another replica leads and sends its own; the only voter stays.
func TestALeaderWhoseDataCannotBeReadForASnapshotStops(t *testing.T) {
	for _, stores := range [][]base.StoreID{{1, 2, 3}, {1}} {
		c := newCluster(t, 4, nil)
		c.create(desc(7, "", "", stores...))
		lead := c.leader(7)
		lead.ship.hold = true
		c.changed(7, ReplicaChange{Op: AddLearner, Store: 4})
		c.until("a snapshot is wanted", func() bool { return len(lead.ship.waiting()) == 1 })
		req := lead.ship.waiting()[0]
		lead.ship.mu.Lock()
		lead.ship.queue = nil
		lead.ship.mu.Unlock()
		req.Done(fmt.Errorf("chunk 3: %w", engine.ErrCorrupt))
		lead.ship.hold = false
		c.initialised(7, 4)
		if _, stopped := lead.store.replicas.lookup(7).faultReason(); stopped != (len(stores) > 1) {
			t.Fatalf("of %d voters: stopped %t", len(stores), stopped)
		}
	}
}

// pair makes a shard that store 1 leads alone, with a learner (replica 2) on store 2 that nobody has created yet. The
// two stores do not hear each other.
func pair(t *testing.T, tune func(d *base.Descriptor)) (*cluster, *base.Descriptor) {
	t.Helper()
	c := newCluster(t, 2, nil)
	return c, c.pairOf(7, tune)
}

func (c *cluster) pairOf(shard base.ShardID, tune func(d *base.Descriptor)) *base.Descriptor {
	c.t.Helper()
	c.net.Isolate(2)
	d := desc(shard, "", "", 1, 2)
	d.Replicas[1].Role = base.RoleLearner
	if tune != nil {
		tune(d)
	}
	if err := c.nodes[1].store.Create(d, nil, true); err != nil {
		c.t.Fatal(err)
	}
	c.until("leader", func() bool { return c.leader(shard) != nil })
	return d
}

// between returns tune for pairOf that sets range and version.
func between(start, end string, version uint64) func(*base.Descriptor) {
	return func(d *base.Descriptor) {
		d.Start, d.End, d.Epoch.Version = base.UserKey([]byte(start)), base.UserKey([]byte(end)), version
	}
}

// describe is what store 1 announces to replica 2 of a shard on store 2.
func (c *cluster) describe(v *engine.ShardView, shard base.ShardID) *engine.SnapshotMeta {
	st, _ := c.nodes[1].store.Status(shard)
	return &engine.SnapshotMeta{
		Shard: shard, From: 1, To: 2, FromStore: 1, ToStore: 2, RaftTerm: st.Term, Desc: v.Desc(), Applied: v.Applied(),
		ApproxBytes: v.ApproxBytes(),
	}
}

// stage brings what store 1 has of a shard into a staging of store 2.
func (c *cluster) stage(shard base.ShardID) (*engine.SnapshotMeta, *engine.Staging) {
	c.t.Helper()
	v, err := c.nodes[1].eng.OpenShardView(shard)
	if err != nil {
		c.t.Fatal(err)
	}
	m := c.describe(v, shard)
	st, err := stageView(v, m, c.nodes[2].eng, c.stagings())
	if err := errors.Join(err, v.Close()); err != nil {
		c.t.Fatal(err)
	}
	return m, st
}

// install drives an installation on store 2 to its end.
func (c *cluster) install(m *engine.SnapshotMeta, st *engine.Staging) error {
	ch := make(chan error, 1)
	c.nodes[2].store.installs.installSnapshot(m, st, func(err error) { ch <- err })
	c.settle()
	return <-ch
}

// declinedAs checks that an error is a decline of a kind.
func declinedAs(t *testing.T, err error, kind string) *DeclinedError {
	t.Helper()
	var d *DeclinedError
	if !errors.As(err, &d) || d.kind != kind {
		t.Fatalf("got %v, want a decline as %s", err, kind)
	}
	if reason, wait := d.Declined(); reason == "" || wait != d.Wait {
		t.Fatalf("declined: %q, %s", reason, wait)
	}
	return d
}

func (c *cluster) noStagings(n *testNode) {
	c.t.Helper()
	if used := n.eng.StagedBytes(); used != 0 {
		c.t.Errorf("%d bytes of stagings are left on %s", used, n.id)
	}
}

func TestASnapshotCreatesItsReplica(t *testing.T) {
	c, d := pair(t, nil)
	c.put(7, "a", "1")
	n := c.nodes[2]
	sent := n.sentBy()
	m, st := c.stage(7)
	if err := n.store.AcceptSnapshot(m); err != nil {
		t.Fatal(err)
	}
	if err := c.install(m, st); err != nil {
		t.Fatal(err)
	}
	c.noStagings(n)
	if v, ok := c.local(n, 7, "a"); !ok || v != "1" {
		t.Fatalf("a is %q, %t", v, ok)
	}
	if got, _ := n.store.Descriptor(7); got.String() != d.String() {
		t.Fatalf("descriptor %s", got)
	}
	if len(*sent) != 1 || (*sent)[0].Msg.Type != raftpb.MsgAppResp || (*sent)[0].Msg.Index != m.Applied.Index {
		t.Fatalf("the leader was answered %v", *sent)
	}
	s, _ := n.store.Status(7)
	if s.Leader != 1 || s.Applied != m.Applied.Index || s.Commit != m.Applied.Index || s.FirstIndex != m.Applied.Index+1 {
		t.Fatalf("status %+v", s)
	}
	c.crash(n, 0)
	c.start(n)
	c.net.HealAll()
	c.put(7, "b", "2")
	c.everywhere(7, "b", "2")
	if got := len(c.nodes[1].ship.done); got != 0 {
		t.Fatalf("%d more snapshots were sent", got)
	}
}

// TestSnapshotsThatDoNotFitAreDeclined goes through what AcceptSnapshot and InstallSnapshot look at; nothing changes.
func TestSnapshotsThatDoNotFitAreDeclined(t *testing.T) {
	cases := []struct {
		name, kind string
		wait       time.Duration
		prepare    func(c *cluster, n *testNode, m *engine.SnapshotMeta)
	}{
		{"a removed replica", "mark", 0, func(c *cluster, n *testNode, m *engine.SnapshotMeta) {
			b := n.eng.NewBatch()
			defer b.Close()
			b.RemoveReplica(engine.Removal{Shard: 7, Mark: engine.ReplicaMark{NextReplicaID: 3}})
			if err := n.eng.Commit(b, true); err != nil {
				t.Fatal(err)
			}
		}},
		{"another store", "address", 0, func(_ *cluster, _ *testNode, m *engine.SnapshotMeta) { m.ToStore = 3 }},
		{"a replica that is not listed", "address", 0, func(_ *cluster, _ *testNode, m *engine.SnapshotMeta) { m.To = 1 }},
		{"a configuration without it", "address", 0, func(_ *cluster, _ *testNode, m *engine.SnapshotMeta) {
			m.Applied.Conf.Learners = nil
		}},
		{"an older replica here", "other-replica", waitRemoval, func(c *cluster, n *testNode, m *engine.SnapshotMeta) {
			c.step(n, message(raftpb.MsgHeartbeat, 7, 3, 1, 1, 2, 6))
		}},
		{"a newer replica here", "other-replica", 0, func(c *cluster, n *testNode, m *engine.SnapshotMeta) {
			c.step(n, message(raftpb.MsgHeartbeat, 7, 1, 9, 1, 2, 6))
		}},
		{"a faulted replica", "faulted", waitSpace, func(c *cluster, n *testNode, m *engine.SnapshotMeta) {
			c.step(n, message(raftpb.MsgHeartbeat, 7, 1, 2, 1, 2, 6))
			n.store.faults.fault(n.store.replicas.lookup(7), "broken", nil)
		}},
		{"a leader whose term is over", "term", 0, func(c *cluster, n *testNode, m *engine.SnapshotMeta) {
			hb := message(raftpb.MsgHeartbeat, 7, 1, 2, 1, 2, m.RaftTerm+1)
			c.step(n, hb)
			c.step(n, hb)
		}},
		{"no space", "space", waitSpace, func(_ *cluster, n *testNode, _ *engine.SnapshotMeta) {
			n.store.SetSpace(engine.SpaceLow, 0)
		}},
		{"an overlap", "overlap", waitRemoval, func(c *cluster, n *testNode, m *engine.SnapshotMeta) {
			if err := n.store.Create(desc(8, "m", "", 2), nil, false); err != nil {
				t.Fatal(err)
			}
		}},
		{"another step of the shard", "busy", waitBusy, func(c *cluster, n *testNode, m *engine.SnapshotMeta) {
			n.store.replicas.Lock()
			n.store.lifecycle.reserveLocked(newBoundary(nil, nil, 7))
			n.store.replicas.Unlock()
		}},
	}
	for _, tc := range cases {
		t.Run(tc.name, func(t *testing.T) {
			c, _ := pair(t, nil)
			c.put(7, "a", "1")
			n := c.nodes[2]
			m, st := c.stage(7)
			tc.prepare(c, n, m)
			before := n.store.replicas.lookup(7)
			d := declinedAs(t, n.store.AcceptSnapshot(m), tc.kind)
			if d.Wait != tc.wait {
				t.Errorf("wait %s, want %s", d.Wait, tc.wait)
			}
			declinedAs(t, c.install(m, st), tc.kind)
			c.noStagings(n)
			if n.store.replicas.lookup(7) != before || n.store.replicas.serving(7) != nil {
				t.Error("a replica changed")
			}
		})
	}
}

// TestAnOldSnapshotNeverReplacesNewerState delivers a snapshot after the replica has moved on: of an older epoch it is
// declined for good (hazard cockroach#36611), of the same epoch raft answers that it has more, and the staging goes.
func TestAnOldSnapshotNeverReplacesNewerState(t *testing.T) {
	c, _ := pair(t, nil)
	n := c.nodes[2]
	c.put(7, "a", "1")
	stale, staleStaging := c.stage(7)
	late, lateStaging := c.stage(7)
	c.net.HealAll()
	c.initialised(7, 2)
	c.put(7, "a", "2")
	c.everywhere(7, "a", "2")
	r, before := n.store.replicas.lookup(7), n.store.replicas.lookup(7).applied.Load()
	sent := n.sentBy()
	declinedAs(t, n.store.AcceptSnapshot(stale), "done")
	c.settle()
	if len(*sent) == 0 || (*sent)[0].Msg.Type != raftpb.MsgAppResp || (*sent)[0].Msg.Index < before {
		t.Fatalf("the leader is not told: %v", *sent)
	}
	if err := c.install(stale, staleStaging); err != nil { // ignored by raft
		t.Fatal(err)
	}
	c.noStagingsBut(n, lateStaging)

	c.changed(7, ReplicaChange{Op: AddLearner, Store: 3})
	c.until("the new epoch", func() bool { d, _ := n.store.Descriptor(7); return d.Epoch.ConfVer == 2 })
	declinedAs(t, n.store.AcceptSnapshot(late), "epoch")
	declinedAs(t, c.install(late, lateStaging), "epoch")
	c.noStagings(n)
	if n.store.replicas.lookup(7) != r || r.applied.Load() < before {
		t.Fatal("the replica was replaced")
	}
	c.mustGet(7, "a", "2")
	if v, _ := c.local(n, 7, "a"); v != "2" {
		t.Fatalf("a is %q", v)
	}
	if len(n.faults) > 0 {
		t.Fatal(n.faults)
	}
}

// noStagingsBut checks that one staging is all that is left.
func (c *cluster) noStagingsBut(n *testNode, st *engine.Staging) {
	c.t.Helper()
	if used := n.eng.StagedBytes(); used < st.Bytes() || used > 2*st.Bytes()+1024 {
		c.t.Errorf("%d bytes are staged, want one staging of %d", used, st.Bytes())
	}
}

// TestOfOverlappingSnapshotsOneIsRefused: while one is being installed, and after it (hazard tikv#866).
func TestOfOverlappingSnapshotsOneIsRefused(t *testing.T) {
	c, _ := pair(t, between("a", "m", 1))
	n := c.nodes[2]
	m7, st7 := c.stage(7)
	// The other one is of a store of its own: no store ever holds both.
	other := newCluster(t, 2, nil)
	other.pairOf(8, between("k", "z", 1))
	v, err := other.nodes[1].eng.OpenShardView(8)
	if err != nil {
		t.Fatal(err)
	}
	m8 := other.describe(v, 8)
	st8, err := stageView(v, m8, n.eng, c.stagings())
	if err := errors.Join(err, v.Close()); err != nil {
		t.Fatal(err)
	}
	var got7, got8 error = errStoreDown, errStoreDown
	n.store.installs.installSnapshot(m7, st7, func(err error) { got7 = err })
	declinedAs(t, n.store.AcceptSnapshot(m8), "busy")
	n.store.installs.installSnapshot(m8, st8, func(err error) { got8 = err })
	c.settle()
	if got7 != nil {
		t.Fatal(got7)
	}
	declinedAs(t, got8, "busy")
	declinedAs(t, n.store.AcceptSnapshot(m8), "overlap")
	c.noStagings(n)
	if n.store.replicas.lookup(8) != nil || n.store.replicas.serving(7) == nil {
		t.Fatal("the wrong one is here")
	}
}

// TestASnapshotSubsumesOlderShardsInOneStep: a newer shard over the whole range of an older one takes its place, at every
// moment either both old states or the new one (hazard tikv#7027).
func TestASnapshotSubsumesOlderShardsInOneStep(t *testing.T) {
	c, _ := pair(t, between("a", "z", 3))
	c.putAt(c.leader(7), 7, 3, "b", "new")
	n := c.nodes[2]
	old := desc(8, "c", "m", 2)
	data := []engine.KV{{Key: base.UserKey([]byte("d")), Value: []byte("old")}}
	if err := n.store.Create(old, data, true); err != nil {
		t.Fatal(err)
	}
	c.until("leader", func() bool { return c.leader(8) != nil })
	wide := desc(9, "l", "n", 2) // only touches the edge: stays
	wide.Start, wide.End = base.UserKey([]byte("z")), base.UserKey([]byte("zz"))
	if err := n.store.Create(wide, nil, true); err != nil {
		t.Fatal(err)
	}
	m, st := c.stage(7)
	before, after := 0, 0
	c.inClones(n, func() {
		if err := c.install(m, st); err != nil {
			t.Error(err)
		}
	}, func(e *engine.Engine, states []engine.ReplicaState) {
		_, _, have, err := e.Get(base.UserKey([]byte("d")), nil)
		_, _, fresh, err2 := e.Get(base.UserKey([]byte("b")), nil)
		if err := errors.Join(err, err2); err != nil {
			t.Fatal(err)
		}
		switch {
		case len(states) == 2 && states[0].Shard == 8 && states[1].Shard == 9 && have && !fresh:
			before++
		case len(states) == 2 && states[0].Shard == 7 && states[1].Shard == 9 && !have && fresh:
			after++
		default:
			t.Fatalf("old row %t, new row %t, replicas %+v", have, fresh, states)
		}
	})
	if before == 0 {
		t.Fatalf("%d moments before, %d after", before, after)
	}
	if n.store.replicas.lookup(8) != nil || n.store.replicas.serving(7) == nil || n.store.replicas.serving(9) == nil {
		t.Fatal("wrong replicas")
	}
	if mark, _, _ := n.eng.Mark(8); mark != (engine.ReplicaMark{NextReplicaID: mergedAway}) {
		t.Fatalf("mark %+v", mark)
	}
	c.step(n, message(raftpb.MsgHeartbeat, 8, 5, 50, 1, 2, 60))
	if n.store.replicas.lookup(8) != nil {
		t.Fatal("a shard that was merged away is back")
	}
}

// TestAnInstallationIsCalledOffWithItsContext: as long as it waits for its replica to stand still.
func TestAnInstallationIsCalledOffWithItsContext(t *testing.T) {
	c, _ := pair(t, nil)
	n := c.nodes[2]
	c.step(n, message(raftpb.MsgHeartbeat, 7, 1, 2, 1, 2, 6))
	m, st := c.stage(7)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := n.store.InstallSnapshot(ctx, m, st); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	c.noStagings(n)
	c.settle()
	r := n.store.replicas.lookup(7)
	if r == nil || !r.uninitialised() || r.worker.parked() || len(n.store.lifecycle.steps) > 0 {
		t.Fatalf("replica %v, busy %v", r, n.store.lifecycle.steps)
	}
	m, st = c.stage(7)
	if err := c.install(m, st); err != nil {
		t.Fatal(err)
	}
	// A store that stops ends what waits.
	c.put(7, "a", "1")
	m, st = c.stage(7)
	ended := errStoreDown
	n.store.installs.installSnapshot(m, st, func(err error) { ended = err })
	c.stop(n)
	if !errors.Is(ended, ErrStopping) {
		t.Fatal(ended)
	}
}

// TestASnapshotArrivesWhileWritesFlow installs over a replica that is applying, with clients at the leader, again and
// again.
func TestASnapshotArrivesWhileWritesFlow(t *testing.T) {
	c, _ := pair(t, nil)
	n := c.nodes[2]
	m, st := c.stage(7)
	if err := c.install(m, st); err != nil {
		t.Fatal(err)
	}
	c.net.HealAll()
	a := newResponses(t)
	installed := 0
	for i := range 30 {
		c.net.Isolate(2)
		for k := range 5 {
			c.write(c.leader(7), op(wire.OpPut, 7, fmt.Sprint("k", k), fmt.Sprint(i)), a, 0)
		}
		c.settle()
		m, st := c.stage(7)
		c.net.HealAll()
		for k := range 5 {
			c.write(c.leader(7), op(wire.OpPut, 7, fmt.Sprint("l", k), fmt.Sprint(i)), a, 0)
		}
		if i%3 == 0 { // the log is quicker
			c.ticks(5)
		}
		n.hold = i%2 == 0 // apply lags
		for range i % 4 {
			n.store.poll()
			c.net.Step()
		}
		n.hold = false
		was := n.store.replicas.lookup(7)
		if err := c.install(m, st); err != nil {
			t.Fatal(err)
		}
		if n.store.replicas.lookup(7) != was {
			installed++
		}
		c.tick()
	}
	if installed == 0 || installed == 30 {
		t.Fatalf("%d of 30 were installed, want some and not all", installed)
	}
	c.until("answers", func() bool { return a.missing() == 0 })
	for k := range 5 {
		c.everywhere(7, fmt.Sprint("k", k), "29")
		c.everywhere(7, fmt.Sprint("l", k), "29")
	}
	if len(n.faults) > 0 || n.store.used.apply.Load() != 0 || n.store.used.inbox.Load() != 0 {
		t.Fatalf("faults %v, apply %d, inbox %d", n.faults, n.store.used.apply.Load(), n.store.used.inbox.Load())
	}
}

// stuckInstall is a running store 2 on which the installation of shard 9, over [x, y), waits for a disk that syncs no tables. Shard
// 8 is its own.
type stuckInstall struct {
	fs      *engine.FS
	store   *Store
	run     *running
	release func()
	ended   chan error // the installation's
}

func newStuckInstall(t *testing.T) *stuckInstall {
	t.Helper()
	k := &stuckInstall{fs: engine.NewMemFS(), ended: make(chan error, 1)}
	eng := k.open(t)
	var err error
	if k.store, err = New(Config{
		Store: 2, Incarnation: 1, Engine: eng, Sender: nobody{}, Clock: clock.Process(), Tick: 20 * time.Millisecond,
	}); err != nil {
		t.Fatal(err)
	}
	k.run = runAlone(t, k.store, eng)
	if err := k.store.Create(desc(8, "a", "d", 2), nil, true); err != nil {
		t.Fatal(err)
	}
	src, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS()})
	if err != nil {
		t.Fatal(err)
	}
	d := desc(9, "x", "y", 1, 2)
	var rows []engine.KV // too many for a batch
	for _, key := range []string{"x1", "x2", "x3"} {
		rows = append(rows, engine.KV{Key: base.UserKey([]byte(key)), Value: bytes.Repeat([]byte(key), 256<<10)})
	}
	m, st := staged(t, src, eng, d, rows)
	if err := src.Close(); err != nil {
		t.Fatal(err)
	}
	k.release = k.fs.HoldTableSyncs()
	t.Cleanup(k.release)
	go func() { k.ended <- k.store.InstallSnapshot(t.Context(), m, st) }()
	waitUntil(t, "the installation is stuck", func() bool { return k.fs.HeldSyncs() > 0 })
	return k
}

func (k *stuckInstall) open(t *testing.T) *engine.Engine {
	t.Helper()
	eng, err := engine.Open(engine.Options{Dir: "data", FS: k.fs, Fatal: func(err error) { t.Errorf("fatal: %v", err) }})
	if err != nil {
		t.Fatal(err)
	}
	return eng
}

// TestOtherShardsChangeWhileAnInstallationIsStuck splits, merges and creates shards on a store whose disk does not get on with
// an ingest.
func TestOtherShardsChangeWhileAnInstallationIsStuck(t *testing.T) {
	k := newStuckInstall(t)
	s := k.store
	defer k.run.stop(t)
	defer k.release()

	k.persist(t, "split", func() error {
		d, _ := s.Descriptor(8)
		_, _, err := s.Split(t.Context(), 8, d.Epoch, []SplitSide{{ID: 10, Start: base.UserKey([]byte("b"))}})
		return err
	})
	var merge *wire.CommitMerge
	k.persist(t, "freeze", func() error {
		left, _ := s.Descriptor(8)
		right, _ := s.Descriptor(10)
		index, d, err := s.Freeze(t.Context(), 10, wire.Freeze{ID: 1, Epoch: right.Epoch, Into: 8, IntoEpoch: left.Epoch})
		merge = &wire.CommitMerge{ID: 1, Epoch: left.Epoch, Frozen: index, Right: d}
		return err
	})
	k.persist(t, "merge", func() error {
		_, err := s.CommitMerge(t.Context(), 8, merge)
		return err
	})
	if err := s.Create(desc(11, "e", "f", 2), nil, true); err != nil {
		t.Fatal(err)
	}
	if d, _ := s.Descriptor(8); string(d.End) != string(base.UserKey([]byte("d"))) || s.replicas.lookup(10) != nil {
		t.Fatalf("merged as %s", d)
	}

	var overlap *OverlapError
	if err := s.Create(desc(12, "x5", "z", 2), nil, true); !errors.As(err, &overlap) {
		t.Fatalf("a shard in the range that is being installed: %v", err)
	}
	select {
	case err := <-k.ended:
		t.Fatalf("the installation was not stuck: %v", err)
	default:
	}
	k.release()
	if err := <-k.ended; err != nil {
		t.Fatal(err)
	}
	if st, ok := s.Status(9); !ok || st.Replica != 2 {
		t.Fatalf("installed %+v, %t", st, ok)
	}
}

// TestAStoreStopsBehindAnInstallation stops one while an ingest is in progress: who waits for it is told what is on disk.
func TestAStoreStopsBehindAnInstallation(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	k := newStuckInstall(t)
	k.run.cancel()
	k.release()
	k.run.stop(t)
	err := <-k.ended
	eng := k.open(t)
	defer func() {
		if err := eng.Close(); err != nil {
			t.Error(err)
		}
	}()
	if _, there, lerr := eng.ReplicaState(9); lerr != nil || there != (err == nil) {
		t.Fatalf("the installation ended with %v, a replica is there %t, %v", err, there, lerr)
	}
	if _, err := eng.LoadReplicas(); err != nil {
		t.Fatal(err)
	}
}

// persist repeats a step of a shard until it is not refused for a transient reason.
func (k *stuckInstall) persist(t *testing.T, what string, f func() error) {
	t.Helper()
	waitUntil(t, what, func() bool {
		err := f()
		var refused *BoundaryError
		var elsewhere *NotLeaderError
		if err != nil && !errors.As(err, &elsewhere) && (!errors.As(err, &refused) || !refused.Retry) {
			t.Fatalf("%s: %v", what, err)
		}
		return err == nil
	})
}

// waitUntil waits for what the goroutines of a store bring about.
var waitUntil = testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until

func TestTheSnapshotThatReplacesALostVoterIsARecovery(t *testing.T) {
	c := newCluster(t, 6, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	lead := c.leader(7)
	lead.ship.hold = true
	addLearner := func(on base.StoreID, repair bool) (req SnapshotRequest) {
		c.changed(7, ReplicaChange{Op: AddLearner, Store: on, Repair: repair})
		c.until("a snapshot is wanted", func() bool {
			for _, req = range lead.ship.waiting() {
				if req.ToStore == on {
					return true
				}
			}
			return false
		})
		return req
	}
	if !addLearner(6, true).Recovery {
		t.Error("the snapshot for a repair does not count as a recovery")
	}
	if addLearner(4, false).Recovery {
		t.Error("the snapshot for a complete shard counts as a recovery")
	}
	c.stop(c.nodes[lead.id%3+1])
	c.ticks(100)
	if !addLearner(5, false).Recovery {
		t.Error("the snapshot for a shard with a voter that is down does not count as a recovery")
	}
}

func TestAStoreWhoseCompactionsAreBehindIsStrained(t *testing.T) {
	n := newCluster(t, 1, nil).nodes[1]
	if n.store.Strained() {
		t.Error("an idle store is strained")
	}
	if fallBehind(n); !n.store.Strained() {
		t.Error("a store that is behind is not strained")
	}
}

// nobody is a Sender that drops all messages.
type nobody struct{}

func (nobody) Send(base.StoreID, []raftwire.RaftMessage) {}
