package changelog

import (
	"bytes"
	"math/rand/v2"
	"sync"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// maxRemovalPieces bounds the spans that the record of removals tells apart (N3), and maxRemovalKey the bytes of their bounds.
	maxRemovalPieces = 2048
	maxRemovalKey    = 64
	// exactRemovals is how many removals of one segment are noted one by one. The others take one span for each shard.
	exactRemovals = 256
	// removalOverhead is the memory of a removal in a removalIndex.
	removalOverhead = 112
)

// Removed returns a stamp above which no row of a span was removed. The caller has opened its view of the engine before.
//
// It is exact for the kept segments and for announced changes. It may be too high for what was dropped, skipped or left out,
// and can then be the stamp of another shard. A nil Recent knows nothing, and returns the highest stamp.
func (r *Recent) Removed(span wire.Span) uint64 {
	if r == nil {
		return wire.NoChange
	}
	segments, records := make([]*segment, 0, 2*segmentsPerLimit), make([][]record, 0, 2*segmentsPerLimit)
	var announced [][]byte
	r.mu.Lock()
	stamp := r.mu.removed.Highest(span.Start, span.End)
	if r.mu.closed {
		stamp = wire.NoChange
	} else if overlap(span, keyspaceRows) {
		stamp = max(stamp, r.mu.leftOutRemoved)
	}
	for _, a := range r.mu.inFlight {
		if a.removals != nil && overlap(span, a.span) {
			announced = append(announced, a.removals)
		}
	}
	for _, s := range r.mu.segments {
		if s.removals {
			s.refs.Add(1)
			segments, records = append(segments, s), append(records, s.records)
		}
	}
	r.mu.Unlock()
	defer r.release(segments)

	for _, events := range announced {
		for _, e := range eventsFrom([]record{{events: events}}, 0, false) {
			if concerns(e, span) {
				stamp = max(stamp, e.Stamp)
			}
		}
	}
	for i, s := range segments {
		highest, added := s.removed.highest(records[i], span)
		r.countIndex(s, added)
		stamp = max(stamp, highest)
	}
	return stamp
}

// removalIndex finds the removals of a segment by key. It points into the blocks of the segment.
type removalIndex struct {
	sync.Mutex
	records int // how many are indexed
	root    *removal
}

// highest indexes the records that are new. It returns the highest stamp of a removal in a span, and the bytes that it has added.
func (x *removalIndex) highest(records []record, span wire.Span) (stamp uint64, added int) {
	x.Lock()
	defer x.Unlock()
	for _, e := range eventsFrom(records, x.records, true) {
		n := &removal{start: e.Key, stamp: e.Stamp, priority: rand.Uint64()}
		if e.IsRange() {
			n.end = e.Value
		}
		x.root = x.root.insert(n)
		added += removalOverhead
	}
	x.records = max(x.records, len(records))
	return x.root.highest(span, 0), added
}

// removal is a node of an interval tree, which is a treap ordered by start. A B-tree would have to visit each removal of a span,
// and the span of a queue has thousands. Here a node knows the highest stamp of its subtree, so a search leaves out most of them.
type removal struct {
	start, end      []byte // end is nil for a single key
	stamp, priority uint64
	children        [2]*removal

	// Of the subtree.
	reach []byte // the highest key or end
	top   uint64 // the highest stamp
}

// insert adds a node to a subtree, and returns the new root.
func (t *removal) insert(n *removal) *removal {
	if t == nil {
		return n.summarize()
	}
	side := 0
	if bytes.Compare(n.start, t.start) >= 0 {
		side = 1
	}
	child := t.children[side].insert(n)
	if child.priority <= t.priority {
		t.children[side] = child
		return t.summarize()
	}
	t.children[side] = child.children[1-side]
	child.children[1-side] = t.summarize()
	return child.summarize()
}

func (t *removal) summarize() *removal {
	t.reach, t.top = t.start, t.stamp
	if t.end != nil {
		t.reach = t.end
	}
	for _, c := range t.children {
		if c == nil {
			continue
		}
		if t.top = max(t.top, c.top); bytes.Compare(c.reach, t.reach) > 0 {
			t.reach = c.reach
		}
	}
	return t
}

// highest returns the highest stamp of a removal in a span, or best if that is higher.
func (t *removal) highest(span wire.Span, best uint64) uint64 {
	if t == nil || t.top <= best || bytes.Compare(t.reach, span.Start) < 0 {
		return best
	}
	first, second := t.children[0], t.children[1]
	if bytes.Compare(t.start, span.End) >= 0 {
		return first.highest(span, best)
	}
	if span.Contains(t.start) || bytes.Compare(t.end, span.Start) > 0 {
		best = max(best, t.stamp)
	}
	if first != nil && second != nil && second.top > first.top {
		first, second = second, first
	}
	return second.highest(span, first.highest(span, best))
}

// addRemovals adds the removals in some records.
func addRemovals(r *feed.Removals, records []record) {
	type hull struct {
		start, last []byte // last is the highest key, or the highest end of a range
		stamp       uint64
	}
	hulls, exact := make(map[base.ShardID]hull), 0
	var e feed.Event
	for _, rec := range records {
		for rest := rec.events; rec.removals && len(rest) > 0; {
			if rest, _ = e.Decode(rest); e.Kind == feed.Put { // encoded by this process
				continue
			}
			switch exact++; {
			case exact > exactRemovals:
				h, last := hulls[rec.shard.Shard], e.Key
				if e.IsRange() {
					last = e.Value
				}
				if h.start == nil || bytes.Compare(e.Key, h.start) < 0 {
					h.start = e.Key
				}
				if h.stamp = max(h.stamp, e.Stamp); bytes.Compare(last, h.last) > 0 {
					h.last = last
				}
				hulls[rec.shard.Shard] = h
			case e.IsRange():
				r.Add(e.Key, e.Value, e.Stamp)
			default:
				r.Add(e.Key, wire.SpanOf(e.Key).End, e.Stamp)
			}
		}
	}
	for _, h := range hulls {
		r.Add(h.start, wire.SpanOf(h.last).End, h.stamp)
	}
}
