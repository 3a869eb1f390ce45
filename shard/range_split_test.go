package shard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

type splitResult struct {
	left   *base.Descriptor
	rights []*base.Descriptor
	err    error
}

// side asks for a right-hand shard that begins at a user key, with half of the statistics.
func side(id base.ShardID, start string) SplitSide {
	return SplitSide{ID: id, Start: base.UserKey([]byte(start)), Share: 500_000}
}

// split asks a store to split a shard as it knows it, without waiting for the outcome. The request is queued when it
// returns.
func (c *cluster) split(n *testNode, shard base.ShardID, sides ...SplitSide) <-chan splitResult {
	c.t.Helper()
	ch := make(chan splitResult, 1)
	r := n.store.replicas.lookup(shard)
	epoch := r.desc.Load().Epoch
	asked := n.store.call(r, func(r *replica) {
		n.store.startSplit(r, epoch, sides, func(left *base.Descriptor, rights []*base.Descriptor, err error) {
			ch <- splitResult{left, rights, err}
		})
	})
	if !asked {
		c.t.Fatalf("%s takes no requests", r)
	}
	return ch
}

// splitOutcome drives one to its end, with ticks if need be.
func (c *cluster) splitOutcome(ch <-chan splitResult) splitResult {
	return receive(c.until, "outcome of a split", ch)
}

// asked waits, in real time, for a call that was made on another goroutine.
func (c *cluster) asked(ch <-chan splitResult) splitResult {
	return receive(c.soon, "outcome of a split", ch)
}

// mustSplit splits a shard at its leader and waits until every live store that has the shard knows of it.
func (c *cluster) mustSplit(shard base.ShardID, sides ...SplitSide) splitResult {
	c.t.Helper()
	res := c.splitOutcome(c.split(c.leader(shard), shard, sides...))
	if res.err != nil {
		c.t.Fatal(res.err)
	}
	c.until("split applied everywhere", func() bool {
		all := true
		c.each(func(n *testNode) {
			if d, ok := n.store.Descriptor(shard); ok && d.Epoch.Version < res.left.Epoch.Version {
				all = false
			}
		})
		return all
	})
	return res
}

// without drops the messages of a shard between all stores.
func (c *cluster) without(shards ...base.ShardID) {
	c.each(func(n *testNode) {
		n.filter(func(m *raftwire.RaftMessage) bool {
			for _, s := range shards {
				if m.Shard == s {
					return false
				}
			}
			return true
		})
	})
}

// TestARightSideThatIsHereAlreadyIsKept, with what it has come to meanwhile.
func TestARightSideThatIsHereAlreadyIsKept(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "x", "1")
	c.everywhere(7, "x", "1")
	n := c.nodes[3]
	c.net.Isolate(3)
	if res := c.splitOutcome(c.split(c.nodes[1], 7, side(8, "m"))); res.err != nil {
		t.Fatal(res.err)
	}
	c.put(8, "x", "newer")
	// It cannot be: its range is the left side's until the split. But what is on disk wins, whatever wrote it.
	d := c.desc(8)
	b := n.eng.NewBatch()
	b.CreateReplica(d, 3, 99, nil)
	b.SetApplied(8, &engine.AppliedState{Index: 33, Term: 7, Conf: engine.ConfStateOf(d), Timestamp: 99})
	b.SetTruncated(8, engine.TruncatedState{Index: 33, Term: 7, Conf: engine.ConfStateOf(d)})
	b.SetHardState(8, raftpb.HardState{Term: 9, Vote: 2, Commit: 33})
	if err := n.eng.Commit(b, true); err != nil {
		t.Fatal(err)
	}
	b.Close()
	c.net.HealAll()
	c.without(8)
	c.until("the split on n3", func() bool { d, _ := n.store.Descriptor(7); return d.Epoch.Version == 2 })
	st, ok, err := n.eng.ReplicaState(8)
	if !ok || err != nil || st.Applied.Index != 33 || st.Hard.Term != 9 || st.Hard.Vote != 2 || len(n.faults) > 0 {
		t.Fatalf("%+v %t %v, faults %v", st, ok, err, n.faults)
	}
}

