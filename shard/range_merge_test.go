package shard

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Of most tests here: s7 [a, m) is L, s8 [m, z) is R.
func newPair(t *testing.T, stores int, tune func(*Config)) *cluster {
	t.Helper()
	c := newCluster(t, stores, tune)
	var all []base.StoreID
	for i := range stores {
		all = append(all, base.StoreID(i+1))
	}
	c.create(desc(7, "a", "m", all...))
	c.create(desc(8, "m", "z", all...))
	return c
}

// boundaryResult is what a boundary command came to.
type boundaryResult struct {
	d     *base.Descriptor
	index uint64
	out   MergeOutcome
	err   error
}

// mergeOutcome waits for one, moving what can move without a tick.
func (c *cluster) mergeOutcome(what string, ch <-chan boundaryResult) boundaryResult {
	return receive(c.soon, what, ch)
}

// soon waits for what a goroutine has been asked to begin, without a tick.
func (c *cluster) soon(what string, cond func() bool) {
	c.t.Helper()
	waitUntil(c.t, what, func() bool { c.settle(); return cond() })
}

func async(f func() boundaryResult) <-chan boundaryResult {
	ch := make(chan boundaryResult, 1)
	go func() { ch <- f() }()
	return ch
}

// freezeOf builds the Freeze of a merge as a store sees the two shards.
func freezeOf(n *testNode, id uint64, right, left base.ShardID) wire.Freeze {
	r, _ := n.store.Descriptor(right)
	l, _ := n.store.Descriptor(left)
	return wire.Freeze{ID: id, Into: left, IntoEpoch: l.Epoch, Epoch: r.Epoch}
}

func (c *cluster) freeze(n *testNode, right base.ShardID, f wire.Freeze) <-chan boundaryResult {
	store := n.store // a crash takes it from n
	return async(func() boundaryResult {
		index, d, err := store.Freeze(context.Background(), right, f)
		return boundaryResult{d: d, index: index, err: err}
	})
}

func (c *cluster) commitMerge(n *testNode, left base.ShardID, m *wire.CommitMerge) <-chan boundaryResult {
	store := n.store // a crash takes it from n
	return async(func() boundaryResult {
		d, err := store.CommitMerge(context.Background(), left, m)
		return boundaryResult{d: d, err: err}
	})
}

func (c *cluster) abortMerge(n *testNode, left base.ShardID, a wire.AbortMerge) <-chan boundaryResult {
	store := n.store // a crash takes it from n
	return async(func() boundaryResult {
		out, err := store.AbortMerge(context.Background(), left, a)
		return boundaryResult{out: out, err: err}
	})
}

// mustFreeze freezes a shard and waits until every live replica of it confirms; it returns what commits the merge.
func (c *cluster) mustFreeze(id uint64, right, left base.ShardID) *wire.CommitMerge {
	c.t.Helper()
	n := c.leader(right)
	if n == nil {
		c.t.Fatalf("%s has no leader", right)
	}
	f := freezeOf(n, id, right, left)
	res := c.mergeOutcome("freeze", c.freeze(n, right, f))
	if res.err != nil {
		c.t.Fatal(res.err)
	}
	c.until("every replica confirms", func() bool { return c.confirmed(right, id, res.index) })
	return &wire.CommitMerge{ID: id, Epoch: f.IntoEpoch, Frozen: res.index, Right: res.d}
}

func (c *cluster) confirmed(shard base.ShardID, id, index uint64) bool {
	all := true
	c.each(func(n *testNode) {
		if st, err := n.store.AppliedState(shard); err != nil || !st.Confirms(id, index) {
			all = false
		}
	})
	return all
}

// mustMerge merges two shards, and waits until every live store has come to it.
func (c *cluster) mustMerge(id uint64, right, left base.ShardID) *base.Descriptor {
	c.t.Helper()
	cmd := c.mustFreeze(id, right, left)
	res := c.mergeOutcome("commit", c.commitMerge(c.leader(left), left, cmd))
	if res.err != nil {
		c.t.Fatal(res.err)
	}
	c.untilMerged(right, res.d)
	return res.d
}

