package cluster

import (
	"context"
	"sync"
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
