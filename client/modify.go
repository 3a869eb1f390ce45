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

// WriteOption sets the expiry of a row, or asks for more of a write's result. If several options set an expiry, the last one
// applies.
type WriteOption func(*writeOptions)

type writeOptions struct {
	put         wire.OpCode // that stores a value with this expiry
	arg         uint64
	returnValue bool
	versions    *versionSink
	key         *[]byte
	err         error
}

// TTL makes a row expire d after its shard accepts the write, measured by the clock of the shard's leader. The shard accepts the
// write during the call, after any wait for locks. d must be between a millisecond and 100 years.
//
// Reads and conditions treat an expired row as absent, and watchers see it deleted. The row is physically removed later, usually
// within a second. Until then it may still appear in a Stale read, in the initial rows of a watch, in a Snapshot, in a Read,
// and in the second run of a View.
//
// Put replaces both the value and the expiry of a row. CompareAndSwap, Add, Max, Min, Append and PutIfGreater keep the existing
// expiry. With Add, Max, Min, Append and PutIfGreater, TTL applies only if the operation creates the row.
func TTL(d time.Duration) WriteOption {
	return func(o *writeOptions) {
		if d < time.Millisecond || d > wire.MaxTTL {
			o.err = fmt.Errorf("the TTL is %s, but must be between 1ms and 100 years: %w", d, ErrInvalid)
		}
		o.put, o.arg = wire.OpPutFor, uint64((d + time.Millisecond - 1).Milliseconds())
	}
}

// KeepTTL makes a put keep the row's existing expiry.
func KeepTTL() WriteOption { return func(o *writeOptions) { o.put, o.arg = wire.OpPutFor, 0 } }

// ExpireAt makes a put set the row's expiry time, for example to a time that was read with WithExpiry. The zero time means that
// the row never expires.
func ExpireAt(t time.Time) WriteOption {
	return func(o *writeOptions) {
		if o.put, o.arg = wire.OpPutUntil, expiryOf(t); t.IsZero() {
			o.put, o.arg = wire.OpPut, 0
		} else if t.Year() > 9999 {
			o.err = fmt.Errorf("the expiry is in the year %d, but the latest allowed year is 9999: %w", t.Year(), ErrInvalid)
		}
	}
}

// ReturnValue makes a ConflictError include the key's current value.
func ReturnValue() WriteOption { return func(o *writeOptions) { o.returnValue = true } }

// ReturnVersion makes a write store its version in *v if it succeeds, for example to pass it to Mirror.Wait after an Add. A step
// of a Batch or a write in a transaction has the version of the whole batch or transaction, which is stored when that commits.
func ReturnVersion(v *uint64) WriteOption {
	return func(o *writeOptions) { o.versions = o.versions.add(v) }
}

// versionSink is an immutable list of the variables that receive the version of a write. nil is empty.
type versionSink struct {
	to   *uint64
	next *versionSink
}

func (s *versionSink) add(v *uint64) *versionSink {
	if v == nil {
		return s
	}
	return &versionSink{v, s}
}

func (s *versionSink) join(other *versionSink) *versionSink {
	for ; other != nil; other = other.next {
		s = s.add(other.to)
	}
	return s
}

func (s *versionSink) set(version uint64) {
	for ; s != nil; s = s.next {
		*s.to = version
	}
}

// WithExpiry makes Get, MultiGet and Scan of a Range, and Scan of a Snapshot, fill in Expires. A transaction always does.
func WithExpiry() ReadOption { return readOption(func(m *router.ReadMode) { m.Expiry = true }) }

// expiryOf is the inverse of expiresAt.
func expiryOf(t time.Time) uint64 {
	if t.IsZero() {
		return 0
	}
	return max(1, wire.TimestampAt(t))
}

func expiresAt(expiry uint64) time.Time {
	if expiry == 0 {
		return time.Time{}
	}
	return wire.TimeOf(expiry)
}

func optionsOf(opts []WriteOption) writeOptions {
	o := writeOptions{put: wire.OpPut}
	for _, opt := range opts {
		opt(&o)
	}
	return o
}

// stepOf returns a step with its options. code is OpPut for all that store a given value.
func stepOf(code wire.OpCode, key, value []byte, opts []WriteOption) (wire.Sub, writeOptions) {
	o := optionsOf(opts)
	if o.key != nil {
		o.err = fmt.Errorf("only PutStamped takes ReturnKey: %w", ErrInvalid)
	}
	if code == wire.OpPut {
		code = o.put
	} else if code == wire.OpDelete && o.put != wire.OpPut {
		o.err = fmt.Errorf("a deletion takes no expiry: %w", ErrInvalid)
	} else if o.put == wire.OpPutUntil {
		o.err = fmt.Errorf("%s takes TTL, not ExpireAt: %w", code, ErrInvalid)
	}
	return wire.Sub{Code: code, Key: base.UserKey(key), Value: value, Arg: o.arg}, o
}

func (b *Batch) modify(code wire.OpCode, key, value []byte, opts ...WriteOption) *Batch {
	s, o := stepOf(code, key, value, opts)
	b.versions = b.versions.join(o.versions)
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

// PutIfGreater is Range.PutIfGreater as a step. If its comparison fails, the whole batch fails.
func (b *Batch) PutIfGreater(key, value []byte, opts ...WriteOption) *Batch {
	return b.modify(wire.OpPutIfGreater, key, value, opts...)
}

// ReturnValue makes a ConflictError of the batch include the current value of the failed step's key. It does not add a step.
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
	resp, err := r.run(ctx, "put", key, NewBatch().PutWith(key, value, opts...))
	return resp.Arg, err
}

