package client

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Count is the exact size of a range.
type Count struct {
	Rows  int64
	Bytes int64 // of their keys and values
}

func countOf(t wire.Tally) Count { return Count{Rows: int64(t.Rows), Bytes: int64(t.Bytes)} }

// Count returns the number and size of the rows that Scan would return with the same options. The nodes read all these rows, but send
// only sums. If ctx has no deadline, WithTimeout applies to each page. Errors are the same as for Scan.
func (r *Range) Count(ctx context.Context, opts ...ReadOption) (_ Count, err error) {
	const op = "count"
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	mode, err := readMode(opts)
	if err := cmp.Or(err, r.db.checkOpen()); err != nil {
		return Count{}, opError(op, r.lo, err)
	}
	sum, err := router.Sum(r.db.router.ScanOneState(ctx, r.from, r.to, router.ScanOptions{Count: true, ReadMode: mode}))
	if err != nil {
		return Count{}, opError(op, r.lo, r.explainDenial(ctx, err))
	}
	return countOf(sum), nil
}

func (db *DB) checkOpen() error {
	if db.closed.Load() {
		return ErrClosed
	}
	return nil
}

// Count returns the number and size of the rows that Scan would return for r, including the transaction's own writes. The transaction
// depends on all of r, and these rows count against its limit of scanned rows. The nodes send only the rows that it has written.
func (tx *Txn) Count(r *Range) (Count, error) {
	const op = "count"
	tx.beginRead()
	if err := tx.fail(nil); err != nil {
		return Count{}, err
	}
	if err := cmp.Or(r.db.checkOpen(), tx.scope.covers(r)); err != nil {
		return Count{}, tx.fail(opError(op, r.lo, err))
	}
	count, err := tx.count(r.span())
	if err != nil {
		return Count{}, tx.fail(tx.readError(op, r.lo, r.explainDenial(tx.ctx, err)))
	}
	if err := tx.checkSize(op, r.lo); err != nil {
		return Count{}, err
	}
	return count, nil
}

// count counts the stored rows that the transaction has not cleared, and then corrects that for each key that it has written.
func (tx *Txn) count(span wire.Span) (Count, error) {
	var sum wire.Tally
	for _, part := range tx.writes.kept(span) {
		stored, err := router.Sum(tx.scanStored(part, router.ScanOptions{Count: true}))
		if err != nil {
			return Count{}, err
		}
		sum.Add(stored)
	}
	count := countOf(sum)
	add := func(rows int64, key []byte, v Value) {
		if v.Exists() {
			count.Rows += rows
			count.Bytes += rows * int64(len(key)-1+len(v.Bytes))
		}
	}
	for writes := range slices.Chunk(tx.writes.within(span), keysPerCall) {
		var keys [][]byte
		for _, w := range writes {
			if !tx.writes.cleared.Contains(w.Key) {
				keys = append(keys, w.Key)
			}
		}
		stored, err := tx.getCounted(keys)
		if err != nil {
			return Count{}, err
		}
		for _, w := range writes {
			var old Value
			if !tx.writes.cleared.Contains(w.Key) {
				old, stored = stored[0], stored[1:]
			}
			own, err := w.value(old)
			if err != nil {
				return Count{}, opError("count", w.Key[1:], err)
			}
			add(-1, w.Key, old)
			add(1, w.Key, own)
		}
	}
	return count, nil
}

// getCounted is getStored for keys in a range that the transaction has counted. The commit checks them with that range.
func (tx *Txn) getCounted(keys [][]byte) ([]Value, error) {
	if tx.tracker == nil {
		return tx.state.get(tx.ctx, keys)
	}
	return valuesOf(tx.tracker.GetCovered(tx.ctx, keys))
}

// Count returns the number and size of the snapshot's rows in r. It fails like Scan.
func (s *Snapshot) Count(ctx context.Context, r *Range) (_ Count, err error) {
	const op = "snapshot-count"
	ctx, ob := s.db.observer.start(ctx, op)
	defer ob.end(&err)
	sum, err := s.count(ctx, r.span())
	if err != nil {
		return Count{}, opError(op, r.lo, err)
	}
	return countOf(sum), nil
}

func (s *Snapshot) count(ctx context.Context, span wire.Span) (sum wire.Tally, _ error) {
	req := &sharddv1.ScanViewRequest{ViewId: s.id, Start: span.Start[1:], End: span.End[1:], Count: true}
	for more := true; more; {
		if err := s.check(span); err != nil {
			return sum, err
		}
		resp, err := callViews(ctx, s.db, viewClient.ScanView, req)
		if err != nil {
			return sum, err
		}
		for _, c := range resp.Counts {
			sum.Add(wire.Tally{Rows: c.Rows, Bytes: c.Bytes})
		}
		for _, row := range resp.Rows { // during an upgrade
			sum.Add(wire.Tally{Rows: 1, Bytes: uint64(len(row.Key) + len(row.Value))})
		}
		req.Start, more = resp.Next, len(resp.Next) > 0
	}
	return sum, nil
}

// Estimate returns the approximate size of the keys and values in the Range, in bytes. It needs the right to read all of the Range.
//
// The nodes take the size from the indexes of their files, and correct it for compression and deleted rows with a few samples of keys.
// So the cost follows the number of shards, and not that of rows. Only the keys below _etcd/ are counted in full. The result is of no
// single state. It can be far off if a few rows hold most of the bytes, or until many small deletions of ranges have been compacted.
func (r *Range) Estimate(ctx context.Context) (int64, error) {
	size, _, err := r.estimate(ctx, "estimate", 1)
	return int64(size), err
}

// Divide returns n consecutive Ranges that cover r, and have about the same Estimate. n must be 1 to 256. It returns fewer if r has
// too few rows, but at least one. To read the parts in one state, use BeginAt.
func (r *Range) Divide(ctx context.Context, n int) ([]*Range, error) {
	_, keys, err := r.estimate(ctx, "divide", n)
	if err != nil {
		return nil, err
	}
	parts, rest := make([]*Range, 0, len(keys)+1), *r
	for _, key := range keys {
		part := rest
		part.hi, part.to = key[1:], key
		rest.lo, rest.from = key[1:], key
		parts = append(parts, &part)
	}
	return append(parts, &rest), nil
}

func (r *Range) estimate(ctx context.Context, op string, parts int) (size uint64, keys [][]byte, err error) {
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	if parts < 1 || parts > router.MaxParts {
		return 0, nil, opError(op, r.lo, fmt.Errorf("the number of parts is %d, but must be 1 to %d: %w", parts, router.MaxParts, ErrInvalid))
	}
	if err := r.db.checkOpen(); err != nil {
		return 0, nil, opError(op, r.lo, err)
	}
	if size, keys, err = r.db.router.Estimate(ctx, r.span(), parts); err != nil {
		return 0, nil, opError(op, r.lo, r.explainDenial(ctx, err))
	}
	return size, keys, nil
}
