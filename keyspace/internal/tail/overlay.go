package tail

import (
	"bytes"
	"context"
	"iter"
	"slices"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// Over lays the tail over the source of some tables. That source must have all writes up to the tail's checkpoint.
func (t *Tail) Over(below rows.Tables) rows.Source {
	if t == nil || len(t.runs) == 0 {
		return below.Source
	}
	return &overlay{t, below}
}

type overlay struct {
	tail  *Tail
	below rows.Tables
}

// row returns the row that a put has written. Its value is a copy, because it would otherwise keep a whole record in memory.
func (w *write) row(key []byte) wire.Row {
	return wire.Row{Key: key, Value: bytes.Clone(w.value), Version: 1}
}

// Get implements rows.Source.
func (o *overlay) Get(ctx context.Context, mode router.ReadMode, keys [][]byte) ([]wire.Row, error) {
	found := make([]wire.Row, len(keys))
	places, others := make([]int, 0, len(keys)), make([][]byte, 0, len(keys))
	for i, key := range keys {
		switch w := o.tail.find(key[len(o.below.Prefix):]); {
		case w == nil:
			places = append(places, i)
			others = append(others, key)
		case w.value != nil:
			found[i] = w.row(key)
		}
	}
	if len(others) == 0 {
		return found, nil
	}
	stored, err := o.below.Source.Get(ctx, mode, others)
	for i, row := range stored {
		found[places[i]] = row
	}
	return found, err
}

// Scan implements rows.Source.
func (o *overlay) Scan(ctx context.Context, span wire.Span, opt router.ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		prefix := o.below.Prefix
		writes := o.tail.cursor(span.Start[len(prefix):], span.End[len(prefix):], opt.Reverse)
		left := opt.Limit
		emit := func(row wire.Row) (goOn bool) {
			left--
			return yield(row, nil) && left != 0
		}
		emitWrite := func(w *write) (goOn bool) { return w.value == nil || emit(w.row(slices.Concat(prefix, w.key))) }
		w := writes.next()
		for row, err := range o.scanBelow(ctx, span, opt) {
			if err != nil {
				yield(wire.Row{}, err)
				return
			}
			key, replaced := row.Key[len(prefix):], false
			for ; w != nil && writes.compare(w.key, key) <= 0; w = writes.next() {
				replaced = bytes.Equal(w.key, key)
				if !emitWrite(w) {
					return
				}
			}
			if !replaced && !emit(row) {
				return
			}
		}
		for w != nil && emitWrite(w) {
			w = writes.next()
		}
	}
}

// scanBelow reads beyond the limit if its caller goes on, because the tail may have deleted some of the rows.
func (o *overlay) scanBelow(ctx context.Context, span wire.Span, opt router.ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		for ; !isEmpty(span); opt.Limit *= 2 {
			var last []byte
			count := 0
			for row, err := range o.below.Source.Scan(ctx, span, opt) {
				if !yield(row, err) || err != nil {
					return
				}
				last = row.Key
				count++
			}
			if opt.Limit == 0 || count < opt.Limit {
				return
			}
			span = beyond(span, wire.SpanOf(last), opt.Reverse)
		}
	}
}

func isEmpty(s wire.Span) bool { return bytes.Compare(s.Start, s.End) >= 0 }

// beyond returns what a scan has left of a span after a part of it.
func beyond(s, done wire.Span, reverse bool) wire.Span {
	if reverse {
		return wire.Span{Start: s.Start, End: done.Start}
	}
	return wire.Span{Start: done.End, End: s.End}
}

// cursor walks over the last write of each key in a range.
type cursor struct {
	runs    []run // what is left of each, the oldest first
	reverse bool
}

func (t *Tail) cursor(start, end []byte, reverse bool) cursor {
	c := cursor{reverse: reverse}
	for _, r := range t.runs {
		if part := r.within(start, end); len(part) > 0 {
			c.runs = append(c.runs, part)
		}
	}
	return c
}

// compare compares two keys in the order of the cursor.
func (c *cursor) compare(a, b []byte) int {
	if c.reverse {
		return bytes.Compare(b, a)
	}
	return bytes.Compare(a, b)
}

// cut returns the next write of a run and the others. The write is nil if the run is empty.
func (c *cursor) cut(r run) (*write, run) {
	switch {
	case len(r) == 0:
		return nil, nil
	case c.reverse:
		return r[len(r)-1], r[:len(r)-1]
	}
	return r[0], r[1:]
}

// next returns the next write, or nil.
func (c *cursor) next() (first *write) {
	for _, r := range c.runs {
		if w, _ := c.cut(r); w != nil && (first == nil || c.compare(w.key, first.key) <= 0) {
			first = w
		}
	}
	for i, r := range c.runs {
		if w, rest := c.cut(r); w != nil && bytes.Equal(w.key, first.key) {
			c.runs[i] = rest
		}
	}
	return first
}
