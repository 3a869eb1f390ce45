package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Lock waits until no other transaction has locked the keys, locks them, and returns their present values as MultiGet does. It is
// SELECT FOR UPDATE. The keys need not exist, and the caller must be allowed to read and write them. Other locks and writes of the keys
// then wait until the transaction ends. Reads do not.
//
// Transactions get their turns in the order of their first locks. If the deadline comes first, Lock fails with ErrConflict. It also does
// if something has changed that the transaction read earlier, so lock before you read. Update then runs its function again.
//
// No order of calls deadlocks: while a transaction waits for more keys, an older one may take those that it has. A lock is also lost in
// an election or a split, and 5 s after the client has died or the context has ended. The commit still checks the reads, so a lost lock
// can only cause a conflict. Lock and its variants must not run concurrently with other methods.
func (tx *Txn) Lock(keys ...[]byte) ([]Value, error) {
	values, _, err := tx.lock("lock", keys, func(l *router.Locks, steps []byte) (bool, error) { return true, l.Acquire(tx.ctx, steps) })
	return values, err
}

// TryLock is Lock without waiting. If any of the keys is taken, it locks none and returns false, and the transaction can go on.
func (tx *Txn) TryLock(keys ...[]byte) (_ []Value, ok bool, _ error) {
	return tx.lock("try-lock", keys, func(l *router.Locks, steps []byte) (bool, error) { return l.Try(tx.ctx, steps) })
}

// LockFirst locks and returns the first row of r that no transaction has locked, not even this one. It returns ErrNotFound if there is
// none. It is SELECT FOR UPDATE SKIP LOCKED, with which many consumers share a queue. The transaction depends only on that row.
func (tx *Txn) LockFirst(r *Range) (Row, error) {
	const op = "lock-first"
	if err := tx.scope.covers(r); err != nil {
		return Row{}, tx.fail(opError(op, r.lo, err))
	}
	if err := tx.beginLock(op, r.lo); err != nil {
		return Row{}, err
	}
	var row Value
	var key []byte
	err := tx.locks.use(func(l *router.Locks) (err error) {
		span, _ := r.span().Shortened()
		key, err = l.First(tx.ctx, span, func(key []byte) (bool, error) {
			values, err := tx.get([][]byte{key[1:]}, func(keys [][]byte) ([]Value, error) { return tx.getPresent(keys, true) })
			if err == nil {
				row = values[0]
			}
			return row.Exists(), err
		})
		return err
	})
	switch {
	case err != nil:
		return Row{}, tx.fail(opError(op, r.lo, conflictIn(r.explainDenial(tx.ctx, err))))
	case key == nil:
		return Row{}, opError(op, r.lo, ErrNotFound)
	}
	return Row{Key: bytes.Clone(key[1:]), Value: row.Bytes, Version: row.Version, Expires: row.Expires}, nil
}

// lock reads keys if take has locked them.
func (tx *Txn) lock(op string, keys [][]byte, take func(*router.Locks, []byte) (bool, error)) (_ []Value, ok bool, err error) {
	var steps []byte
	for _, key := range keys {
		if err := tx.fail(tx.scope.check(op, key, nil)); err != nil {
			return nil, false, err
		}
		steps = append(steps, router.LockSteps(base.UserKey(key))...)
	}
	if len(keys) == 0 {
		return nil, true, tx.fail(nil)
	}
	if err := tx.beginLock(op, keys[0]); err != nil {
		return nil, false, err
	}
	err = tx.locks.use(func(l *router.Locks) (err error) {
		ok, err = take(l, steps)
		return err
	})
	if err != nil {
		return nil, false, tx.fail(opError(op, keys[0], conflictIn(err)))
	} else if !ok {
		return nil, false, nil
	}
	values, err := tx.get(keys, func(keys [][]byte) ([]Value, error) { return tx.getPresent(keys, false) })
	return values, err == nil, err
}

// beginLock prepares the transaction for a lock that its caller asks for.
func (tx *Txn) beginLock(op string, key []byte) error {
	tx.beginRead()
	if err := tx.checkWritable(op, key); err != nil {
		return err
	}
	if tx.scope.db.closed.Load() {
		return tx.fail(opError(op, key, ErrClosed))
	}
	if !tx.retried && !tx.locks.explicit {
		runtime.AddCleanup(tx, (*txnLocks).abandon, tx.locks)
	}
	tx.locks.makeExplicit()
	switch {
	case tx.tracker == nil: // the run has a fixed state, which the next one will not
		return tx.fail(opError(op, key, errLockedTooLate))
	case tx.tracker.Bytes() > base.MaxTxnSize:
		return tx.fail(tooLarge(op, key, tx.tracker.Bytes()))
	}
	return nil
}

