package router

import (
	"bytes"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/google/btree"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// entry is one cached descriptor with a leader hint. The descriptor never changes; the hint does, without a lock.
type entry struct {
	desc   *base.Descriptor
	leader atomic.Uint64 // base.StoreID, 0: unknown
	skew   atomic.Uint64 // the shard's timestamps less our clock, modulo 2^64, if it has refused a session for that

	writes, lowWrites window
}

func (e *entry) route() Route { return Route{Desc: e.desc, Leader: base.StoreID(e.leader.Load())} }

// forget drops the hint if it still is store.
func (e *entry) forget(store base.StoreID) { e.leader.CompareAndSwap(uint64(store), 0) }

// cache maps key ranges to descriptors.
//
// INVARIANT(overlap): no two entries overlap. Of two descriptors that do, the one with the newer epoch stays: it knows
// of a split or merge that the other does not. Gaps are normal; they are filled by the Directory.
// TestCacheKeepsTheNewestOfWhatOverlapsInAnyOrderOfArrival tests this.
type cache struct {
	mu struct {
		sync.RWMutex
		tree *btree.BTreeG[item]
	}
}

// item is an entry under its start key; a value, so that a look-up allocates nothing.
type item struct {
	start []byte
	e     *entry
}

func newCache() *cache {
	c := &cache{}
	c.mu.tree = btree.NewG(32, func(a, b item) bool { return bytes.Compare(a.start, b.start) < 0 })
	return c
}

// at returns the entry that holds key, or nil.
func (c *cache) at(key []byte) (found *entry) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	c.mu.tree.DescendLessOrEqual(item{start: key}, func(i item) bool {
		if i.e.desc.Contains(key) {
			found = i.e
		}
		return false
	})
	return found
}

// below returns the entry that holds the largest key below key, or nil.
func (c *cache) below(key []byte) (found *entry) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	c.mu.tree.DescendLessOrEqual(item{start: key}, func(i item) bool {
		if bytes.Equal(i.start, key) {
			return true // the range above
		}
		if bytes.Compare(key, i.e.desc.End) <= 0 {
			found = i.e
		}
		return false
	})
	return found
}

// insert adds what a node told. guess is a leader hint to use where nothing better is known. It reports whether the
// cache now holds news: a descriptor that is not older than what it replaces. An older one is dropped.
func (c *cache) insert(d *base.Descriptor, leader, guess base.StoreID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.overlapsLocked(d)
	for i := 0; i < len(old); i++ {
		o := old[i]
		same := o.desc.Shard == d.Shard && o.desc.Epoch == d.Epoch
		switch {
		case same && covers(o.desc, d):
			if leader != 0 {
				o.leader.Store(uint64(leader))
			}
			return false
		case same && !covers(d, o.desc):
			d = join(d, o.desc)
			old, i = c.overlapsLocked(d), -1 // it may reach others now
		case !same && !d.Epoch.Newer(o.desc.Epoch):
			return false
		}
	}
	for _, o := range old {
		c.mu.tree.Delete(item{start: o.desc.Start})
		if was := base.StoreID(o.leader.Load()); leader == 0 && o.desc.Shard == d.Shard && listed(d, was) {
			leader = was // a split, a merge or a conf change rarely moves the leader
		}
	}
	if leader == 0 && listed(d, guess) {
		leader = guess
	}
	e := &entry{desc: d}
	e.leader.Store(uint64(leader))
	c.mu.tree.ReplaceOrInsert(item{start: d.Start, e: e})
	return true
}

// forgetLeader drops all hints that name a store.
func (c *cache) forgetLeader(store base.StoreID) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	c.mu.tree.Ascend(func(i item) bool {
		i.e.forget(store)
		return true
	})
}

// dropConflicting removes the entries that would keep insert from taking d as it is. A cluster that was built again may have
// the same shard at the same epoch with other bounds or replicas.
func (c *cache) dropConflicting(d *base.Descriptor) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, o := range c.overlapsLocked(d) {
		same := o.desc.Shard == d.Shard && o.desc.Epoch == d.Epoch && covers(d, o.desc) && slices.Equal(o.desc.Replicas, d.Replicas)
		if !same && !d.Epoch.Newer(o.desc.Epoch) {
			c.mu.tree.Delete(item{start: o.desc.Start})
		}
	}
}

// covers reports whether the range of d lies in that of o.
func covers(o, d *base.Descriptor) bool {
	return bytes.Compare(o.Start, d.Start) <= 0 && bytes.Compare(d.End, o.End) <= 0
}

// join returns a descriptor for the ranges of both, which are parts of one shard at one epoch. A node tells a client only that
// part of a range of which the client may know, and another one when its rights have changed.
func join(a, b *base.Descriptor) *base.Descriptor {
	out := *a
	if bytes.Compare(b.Start, out.Start) < 0 {
		out.Start = b.Start
	}
	if bytes.Compare(b.End, out.End) > 0 {
		out.End = b.End
	}
	return &out
}

// overlapsLocked returns the entries that share a key with d.
func (c *cache) overlapsLocked(d *base.Descriptor) (out []*entry) {
	pivot := item{start: d.Start}
	c.mu.tree.DescendLessOrEqual(pivot, func(i item) bool {
		if bytes.Compare(i.start, d.Start) < 0 && i.e.desc.Overlaps(d) {
			out = append(out, i.e)
		}
		return bytes.Equal(i.start, d.Start) // one further down may reach into d
	})
	c.mu.tree.AscendGreaterOrEqual(pivot, func(i item) bool {
		if bytes.Compare(i.start, d.End) >= 0 {
			return false
		}
		out = append(out, i.e)
		return true
	})
	return out
}

func listed(d *base.Descriptor, s base.StoreID) bool {
	_, ok := d.ReplicaOn(s)
	return s != 0 && ok
}

// holds reports whether one cached shard has all of a span.
func (c *cache) holds(span wire.Span) bool {
	e := c.at(span.Start)
	return e != nil && bytes.Compare(span.End, e.desc.End) <= 0
}
