package client

import (
	"context"
	"fmt"

	"github.com/shardd/shardd/router"
)

// Transaction is a transaction for a program with a retry loop of its own. It has the guarantees and limits of one run of Update. A
// read or Commit fails with ErrConflict where Update would run its function again.
//
// The nodes hold nothing for a Transaction before its Commit, so it is harmless to abandon one. It never claims keys, so faster
// writers can starve it. It is not safe for concurrent use.
type Transaction struct{ *Txn }

// Begin starts a transaction over any keys; see Range.Begin.
func (db *DB) Begin(ctx context.Context) (*Transaction, error) { return db.All().Begin(ctx) }

// Begin starts a transaction over keys of the Range. It sends no request. ctx applies to all reads of the transaction. If it has no
// deadline, WithTimeout applies to each request.
func (r *Range) Begin(ctx context.Context) (*Transaction, error) {
	if r.db.closed.Load() {
		return nil, opError("begin", r.lo, ErrClosed)
	}
	return &Transaction{newTxn(ctx, r, true)}, nil
}

// Commit ends the transaction, and applies its writes atomically. If something that it has read has changed, Commit writes nothing
// and fails with ErrConflict. If a method of the transaction has failed it, Commit returns that error. Other errors are the same as
// for Update.
func (t *Transaction) Commit(ctx context.Context) (err error) {
	const op = "commit"
	ctx, ob := t.scope.db.observer.start(ctx, op)
	defer ob.end(&err)
	defer t.Rollback()
	if err := t.checkSize(op, nil); err != nil {
		return err
	}
	t.ctx = ctx
	var done bool
	if t.needsCommit(nil) {
		done, err = t.commit(t.steps(nil), &router.Claim{}, nil)
	} else {
		done, err = t.finishReading(nil)
	}
	if !done {
		return opError(op, t.scope.lo, fmt.Errorf("%w: %w", ErrConflict, router.ErrOutdated))
	}
	return err
}

// Rollback ends the transaction, and discards its writes. After Commit it does nothing, so it can be deferred.
func (t *Transaction) Rollback() { t.end() }