// untilMerged waits until every live store knows the merged shard and has nothing of the other but its mark.
func (c *cluster) untilMerged(right base.ShardID, wide *base.Descriptor) {
	c.t.Helper()
	c.until("merged everywhere", func() bool {
		all := true
		c.each(func(n *testNode) {
			d, ok := n.store.Descriptor(wide.Shard)
			if !ok || wide.Epoch.Newer(d.Epoch) || n.store.replicas.lookup(right) != nil {
				all = false
			}
		})
		return all
	})
	c.each(func(n *testNode) {
		if m, _, err := n.eng.Mark(right); err != nil || m != (engine.ReplicaMark{NextReplicaID: engine.MergedAway}) {
			c.t.Errorf("%s: mark of %s is %+v, %v", n.id, right, m, err)
		}
	})
}

// untilThawed waits until no live replica of a shard is frozen.
func (c *cluster) untilThawed(shard base.ShardID) {
	c.t.Helper()
	c.until("thawed", func() bool {
		all := true
		c.each(func(n *testNode) {
			if st, err := n.store.AppliedState(shard); err != nil || st.Freeze != nil {
				all = false
			}
		})
		return all
	})
}

// noFaults fails if a replica has stopped anywhere.
func (c *cluster) noFaults() {
	c.t.Helper()
	c.each(func(n *testNode) {
		if len(n.faults) > 0 {
			c.t.Errorf("%s: %v", n.id, n.faults)
		}
	})
}

func TestAMergeTakesInRangeDataTimestampsAndStatistics(t *testing.T) {
	merged := map[base.StoreID]int{}
	c := newPair(t, 3, func(cfg *Config) {
		id := cfg.Store
		cfg.OnMerge = func(left *base.Descriptor, right base.ShardID) {
			if right == 8 && string(left.End) == "\x02z" {
				merged[id]++
			}
		}
	})
	c.put(7, "b", "left")
	for range 5 {
		c.put(8, "x", "right")
	}
	last := c.put(8, "y", "right").Arg
	d := c.mustMerge(77, 8, 7)
	if want := "s7[0261,027a) 1.2 (n1/1 n2/2 n3/3)"; d.String() != want {
		t.Fatalf("merged to %s, want %s", d, want)
	}
	c.mustGet(7, "b", "left")
	c.mustGet(7, "x", "right")
	if resp := c.put(7, "y", "new"); resp.Arg <= last {
		t.Errorf("version %d after %d", resp.Arg, last)
	}
	c.everywhere(7, "y", "new")
	c.each(func(n *testNode) {
		st, _ := n.store.Status(7)
		if st.Stats.PutOps != 8 {
			t.Errorf("%s: statistics %+v", n.id, st.Stats)
		}
		out, err := n.store.MergeDecision(MergeOutcomeRequest{ID: 77, Left: 7, Epoch: base.Epoch{ConfVer: 1, Version: 1}})
		if out != apply.MergeCommitted || err != nil || merged[n.id] != 1 {
			t.Errorf("%s: %s, %v, told %d times", n.id, out, err, merged[n.id])
		}
	})
	c.noFaults()
	for _, id := range c.ids() { // and again from disk
		n := c.nodes[id]
		c.crash(n, 0)
		c.start(n)
	}
	c.until("a leader again", func() bool { return c.leader(7) != nil })
	c.mustGet(7, "x", "right")
	c.mustGet(7, "y", "new")
}

func TestAFrozenShardRefusesReadsWritesAndChangesUntilItIsThawed(t *testing.T) {
	c := newPair(t, 3, nil)
	c.put(8, "x", "old")
	lead := c.leader(8)
	a := newResponses(t)
	// Confirmed and queued reads, and a write in the queue, meet the freeze.
	cmd := c.mustFreeze(1, 8, 7)
	w := c.write(lead, op(wire.OpPut, 8, "x", "new"), a, 0)
	r := c.readIndex(lead, 8, a, 0)
	c.settle()
	for _, req := range []uint64{w, r} {
		if ans, ok := a.of(req); !ok || ans.Code != wire.Busy || ans.Arg == 0 {
			t.Fatalf("request %d: %t %s", req, ok, ans.Code)
		}
	}
	c.each(func(n *testNode) {
		get, scan := op(wire.OpGet, 8, "x", ""), op(wire.OpScan, 8, "m", string(base.UserKey([]byte("z"))))
		for _, o := range []wire.Op{get, scan} {
			var ans wire.Response
			if _, err := wire.DecodeResponse(n.store.Read(&o, nil), &ans); err != nil || ans.Code != wire.Busy {
				t.Errorf("%s on %s: %s, %v", o.Code, n.id, ans.Code, err)
			}
		}
	})
	if res := c.splitOutcome(c.split(lead, 8, side(9, "q"))); res.err == nil {
		t.Error("a frozen shard was split")
	}
	change := async(func() boundaryResult {
		_, err := lead.store.ChangeReplicas(context.Background(), 8, 0, []ReplicaChange{{Op: Demote, Store: 3}})
		return boundaryResult{err: err}
	})
	if res := c.mergeOutcome("change", change); res.err == nil {
		t.Error("the replicas of a frozen shard were changed")
	}
	// L is not frozen.
	c.put(7, "b", "1")
	if res := c.mergeOutcome("abort", c.abortMerge(c.leader(7), 7, wire.AbortMerge{ID: 1, Right: 8, Epoch: cmd.Epoch})); res.out != apply.MergeAborted {
		t.Fatal(res)
	}
	// L's replica beside R's leader wakes that one: no tick is needed.
	c.settle()
	c.each(func(n *testNode) {
		if st, _ := n.store.AppliedState(8); st.Freeze != nil {
			t.Errorf("%s is still frozen: %+v", n.id, st.Freeze)
		}
	})
	c.mustGet(8, "x", "old")
	c.put(8, "x", "new")
	c.everywhere(8, "x", "new")
	c.noFaults()
}

