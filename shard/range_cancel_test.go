package shard

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
)

func TestABoundaryStepIsEitherCancelledOrBegun(t *testing.T) {
	l := &lifecycle{store: &Store{}}
	var current atomic.Pointer[boundary]
	var begun []*boundary
	var wg sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	wg.Go(func() {
		for last := (*boundary)(nil); ctx.Err() == nil; {
			op := current.Load()
			if op == last {
				continue
			}
			last = op
			if l.beginBoundary(op) {
				begun = append(begun, op)
			}
		}
	})
	for range 200_000 {
		op := newBoundary(nil, nil)
		current.Store(op)
		l.cancelBoundary(op, context.Canceled)
	}
	stop()
	wg.Wait()
	for _, op := range begun {
		if op.finished {
			t.Fatal("a step was cancelled although it had begun")
		}
	}
}
