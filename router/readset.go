package router

import (
	"bytes"
	"context"
	"iter"
	"math"
	"slices"

	"github.com/shardd/shardd/internal/wire"
)

// Read is what a transaction has seen of one key, or of a range within one shard.
type Read struct {
	Key, End []byte // no End: the key alone
	Rows     uint32 // of a range
	Version  uint64 // of the key, 0 if it is absent; of a range the highest of its rows
	Stamps   wire.Stamps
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
// but the condition on a key fails as soon as its row is due. A stamp that no real read has marks it, also within a read token.
func expiryGuard(row *wire.Row) Read {
	return Read{Key: bytes.Clone(row.Key), Version: row.Version, Stamps: wire.Stamps{Before: math.MaxUint64}}
}

// WithoutGuards returns the reads without the expiry guards of scans, which only a commit needs.
func (rs ReadSet) WithoutGuards() ReadSet {
	return slices.DeleteFunc(slices.Clone(rs), func(rd Read) bool { return rd.End == nil && rd.Stamps.Before == math.MaxUint64 })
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
// that of the first key that could not be read.
func (r *Router) GetTracked(ctx context.Context, keys [][]byte, rs *ReadSet) ([]wire.Answer, error) {
	ops := make([]wire.Op, len(keys))
	for i, k := range keys {
		ops[i] = wire.Op{Code: wire.OpGet, Flags: wire.FlagStamps, Key: k}
	}
	answers, errs := r.DoMany(ctx, ops)
	for i := range answers {
		if errs[i] != nil {
			return nil, errs[i]
		}
		*rs = append(*rs, Read{Key: keys[i], Version: answers[i].Arg, Stamps: answers[i].CutStamps()})
	}
	return answers, nil
}

// ScanTracked is a Scan at the leaders that adds to rs what its caller has seen: one read for each page, as far as the
// caller has come, and an expiry guard if rows of the page expire. Of the options it heeds Reverse, KeysOnly, Limit and Cutoff.
func (r *Router) ScanTracked(ctx context.Context, lo, hi []byte, o ScanOptions, rs *ReadSet) iter.Seq2[wire.Row, error] {
	return r.scanTracked(ctx, lo, hi, o, rs, true, nil)
}

// scanTracked is ScanTracked. If whole is false, the range is one page of a wider scan, so it does not name a keyspace. t may be
// nil. Otherwise it gets each page before the caller does, and may end the scan or have it fetch rows again.
func (r *Router) scanTracked(ctx context.Context, lo, hi []byte, o ScanOptions, rs *ReadSet, whole bool, t *Tracker) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		span, ok := wire.Span{Start: lo, End: hi}.Shortened()
		if !ok {
			return
		}
		c := newCursor(r, span.Start, span.End, ScanOptions{
			Reverse: o.Reverse, KeysOnly: o.KeysOnly, Limit: o.Limit, ReadMode: ReadMode{Expiry: true}, Cutoff: o.Cutoff,
		})
		c.stamps, c.named = true, c.named && whole
		open := &openPage{}
		if t != nil {
			t.open = append(t.open, open)
			defer func() { t.open = slices.DeleteFunc(t.open, func(other *openPage) bool { return other == open }) }()
		}
		for pages, last := 1, false; !last; pages++ {
			from, to := c.lo, c.hi
			p, err := c.fetch(ctx)
			if err != nil {
				yield(wire.Row{}, err)
				return
			}
			last = p.last
			if p.n == 0 && bytes.Equal(from, c.lo) && bytes.Equal(to, c.hi) {
				continue
			}
			asked := wire.Span{Start: from, End: to}
			rd, guard := p.read(asked, p.n, o.Reverse)
			switch {
			case c.left <= 0:
			case o.Reverse:
				rd.Key = bytes.Clone(c.hi)
			case bytes.Compare(c.lo, to) <= 0:
				rd.End = bytes.Clone(c.lo)
			}
			if t != nil {
				err = t.admitPage(ctx, c, &p, rd, pages)
			}
			*open = openPage{rs: rs, reverse: o.Reverse, page: p, asked: asked, at: len(*rs), guarded: guard.Key != nil}
			*rs = append(*rs, rd)
			if err != nil {
				yield(wire.Row{}, err)
				return
			}
			if open.guarded {
				*rs = append(*rs, guard)
			}
			if !open.deliver(yield) {
				return
			}
			if open.shortened {
				last = !open.rewind(c)
			}
		}
	}
}

