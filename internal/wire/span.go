package wire

import (
	"bytes"
	"slices"
	"sort"

	"github.com/cespare/xxhash/v2"

	"github.com/shardd/shardd/internal/base"
)

// Span is the routing keys of [Start, End).
type Span struct{ Start, End []byte }

// SpanOf returns the span of one key.
func SpanOf(key []byte) Span { return Span{key, append(key[:len(key):len(key)], 0)} }

// UserSpan returns the routing keys of a range of user keys. An empty end is the end of all user keys.
func UserSpan(start, end []byte) Span {
	if len(end) == 0 {
		return Span{base.UserKey(start), base.UserEnd()}
	}
	return Span{base.UserKey(start), base.UserKey(end)}
}

// ShortBound returns a bound that divides the keys as b does, and that an operation may carry. The bound right behind a key of
// the maximum length is a byte too long. No key begins with such a key, so the end of its prefix does the same. Any other bound
// is returned as it is.
func ShortBound(b []byte) []byte {
	if last := base.MaxKeySize + 1; len(b) == last+1 && b[last] == 0 {
		return base.PrefixEnd(b[:last])
	}
	return b
}

// Shortened returns the span with short bounds; see ShortBound. ok is false if that shows that it has no keys.
func (s Span) Shortened() (_ Span, ok bool) {
	short := Span{ShortBound(s.Start), ShortBound(s.End)}
	return short, string(s.Start) >= string(s.End) || string(short.Start) < string(short.End)
}

// Contains reports whether key lies in the span.
func (s Span) Contains(key []byte) bool {
	return string(key) >= string(s.Start) && string(key) < string(s.End)
}

// Within returns what lies in [lo, hi) of the span; ok is false if nothing does.
func (s Span) Within(lo, hi []byte) (_ Span, ok bool) {
	if string(s.Start) < string(lo) {
		s.Start = lo
	}
	if string(s.End) > string(hi) {
		s.End = hi
	}
	return s, string(s.Start) < string(s.End)
}

// Spans is a set of keys: spans in ascending order that do not touch.
type Spans []Span

// Union returns the set of the keys of any spans, in their memory.
func Union(spans []Span) Spans {
	slices.SortFunc(spans, func(a, b Span) int { return bytes.Compare(a.Start, b.Start) })
	out := spans[:0]
	for _, s := range spans {
		if n := len(out) - 1; n < 0 || string(out[n].End) < string(s.Start) {
			out = append(out, s)
		} else if string(out[n].End) < string(s.End) {
			out[n].End = s.End
		}
	}
	return out
}

// from returns the spans that end above key.
func (ss Spans) from(key []byte) Spans {
	return ss[sort.Search(len(ss), func(i int) bool { return string(ss[i].End) > string(key) }):]
}

// Contains reports whether a key is in the set.
func (ss Spans) Contains(key []byte) bool {
	rest := ss.from(key)
	return len(rest) > 0 && string(rest[0].Start) <= string(key)
}

// Covers reports whether all keys of s are in the set.
func (ss Spans) Covers(s Span) bool {
	rest := ss.from(s.Start)
	return len(rest) > 0 && string(rest[0].Start) <= string(s.Start) && string(rest[0].End) >= string(s.End)
}

// Meets reports whether two sets share a key.
func (ss Spans) Meets(other Spans) bool {
	if len(ss) < len(other) {
		ss, other = other, ss
	}
	for _, s := range other {
		if ss = ss.from(s.Start); len(ss) > 0 && string(ss[0].Start) < string(s.End) {
			return true
		}
	}
	return false
}

// Within returns the keys of the set that lie in [lo, hi).
func (ss Spans) Within(lo, hi []byte) (out Spans) {
	for _, s := range ss.from(lo) {
		if string(s.Start) >= string(hi) {
			break
		}
		if part, ok := s.Within(lo, hi); ok {
			out = append(out, part)
		}
	}
	return out
}

