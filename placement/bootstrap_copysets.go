package placement

import (
	"cmp"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/copyset"
	"github.com/shardd/shardd/placement/plan"
)

// firstPlacer puts the first shards of a cluster on copysets, under the built-in placement rule. It does not know the sizes
// of the disks. If they differ, the driver moves the shards while they are still empty.
type firstPlacer struct {
	rule              plan.Rule
	layout            *copyset.Layout
	stores            []*plan.Store
	replicas, leaders map[base.StoreID]int
}

// newFirstPlacer returns nil if the cluster has too few nodes for copysets. It also does so for a stored record from before
// copysets, because some of that cluster's shards may exist already.
func newFirstPlacer(f *Bootstrap) *firstPlacer {
	if f.Version < clusterversion.V4 {
		return nil
	}
	p := &firstPlacer{
		rule:     &plan.Uniform{Voters: ReplicationFactor, Levels: plan.DefaultLevels()},
		replicas: make(map[base.StoreID]int), leaders: make(map[base.StoreID]int),
	}
	members := make([]plan.Member, len(f.Nodes))
	for i, n := range f.Nodes {
		members[i] = plan.Member{ID: n.ID, Labels: n.Labels}
		p.stores = append(p.stores, &plan.Store{Member: members[i]})
	}
	if p.layout = plan.CopysetsOfNewCluster(members, p.rule); p.layout == nil {
		return nil
	}
	return p
}

// next returns the stores of the next shard, the leader first. They are the copyset of the emptiest store, and more stores if
// that copyset is incomplete.
func (p *firstPlacer) next() []base.StoreID {
	emptiest := slices.MinFunc(p.stores, func(a, b *plan.Store) int { return cmp.Compare(p.replicas[a.ID], p.replicas[b.ID]) })
	on := slices.Clone(p.layout.Of(emptiest.ID).Stores)
	for len(on) < ReplicationFactor {
		on = append(on, p.another(on))
	}
	leader := slices.MinFunc(on, func(a, b base.StoreID) int { return cmp.Compare(p.leaders[a], p.leaders[b]) })
	p.leaders[leader]++
	for _, id := range on {
		p.replicas[id]++
	}
	at := slices.Index(on, leader)
	return slices.Concat(on[at:], on[:at])
}

// another returns one more store for a shard. The best fit wins, then the highest affinity, then the fewest replicas.
func (p *firstPlacer) another(on []base.StoreID) base.StoreID {
	var placed []plan.Placed
	for _, s := range p.stores {
		if slices.Contains(on, s.ID) {
			placed = append(placed, plan.Placed{Store: s})
		}
	}
	placed = append(placed, plan.Placed{})
	var best base.StoreID
	var bestFit plan.Fit
	for _, s := range p.stores {
		if slices.Contains(on, s.ID) {
			continue
		}
		placed[len(on)].Store = s
		fit := p.rule.Fit(placed)
		if best == 0 || cmp.Or(fit.Compare(bestFit), cmp.Compare(p.layout.Affinity(s.ID, on), p.layout.Affinity(best, on)),
			cmp.Compare(p.replicas[best], p.replicas[s.ID])) > 0 {
			best, bestFit = s.ID, fit
		}
	}
	return best
}
