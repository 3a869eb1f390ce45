package client

import (
	"bytes"
	"context"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Batch builds an ordered list of conditions and writes for Range.Batch. Steps run in order, and each step sees the effects of
// the earlier steps. The builder methods return no errors: Range.Batch reports any mistake, such as an oversized key or a batch
// over 4 MiB. Keys and values are copied. A Batch may be run any number of times, but is not safe for concurrent use.
type Batch struct {
	steps []byte // encoded
	count int
	err   error // the first mistake

	returnValue bool
	versions    *versionSink
	stamped     stampedPuts
}

// NewBatch returns an empty Batch.
func NewBatch() *Batch { return &Batch{} }

// Put stores a value.
func (b *Batch) Put(key, value []byte) *Batch { return b.add(wire.OpPut, key, value, 0) }

// Delete removes a key.
func (b *Batch) Delete(key []byte) *Batch { return b.add(wire.OpDelete, key, nil, 0) }

// DeleteRange removes the keys in [lo, hi); a nil hi is the end of the key space. Without either bound, the batch fails with ErrInvalid.
func (b *Batch) DeleteRange(lo, hi []byte) *Batch {
	if len(lo) == 0 && hi == nil && b.err == nil {
		b.err = fmt.Errorf("step %d: %w", b.count, errUnbounded)
	}
	end := base.UserEnd()
	if hi != nil {
		end = base.UserKey(hi)
	}
	return b.append(&wire.Sub{Code: wire.OpDeleteRange, Key: wire.ShortBound(base.UserKey(lo)), Value: wire.ShortBound(end)})
}

// IfAbsent requires that the key does not exist.
func (b *Batch) IfAbsent(key []byte) *Batch { return b.add(wire.OpCheckAbsent, key, nil, 0) }

// IfPresent requires that the key exists.
func (b *Batch) IfPresent(key []byte) *Batch { return b.add(wire.OpCheckPresent, key, nil, 0) }

// IfVersion requires that the key has the given version. Version 0 means that the key is absent.
func (b *Batch) IfVersion(key []byte, version uint64) *Batch {
	return b.add(wire.OpCheckVersion, key, nil, version)
}

// IfValue requires that the key holds the given value.
func (b *Batch) IfValue(key, value []byte) *Batch { return b.add(wire.OpCheckValue, key, value, 0) }

// Len returns the number of steps.
func (b *Batch) Len() int { return b.count }

func (b *Batch) add(code wire.OpCode, key, value []byte, arg uint64) *Batch {
	if len(key) == 0 && b.err == nil {
		b.err = fmt.Errorf("step %d: %s: empty key: %w", b.count, code, ErrInvalid)
	}
	return b.append(&wire.Sub{Code: code, Key: base.UserKey(key), Value: value, Arg: arg})
}

// append encodes a step unless there was a mistake before.
func (b *Batch) append(s *wire.Sub) *Batch {
	b.count++
	if b.err != nil {
		return b
	}
	if err := s.Validate(); err != nil {
		b.err = fmt.Errorf("step %d: %w", b.count-1, err)
		return b
	}
	if n := len(b.steps) + s.Size(); n > base.MaxBatchSize {
		b.err = fmt.Errorf("step %d: the batch has %d bytes, but the limit is %d: %w", b.count-1, n, base.MaxBatchSize, ErrInvalid)
		return b
	}
	b.steps = s.Append(b.steps)
	return b
}

// Batch runs the steps of b atomically and in order, and returns the version of the rows that it wrote. The keys may be in up to
// 1,024 shards. If a condition does not hold, Batch writes nothing and fails with ErrConflict. If conditions fail in several
// shards, the ConflictError may name any one of those conditions. Concurrent batches that add to one key may commit together, and then
// have the same version, unless a step has ReturnVersion.
func (r *Range) Batch(ctx context.Context, b *Batch) (version uint64, err error) {
	resp, err := r.run(ctx, "batch", nil, b)
	return resp.Arg, err
}

// run runs a batch under the name of an operation. Mistakes in it are reported for key.
func (r *Range) run(ctx context.Context, op string, key []byte, b *Batch) (none wire.Response, err error) {
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	if b.err != nil {
		return none, opError(op, key, b.err)
	}
	if b.count == 0 {
		return none, opError(op, nil, fmt.Errorf("the batch has no steps: %w", ErrInvalid))
	}
	var s wire.Sub
	var first []byte
	for i, rest := 0, b.steps; len(rest) > 0; i++ {
		if rest, err = wire.DecodeSub(rest, &s); err != nil {
			return none, opError(op, nil, err)
		}
		if first == nil {
			first = s.Key
		}
		if bytes.Compare(s.Key, r.from) < 0 || bytes.Compare(s.Key, r.to) >= 0 || s.IsStamped() && r.checkStamped(&s) != nil ||
			s.Code == wire.OpDeleteRange && bytes.Compare(s.Value, wire.ShortBound(r.to)) > 0 {
			return none, opError(op, keyOfStep(s.Key), fmt.Errorf("step %d: %w", i, r.outside()))
		}
	}
	o := wire.Op{Code: wire.OpBatch, Key: first, Value: b.steps}
	if b.stamped.sinks != nil {
		o.Value = withNewSuffixes(b.steps)
		o.Key = wire.KeyOfStep(o.Value, 0)
	}
	o.SharesVersion = b.versions == nil && wire.CounterOf(b.steps) != nil
	if b.returnValue {
		o.Flags = wire.FlagReturnValue
	}
	resp, trace, err := r.db.do(ctx, o)
	switch {
	case err != nil:
		return none, writeError(op, first, o.Value, err)
	case resp.Code == wire.ConditionFailed:
		return none, resultError(op, keyOfStep(first), trace, r.failure(ctx, b, &resp))
	}
	b.versions.set(resp.Arg)
	b.stamped.deliver(o.Value, resp.Arg)
	return resp, nil
}
