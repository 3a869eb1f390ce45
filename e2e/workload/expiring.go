package workload

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
)

// Rows that expire, and counters. The prefixes lie on both sides of the other workloads, so in different shards, which split
// and merge with theirs.
var expiringPrefixes = [][]byte{[]byte("a-expiring/"), []byte("m-expiring/")}

// Lifetime is what the writer of a row knows of its end. Nodes and clients of a test share a clock.
type Lifetime struct{ Earliest, Latest time.Time }

// LifetimeOf is the lifetime of a row whose Put began at putBegan and has just returned.
func LifetimeOf(putBegan time.Time, ttl time.Duration) Lifetime {
	return Lifetime{putBegan.Add(ttl), time.Now().Add(ttl + 2*time.Millisecond)}
}

// Get reads a row, and fails if it is gone early or there late.
func (l Lifetime) Get(ctx context.Context, r *client.Range, key []byte, opts ...client.ReadOption) (gone bool, err error) {
	began := time.Now()
	_, err = r.Get(ctx, key, opts...)
	switch gone = errors.Is(err, client.ErrNotFound); {
	case gone && time.Now().Before(l.Earliest):
		return gone, fmt.Errorf("%s has expired %s early", key, time.Until(l.Earliest))
	case err == nil && began.After(l.Latest):
		return gone, fmt.Errorf("%s is there %s after its end", key, began.Sub(l.Latest))
	case gone:
		return gone, nil
	}
	return gone, err
}

func expiringWorkload(round int) clientSet {
	counters := [][]byte{fmt.Append(nil, "a-counter/", round), fmt.Append(nil, "m-counter/", round)}
	var least, most atomic.Int64
	add := func(c *txnClient) {
		most.Add(1)
		switch c.write("counters: add", func(ctx context.Context) error {
			_, err := c.db.All().Batch(ctx, client.NewBatch().Add(counters[0], 1).Add(counters[1], 1))
			return err
		}) {
		case history.Committed:
			least.Add(1)
		case history.Aborted:
			most.Add(-1)
		}
	}
	audit := func(c *txnClient) {
		before := least.Load()
		c.view("counters: view", func(tx *client.Txn) error {
			v, err := tx.MultiGet(counters)
			if err != nil {
				return err
			}
			if n, _ := strconv.ParseInt(string(v[0].Bytes), 10, 64); string(v[0].Bytes) != string(v[1].Bytes) || n < before || n > most.Load() {
				return fmt.Errorf("the counters are %s and %s, want both from %d to %d", v[0].Bytes, v[1].Bytes, before, most.Load())
			}
			return nil
		})
	}
	return clientSet{
		name:     "expiry",
		interval: 730 * time.Millisecond, clients: []func(*txnClient){add, add, audit, watchRowExpire},
		work: []string{"counters: view", "counters: add", "expiry: get"},
	}
}

// watchRowExpire reads one row around its end, at leaders and followers. It leaves another one to the sweeper.
func watchRowExpire(c *txnClient) {
	const ttl = 300 * time.Millisecond
	keyOf := func(i int) []byte { return fmt.Appendf(nil, "%s%d", expiringPrefixes[i%2], c.load.now()) }
	key, began, all := keyOf(c.turn), time.Now(), c.db.All()
	if c.write("expiry: put", func(ctx context.Context) error {
		_, err := all.Batch(ctx, client.NewBatch().PutWith(key, nil, client.TTL(ttl)).PutWith(keyOf(c.turn+1), nil, client.TTL(ttl+c.upTo(5*time.Second))))
		return err
	}) != history.Committed {
		return
	}
	lifetime, seenGone := LifetimeOf(began, ttl), 0
	<-time.After(time.Until(lifetime.Earliest) - 10*time.Millisecond)
	// One wrong clock may stamp the row, and another one may end it.
	lifetime.Earliest, lifetime.Latest = lifetime.Earliest.Add(-2*c.load.ClockError), lifetime.Latest.Add(2*c.load.ClockError)
	for i := 0; i < 20 && seenGone < 3 && c.read("expiry: get", func(ctx context.Context) error {
		var opts []client.ReadOption
		if i%2 == 1 && !c.load.NoFollowerReads {
			opts = append(opts, client.AtFollower())
		}
		gone, err := lifetime.Get(ctx, all, key, opts...)
		if gone {
			seenGone++
		} else if err == nil && seenGone > 0 {
			return fmt.Errorf("%s has come back", key)
		}
		return err
	}); i++ {
		<-time.After(2 * time.Millisecond)
	}
}

// WaitSwept waits until no expiring row is left. A stale read neither hides nor removes a row that has expired within its age.
func (l *Transactions) WaitSwept() {
	l.t.Helper()
	MustUntil(l.t, "all expired rows are swept", func(ctx context.Context) error {
		for _, r := range rangesOf(l.db, expiringPrefixes...) {
			for row, err := range r.Scan(ctx, client.Stale(24*time.Hour)) {
				return errors.Join(err, fmt.Errorf("%s is left", row.Key))
			}
		}
		return nil
	})
}
