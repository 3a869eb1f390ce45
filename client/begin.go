package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Transaction is a transaction that its caller ends, as in TiKV and FoundationDB. It reads any amount at one version, and may then
// commit, with the limits of Update. Other writers do not make its reads fail: a conflict shows at Commit.
//
// Faster writers can make it lose every time, unless it reads with Lock. The nodes keep the rows that are replaced meanwhile, until it
// ends or is garbage collected. A read of such a row fails with ErrSnapshotLost if no node still has it, for example because all
// have restarted, or have not heard from the client for a minute. The error names the cause.
// Txn says which methods are safe for concurrent use.
type Transaction struct{ *Txn }

// Begin starts a transaction over any keys; see Range.Begin.
func (db *DB) Begin(ctx context.Context) (*Transaction, error) { return db.All().Begin(ctx) }

// Begin starts a transaction over keys of the Range, which sees every write that was acknowledged before the call. That takes two
// round trips, and up to two more during writes or after an election. ctx applies to all reads of the transaction. If it has no deadline, WithTimeout applies to each request.
func (r *Range) Begin(ctx context.Context) (*Transaction, error) { return r.begin(ctx, 0) }

// BeginAt starts a transaction over any keys; see Range.BeginAt.
func (db *DB) BeginAt(ctx context.Context, version uint64) (*Transaction, error) {
	return db.All().BeginAt(ctx, version)
}

// BeginAt is Begin at the ReadVersion of another transaction, which may belong to another client. Both then see the same state. Keep
// the other one open until this one has begun, or its history may be lost. A read at a version that lies in the future fails with
// ErrInvalid. Its Commit without writes checks nothing, since its state is meant to be old.
func (r *Range) BeginAt(ctx context.Context, version uint64) (*Transaction, error) {
	if version == 0 {
		return nil, opError("begin", r.lo, fmt.Errorf("the version is 0: pass the ReadVersion of a transaction from Begin: %w", ErrInvalid))
	}
	return r.begin(ctx, version)
}

func (r *Range) begin(ctx context.Context, version uint64) (*Transaction, error) {
	tx := newTxn(ctx, r, true)
	if err := tx.openPast("begin", version); err != nil {
		return nil, err
	}
	tx.tracker = tx.state.past.NewTracker()
	return &Transaction{tx}, nil
}

// openPast gives the transaction the state of its Range at a version, or at a new one if that is 0.
func (tx *Txn) openPast(op string, version uint64) (err error) {
	r := tx.scope
	if r.db.closed.Load() {
		return opError(op, r.lo, ErrClosed)
	}
	s := &state{spans: wire.Spans{r.span()}}
	s.past, err = r.db.router.OpenPast(tx.ctx, s.spans, router.Need{Shareable: true, Confirmable: tx.writable, Version: version})
	if err != nil {
		return opError(op, r.lo, err)
	}
	tx.setState(s)
	tx.release = s.close
	return nil
}

// Commit ends the transaction, and applies its writes atomically. If something that it has read has changed, Commit writes nothing
// and fails with ErrConflict. If a method of the transaction has failed it, Commit returns that error. Other errors are the same as
// for Update.
//
// Without writes, Commit confirms that the reads are strictly serializable. That can fail only if the transaction has seen a write that
// may have been in flight while Begin ran. Within one shard, it also takes a concurrent transaction that writes, or an election, split
// or merge. A reader that is content with Read's guarantee calls Rollback.
func (t *Transaction) Commit(ctx context.Context) (err error) {
	const op = "commit"
	ctx, ob := t.scope.db.observer.start(ctx, op)
	defer ob.end(&err)
	defer t.Rollback()
	if err := t.checkSize(op, nil); err != nil {
		return err
	}
	t.ctx = ctx
	done, remedy := false, "begin it again"
	if t.needsCommit(nil) {
		steps := t.steps(nil)
		if t.versionKnown && t.state != nil && len(t.tracker.Reads) == 0 { // only a read puts the writes above its version
			if _, err := t.state.get(ctx, [][]byte{wire.KeyOfStep(steps, 0)}); errors.Is(err, ErrUnavailable) {
				return opError(op, t.scope.lo, err)
			}
		}
		done, err = t.commit(steps, nil)
	} else {
		done, err = t.finishReading(nil)
		remedy += ", or end a reader with Rollback"
	}
	if !done {
		return opError(op, t.changed, fmt.Errorf("%w: %s", errReadsChanged, remedy))
	}
	return err
}

// Rollback ends the transaction, discards its writes and releases its locks. After Commit it does nothing, so it can be deferred. Other
// goroutines may still be reading, and then get ErrInvalid.
func (t *Transaction) Rollback() {
	t.end()
	t.locks.release()
	if t.release != nil {
		t.release()
	}
}

// Read runs fn once as a read-only transaction over any keys; see Range.Read.
func (db *DB) Read(ctx context.Context, fn func(tx *Txn) error) error { return db.All().Read(ctx, fn) }

// Read is Begin, one run of fn, and Rollback, for a function that does not write. It may read any amount until ctx ends, and no writer
// waits for it.
//
// fn sees one state, which has every write that was acknowledged before the call. It has none that is sent after fn has begun, and
// keeps the order of each client's writes. Of two writes that different clients send just before fn begins, it may have only the second.
// View rules that out.
func (r *Range) Read(ctx context.Context, fn func(tx *Txn) error) (err error) {
	ctx, ob := r.db.observer.start(ctx, "read")
	defer ob.end(&err)
	tx := newTxn(ctx, r, false)
	if err := tx.openPast("read", 0); err != nil {
		return err
	}
	defer tx.release()
	result := tx.run(fn)
	return cmp.Or(tx.err, result)
}
