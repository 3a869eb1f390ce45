package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
)

// TransferLedger has tellers that each keep an account in every shard, and count their transfers in the same batch. A teller's
// count determines all its balances.
type TransferLedger struct {
	Shards [][]byte // a prefix in each
	Pace   Pacer    // nil: only the pause of Start holds the tellers back
	acked  [4]atomic.Int64
}

func (l *TransferLedger) key(teller, account int) []byte {
	return fmt.Appendf(nil, "%s/account%d", l.Shards[account], teller)
}

func (l *TransferLedger) countKey(teller int) []byte { return fmt.Appendf(nil, "transfers/%d", teller) }

// book applies a teller's nth transfer to its balances.
func (l *TransferLedger) book(balances []int64, teller int, n int64) (from, to int) {
	order := rand.New(rand.NewPCG(uint64(teller), uint64(n))).Perm(len(balances))
	balances[order[0]] -= n
	balances[order[1]] += n
	return order[0], order[1]
}

// Start runs the tellers, which pause after each attempt. It returns once each has made some transfers.
func (l *TransferLedger) Start(t testing.TB, db *client.DB, pause time.Duration) (stop func()) {
	t.Helper()
	all := db.All()
	ctx, clients := newClientGroup(t.Context(), t)
	for teller := range l.acked {
		clients.Go(func() {
			balances := make([]int64, len(l.Shards))
			for n := int64(1); ; n++ {
				from, to := l.book(balances, teller, n)
				b := client.NewBatch()
				if n == 1 {
					b.IfAbsent(l.countKey(teller))
				} else {
					b.IfValue(l.countKey(teller), fmt.Append(nil, n-1))
				}
				b.Put(l.countKey(teller), fmt.Append(nil, n)).
					Put(l.key(teller, from), fmt.Append(nil, balances[from])).Put(l.key(teller, to), fmt.Append(nil, balances[to]))
				for done := false; !done; time.Sleep(pause) {
					if !l.Pace.wait(ctx, "transfers") {
						return
					}
					_, err := all.Batch(ctx, b)
					if ctx.Err() != nil {
						return
					}
					done = err == nil || errors.Is(err, client.ErrConflict) // with an earlier try
				}
				l.acked[teller].Store(n)
			}
		})
	}
	least := int64(10)
	if l.Pace != nil {
		least = 1
	}
	MustUntil(t, "all tellers work", func(context.Context) error {
		if counts := l.Counts(); slices.Min(counts) < least {
			return fmt.Errorf("transfers: %v", counts)
		}
		return nil
	})
	return clients.stop
}

// Counts returns the acknowledged transfers of each teller.
func (l *TransferLedger) Counts() (counts []int64) {
	for i := range l.acked {
		counts = append(counts, l.acked[i].Load())
	}
	return counts
}

// Check fails the test unless the ledger under a prefix is a consistent snapshot from between two results of Counts.
func (l *TransferLedger) Check(t testing.TB, db *client.DB, prefix string, before, after []int64) {
	t.Helper()
	rows := Rows{}
	for teller := range l.acked {
		keys := [][]byte{append([]byte(prefix), l.countKey(teller)...)}
		for account := range l.Shards {
			keys = append(keys, append([]byte(prefix), l.key(teller, account)...))
		}
		MustUntil(t, "the ledger is read", func(ctx context.Context) error {
			values, err := db.All().MultiGet(ctx, keys)
			for i, v := range values {
				rows[string(keys[i][len(prefix):])] = string(v.Bytes)
			}
			return err
		})
	}
	if err := l.CheckRows(rows, before, after); err != nil {
		t.Fatalf("%v", err)
	}
}

// CheckRows is Check for a copy of the rows.
func (l *TransferLedger) CheckRows(rows Rows, before, after []int64) error {
	number := func(key []byte) int64 {
		n, _ := strconv.ParseInt(rows[string(key)], 10, 64) // an account without a row has nothing
		return n
	}
	for teller := range l.acked {
		count, got, want := number(l.countKey(teller)), make([]int64, len(l.Shards)), make([]int64, len(l.Shards))
		for account := range got {
			got[account] = number(l.key(teller, account))
		}
		for n := range count {
			l.book(want, teller, n+1)
		}
		if count < before[teller] || count > after[teller]+1 || !slices.Equal(got, want) {
			return fmt.Errorf("teller %d has %v after %d transfers, want %v after %d to %d", teller, got, count, want, before[teller], after[teller]+1)
		}
	}
	return nil
}
