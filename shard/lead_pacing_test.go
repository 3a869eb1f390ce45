package shard

import (
	"fmt"
	"slices"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// loseStore1 crashes store 1 and ticks until store 2 has noticed. It returns the queue of store 2.
func (c *cluster) loseStore1() *wakeQueue {
	c.t.Helper()
	two := c.nodes[2]
	c.crash(c.nodes[1], 100)
	c.until("store 2 no longer supports store 1", func() bool { return two.live.Epoch(1, two.Boot()) == 0 })
	return &two.store.workers[0].queue
}

// countLed returns how many of the shards have a leader.
func (c *cluster) countLed(ids []base.ShardID) (n int) {
	for _, id := range ids {
		if c.leader(id) != nil {
			n++
		}
	}
	return n
}

// tapCampaigns records the shards in which a store asks for votes.
func (n *testNode) tapCampaigns() map[base.ShardID]bool {
	asked := map[base.ShardID]bool{}
	n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if msgs[i].Msg.Type == raftpb.MsgPreVote {
				asked[msgs[i].Shard] = true
			}
		}
	})
	return asked
}

func TestTheElectionsThatRequestsWaitForGoFirst(t *testing.T) {
	const shards, batch = 300, 4
	c, ids := manyShards(t, shards)
	c.create(desc(base.MetaShard, "z", "", 1, 2, 3))
	c.untilAsleep(base.MetaShard)
	c.each(func(n *testNode) { n.store.workers[0].queue.wakeBatch = batch })
	q, two := c.loseStore1(), c.nodes[2]

	// The requests come to store 2, for the last shards in its queue in which it has the first and the second turn.
	wanted := []base.ShardID{base.MetaShard}
	for turn := range 2 {
		for _, r := range slices.Backward(q.elections) {
			if rank, _ := q.rank(r, 1); rank == turn && r.shard != base.MetaShard && c.leader(r.shard) == nil {
				wanted = append(wanted, r.shard)
				break
			}
		}
	}
	a := newResponses(t)
	write := c.write(two, op(wire.OpPut, wanted[1], fmt.Sprintf("%04d", wanted[1]-ids[0]), "x"), a, 0)
	for _, req := range []uint64{write, c.readIndex(two, wanted[2], a, 0)} {
		if got, ok := a.of(req); !ok || got.Code != wire.NotLeader || got.Arg != 0 {
			t.Errorf("answered %t with %s and leader %d, want no leader instead of the lost one", ok, got.Code, got.Arg)
		}
	}
	c.settle()
	if c.leader(wanted[1]) == nil {
		t.Errorf("%s, in which store 2 has the first turn, has waited for a tick", wanted[1])
	}
	c.ticks(rankTicks)
	if got := c.countLed(wanted); got != len(wanted) {
		t.Errorf("%d of the shards %v have a leader after %d ticks", got, wanted, rankTicks)
	}
	if got := c.countLed(ids); got > shards/4 {
		t.Errorf("%d of %d shards have a leader already, so the order is not shown", got, shards)
	}
}

func TestElectionsStartOnlyAsEarlierOnesFinish(t *testing.T) {
	const shards = 300
	const kept = base.ShardID(5) // store 2 leads it
	c, ids := manyShards(t, shards)
	c.create(desc(kept, "z", "", 2, 1, 3))
	c.untilAsleep(kept)
	two, three := c.nodes[2], c.nodes[3]
	asked := two.tapCampaigns()
	for _, n := range []*testNode{two, three} {
		n.filter(func(m *raftwire.RaftMessage) bool { return m.Shard == kept }) // as if votes waited in long queues
	}
	q := c.loseStore1()
	for range two.store.cfg.ElectionTick - 2 {
		c.tick()
		if !two.store.replicas.lookup(kept).quiesced.Load() || !three.store.replicas.lookup(kept).quiesced.Load() {
			t.Fatal("a shard that has kept its leader was woken")
		}
	}
	if len(asked) != leastWindow {
		t.Errorf("store 2 has started %d elections while none has finished, want %d", len(asked), leastWindow)
	}
	c.put(kept, "z", "1")
	if c.leader(kept) != two {
		t.Error("a shard that has kept its leader does not serve")
	}

	for _, n := range []*testNode{two, three} {
		n.filter(nil)
	}
	c.until("all shards have a leader", func() bool { return c.countLed(ids) == shards })
	c.until("nothing is queued or in flight", func() bool { return len(q.inFlight)+len(q.elections)+len(q.urgent) == 0 })
}

func TestSteadyFollowersOfALostLeaderGetNoTicksBeforeTheirTurn(t *testing.T) {
	const shards = 150
	c, ids := manyShards(t, shards)
	two := c.nodes[2]
	w := two.store.workers[0]
	for _, n := range []*testNode{two, c.nodes[3]} {
		n.filter(func(*raftwire.RaftMessage) bool { return false }) // no election finishes
	}
	c.loseStore1()
	c.tick()
	for _, id := range ids {
		if r := two.store.replicas.lookup(id); !r.worker.awake() {
			w.steady.lookAt(r, w.turns+1) // as after a write to a busy worker
		}
	}
	c.tick()
	c.tick()
	if len(w.awake) > leastWindow+1 {
		t.Errorf("%d replicas are awake, and the window is %d", len(w.awake), leastWindow)
	}
	c.nodes[2].filter(nil)
	c.nodes[3].filter(nil)
	c.until("all shards have a leader", func() bool { return c.countLed(ids) == shards })
}

// The window must not slow down stores that keep up.
func TestElectionsThatFinishQuicklyMakeRoomForMore(t *testing.T) {
	const shards = 300
	c, ids := manyShards(t, shards)
	c.loseStore1()
	c.tick()
	if got := c.countLed(ids); got != shards {
		t.Errorf("%d of %d shards have a leader one tick after the lapse", got, shards)
	}
}

// Groups that have lost their quorum would otherwise keep those behind them in the queue waiting.
func TestElectionsWithoutAQuorumFreeTheWindowAfterATick(t *testing.T) {
	const shards = 3 * leastWindow
	c, _ := manyShards(t, shards)
	asked := c.nodes[2].tapCampaigns()
	c.crash(c.nodes[3], 100)
	c.loseStore1()
	c.ticks(3)
	if len(asked) != shards {
		t.Errorf("store 2 has campaigned in %d of %d shards", len(asked), shards)
	}
}

func TestDescriptorsFromAKeyEndAtAGap(t *testing.T) {
	c := newCluster(t, 1, nil)
	for i, bounds := range []string{"bc", "cd", "de", "fg"} {
		c.create(desc(shardID(10+i), bounds[:1], bounds[1:], 1))
	}
	for _, tc := range []struct {
		key     string
		limit   int
		reverse bool
		want    []base.ShardID
	}{
		{"b", 9, false, []base.ShardID{10, 11, 12}},
		{"bb", 2, false, []base.ShardID{10, 11}},
		{"a", 9, false, nil},
		{"e", 9, false, nil},
		{"e", 9, true, []base.ShardID{12, 11, 10}},
		{"d", 1, true, []base.ShardID{11}},
		{"ff", 9, true, []base.ShardID{13}},
		{"f", 9, true, nil},
		{"b", 9, true, nil},
	} {
		var got []base.ShardID
		for _, d := range c.nodes[1].store.DescriptorsFrom(base.UserKey([]byte(tc.key)), tc.limit, tc.reverse) {
			got = append(got, d.Shard)
		}
		if !slices.Equal(got, tc.want) {
			t.Errorf("%+v: got %v", tc, got)
		}
	}
}
