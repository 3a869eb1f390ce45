package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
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
// If another writer changed something that fn read, Update runs fn again. So fn must have no side effects except through tx. Each run
// sees one state of the data, and other writers do not make its reads fail. A run that outlives the nodes' history of rows gets
// ErrSnapshotLost from a read. Update then discards that run, whatever fn returns, and also if it panics.
//
// After two conflicts, or if other writers are already waiting for a key that fn read, a transaction that writes locks the keys of its
// last run, and runs fn again. If that run loses too, later ones lock each key before they read it, so no transaction starves. Other
// writers wait until it commits, but for at most one second plus twice the duration of the last run. A transaction that writes nothing
// locks nothing, and may read any amount, like a View.
//
// Update retries until the deadline of ctx, or for the time of WithTimeout if ctx has no deadline, and then fails with
// ErrConflict. If more writers are waiting for its keys than can finish by then, it may fail earlier with ErrOverloaded. The
// writes of a transaction and the keys that it reads may take 10 MiB together, and it may scan
// 100,000 rows. A larger transaction fails with ErrInvalid. Other errors are the same as for Batch. Txn.ReturnVersion gives the version
// of the writes.
func (r *Range) Update(ctx context.Context, fn func(tx *Txn) error) error {
	return r.transact(ctx, "update", &runner{scope: r, fn: fn, writable: true, reach: keysRead})
}

// needsCommit reports whether a run has something for the shards to write or check, if its function returns result.
func (tx *Txn) needsCommit(result error) bool {
	return len(tx.conditions) > 0 || (result == nil && tx.writes.bytes > 0)
}

// steps returns the batch that commits a run. If its function has failed, that has only conditions.
func (tx *Txn) steps(result error) []byte {
	steps := tx.tracker.Reads.Conditions(append(make([]byte, 0, len(tx.conditions)+min(tx.tracker.Bytes(), base.MaxTxnSize)+tx.writes.bytes), tx.conditions...))
	if result == nil {
		steps = tx.writes.steps(steps)
	}
	return steps
}

// finishReading ends a run that needs no commit. done is false after a conflict.
func (tx *Txn) finishReading(result error) (done bool, err error) {
	if tx.tracker != nil {
		if done, err := tx.tracker.Confirm(tx.ctx); err != nil {
			return true, opError("check reads", tx.scope.lo, err)
		} else if !done {
			return false, nil
		}
	}
	if result == nil {
		tx.committed.set(0)
	}
	return true, result
}

// commit sends the steps of a run. done is false after a conflict.
func (tx *Txn) commit(steps []byte, result error) (done bool, err error) {
	if len(steps) > base.MaxTxnSize { // the bound of a page can grow after checkSize has counted it
		return true, tooLarge(tx.commitName(), nil, len(steps))
	}
	op := wire.Op{Code: wire.OpBatch, Value: steps, At: tx.tracker.Version()}
	op.SharesVersion = tx.committed == nil && wire.CounterOf(steps) != nil // a caller may use its version as a unique token
	if len(tx.tracker.Reads) > 0 && !tx.locks.started() {
		tx.scope.db.router.Anchor(&op)
	}
	resp, err := tx.locks.commit(tx.ctx, op)
	if err != nil {
		e := writeError(tx.commitName(), firstWritten(steps), steps, err)
		e.unresolved.declined, e.unresolved.noVersion = result != nil, tx.writes.bytes == 0
		return true, e
	}
	if resp.Code != wire.OK {
		f := wire.FailureOf(resp.Payload)
		if !op.Anchored { // otherwise the step is not that of the batch
			tx.changed = wire.KeyOfStep(steps, f.Step)[1:]
		}
		return tx.rejected(steps, f)
	}
	if tx.writes.bytes == 0 {
		resp.Arg = 0
	}
	if result == nil {
		tx.committed.set(resp.Arg)
		tx.writes.stamped.deliver(steps, resp.Arg)
	}
	return true, result
}

// commitName is the operation that the error of a commit names.
func (tx *Txn) commitName() string {
	if tx.retried {
		return "update"
	}
	return "commit"
}

// firstWritten returns the first key that some steps write, or their first key if they are only conditions.
func firstWritten(steps []byte) []byte {
	for _, s := range wire.Steps(steps) {
		if s.IsWrite() {
			return s.Key
		}
	}
	return wire.KeyOfStep(steps, 0)
}

// rejected reports whether a commit that has failed ends the transaction. After a conflict it does not. If a step cannot modify
// its row, another run would help only if this one had outdated reads, which other shards may not have checked.
func (tx *Txn) rejected(steps []byte, f wire.Failure) (done bool, err error) {
	if f.Cause == wire.CauseCondition {
		return false, nil
	}
	if done, err = tx.scope.db.router.Unchanged(tx.ctx, tx.tracker.Reads, math.MaxInt, func() error { return nil }); err != nil {
		return true, opError("check reads", tx.scope.lo, err)
	}
	return done, opError(tx.commitName(), wire.KeyOfStep(steps, f.Step)[1:], valueError{f.Cause})
}

// View runs fn as a read-only transaction over keys of the Range. It is strictly serializable: its reads are those of one instant
// during the call. It takes no locks, and may read any amount. The rules for fn and for deadlines are the same as for Update.
//
// View repeats the reads of the first run if their rows were changed only moments ago. If these have changed again, it runs fn once more
// on a fixed state of the whole Range. For several shards that is a Snapshot, which briefly pauses their writes. Concurrent Views of the
// Range share it. Further runs are needed only if a node fails, fn needs a shard that was slow to respond, or the nodes are out of
// room. The cost of that state grows with the shards of the Range, so choose a narrow one.
func (r *Range) View(ctx context.Context, fn func(tx *Txn) error) error {
	return r.transact(ctx, "view", &runner{scope: r, fn: fn, reach: respondingShards})
}

// transact makes runs until one ends the transaction.
func (r *Range) transact(ctx context.Context, op string, u *runner) (err error) {
	attempts, began := 0, time.Now()
	ctx, ob := r.db.observer.start(ctx, op)
	defer ob.end(&err)
	if o := r.db.observer; o != nil && o.attempts != nil {
		defer func() { o.attempts.WithLabelValues(op).Observe(float64(attempts)) }()
	}
	if r.db.closed.Load() {
		return opError(op, r.lo, ErrClosed)
	}
	_, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.db.timeout)
		defer cancel()
	}
	for done := false; !done; attempts++ {
		done, err = u.attempt(ctx, attempts)
	}
	last, ok := errors.AsType[*OpError](err)
	if !ok || !errors.Is(err, ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	// The last request blames the cluster, even if the time has gone into the function or into conflicts.
	took, limit := time.Since(began), "its deadline"
	if !hasDeadline {
		limit = fmt.Sprintf("the client's timeout of %s: give its context a deadline, raise WithTimeout, or use Read for a long reader", r.db.timeout)
	}
	switch waited := last.Elapsed > took/2; {
	case u.conflicts > 0 && waited:
		err = fmt.Errorf("%w, and its next run has failed: %w", errReadsChanged, err)
	case u.conflicts > 0:
		err = fmt.Errorf("%w: %w: no run succeeded within %s", errReadsChanged, context.DeadlineExceeded, limit)
	case waited, hasDeadline:
		return err
	default:
		err = fmt.Errorf("%w: %w: the transaction took longer than %s", ErrUnavailable, context.DeadlineExceeded, limit)
	}
	return &OpError{Op: op, Key: u.changed, Attempts: attempts, Elapsed: took, Err: err}
}
