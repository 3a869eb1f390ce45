package router

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"slices"
	"sync"

	"github.com/shardd/shardd/internal/wire"
)

// Read is what a transaction has seen of one key, or of a range within one shard.
type Read struct {
	Key, End   []byte // no End: the key alone
	Rows       uint32 // of a range
	Version    uint64 // of the key, 0 if it is absent; of a range the highest of its rows
	Timestamps wire.Timestamps

	lag     wire.Lag
	node    uint32
	flags   uint8
	counted bool // it is repeated as a count
}

// changed returns the lowest version at which the read is known to have its result.
func (rd *Read) changed() uint64 {
	if rd.End == nil && rd.Version != 0 {
		return rd.Version
	}
	return max(rd.Version, rd.Timestamps.Removed)
}

// Condition returns the step of a batch that holds if the read would have the same result.
func (rd *Read) Condition() wire.Sub {
	if rd.End == nil {
		return wire.Sub{Code: wire.OpCheckVersion, Key: rd.Key, Arg: rd.Version}
	}
	return wire.CheckRange(rd.Key, rd.End, rd.Rows, rd.Version)
}

// ReadSet is all that a transaction has read.
type ReadSet []Read

// expiryGuard returns a read of the row of a page that expires first. The condition on a page counts rows until they are removed,
// but the condition on a key fails as soon as its row is due. A timestamp that no real read has marks it, also within a read token.
func expiryGuard(row *wire.Row) Read {
	return Read{Key: bytes.Clone(row.Key), Version: row.Version, Timestamps: wire.Timestamps{Before: math.MaxUint64}}
}

// WithoutGuards returns the reads without the expiry guards of scans, which only a commit needs.
func (rs ReadSet) WithoutGuards() ReadSet {
	return slices.DeleteFunc(slices.Clone(rs), func(rd Read) bool { return rd.End == nil && rd.Timestamps.Before == math.MaxUint64 })
}

// Conditions appends the encoded conditions of all reads to buf.
func (rs ReadSet) Conditions(buf []byte) []byte {
	for i := range rs {
		s := rs[i].Condition()
		buf = s.Append(buf)
	}
	return buf
}

// GetTracked reads keys at their leaders, as DoMany does, and adds the reads to rs, which keeps the keys. The error is
// that of the first key that could not be read. The responses end with their expiries.
func (r *Router) GetTracked(ctx context.Context, keys [][]byte, rs *ReadSet) ([]wire.Response, error) {
	return r.getTracked(ctx, keys, when{}, rs)
}

func (r *Router) getTracked(ctx context.Context, keys [][]byte, w when, rs *ReadSet) ([]wire.Response, error) {
	g := r.getEach(ctx, keys, ReadMode{Expiry: true}, w)
	if err := cmp.Or(g.Errs...); err != nil {
		return nil, err
	}
	*rs = slices.Grow(*rs, len(keys))
	for i := range g.Responses {
		resp := &g.Responses[i]
		w.hideExpired(resp, true)
		*rs = append(*rs, Read{Key: keys[i], Version: resp.Arg, Timestamps: g.Timestamps[i], lag: resp.Lag, node: resp.Node, flags: resp.Flags})
	}
	return g.Responses, nil
}

// ScanTracked is a Scan at the leaders that adds to rs what its caller has seen: one read for each page, as far as the
// caller has come, and an expiry guard if rows of the page expire. Of the options it heeds Reverse, KeysOnly, Count, Limit,
// Cutoff and State, which it fills in on a standby.
func (r *Router) ScanTracked(ctx context.Context, lo, hi []byte, o ScanOptions, rs *ReadSet) iter.Seq2[wire.Row, error] {
	return r.scanTracked(wire.Span{Start: lo, End: hi}, o, rs, new(sync.Mutex), func(c *cursor, add func(page, Read)) error {
		if o.State != nil && o.State.Version == 0 {
			before := *c
			p, rd, err := c.fetchTracked(ctx)
			if err != nil || !isStandby(p.flags) {
				add(p, rd)
				return err
			}
			if *o.State, err = r.FindState(ctx, wire.Span{Start: lo, End: hi}, Need{}); err != nil {
				return err
			}
			*c = before
		}
		if o.State != nil {
			c.o.at, c.when = o.State, o.State.when()
		}
		p, rd, err := c.fetchTracked(ctx)
		add(p, rd)
		return err
	})
}

