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
