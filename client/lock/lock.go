// Package lock implements distributed locks and leader election, using a row with a TTL.
//
// A process that holds a lock may be paused for longer than the TTL, and then continue as if it still held the lock. No
// distributed lock can prevent that, so the protected resource must be fenced. Fence writes to Shardd with [Lock.Batch] or
// [Lock.Check], and writes to other systems with [Lock.Token].
//
// Locks are not fair: waiters watch the row, and race to create it when it is deleted.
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
	// ErrHeld means that another holder has the lock.
	ErrHeld = errors.New("the lock is held")
	// ErrLost means that the lock was released, or was not renewed in time. Another holder may have it now.
	ErrLost = errors.New("the lock is lost")
)

// MinTTL is the shortest TTL of a lock. A lock with a TTL of 10 s or more survives the failure of a node.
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

// TryAcquire takes the lock under a key, or fails with ErrHeld. holder is the name that other processes see. If this process
// dies, the lock becomes free after ttl. If TryAcquire fails midway, it frees the lock as Release does.
func TryAcquire(ctx context.Context, db *client.DB, key []byte, holder string, ttl time.Duration) (*Lock, error) {
	if ttl < MinTTL {
		return nil, fmt.Errorf("the lock's TTL is %s, but must be at least %s: %w", ttl, MinTTL, client.ErrInvalid)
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

// Acquire is like TryAcquire, but keeps trying until ctx ends while the lock is held or the cluster is unavailable.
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

// Token returns a fencing token: the version at which the lock was acquired. Each later holder gets a higher token. Send the
// token with requests to other systems, and make them reject any token below the highest that they have seen.
func (l *Lock) Token() uint64 { return l.token }

// Batch returns a batch that is applied only if the lock is still held. Otherwise the batch fails with a client.ConflictError
// for step 0.
func (l *Lock) Batch() *client.Batch { return client.NewBatch().IfValue(l.key, l.value) }

// Check makes a transaction commit only if the lock is still held, and fails with ErrLost if it is not. It may be called at any
// point in the transaction. Renewals of the lock neither conflict with an Update nor wait for it.
func (l *Lock) Check(tx *client.Txn) error {
	err := tx.IfValue(l.key, l.value)
	if errors.Is(err, client.ErrConflict) {
		return ErrLost
	}
	return err
}

// Release frees the lock, or fails with ErrLost if the lock was no longer held. After any other error, the lock becomes free
// within its TTL. Release keeps trying for up to a second after ctx has ended, so you can defer it with the context of your
// work.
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
