package client

import (
	"bytes"
	"fmt"
	"iter"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// writeSet is the writes of a transaction: ranges that it clears, then the writes of each key, and then its stamped puts.
type writeSet struct {
	cleared wire.Spans
	points  *btree.BTreeG[keyWrite] // nil: none
	bytes   int                     // at least those of its steps

	stamped stampedPuts
	// ordered is the stamped puts, and the later range deletions that may remove them, in the order of the calls. Whether one does
	// depends on the version of the commit, so the shard has to decide that.
	ordered []wire.Sub
	early   int // so many of them come before the writes of single keys, which no deletion may follow
}

// keyWrite is what a transaction does to one key. A step that modifies a row is folded into the transaction's own put or deletion
// of that key. If there is none, the step is blind: the shard runs it on the stored row, which the transaction need not read.
type keyWrite struct {
	wire.Sub            // the last step
	earlier  []wire.Sub // the steps before it that still matter
}

// blind reports whether the resulting value depends on the stored row.
func (k *keyWrite) blind() bool { return k.Reveals() }

func (k *keyWrite) size() int {
	n := k.Size()
	for i := range k.earlier {
		n += k.earlier[i].Size()
	}
	return n
}

// keepsExpiry reports whether the write is a put that leaves the expiry of the stored row.
func (k *keyWrite) keepsExpiry() bool { return k.Code == wire.OpPutFor && k.Arg == 0 }

// result returns the row that the steps leave, given the stored row. It ignores the stored row unless the write is blind, or keeps
// the expiry.
func (k *keyWrite) result(stored Value) (Value, error) {
	row, err := k.value(stored)
	if row.Exists() {
		row.Expires = k.expires(stored)
	}
	return row, err
}

// expires returns the expiry that the steps would leave if they were committed now.
func (k *keyWrite) expires(stored Value) time.Time {
	expires, exists := stored.Expires, stored.Exists()
	for _, s := range append(slices.Clip(k.earlier), k.Sub) {
		switch {
		case !s.Modifies():
			expires = time.Time{}
		case s.Code == wire.OpPutUntil, s.Code == wire.OpIndexUntil:
			expires = expiresAt(s.Arg)
		case s.Arg != 0 && (!exists || s.Code == wire.OpPutFor || s.IsIndex() || s.Code == wire.OpTouch):
			expires = time.UnixMilli(time.Now().UnixMilli() + int64(s.Arg))
		}
		exists = true
	}
	return expires
}

// value is result without the expiry.
func (k *keyWrite) value(stored Value) (_ Value, err error) {
	if k.IsIndex() {
		return Value{}, wire.ErrIndexUnknown
	}
	if !k.blind() {
		if k.Code == wire.OpDelete {
			return Value{}, nil
		}
		return Value{Bytes: bytes.Clone(k.Value), Version: Uncommitted}, nil
	}
	for i := range k.earlier {
		if stored, err = modified(&k.earlier[i], stored); err != nil {
			return Value{}, err
		}
	}
	return modified(&k.Sub, stored)
}

// valueError says that a step cannot modify the value of its key. It matches ErrInvalid.
type valueError struct{ cause wire.Cause }

func (e valueError) Error() string { return fmt.Sprintf("%s: %s", e.cause, ErrInvalid) }
func (e valueError) Unwrap() error { return ErrInvalid }

// modified returns what a step makes of a row, as the shard computes it.
func modified(s *wire.Sub, row Value) (Value, error) {
	var value []byte
	why, ok := wire.CauseCondition, true
	switch {
	case s.OnNumber():
		n := wire.NumberOf(s.Value)
		if row.Exists() {
			n, why, ok = s.NewNumber(row.Bytes)
		}
		value = strconv.AppendInt(nil, n, 10)
	case row.Exists():
		value, why, ok = s.NewValue(row.Bytes)
	case s.Code == wire.OpTouch: // the row has gone since Touch looked at it, so the commit will conflict
		return Value{}, nil
	default:
		value = bytes.Clone(s.Value)
	}
	if !ok {
		return Value{}, valueError{why}
	}
	return Value{Bytes: value, Version: Uncommitted}, nil
}

// find returns what the transaction has done to a key; ok is false if it has done nothing.
func (w *writeSet) find(key []byte) (k keyWrite, ok bool) {
	if k, ok = w.point(key); !ok && len(w.cleared) > 0 && w.cleared.Covers(wire.SpanOf(key)) {
		return keyWrite{Sub: wire.Sub{Code: wire.OpDelete, Key: key}}, true
	}
	return k, ok
}

func (w *writeSet) point(key []byte) (k keyWrite, ok bool) {
	if w.points == nil {
		return k, false
	}
	return w.points.Get(keyWrite{Sub: wire.Sub{Key: key}})
}

// set adds a step on one key, and takes ownership of its memory. It fails with a valueError or wire.ErrIndexUnknown.
func (w *writeSet) set(s wire.Sub) error {
	next := keyWrite{Sub: s}
	if !next.keepsExpiry() && !next.blind() {
		w.replace(next)
		return nil
	}
	switch old, ok := w.find(s.Key); {
	case !ok:
	case old.IsIndex():
		return wire.ErrIndexUnknown
	case old.Code == wire.OpAppend && s.Code == wire.OpAppend: // or the shard would copy the value once for each
		if len(old.Value)+len(s.Value) > base.MaxValueSize {
			return valueError{wire.CauseValueSize}
		}
		next = old
		next.Value = append(old.Value, s.Value...)
	case old.blind():
		w.extend(old, s)
		return nil
	default:
		row, _ := old.value(Value{}) // only a blind write can fail
		row, err := modified(&s, row)
		if err != nil {
			return err
		}
		next = keyWrite{Sub: wire.Sub{Code: old.Code, Arg: old.Arg, Key: s.Key, Value: row.Bytes}, earlier: old.earlier}
		if setsTTL := s.Code == wire.OpTouch || old.Code == wire.OpDelete; setsTTL && s.Arg != 0 {
			next.Code, next.Arg = wire.OpPutFor, s.Arg
		} else if old.Code == wire.OpDelete {
			next.Code = wire.OpPut
		}
	}
	w.replace(next)
	return nil
}

// extend adds a step after those of a key.
func (w *writeSet) extend(k keyWrite, s wire.Sub) {
	w.points.ReplaceOrInsert(keyWrite{Sub: s, earlier: append(k.earlier, k.Sub)})
	w.bytes += s.Size()
}

func (w *writeSet) replace(k keyWrite) {
	if w.points == nil {
		w.points = btree.NewWithFreeListG(8, func(a, b keyWrite) bool { return bytes.Compare(a.Key, b.Key) < 0 },
			btree.NewFreeListG[keyWrite](0))
	}
	if old, ok := w.points.ReplaceOrInsert(k); ok {
		w.bytes -= old.size()
	}
	w.bytes += k.size()
}

// addOrdered adds a step to ordered, and takes ownership of its memory. A put must be the one that stamped has returned last.
func (w *writeSet) addOrdered(s wire.Sub) {
	w.ordered = append(w.ordered, s)
	w.bytes += s.Size()
}

func (w *writeSet) clear(span wire.Span) {
	for _, s := range w.within(span) {
		w.points.Delete(s)
		w.bytes -= s.size()
	}
	mayRemove := func(s wire.Sub) bool {
		return s.IsStamped() && (wire.Spans{span}).Meets(wire.Spans{wire.StampsFrom(s.Key, 0)})
	}
	if slices.ContainsFunc(w.ordered, mayRemove) {
		w.addOrdered(wire.Sub{Code: wire.OpDeleteRange, Key: span.Start, Value: span.End})
		w.early = len(w.ordered)
	}
	w.cleared = wire.Union(append(w.cleared, span))
	w.bytes += wire.SubHeaderSize + len(span.Start) + len(span.End)
}

// within returns the writes of single keys in a span, in key order.
func (w *writeSet) within(span wire.Span) (out []keyWrite) {
	if w.points != nil {
		w.points.AscendRange(keyWrite{Sub: wire.Sub{Key: span.Start}}, keyWrite{Sub: wire.Sub{Key: span.End}}, func(s keyWrite) bool {
			out = append(out, s)
			return true
		})
	}
	return out
}

// steps appends the encoded writes to buf.
func (w *writeSet) steps(buf []byte) []byte {
	for _, span := range w.cleared {
		buf = (&wire.Sub{Code: wire.OpDeleteRange, Key: span.Start, Value: span.End}).Append(buf)
	}
	for _, s := range w.ordered[:w.early] {
		buf = s.Append(buf)
	}
	for _, s := range w.within(wire.Span{Start: base.UserStart(), End: base.UserEnd()}) {
		for i := range s.earlier {
			buf = s.earlier[i].Append(buf)
		}
		buf = s.Append(buf)
	}
	for _, s := range w.ordered[w.early:] {
		buf = s.Append(buf)
	}
	return buf
}

// kept returns the parts of a span that the transaction has not cleared, in key order.
func (w *writeSet) kept(span wire.Span) (out []wire.Span) {
	from := span.Start
	for _, c := range w.cleared {
		if s, ok := span.Within(from, c.Start); ok {
			out = append(out, s)
		}
		from = c.End
	}
	if s, ok := span.Within(from, span.End); ok {
		out = append(out, s)
	}
	return out
}

// over iterates over the rows of a span as the writes leave them. It yields at least o.Limit rows, if there are so many.
func (w *writeSet) over(
	span wire.Span, o router.ScanOptions, stored func(wire.Span, router.ScanOptions) iter.Seq2[wire.Row, error],
) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		own, kept, direction := w.within(span), w.kept(span), 1
		if o.Reverse {
			slices.Reverse(own)
			slices.Reverse(kept)
			direction = -1
		}
		if o.Limit > 0 {
			o.Limit += min(len(own), math.MaxInt-o.Limit) // each may hide a stored row
		}
		// upTo yields the own rows up to and with a stored row, or all of them if that has no key. It reports whether one of the
		// writes was to the stored row.
		upTo := func(stored wire.Row) (hidden, more bool) {
			for ; len(own) > 0 && (stored.Key == nil || direction*bytes.Compare(own[0].Key, stored.Key) <= 0); own = own[1:] {
				var v Value
				if hidden = bytes.Equal(own[0].Key, stored.Key); hidden {
					v = Value{Bytes: stored.Value, Version: stored.Version, Expires: expiresAt(stored.Expiry)}
				}
				row, err := wire.Row{Key: bytes.Clone(own[0].Key), Version: Uncommitted, Expiry: expiryOf(own[0].expires(v))}, error(nil)
				if !o.KeysOnly {
					v, err = own[0].value(v)
					row.Value = v.Bytes
				}
				if own[0].Code != wire.OpDelete && !yield(row, err) || err != nil {
					return hidden, false
				}
			}
			return hidden, true
		}
		for _, s := range kept {
			for row, err := range stored(s, o) {
				if err != nil {
					yield(row, err)
					return
				}
				if hidden, more := upTo(row); !more || !hidden && !yield(row, nil) {
					return
				}
			}
		}
		upTo(wire.Row{})
	}
}
