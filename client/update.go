package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/shardd/shardd/internal/base"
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
// If another writer changed something that fn read, Update runs fn again. So fn must have no side effects except through tx. Each run
// sees one state of the data. A read that would break this fails with ErrUnavailable, which fn should return. Update then discards
// the run, whatever fn returns, and also if it panics. Below cluster version 6, a discarded run may instead see inconsistent reads.
//
// After two conflicts, or if other writers are already waiting for a key that fn read, a transaction that writes claims its keys
// and runs fn again. Other writers then wait until it commits, but for at most one second plus twice the duration of the last run.
// A transaction that writes nothing claims nothing, and may read any amount, like a View.
//
// Update retries until the deadline of ctx, or for the time of WithTimeout if ctx has no deadline, and then fails with
// ErrConflict. If more writers are waiting for its keys than can finish by then, it may fail earlier with ErrOverloaded. The
// writes of a transaction and the keys that it reads may take 10 MiB together, or 4 MiB below cluster version 6, and it may scan
// 10,000 rows. A larger transaction fails with ErrInvalid. Other errors are the same as for Batch. Txn.ReturnVersion gives the version
// of the writes.
func (r *Range) Update(ctx context.Context, fn func(tx *Txn) error) error {
	return r.transact(ctx, "update", (&updater{viewer: viewer{scope: r, fn: fn}}).try)
}

// updater makes the runs of one Update.
//
// A run that conflicts at a read ends early, so it does not show whether the function writes. Claims would make writers wait for a
// reader, and a read snapshot would pause whole shards for a writer. So such a transaction gets a trial run on a past state of the keys
// that it has asked for, which makes nobody wait. Once a trial has reached its end, it either claims its keys or goes on as a View.
type updater struct {
	viewer
	writes    bool          // a run has written, so the transaction may claim
	tried     bool          // a trial run has reached its end, or is impossible
	lost      []byte        // steps on the keys that it would claim
	took      time.Duration // the last run
	contended bool          // a run has read a key that other writers were waiting for
}

func (u *updater) try(ctx context.Context, losses int) (done bool, err error) {
	tx := newTxn(ctx, u.scope, true)
	tx.retried = true
	tx.tracker.Frugal = !u.writes && !u.tried
	if !u.writes && (losses >= claimAfter || u.took > quickRun || u.tried) {
		release, err := u.fixState(tx)
		if err != nil {
			return true, err
		}
		defer release()
	}
	routes := u.scope.db.router
	var claim router.Claim
	hold := claimTime + 2*u.took
	deadline, _ := ctx.Deadline()
	// Nobody is made to wait for a run that will not end in time.
	if u.writes && (losses >= claimAfter || u.contended) && time.Until(deadline) > u.took {
		claim = routes.Claim(ctx, u.lost, min(hold, time.Until(deadline)))
		defer func() { routes.Unclaim(ctx, claim) }()
	}
	began := time.Now()
	result := tx.run(func(tx *Txn) error {
		defer routes.KeepClaim(ctx, claim, hold)()
		return u.fn(tx)
	})
	u.took = time.Since(began)
	u.writes = u.writes || tx.writes.bytes > 0 || tx.tracker.Unproven
	if errors.As(tx.err, new(valueError)) {
		result, tx.err = tx.err, nil // like an error of fn, it counts only if the reads were consistent
	}
	if tx.err != nil && !endsOnlyTheRun(tx.err) {
		return true, tx.err
	}
	if tx.err != nil || (tx.state != nil && (!tx.state.exact() || tx.needsCommit(result))) {
		u.noteLoss(tx)
		u.noteKeys(tx)
		if tx.state != nil && !u.tried && !errors.Is(tx.err, errOutsideSnapshot) {
			u.tried, u.misses = true, 0
		}
		return false, nil
	}
	steps := tx.steps(result)
	u.lost = steps[len(tx.fences):]
	// Reading again can lose to removals that no claim keeps out (T9).
	checkInLog := tx.tracker.Unproven && losses >= claimAfter && len(tx.tracker.Reads) > 1
	if !tx.needsCommit(result) && !checkInLog {
		return tx.finishReading(result)
	}
	if u.writes && tx.contended && !u.contended && losses < claimAfter && len(u.lost) > 0 && time.Until(deadline) > 2*u.took {
		u.contended = true
		return false, nil // the commit would wait for the other writers, and then conflict with them
	}
	return tx.commit(steps, &claim, result)
}

// fixState gives a state to a run of a transaction that has not written so far.
func (u *updater) fixState(tx *Txn) (release func(), err error) {
	if !u.tried {
		if u.took > quickRun { // a miss would waste much time
			u.misses = max(u.misses, 1)
		}
		if tx.state, release, err = u.shareState(tx.ctx, forTrial, false); err == nil {
			return release, nil
		}
		u.tried, u.narrow = true, true // it may still be a writer
	}
	return u.viewer.fixState(tx, false)
}

// noteKeys adds the keys of a run that could not commit to those of the next claim.
func (u *updater) noteKeys(tx *Txn) {
	steps := tx.tracker.Reads.Conditions(nil)
	if len(steps)+len(u.lost)+tx.writes.bytes < base.MaxBatchSize {
		steps = append(steps, u.lost...)
	}
	u.lost = tx.writes.steps(steps)
}

