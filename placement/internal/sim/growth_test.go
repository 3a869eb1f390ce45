package sim_test

import (
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/internal/sim"
	"github.com/shardd/shardd/placement/plan"
)

// largeCluster has three nodes with disks of 4 TiB, and an automatic split size.
type largeCluster struct {
	*sim.Cluster
	t *testing.T
}

func newLargeCluster(t *testing.T, shards int, size uint64) largeCluster {
	c := sim.New(plan.Config{}, sim.Options{GrowSplitSize: true, NoDigests: true, Tick: 5 * time.Second, Bandwidth: 200 << 20})
	for range 3 {
		c.AddNode(nil, 4<<40)
	}
	c.AddShards(shards, size, func(int) []base.StoreID { return []base.StoreID{1, 2, 3} })
	return largeCluster{c, t}
}

// settle waits for longer than any timer of the planner, checks the cluster, and returns the operators since the last call.
func (c largeCluster) settle(what string, splitSize uint64, least, most int) map[plan.OpKind]int {
	c.t.Helper()
	settled, stats := c.Settle(150, 24*time.Hour), c.Stats()
	c.t.Logf("%s: %d shards, split size %d MiB, operators %v", what, c.Shards(), c.Config().SplitBytes>>20, stats.Done)
	if !settled || len(stats.Failed)+len(c.Faults())+len(c.Wrong()) > 0 {
		c.t.Fatalf("%s: settled %t, failed %v, faults %q, wrong %q", what, settled, stats.Failed, c.Faults(), c.Wrong())
	}
	if c.Config().SplitBytes != splitSize || c.Shards() < least || c.Shards() > most {
		c.t.Fatalf("%s: want %d to %d shards, and a split size of %d MiB", what, least, most, splitSize>>20)
	}
	c.ResetStats()
	return stats.Done
}

func (c largeCluster) grow(bytes uint64, within time.Duration) {
	if err := c.Grow(bytes, within, "uniform"); err != nil {
		c.t.Fatal(err)
	}
	c.Run(within)
}

func TestANodeWithATerabyteHasAFewHundredReplicas(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates hours with hundreds of shards; not with -short")
	}
	c := newLargeCluster(t, 16, 1<<20)
	c.grow(100<<30, 20*time.Minute)
	c.settle("100 GiB", 512<<20, 200, 520)
	c.grow(1180<<30, time.Hour)
	c.settle("1.25 TiB", 8<<30, 200, 520)

	c.Takeover(time.Minute)
	if done := c.settle("another driver", 8<<30, 200, 520); done[plan.OpSplit]+done[plan.OpMerge] > 0 {
		t.Error("another driver has changed the shards")
	}

	c.AddNode(nil, 4<<40)
	c.Lose(1)
	if done := c.settle("a repair", 8<<30, 200, 520); done[plan.OpMove]+done[plan.OpAdd] < c.Shards()-1 {
		t.Error("the replicas of the lost node were not replaced")
	}
	c.Commission(1, plan.Removed)
	c.AddNode(nil, 4<<40)
	if done := c.settle("a fourth node", 8<<30, 200, 520); done[plan.OpMove] < c.Shards()/2 || done[plan.OpSplit] > 0 {
		t.Error("the new node has not got its share of whole shards")
	}

	if err := c.SetLoad(100_000, "spot", 0); err != nil {
		t.Fatal(err)
	}
	c.Run(5 * time.Minute)
	if c.Stats().Done[plan.OpSplit] == 0 {
		t.Error("no hot shard was split")
	}
}

func TestTheSmallShardsOfALargeStoreAreMerged(t *testing.T) {
	c := newLargeCluster(t, 3000, 180<<20)
	if done := c.settle("after an upgrade", 4<<30, 250, 550); done[plan.OpSplit] > 0 {
		t.Error("shards were split")
	}
	c.Churn(0.1)
	c.Run(30 * time.Minute)
	if done := c.settle("after deletions", 512<<20, 100, 550); done[plan.OpSplit] > 0 {
		t.Error("shards were split")
	}
}
