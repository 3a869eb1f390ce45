package control

import (
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/shard"
)

func TestTheSplitSizeGrowsOnlyIfNobodyHasChosenOne(t *testing.T) {
	v := plan.NewClusterView()
	if _, err := v.Report(&plan.StoreReport{Store: 1, Incarnation: 1, Full: true, DiskBytes: 300 << 30}); err != nil {
		t.Fatal(err)
	}
	var early plan.Growth
	early.Observe(v, time.Hour)
	settled := early
	settled.Settle(&plan.Round{})
	for _, c := range []struct {
		why                string
		node               NodeSettings
		cluster            uint64
		growth             plan.Growth
		split, merge, sent uint64
	}{
		{why: "largest store has 300 GiB", growth: settled, split: 2 << 30, merge: 512 << 20, sent: 2 << 30},
		{why: "waiting for reports", growth: early, split: 2 << 30, merge: 512 << 20, sent: 8 << 30},
		{why: "automatic", node: NodeSettings{MergeBytes: 1 << 20}, growth: settled, split: 2 << 30, merge: 1 << 20, sent: 2 << 30},
		{why: "set for the cluster", cluster: 10 << 20, growth: settled, split: 10 << 20, merge: 1 << 20, sent: 10 << 20},
		{why: "setting split-size", node: NodeSettings{Split: shard.SplitLimits{Bytes: 256 << 20}}, growth: settled,
			split: 256 << 20, merge: 256 << 20 / 10, sent: 256 << 20},
	} {
		dir := placement.NewDirectory(memKV{})
		if _, err := dir.UpdateBalance(t.Context(), func(b *placement.Balance) error {
			b.SplitBytes = c.cluster
			return nil
		}); err != nil {
			t.Fatal(err)
		}
		cache := NewPolicyCache(dir, clock.System(), c.node)
		cache.setGrowth(c.growth)
		p, err := cache.Reload(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		sent, _ := cache.splitLimits()
		if l := p.Limits(); l.SplitBytes != c.split || l.MergeBytes != c.merge || *sent != c.sent || !strings.Contains(l.SplitBytesReason, c.why) {
			t.Errorf("%s: the limits are %v, and the nodes get %d", c.why, l, *sent)
		}
	}
}
