package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Row is one row of a Scan. Its Key and Value belong to the caller, who may change them.
type Row struct {
	Key     []byte
	Value   []byte // empty with KeysOnly
	Version uint64
	Expires time.Time // see Value
}

// ScanOption changes what a Scan returns, or how it reads. Every ReadOption is also a ScanOption.
type ScanOption interface{ scan(*router.ScanOptions) }

type scanOption func(*router.ScanOptions)

func (f scanOption) scan(o *router.ScanOptions) { f(o) }

// Limit ends the scan after n rows; 0 means no limit.
func Limit(n int) ScanOption { return scanOption(func(o *router.ScanOptions) { o.Limit = n }) }

// Reverse scans from the highest key down.
func Reverse() ScanOption { return scanOption(func(o *router.ScanOptions) { o.Reverse = true }) }

// After starts the scan at the first key above key or, with Reverse, below it. To fetch the next page, pass the last key of the previous
// one. An empty key has no effect, which suits the first page. Any other key must lie in the Range, and need not exist.
func After(key []byte) ScanOption {
	key = bytes.Clone(key)
	return scanOption(func(o *router.ScanOptions) { o.After = key })
}

// KeysOnly leaves the values out.
func KeysOnly() ScanOption { return scanOption(func(o *router.ScanOptions) { o.KeysOnly = true }) }

// Prefetch fetches the next page while the caller processes the current page.
func Prefetch() ScanOption { return scanOption(func(o *router.ScanOptions) { o.Prefetch = true }) }

// Parallel reads ahead in up to n shards concurrently. The caller still sees all rows in order. Budget limits the memory for
// rows that are read ahead. Parallel speeds up long scans, but with a small Limit most of the rows read ahead are discarded.
func Parallel(n int) ScanOption { return scanOption(func(o *router.ScanOptions) { o.Parallel = n }) }

// Budget bounds the rows that Parallel reads ahead, in bytes. Default 8 MiB. It may be exceeded by one page.
func Budget(bytes int) ScanOption {
	return scanOption(func(o *router.ScanOptions) { o.Budget = bytes })
}

// Scan iterates over the rows of the Range in key order. It fetches pages of limited size on demand, or in advance with Prefetch
// and Parallel. It reads several small shards at once.
// All rows are of one state, with the guarantee of Read, unless the scan has the option Latest or Stale.
//
// The nodes keep that state until the loop ends. If they lose rows that the scan still needs, it fails with ErrSnapshotLost. A new scan
// with After then continues with newer rows.
//
// The rows of one page share memory, so clone any row that you keep for long. The iteration ends after an error. Leaving the
// loop cancels any read-ahead.
//
//	for row, err := range users.Scan(ctx, client.Limit(10)) {
//		if err != nil {
//			return err
//		}
//		fmt.Printf("%s = %s\n", row.Key, row.Value)
//	}
func (r *Range) Scan(ctx context.Context, opts ...ScanOption) iter.Seq2[Row, error] {
	const op = "scan"
	o := scanOptions(opts)
	return func(yield func(Row, error) bool) {
		var failure error
		ctx, ob := r.db.observer.start(ctx, op) // a ctx of its own: the iterator may run more than once
		defer ob.end(&failure)
		if err := r.checkScan(&o); err != nil {
			failure = opError(op, r.lo, err)
			yield(Row{}, failure)
			return
		}
		span := r.spanAfter(&o)
		if !span.Contains(span.Start) {
			return
		}
		for row, err := range r.db.router.ScanOneState(ctx, span.Start, span.End, o) {
			if errors.Is(err, router.ErrHistoryLost) {
				err = fmt.Errorf("%w: %w; a scan that starts after the last key can go on with newer rows", ErrSnapshotLost, err)
			}
			if err != nil {
				failure = opError(op, r.lo, r.explainDenial(ctx, err))
				yield(Row{}, failure)
				return
			}
			if !yield(Row{Key: row.Key[1:], Value: row.Value, Version: row.Version, Expires: expiresAt(row.Expiry)}, nil) {
				return
			}
		}
	}
}

func (r *Range) checkScan(o *router.ScanOptions) error {
	switch {
	case o.Limit < 0:
		return fmt.Errorf("the row limit is %d, but must be positive, or 0 for no limit: %w", o.Limit, ErrInvalid)
	case o.Parallel < 0 || o.Parallel > maxParallel:
		return fmt.Errorf("cannot scan %d shards in parallel: the number must be 0 to %d: %w", o.Parallel, maxParallel, ErrInvalid)
	case o.Budget < 0:
		return fmt.Errorf("the byte budget is %d, but must be positive, or 0 for the default: %w", o.Budget, ErrInvalid)
	case len(o.After) > base.MaxKeySize:
		return fmt.Errorf("the key of After has %d bytes, but the limit is %d: %w", len(o.After), base.MaxKeySize, ErrInvalid)
	case len(o.After) > 0 && !r.contains(o.After):
		return fmt.Errorf("cannot scan after %q: %w", shorten(o.After), r.outside())
	case r.db.closed.Load():
		return ErrClosed
	}
	return checkMode(&o.ReadMode)
}

// spanAfter returns the keys of a scan whose options are valid. They may be none.
func (r *Range) spanAfter(o *router.ScanOptions) wire.Span {
	span := r.span()
	switch {
	case len(o.After) == 0:
	case o.Reverse:
		span.End = base.UserKey(o.After)
	default:
		span.Start = wire.ShortBound(wire.SpanOf(base.UserKey(o.After)).End)
	}
	return span
}

// maxParallel bounds the shards that one scan reads at the same time.
const maxParallel = 256

// ShardInfo describes one shard.
type ShardInfo struct {
	ID         uint64
	Start, End []byte   // user keys; a nil End is the end of the key space
	Leader     uint64   // node id, 0 if unknown
	Nodes      []uint64 // ids of the nodes that have replicas
	ConfVer    uint64   // rises with every change of the replicas
	Version    uint64   // rises with every change of the bounds
}

// Shards returns the shards that overlap the Range, in key order.
func (r *Range) Shards(ctx context.Context) ([]ShardInfo, error) {
	const op = "shards"
	if r.db.closed.Load() {
		return nil, opError(op, r.lo, ErrClosed)
	}
	routes, err := r.db.router.Shards(ctx, r.from, r.to)
	if err != nil {
		return nil, opError(op, r.lo, err)
	}
	out := make([]ShardInfo, 0, len(routes))
	for _, rt := range routes {
		d := rt.Desc
		s := ShardInfo{
			ID: uint64(d.Shard), Start: bytes.Clone(d.Start[1:]), Leader: uint64(rt.Leader),
			ConfVer: d.Epoch.ConfVer, Version: d.Epoch.Version,
		}
		if !bytes.Equal(d.End, base.UserEnd()) {
			s.End = bytes.Clone(d.End[1:])
		}
		for _, rep := range d.Replicas {
			s.Nodes = append(s.Nodes, uint64(rep.Store))
		}
		out = append(out, s)
	}
	return out, nil
}

func scanOptions(opts []ScanOption) (o router.ScanOptions) {
	for _, opt := range opts {
		opt.scan(&o)
	}
	return o
}
