package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// WriteOption says when a row expires, or what a conflict tells. All of them, and the methods that take them, need cluster
// version 2. Of several that name an expiry, the last counts.
type WriteOption func(*writeOptions)

type writeOptions struct {
	put         wire.OpCode // that stores a value with this expiry
	arg         uint64
	returnValue bool
	err         error
}

// TTL has a row expire d after its shard has accepted the write, by the clock of the shard's leader. That moment lies within the
// call, after any wait for locks. d is from a millisecond to 100 years.
//
// From then on no read or condition finds the row, and watchers see it go. Only a Stale read, a Snapshot (so also a View that has
// fallen back on one) and the first rows of a watch may have it until it is removed, usually within a second.
//
// Put replaces a row with its expiry. CompareAndSwap, Add, Max, Min, Append and PutIfGreater keep the expiry; for the last five,
// TTL applies only if they create the row.
func TTL(d time.Duration) WriteOption {
	return func(o *writeOptions) {
		if d < time.Millisecond || d > wire.MaxTTL {
			o.err = fmt.Errorf("TTL of %s, want 1ms to 100 years: %w", d, ErrInvalid)
		}
		o.put, o.arg = wire.OpPutFor, uint64((d + time.Millisecond - 1).Milliseconds())
	}
}

// KeepTTL has a put leave the row's expiry as it is.
func KeepTTL() WriteOption { return func(o *writeOptions) { o.put, o.arg = wire.OpPutFor, 0 } }

// ExpireAt has a put give its row an expiry, such as one that was read WithExpiry. The zero time means never.
func ExpireAt(t time.Time) WriteOption {
	return func(o *writeOptions) {
		if o.put, o.arg = wire.OpPutUntil, max(1, wire.StampAt(t)); t.IsZero() {
			o.put, o.arg = wire.OpPut, 0
		} else if t.Year() > 9999 {
			o.err = fmt.Errorf("expiry in the year %d, at most 9999: %w", t.Year(), ErrInvalid)
		}
	}
}

// ReturnValue has a ConflictError carry what the key holds.
func ReturnValue() WriteOption { return func(o *writeOptions) { o.returnValue = true } }

// WithExpiry has Get, MultiGet and Scan of a Range, and Scan of a Snapshot, fill in Expires. Nodes of the first release
// refuse it.
func WithExpiry() ReadOption { return readOption(func(m *router.ReadMode) { m.Expiry = true }) }

func expiresAt(expiry uint64) time.Time {
	if expiry == 0 {
		return time.Time{}
	}
	return wire.TimeOf(expiry)
}

// stepOf returns a step with its options. code is OpPut for all that store a given value.
func stepOf(code wire.OpCode, key, value []byte, opts []WriteOption) (wire.Sub, writeOptions) {
	o := writeOptions{put: wire.OpPut}
	for _, opt := range opts {
		opt(&o)
	}
	if code == wire.OpPut {
		code = o.put
	} else if o.put == wire.OpPutUntil {
		o.err = fmt.Errorf("%s takes TTL, not ExpireAt: %w", code, ErrInvalid)
	}
	return wire.Sub{Code: code, Key: base.UserKey(key), Value: value, Arg: o.arg}, o
}

func (b *Batch) modify(code wire.OpCode, key, value []byte, opts ...WriteOption) *Batch {
	s, o := stepOf(code, key, value, opts)
	if b.returnValue = b.returnValue || o.returnValue; o.err != nil && b.err == nil {
		b.err = fmt.Errorf("step %d: %w", b.count, o.err)
	}
	return b.add(s.Code, key, value, s.Arg)
}

// PutWith is Put with options.
func (b *Batch) PutWith(key, value []byte, opts ...WriteOption) *Batch {
	return b.modify(wire.OpPut, key, value, opts...)
}

// Touch gives a row a new TTL, and requires that it exists.
func (b *Batch) Touch(key []byte, ttl time.Duration) *Batch {
	return b.modify(wire.OpTouch, key, nil, TTL(ttl))
}

// Add is Range.Add as a step.
func (b *Batch) Add(key []byte, n int64, opts ...WriteOption) *Batch {
	return b.modify(wire.OpAdd, key, wire.Number(n), opts...)
}

// Max is Range.Max as a step.
func (b *Batch) Max(key []byte, n int64, opts ...WriteOption) *Batch {
	return b.modify(wire.OpMax, key, wire.Number(n), opts...)
}

// Min is Range.Min as a step.
func (b *Batch) Min(key []byte, n int64, opts ...WriteOption) *Batch {
	return b.modify(wire.OpMin, key, wire.Number(n), opts...)
}

// Append is Range.Append as a step.
func (b *Batch) Append(key, suffix []byte, opts ...WriteOption) *Batch {
	return b.modify(wire.OpAppend, key, suffix, opts...)
}

