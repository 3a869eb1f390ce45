package workload

import (
	"sync/atomic"
	"time"
)

// stopwatch gives the times of a history. No two readings are equal. In virtual time a call can follow a return at the same
// instant, and the checkers would take the two operations for concurrent.
type stopwatch struct {
	start time.Time
	last  atomic.Int64
}

func newStopwatch() *stopwatch { return &stopwatch{start: time.Now()} }

func (s *stopwatch) now() time.Duration {
	for {
		last := s.last.Load()
		if now := max(last+1, int64(time.Since(s.start))); s.last.CompareAndSwap(last, now) {
			return time.Duration(now)
		}
	}
}
