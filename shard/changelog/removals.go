package changelog

import (
	"slices"
	"sort"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// maxRemovalPieces bounds the spans that the record of removals tells apart (N3), and maxRemovalKey the bytes of their bounds.
	maxRemovalPieces = 2048
	maxRemovalKey    = 64
	// removalBytes is about the most memory of a span in a map, where neighbours share a bound.
	removalBytes = 48 + maxRemovalKey
)

// removal says that rows of a span were removed at a timestamp.
type removal = feed.Piece[uint64]

// removals has, for every key, a timestamp above which its row was not removed. A removed row leaves no trace in the store, so this is
// what proves that a span has lost no row since a version. The timestamps may be too high, but never too low.
//
// The latest removals are exact, because readers mostly ask about a recent version. The older ones are in a map of bounded size.
// add never changes what a copy can see. So a copy is a snapshot, which costs nothing and needs no lock.
type removals struct {
	pieces int // the most that older may have
	older  feed.Map[uint64]
	latest []removal
	// rebuilt counts how often add has replaced both slices. Copies with the same count share their memory.
	rebuilt int
}

// newRemovals returns a record that takes a small part of the window, since each base may have its own copy.
func newRemovals(limit int64) removals {
	pieces := min(max(limit/(64*removalBytes), 16), maxRemovalPieces)
	return removals{pieces: int(pieces), older: feed.Map[uint64]{{End: "\xff"}}} // above all routing keys
}

func removalOf(start, end []byte, timestamp uint64) removal {
	if len(end) > maxRemovalKey {
		end = base.PrefixEnd(end[:maxRemovalKey]) // not nil: no routing key begins with 0xff
	}
	return removal{Start: string(start[:min(len(start), maxRemovalKey)]), End: string(end), Value: timestamp}
}

// removalsIn returns the removals among some changes of one shard. Very many become one span, because adding them holds a lock.
func removalsIn(events []feed.Event) (found []removal) {
	for i := range events {
		if e := &events[i]; e.IsRange() {
			found = append(found, removalOf(e.Key, e.Value, e.Timestamp))
		} else if e.Kind != feed.Put {
			found = append(found, removalOf(e.Key, wire.SpanOf(e.Key).End, e.Timestamp))
		}
	}
	if len(found) <= maxRemovalPieces/8 {
		return found
	}
	all := found[0]
	for _, p := range found {
		all = removal{Start: min(all.Start, p.Start), End: max(all.End, p.End), Value: max(all.Value, p.Value)}
	}
	return []removal{all}
}

func (r *removals) bytes() int64 { return int64(cap(r.older)+2*cap(r.latest)) * removalBytes }

// highest returns a timestamp above which no row of a span was removed.
func (r *removals) highest(span wire.Span) (timestamp uint64) {
	i := sort.Search(len(r.older), func(i int) bool { return r.older[i].End > string(span.Start) })
	for ; i < len(r.older) && r.older[i].Start < string(span.End); i++ {
		timestamp = max(timestamp, r.older[i].Value)
	}
	for _, p := range slices.Backward(r.latest) {
		if p.Value > timestamp && p.Start < string(span.End) && string(span.Start) < p.End {
			timestamp = p.Value
		}
	}
	return timestamp
}

func (r *removals) add(found ...removal) {
	r.latest = append(r.latest, found...)
	exact := r.pieces / 8
	if len(r.latest) < 2*exact {
		return
	}
	older, moved := slices.Clone(r.older), len(r.latest)-exact
	for _, p := range r.latest[:moved] {
		older.Update(p.Start, p.End, func(old uint64) uint64 { return max(old, p.Value) })
	}
	r.older, r.latest = slices.Clone(joined(older, r.pieces)), slices.Clone(r.latest[moved:])
	r.rebuilt++
}

// joined joins neighbouring spans in place until at most limit are left. It chooses those that lie under the longest key prefixes,
// so that removals under one prefix rarely affect the readers of another.
func joined(m feed.Map[uint64], limit int) feed.Map[uint64] {
	if len(m) <= limit {
		return m
	}
	prefixes := make([]int, len(m)-1) // the length of the prefix that a span shares with the next one
	for i := range prefixes {
		for a, b := m[i].Start, m[i+1].End; prefixes[i] < min(len(a), len(b)) && a[prefixes[i]] == b[prefixes[i]]; {
			prefixes[i]++
		}
	}
	shortest, out := slices.Sorted(slices.Values(prefixes))[limit-1], m[:1]
	for i, p := range m[1:] {
		if last := &out[len(out)-1]; prefixes[i] >= shortest {
			last.End, last.Value = p.End, max(last.Value, p.Value)
		} else {
			out = append(out, p)
		}
	}
	return out
}

// Removed returns a timestamp above which no row of a span was removed. The caller has opened its view of the engine before.
//
// It is exact for the latest removals of the store. It may be too high for older ones and for skips, and can then be the timestamp
// of another shard.
func (l *Log) Removed(span wire.Span) uint64 {
	l.mu.Lock()
	removed := l.mu.removed
	l.mu.Unlock()
	return removed.highest(span)
}
