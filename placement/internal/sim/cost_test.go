package sim_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/internal/sim"
	"github.com/shardd/shardd/placement/plan"
)

func TestARoundChecksOnlyTheShardsThatHaveChanged(t *testing.T) {
	const stores, shards, transfers = 30, 1500, 100
	c := sim.New(plan.Config{}, sim.Options{NoDigests: true})
	for i := range stores {
		c.AddNode(map[string]string{"zone": fmt.Sprint(i % 3)}, 1<<40)
	}
	// Three neighbours form a copyset, and lead its shards in turns, so the cluster begins in balance.
	copysets := slices.Collect(slices.Chunk(c.Nodes(), 3))
	c.AddShards(shards, 64<<20, func(i int) []base.StoreID {
		on := copysets[i/3%len(copysets)]
		return slices.Concat(on[i%3:], on[:i%3])
	})
	reportAndPlan := func() (checked int) {
		c.Report()
		c.Round()
		return c.Last().Checked
	}
	settle := func() {
		t.Helper()
		if !c.Settle(50, 12*time.Hour) {
			t.Fatal("the cluster does not come to rest")
		}
	}

	if n := reportAndPlan(); n < c.Shards() {
		t.Errorf("the first round has checked %d of %d shards", n, c.Shards())
	}
	settle()
	if n := reportAndPlan(); n+c.Last().Scanned > 0 || len(c.Last().Ops) > 0 {
		t.Errorf("a round without changes has checked %d shards, looked at %d, and proposed %v", n, c.Last().Scanned, c.Last().Ops)
	}

	rng := rand.New(rand.NewPCG(7, 7))
	for range transfers {
		c.Transfer(base.ShardID(2 + rng.IntN(shards)))
	}
	if n := reportAndPlan(); n > 3*transfers {
		t.Errorf("%d shards have changed their leader, and %d were checked", transfers, n)
	}
	settle()

	held, most := c.Counts()[4].Replicas, 0
	c.Lose(c.Nodes()[4])
	for end := c.Now() + c.Config().DownAfter + time.Minute; c.Now() < end; {
		c.Step()
		most = max(most, c.Last().Checked)
	}
	if most < held || most > 4*held {
		t.Errorf("a store with %d replicas was lost, and the largest round has checked %d shards", held, most)
	}
	settle()
	if problems := slices.Concat(c.Wrong(), c.Faults()); len(problems) > 0 {
		t.Errorf("after the repair: %q", problems)
	}
}
