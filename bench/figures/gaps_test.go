package figures

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// gapWriters write one key each and remember the longest pause between two acknowledgements.
type gapWriters struct {
	mu     sync.Mutex
	last   []time.Time
	gap    []time.Duration
	count  []int
	errors map[string]int
}

func (w *gapWriters) run(t *testing.T, db *client.DB, keys [][]byte) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	w.last, w.gap, w.errors = make([]time.Time, len(keys)), make([]time.Duration, len(keys)), map[string]int{}
	w.count = make([]int, len(keys))
	for i, key := range keys {
		w.last[i] = time.Now()
		wg.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				_, err := db.All().Put(ctx, key, fmt.Appendf(nil, "%d", n))
				now := time.Now()
				w.mu.Lock()
				switch {
				case err == nil:
					w.gap[i] = max(w.gap[i], now.Sub(w.last[i]))
					w.last[i], w.count[i] = now, w.count[i]+1
				case ctx.Err() == nil && !errors.Is(err, context.Canceled):
					w.errors[ycsb.ErrorClass(err)]++
				}
				w.mu.Unlock()
				time.Sleep(sized(10*time.Millisecond, 0)) // a smoke run leaves the processor to other tests
			}
		})
	}
	return func() {
		cancel()
		wg.Wait()
	}
}

// take returns each writer's longest pause since the last call, once everybody has written again.
func (w *gapWriters) take(t *testing.T) []time.Duration {
	t.Helper()
	w.mu.Lock()
	from := make([]int, len(w.count))
	copy(from, w.count)
	w.mu.Unlock()
	var out []time.Duration
	if err := workload.Until(t.Context(), harness.WaitTimeout, func(context.Context) error {
		w.mu.Lock()
		defer w.mu.Unlock()
		for i := range w.count {
			if w.count[i] == from[i] {
				return fmt.Errorf("writer %d waits; errors %v", i, w.errors)
			}
		}
		out = append(out[:0], w.gap...)
		clear(w.gap)
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return out
}