// behindMerge makes s7 and s8 on three stores and merges s8 into s7, which the returned store has missed: it is cut off,
// with its replica of s8 frozen.
func behindMerge(t *testing.T) (c *cluster, slow *testNode, wide *base.Descriptor) {
	c = newPair(t, 3, func(cfg *Config) {
		cfg.Compaction = Compaction{FloorBytes: 2 << 10, ShardCapBytes: 8 << 10, Factor: 1}
	})
	c.put(7, "b", "1")
	c.put(8, "p", "1")
	c.put(8, "x", "1")
	cmd := c.mustFreeze(1, 8, 7)
	slow = c.nodes[3]
	if c.leader(7) == slow {
		slow = c.nodes[2]
	}
	c.net.Isolate(slow.id)
	res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
	if res.err != nil {
		t.Fatal(res.err)
	}
	return c, slow, res.d
}

// outgrow writes until the log of a shard begins above what a store has of it.
func (c *cluster) outgrow(shard base.ShardID, key string, slow *testNode) {
	c.t.Helper()
	for i := range 40 {
		c.put(shard, key, strings.Repeat("v", 1000)+fmt.Sprint(i))
	}
	c.until("the log has moved on", func() bool {
		st, _ := c.leader(shard).store.Status(shard)
		last, ok := slow.store.Status(shard)
		return !ok && st.FirstIndex > engine.InitialIndex+1 || ok && st.FirstIndex > last.LastIndex+1
	})
}

// TestAStoreBehindAMergeAndASplitOfWhatItMadeCatchesUp: the wide shard is divided inside what was the right one, so that
// no snapshot covers the frozen replica of that as a whole.
func TestAStoreBehindAMergeAndASplitOfWhatItMadeCatchesUp(t *testing.T) {
	for _, at := range []string{"d", "m", "q"} {
		t.Run("at "+at, func(t *testing.T) {
			c, slow, _ := behindMerge(t)
			if res := c.splitOutcome(c.split(c.leader(7), 7, side(9, at))); res.err != nil {
				t.Fatal(res.err)
			}
			c.until("s9 is led", func() bool { return c.leader(9) != nil })
			c.outgrow(7, "b", slow)
			c.net.HealAll()
			var removals sync.WaitGroup
			ctx, cancel := context.WithCancel(context.Background())
			t.Cleanup(func() { // before the stores close
				cancel()
				removals.Wait()
			})
			behind := func() bool {
				d, ok := slow.store.Descriptor(7)
				_, right := slow.store.Descriptor(9)
				return !ok || string(d.End) != "\x02"+at || !right || slow.store.replicas.lookup(8) != nil
			}
			for i := 0; i < 600 && behind(); i++ {
				c.tick()
				// As the node does about orphans, whose shard other stores know to be merged away.
				for _, o := range slow.store.Orphans() {
					if o.Shard == 8 {
						removals.Go(func() { _ = slow.store.RemoveReplica(ctx, 8, o.Replica, Proof{Merged: true}) })
					}
				}
			}
			if behind() {
				d, _ := slow.store.Descriptor(7)
				t.Fatalf("s7 is %v, s8 %v, s9 %v", d, slow.store.replicas.lookup(8), slow.store.replicas.lookup(9))
			}
			owner := func(key string) base.ShardID {
				if key >= at {
					return 9
				}
				return 7
			}
			for _, key := range []string{"c", "p", "x"} {
				c.put(owner(key), key, "2")
				c.everywhere(owner(key), key, "2")
			}
			c.noFaults()
		})
	}
}

