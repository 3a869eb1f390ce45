package workload

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// WaitTimeout is how long a condition may take that should hold within seconds: tests assert what happens, not how fast.
const WaitTimeout = 90 * time.Second

// Until repeats try, each for at most 5 s, until it succeeds, timeout is over or ctx ends; it returns try's last
// error.
func Until(ctx context.Context, timeout time.Duration, try func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var last error
	for {
		one, stop := context.WithTimeout(ctx, 5*time.Second)
		err := try(one)
		stop()
		if err == nil {
			return nil
		}
		if ctx.Err() == nil || last == nil {
			last = err
		}
		if !ctxutil.Sleep(ctx, 50*time.Millisecond) {
			return fmt.Errorf("not within %s: %w", timeout, last)
		}
	}
}

// MustUntil repeats try until it succeeds; the test fails after WaitTimeout.
func MustUntil(t testing.TB, what string, try func(ctx context.Context) error) {
	t.Helper()
	if err := Until(t.Context(), WaitTimeout, try); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// clientGroup is the goroutines of one round of a workload.
type clientGroup struct {
	sync.WaitGroup
	cancel context.CancelFunc
}

// newClientGroup returns a group, and the context that its stop ends. The end of the test stops the group too, because clients may
// not log after that.
func newClientGroup(parent context.Context, t testing.TB) (context.Context, *clientGroup) {
	ctx, cancel := context.WithCancel(parent)
	g := &clientGroup{cancel: cancel}
	t.Cleanup(g.stop)
	return ctx, g
}

func (g *clientGroup) stop() {
	g.cancel()
	g.Wait()
}

// stopwatch gives the times of a history. No two readings are equal. In virtual time a call can follow a return at the same
// instant, and the checkers would take the two operations for concurrent.
type stopwatch struct {
	start   time.Time
	last    atomic.Int64
	skipped atomic.Int64 // time that has passed without Go's clock
}

func newStopwatch() *stopwatch { return &stopwatch{start: time.Now()} }

func (s *stopwatch) now() time.Duration {
	for {
		last := s.last.Load()
		if now := max(last+1, int64(time.Since(s.start))+s.skipped.Load()); s.last.CompareAndSwap(last, now) {
			return time.Duration(now)
		}
	}
}

// Pacer decides when clients work. Each client calls it before each operation, with the name of its workload. It returns when
// the client is to go on, or when ctx ends.
type Pacer func(ctx context.Context, workload string)

// Names returns the names that a Pacer is called with, except by the workloads that need a keyspace.
func Names() []string {
	return []string{"registers", "transfers", "bank", "index", "lists", "long snapshots", "expiry", "single keys", "watches", "files"}
}

// wait reports whether the client is to go on. A nil Pacer does not wait.
func (p Pacer) wait(ctx context.Context, workload string) bool {
	if p != nil {
		p(ctx, workload)
	}
	return ctx.Err() == nil
}
