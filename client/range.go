package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Value is the value of a key, with its version.
type Value struct {
	Bytes []byte
	// Version grows with every write of the key and is never 0 for a key that exists.
	Version uint64
	// Expires is the row's expiry time. It is zero if the row has no TTL. A Range and the Scan of a Snapshot fill it in only with WithExpiry.
	// For a TTL that a transaction has set itself, which starts at the commit, it is counted from now.
	Expires time.Time
}

// Exists reports whether the key was there (see Range.MultiGet).
func (v Value) Exists() bool { return v.Version != 0 }

// Range is a handle on the keys in [lo, hi). It has no state of its own, so it is cheap to create and safe for concurrent use.
// It is valid until the DB is closed.
type Range struct {
	db       *DB
	lo, hi   []byte // user keys; a nil hi is the end of the key space
	from, to []byte // the same as routing keys
	all      bool   // it comes from DB.All
}

// Bounds returns the bounds; a nil hi is the end of the key space.
func (r *Range) Bounds() (lo, hi []byte) { return bytes.Clone(r.lo), bytes.Clone(r.hi) }

// Prefix returns the Range of the keys that start with p. Like every key, p is given in full, and not relative to r. Prefix fails with
// ErrOutOfRange unless all such keys lie in r.
func (r *Range) Prefix(p []byte) (*Range, error) { return r.narrow(r.db.Prefix(p)) }

// Range returns the Range [lo, hi). A nil bound stands for that of r. Range fails like DB.Range, and with ErrOutOfRange unless all
// its keys lie in r.
func (r *Range) Range(lo, hi []byte) (*Range, error) {
	if lo == nil {
		lo = r.lo
	}
	if hi == nil {
		hi = r.hi
	}
	part, err := r.db.Range(lo, hi)
	if err != nil {
		return nil, err
	}
	return r.narrow(part)
}

func (r *Range) narrow(part *Range) (*Range, error) {
	if err := r.covers(part); err != nil {
		return nil, opError("range", part.lo, err)
	}
	return part, nil
}

func (r *Range) contains(key []byte) bool {
	return bytes.Compare(key, r.lo) >= 0 && (r.hi == nil || bytes.Compare(key, r.hi) < 0)
}

func (r *Range) span() wire.Span { return wire.Span{Start: r.from, End: r.to} }

// Put stores a value and returns its version. The row does not expire; see PutWith.
func (r *Range) Put(ctx context.Context, key, value []byte) (version uint64, err error) {
	return r.write(ctx, "put", key, wire.Op{Code: wire.OpPut, Value: value})
}

// Delete removes a key. Removing an absent key succeeds. DeleteWith also returns the version of the deletion.
func (r *Range) Delete(ctx context.Context, key []byte) error {
	_, err := r.write(ctx, "delete", key, wire.Op{Code: wire.OpDelete})
	return err
}

// CompareAndSwap stores a value if the key has the expected version, and returns the new version. Version 0 means that the key
// is absent. If the version differs, CompareAndSwap fails with ErrConflict, and the ConflictError has the version that was
// found. The row keeps its expiry.
func (r *Range) CompareAndSwap(ctx context.Context, key []byte, expect uint64, value []byte) (uint64, error) {
	return r.write(ctx, "compare-and-swap", key,
		wire.Op{Code: wire.OpPut, Flags: wire.FlagIfVersion, Arg: expect, Value: value})
}

// CompareAndDelete removes a key if it has the expected version. Otherwise it fails with ErrConflict.
func (r *Range) CompareAndDelete(ctx context.Context, key []byte, expect uint64) error {
	_, err := r.write(ctx, "compare-and-delete", key,
		wire.Op{Code: wire.OpDelete, Flags: wire.FlagIfVersion, Arg: expect})
	return err
}

// write runs a Put or Delete of one key.
func (r *Range) write(ctx context.Context, name string, key []byte, op wire.Op) (_ uint64, err error) {
	ctx, ob := r.db.observer.start(ctx, name)
	defer ob.end(&err)
	if err := r.check(name, key, op.Value); err != nil {
		return 0, err
	}
	op.Key = base.UserKey(key)
	resp, trace, err := r.db.do(ctx, op)
	switch {
	case err != nil:
		return 0, opError(name, key, err)
	case resp.Code == wire.ConditionFailed:
		return 0, resultError(name, key, trace, &ConflictError{Version: resp.Arg})
	}
	return resp.Arg, nil
}

