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
