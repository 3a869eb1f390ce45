package shard

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

func TestChangedExaminesManyRarelyWrittenShardsInTurns(t *testing.T) {
	const shards = queuedPerCall + 20
	c := newCluster(t, 1, nil)
	for i := range shards {
		c.create(desc(base.ShardID(10+i), fmt.Sprintf("%03d", i), fmt.Sprintf("%03d", i+1), 1))
	}
	c.settle()
	s := c.nodes[1].store
	if sums, _ := s.Changed(); len(sums) != shards {
		t.Fatalf("the first call returns %d of %d replicas", len(sums), shards)
	}
	for i := range shards {
		c.put(base.ShardID(10+i), fmt.Sprintf("%03d", i), "v")
	}
	written := make(map[base.ShardID]bool)
	for range 2 {
		sums, _ := s.Changed()
		if len(sums) > queuedPerCall {
			t.Errorf("one call examines %d replicas", len(sums))
		}
		for _, sum := range sums {
			if sum.Stats.PutOps == 1 {
				written[sum.Shard] = true
			}
		}
	}
	if len(written) != shards {
		t.Errorf("two calls show the writes of %d of %d shards", len(written), shards)
	}
}

func TestUrgentChangesPassTheQueueOfChanged(t *testing.T) {
	for name, step := range map[string]struct {
		change func(*cluster)
		shows  func(Summary) bool
	}{
		"leadership": {func(c *cluster) { c.moveLeadership(c.nodes[1], 7, 2) }, func(s Summary) bool { return !s.Leads }},
		"membership": {func(c *cluster) { c.mustChange(7, demote(3)) }, func(s Summary) bool { return s.Desc.Epoch.ConfVer > 1 }},
		"split":      {func(c *cluster) { c.mustSplit(7, side(8, "t")) }, func(s Summary) bool { return s.Desc.Epoch.Version > 1 }},
		"freeze":     {func(c *cluster) { c.mustFreeze(1, 7, 6) }, func(s Summary) bool { return s.Freeze != nil }},
		"size": {func(c *cluster) {
			c.nodes[1].store.SetSplitLimits(SplitLimits{Bytes: 1 << 20})
			c.put(7, "n", strings.Repeat("v", 32<<10))
		}, func(s Summary) bool { return s.SizeBytes >= 32<<10 }},
		"load": {func(c *cluster) {
			l := &c.nodes[1].store.replicas.lookup(7).load
			l.CountWrites(100*urgentRequests, 0, 0)
			l.Begin(c.nodes[1].Boot() - time.Second)
			c.put(7, "n", "v") // brings the rates up to date
		}, func(s Summary) bool { return s.Load.Requests() >= urgentRequests }},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3, nil)
			c.create(desc(6, "", "m", 1, 2, 3))
			c.create(desc(7, "m", "", 1, 2, 3))
			c.put(7, "m", "v")
			c.untilAsleep(7)
			s := c.nodes[1].store
			s.Changed()
			// Shard 6 stands for a crowd of shards that are ahead of shard 7 in the queue.
			s.changes.Lock()
			s.changes.queue = append(slices.Repeat([]*replica{s.replicas.lookup(6)}, queuedPerCall), s.changes.queue...)
			s.changes.Unlock()
			step.change(c)
			c.settle()
			sums, _ := s.Changed()
			if !slices.ContainsFunc(sums, func(sum Summary) bool { return sum.Shard == 7 && step.shows(sum) }) {
				t.Errorf("the change is not among %+v", sums)
			}
		})
	}
}