// getPresent is getStored for keys that have just been locked. With onlyRows, the transaction does not depend on those that are absent.
func (tx *Txn) getPresent(keys [][]byte, onlyRows bool) ([]Value, error) {
	tx.state = nil // Peek reads the present from now on
	values, err := valuesOf(tx.tracker.GetPresent(tx.ctx, keys, onlyRows))
	return values, conflictIn(err)
}

// errLockedTooLate is the conflict that a lock finds before the commit.
var errLockedTooLate = fmt.Errorf("%w: lock keys before you read others", errReadsChanged)

// conflictIn gives the errors of locks that other transactions have caused their public form.
func conflictIn(err error) error {
	switch {
	case errors.Is(err, router.ErrOutdated), errors.Is(err, router.ErrLockLost):
		return errLockedTooLate
	case errors.Is(err, router.ErrLockTimeout):
		return fmt.Errorf("%w: %w: %w", ErrConflict, context.DeadlineExceeded, router.ErrLockTimeout)
	}
	return err
}

// renewLocksEvery leaves time for two more renewals before a lock ends.
const renewLocksEvery = wire.MaxClaim / 3

// txnLocks has the locks of a Transaction or of one run, and renews them. Most runs never use it, so it starts with the first lock.
type txnLocks struct {
	ctx  context.Context
	db   *DB
	born uint64 // of an earlier run, or 0

	explicit  bool // the caller has asked for a lock
	abandoned atomic.Bool

	mu     ctxutil.Mutex // nil until the start; guards the rest against the timer and concurrent reads
	held   *router.Locks
	timer  *time.Timer   // nil: nothing is renewed
	until  time.Time     // when the locks end that only Update has asked for
	waited time.Duration // for locks
}

func (t *txnLocks) started() bool { return t.mu != nil }
func (t *txnLocks) abandon()      { t.abandoned.Store(true) }

func (t *txnLocks) start() {
	t.mu, t.held = ctxutil.NewMutex(), t.db.router.NewLocks()
	t.held.Born = t.born
}

// makeExplicit has all locks last until the transaction ends.
func (t *txnLocks) makeExplicit() {
	if !t.started() {
		t.start()
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.explicit, t.held.Deadline = true, time.Time{}
}

// claim locks the keys of some steps before a run of Update. It makes others wait for at most hold, not counting its own waits.
func (t *txnLocks) claim(steps []byte, hold time.Duration, exclusive bool) {
	t.start()
	t.until, t.held.Exclusive = time.Now().Add(hold), exclusive
	t.held.Deadline, _ = t.ctx.Deadline()
	t.protect(steps)
}

// protect locks keys for a run of Update. Without them, it may only need another run.
func (t *txnLocks) protect(steps []byte) {
	_ = t.use(func(l *router.Locks) error {
		if l.Hold <= 0 || l.Covers(steps) {
			return nil
		}
		return l.Acquire(t.ctx, steps)
	})
}

// use calls a function that takes locks.
func (t *txnLocks) use(take func(*router.Locks) error) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	began := time.Now()
	t.held.Hold = t.holdLocked()
	err := take(t.held)
	t.until, t.waited = t.until.Add(time.Since(began)), t.waited+time.Since(began)
	if t.timer == nil {
		t.timer = time.AfterFunc(renewLocksEvery, t.renew)
	}
	return err
}

// holdLocked returns how long a lock should last from now on.
func (t *txnLocks) holdLocked() time.Duration {
	hold := wire.MaxClaim
	if deadline, ok := t.ctx.Deadline(); ok {
		hold = min(hold, time.Until(deadline))
	}
	if !t.explicit {
		hold = min(hold, time.Until(t.until))
	}
	return max(hold, 0)
}

func (t *txnLocks) renew() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.held.Hold = t.holdLocked()
	if t.timer == nil || t.held.Hold == 0 || t.ctx.Err() != nil || t.abandoned.Load() || t.db.closed.Load() {
		t.timer = nil
		return
	}
	t.timer.Reset(renewLocksEvery)
	ctx, cancel := context.WithTimeout(t.ctx, renewLocksEvery) // a shard that does not respond must not delay the next renewal
	defer cancel()
	t.held.Renew(ctx)
}

func (t *txnLocks) stopLocked() {
	if t.timer != nil {
		t.timer.Stop()
		t.timer = nil
	}
}

// commit sends the batch that commits the transaction.
func (t *txnLocks) commit(ctx context.Context, op wire.Op) (wire.Response, error) {
	if !t.started() || t.db.closed.Load() {
		resp, _, err := t.db.do(ctx, op)
		return resp, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stopLocked()
	resp, err := t.held.Commit(ctx, op)
	return resp, conflictIn(err)
}

// release gives up what a commit has left. It is idempotent.
func (t *txnLocks) release() {
	if !t.started() {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stopLocked()
	t.held.Release(t.ctx)
	t.born = t.held.Born
}