func TestASplitIsRefusedBeforeItReachesTheLog(t *testing.T) {
	c := newCluster(t, 2, nil)
	c.create(desc(7, "b", "y", 1, 2))
	c.put(7, "x", "1")
	lead := c.leader(7)
	follower := c.nodes[3-lead.id]
	before, _ := lead.store.Status(7)
	many := make([]SplitSide, wire.MaxSplitRights+1)
	for i := range many {
		many[i] = SplitSide{ID: base.ShardID(100 + i), Start: base.UserKey(fmt.Appendf(nil, "m%03d", i))}
	}
	long := SplitSide{ID: 8, Start: base.UserKey(bytes.Repeat([]byte{'m'}, wire.MaxSplitBound))}
	for name, sides := range map[string][]SplitSide{
		"no key":             nil,
		"at the start":       {side(8, "b")},
		"at the end":         {side(8, "y")},
		"before":             {side(8, "a")},
		"not ascending":      {side(8, "m"), side(9, "k")},
		"the same key twice": {side(8, "m"), side(9, "m")},
		"one id twice":       {side(8, "k"), side(8, "m")},
		"its own id":         {side(7, "m")},
		"id 0":               {side(0, "m")},
		"shares":             {side(8, "k"), side(9, "m"), side(10, "o")},
		"too many":           many,
		"too long a key":     {long},
	} {
		var refused *BoundaryError
		if res := c.splitOutcome(c.split(lead, 7, sides...)); !errors.As(res.err, &refused) || refused.Retry {
			t.Errorf("%s: %v", name, res.err)
		}
	}
	var not *NotLeaderError
	if res := c.splitOutcome(c.split(follower, 7, side(8, "m"))); !errors.As(res.err, &not) || not.Leader != lead.id {
		t.Errorf("at a follower: %v", res.err)
	}
	if _, _, err := lead.store.Split(context.Background(), 99, base.Epoch{}, nil); !errors.As(err, new(*NotFoundError)) {
		t.Errorf("of no shard: %v", err)
	}
	if after, _ := lead.store.Status(7); after.LastIndex != before.LastIndex {
		t.Errorf("the log went from %d to %d", before.LastIndex, after.LastIndex)
	}
	c.mustSplit(7, side(8, "m"))
}

func TestTheMetaShardIsNeverSplit(t *testing.T) {
	c := newCluster(t, 1, nil)
	d := desc(base.MetaShard, "", "", 1)
	d.Start, d.End = base.SystemStart(), base.SystemEnd()
	c.create(d)
	var refused *BoundaryError
	res := c.splitOutcome(c.split(c.nodes[1], base.MetaShard, SplitSide{ID: 8, Start: []byte{base.SpaceSystem, 'm'}}))
	if !errors.As(res.err, &refused) || refused.Retry {
		t.Fatal(res.err)
	}
}

// TestASplitMakesAsManyShardsAsAsked in one step.
func TestASplitMakesAsManyShardsAsAsked(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "m050x", "1")
	var sides []SplitSide
	for i := range wire.MaxSplitRights {
		sides = append(sides, SplitSide{
			ID: base.ShardID(100 + i), Start: base.UserKey(fmt.Appendf(nil, "m%03d", i)), Share: 1_000_000 / 129,
		})
	}
	c.mustSplit(7, sides...)
	c.each(func(n *testNode) { checkTiles(t, n, "a", "z") })
	c.until("all led", func() bool {
		for i := range sides {
			if c.leader(sides[i].ID) == nil {
				return false
			}
		}
		return true
	})
	c.mustGet(150, "m050x", "1")
}

// checkTiles checks that the shards of a store cover a range of user keys without a gap or an overlap.
func checkTiles(t *testing.T, n *testNode, start, end string) {
	t.Helper()
	at := base.UserKey([]byte(start))
	n.store.replicas.RLock()
	defer n.store.replicas.RUnlock()
	shards := 0
	n.store.replicas.ranges.overlapping(at, base.UserKey([]byte(end)), func(d *base.Descriptor) bool {
		if !bytes.Equal(d.Start, at) {
			t.Errorf("%s: %s should begin at %x", n.id, d, at)
		}
		at, shards = d.End, shards+1
		return true
	})
	if !bytes.Equal(at, base.UserKey([]byte(end))) || shards != len(n.store.replicas.byShard) {
		t.Errorf("%s: %d of %d shards end at %x", n.id, shards, len(n.store.replicas.byShard), at)
	}
}

// TestABoundaryEntryThatIsNotKnownStopsItsReplicaOnly.
func TestABoundaryEntryThatIsNotKnownStopsItsReplicaOnly(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "a", "m", 1))
	c.create(desc(9, "m", "z", 1))
	n := c.nodes[1]
	n.store.call(n.store.replicas.lookup(7), func(r *replica) {
		h := wire.EntryHeader{Kind: wire.EntrySplit, Proposal: 1}
		if err := r.worker.rn.Propose(append(h.Append(nil), 99)); err != nil {
			t.Error(err)
		}
	})
	c.settle()
	if st, _ := n.store.Status(7); st.Faulted == "" {
		t.Fatal("an unknown layout was skipped")
	}
	c.put(9, "x", "1")
}