// PutIfGreater is Range.PutIfGreater as a step, and so a condition of the whole batch.
func (b *Batch) PutIfGreater(key, value []byte, opts ...WriteOption) *Batch {
	return b.modify(wire.OpPutIfGreater, key, value, opts...)
}

// ReturnValue has a ConflictError of the batch carry what the key of its step holds. It is no step itself.
func (b *Batch) ReturnValue() *Batch {
	b.returnValue = true
	return b
}

// PutWith is Put with options.
//
//	sessions.PutWith(ctx, key, value, client.TTL(time.Hour))
func (r *Range) PutWith(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	if len(opts) == 0 {
		return r.Put(ctx, key, value)
	}
	a, err := r.run(ctx, "put", key, NewBatch().PutWith(key, value, opts...))
	return a.Arg, err
}

// CompareAndSwapWith is CompareAndSwap with options.
func (r *Range) CompareAndSwapWith(ctx context.Context, key []byte, expect uint64, value []byte, opts ...WriteOption) (uint64, error) {
	if len(opts) == 0 {
		return r.CompareAndSwap(ctx, key, expect, value)
	}
	opts = append([]WriteOption{KeepTTL()}, opts...)
	a, err := r.run(ctx, "compare-and-swap", key, NewBatch().IfVersion(key, expect).PutWith(key, value, opts...))
	return a.Arg, err
}

// Touch has a row expire ttl from now, or fails with ErrNotFound. Like any write it gives the row a new version.
func (r *Range) Touch(ctx context.Context, key []byte, ttl time.Duration) (version uint64, err error) {
	a, err := r.run(ctx, "touch", key, NewBatch().Touch(key, ttl))
	if e, ok := errors.AsType[*OpError](err); ok && errors.Is(err, ErrConflict) {
		e.Err = ErrNotFound
	}
	return a.Arg, err
}

// Add adds n, which may be negative, to the number under a key, and returns the sum. It costs what a Put costs, however many
// add at once. Numbers are stored as decimal text, and an absent key gets n. Any other value, or a sum that does not fit,
// fails with ErrInvalid.
func (r *Range) Add(ctx context.Context, key []byte, n int64, opts ...WriteOption) (int64, error) {
	a, err := r.run(ctx, "add", key, NewBatch().Add(key, n, opts...))
	return wire.NumberOf(a.Payload), err
}

// Max stores the higher of n and the number under a key, and returns it. See Add.
func (r *Range) Max(ctx context.Context, key []byte, n int64, opts ...WriteOption) (int64, error) {
	a, err := r.run(ctx, "max", key, NewBatch().Max(key, n, opts...))
	return wire.NumberOf(a.Payload), err
}

// Min stores the lower of n and the number under a key, and returns it. See Add.
func (r *Range) Min(ctx context.Context, key []byte, n int64, opts ...WriteOption) (int64, error) {
	a, err := r.run(ctx, "min", key, NewBatch().Min(key, n, opts...))
	return wire.NumberOf(a.Payload), err
}

// Append adds bytes to the end of a value, or creates it. Each replica writes the whole value again. Beyond 1 MiB it fails with
// ErrInvalid.
func (r *Range) Append(ctx context.Context, key, suffix []byte, opts ...WriteOption) (version uint64, err error) {
	a, err := r.run(ctx, "append", key, NewBatch().Append(key, suffix, opts...))
	return a.Arg, err
}

// PutIfGreater stores a value if the key is absent or its value is lower by bytes.Compare. Otherwise it fails with ErrConflict.
// With a timestamp of fixed width in front of each value, the latest one wins in whatever order they arrive.
func (r *Range) PutIfGreater(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	a, err := r.run(ctx, "put-if-greater", key, NewBatch().PutIfGreater(key, value, opts...))
	return a.Arg, err
}

// failure returns the error for a step of b that has failed.
func (r *Range) failure(ctx context.Context, b *Batch, a *wire.Answer) error {
	f := wire.FailureOf(a.Payload)
	if f.Cause != wire.CauseCondition && b.count == 1 {
		return fmt.Errorf("%s: %w", f.Cause, ErrInvalid)
	} else if f.Cause != wire.CauseCondition {
		return fmt.Errorf("key %q: %s: %w", shorten(wire.KeyOfStep(b.steps, f.Step)[1:]), f.Cause, ErrInvalid)
	}
	c := &ConflictError{Step: int(f.Step), Version: a.Arg}
	if b.returnValue {
		if row, err := r.db.router.FailedRow(ctx, b.steps, a); err == nil {
			c.Value = &Value{Bytes: row.Value, Version: row.Version}
		}
	}
	return c
}