// Checksum identifies the set. The checksums of sets that share no key add up to that of their union.
func (ss Spans) Checksum() (sum uint64) {
	for _, s := range ss {
		sum += xxhash.Sum64(s.End) - xxhash.Sum64(s.Start)
	}
	return sum
}

// Without returns the keys of the set that are not in other.
func (ss Spans) Without(other Spans) (rest Spans) {
	for _, s := range ss {
		for _, gap := range other.Within(s.Start, s.End) {
			if string(s.Start) < string(gap.Start) {
				rest = append(rest, Span{s.Start, gap.Start})
			}
			s.Start = gap.End
		}
		if string(s.Start) < string(s.End) {
			rest = append(rest, s)
		}
	}
	return rest
}

// Footprint is the keys that an operation needs: Reads shared, Writes for itself alone. The Writes of a stamped put are all keys that it
// may get, and it shares them with other stamped puts.
type Footprint struct {
	Reads, Writes Spans
	Stamps        Spans // the Writes of the stamped puts

	unstamped Spans // if there are Stamps: the Writes of the other steps
}

// FootprintOf returns the footprint of valid steps. It points into them.
func FootprintOf(steps []byte) Footprint { return FootprintFrom(steps, 0) }

// FootprintFrom is FootprintOf for steps that will get at least a given version. Their stamped puts then leave the older rows free.
func FootprintFrom(steps []byte, version uint64) (f Footprint) {
	for _, s := range Steps(steps) {
		switch {
		case s.IsCheck():
			f.Reads = append(f.Reads, s.Span())
		case s.IsStamped():
			f.Stamps = append(f.Stamps, StampsFrom(s.Key, version))
		default:
			f.Writes = append(f.Writes, s.Span())
		}
	}
	f.Reads, f.Writes = Union(f.Reads), Union(f.Writes)
	if f.Stamps != nil {
		f.Stamps, f.unstamped = Union(f.Stamps), f.Writes
		f.Writes = Union(slices.Concat(f.Stamps, f.unstamped))
	}
	return f
}

// KeysOf returns the keys by which valid steps are routed. Unlike a Footprint, it has the placeholders of stamped puts.
func KeysOf(steps []byte) Spans {
	var spans []Span
	for _, s := range Steps(steps) {
		spans = append(spans, s.Span())
	}
	return Union(spans)
}

// Span returns the keys of a valid Get or Scan.
func (o *Op) Span() Span {
	if o.Code == OpScan {
		return Span{o.Key, o.Value}
	}
	return SpanOf(o.Key)
}

// Footprint returns the footprint of a valid operation. It points into the operation.
func (o *Op) Footprint() Footprint { return o.FootprintFrom(0) }

// FootprintFrom is Footprint for an operation that will get at least a given version.
func (o *Op) FootprintFrom(version uint64) Footprint {
	switch o.Code {
	case OpGet, OpScan:
		return Footprint{Reads: Spans{o.Span()}}
	case OpPut, OpDelete:
		return Footprint{Writes: Spans{SpanOf(o.Key)}}
	case OpDeleteRange:
		return Footprint{Writes: Spans{{o.Key, o.Value}}}
	case OpExpire:
		return FootprintOf(o.Value)
	}
	return FootprintFrom(o.Steps(), version)
}

// Conflicts reports whether one of the two writes a key that the other needs.
func (f *Footprint) Conflicts(o *Footprint) bool {
	writeSameKey := f.Writes.Meets(o.Writes)
	if writeSameKey && f.Stamps != nil && o.Stamps != nil {
		writeSameKey = f.unstamped.Meets(o.Writes) || f.Writes.Meets(o.unstamped)
	}
	return writeSameKey || f.Writes.Meets(o.Reads) || f.Reads.Meets(o.Writes)
}

// Hull returns the span from the start of the first to the end of the last, which is zero if there are none.
func (s Spans) Hull() Span {
	if len(s) == 0 {
		return Span{}
	}
	return Span{Start: s[0].Start, End: s[len(s)-1].End}
}
