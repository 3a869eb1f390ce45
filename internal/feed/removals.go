package feed

import (
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// Removals has, for every routing key, a stamp above which its row was not removed. A removed row leaves no trace in the store, so
// this is what proves that a range has lost no row since a version. The stamps may be too high, but never too low.
type Removals struct {
	maxPieces, maxKey int
	stamps            Map[uint64]
}

// NewRemovals returns a record without removals. It tells at most maxPieces spans apart, whose bounds have at most maxKey bytes.
// maxPieces must be at least 8.
func NewRemovals(maxPieces, maxKey int) Removals {
	return Removals{maxPieces, maxKey, Map[uint64]{{End: "\xff"}}} // above all routing keys
}

// Len returns the number of spans that the record tells apart.
func (r *Removals) Len() int { return len(r.stamps) }

// Highest returns a stamp above which no row of [start, end) was removed.
func (r *Removals) Highest(start, end []byte) (stamp uint64) {
	from, to := r.stamps.bounds(string(start), string(end))
	for _, p := range r.stamps[from:to] {
		stamp = max(stamp, p.Value)
	}
	return stamp
}

// Add records that the rows of [start, end) were removed at a stamp.
func (r *Removals) Add(start, end []byte, stamp uint64) {
	if len(end) > r.maxKey {
		end = base.PrefixEnd(end[:r.maxKey]) // not nil: no routing key begins with 0xff
	}
	r.stamps.Update(string(start[:min(len(start), r.maxKey)]), string(end), func(old uint64) uint64 { return max(old, stamp) })
	if len(r.stamps) <= r.maxPieces {
		return
	}
	// Up to an eighth of the spans, the latest ones, stay exact, because readers mostly ask about a recent version.
	stamps := make([]uint64, len(r.stamps))
	for i, p := range r.stamps {
		stamps[i] = p.Value
	}
	slices.Sort(stamps)
	for prefix := r.maxKey; len(r.stamps) > r.maxPieces*3/4; prefix-- {
		r.join(prefix, stamps[len(stamps)-r.maxPieces/8])
	}
}

// join joins neighbouring spans that lie under one key prefix of a given length, unless their stamps are above upTo. So deletes
// under one prefix do not affect the readers of another.
func (r *Removals) join(prefix int, upTo uint64) {
	out := r.stamps[:1]
	for _, p := range r.stamps[1:] {
		last := &out[len(out)-1]
		if max(last.Value, p.Value) <= upTo && min(len(last.Start), len(p.End)) >= prefix && last.Start[:prefix] == p.End[:prefix] {
			last.End, last.Value = p.End, max(last.Value, p.Value)
		} else {
			out = append(out, p)
		}
	}
	clear(r.stamps[len(out):])
	r.stamps = out
}
