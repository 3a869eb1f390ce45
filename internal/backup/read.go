package backup

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
)

// ReadFile passes the rows of a file to visit, in key order and all within its span. A row is valid during the call.
// It holds a block or two in memory. Only a nil result proves that these were the right rows, and all of them.
func ReadFile(ctx context.Context, s Storage, f File, visit func(Row) error) error {
	data, diff := openObject(ctx, s, f.Data), openObject(ctx, s, f.Diff)
	defer data.close()
	defer diff.close()
	var seen Totals
	var last []byte
	for (data.valid || diff.valid) && data.err == nil && diff.err == nil && ctx.Err() == nil {
		from := data
		if diff.valid && (!data.valid || bytes.Compare(diff.row.Key, data.row.Key) <= 0) {
			from = diff
			if data.valid && bytes.Equal(diff.row.Key, data.row.Key) {
				data.next()
			}
		}
		if r := from.row; r.Version != 0 {
			if bytes.Compare(r.Key, last) <= 0 || !f.Contains(r.Key) {
				return fmt.Errorf("%s is %w: the key %.64q is out of order or outside the range", from.object.Path, ErrDamaged, r.Key)
			}
			last = append(last[:0], r.Key...)
			seen.add(r.totals())
			if err := visit(r); err != nil {
				return err
			}
		}
		from.next()
	}
	if err := cmp.Or(ctx.Err(), data.err, diff.err); err != nil {
		return err
	}
	if seen != f.Totals {
		return fmt.Errorf("%s is %w: it has %+v, and the manifest says %+v", f.Data.Path, ErrDamaged, seen, f.Totals)
	}
	return nil
}

// VerifyFile reads and checks all objects of a file.
func VerifyFile(ctx context.Context, s Storage, f File) error {
	if err := ReadFile(ctx, s, f, func(Row) error { return nil }); err != nil {
		return err
	}
	sums := openObject(ctx, s, f.Sums)
	defer sums.close()
	for sums.valid {
		sums.next()
	}
	return sums.err
}
