package shard

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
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
		if m, _, err := n.eng.ReplicaIDs(right); err != nil || m != (engine.IDRecord{NextReplicaID: engine.MergedAway}) {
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

// The driver of a merge dies, the left shard is merged away, and whoever has it now has had more merges than it remembers.
func TestAFrozenShardThawsHoweverMuchWasMergedBeforeAndBehindIt(t *testing.T) {
	c := newPair(t, 3, nil) // without Config.Merges, so a frozen shard can ask only its own store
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
	c := newPair(t, 3, nil)
	c.put(8, "x", "1")
	cmd := c.mustFreeze(1, 8, 7)
	before := c.leader(8).store.Census().Frozen[0]
	c.ticks(50)
	lead := c.leader(8)
	f := lead.store.Census().Frozen
	if len(f) != 1 || !f[0].Leads || f[0].For < before.For+50*lead.store.cfg.Tick || lead.store.merges.longestFreeze() != f[0].For {
		t.Fatalf("%+v, before %+v", f, before)
	}
	testutil.Must(t, c.mergeOutcome("abort", async(func() boundaryResult {
		_, err := lead.store.AbortMerge(t.Context(), 7, wire.AbortMerge{ID: 1, Right: 8, Epoch: cmd.Epoch})
		return boundaryResult{err: err}
	})).err)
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
