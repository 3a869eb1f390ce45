package raftlog

import (
	"math/bits"
	"slices"
)

// mostSpans bounds the memory of a log's sizes, however many entries it has.
const mostSpans = 256

// sizes says how many bytes the entries of a log have, oldest first. A short log has one span for each entry. In a long log,
// neighbours share a span, and count as equally large. Only a cut inside such a span is inexact, by at most 4/mostSpans of the log.
// The entries from before a restart are one span.
type sizes []span

type span struct{ entries, bytes uint64 }

// take removes up to n entries from the span, and returns what it has removed.
func (s *span) take(n uint64) span {
	n = min(n, s.entries)
	hi, lo := bits.Mul64(s.bytes, n)
	bytes, _ := bits.Div64(hi, lo, s.entries)
	s.entries, s.bytes = s.entries-n, s.bytes-bytes
	return span{n, bytes}
}

// add appends one entry.
func (s *sizes) add(bytes uint64) {
	if len(*s) == mostSpans {
		s.merge()
	}
	*s = append(*s, span{1, bytes})
}

// merge joins small neighbours. Afterwards, any two neighbours together exceed the limit, so about half of the spans are left at most.
func (s *sizes) merge() {
	var total uint64
	for _, one := range *s {
		total += one.bytes
	}
	limit, merged := total/(mostSpans/4), (*s)[:1]
	for _, next := range (*s)[1:] {
		if last := &merged[len(merged)-1]; last.bytes+next.bytes <= limit {
			last.entries, last.bytes = last.entries+next.entries, last.bytes+next.bytes
		} else {
			merged = append(merged, next)
		}
	}
	*s = merged
}

// dropOldest removes n entries, and returns their size.
func (s *sizes) dropOldest(n uint64) (bytes uint64) {
	empty := 0
	for n > 0 {
		taken := (*s)[empty].take(n)
		n, bytes = n-taken.entries, bytes+taken.bytes
		if (*s)[empty].entries == 0 {
			empty++
		}
	}
	*s = slices.Delete(*s, 0, empty)
	return bytes
}

// dropNewest removes n entries, and returns their size.
func (s *sizes) dropNewest(n uint64) (bytes uint64) {
	for n > 0 {
		last := len(*s) - 1
		taken := (*s)[last].take(n)
		n, bytes = n-taken.entries, bytes+taken.bytes
		if (*s)[last].entries == 0 {
			*s = (*s)[:last]
		}
	}
	return bytes
}
