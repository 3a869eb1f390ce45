// Package ctxutil has the waits that background loops share: a sleep that a context ends, a signal that wakes it early, pauses
// that grow, and the wait for a group of calls.
package ctxutil

import (
	"context"
	"time"
)

// Sleep waits until d has passed or ctx has ended. It reports whether ctx is still live.
func Sleep(ctx context.Context, d time.Duration) bool { return SleepOrWake(ctx, d, nil) }

// SleepOrWake is like Sleep, but it also returns when it receives from wake.
func SleepOrWake(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-wake:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// Poke wakes the loop that receives from wake, and never blocks. With a buffer of one, no signal is lost, and signals
// that arrive while the loop is busy count as one.
func Poke(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// IsClosed reports whether a channel that is only ever closed has been closed. It never blocks.
func IsClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Await waits until it receives from c, or until ctx ends. It reports whether it has received.
func Await(ctx context.Context, c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	case <-ctx.Done():
		return false
	}
}
