package client

import (
	"context"
	"errors"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

const (
	// claimAfter is the number of losses after which Update claims its keys, which means that it locks them unasked. That costs a round in each of their shards.
	claimAfter = 2
	// claimTime is how long others wait for a transaction, beyond twice the time that its function has taken before.
	claimTime = time.Second
	// quickRun is the longest first run of Update that is simply repeated if it has only read. A longer one would probably lose again.
	quickRun = 100 * time.Millisecond
	// maxStateSpans is the number of spans above which a run asks for one that has them all.
	maxStateSpans = 64
)

// reach says which keys the fixed state of a run has. A function may read other keys in each run, and a shard that it does not need
// may be down. So a reach that has failed gives way to the next one.
type reach int

const (
	keysRead reach = iota // by the last run
	respondingShards
	wholeRange
	reaches
)

// runner makes the runs of one Update or View. A writer that keeps losing claims its keys. A reader that has lost gets a fixed state
// that was the present one at an instant, which makes nobody wait for its function.
type runner struct {
	scope    *Range
	fn       func(*Txn) error
	writable bool

	writes     bool          // a run has written, so the transaction may claim
	lost       []byte        // steps on the keys that it would claim
	took       time.Duration // the last run, without its waits for locks
	born       uint64        // see router.Locks
	keysChange bool          // the keys of the last run may not be enough, so a run that claims locks all that it reads
	contended  bool          // a run has read a key that other writers were waiting for
	outlived   bool          // a run has lost its history, so the next one would probably too
	conflicts  int           // runs whose reads have changed
	changed    []byte        // see Txn
	reach      reach
	read       router.ReadSet // by the last run that has recorded its reads
}

func (u *runner) attempt(ctx context.Context, losses int) (done bool, err error) {
	tx, routes := newTxn(ctx, u.scope, u.writable), u.scope.db.router
	tx.retried = true
	if !u.writes && losses > 0 && (!u.writable || losses >= claimAfter || u.took > quickRun) {
		release, err := u.fixState(tx)
		if err != nil {
			return true, err
		}
		defer release()
	}
	if tx.state == nil {
		tx.tracker = routes.NewTracker()
		defer tx.tracker.Keep()()
	}
	tx.locks.born = u.born
	defer func() {
		tx.locks.release()
		u.born = tx.locks.born
	}()
	deadline, _ := ctx.Deadline()
	// Nobody is made to wait for a run that will not end in time.
	claims := u.writes && (losses >= claimAfter || u.contended) && time.Until(deadline) > u.took
	if claims {
		tx.locks.claim(u.lost, claimTime+2*u.took, u.keysChange)
		if u.keysChange {
			tx.tracker.Protect = tx.locks.protect
		}
	}
	began, waited := time.Now(), tx.locks.waited
	result := tx.run(u.fn)
	u.took = time.Since(began) - (tx.locks.waited - waited)
	u.writes = u.writes || tx.needsCommit(nil) || tx.locks.explicit
	if tx.tracker != nil {
		u.read = tx.tracker.Reads
	}
	if errors.As(tx.err, new(valueError)) {
		result, tx.err = tx.err, nil // like an error of fn, it counts only if the reads were consistent
	}
	switch {
	case tx.err != nil && !endsOnlyTheRun(tx.err):
		return true, tx.err
	case errors.Is(tx.err, errOutsideSnapshot):
		u.reach = (u.reach + 1) % reaches
	case tx.err != nil:
		u.outlived = u.outlived || errors.Is(tx.err, router.ErrHistoryLost)
	case !tx.needsCommit(result):
		if done, err := tx.finishReading(result); done {
			return true, err
		}
	case tx.tracker == nil, tx.tracker.Conflicts:
	case tx.contended && !tx.locks.explicit && !u.contended && losses < claimAfter && time.Until(deadline) > 2*u.took:
		u.contended = true // the commit would wait for the other writers, and then conflict with them
	default:
		if done, err := tx.commit(tx.steps(result), result); done {
			return true, err
		}
	}
	if tx.err == nil || errors.Is(tx.err, errLockedTooLate) {
		u.conflicts, u.changed = u.conflicts+1, tx.changed
	}
	u.keysChange = u.keysChange || claims || tx.locks.explicit
	if u.lost = nil; tx.locks.explicit { // it may have skipped to a key that the next run will not want
		return false, nil
	}
	u.lost = u.read.Conditions(nil)
	if len(u.lost) <= base.MaxTxnSize {
		u.lost = append(u.lost, router.WithoutSharedWrites(tx.writes.steps(nil))...)
	}
	return false, nil
}

// fixState gives a run a fixed state if it can. Unless it fails, the caller must call release.
func (u *runner) fixState(tx *Txn) (release func(), err error) {
	spans := wire.Spans{u.scope.span()}
	if u.reach == keysRead && len(u.read) > 0 {
		spans = u.read.Spans()
	}
	if len(spans) > maxStateSpans {
		spans = wire.Spans{spans.Hull()}
	}
	deadline, _ := tx.ctx.Deadline()
	ctx, cancel := context.WithTimeout(tx.ctx, time.Until(deadline)/2) // the rest is for the other ways
	defer cancel()
	s, release, err := u.scope.shareState(ctx, spans, stateKind{hasty: u.reach == respondingShards, lasting: u.outlived})
	if err == nil {
		tx.setState(s)
		return release, nil
	}
	if errors.Is(err, ErrClosed) || tx.ctx.Err() != nil {
		return nil, err
	}
	u.reach = keysRead // it may also win without a state
	return func() {}, nil
}

func (tx *Txn) setState(s *state) {
	tx.state = s
	if s.past != nil {
		tx.version = s.past.Version
	}
}