// DeleteAll removes every key of the Range, shard by shard. It is atomic only within a shard. After any error, even a definite
// one, the keys in the shards before the failed shard have already been removed. From the ninth shard on it works on several
// shards at a time, so some shards after the failed one may be empty too.
//
// Each shard gives its deletion a version of its own. For an atomic deletion with one version, use Batch.DeleteRange.
//
// Only the Range of DB.All can remove every key. One with an empty prefix, or without bounds, fails with ErrInvalid.
func (r *Range) DeleteAll(ctx context.Context) (err error) {
	const op = "delete-all"
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	if r.db.closed.Load() {
		return opError(op, r.lo, ErrClosed)
	}
	if err := r.checkBounded(); err != nil {
		return opError(op, r.lo, err)
	}
	if err := r.checkRight(ctx, "write"); err != nil { // a deletion that is denied at a later shard would be partly done
		return opError(op, r.lo, err)
	}
	if _, err := r.db.router.DeleteRange(ctx, r.from, r.to); err != nil {
		e := opError(op, r.lo, err).(*OpError)
		e.unresolved.noVersion = true
		return e
	}
	return nil
}

var errUnbounded = fmt.Errorf("the range to delete has an empty prefix, or no bounds: to delete every key, call DeleteAll with db.All(): %w",
	ErrInvalid)

// checkBounded refuses the deletion of every key, if its cause may be an empty variable.
func (r *Range) checkBounded() error {
	if !r.all && len(r.lo) == 0 && r.hi == nil {
		return errUnbounded
	}
	return nil
}

// check refuses, before any I/O, what lies outside the bounds or breaks a limit.
func (r *Range) check(op string, key, value []byte) error {
	switch {
	case len(key) == 0:
		return opError(op, key, fmt.Errorf("empty key: %w", ErrInvalid))
	case len(key) > base.MaxKeySize:
		return opError(op, key, fmt.Errorf("the key has %d bytes, but the limit is %d: %w", len(key), base.MaxKeySize, ErrInvalid))
	case len(value) > base.MaxValueSize:
		return opError(op, key, fmt.Errorf("the value has %d bytes, but the limit is %d: %w",
			len(value), base.MaxValueSize, ErrInvalid))
	case !r.contains(key):
		return opError(op, key, r.outside())
	}
	return nil
}

func (r *Range) outside() error {
	if r.hi == nil {
		return fmt.Errorf("%w [%q, end)", ErrOutOfRange, shorten(r.lo))
	}
	return fmt.Errorf("%w [%q, %q)", ErrOutOfRange, shorten(r.lo), shorten(r.hi))
}

// explainDenial returns the error of a scan. Nodes see a scan shard by shard, so their denial names only its first keys. This
// one names the grant that would allow the whole scan.
func (r *Range) explainDenial(ctx context.Context, err error) error {
	if !errors.Is(err, ErrDenied) {
		return err
	}
	return cmp.Or(r.checkRight(ctx, "read"), err)
}

// checkRight asks a node whether the client has a right to the whole Range. It returns nil if it gets no response, because the nodes
// check each part of an operation again.
func (r *Range) checkRight(ctx context.Context, verb string) error {
	n := r.db.nodes
	if !n.secure { // nobody can be told apart
		return nil
	}
	cc, err := n.conn(n.candidates()[0])
	if err != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, lookupAttemptTimeout)
	defer cancel()
	resp, err := sharddv1.NewAdminServiceClient(n.caller.To(cc, 0)).ExplainAccess(ctx, &sharddv1.ExplainAccessRequest{
		Key: r.lo, To: append([]byte{}, r.hi...), May: verb,
	})
	if err != nil || resp.GetAllowed() {
		return nil
	}
	return fmt.Errorf("%w: %s; to allow it, %s", ErrDenied, resp.GetWhy(), resp.GetRemedy())
}
