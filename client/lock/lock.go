// Package lock has locks and leader election on a row with a TTL.
//
// A holder may be paused for longer than its TTL, and wake up in the belief that it still holds. No lock can prevent that. So
// what a lock protects has to be fenced: writes to Shardd by [Lock.Batch] or [Lock.Check], and other systems by [Lock.Token].
//
// Waiters watch the row, and race for it when it goes. They have no order.
package lock

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
)

var (
	// ErrHeld says that somebody else has the lock.
	ErrHeld = errors.New("the lock is held")
	// ErrLost says that the lock was released, or not renewed in time. Somebody else may have it.
	ErrLost = errors.New("the lock is lost")
)

// MinTTL is the shortest TTL of a lock. One of 10 s or more outlasts the failure of a node.
const MinTTL = time.Second

// retryPause is the time between two tries while the cluster does not answer.
const retryPause = 100 * time.Millisecond

// Lock is a lock that was acquired. It renews itself until Release. It is safe for concurrent use.
type Lock struct {
	rows  *client.Range
	key   []byte
	value []byte // a random id, a blank, and the holder's name
	ttl   time.Duration
	token uint64

	held    context.Context
	end     context.CancelCauseFunc
	stopped chan struct{}
}

// TryAcquire takes the lock under a key, or fails with ErrHeld. Others see holder as its name. If the process dies, the lock
// is free after ttl. If TryAcquire fails midway, it frees the lock as Release does.
func TryAcquire(ctx context.Context, db *client.DB, key []byte, holder string, ttl time.Duration) (*Lock, error) {
	if ttl < MinTTL {
		return nil, fmt.Errorf("lock with a TTL of %s, at least %s: %w", ttl, MinTTL, client.ErrInvalid)
	}
	l := &Lock{rows: db.All(), key: bytes.Clone(key), value: []byte(rand.Text() + " " + holder), ttl: ttl, stopped: make(chan struct{})}
	sent := time.Now()
	token, err := l.rows.CompareAndSwapWith(ctx, key, 0, l.value, client.TTL(ttl), client.ReturnValue())
	if c, ok := errors.AsType[*client.ConflictError](err); ok && c.Value != nil && c.Value.Exists() {
		return nil, fmt.Errorf("%w by %q", ErrHeld, holderIn(c.Value.Bytes))
	} else if ok {
		return nil, ErrHeld
	} else if errors.Is(err, client.ErrAmbiguous) {
		_ = l.free(ctx) // the row expires otherwise
		return nil, err
	} else if err != nil {
		return nil, err
	}
	for time.Since(sent) > ttl/2 { // the write has waited for a leader, and there is no telling how much of the TTL is left
		sent = time.Now()
		if _, err := l.rows.Batch(ctx, l.Batch().Touch(l.key, ttl)); errors.Is(err, client.ErrConflict) {
			return nil, ErrHeld
		} else if err != nil {
			_ = l.free(ctx) // the row expires otherwise
			return nil, err
		}
	}
	l.token = token
	l.held, l.end = context.WithCancelCause(context.WithoutCancel(ctx))
	go l.renew(sent)
	return l, nil
}

// Acquire is TryAcquire that waits until ctx ends, for other holders and for a cluster that does not answer.
func Acquire(ctx context.Context, db *client.DB, key []byte, holder string, ttl time.Duration) (*Lock, error) {
	for {
		l, err := TryAcquire(ctx, db, key, holder, ttl)
		switch {
		case errors.Is(err, ErrHeld):
			if err := awaitFree(ctx, db, key); err != nil {
				return nil, err
			}
		case !mayPass(err) || !ctxutil.Sleep(ctx, retryPause):
			return l, err
		}
	}
}

func awaitFree(ctx context.Context, db *client.DB, key []byte) error {
	for h, err := range Observe(ctx, db, key) {
		if err != nil || !h.Held {
			return err
		}
	}
	return nil
}

func mayPass(err error) bool {
	return errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrAmbiguous) || errors.Is(err, client.ErrOverloaded)
}

// renew counts each TTL from before its write was sent, so that the holder gives up before the row expires.
func (l *Lock) renew(sent time.Time) {
	defer close(l.stopped)
	for ctxutil.Sleep(l.held, time.Until(sent.Add(l.ttl/3))) {
		ctx, cancel := context.WithDeadline(l.held, sent.Add(l.ttl))
		var err error
		for again := true; again; again = mayPass(err) && ctxutil.Sleep(ctx, retryPause) {
			sent = time.Now()
			_, err = l.rows.Batch(ctx, l.Batch().Touch(l.key, l.ttl))
		}
		if cancel(); err != nil {
			l.end(fmt.Errorf("%w: %w", ErrLost, err))
		}
	}
}

// Context ends when the lock is released or may have expired. Its cause wraps ErrLost.
func (l *Lock) Context() context.Context { return l.held }

// Token returns the version at which the lock was acquired. Each later holder has a higher one. Send it along to other systems,
// and have them refuse a token below the highest that they have seen.
func (l *Lock) Token() uint64 { return l.token }

// Batch returns a batch that happens only while the lock is held. Otherwise it fails with a client.ConflictError of step 0.
func (l *Lock) Batch() *client.Batch { return client.NewBatch().IfValue(l.key, l.value) }

// Check has a transaction commit only while the lock is held, or fails with ErrLost. It may be called at any point of the
// transaction. Renewals of the lock do not disturb an Update, and do not wait for it.
func (l *Lock) Check(tx *client.Txn) error {
	err := tx.IfValue(l.key, l.value)
	if errors.Is(err, client.ErrConflict) {
		return ErrLost
	}
	return err
}

// Release frees the lock, or fails with ErrLost if it was not held any more. After any other error it is free within its TTL.
// Release goes on for up to a second after ctx has ended, so it may be deferred with the context of the work.
func (l *Lock) Release(ctx context.Context) error {
	l.end(fmt.Errorf("%w: released", ErrLost))
	<-l.stopped
	return l.free(ctx)
}

// releaseGrace is how long a release outlasts its context.
const releaseGrace = time.Second

// free deletes the row if it is still that of this lock.
func (l *Lock) free(ctx context.Context) error {
	late, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() {
		ctxutil.Sleep(late, releaseGrace)
		cancel()
	})()
	bounded := late
	if deadline, ok := ctx.Deadline(); ok { // without one, the timeout of the client applies
		var stop context.CancelFunc
		bounded, stop = context.WithTimeout(late, max(time.Until(deadline), 0)+releaseGrace)
		defer stop()
	}
	_, err := l.rows.Batch(bounded, l.Batch().Delete(l.key))
	if errors.Is(err, client.ErrConflict) {
		return ErrLost
	}
	return err
}