// TestASnapshotDoesNotTakeWhatAMergeInTheLogNeeds: a shard that was split off the wide one covers the frozen replica, but
// the left one's log still comes to the merge here.
func TestASnapshotDoesNotTakeWhatAMergeInTheLogNeeds(t *testing.T) {
	c, slow, _ := behindMerge(t)
	if res := c.splitOutcome(c.split(c.leader(7), 7, side(9, "m"))); res.err != nil {
		t.Fatal(res.err)
	}
	c.until("s9 is led", func() bool { return c.leader(9) != nil })
	c.outgrow(9, "y", slow)
	c.net.HealAll()
	c.without(7) // its appends are late
	c.ticks(300)
	c.without()
	c.until("it has caught up", func() bool {
		d, ok := slow.store.Descriptor(7)
		return len(slow.faults) > 0 || ok && string(d.End) == "\x02m" && d.Epoch.Version > 2 && slow.store.replicas.serving(9) != nil
	})
	c.noFaults()
	c.put(9, "x", "2")
	c.everywhere(9, "x", "2")
	c.put(7, "b", "2")
	c.everywhere(7, "b", "2")
}

// TestAStoreBehindTheMergeGetsTheWiderShardBySnapshot: its replicas of both, the right one frozen, go into it in one step.
func TestAStoreBehindTheMergeGetsTheWiderShardBySnapshot(t *testing.T) {
	c := newPair(t, 3, func(cfg *Config) {
		cfg.Compaction = Compaction{FloorBytes: 2 << 10, ShardCapBytes: 8 << 10, Factor: 1}
	})
	c.put(7, "b", "1")
	c.put(8, "x", "1")
	cmd := c.mustFreeze(1, 8, 7)
	slow := c.nodes[3]
	if c.leader(7) == slow {
		slow = c.nodes[2]
	}
	c.net.Isolate(slow.id)
	res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
	if res.err != nil {
		t.Fatal(res.err)
	}
	for i := range 40 {
		c.put(7, "y", strings.Repeat("v", 1000)+fmt.Sprint(i))
	}
	c.until("the log has moved on", func() bool {
		st, _ := c.leader(7).store.Status(7)
		last, _ := slow.store.Status(7)
		return st.FirstIndex > last.LastIndex+1
	})
	if st, err := slow.store.AppliedState(8); err != nil || st.Freeze == nil {
		t.Fatalf("%+v, %v", st, err)
	}
	c.net.HealAll()
	c.untilMerged(8, res.d)
	c.put(7, "x", "2")
	c.everywhere(7, "x", "2")
	c.noFaults()
	// What the neighbours knew of the merge has come along.
	if out, err := slow.store.MergeDecision(MergeOutcomeRequest{ID: 1, Left: 7, Epoch: cmd.Epoch}); out != apply.MergeCommitted || err != nil {
		t.Fatal(out, err)
	}
}

// TestASnapshotOfAFrozenShardFreezes: a replica that gets it confirms like the others.
func TestASnapshotOfAFrozenShardFreezes(t *testing.T) {
	c := newPair(t, 3, func(cfg *Config) {
		cfg.Compaction = Compaction{FloorBytes: 2 << 10, ShardCapBytes: 8 << 10, Factor: 1}
	})
	c.put(8, "x", "1")
	slow := c.nodes[3]
	if c.leader(8) == slow {
		slow = c.nodes[2]
	}
	lead := c.leader(8)
	c.net.Isolate(slow.id)
	f := freezeOf(lead, 1, 8, 7)
	res := c.mergeOutcome("freeze", c.freeze(lead, 8, f)) // it was heard of a moment ago
	if res.err != nil {
		t.Fatal(res.err)
	}
	// The log of a frozen shard goes on: with terms, and with verifications.
	for range 150 {
		v := async(func() boundaryResult {
			_, index, err := lead.store.Verify(context.Background(), 8, 0)
			return boundaryResult{index: index, err: err}
		})
		if res := c.mergeOutcome("verification", v); res.err != nil {
			t.Fatal(res.err)
		}
	}
	c.until("the log has moved on", func() bool {
		st, _ := c.leader(8).store.Status(8)
		last, _ := slow.store.Status(8)
		return st.FirstIndex > last.LastIndex+1
	})
	if c.confirmed(8, 1, res.index) {
		t.Fatal("a replica that is cut off confirms")
	}
	c.net.HealAll()
	c.until("confirmed", func() bool { return c.confirmed(8, 1, res.index) })
	cmd := &wire.CommitMerge{ID: 1, Epoch: f.IntoEpoch, Frozen: res.index, Right: res.d}
	c.until("the left one is led", func() bool { return c.leader(7) != nil })
	done := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
	if done.err != nil {
		t.Fatal(done.err)
	}
	c.untilMerged(8, done.d)
	c.put(7, "x", "2")
	c.everywhere(7, "x", "2")
	c.noFaults()
}