// scanTracked is ScanTracked with pages that come from fetch. mu guards rs, so fetch holds it while it adds its page.
func (r *Router) scanTracked(
	span wire.Span, o ScanOptions, rs *ReadSet, mu *sync.Mutex, fetch func(c *cursor, add func(page, Read)) error,
) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		span, ok := span.Shortened()
		if !ok {
			return
		}
		c := newCursor(r, span.Start, span.End, ScanOptions{
			Reverse: o.Reverse, KeysOnly: o.KeysOnly, Count: o.Count, Limit: o.Limit, ReadMode: ReadMode{Expiry: true}, Cutoff: o.Cutoff,
		})
		defer c.close()
		var p page
		var at int // of its read in rs
		add := func(next page, rd Read) {
			p, at = next, len(*rs)
			if bytes.Compare(rd.Key, rd.End) < 0 {
				*rs = append(*rs, rd)
			}
			if p.guard.Key != nil {
				*rs = append(*rs, p.guard)
			}
		}
		for !p.last {
			asked := wire.Span{Start: c.lo, End: c.hi}
			if err := fetch(c, add); err != nil {
				yield(wire.Row{}, err)
				return
			}
			taken := 0
			for row := range p.all {
				taken++
				if c.when.hides(row.Expiry) || yield(row, nil) {
					continue
				}
				// The caller depends only on the rows that it has taken. Other scans may know places in rs, so a guard stays.
				rd, guard := p.read(asked, taken, o.Reverse)
				mu.Lock()
				defer mu.Unlock()
				if len(*rs) == 0 { // a Tracker has forgotten its reads
					return
				}
				(*rs)[at] = rd
				if guard.Key != nil {
					(*rs)[at+1] = guard
				} else if p.guard.Key != nil {
					(*rs)[at+1] = expiryGuard(&row)
				}
				return
			}
		}
	}
}

// fetchTracked is fetch for a page with timestamps and an expiry guard. It also returns the read of the whole page.
func (c *cursor) fetchTracked(ctx context.Context) (p page, rd Read, err error) {
	asked := wire.Span{Start: c.lo, End: c.hi}
	c.timestamps, c.tracked = true, true
	if p, err = c.fetch(ctx); err != nil {
		return p, rd, err
	}
	rd, p.guard = p.read(asked, p.n, c.o.Reverse)
	switch {
	case c.left <= 0:
	case c.o.Reverse:
		rd.Key = bytes.Clone(c.hi)
	case bytes.Compare(c.lo, asked.End) <= 0:
		rd.End = bytes.Clone(c.lo)
	}
	return p, rd, nil
}

// read returns what a caller has seen who has taken n rows of a page, and their expiry guard, which has no key if none of them expires.
// The bounds are copies, since a key would keep its page in memory.
func (p *page) read(span wire.Span, n int, reverse bool) (rd, guard Read) {
	var last, firstDue wire.Row
	taken := 0
	for row := range p.all {
		if taken == n {
			break
		}
		last = row
		taken++
		if p.tallies {
			rd.Rows += uint32(wire.TallyOf(&row).Stored)
		} else {
			rd.Rows++
		}
		rd.Version = max(rd.Version, row.Version)
		if row.Expiry != 0 && (firstDue.Expiry == 0 || row.Expiry < firstDue.Expiry) {
			firstDue = row
		}
	}
	if n > 0 && reverse {
		span.Start = last.Key
	} else if n > 0 {
		span, _ = span.Within(span.Start, successor(last.Key))
	}
	rd.Key, rd.End, rd.Timestamps = bytes.Clone(span.Start), bytes.Clone(span.End), p.timestamps
	rd.lag, rd.node, rd.flags, rd.counted = p.lag, p.node, p.flags, p.tallies
	return rd, expiryGuard(&firstDue)
}

