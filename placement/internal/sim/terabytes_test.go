package sim_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/placement/internal/sim"
	"github.com/shardd/shardd/placement/plan"
)

// These tests calculate how long a cluster of 30 idle nodes takes to copy the 4 TiB of one. Run them with -v to see the times.
const (
	storeBytes = 4 << 40
	// nodeRate is the speed of a node's disk and of its network.
	nodeRate = 1 << 30
	// streamRate is the assumed speed of one Raft snapshot, whose busier end then spends 10 s of CPU time on a GiB.
	streamRate = 100 << 20
)

// newTerabyteCluster returns a balanced cluster in three zones, with the limits that the driver chooses for 32 CPUs.
func newTerabyteCluster(t *testing.T) *sim.Cluster {
	if testing.Short() {
		t.Skip("simulates an hour with thousands of shards; not with -short")
	}
	const nodes = 30
	splitSize, streams := plan.GrownSplitBytes(storeBytes), defaults.SnapshotStreams(32)
	shardSize := splitSize * 3 / 4
	received := min(uint64(streams), defaults.StagingBytes/shardSize)
	c := sim.New(plan.Config{}, sim.Options{NoDigests: true, Tick: 5 * time.Second, Bandwidth: min(received*streamRate, nodeRate)})
	for i := range nodes {
		c.AddNode(map[string]string{"zone": fmt.Sprint(i % 3)}, 2*storeBytes)
	}
	copysets := slices.Collect(slices.Chunk(c.Nodes(), 3))
	c.AddShards(int(storeBytes/shardSize/3)*nodes, shardSize, func(i int) []base.StoreID {
		on := copysets[i/3%len(copysets)]
		return slices.Concat(on[i%3:], on[:i%3])
	})
	var growth plan.Growth
	growth.Observe(c.View(), c.Now())
	cfg := plan.Config{SplitBytes: splitSize, ScanPerRound: 100} // short searches save CPU time, and make no copy faster
	cfg.Operators, cfg.StoreSnapshots = growth.Limits(streams)
	// The simulator would give one stream all the bandwidth of its node.
	if uint64(cfg.StoreSnapshots) < received {
		t.Fatalf("%d moves cannot keep %d streams busy", cfg.StoreSnapshots, received)
	}
	c.SetConfig(cfg)
	c.Step()
	return c
}

// runUntil runs the cluster until a condition holds, and fails if that is over 90 minutes after a time.
func runUntil(t *testing.T, c *sim.Cluster, since time.Duration, what string, done func() bool) {
	t.Helper()
	for !done() {
		if c.Step(); c.Now()-since > 90*time.Minute {
			t.Fatalf("%s takes over 90 minutes; operators %v", what, c.Stats().Done)
		}
	}
	t.Logf("%s takes %s; %d GiB were copied", what, (c.Now() - since).Round(time.Minute), c.Stats().Bytes>>30)
	if len(c.Stats().Failed)+len(c.Faults()) > 0 {
		t.Errorf("%s: failed %v, faults %q", what, c.Stats().Failed, c.Faults())
	}
}

func TestANodeOfFourTerabytesIsReplacedInNinetyMinutes(t *testing.T) {
	c := newTerabyteCluster(t)
	old, began := c.View().Store(5), c.Now()
	c.Lose(old.ID)
	fresh := c.AddNode(old.Labels, 2*storeBytes)
	runUntil(t, c, began, "the repair", func() bool { return old.Replicas == 0 })
	runUntil(t, c, began, "filling the new node", func() bool { return c.View().Store(fresh).DiskBytes >= storeBytes/100*98 })
}

func TestANodeOfFourTerabytesIsDecommissionedInNinetyMinutes(t *testing.T) {
	c := newTerabyteCluster(t)
	c.Commission(5, plan.Decommissioning)
	runUntil(t, c, c.Now(), "the decommission", func() bool { return c.View().Store(5).Replicas == 0 })
}
