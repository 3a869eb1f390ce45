package sim

import (
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
)

// Range is the least, the largest and the mean of a number over stores.
type Range struct {
	Min, Max int
	Mean     float64
}

// Width is the difference between the largest and the least.
func (r Range) Width() int { return r.Max - r.Min }

// Percent returns how far the most extreme number is from the mean, in percent of the mean.
func (r Range) Percent() float64 {
	if r.Mean == 0 {
		return 0
	}
	return 100 * max(float64(r.Max)-r.Mean, r.Mean-float64(r.Min)) / r.Mean
}

// Count is what one node holds.
type Count struct {
	Node              base.StoreID
	Replicas, Leaders int
	Bytes, Capacity   uint64
	Requests          uint64 // at its leaders, per second
}

// Counts returns what each node holds, by id. Dead nodes count with their disks.
func (c *Cluster) Counts() []Count {
	at := map[base.StoreID]*Count{}
	for _, s := range c.order {
		at[s.id] = &Count{Node: s.id, Bytes: s.bytes, Capacity: s.capacity}
	}
	for _, sh := range c.shards {
		for _, r := range sh.desc.Replicas {
			at[r.Store].Replicas++
		}
		if n := at[sh.leader]; n != nil {
			n.Leaders++
			n.Requests += sh.load.Requests()
		}
	}
	var out []Count
	for _, s := range c.order {
		out = append(out, *at[s.id])
	}
	return out
}

// Spread returns the numbers of replicas and leaders of the nodes that may have some.
func (c *Cluster) Spread() (replicas, leaders Range) {
	var r, l []int
	for _, n := range c.Counts() {
		if s := c.stores[n.Node]; s.up && s.commission == plan.Active && s.drain == plan.DrainNone {
			r, l = append(r, n.Replicas), append(l, n.Leaders)
		}
	}
	return RangeOf(r), RangeOf(l)
}

// RangeOf sums up numbers.
func RangeOf(n []int) Range {
	if len(n) == 0 {
		return Range{}
	}
	total := 0
	for _, x := range n {
		total += x
	}
	return Range{slices.Min(n), slices.Max(n), float64(total) / float64(len(n))}
}

// Wrong returns what does not comply with the rules, one line for each kind of problem: shards without a leader or
// quorum, with too few or too many replicas, or with misplaced ones. It is empty if all is well.
func (c *Cluster) Wrong() []string {
	kinds := map[string][]base.ShardID{}
	for _, sh := range c.sortedShards() {
		for _, w := range c.wrong(sh) {
			kinds[w] = append(kinds[w], sh.id())
		}
	}
	var out []string
	for w, ids := range kinds {
		out = append(out, fmt.Sprintf("%d shards %s, including %s", len(ids), w, ids[0]))
	}
	sort.Strings(out)
	return out
}

// WrongShards returns the shards of Wrong.
func (c *Cluster) WrongShards() []base.ShardID {
	var out []base.ShardID
	for _, sh := range c.sortedShards() {
		if len(c.wrong(sh)) > 0 {
			out = append(out, sh.id())
		}
	}
	return out
}

func (c *Cluster) wrong(sh *shard) (out []string) {
	if !c.quorum(sh) {
		out = append(out, "without quorum")
	}
	if sh.leader == 0 {
		out = append(out, "without leader")
	}
	if base.InJoint(sh.desc) {
		out = append(out, "between two configurations")
	}
	rule := c.rule(sh)
	var placed []plan.Placed
	for i := range sh.desc.Replicas {
		r := &sh.desc.Replicas[i]
		s := c.stores[r.Store]
		if s.commission != plan.Active || s.drain == plan.DrainReplicas {
			out = append(out, "on a node that is leaving")
		}
		if !c.healthy(sh, r) {
			out = append(out, "with a lost replica")
		}
		placed = append(placed, plan.Placed{Store: c.view.Store(r.Store), Learner: r.Role == base.RoleLearner})
	}
	fit := rule.Fit(placed)
	switch {
	case fit.Voters > 0 || fit.Learners > 0:
		out = append(out, "short of replicas")
	case fit.Voters < 0 || fit.Learners < 0:
		out = append(out, "with too many replicas")
	}
	if fit.Misplaced > 0 {
		out = append(out, "misplaced")
	}
	return out
}

// Zones returns as text how many shards have replicas in how many values of a label.
func (c *Cluster) Zones(label string) string {
	n := map[int]int{}
	for _, sh := range c.shards {
		values := map[string]bool{}
		for _, r := range sh.desc.Replicas {
			values[c.stores[r.Store].labels[label]] = true
		}
		n[len(values)]++
	}
	var out []string
	for _, k := range slices.Sorted(maps.Keys(n)) {
		out = append(out, fmt.Sprintf("%d shards in %d", n[k], k))
	}
	return strings.Join(out, ", ")
}

// Show returns the real state of one shard as text.
func (c *Cluster) Show(id base.ShardID) string {
	sh := c.shards[id]
	if sh == nil {
		return id.String() + " is gone"
	}
	return fmt.Sprintf("%s, leader %s", sh.desc, sh.leader)
}

// Exposure says on how many sets of nodes the shards depend.
type Exposure struct {
	// Sets is the number of distinct sets of nodes that hold a shard.
	Sets int
	// Peers is the number of nodes with which a node shares a shard, over the nodes that have replicas.
	Peers Range
	// LoseAll and LoseQuorum are the fractions of all combinations of three such nodes whose simultaneous failure takes all
	// replicas of some shard, or its quorum.
	LoseAll, LoseQuorum float64
}

// Exposure counts exactly, over all combinations of three nodes. The meta shard counts like any other. Shards must have
// at least two replicas.
func (c *Cluster) Exposure() Exposure {
	sets := map[string][]base.StoreID{}
	peers := map[base.StoreID]map[base.StoreID]bool{}
	for _, sh := range c.shards {
		on := base.StoresOf(sh.desc)
		slices.Sort(on)
		sets[fmt.Sprint(on)] = on
	}
	for _, on := range sets {
		for _, a := range on {
			if peers[a] == nil {
				peers[a] = map[base.StoreID]bool{}
			}
			for _, b := range on {
				peers[a][b] = true
			}
		}
	}
	var counts []int
	for _, p := range peers {
		counts = append(counts, len(p)-1)
	}
	all, quorum := map[[3]base.StoreID]bool{}, map[[3]base.StoreID]bool{}
	for _, on := range sets {
		for i, a := range on {
			for _, b := range on[:i] {
				for third := range peers {
					if third == a || third == b {
						continue
					}
					failed, lost := [3]base.StoreID{a, b, third}, 2
					slices.Sort(failed[:])
					if slices.Contains(on, third) {
						lost++
					}
					if lost == len(on) {
						all[failed] = true
					}
					if 2*lost >= len(on) {
						quorum[failed] = true
					}
				}
			}
		}
	}
	n := float64(len(peers))
	combinations := max(1, n*(n-1)*(n-2)/6)
	return Exposure{len(sets), RangeOf(counts), float64(len(all)) / combinations, float64(len(quorum)) / combinations}
}
