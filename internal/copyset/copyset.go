// Package copyset divides the stores of a cluster into copysets, and weighs stores by the size of their disks. The planner,
// the jobs and init share it, so that they all prefer the same stores. It does no I/O and knows nothing about placement rules.
//
// A copyset is a set of stores that together hold all replicas of some shards (Cidon et al., "Copysets: Reducing the Frequency
// of Data Loss in Cloud Storage", USENIX ATC 2013). The copysets of this package are disjoint. A store therefore has few peers,
// and few combinations of failed stores take a shard with them.
package copyset

import (
	"cmp"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/base"
)

// Set is one copyset. It is immutable.
type Set struct {
	// Stores are in ascending order.
	Stores []base.StoreID
	// Complete means that the set has a store for each replica of a shard. The shards of an incomplete set have their other
	// replicas on stores of other sets.
	Complete bool
}

// String returns the stores as text: n1 n2 n3.
func (s *Set) String() string {
	names := make([]string, len(s.Stores))
	for i, id := range s.Stores {
		names[i] = id.String()
	}
	return strings.Join(names, " ")
}

// Layout assigns stores to copysets. It is immutable. A nil Layout has no copysets, and prefers no store to another.
type Layout struct {
	sets []*Set
	of   map[base.StoreID]*Set
}

// Sets returns all copysets, ordered by their lowest store.
func (l *Layout) Sets() []*Set {
	if l == nil {
		return nil
	}
	return l.sets
}

// Of returns the copyset of a store, or nil if the store has none.
func (l *Layout) Of(id base.StoreID) *Set {
	if l == nil {
		return nil
	}
	return l.of[id]
}

// Affinity says how strongly a store belongs with the stores of a shard's other replicas. It is 0 if none of them is in the
// store's copyset. A store of an incomplete set counts more, so that the stores of such a set share their shards. A store
// that joins later then completes the set by taking over the remaining replicas, and no other replica has to move.
func (l *Layout) Affinity(id base.StoreID, others []base.StoreID) int {
	set := l.Of(id)
	if set == nil {
		return 0
	}
	n := 0
	for _, o := range others {
		if o != id && slices.Contains(set.Stores, o) {
			n++
		}
	}
	if set.Complete {
		return 2 * n
	}
	return 3 * n
}

// Gain returns by how much the move of one replica raises the affinity of a shard that is on the given stores. It is
// negative if the move takes the shard apart. The gains of a series of moves that ends where it began add up to 0.
func (l *Layout) Gain(on []base.StoreID, from, to base.StoreID) int {
	return l.Affinity(to, on) - l.Affinity(to, []base.StoreID{from}) - l.Affinity(from, on)
}

// Together reports whether all the stores are in the same copyset. It is true for a nil Layout.
func (l *Layout) Together(on []base.StoreID) bool {
	if l == nil || len(on) == 0 {
		return true
	}
	set := l.Of(on[0])
	return set != nil && !slices.ContainsFunc(on[1:], func(id base.StoreID) bool { return !slices.Contains(set.Stores, id) })
}

// Partners appends to buf the stores that share a copyset with one of a shard's stores, but have no replica of the shard.
func (l *Layout) Partners(on, buf []base.StoreID) []base.StoreID {
	for _, id := range on {
		if set := l.Of(id); set != nil {
			for _, o := range set.Stores {
				if !slices.Contains(on, o) && !slices.Contains(buf, o) {
					buf = append(buf, o)
				}
			}
		}
	}
	return buf
}

// Store is a store that Form assigns to a copyset.
type Store struct {
	ID     base.StoreID
	Weight Weight
}