// Unchanged reads everything in rs a second time, and reports whether nothing has changed in between. All first reads then
// were true at one moment: when the last of them had ended. It takes no locks.
//
// A key that was absent twice may have come and gone. So absent keys and ranges count as changed if their shard may have
// removed one of their keys since (T9).
//
// The values come along, so it repeats n reads at a time. It calls afterPart after each part, and ends with its error.
func (r *Router) Unchanged(ctx context.Context, rs ReadSet, n int, afterPart func() error) (bool, error) {
	if rs = rs.WithoutGuards(); len(rs) <= 1 {
		return true, nil
	}
	repeat := func(w when) (bool, error) { return r.readAgainInParts(ctx, rs, w, 0, n, afterPart) }
	same, err := repeat(when{})
	if again, ok := errors.AsType[errStandby](err); ok { // that moment has to be a state of the source
		s, err := r.betweenSteps(ctx, append(ReadSet(again), rs...))
		if err != nil {
			return false, err
		}
		return repeat(s.when())
	}
	return same, err
}

// HoldIn reports whether everything in rs is the same in a later State, whatever has happened in between. The other arguments are as
// for Unchanged.
func (r *Router) HoldIn(ctx context.Context, s *State, rs ReadSet, n int, afterPart func() error) (bool, error) {
	return r.readAgainInParts(ctx, rs.WithoutGuards(), s.when(), math.MaxUint64, n, afterPart)
}

func (r *Router) readAgainInParts(ctx context.Context, rs ReadSet, w when, known uint64, n int, afterPart func() error) (bool, error) {
	for part := range slices.Chunk(rs, n) {
		if same, err := r.readAgain(ctx, part, w, known); !same {
			return false, err
		}
		if err := afterPart(); err != nil {
			return false, err
		}
	}
	return true, nil
}

// errStandby ends a repetition of reads in the present, which has met the keys of a standby. It has the reads that were repeated.
type errStandby ReadSet

func (errStandby) Error() string { return "the keys are those of a standby" }

// readAgain reports whether each of some reads, which are no guards, has been true from its own time until this call. They are known
// to hold up to the version known.
func (r *Router) readAgain(ctx context.Context, rs ReadSet, w when, known uint64) (bool, error) {
	var points, again ReadSet
	var keys [][]byte
	for _, rd := range rs {
		if rd.End == nil {
			points, keys = append(points, rd), append(keys, rd.Key)
		}
	}
	for part := range slices.Chunk(keys, inFlight) { // the values are not kept
		if _, err := r.getTracked(ctx, part, w, &again); err != nil {
			return false, err
		}
	}
	if w.mode == wire.Present && again.onStandby() {
		return false, errStandby(again)
	}
	for i, rd := range points {
		if again[i].Version != rd.Version || rd.Version == 0 && again[i].Timestamps.Removed > max(known, rd.Timestamps.Before) {
			return false, nil
		}
	}
	for _, rd := range rs {
		if rd.End == nil {
			continue
		}
		o := ScanOptions{KeysOnly: true, Limit: int(rd.Rows) + 1}
		if rd.counted {
			o = ScanOptions{Count: true}
		}
		c, rows := newCursor(r, rd.Key, rd.End, o), uint32(0)
		c.when, c.named = w, false // a page of a wider scan does not name a keyspace
		for last := false; !last; {
			p, part, err := c.fetchTracked(ctx)
			if w.mode == wire.Present && isStandby(part.flags) {
				return false, errStandby{part}
			}
			if err != nil || part.Version > rd.Version || part.Timestamps.Removed > max(known, rd.Timestamps.Before) {
				return false, err
			}
			rows, last = rows+part.Rows, p.last
		}
		if rows != rd.Rows {
			return false, nil
		}
	}
	return true, nil
}

// Spans returns the keys that were read.
func (rs ReadSet) Spans() wire.Spans {
	spans := make([]wire.Span, len(rs))
	for i, rd := range rs {
		spans[i] = (wire.Span{Start: rd.Key, End: rd.End})
		if rd.End == nil {
			spans[i] = wire.SpanOf(rd.Key)
		}
	}
	return wire.Union(spans)
}