// CompareAndSwapWith is CompareAndSwap with options.
func (r *Range) CompareAndSwapWith(ctx context.Context, key []byte, expect uint64, value []byte, opts ...WriteOption) (uint64, error) {
	if len(opts) == 0 {
		return r.CompareAndSwap(ctx, key, expect, value)
	}
	opts = append([]WriteOption{KeepTTL()}, opts...)
	resp, err := r.run(ctx, "compare-and-swap", key, NewBatch().IfVersion(key, expect).PutWith(key, value, opts...))
	return resp.Arg, err
}

// DeleteWith is Delete with options, and returns the version of the deletion. A deletion has a version even if the key was absent.
func (r *Range) DeleteWith(ctx context.Context, key []byte, opts ...WriteOption) (version uint64, err error) {
	if len(opts) == 0 {
		return r.write(ctx, "delete", key, wire.Op{Code: wire.OpDelete})
	}
	resp, err := r.run(ctx, "delete", key, NewBatch().modify(wire.OpDelete, key, nil, opts...))
	return resp.Arg, err
}

// CompareAndDeleteWith is CompareAndDelete with options, and returns the version of the deletion.
func (r *Range) CompareAndDeleteWith(ctx context.Context, key []byte, expect uint64, opts ...WriteOption) (version uint64, err error) {
	resp, err := r.run(ctx, "compare-and-delete", key, NewBatch().IfVersion(key, expect).modify(wire.OpDelete, key, nil, opts...))
	return resp.Arg, err
}

// Touch makes a row expire ttl from now. It fails with ErrNotFound if the row is absent. Like any write, it gives the row a new
// version.
func (r *Range) Touch(ctx context.Context, key []byte, ttl time.Duration) (version uint64, err error) {
	resp, err := r.run(ctx, "touch", key, NewBatch().Touch(key, ttl))
	if e, ok := errors.AsType[*OpError](err); ok && errors.Is(err, ErrConflict) {
		e.Err = ErrNotFound
	}
	return resp.Arg, err
}

// Add atomically adds n, which may be negative, to the number stored under a key, and returns the sum. It costs the same as a
// Put, even when many clients add to the same key. Numbers are stored as decimal text, and an absent key is set to n. Add fails
// with ErrInvalid if the value is not a number or the sum overflows. The option ReturnVersion gives the version of the row.
func (r *Range) Add(ctx context.Context, key []byte, n int64, opts ...WriteOption) (int64, error) {
	resp, err := r.run(ctx, "add", key, NewBatch().Add(key, n, opts...))
	return wire.NumberOf(resp.Payload), err
}

// Max stores the higher of n and the number under a key, and returns it. See Add.
func (r *Range) Max(ctx context.Context, key []byte, n int64, opts ...WriteOption) (int64, error) {
	resp, err := r.run(ctx, "max", key, NewBatch().Max(key, n, opts...))
	return wire.NumberOf(resp.Payload), err
}

// Min stores the lower of n and the number under a key, and returns it. See Add.
func (r *Range) Min(ctx context.Context, key []byte, n int64, opts ...WriteOption) (int64, error) {
	resp, err := r.run(ctx, "min", key, NewBatch().Min(key, n, opts...))
	return wire.NumberOf(resp.Payload), err
}

// Append adds bytes to the end of a value, and creates the row if it is absent. Each replica rewrites the whole value. Append
// fails with ErrInvalid if the value would exceed 1 MiB.
func (r *Range) Append(ctx context.Context, key, suffix []byte, opts ...WriteOption) (version uint64, err error) {
	resp, err := r.run(ctx, "append", key, NewBatch().Append(key, suffix, opts...))
	return resp.Arg, err
}

// PutIfGreater stores a value if the key is absent or its current value is lower according to bytes.Compare. Otherwise it fails
// with ErrConflict. If each value starts with a fixed-width timestamp, the latest value wins regardless of the order in which
// the writes arrive.
func (r *Range) PutIfGreater(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	resp, err := r.run(ctx, "put-if-greater", key, NewBatch().PutIfGreater(key, value, opts...))
	return resp.Arg, err
}

// failure returns the error for a step of b that has failed.
func (r *Range) failure(ctx context.Context, b *Batch, resp *wire.Response) error {
	f := wire.FailureOf(resp.Payload)
	if f.Cause != wire.CauseCondition && b.count == 1 {
		return fmt.Errorf("%s: %w", f.Cause, ErrInvalid)
	} else if f.Cause != wire.CauseCondition {
		return fmt.Errorf("key %q: %s: %w", shorten(wire.KeyOfStep(b.steps, f.Step)[1:]), f.Cause, ErrInvalid)
	}
	c := &ConflictError{Step: int(f.Step), Version: resp.Arg}
	if b.returnValue {
		if row, err := r.db.router.FailedRow(ctx, b.steps, resp); err == nil {
			c.Value = &Value{Bytes: row.Value, Version: row.Version}
		}
	}
	return c
}