// needsCommit reports whether a run has something for the shards to write or check, if its function returns result.
func (tx *Txn) needsCommit(result error) bool {
	return len(tx.fences) > 0 || (result == nil && tx.writes.bytes > 0)
}

// steps returns the batch that commits a run. If its function has failed, that has only conditions.
func (tx *Txn) steps(result error) []byte {
	steps := tx.tracker.Reads.Conditions(append(make([]byte, 0, len(tx.fences)+min(tx.readBytes, base.MaxTxnSize)+tx.writes.bytes), tx.fences...))
	if result == nil {
		steps = tx.writes.steps(steps)
	}
	return steps
}

// finishReading ends a run that needs no commit. done is false after a conflict.
func (tx *Txn) finishReading(result error) (done bool, err error) {
	done, err = true, result
	if tx.tracker.Unproven {
		done, err = tx.confirm(result)
	}
	if done && err == nil {
		tx.committed.set(0)
	}
	return done, err
}

// commit sends the steps of a run. done is false after a conflict.
func (tx *Txn) commit(steps []byte, claim *router.Claim, result error) (done bool, err error) {
	if len(steps) > base.MaxTxnSize { // the bound of a page can grow after checkSize has counted it
		return true, tooLarge("update", nil, len(steps))
	}
	// The leader of a counter coordinates, so that it can commit the additions of many transactions together.
	op := wire.Op{Code: wire.OpBatch, Key: wire.CounterOf(steps), Arg: claim.Owner, Value: steps}
	op.SharesVersion = op.Key != nil && tx.committed == nil // a caller may use its version as a unique token
	if len(tx.tracker.Reads) > 0 && !tx.tracker.Unproven && claim.Owner == 0 {
		tx.scope.db.router.Anchor(&op)
	}
	a, _, err := tx.scope.db.do(tx.ctx, op)
	if err != nil {
		e := opError("update", wire.KeyOfStep(steps, 0)[1:], err).(*OpError)
		e.unresolved.declined, e.unresolved.noVersion = result != nil, tx.writes.bytes == 0
		return true, e
	}
	if a.Code != wire.OK {
		return tx.rejected(steps, wire.FailureOf(a.Payload))
	}
	claim.Used(steps)
	if tx.writes.bytes == 0 {
		a.Arg = 0
	}
	if result == nil {
		tx.committed.set(a.Arg)
	}
	return true, result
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
	// quickRun is the longest first run that is simply repeated after a conflict at a read. A longer one would probably lose again.
	quickRun = 100 * time.Millisecond
)

// View runs fn as a read-only transaction over keys of the Range. It is strictly serializable: its reads are those of one instant
// during the call. It takes no locks, and may read any amount. The rules for fn and for deadlines are the same as for Update.
//
// If writers end the first run, View runs fn once more on a fixed state of the whole Range. If several of its shards are busy, that
// is a Snapshot, which briefly pauses their writes. Concurrent Views of the Range share it. Further runs are needed only if a node
// fails, fn needs a shard that was slow to respond, the nodes are out of room, or the cluster is below version 6. The cost of that
// state grows with the shards of the Range, so choose a narrow one.
func (r *Range) View(ctx context.Context, fn func(tx *Txn) error) error {
	return r.transact(ctx, "view", (&viewer{scope: r, fn: fn}).try)
}

// Read runs fn once as a read-only transaction over any keys; see Range.Read.
func (db *DB) Read(ctx context.Context, fn func(tx *Txn) error) error { return db.All().Read(ctx, fn) }

// Read runs fn exactly once as a read-only transaction over keys of the Range, unless it fails before. fn sees one state, which has
// every write that was acknowledged before the call. It may read any amount until ctx ends, and no writer waits for it. If ctx has no
// deadline, WithTimeout applies to each request. Read first contacts every shard of the Range, so choose a narrow one.
//
// Read sees whole transactions, and with each of them all writes that it has read or replaced. But unlike View, it is not
// serializable. Of two other writes that are both made after the call and before fn starts, it may see only the later one.
//
// The nodes keep the rows that are replaced meanwhile, first in memory and then on disk. A read of such a row fails with ErrSnapshotLost
// if its node has failed, has given up the shard, or has run out of room. Read uses a Snapshot instead if the cluster is below version 6,
// if the client may read only a part of the Range, or if wrong clocks or very fast writes keep it from starting for about 100 ms.
func (r *Range) Read(ctx context.Context, fn func(tx *Txn) error) (err error) {
	ctx, ob := r.db.observer.start(ctx, "read")
	defer ob.end(&err)
	if r.db.closed.Load() {
		return opError("read", r.lo, ErrClosed)
	}
	s, release, err := r.shareState(ctx, wire.Spans{r.span()}, forRead, false)
	if err != nil {
		return err
	}
	defer release()
	tx := newTxn(ctx, r, false)
	tx.state = s
	if s.past != nil {
		tx.version = s.past.Version
	}
	result := tx.run(fn)
	return cmp.Or(tx.err, result)
}

// confirm reports whether the reads of a run were true together, so that its result counts.
func (tx *Txn) confirm(result error) (done bool, err error) {
	same, err := tx.scope.db.router.Unchanged(tx.ctx, tx.tracker.Reads)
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
