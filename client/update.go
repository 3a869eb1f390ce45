package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Update runs fn as a transaction over any keys; see Range.Update.
func (db *DB) Update(ctx context.Context, fn func(tx *Txn) error) error {
	return db.All().Update(ctx, fn)
}

// View runs fn as a read-only transaction over any keys; see Range.View.
func (db *DB) View(ctx context.Context, fn func(tx *Txn) error) error { return db.All().View(ctx, fn) }

// Update runs fn as a transaction over keys of the Range. If fn returns nil, its writes are committed atomically, provided that
// nothing it has read or scanned has changed. Transactions are strictly serializable with each other and with all other
// operations. If fn returns an error, nothing is written and Update returns that error.
//
// If another writer changed something that fn read, Update runs fn again. So fn must have no side effects except through tx. A
// run that conflicts may see inconsistent reads, and fn must not panic or loop forever on them. Update discards such a run
// together with its error. After two conflicts, or if other writers are already waiting for a key that fn read, the transaction
// claims its keys and runs fn again. Other writers then wait until it commits, but for at most one second plus twice the duration
// of the last run.
//
// Update retries until the deadline of ctx, or for the time of WithTimeout if ctx has no deadline, and then fails with
// ErrConflict. If more writers are waiting for its keys than can finish by then, it may fail earlier with ErrOverloaded. The
// writes of a transaction and the keys that it reads may take 4 MiB together, and it may scan 10,000 rows. A larger transaction
// fails with ErrInvalid. Other errors are the same as for Batch. Txn.ReturnVersion gives the version of the writes.
func (r *Range) Update(ctx context.Context, fn func(tx *Txn) error) error {
	var lost []byte // the steps of the last run, without its fences
	var took time.Duration
	contended := false // a run has read a key that other writers were waiting for
	return r.transact(ctx, "update", func(ctx context.Context, losses int) (bool, error) {
		var claim router.Claim
		hold := claimTime + 2*took
		deadline, _ := ctx.Deadline()
		// Nobody is made to wait for a run that will not end in time.
		if (losses >= claimAfter || contended) && time.Until(deadline) > took {
			claim = r.db.router.Claim(ctx, lost, min(hold, time.Until(deadline)))
			defer func() { r.db.router.Unclaim(ctx, claim) }()
		}
		tx, began := newTxn(ctx, r, true), time.Now()
		result := tx.run(func(tx *Txn) error {
			defer r.db.router.KeepClaim(ctx, claim, hold)()
			return fn(tx)
		})
		if took = time.Since(began); errors.As(tx.err, new(valueError)) {
			result = tx.err // like an error of fn, it counts only if the reads were consistent
		} else if tx.err != nil {
			return true, tx.err
		}
		steps := tx.reads.Conditions(slices.Clip(tx.fences))
		if result == nil {
			steps = tx.writes.steps(steps)
		}
		lost = steps[len(tx.fences):]
		if (result != nil || tx.writes.bytes == 0) && len(tx.fences) == 0 && (losses < claimAfter || len(tx.reads) <= 1) {
			done, err := tx.confirm(result)
			if done && err == nil {
				tx.committed.set(0)
			}
			return done, err
		}
		if tx.contended && !contended && losses < claimAfter && len(lost) > 0 && time.Until(deadline) > 2*took {
			contended = true
			return false, nil // the commit would wait for the other writers, and then conflict with them
		}
		a, _, err := r.db.do(ctx, wire.Op{Code: wire.OpBatch, Arg: claim.Owner, Value: steps})
		if err != nil {
			e := opError("update", wire.KeyOfStep(steps, 0)[1:], err).(*OpError)
			e.unresolved.declined, e.unresolved.noVersion = result != nil, tx.writes.bytes == 0
			return true, e
		}
		if a.Code != wire.OK {
			return tx.rejected(steps, wire.FailureOf(a.Payload))
		}
		if claim.Used(steps); tx.writes.bytes == 0 {
			a.Arg = 0
		}
		if result == nil {
			tx.committed.set(a.Arg)
		}
		return true, result
	})
}

// rejected reports whether a commit that has failed ends the transaction. After a conflict it does not. If a step cannot modify
// its row, another run would help only if this one had outdated reads, which other shards may not have checked.
func (tx *Txn) rejected(steps []byte, f wire.Failure) (done bool, err error) {
	if f.Cause == wire.CauseCondition {
		return false, nil
	}
	return tx.confirm(opError("update", wire.KeyOfStep(steps, f.Step)[1:], valueError{f.Cause}))
}

const (
	// claimAfter is the number of losses after which Update claims its keys. That costs a round in each of their shards.
	claimAfter = 2
	// claimTime is how long others wait for a transaction, beyond twice the time that its function has taken before.
	claimTime = time.Second
)

// View runs fn as a read-only transaction over keys of the Range. The reads form a consistent snapshot from some point during
// the call. View takes no locks. It validates by reading everything a second time, and runs fn again if something has changed.
// The rules for fn and for deadlines are the same as for Update.
//
// After three conflicts, or once fn has read more than 4 MiB of keys, View runs fn on a Snapshot of the keys that fn requested.
// So a View finishes even if its keys change constantly, and may read any amount of data.
func (r *Range) View(ctx context.Context, fn func(tx *Txn) error) error {
	return r.transact(ctx, "view", (&viewer{scope: r, fn: fn}).try)
}

// confirm reports whether the reads of a run were true together, so that its result counts.
func (tx *Txn) confirm(result error) (done bool, err error) {
	same, err := tx.scope.db.router.Unchanged(tx.ctx, tx.reads)
	if err != nil {
		return true, opError("check reads", tx.scope.lo, err)
	}
	return same, result
}

// transact calls try until that is done.
func (r *Range) transact(ctx context.Context, op string, try func(ctx context.Context, losses int) (done bool, err error)) (err error) {
	tries, began := 0, time.Now()
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	if o := r.db.observer; o != nil && o.tries != nil {
		defer func() { o.tries.WithLabelValues(op).Observe(float64(tries)) }()
	}
	if r.db.closed.Load() {
		return opError(op, r.lo, ErrClosed)
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.db.timeout)
		defer cancel()
	}
	for done := false; !done; tries++ {
		done, err = try(ctx, tries)
	}
	if tries > 1 && errors.Is(err, ErrUnavailable) && errors.Is(err, context.DeadlineExceeded) {
		return &OpError{Op: op, Key: r.lo, Attempts: tries, Elapsed: time.Since(began),
			Err: fmt.Errorf("%w: other writers changed the data that the transaction read, and it timed out before a retry "+
				"succeeded: %w", ErrConflict, err)}
	}
	return err
}
