package sim_test

import (
	"flag"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/internal/sim"
	"github.com/shardd/shardd/placement/plan"
)

var replicasPerNode = flag.Int("replicas", 18, "replicas per node in TestCopysetsMakeLossesRare")

// scatteredCluster returns a cluster as a release without copysets leaves it: evenly filled, with random sets of nodes.
func scatteredCluster(nodes, shards int) *sim.Cluster {
	c := sim.New(plan.Config{Off: plan.PartMerge}, sim.Options{NoDigests: true})
	for range nodes {
		c.AddNode(nil, 0)
	}
	rng := rand.New(rand.NewPCG(1, 1))
	var deck []base.StoreID
	c.AddShards(shards, 8<<20, func(int) (on []base.StoreID) {
		if len(deck) < nodes {
			more := c.Nodes()
			rng.Shuffle(nodes, func(i, j int) { more[i], more[j] = more[j], more[i] })
			deck = append(deck, more...)
		}
		for range 3 {
			i := slices.IndexFunc(deck, func(id base.StoreID) bool { return !slices.Contains(on, id) })
			on, deck = append(on, deck[i]), slices.Delete(deck, i, i+1)
		}
		return on
	})
	return c
}

// TestCopysetsMakeLossesRare upgrades a scattered cluster, replaces its driver on the way, and compares the odds that three
// simultaneous failures lose a shard. Run it with -v to see the figures.
func TestCopysetsMakeLossesRare(t *testing.T) {
	for _, nodes := range []int{12, 100} {
		shards := nodes * *replicasPerNode / 3
		c := scatteredCluster(nodes, shards)
		before, began := c.Exposure(), c.Now()
		for c.Stats().Quiet < 100 || c.Running() > 0 {
			if c.Step(); c.Stats().Rounds == 200 {
				c.Takeover(0)
			}
			st := c.Stats()
			// An exchange of two replicas may exceed the limit by one.
			if moving := st.Proposed[plan.OpMove] - st.Done[plan.OpMove]; moving > max(1, nodes/16)+1 {
				t.Fatalf("%d nodes: %d replicas move at the same time", nodes, moving)
			}
			if st.Done[plan.OpMove] > 3*shards {
				t.Fatalf("%d nodes: %d moves have not been enough for %d shards", nodes, st.Done[plan.OpMove], shards)
			}
		}
		after := c.Exposure()
		t.Logf("%d nodes, %d shards, gathered by %d moves in %s", nodes, shards, c.Stats().Done[plan.OpMove],
			(c.Now() - began).Round(time.Minute))
		for i, e := range []sim.Exposure{before, after} {
			t.Logf("  %-7s copysets: %5d sets, %4.1f peers per node (at most %d); three failures lose all replicas of a shard "+
				"in %.3f %% of the cases, and a quorum in %.1f %%", [...]string{"without", "with"}[i], e.Sets, e.Peers.Mean,
				e.Peers.Max, 100*e.LoseAll, 100*e.LoseQuorum)
		}
		if after.LoseAll > before.LoseAll/5 || after.LoseQuorum > before.LoseQuorum*2/3 || after.Peers.Mean > 4 {
			t.Errorf("%d nodes: copysets have changed %+v only to %+v", nodes, before, after)
		}
		if replicas, _ := c.Spread(); replicas.Width() > 2 && replicas.Percent() > 1 || len(c.Faults())+len(c.Wrong()) > 0 {
			t.Errorf("%d nodes: replicas %+v, faults %q, wrong %q", nodes, replicas, c.Faults(), c.Wrong())
		}
	}
}
