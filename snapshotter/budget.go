package snapshotter

import (
	"context"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
)

// budget limits the memory of the chunks in one direction. Requests are served in order, so that a large request does not
// starve. It is safe for concurrent use.
//
// It cannot deadlock: a stream that waits for its next chunk holds at most one chunk, and another goroutine, which needs no
// more memory, releases that chunk.
type budget struct {
	size  int64
	free  *semaphore.Weighted
	taken atomic.Int64
}

func newBudget(size int64) *budget { return &budget{size: size, free: semaphore.NewWeighted(size)} }

// take waits for n bytes, or for the whole budget if n exceeds it. The function that it returns releases the bytes, and may be
// called more than once.
func (b *budget) take(ctx context.Context, n int64) (release func(), err error) {
	n = min(n, b.size)
	if b.free.Acquire(ctx, n) != nil {
		return nil, context.Cause(ctx)
	}
	b.taken.Add(n)
	return sync.OnceFunc(func() {
		b.taken.Add(-n)
		b.free.Release(n)
	}), nil
}

// used returns the bytes taken.
func (b *budget) used() int64 { return b.taken.Load() }
