package lock_test

import (
	"context"
	"errors"
	"iter"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/client/lock"
)

func start(t *testing.T) (context.Context, *client.DB) {
	db := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithSplits([]byte("m"))).Client(t)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	t.Cleanup(cancel)
	return ctx, db
}

func is(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("%v, want %v", err, want)
	}
}

func TestLocks(t *testing.T) {
	t.Run("a holder that does not know of its loss is fenced", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ctx, db := start(t)
			key := []byte("fenced")
			next, stop := iter.Pull2(lock.Observe(ctx, db, key))
			defer stop()
			sees := func(name string) {
				t.Helper()
				if h, err, _ := next(); err != nil || h != (lock.Holder{Held: name != "", Name: name}) {
					t.Fatalf("%+v, want %q: %v", h, name, err)
				}
			}
			sees("")
			ada, err := lock.Acquire(ctx, db, key, "ada l", time.Hour)
			is(t, err, nil)
			sees("ada l")
			is(t, db.Update(ctx, ada.Check), nil)
			if _, err = lock.TryAcquire(ctx, db, key, "bob", time.Hour); !errors.Is(err, lock.ErrHeld) || !strings.Contains(err.Error(), "ada l") {
				t.Fatal(err)
			}
			_, err = db.All().Touch(ctx, key, 100*time.Millisecond)
			is(t, err, nil)
			bob, err := lock.Acquire(ctx, db, key, "bob", time.Hour)
			if is(t, err, nil); bob.Token() <= ada.Token() {
				t.Errorf("token %d after %d", bob.Token(), ada.Token())
			}
			sees("")
			sees("bob")
			_, err = db.All().Batch(ctx, ada.Batch().Put([]byte("z"), nil))
			is(t, err, client.ErrConflict)
			is(t, db.Update(ctx, ada.Check), lock.ErrLost)
			is(t, ada.Release(ctx), lock.ErrLost)
			is(t, bob.Release(ctx), nil)
			sees("")
		})
	})

	// Each transaction takes most of the lock's TTL, and loses twice to another writer so that it claims its keys.
	key := []byte("lock")
	for name, fence := range map[string]func(*client.Txn, *lock.Lock, func()) error{
		"Check comes first": func(tx *client.Txn, l *lock.Lock, work func()) error { defer work(); return l.Check(tx) },
		"Check comes last":  func(tx *client.Txn, l *lock.Lock, work func()) error { work(); return l.Check(tx) },
		"its row is read": func(tx *client.Txn, _ *lock.Lock, work func()) error {
			work()
			_, err := tx.Get(key)
			return err
		},
	} {
		t.Run("a claim does not starve the lock if "+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, db := start(t)
				l, err := lock.Acquire(ctx, db, key, "ada", 5*time.Second)
				is(t, err, nil)
				runs := 0
				is(t, db.Update(ctx, func(tx *client.Txn) error {
					_, _ = tx.Get([]byte("a"))
					runs++
					if runs <= 2 {
						_, _ = db.All().Add(ctx, []byte("a"), 1)
					} else {
						go lock.TryAcquire(ctx, db, key, "bob", time.Hour) // waits in front of the renewal, if the row is claimed
					}
					return errors.Join(tx.Put([]byte("z"), nil), fence(tx, l, func() { time.Sleep(4900 * time.Millisecond) }))
				}), nil)
				if runs != 3 {
					t.Errorf("%d runs, want 3", runs)
				}
				is(t, l.Context().Err(), nil)
				is(t, l.Release(ctx), nil)
			})
		})
	}

	t.Run("a fenced write that waits for a claim does not starve the lock", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ctx, db := start(t)
			l, err := lock.Acquire(ctx, db, key, "ada", lock.MinTTL)
			is(t, err, nil)
			hot, runs, fenced := []byte("a"), 0, make(chan error, 1)
			is(t, db.Update(ctx, func(tx *client.Txn) error {
				_, _ = tx.Get(hot)
				runs++
				if runs <= 2 {
					_, _ = db.All().Add(ctx, hot, 1)
				} else if runs == 3 {
					go func() {
						_, err := db.All().Batch(ctx, l.Batch().Delete(hot))
						fenced <- err
					}()
				}
				time.Sleep(4 * time.Second)
				return tx.Put(hot, nil)
			}), nil)
			is(t, context.Cause(l.Context()), nil)
			is(t, <-fenced, nil)
			is(t, l.Release(ctx), nil)
		})
	})

	t.Run("a transaction that goes on after a failed Check depends on that result", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ctx, db := start(t)
			l, err := lock.Acquire(ctx, db, key, "ada", time.Hour)
			is(t, err, nil)
			row, err := db.All().Get(ctx, key)
			is(t, err, nil)
			is(t, db.All().Delete(ctx, key), nil)
			is(t, db.Update(ctx, func(tx *client.Txn) error {
				if l.Check(tx) == nil {
					return nil
				}
				_, err := db.All().Put(ctx, key, row.Bytes) // from now on Check succeeds
				return errors.Join(err, tx.Put([]byte("abandoned"), nil))
			}), nil)
			_, err = db.All().Get(ctx, []byte("abandoned"))
			is(t, err, client.ErrNotFound)
			is(t, l.Release(ctx), nil)
		})
	})

	t.Run("a transaction does not commit if the lock is lost after Check", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ctx, db := start(t)
			l, err := lock.Acquire(ctx, db, key, "ada", time.Hour)
			is(t, err, nil)
			is(t, db.View(ctx, l.Check), nil)
			is(t, db.Update(ctx, func(tx *client.Txn) error {
				defer l.Release(ctx)
				return errors.Join(l.Check(tx), tx.Put([]byte("z"), nil))
			}), lock.ErrLost)
			_, err = db.All().Get(ctx, []byte("z"))
			is(t, err, client.ErrNotFound)
			is(t, db.View(ctx, l.Check), lock.ErrLost)
		})
	})

	t.Run("a context that has ended leaves no lock behind", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, clienttest.WithNodes(1))
			db := c.Client(t)
			c.SetLatency(10 * time.Millisecond)
			acquire := func(limit time.Duration) (context.Context, context.CancelFunc, *lock.Lock, error) {
				ctx, cancel := context.WithTimeout(t.Context(), limit)
				t.Cleanup(cancel)
				l, err := lock.TryAcquire(ctx, db, key, "ada", time.Hour)
				return ctx, cancel, l, err
			}
			ctx, cancel, l, err := acquire(time.Minute)
			is(t, err, nil)
			cancel()
			is(t, l.Release(ctx), nil)

			ctx, _, l, err = acquire(time.Second)
			is(t, err, nil)
			<-ctx.Done()
			is(t, l.Release(ctx), nil)

			_, _, _, err = acquire(15 * time.Millisecond) // the write arrives, and its response is too late
			is(t, err, client.ErrAmbiguous)

			ctx, cancel, l, err = acquire(time.Minute)
			is(t, err, nil)
			c.Isolate(c.Nodes()[0])
			cancel()
			began := time.Now()
			if err := l.Release(ctx); err == nil || time.Since(began) > time.Second {
				t.Errorf("without a cluster, Release returns %v after %s", err, time.Since(began))
			}
		})
	})

	t.Run("the key may have the maximum length", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ctx, db := start(t)
			long := []byte(strings.Repeat("k", 4096))
			ada, err := lock.Acquire(ctx, db, long, "ada", time.Hour)
			is(t, err, nil)
			is(t, db.Update(ctx, ada.Check), nil)
			time.AfterFunc(time.Second, func() { _ = ada.Release(ctx) })
			bob, err := lock.Acquire(ctx, db, long, "bob", time.Hour)
			is(t, err, nil)
			is(t, bob.Release(ctx), nil)
		})
	})

	t.Run("a leader renews, hears of its loss and stands again", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ctx, db := start(t)
			key, deposed := []byte("leader"), false
			is(t, lock.Campaign(ctx, db, key, "ada", lock.MinTTL, func(leading context.Context, l *lock.Lock) error {
				if deposed {
					return nil
				}
				for ev, err := range db.Key(key).Watch(leading) {
					if deposed = deposed || ev.Kind == client.EventPut && ev.Version > l.Token(); err != nil {
						is(t, context.Cause(leading), lock.ErrLost)
					} else if deposed && ev.Kind == client.EventPut {
						is(t, db.All().Delete(ctx, key), nil)
					}
				}
				return leading.Err()
			}), nil)
		})
	})
}
