package control

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
)

func TestTheLimitOnOperatorsGrowsWithTheClusterUnlessItIsSet(t *testing.T) {
	for _, c := range []struct{ nodes, set, want int }{{3, 0, 64}, {32, 0, 64}, {1000, 0, 2000}, {1000, 64, 64}, {3, 500, 500}} {
		v := plan.NewClusterView()
		for i := range c.nodes {
			v.SetMember(plan.Member{ID: base.StoreID(i + 1)}, 0)
		}
		var p Policy
		p.balance.Operators = uint32(c.set)
		p.growth.Observe(v, 0)
		if got := p.PlanConfig().Operators; got != c.want {
			t.Errorf("%+v: the limit is %d", c, got)
		}
	}
}

func TestTheLimitsOnMovesFollowTheMachineUnlessTheyAreSet(t *testing.T) {
	v := plan.NewClusterView()
	for i := range 30 {
		v.SetMember(plan.Member{ID: base.StoreID(i + 1)}, 0)
	}
	for _, c := range []struct {
		streams, set, operators, snapshots int
		rate                               uint64
	}{{2, 0, 64, 4, 4 << 20}, {16, 0, 480, 18, 1 << 20}, {16, 1, 480, 1, 4 << 20}} {
		p := Policy{node: NodeSettings{SnapshotStreams: c.streams}}
		p.balance.NodeSnapshots = uint32(c.set)
		p.growth.Observe(v, 0)
		if got := p.PlanConfig(); got.Operators != c.operators || got.StoreSnapshots != c.snapshots || got.SnapshotRate != c.rate {
			t.Errorf("%+v: got %d operators, %d snapshots and a rate of %d", c, got.Operators, got.StoreSnapshots, got.SnapshotRate)
		}
	}
}
