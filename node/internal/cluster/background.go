package cluster

import (
	"context"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Background runs RPCs for callers that must not block, such as the workers of the store. The zero value is ready to use.
type Background struct {
	mu struct {
		sync.Mutex
		ctx    context.Context // nil: not running
		queued []func(context.Context)
		closed bool
	}
	wg sync.WaitGroup
}

// Add runs f in a new goroutine. Before Run has started, f is queued. After the context of Run has ended, f is dropped.
func (a *Background) Add(f func(context.Context)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.mu.closed:
	case a.mu.ctx == nil:
		a.mu.queued = append(a.mu.queued, f)
	default:
		ctx := a.mu.ctx
		a.wg.Go(func() { f(ctx) })
	}
}

// Run runs the added functions with ctx. When ctx ends, it waits for them to return.
func (a *Background) Run(ctx context.Context) {
	a.mu.Lock()
	a.mu.ctx = ctx
	queued := a.mu.queued
	a.mu.queued = nil
	for _, f := range queued {
		a.wg.Go(func() { f(ctx) })
	}
	a.mu.Unlock()
	<-ctx.Done()
	a.mu.Lock()
	a.mu.closed = true
	a.mu.Unlock()
	a.wg.Wait()
}

// InParallel calls f for 0 to n-1, at most 16 at a time, and returns the first error. An Aborted status takes precedence over other
// errors, because it tells the caller that another node has taken over its work.
func InParallel(n int, f func(i int) error) (first error) {
	var mu sync.Mutex
	var wg sync.WaitGroup
	slots := make(chan struct{}, 16)
	for i := range n {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			if err := f(i); err != nil {
				mu.Lock()
				defer mu.Unlock()
				if first == nil || status.Code(err) == codes.Aborted {
					first = err
				}
			}
		})
	}
	wg.Wait()
	return first
}
