package counts

import (
	"slices"
	"sort"
)

// span is the keys from one up to, but not including, another.
type span struct{ from, to string }

func (s span) covers(inner span) bool { return s.from <= inner.from && inner.to <= s.to }

// segment is a span and the number of its keys.
type segment struct {
	span
	keys int64
}

// segments is a sorted list of segments that do not overlap.
type segments struct {
	list  []segment
	grain int64 // the keys that a segment should have
	keys  int64 // of all segments
	bytes int
}

// overlapping returns the part of the list that overlaps a span.
func (s *segments) overlapping(with span) (i, j int) {
	i = sort.Search(len(s.list), func(i int) bool { return s.list[i].to > with.from })
	return i, i + sort.Search(len(s.list)-i, func(n int) bool { return s.list[i+n].from >= with.to })
}

// find returns the segment of a key, or nil.
func (s *segments) find(key string) *segment {
	i, _ := s.overlapping(span{from: key})
	if i == len(s.list) || s.list[i].from > key {
		return nil
	}
	return &s.list[i]
}

// insert adds one or more adjacent segments, unless they overlap the list.
func (s *segments) insert(adjacent ...segment) {
	if i, j := s.overlapping(span{adjacent[0].from, adjacent[len(adjacent)-1].to}); i == j {
		s.list = slices.Insert(s.list, i, adjacent...)
		s.account(adjacent)
	}
}

func (s *segments) account(added []segment) {
	for _, seg := range added {
		s.keys += seg.keys
		s.bytes += len(seg.from) + len(seg.to) + itemBytes
	}
}

func (s *segments) replace(list []segment) {
	*s = segments{list: list, grain: s.grain}
	s.account(list)
}

// apply changes the counts, and reports whether a segment is overgrown now.
func (s *segments) apply(deltas []delta) (grown bool) {
	for _, d := range deltas {
		if seg := s.find(d.key); seg != nil {
			seg.keys += d.by
			s.keys += d.by
			grown = grown || seg.keys > overgrown*s.grain
		}
	}
	return grown
}

// dropOvergrown leaves holes, which the next requests fill with smaller segments.
func (s *segments) dropOvergrown() {
	s.replace(slices.DeleteFunc(s.list, func(seg segment) bool { return seg.keys > overgrown*s.grain }))
}

// shrinkTo keeps the list within so many bytes, by joining neighbours. It empties a list that has too few neighbours for that.
func (s *segments) shrinkTo(bytes int) {
	if s.bytes <= bytes {
		return
	}
	s.join()
	for s.bytes > bytes*3/4 {
		if s.grain > s.keys {
			*s = segments{grain: finestGrain}
			return
		}
		s.grain *= 2
		s.join()
	}
}

// join joins the neighbours that together have no more than a grain.
func (s *segments) join() {
	var joined []segment
	for _, seg := range s.list {
		if n := len(joined) - 1; n >= 0 && joined[n].to == seg.from && joined[n].keys+seg.keys <= s.grain {
			joined[n].to, joined[n].keys = seg.to, joined[n].keys+seg.keys
		} else {
			joined = append(joined, seg)
		}
	}
	s.replace(joined)
}