// openPage is the page of a tracked scan whose rows the caller is taking. The caller may read more while it has a row. Until the page is
// shortened, it depends on all of it.
type openPage struct {
	page
	asked   wire.Span
	reverse bool

	rs      *ReadSet
	at      int  // of its read in rs
	guarded bool // an expiry guard follows that

	taken     int
	row       wire.Row // the last of these; it has no key unless the caller is looking at it
	shortened bool
}

// deliver yields rows until the page is used up or shortened, and reports whether the caller wants more.
func (p *openPage) deliver(yield func(wire.Row, error) bool) bool {
	defer func() { p.row = wire.Row{} }()
	for p.row = range p.all {
		p.taken++
		if !yield(p.row, nil) {
			p.shorten()
			return false
		}
		if p.shortened {
			break
		}
	}
	return true
}

// shorten makes the caller depend only on the rows that it has taken, and reports whether that is a change.
func (p *openPage) shorten() bool {
	if p.shortened || p.row.Key == nil {
		return false
	}
	p.shortened = true
	rd, guard := p.read(p.asked, p.taken, p.reverse)
	(*p.rs)[p.at] = rd
	if guard.Key == nil {
		guard = expiryGuard(&p.row) // other scans may know the places behind it, so the guard is not removed
	}
	if p.guarded {
		(*p.rs)[p.at+1] = guard
	}
	return true
}

// rewind moves a cursor back to the end of a shortened page, and reports whether anything is left to scan.
func (p *openPage) rewind(c *cursor) bool {
	c.left += p.n - p.taken
	if rd := &(*p.rs)[p.at]; p.reverse {
		c.hi = rd.Key
	} else {
		c.lo = rd.End
	}
	return c.left > 0 && bytes.Compare(c.lo, c.hi) < 0
}

// read returns what a caller has seen who has taken n rows of a page, and their expiry guard, which has no key if none of them expires.
// The bounds are copies, since a key would keep its page in memory.
func (p *page) read(span wire.Span, n int, reverse bool) (rd, guard Read) {
	var last, firstDue wire.Row
	for row := range p.all {
		if int(rd.Rows) == n {
			break
		}
		last = row
		rd.Rows++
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
	rd.Key, rd.End, rd.Stamps = bytes.Clone(span.Start), bytes.Clone(span.End), p.stamps
	return rd, expiryGuard(&firstDue)
}

// Unchanged reads everything in rs a second time, and reports whether nothing has changed in between. All first reads then
// were true at one moment: when the last of them had ended. It takes no locks.
//
// A key that was absent twice may have come and gone. So absent keys and ranges count as changed if their shard may have
// removed one of their keys since (T9).
func (r *Router) Unchanged(ctx context.Context, rs ReadSet) (bool, error) {
	if rs = rs.WithoutGuards(); len(rs) <= 1 {
		return true, nil
	}
	return r.readAgain(ctx, rs)
}

// readAgain reports whether each of some reads, which are no guards, has been true from its own time until this call.
func (r *Router) readAgain(ctx context.Context, rs ReadSet) (bool, error) {
	var points, again ReadSet
	var keys [][]byte
	for _, rd := range rs {
		if rd.End == nil {
			points, keys = append(points, rd), append(keys, rd.Key)
		}
	}
	for at := 0; at < len(keys); at += inFlight { // the values are not kept
		if _, err := r.GetTracked(ctx, keys[at:min(at+inFlight, len(keys))], &again); err != nil {
			return false, err
		}
	}
	for i, rd := range points {
		if again[i].Version != rd.Version || rd.Version == 0 && again[i].Stamps.Removed > rd.Stamps.Before {
			return false, nil
		}
	}
	for i := range rs {
		if rs[i].End == nil {
			continue
		}
		if same, err := r.rangeUnchanged(ctx, &rs[i]); !same {
			return false, err
		}
	}
	return true, nil
}

func (r *Router) rangeUnchanged(ctx context.Context, rd *Read) (bool, error) {
	var pages ReadSet
	for _, err := range r.scanTracked(ctx, rd.Key, rd.End, ScanOptions{KeysOnly: true, Limit: int(rd.Rows) + 1}, &pages, false, nil) {
		if err != nil {
			return false, err
		}
	}
	rows := uint32(0)
	for _, p := range pages {
		if rows += p.Rows; p.Version > rd.Version || p.Stamps.Removed > rd.Stamps.Before {
			return false, nil
		}
	}
	return rows == rd.Rows, nil
}
