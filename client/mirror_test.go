package client_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/node"
)

func TestWaitFollowsTheVersionOfEveryKindOfWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("k/m"))
		db, ctx := c.Client(t), t.Context()
		r, a, z := db.Prefix([]byte("k/")), []byte("k/a"), []byte("k/z")
		m := succeeds(c.Client(t).Prefix([]byte("k/")).Mirror(ctx))(t)
		defer m.Close()
		var v uint64
		into := func(version uint64, err error) error {
			v = version
			return err
		}
		update := func(fn func(*client.Txn) error) error {
			return r.Update(ctx, func(tx *client.Txn) error {
				tx.ReturnVersion(&v)
				return fn(tx)
			})
		}
		for _, w := range []struct {
			name  string
			write func() error
			a, z  string // afterwards; "" if the write leaves the key alone
		}{
			{"delete of an absent key", func() error { return into(r.DeleteWith(ctx, a)) }, "absent", ""},
			{"add", func() error { return second(r.Add(ctx, a, 5, client.ReturnVersion(&v))) }, "5", ""},
			{"max", func() error { return second(r.Max(ctx, a, 7, client.ReturnVersion(&v))) }, "7", ""},
			{"min", func() error { return second(r.Min(ctx, a, 2, client.ReturnVersion(&v))) }, "2", ""},
			{"append", func() error { return into(r.Append(ctx, a, []byte("0"))) }, "20", ""},
			{"touch", func() error { return into(r.Touch(ctx, a, time.Hour)) }, "20", ""},
			{"compare-and-delete", func() error { return into(r.CompareAndDeleteWith(ctx, a, versionOf(t, db, a))) }, "absent", ""},
			{"transaction", func() error {
				return update(func(tx *client.Txn) error { return errors.Join(tx.Add(a, 1), tx.Put(z, []byte("x"))) })
			}, "1", "x"},
			{"delete", func() error { return second(r.DeleteWith(ctx, z, client.ReturnVersion(&v))) }, "", "absent"},
			{"step of a batch", func() error {
				return second(r.Batch(ctx, client.NewBatch().Put(z, []byte("y")).Add(a, 1, client.ReturnVersion(&v))))
			}, "2", "y"},
			{"range", func() error { return into(r.Batch(ctx, client.NewBatch().DeleteRange(r.Bounds()))) }, "absent", "absent"},
			{"write in a transaction", func() error {
				return db.Update(ctx, func(tx *client.Txn) error { return tx.Add(z, 3, client.ReturnVersion(&v)) })
			}, "", "3"},
			{"range in a transaction", func() error { return update(func(tx *client.Txn) error { return tx.DeleteAll(r) }) }, "absent", "absent"},
		} {
			// The node polls for the mirror at most once a millisecond, so the mirror gets the second of two quick writes late.
			succeeds(r.Batch(ctx, client.NewBatch().Put([]byte("k/b"), nil)))(t)
			before := v
			if err := w.write(); err != nil || v <= before {
				t.Fatalf("%s: version %d after %d: %v", w.name, v, before, err)
			}
			for key, want := range map[string]string{"k/a": w.a, "k/z": w.z} {
				if want == "" {
					continue
				}
				err := m.Wait(within(t, 5*time.Second), []byte(key), v)
				got, ok := m.Get([]byte(key))
				if err != nil || ok != (want != "absent") || ok && (string(got.Bytes) != want || got.Version != v) {
					t.Fatalf("%s: %s is %q at version %d, want %s at %d: %v", w.name, key, got.Bytes, got.Version, want, v, err)
				}
			}
		}
		if err := m.Wait(within(t, time.Second), a, v+1<<32); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Wait for a version that no write has: %v", err)
		}
		before := v
		if _, err := r.CompareAndDeleteWith(ctx, a, 1, client.ReturnVersion(&v)); !errors.Is(err, client.ErrConflict) || v != before {
			t.Errorf("a conflict sets the version %d: %v", v, err)
		}
		if _, err := r.DeleteWith(ctx, a, client.TTL(time.Hour)); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a deletion with a TTL: %v", err)
		}
		if err := update(func(*client.Txn) error { return nil }); err != nil || v != 0 {
			t.Errorf("a transaction without writes has version %d: %v", v, err)
		}
	})
}

func TestChangesSignalsEveryChangeOfAMirrorAndItsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const history = 32 << 10
		c := clienttest.Start(t, clienttest.WithNodes(1),
			clienttest.WithNodeConfig(func(_ int, cfg *node.Config) { cfg.Settings.WatchHistoryBytes = history }))
		db, ctx, a := c.Client(t), t.Context(), lowKey()
		m := succeeds(db.All().Mirror(ctx))(t)
		defer m.Close()
		brief, cancel := context.WithCancel(ctx)
		changes, unread, cancelled := m.Changes(ctx), m.Changes(ctx), m.Changes(brief)
		want := func(what string, c <-chan struct{}, want string) {
			t.Helper()
			got := "nothing"
			select {
			case _, open := <-c:
				got = map[bool]string{true: "a signal", false: "the end"}[open]
			default:
			}
			if got != want {
				t.Fatalf("%s: %s, want %s", what, got, want)
			}
		}
		want("at first", changes, "a signal")
		for i, step := range []struct {
			b    *client.Batch
			want string
		}{
			{client.NewBatch().Put(a, nil).Put(highKey(), nil), "a signal"},
			{client.NewBatch().Delete(a), "a signal"},
			{client.NewBatch().Delete(a), "nothing"},
			{client.NewBatch().DeleteRange(a, highKey()), "nothing"},
			{client.NewBatch().DeleteRange(a, nil), "a signal"},
			{client.NewBatch().Put(a, make([]byte, 2*history)), "a signal"}, // the mirror has to read its rows again
			{client.NewBatch().Put(a, make([]byte, 2*history)).Delete(a), "a signal"},
		} {
			if err := m.Wait(ctx, a, succeeds(db.All().Batch(ctx, step.b))(t)); err != nil {
				t.Fatal(err)
			}
			want(fmt.Sprint("step ", i), changes, step.want)
			want(fmt.Sprint("after step ", i), changes, "nothing")
		}
		cancel()
		synctest.Wait()
		want("before the cancellation", cancelled, "a signal")
		want("after the cancellation", cancelled, "the end")
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
		if _, open := <-changes; open || !errors.Is(m.Err(), client.ErrClosed) {
			t.Errorf("after Close of the DB: open is %t, and the error %v", open, m.Err())
		}
		for _, c := range []<-chan struct{}{unread, m.Changes(ctx)} {
			want("an unread channel", c, "a signal")
			want("an unread channel", c, "the end")
		}
	})
}
