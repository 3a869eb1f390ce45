package changelog

import (
	"bytes"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// maxRemovalPieces bounds the spans that removals tells apart, and maxRemovalKey the bytes of their bounds.
	maxRemovalPieces = 2048
	maxRemovalKey    = 64
	// exactRemovals is how many removals of one segment are noted one by one. The others take one span for each shard.
	exactRemovals = 256
)

// removals has, for every user key, a stamp above which its row was not removed. A removed row leaves no trace in the store, so
// this is what proves that a range has lost no row since a version (N3). The stamps may be too high, but never too low.
type removals struct{ stamps feed.Map[uint64] }

func newRemovals() removals {
	return removals{feed.Map[uint64]{{End: string(base.UserEnd())}}}
}

func (r *removals) highest(span wire.Span) (stamp uint64) {
	for _, p := range r.stamps.Within(string(span.Start), string(span.End)) {
		stamp = max(stamp, p.Value)
	}
	return stamp
}

func (r *removals) add(start, end []byte, stamp uint64) {
	if len(end) > maxRemovalKey {
		end = base.PrefixEnd(end[:maxRemovalKey]) // not nil: no routing key begins with 0xff
	}
	r.stamps.Update(string(start[:min(len(start), maxRemovalKey)]), string(end), func(old uint64) uint64 { return max(old, stamp) })
	if len(r.stamps) <= maxRemovalPieces {
		return
	}
	for prefix := maxRemovalKey; len(r.stamps) > maxRemovalPieces/2; prefix-- {
		r.join(prefix)
	}
}

// join joins neighbouring spans that lie under one key prefix of a given length. So deletes under one prefix do not affect the
// readers of another.
func (r *removals) join(prefix int) {
	out := r.stamps[:1]
	for _, p := range r.stamps[1:] {
		if last := &out[len(out)-1]; min(len(last.Start), len(p.End)) >= prefix && last.Start[:prefix] == p.End[:prefix] {
			last.End, last.Value = p.End, max(last.Value, p.Value)
		} else {
			out = append(out, p)
		}
	}
	clear(r.stamps[len(out):])
	r.stamps = out
}

// addAll adds the removals in some records.
func (r *removals) addAll(records []record) {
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
				r.add(e.Key, e.Value, e.Stamp)
			default:
				r.add(e.Key, wire.SpanOf(e.Key).End, e.Stamp)
			}
		}
	}
	for _, h := range hulls {
		r.add(h.start, wire.SpanOf(h.last).End, h.stamp)
	}
}