// Form divides stores, which are in ascending order, into copysets of the given size. It returns nil if there are too few
// stores for two complete sets.
//
// pairs lists stores that already share shards, the pair with most shards first. Form keeps them together where it can, so
// that few replicas have to move. fits reports whether stores are as good a place for replicas of one shard as any equally
// many stores, for example because they are in different zones. It must not keep its argument.
//
// The stores of a copyset hold the same shards, so Form first combines stores of equal weight.
func Form(stores []Store, size int, pairs [][2]base.StoreID, fits func([]base.StoreID) bool) *Layout {
	if size < 2 || len(stores) < 2*size {
		return nil
	}
	f := former{size: size, fits: fits, of: make(map[base.StoreID]*draft, len(stores))}
	for _, s := range stores {
		d := &draft{stores: []Store{s}}
		f.drafts, f.of[s.ID] = append(f.drafts, d), d
	}
	for _, mixed := range []bool{false, true} {
		f.mixedWeights = mixed
		f.joinPairs(pairs)
		f.fillUp()
	}
	return f.layout()
}

// former is the state of Form.
type former struct {
	size         int
	fits         func([]base.StoreID) bool
	mixedWeights bool // stores of different weights may be combined
	drafts       []*draft
	of           map[base.StoreID]*draft
	ids          []base.StoreID // the argument of fits
}

// draft is a copyset that is being formed. It is empty once its stores have gone to other drafts.
type draft struct{ stores []Store }

// accepts reports whether more stores may join a draft.
func (f *former) accepts(d *draft, more ...Store) bool {
	if len(d.stores)+len(more) > f.size || !f.mixedWeights && d.stores[0].Weight != more[0].Weight {
		return false
	}
	f.ids = f.ids[:0]
	for _, list := range [2][]Store{d.stores, more} {
		for _, s := range list {
			f.ids = append(f.ids, s.ID)
		}
	}
	return f.fits(f.ids)
}

// joinPairs merges the drafts of each pair, if the result is a valid copyset.
func (f *former) joinPairs(pairs [][2]base.StoreID) {
	for _, p := range pairs {
		a, b := f.of[p[0]], f.of[p[1]]
		if a == nil || b == nil || a == b || !f.accepts(a, b.stores...) {
			continue
		}
		for _, s := range b.stores {
			f.of[s.ID] = a
		}
		a.stores, b.stores = append(a.stores, b.stores...), nil
	}
}

// fillUp distributes the stores of small drafts over the other incomplete drafts, the smallest first.
func (f *former) fillUp() {
	for n := 1; n < f.size; n++ {
		f.drafts = slices.DeleteFunc(f.drafts, func(d *draft) bool { return len(d.stores) == 0 })
		for _, d := range f.drafts {
			if len(d.stores) == n {
				f.dissolve(d)
			}
		}
	}
}

// dissolve gives each store of a draft to the largest other draft that accepts it. It changes nothing unless all the stores
// find a place, because separating stores that share shards costs moves.
func (f *former) dissolve(d *draft) {
	var grown []*draft
	for _, s := range d.stores {
		var best *draft
		for _, o := range f.drafts {
			if o != d && len(o.stores) >= len(d.stores) && (best == nil || len(o.stores) > len(best.stores)) && f.accepts(o, s) {
				best = o
			}
		}
		if best == nil {
			for _, o := range grown {
				o.stores = o.stores[:len(o.stores)-1]
			}
			return
		}
		best.stores, grown = append(best.stores, s), append(grown, best)
	}
	for i, s := range d.stores {
		f.of[s.ID] = grown[i]
	}
	d.stores = nil
}

func (f *former) layout() *Layout {
	l := &Layout{of: make(map[base.StoreID]*Set, len(f.of))}
	for _, d := range f.drafts {
		if len(d.stores) == 0 {
			continue
		}
		set := &Set{Complete: len(d.stores) == f.size}
		for _, s := range d.stores {
			set.Stores, l.of[s.ID] = append(set.Stores, s.ID), set
		}
		slices.Sort(set.Stores)
		l.sets = append(l.sets, set)
	}
	slices.SortFunc(l.sets, func(a, b *Set) int { return cmp.Compare(a.Stores[0], b.Stores[0]) })
	return l
}
