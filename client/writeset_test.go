package client_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
)

// A Batch runs the same steps on other keys, so the shards are the model for what the transaction reads and commits.
func testModifyingStepsMatchThoseOfABatch(t *testing.T, c txnCase) {
	rnd, ctx, names := rand.New(rand.NewPCG(1, 2)), t.Context(), []string{"a", "i", "q"}
	model, modelKey := c.db.Prefix([]byte("model/")), func(name string) []byte { return []byte("model/" + name) }
	rows := func(scan func(func(client.Row, error) bool)) (out []string) {
		for row, err := range scan {
			if err != nil {
				t.Fatal(err)
			}
			out = append(out, fmt.Sprintf("%s=%s", row.Key[len(row.Key)-1:], row.Value))
		}
		return out
	}
	stored := func(r *client.Range) (out []string) {
		for row, err := range r.Scan(ctx, client.WithExpiry()) {
			hours := max(time.Until(row.Expires).Round(time.Hour), 0)
			out = append(out, fmt.Sprintf("%s=%s for %s (%v)", row.Key[len(row.Key)-1:], row.Value, hours, err))
		}
		return out
	}
	for round := range 120 {
		var log []string
		err := c.Update(ctx, func(tx *client.Txn) error {
			for range 1 + rnd.IntN(7) {
				name, n, ttl := names[rnd.IntN(len(names))], rnd.Int64N(9), time.Duration(1+rnd.IntN(9))*time.Hour
				key, mk, b, digit := c.key(name), modelKey(name), client.NewBatch(), fmt.Append(nil, n)
				opts := [][]client.WriteOption{nil, {client.TTL(ttl)}, {client.KeepTTL()}}[rnd.IntN(3)]
				kind := rnd.IntN(12)
				log = append(log, fmt.Sprint(kind, name))
				var err error
				switch kind {
				case 0, 1:
					err, b = tx.Add(key, n, opts...), b.Add(mk, n, opts...)
				case 2:
					err, b = tx.Max(key, n, opts...), b.Max(mk, n, opts...)
				case 3:
					err, b = tx.Min(key, n, opts...), b.Min(mk, n, opts...)
				case 4, 5:
					err, b = tx.Append(key, digit, opts...), b.Append(mk, digit, opts...)
				case 6:
					err, b = tx.PutWith(key, digit, opts...), b.PutWith(mk, digit, opts...)
				case 7:
					err, b = tx.Delete(key), b.Delete(mk)
				case 8:
					err, b = tx.DeleteAll(c.db.Prefix(key)), b.Delete(mk)
				case 9:
					if got, want := tx.Touch(key, ttl), second(model.Touch(ctx, mk, ttl)); (got == nil) != (want == nil) {
						return fmt.Errorf("touch: %v, want %v", got, want)
					}
				case 10:
					got, _ := tx.Get(key)
					if want, _ := model.Get(ctx, mk); got.Exists() != want.Exists() || string(got.Bytes) != string(want.Bytes) {
						return fmt.Errorf("get: %q, want %q", got.Bytes, want.Bytes)
					}
				case 11:
					o := []client.ScanOption{client.Limit(int(n % 3)), []client.ScanOption{client.Reverse(), client.KeysOnly()}[n%2]}[:1+n/5]
					if got, want := rows(tx.Scan(c.Range, o...)), rows(model.Scan(ctx, o...)); !slices.Equal(got, want) {
						return fmt.Errorf("scan: %q, want %q", got, want)
					}
				}
				if err == nil && b.Len() > 0 {
					_, err = model.Batch(ctx, b)
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
		if got, want := stored(c.Range), stored(model); err != nil || !slices.Equal(got, want) {
			t.Fatalf("round %d with the steps %v leaves %q, want %q: %v", round, log, got, want, err)
		}
	}
}

func testBlindWritesDoNotConflict(t *testing.T, c txnCase) {
	const writers = 16
	c.put(t, "q")
	var runs atomic.Int32
	var wg sync.WaitGroup
	for range writers {
		wg.Go(func() {
			if err := c.Update(t.Context(), func(tx *client.Txn) error {
				runs.Add(1)
				defer time.Sleep(time.Millisecond)
				return errors.Join(tx.Add(c.key("a"), 1), tx.Append(c.key("i"), []byte("1")), tx.Touch(c.key("q"), time.Hour))
			}); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if sum, ones := numberAt(t, c.db, c.key("a")), numberAt(t, c.db, c.key("i")); runs.Load() != writers || sum != writers || ones != 1111111111111111 {
		t.Errorf("%d runs leave %d and %d", runs.Load(), sum, ones)
	}

	// A transaction depends on a sum that it has read, and on the existence of a row that it has touched.
	for name, test := range map[string]struct {
		fn      func(*client.Txn) error
		disturb *client.Batch
		want    error
	}{
		"add": {
			fn:      func(tx *client.Txn) error { return errors.Join(tx.Add(c.key("a"), 1), second(tx.Get(c.key("a")))) },
			disturb: client.NewBatch().Add(c.key("a"), 1),
		},
		"touch": {
			fn: func(tx *client.Txn) error {
				return errors.Join(tx.Touch(c.key("q"), time.Hour), tx.Put(c.key("q"), nil))
			},
			disturb: client.NewBatch().Delete(c.key("q")), want: client.ErrNotFound,
		},
	} {
		runs := 0
		err := c.Update(t.Context(), func(tx *client.Txn) error {
			runs++
			if runs == 1 {
				defer func() { succeeds(c.Batch(t.Context(), test.disturb))(t) }()
			}
			return test.fn(tx)
		})
		if runs != 2 || !errors.Is(err, test.want) {
			t.Errorf("%s: %d runs: %v", name, runs, err)
		}
	}
}

func testAStepThatCannotModifyItsRowFailsTheTxn(t *testing.T, c txnCase) {
	text, most, marker := c.key("a"), c.key("i"), c.key("z")
	succeeds(c.Batch(t.Context(), client.NewBatch().Put(text, []byte("text")).Add(most, math.MaxInt64)))(t)
	for name, fn := range map[string]func(*client.Txn) error{
		"at the commit": func(tx *client.Txn) error { return tx.Add(text, 1) },
		"overflow":      func(tx *client.Txn) error { return tx.Add(most, 1) },
		"too long":      func(tx *client.Txn) error { return tx.Append(text, make([]byte, 1<<20)) },
		"in a get":      func(tx *client.Txn) error { return errors.Join(tx.Add(text, 1), second(tx.Get(text))) },
		"own value":     func(tx *client.Txn) error { return errors.Join(tx.Put(most, nil), tx.Add(most, 1)) },
		"no TTL":        func(tx *client.Txn) error { return tx.Touch(text, 0) },
	} {
		runs := 0
		err := c.Update(t.Context(), func(tx *client.Txn) error {
			runs++
			_ = fn(tx) // the transaction fails whatever its function returns
			return tx.Put(marker, nil)
		})
		if !errors.Is(err, client.ErrInvalid) || runs != 1 || versionOf(t, c.db, marker) != 0 {
			t.Errorf("%s: %d runs: %v", name, runs, err)
		}
	}
	if err := c.View(t.Context(), func(tx *client.Txn) error { return tx.Touch(text, time.Hour) }); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("in a View: %v", err)
	}
}
