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
			l.reads.Add(100 * urgentRequests)
			l.folded.Add(-int64(foldAfter))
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

func TestAShardWithFewWritesIsMeasuredLessAndLessOften(t *testing.T) {
	c, lead := liveShard(t, nil)
	r := lead.store.replicas.lookup(7)
	waitAfter := func(bytes int) time.Duration {
		c.put(7, "a", strings.Repeat("v", bytes))
		c.settle()
		r.size.measure(r, lead.store.clock.Boot())
		return r.size.wait
	}
	r.size.forget()
	for want := remeasureFirst; want <= 2*remeasureTrickle; want *= 2 {
		if got := waitAfter(100); got != min(want, remeasureTrickle) {
			t.Fatalf("the next measurement is due in %s, want %s", got, min(want, remeasureTrickle))
		}
	}
	if got := waitAfter(int(lead.store.splitLimits().sizeUnit() / trickleFraction)); got != remeasureFirst {
		t.Errorf("after a large write the next measurement is due in %s", got)
	}
}

func TestAStoreWithManyReplicasWaitsLongerForItsSecondMeasurements(t *testing.T) {
	_, lead := liveShard(t, nil)
	r := lead.store.replicas.lookup(7)
	for replicas, want := range map[int64]time.Duration{16: remeasureFirst, 2000: 40 * time.Second, 50_000: remeasureTrickle} {
		lead.store.replicas.count.Store(replicas)
		var size shardSize
		size.measure(r, lead.store.clock.Boot())
		if size.wait != want {
			t.Errorf("with %d replicas, the second measurement is due in %s, want %s", replicas, size.wait, want)
		}
	}
}
