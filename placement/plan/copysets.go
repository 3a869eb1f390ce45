package plan

import (
	"cmp"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
)

// Copysets are not stored anywhere. A new driver derives them from the reports: stores that share many shards form a
// copyset. It therefore arrives at the copysets that its predecessor has filled. After that, a copyset changes only when
// stores join, leave, go down, or change their labels or their weight, and the other copysets stay as they are.

// copysetState is what the view knows about copysets.
type copysetState struct {
	// ready means that the view has heard from enough stores to tell which of them belong together.
	ready bool
	// key stands for the stores, labels and weights from which the layouts were formed. changed is when they last changed.
	key     uint64
	changed time.Duration
	// layouts has the copysets of each rule. A layout is nil if the rule allows too few stores.
	layouts map[Rule]*copyset.Layout
	// scattered lists the shards that were not on one copyset at their last check, in no particular order.
	scattered []*Shard
}

// Copysets returns the copysets for the shard with a range of routing keys. It returns nil if the shard's rule allows too few
// stores for two copysets, or if the stores have not reported to this view yet.
func (v *ClusterView) Copysets(start, end string) *copyset.Layout {
	if v.rules == nil {
		return nil
	}
	v.refreshCopysets(v.allReported())
	return v.layout(v.rules.For(start, end))
}

// allReported reports whether every store that keeps its replicas has sent a full report.
func (v *ClusterView) allReported() bool {
	return !slices.ContainsFunc(v.order, func(s *Store) bool { return s.keepsReplicas() && !s.Full })
}

// CopysetsOfNewCluster returns the copysets for the members of a cluster that has no shards yet, or nil if they are too few.
func CopysetsOfNewCluster(members []Member, rule Rule) *copyset.Layout {
	v := NewClusterView()
	for _, m := range members {
		v.SetMember(m, 0)
	}
	return v.formCopysets(rule, nil)
}

// keepsReplicas reports whether the replicas on a store stay there. A store that is drained of leaders for a restart does.
func (s *Store) keepsReplicas() bool { return s.Listed && !s.leaving() && !s.down }

// layout returns the copysets of a rule, and forms them at the first call.
func (v *ClusterView) layout(rule Rule) *copyset.Layout {
	if !v.copysets.ready || rule == nil {
		return nil
	}
	l, ok := v.copysets.layouts[rule]
	if !ok {
		l = v.formCopysets(rule, nil)
		v.copysets.layouts[rule] = l
	}
	return l
}

// refreshCopysets updates the weights and the copysets if the stores have changed. reported says that no more first reports
// are expected.
func (v *ClusterView) refreshCopysets(reported bool) {
	c := &v.copysets
	key := mix(v.labelRevision)
	for _, s := range v.order {
		key = mix(mix(key^uint64(s.ID)<<1^uint64(bit(s.keepsReplicas(), 1))) ^ s.capacity)
	}
	if key != c.key {
		c.key, c.changed = key, v.now
		v.weighStores()
		changed := make([]bool, len(v.order))
		for rule, old := range c.layouts {
			l := v.formCopysets(rule, old)
			c.layouts[rule] = l
			for i, s := range v.order {
				changed[i] = changed[i] || !sameCopyset(old.Of(s.ID), l.Of(s.ID))
			}
		}
		// This loop is separate so that the order of the scattered shards, and with it the plan, does not depend on map order.
		for i, s := range v.order {
			if changed[i] {
				v.noteScattered(s.shards...)
			}
		}
	}
	if reported && !c.ready {
		c.ready, c.changed = true, v.now
		for sh := range v.Shards("") {
			if !sh.dirty { // otherwise its next check does this
				v.noteScattered(sh)
			}
		}
	}
}

func sameCopyset(a, b *copyset.Set) bool {
	return a == b || a != nil && b != nil && slices.Equal(a.Stores, b.Stores)
}

// noteScattered updates the list of scattered shards.
func (v *ClusterView) noteScattered(shards ...*Shard) {
	c := &v.copysets
	for _, sh := range shards {
		switch scattered := v.isScattered(sh); {
		case scattered && sh.scatteredAt == 0:
			c.scattered = append(c.scattered, sh)
			sh.scatteredAt = int32(len(c.scattered))
		case !scattered && sh.scatteredAt != 0:
			last := len(c.scattered) - 1
			c.scattered[last].scatteredAt = sh.scatteredAt
			c.scattered[sh.scatteredAt-1] = c.scattered[last]
			c.scattered[last], sh.scatteredAt = nil, 0
			c.scattered = c.scattered[:last]
		}
	}
}

// CopysetCounts returns the number of complete copysets of the rule that has most, and the number of shards that are not on
// one copyset, as of the last round.
func (v *ClusterView) CopysetCounts() (copysets, scattered int) {
	for _, layout := range v.copysets.layouts {
		n := 0
		for _, set := range layout.Sets() {
			n += int(bit(set.Complete, 1))
		}
		copysets = max(copysets, n)
	}
	return copysets, len(v.copysets.scattered)
}

