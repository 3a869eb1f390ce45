package router

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/shardd/shardd/internal/wire"
)

const (
	// deleteAtOnce is the most shards on which one DeleteRange works at the same time. Their entries share the syncs.
	deleteAtOnce = 64
	// deleteRamp is how many shards must be done for each one in flight, so that a small range is deleted strictly in order.
	deleteRamp = 4
)

// deletion is a part of a DeleteRange, normally one shard.
type deletion struct {
	span   wire.Span // what is not known to be done
	shards int       // that are done
	exact  bool      // the span is meant to be one whole shard
	stale  bool      // it was not, so the part must run again
	err    error
}

// DeleteRange removes every key of [lo, hi), and returns how many shards took part. It is atomic within a shard only. On error the
// shards before the failed one are done, and shards is their number. From the ninth shard on it works on several shards at a time,
// so some later shards may be done too. The error is ambiguous if the outcome in any shard is unknown.
func (r *Router) DeleteRange(ctx context.Context, lo, hi []byte) (shards int, err error) {
	left, ok := wire.Span{Start: lo, End: hi}.Shortened()
	if !ok {
		return 0, nil
	}
	named := left.NamesKeyspace()
	for {
		var parts []*deletion
		var wg sync.WaitGroup
		for n := min(shards/deleteRamp, deleteAtOnce); n > 1 && len(parts) < n; {
			_, end := r.firstShardOf(ctx, left.Start, left.End, false)
			if bytes.Compare(end, left.End) >= 0 {
				break
			}
			d := &deletion{span: wire.Span{Start: left.Start, End: end}, exact: true}
			parts, left.Start = append(parts, d), end
			wg.Go(func() { r.deleteFirstShard(ctx, d, named) })
		}
		wg.Wait()
		last := &deletion{span: left}
		parts = joinStale(parts)
		n := len(parts)
		alone := n == 0 || parts[n-1].stale // the last shard of a stale part may reach beyond it
		if alone && n > 0 {
			last.span.Start, parts = parts[n-1].span.Start, parts[:n-1]
		}
		for _, d := range parts {
			for d.stale && d.err == nil && !d.exhausted() {
				r.deleteFirstShard(ctx, d, named)
			}
		}
		if alone {
			r.deleteFirstShard(ctx, last, named)
		}
		parts, left = append(parts, last), last.span
		for _, d := range parts {
			shards += d.shards
			if d.err != nil {
				return shards, deletionError(parts)
			}
		}
		if last.exhausted() {
			return shards, nil
		}
	}
}

// joinStale joins adjacent stale parts. Their shards may have merged, and a shard must get its deletion in one piece.
func joinStale(parts []*deletion) (joined []*deletion) {
	for _, d := range parts {
		if n := len(joined); d.stale && n > 0 && joined[n-1].stale {
			joined[n-1].span.End = d.span.End
		} else {
			joined = append(joined, d)
		}
	}
	return joined
}

// exhausted reports whether all keys of the span have been sent to their shards.
func (d *deletion) exhausted() bool { return bytes.Compare(d.span.Start, d.span.End) >= 0 }

// firstShardOf returns the part of [lo, hi) that lies in its first shard, or in its last if reverse is set. If the shard cannot be
// found, it returns the whole range, and the request for that range reports the error.
func (r *Router) firstShardOf(ctx context.Context, lo, hi []byte, reverse bool) (start, end []byte) {
	req, op := request{clip: true, lo: lo, hi: hi}, wire.Op{Code: wire.OpScan, Key: lo, Value: hi}
	if reverse {
		op.Flags = wire.FlagReverse
	}
	r.prepare(ctx, &req, op)
	defer r.release(&req)
	if req.over || r.route(ctx, &req) != nil {
		return lo, hi
	}
	return req.call.op.Key, req.call.op.Value
}

// deleteFirstShard deletes what the first shard has of a deletion's span, and takes those keys off the span, also after an error.
func (r *Router) deleteFirstShard(ctx context.Context, d *deletion, named bool) {
	req := request{clip: true, exact: d.exact, lo: d.span.Start, hi: d.span.End}
	r.prepare(ctx, &req, wire.Op{Code: wire.OpDeleteRange, Key: d.span.Start, Value: d.span.End, Named: named})
	defer r.release(&req)
	r.run(ctx, &req)
	if req.exact && req.clip && req.unsure == nil && errors.Is(req.err, ErrCrossShard) {
		d.exact, d.stale = false, true
		return
	}
	d.span.Start = req.call.op.Value
	if !req.clip { // it was sent again as a Batch
		d.span.Start = req.hi
	}
	d.err = req.err
	if d.err == nil {
		d.shards++
	}
}

// deletionError returns the error of parts that ran at the same time, of which at least one has failed. A part with an unknown
// outcome may still be applied. So its error comes first, and resolving that error settles all such parts.
func deletionError(parts []*deletion) error {
	failed := slices.DeleteFunc(slices.Clone(parts), func(d *deletion) bool { return d.err == nil })
	var unknown []*Error
	for _, d := range failed {
		if e, ok := errors.AsType[*Error](d.err); ok && errors.Is(e, ErrAmbiguous) {
			unknown = append(unknown, e)
		}
	}
	if len(unknown) == 0 {
		return failed[0].err
	}
	if i := slices.IndexFunc(unknown, func(e *Error) bool { return e.Unresolved == nil }); i >= 0 {
		return unknown[i] // nothing can settle it
	}
	w := unknown[0].Unresolved
	w.partial = len(failed) > 1 || !failed[0].exhausted() || !parts[len(parts)-1].exhausted()
	for _, e := range unknown[1:] {
		w.others = append(w.others, e.Unresolved)
	}
	return unknown[0]
}
