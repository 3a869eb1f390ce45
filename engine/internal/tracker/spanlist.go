package tracker

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/wire"
)

// spanList is a list of spans without pointers, so that the garbage collector need not scan it. Each span is encoded as:
//
//	u16 length of the start | u16 length of the end, or 0 for a single key | the start | the end, or a zero byte
type spanList []byte

const spanHeaderLen = 4

func allData() wire.Span {
	return wire.Span{Start: []byte{layout.DataStart}, End: []byte{layout.DataEnd}}
}

func (l spanList) addKey(key []byte) spanList {
	if len(key) > math.MaxUint16 {
		return l.add(allData())
	}
	return append(append(append(l, byte(len(key)), byte(len(key)>>8), 0, 0), key...), 0)
}

func (l spanList) add(s wire.Span) spanList {
	switch n := len(s.Start); {
	case len(s.End) == n+1 && s.End[n] == 0 && bytes.Equal(s.End[:n], s.Start):
		return l.addKey(s.Start)
	case max(n, len(s.End)) > math.MaxUint16:
		s = allData()
	}
	l = binary.LittleEndian.AppendUint16(binary.LittleEndian.AppendUint16(l, uint16(len(s.Start))), uint16(len(s.End)))
	return append(append(l, s.Start...), s.End...)
}

func (l spanList) start() []byte { return l[spanHeaderLen:][:binary.LittleEndian.Uint16(l)] }

// next returns the first span and the rest of the list.
func (l spanList) next() (wire.Span, spanList) {
	n, m, b := int(binary.LittleEndian.Uint16(l)), int(binary.LittleEndian.Uint16(l[2:])), l[spanHeaderLen:]
	if m == 0 {
		return wire.Span{Start: b[:n:n], End: b[: n+1 : n+1]}, b[n+1:]
	}
	return wire.Span{Start: b[:n:n], End: b[n : n+m : n+m]}, b[n+m:]
}

// sorted returns the offsets of the spans, in the order of their starts.
func (l spanList) sorted() (offsets []int) {
	for rest := l; len(rest) > 0; _, rest = rest.next() {
		offsets = append(offsets, len(l)-len(rest))
	}
	slices.SortFunc(offsets, func(a, b int) int { return bytes.Compare(l[a:].start(), l[b:].start()) })
	return offsets
}

// union merges the sorted list l with the parts of other that lie in the span within. order is the result of other.sorted.
func (l spanList) union(other spanList, order []int, within wire.Span) spanList {
	out := make(spanList, 0, len(l)+len(other))
	var last wire.Span // not in out yet
	take := func(s wire.Span) {
		switch {
		case last.End == nil:
			last = s
		case bytes.Compare(last.End, s.Start) < 0:
			out, last = out.add(last), s
		case bytes.Compare(last.End, s.End) < 0:
			last.End = s.End
		}
	}
	for len(l) > 0 || len(order) > 0 {
		var s wire.Span
		if len(order) == 0 || len(l) > 0 && bytes.Compare(l.start(), other[order[0]:].start()) <= 0 {
			s, l = l.next()
			take(s)
			continue
		}
		s, _ = other[order[0]:].next()
		if s, ok := s.Within(within.Start, within.End); ok {
			take(s)
		}
		order = order[1:]
	}
	if last.End != nil {
		out = out.add(last)
	}
	return out
}
