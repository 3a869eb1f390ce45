package client

import (
	"context"
	"errors"
	"fmt"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Outcome is what has become of a write that failed with ErrAmbiguous.
type Outcome struct {
	// Applied reports that the write has happened, once. Otherwise it has not happened and never will, so it is safe to run it
	// again. A write whose condition did not hold is not applied.
	Applied bool
	// Version is the version that an applied write gave its keys. It is 0 for DeleteAll, and for an Update that wrote nothing.
	Version uint64
	// Number is the result of an applied Range.Add, Range.Max or Range.Min.
	Number int64

	stamped string // see unresolved; a string keeps an Outcome comparable
}

// StampedKeys returns the keys that the calls of PutStamped in an applied write have got, in their order.
func (o Outcome) StampedKeys() [][]byte { return wire.StampedKeys([]byte(o.stamped), o.Version) }

// unresolved is what an OpError with ErrAmbiguous keeps for Resolve.
type unresolved struct {
	write     *router.Unresolved // nil: the write had no session
	noVersion bool               // the operation has no single version to report
	declined  bool               // it only checked the reads of a transaction whose function had failed
	stamped   []byte             // its stamped puts, without their values
}

// writeError is opError for a batch of steps, of which it names one by its routing key.
func writeError(op string, key, steps []byte, err error) *OpError {
	e := opError(op, keyOfStep(key), err).(*OpError)
	for _, placeholder := range wire.Placeholders(steps) {
		e.unresolved.stamped = (&wire.Sub{Code: wire.OpStampUntil, Key: placeholder}).Append(e.unresolved.stamped)
	}
	return e
}

// Resolve determines the outcome of a write or an Update that failed with ErrAmbiguous. Pass it that error, which may be wrapped.
// Resolve never applies the write. If the write has not happened yet, Resolve cancels it, so the Outcome is final. You may call
// Resolve again, and on another DB of the same cluster, for example after Close has interrupted the write.
//
// If Resolve cannot reach the shard before the deadline, it fails with ErrAmbiguous. Call it again later, with either error. If
// the outcome can never be determined, the error also matches ErrOutcomeLost. That is the case if the write had no session (see
// WithoutSessions), or if its session record is gone. A shard keeps the record for at least an hour, unless it has 32,768 of
// them. The client keeps the sessions of its last 1,024 ambiguous writes to a shard.
//
// DeleteAll is applied if it has removed all keys. Otherwise it has stopped for good, and may have removed the keys of some
// shards. Resolve fails with ErrInvalid if err is not an ErrAmbiguous from this package.
func (db *DB) Resolve(ctx context.Context, err error) (_ Outcome, failure error) {
	const op = "resolve"
	ctx, ob := db.observer.start(ctx, op)
	defer ob.end(&failure)
	e := ambiguousIn(err)
	switch {
	case e == nil:
		return Outcome{}, opError(op, nil, fmt.Errorf("pass the error of a write that failed with ErrAmbiguous, not %v: %w", err, ErrInvalid))
	case e.unresolved.write == nil:
		return Outcome{}, opError(op, e.Key, fmt.Errorf("%w: %w: the write had no session; read the keys instead", ErrAmbiguous, ErrOutcomeLost))
	case db.closed.Load():
		return Outcome{}, &OpError{Op: op, Key: e.Key, Err: fmt.Errorf("%w: %w", ErrAmbiguous, ErrClosed), unresolved: e.unresolved}
	}
	resp, applied, err := db.router.Resolve(ctx, e.unresolved.write)
	if err == nil && applied {
		if err = db.awaitStamped(ctx, e.unresolved.stamped, resp.Arg); err != nil {
			return Outcome{}, &OpError{Op: op, Key: e.Key, Err: fmt.Errorf("%w: %w", ErrAmbiguous, err), unresolved: e.unresolved}
		}
	}
	switch {
	case err != nil:
		again := opError(op, e.Key, err).(*OpError)
		again.unresolved = e.unresolved
		return Outcome{}, again
	case !applied || e.unresolved.declined:
		return Outcome{}, nil
	case e.unresolved.noVersion:
		return Outcome{Applied: true}, nil
	}
	return Outcome{Applied: true, Version: resp.Arg, Number: wire.NumberOf(resp.Payload), stamped: string(e.unresolved.stamped)}, nil
}

// ambiguousIn returns the first OpError in the tree of err that has an unknown outcome, or nil.
func ambiguousIn(err error) *OpError {
	switch e := err.(type) {
	case *OpError:
		if e.unresolved.write != nil {
			return e
		}
		if inner := ambiguousIn(e.Err); inner != nil || !errors.Is(e, ErrAmbiguous) {
			return inner
		}
		return e
	case interface{ Unwrap() error }:
		return ambiguousIn(e.Unwrap())
	case interface{ Unwrap() []error }:
		for _, joined := range e.Unwrap() {
			if found := ambiguousIn(joined); found != nil {
				return found
			}
		}
	}
	return nil
}