// TestAReplicaOfAMergedShardStaysWhileTheMergeMayNeedIt, and goes on the mark of another store when it does not.
func TestAReplicaOfAMergedShardStaysWhileTheMergeMayNeedIt(t *testing.T) {
	c := newPair(t, 3, nil)
	c.put(8, "x", "1")
	cmd := c.mustFreeze(1, 8, 7)
	slow := c.nodes[3]
	if c.leader(7) == slow {
		slow = c.nodes[2]
	}
	c.net.Isolate(slow.id)
	if res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd)); res.err != nil {
		t.Fatal(res.err)
	}
	r := slow.store.replicas.lookup(8)
	c.until("it asks", func() bool {
		for _, o := range slow.store.Orphans() {
			if o.Shard == 8 {
				return true
			}
		}
		return false
	})
	var proof *ProofError
	if err := slow.store.RemoveReplica(context.Background(), 8, r.id, Proof{Merged: true}); !errors.As(err, &proof) {
		t.Fatalf("removed what the merge needs: %v", err)
	}
	// Its replica of the left one stops: nothing here comes to the merge any more.
	slow.store.faults.fault(slow.store.replicas.lookup(7), "for the test", nil)
	gone := async(func() boundaryResult {
		return boundaryResult{err: slow.store.RemoveReplica(context.Background(), 8, r.id, Proof{Merged: true})}
	})
	if res := c.mergeOutcome("removal", gone); res.err != nil {
		t.Fatal(res.err)
	}
	if m, _, _ := slow.eng.Mark(8); m.NextReplicaID != engine.MergedAway {
		t.Fatalf("mark %+v", m)
	}
	if _, _, ok, _ := slow.eng.Get(base.UserKey([]byte("x")), nil); ok {
		t.Fatal("its data is left")
	}
}

// TestAStoreThatLostTheRightReplicaDoesNotMergeWithoutItsData: its left replica stops, to be replaced; the others go on.
func TestAStoreThatLostTheRightReplicaDoesNotMergeWithoutItsData(t *testing.T) {
	c := newPair(t, 3, nil)
	c.put(8, "x", "1")
	cmd := c.mustFreeze(1, 8, 7)
	bad := c.nodes[3]
	if c.leader(7) == bad {
		bad = c.nodes[2]
	}
	bad.store.faults.fault(bad.store.replicas.lookup(8), "for the test", nil)
	res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
	if res.err != nil {
		t.Fatal(res.err)
	}
	c.until("its left replica has stopped", func() bool {
		_, stopped := bad.store.replicas.lookup(7).faultReason()
		return stopped
	})
	if d, _ := bad.store.Descriptor(7); string(d.End) != "\x02m" {
		t.Fatalf("it owns %s", d)
	}
	c.mustGet(7, "x", "1")
	c.put(7, "x", "2")
	if bad.store.replicas.lookup(8) == nil {
		t.Fatal("the right replica is gone")
	}
}

// TestSnapshotsOfBeforeAMergeAreRefused, of both shards, whoever still has them on their way.
func TestSnapshotsOfBeforeAMergeAreRefused(t *testing.T) {
	c := newPair(t, 3, nil)
	c.put(7, "b", "1")
	c.put(8, "x", "1")
	n := c.nodes[3]
	old := map[base.ShardID]*engine.SnapshotMeta{}
	for _, id := range []base.ShardID{7, 8} {
		r := c.leader(id).store.replicas.lookup(id)
		old[id] = &engine.SnapshotMeta{
			Shard: id, From: r.id, To: 3, FromStore: c.leader(id).id, ToStore: 3, RaftTerm: r.lead.Load().term + 5,
			Desc: r.desc.Load(), Applied: r.appliedState(),
		}
	}
	c.mustMerge(1, 8, 7)
	for id, kind := range map[base.ShardID]string{7: "epoch", 8: "mark"} {
		var declined *DeclinedError
		if err := n.store.AcceptSnapshot(old[id]); !errors.As(err, &declined) || declined.kind != kind || declined.Wait != 0 {
			t.Errorf("%s: %v, want it declined for its %s", id, err, kind)
		}
	}
}

