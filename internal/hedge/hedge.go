// Package hedge sends a request to several servers in turn, without waiting long for a slow server.
package hedge

import (
	"context"
	"math"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Call runs call for server 0, and then for servers 1 to n-1 until handle returns true. It starts the next call when a result
// did not satisfy handle, or in parallel when delay has passed. The delay doubles each time. handle runs on the caller's
// goroutine.
//
// Call returns when handle returns true, when all calls have returned, or when abort is closed. It cancels the remaining calls
// and waits for them. The results are the number of calls that were started, and the servers that had not responded.
func Call[R any](
	ctx context.Context, n int, delay time.Duration, abort <-chan struct{},
	call func(ctx context.Context, server int) (R, error), handle func(server int, r R, err error) (done bool),
) (started int, pending map[int]bool) {
	type result struct {
		server int
		r      R
		err    error
	}
	results, pending := make(chan result, n), make(map[int]bool, n)
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	start := func() {
		server := started
		started++
		pending[server] = true
		wg.Go(func() {
			r, err := call(ctx, server)
			results <- result{server, r, err}
		})
	}
	timer := time.NewTimer(delay)
	defer timer.Stop()
	for start(); len(pending) > 0; {
		select {
		case res := <-results:
			delete(pending, res.server)
			if handle(res.server, res.r, res.err) {
				return started, pending
			}
			if started < n && ctx.Err() == nil {
				start()
			}
		case <-timer.C:
			if started < n {
				start()
				delay = ctxutil.Backoff{Most: math.MaxInt64}.After(delay)
				timer.Reset(delay)
			}
		case <-abort:
			return started, pending
		}
	}
	return started, pending
}