func (v *ClusterView) isScattered(sh *Shard) bool {
	var buf [16]base.StoreID
	return !sh.superseded && !sh.meta() && !v.layout(sh.rule).Together(sh.stores(buf[:0]))
}

// stores appends the stores of the listed replicas to buf.
func (s *Shard) stores(buf []base.StoreID) []base.StoreID {
	for _, p := range s.Listed() {
		buf = append(buf, p.Store)
	}
	return buf
}

// formCopysets divides the stores that a rule allows into copysets. It keeps those of an earlier layout where it can.
func (v *ClusterView) formCopysets(rule Rule, old *copyset.Layout) *copyset.Layout {
	var stores []copyset.Store
	var allowed, unsettled []*Store
	for _, s := range v.order {
		if ok, _ := rule.Allows(s); !ok || !s.keepsReplicas() {
			continue
		}
		stores, allowed = append(stores, copyset.Store{ID: s.ID, Weight: s.weight}), append(allowed, s)
		if set := old.Of(s.ID); set == nil || !set.Complete {
			unsettled = append(unsettled, s)
		}
	}
	var pairs [][2]base.StoreID
	for _, set := range old.Sets() {
		for i, a := range set.Stores {
			for _, b := range set.Stores[:i] {
				pairs = append(pairs, [2]base.StoreID{a, b})
			}
		}
	}
	empty := rule.Fit(nil)
	size := empty.Voters + empty.Learners
	best := make([]Fit, size+1)
	for n := range best {
		best[n] = bestFitAmong(allowed, rule, n)
	}
	var placed []Placed
	return copyset.Form(stores, size, append(pairs, v.sharingPairs(unsettled, size)...), func(ids []base.StoreID) bool {
		placed = placed[:0]
		for _, id := range ids {
			placed = append(placed, Placed{Store: v.stores[id]})
		}
		fit := rule.Fit(placed)
		return fit.Misplaced <= best[len(ids)].Misplaced && !fit.spreadsWorseThan(best[len(ids)])
	})
}

// sampledShards is how many shards of a store sharingPairs looks at, so that its cost does not grow with the shards.
const sampledShards = 64

// sharingPairs returns, for each of the stores, the n stores with which it shares most shards. The pair that shares most
// comes first.
func (v *ClusterView) sharingPairs(stores []*Store, n int) [][2]base.StoreID {
	type pair struct {
		stores [2]base.StoreID
		shards int
	}
	bySharing := func(a, b pair) int {
		return cmp.Or(cmp.Compare(b.shards, a.shards), slices.Compare(a.stores[:], b.stores[:]))
	}
	var all, own []pair
	shared := make(map[base.StoreID]int)
	for _, s := range stores {
		held := len(s.shards)
		samples := min(held, sampledShards)
		clear(shared)
		for i := range samples {
			// One shard is taken from each equal part of the list.
			from, to := i*held/samples, (i+1)*held/samples
			sh := s.shards[from+int(mix(uint64(i))%uint64(to-from))]
			for _, p := range sh.Listed() {
				if p.Store != s.ID && sh.ListedOn(s.ID) != nil && !sh.meta() {
					shared[p.Store] += to - from
				}
			}
		}
		own = own[:0]
		for id, shards := range shared {
			own = append(own, pair{[2]base.StoreID{min(s.ID, id), max(s.ID, id)}, shards})
		}
		slices.SortFunc(own, bySharing)
		all = append(all, own[:min(n, len(own))]...)
	}
	slices.SortFunc(all, bySharing)
	out := make([][2]base.StoreID, len(all))
	for i, p := range all {
		out[i] = p.stores
	}
	return out
}

// Weight returns the share of replicas that the store should hold, as of the last round.
func (s *Store) Weight() copyset.Weight { return s.weight }

// noteCapacity follows the reported capacity of a store, but ignores changes of less than a fifth. Some file systems report
// a capacity that changes all the time.
func (s *Store) noteCapacity(reported uint64) {
	if reported > 0 && (reported > s.capacity+s.capacity/5 || reported < s.capacity-s.capacity/5) {
		s.capacity = reported
	}
}

// weighStores computes the weights of all stores from their capacities.
func (v *ClusterView) weighStores() {
	onHost := make(map[string][]*Store)
	for _, s := range v.order {
		if host := s.Labels["host"]; host != "" && s.keepsReplicas() {
			onHost[host] = append(onHost[host], s)
		}
	}
	capacities := make([]uint64, len(v.order))
	for i, s := range v.order {
		// Stores on one host that report the same capacity may share a disk. How much of it each one has is then unknown.
		shares := slices.ContainsFunc(onHost[s.Labels["host"]], func(o *Store) bool {
			return o != s && max(o.capacity, s.capacity)-min(o.capacity, s.capacity) <= s.capacity/50
		})
		if s.keepsReplicas() && !shares {
			capacities[i] = s.capacity
		}
	}
	for i, w := range copyset.Weigh(capacities) {
		if s := v.order[i]; s.weight != w {
			s.weight = w
			v.revision++
		}
	}
}
