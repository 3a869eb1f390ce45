package backup

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"sort"

	"github.com/cespare/xxhash/v2"
)

// A row of the sums has the key of a row of the data, and its hash in place of the version. Its value is two uvarints, the
// length of the row's value and its version, so that a file's totals are known without its rows. Sums that older releases have
// written have no values.

var (
	// errRewrite says that a diff is not worth it.
	errRewrite = errors.New("too much has changed")
	// errNoTotals says that a diff needs all rows of its file.
	errNoTotals = errors.New("the checksums have no totals")
)

// sumOf hashes a row but for its key. The version alone would not do: a restore brings in those of other clusters.
func sumOf(r Row) uint64 {
	var b [24]byte
	binary.BigEndian.PutUint64(b[:], xxhash.Sum64(r.Value))
	binary.BigEndian.PutUint64(b[8:], r.Version)
	binary.BigEndian.PutUint64(b[16:], r.Expiry)
	return xxhash.Sum64(b[:])
}

func (e *encoder) addSum(r Row) {
	var b [2 * binary.MaxVarintLen64]byte
	e.add(Row{Key: r.Key, Version: sumOf(r), Value: binary.AppendUvarint(binary.AppendUvarint(b[:0], uint64(len(r.Value))), r.Version)})
}

// totalsOfSum returns the totals of the row that a row of the sums stands for.
func totalsOfSum(sum Row) (_ Totals, ok bool) {
	size, n := binary.Uvarint(sum.Value)
	version, m := binary.Uvarint(sum.Value[max(n, 0):])
	return Totals{1, int64(len(sum.Key)) + int64(size), version}, n > 0 && m > 0
}

// clip returns what lies within a span of some ascending ones.
func clip(spans []Span, within Span) (out []Span) {
	for _, s := range spans[sort.Search(len(spans), func(i int) bool { return spans[i].endsAbove(within.Start) }):] {
		if !within.endsAbove(s.Start) {
			break
		}
		if bytes.Compare(s.Start, within.Start) < 0 {
			s.Start = within.Start
		}
		if len(within.End) > 0 && s.endsAbove(within.End) {
			s.End = within.End
		}
		out = append(out, s)
	}
	return out
}

// update returns an earlier file as it is now. Of the rows it reads those in the changed spans.
func (w *Writer) update(ctx context.Context, old File, rows Source, changed []Span) (File, error) {
	if changed = clip(changed, old.Span); len(changed) == 0 {
		return old, nil
	}
	if int64(len(changed)) <= old.Rows/2+1 { // more seeks would cost more than they spare
		if f, err := w.writeDiff(ctx, old, rows, changed); !errors.Is(err, errNoTotals) {
			return f, err
		}
	}
	return w.writeDiff(ctx, old, rows, []Span{old.Span})
}

// differ merges the sums of a file, its last diff and the present rows of some spans into the next diff.
type differ struct {
	file          File
	sums, last    *decoder
	out           *encoder
	limit         int // of out.size
	same, changed int // rows
}

// writeDiff writes how the rows of an earlier file's span differ from its Data. A diff takes the place of the one before, so
// a reader never merges more than two objects.
func (w *Writer) writeDiff(ctx context.Context, old File, rows Source, changed []Span) (File, error) {
	last := old.Diff
	if changed[0].Equal(old.Span) {
		last = Object{} // nothing of it is kept
	}
	d := &differ{
		file: File{Span: old.Span, Data: old.Data, Sums: old.Sums}, out: &w.rows, limit: cmp.Or(w.FileBytes, FileBytes) / 2,
		sums: openObject(ctx, w.Storage, old.Sums), last: openObject(ctx, w.Storage, last),
	}
	defer d.sums.close()
	defer d.last.close()
	w.rows.reset()
	for _, span := range changed {
		if err := d.keep(func(key []byte) bool { return bytes.Compare(key, span.Start) < 0 }); err != nil {
			return old, err
		}
		if err := d.compare(span, rows); err != nil {
			return old, err
		}
	}
	f := &d.file
	if err := d.keep(func([]byte) bool { return true }); err != nil || d.changed == 0 {
		return *f, err
	}
	if d.changed > d.same {
		return old, errRewrite
	}
	if f.Diff = w.rows.finish(w.newPath() + ".diff"); f.Diff.XXH64 == old.Diff.XXH64 {
		return old, nil
	}
	return *f, w.put(ctx, f.Diff, &w.rows)
}

func (d *differ) change(r Row) {
	d.out.add(r)
	d.changed++
}

func (d *differ) err() error {
	if d.out.size > d.limit {
		return errRewrite
	}
	return cmp.Or(d.sums.err, d.last.err)
}

// keep takes over the next keys as the last backup has them.
func (d *differ) keep(wanted func(key []byte) bool) error {
	for sums, last := d.sums, d.last; d.err() == nil; {
		switch inSums := sums.valid && wanted(sums.row.Key); {
		case last.valid && wanted(last.row.Key) && (!inSums || bytes.Compare(last.row.Key, sums.row.Key) <= 0):
			if d.change(last.row); last.row.Version != 0 {
				d.file.add(last.row.totals())
			}
			if inSums && bytes.Equal(last.row.Key, sums.row.Key) {
				sums.next()
			}
			last.next()
		case inSums:
			totals, ok := totalsOfSum(sums.row)
			if !ok {
				return errNoTotals
			}
			d.file.add(totals)
			d.same++
			sums.next()
		default:
			return nil
		}
	}
	return d.err()
}

// compare reads the rows of a span, and compares them with the sums.
func (d *differ) compare(span Span, rows Source) error {
	for d.last.valid && span.endsAbove(d.last.row.Key) {
		d.last.next()
	}
	sums := d.sums
	err := rows(span, func(r Row) error {
		d.file.add(r.totals())
		for ; sums.valid && bytes.Compare(sums.row.Key, r.Key) < 0; sums.next() {
			d.change(Row{Key: sums.row.Key})
		}
		known := sums.valid && bytes.Equal(sums.row.Key, r.Key)
		if known && sums.row.Version == sumOf(r) {
			d.same++
		} else {
			d.change(r)
		}
		if known {
			sums.next()
		}
		return d.err()
	})
	for ; err == nil && sums.valid && span.endsAbove(sums.row.Key); sums.next() {
		d.change(Row{Key: sums.row.Key})
	}
	return cmp.Or(err, d.err())
}
