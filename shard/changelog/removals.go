package changelog

import (
	"bytes"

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
)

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