// The driver of a merge dies, the left shard is merged away, and whoever has it now has had more merges than it remembers.
func TestAFrozenShardThawsHoweverMuchWasMergedBeforeAndBehindIt(t *testing.T) {
	c, cut := askingPair(t, 3, nil)
	cut.Store(true) // what is on the store has to do
	c.create(desc(9, "z", "zz", 1, 2, 3))
	c.put(9, "zb", "1")
	id := uint64(1)
	churn := func() {
		for range 9 {
			next := base.ShardID(100 + id)
			c.mustSplit(7, SplitSide{ID: next, Start: base.UserKey([]byte("g"))})
			c.mustMerge(id, next, 7)
			id++
		}
	}
	churn()
	cmd := c.mustFreeze(50, 9, 8) // nobody goes on with this
	if l := c.leader(9); l.store.Census().Frozen[0].Request.Right != 9 {
		t.Fatalf("%+v", l.store.Census().Frozen)
	}
	c.mustMerge(51, 8, 7)
	st := c.leader(7).store.replicas.lookup(7).appliedState()
	if st.MergesForgotten < cmd.Epoch.Version {
		t.Fatalf("the merge would be remembered: %+v", st)
	}
	c.untilThawed(9)
	c.put(9, "zb", "2")
	churn()
	c.mustMerge(90, 9, 7)
	c.mustGet(7, "zb", "2")
	c.noFaults()
}

// How long a shard has been frozen is told, wherever it is led.
func TestFrozenTellsForHowLong(t *testing.T) {
	c, cut := askingPair(t, 3, nil)
	cut.Store(true)
	c.put(8, "x", "1")
	c.mustFreeze(1, 8, 7)
	before := c.leader(8).store.Census().Frozen[0]
	c.ticks(50)
	lead := c.leader(8)
	f := lead.store.Census().Frozen
	if len(f) != 1 || !f[0].Leads || f[0].For < before.For+50*lead.store.cfg.Tick || lead.store.merges.longestFreeze() != f[0].For {
		t.Fatalf("%+v, before %+v", f, before)
	}
	cut.Store(false)
	c.untilThawed(8)
	if f := lead.store.Census().Frozen; len(f) != 0 || lead.store.merges.longestFreeze() != time.Duration(0) {
		t.Fatalf("%+v", f)
	}
}

// TestARecoveryKeepsAMergeThatIsInTheLog: with what was acknowledged behind it. The right shard made new first would no
// longer be what the merge names.
func TestARecoveryKeepsAMergeThatIsInTheLog(t *testing.T) {
	c := newPair(t, 3, nil)
	c.put(7, "b", "1")
	c.put(8, "x", "1")
	cmd := c.mustFreeze(1, 8, 7)
	c.tellNothingCommitted(7)
	res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
	if res.err != nil {
		t.Fatal(res.err)
	}
	c.put(7, "b", "2")
	c.put(7, "x", "2")
	n := c.nodes[3]
	c.until("store 3 has it all in its log", func() bool {
		have, _ := n.store.Status(7)
		want, _ := c.nodes[1].store.Status(7)
		return have.LastIndex == want.LastIndex
	})
	left, _ := n.store.Descriptor(7)
	right, here := n.store.Descriptor(8)
	if !here || left.Epoch != cmd.Epoch {
		t.Fatalf("store 3 has come to the merge: %s", left)
	}
	c.lose(1, 2)
	c.ticks(30)
	var refused *RecoverError
	if err := c.recover(n, renewed(right, 3), 100); !errors.As(err, &refused) {
		t.Fatalf("the right shard is made new under the merge: %v", err)
	}
	// The first attempt settles the log, and then sees that it was made for another range.
	if err := c.recover(n, renewed(left, 3), 100); !errors.As(err, &refused) {
		t.Fatal(err)
	}
	wide, _ := n.store.Descriptor(7)
	if wide.Epoch != res.d.Epoch || n.store.replicas.lookup(8) != nil {
		t.Fatalf("not merged: %s", wide)
	}
	if err := c.recover(n, renewed(wide, 3), 100); err != nil {
		t.Fatal(err)
	}
	c.until("it leads", func() bool { return c.leader(7) == n })
	c.mustGet(7, "b", "2")
	c.mustGet(7, "x", "2")
	c.noFaults()
}
