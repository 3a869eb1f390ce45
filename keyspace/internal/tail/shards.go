package tail

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// shards is the rows.Source below a tail. It reads from a local replica if that has all writes that the tail lacks, and otherwise
// through the router.
type shards struct {
	*Config
	tail        *Tail
	headVersion uint64
	// serializable is the replica that has served the head of a serializable read, or nil. Such a read never uses the router.
	serializable *rows.Replica
	stalls       *Stalls // may be nil
}

// source returns the rows with the tail on top.
func (s *shards) source() rows.Source { return s.tail.Over(s.Rows.From(s)) }

// admit reports whether a local replica may serve a read, and prepares it for that.
func (s *shards) admit(r *rows.Replica, mode router.ReadMode) bool {
	if head := s.serializable; head != nil && head.Desc.Shard == r.Desc.Shard {
		return head.Desc.Epoch.Version == r.Desc.Epoch.Version
	}
	if s.serializable == nil && mode == rows.AnyAge {
		return true
	}
	if s.tail == nil { // only the replica of the head can tell that it has the rows of that head
		return s.serializable == nil && r.Timestamp >= s.headVersion && r.Desc.Contains(s.Rows.HeadKey())
	}
	least, most := uint64(math.MaxUint64), uint64(0)
	for _, p := range s.tail.checkpoint.Timestamps.Within(s.Rows.ShortSpan(wire.Span{Start: r.Desc.Start, End: r.Desc.End})) {
		least = min(least, p.Value)
		most = max(most, p.Value)
	}
	if s.serializable != nil { // the local head may not know of a later purge (K9)
		r.RemovedBy = least
	}
	return least != 0 && r.Timestamp >= most
}

// Get implements rows.Source.
func (s *shards) Get(ctx context.Context, mode router.ReadMode, keys [][]byte) ([]wire.Row, error) {
	found, wanted := make([]wire.Row, len(keys)), make([]*wire.Row, len(keys))
	for i, key := range keys {
		found[i].Key = key
		wanted[i] = &found[i]
	}
	slices.SortFunc(wanted, func(a, b *wire.Row) int { return bytes.Compare(a.Key, b.Key) })
	var routed []*wire.Row
	for len(wanted) > 0 {
		count, done := 1, 0
		if r := s.Replica(wanted[0].Key); r != nil {
			for count < len(wanted) && r.Desc.Contains(wanted[count].Key) {
				count++
			}
			if s.admit(r, mode) {
				done = s.getAt(r, wanted[:count])
			}
		}
		routed = append(routed, wanted[done:count]...)
		wanted = wanted[count:]
	}
	if len(routed) == 0 {
		return found, nil
	}
	if s.serializable != nil {
		return found, rows.ErrNotLocal
	}
	keys = make([][]byte, len(routed))
	for i, row := range routed {
		keys[i] = row.Key
	}
	responses, err := s.stalls.get(ctx, s.Rows, mode, keys)
	for i, row := range responses {
		*routed[i] = row
	}
	return found, err
}

// A replica reads rows one after the other. Once at least slowRows of them, and more than half, have each taken over slowRow, it is
// probably waiting for the disk. It then leaves the rest to the router, which reads them concurrently.
const slowRows, slowRow = 4, 200 * time.Microsecond

// getAt fills in the first of some rows in key order, and returns their number.
func (s *shards) getAt(r *rows.Replica, wanted []*wire.Row) (done int) {
	if len(wanted) == 1 || s.serializable != nil {
		for ; done < len(wanted); done++ {
			found, err := r.Get(wanted[done].Key)
			if err != nil {
				break
			}
			*wanted[done] = found[0]
		}
		return done
	}
	scan := wire.Op{
		Code: wire.OpScan, Shard: r.Desc.Shard, Version: r.Desc.Epoch.Version, Key: wanted[0].Key, Value: wire.SpanOf(wanted[len(wanted)-1].Key).End,
	}
	r.Seek(&scan, func(seek rows.SeekFunc) {
		began, last := time.Now(), time.Duration(0)
		for slow := 0; done < len(wanted) && (slow < slowRows || 2*slow <= done); done++ {
			row, ok := seek(wanted[done].Key)
			if !ok {
				return
			}
			row.Value = bytes.Clone(row.Value)
			*wanted[done] = row
			now := time.Since(began)
			if now-last > slowRow {
				slow++
			}
			last = now
		}
	})
	return done
}

// Scan implements rows.Source.
func (s *shards) Scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	if s.tail == nil && s.serializable == nil {
		return s.Rows.Router.Scan(ctx, span.Start, span.End, o)
	}
	return func(yield func(wire.Row, error) bool) {
		for rest, o, local := span, o, true; !isEmpty(rest); {
			done, found := s.scanFirst(ctx, rest, o, local)
			local = true
			var last []byte
			for row, err := range found {
				if err != nil && errors.Is(err, rows.ErrNotLocal) && s.serializable == nil {
					local = false
					break
				}
				if !yield(row, err) || err != nil || o.Limit == 1 {
					return
				}
				last = row.Key
				o.Limit = max(o.Limit-1, 0)
			}
			if local {
				rest = beyond(rest, done, o.Reverse)
			} else if last != nil {
				rest = beyond(rest, wire.SpanOf(last), o.Reverse)
			}
		}
	}
}

// scanFirst scans the part of a span that comes first in the order of a scan, and that one shard has.
func (s *shards) scanFirst(ctx context.Context, span wire.Span, o router.ScanOptions, mayBeLocal bool) (wire.Span, iter.Seq2[wire.Row, error]) {
	r := s.Replica(span.Start)
	for o.Reverse && r != nil && bytes.Compare(r.Desc.End, span.End) < 0 { // such scans are short
		span.Start = r.Desc.End
		r = s.Replica(span.Start)
	}
	if r != nil && mayBeLocal && s.admit(r, o.ReadMode) {
		span, _ = span.Within(r.Desc.Start, r.Desc.End)
		return span, r.Scan(ctx, span, o)
	}
	if s.serializable != nil {
		return span, failedScan(rows.ErrNotLocal)
	}
	if !o.Reverse {
		route, err := s.Rows.Router.Locate(ctx, span.Start)
		if err != nil {
			return span, failedScan(err)
		}
		span, _ = span.Within(route.Desc.Start, route.Desc.End)
	}
	return span, s.stalls.scan(ctx, s.Rows, span, o)
}

func failedScan(err error) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) { yield(wire.Row{}, err) }
}
