package shard

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/google/btree"

	"github.com/shardd/shardd/internal/base"
)

// replicaTable finds the replicas of a store by shard and by key. A split or merge publishes all of its replicas under one
// hold of the lock, so readers never see a gap or an overlap.
type replicaTable struct {
	sync.RWMutex
	byShard map[base.ShardID]*replica
	count   atomic.Int64 // of byShard; it can be read without the lock
	ranges  ranges       // the initialised replicas, by key range
	stopped bool
}

func (t *replicaTable) lookup(id base.ShardID) *replica {
	t.RLock()
	defer t.RUnlock()
	return t.byShard[id]
}

// serving returns the replica of a shard, or nil if there is none or it is uninitialised: clients do not see those.
func (t *replicaTable) serving(id base.ShardID) *replica {
	if r := t.lookup(id); r != nil && !r.uninitialised() {
		return r
	}
	return nil
}

// unordered returns the replicas in any order. Sorting them costs more than most walks do.
func (t *replicaTable) unordered() []*replica {
	t.RLock()
	defer t.RUnlock()
	return slices.AppendSeq(make([]*replica, 0, len(t.byShard)), maps.Values(t.byShard))
}

// all returns the replicas, by shard.
func (t *replicaTable) all() []*replica {
	out := t.unordered()
	slices.SortFunc(out, func(a, b *replica) int { return cmp.Compare(a.shard, b.shard) })
	return out
}

// find returns a shard's replica, or the error that says why no request can be served.
func (t *replicaTable) find(id base.ShardID) (*replica, error) {
	r := t.serving(id)
	if r == nil {
		return nil, &NotFoundError{Shard: id}
	}
	if why, bad := r.faultReason(); bad {
		return nil, &FaultedError{Shard: id, Replica: r.id, Reason: why}
	}
	return r, nil
}

// DescriptorsFrom returns up to limit descriptors of local replicas that follow each other without a gap. The first one holds key.
// In reverse, the first one holds the largest key below key, and the others lie below it.
func (s *Store) DescriptorsFrom(key []byte, limit int, reverse bool) (out []*base.Descriptor) {
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	for len(out) < limit {
		var d *base.Descriptor
		s.replicas.ranges.tree.DescendLessOrEqual(rangeItem{start: key}, func(i rangeItem) bool {
			if reverse && bytes.Equal(i.start, key) {
				return true
			}
			d = i.r.desc.Load()
			return false
		})
		switch {
		case d != nil && !reverse && d.Contains(key):
			key = d.End
		case d != nil && reverse && bytes.Compare(key, d.End) <= 0:
			key = d.Start
		default:
			return out
		}
		out = append(out, d)
	}
	return out
}

// ranges finds replicas by the keys that they own. The lock of replicaTable guards it. A shard's start key never changes, so an
// entry stays valid while its replica is published. The end of the range is in the replica's descriptor.
type ranges struct {
	tree *btree.BTreeG[rangeItem]
}

type rangeItem struct {
	start []byte
	r     *replica
}

func newRanges() ranges {
	return ranges{btree.NewG(32, func(a, b rangeItem) bool { return bytes.Compare(a.start, b.start) < 0 })}
}

// add enters an initialised replica. It takes the place of an older object of the same replica.
func (x *ranges) add(r *replica) {
	if d := r.desc.Load(); d != nil {
		x.tree.ReplaceOrInsert(rangeItem{d.Start, r})
	}
}

// remove takes a replica out, unless another object has taken its place.
func (x *ranges) remove(r *replica) {
	d := r.desc.Load()
	if d == nil {
		return
	}
	if i, ok := x.tree.Get(rangeItem{start: d.Start}); ok && i.r == r {
		x.tree.Delete(i)
	}
}

// overlapping calls f for the descriptors that share a key with [lo, hi), ascending, until f returns false. If hi is
// empty, the range is the key lo alone.
func (x *ranges) overlapping(lo, hi []byte, f func(*base.Descriptor) bool) {
	first := rangeItem{start: lo}
	x.tree.DescendLessOrEqual(first, func(i rangeItem) bool {
		if i.r.desc.Load().Contains(lo) {
			first = i
		}
		return false
	})
	x.tree.AscendGreaterOrEqual(first, func(i rangeItem) bool {
		d := i.r.desc.Load()
		if bytes.Compare(d.Start, lo) > 0 && bytes.Compare(d.Start, hi) >= 0 {
			return false
		}
		return f(d)
	})
}
