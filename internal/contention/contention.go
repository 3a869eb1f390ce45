// Package contention tells background work when to yield to foreground requests. It has no clock, lock or goroutine.
//
// Background work yields to a heavy load, and keeps most of its speed beside a light one. But a load may be light only because its
// clients wait behind the background work. So that work also yields to a light load for the first tenth of every second, much as
// BBR drains its queue to probe the round-trip time. Clients that were held back then speed up, and the load becomes heavy.
package contention

import (
	"sync/atomic"
	"time"
)

const (
	// Probe is the part of each second of the wall clock in which background work yields to a light load. The nodes of a cluster
	// thus yield together.
	Probe = 100 * time.Millisecond
	// trickle is the rate of requests, per second, to which background work does not yield at all.
	trickle = 12
)

// Meter follows the rate of one kind of request. The zero value has seen none. It is safe for concurrent use, but may miss some
// of the requests that are added concurrently.
type Meter struct {
	// Light is the highest rate of a light load, per second. Set it before the first call.
	Light float64

	aboveTrickle, aboveLight bucket
}

// Add counts n requests that have arrived between two times of a monotonic clock.
func (m *Meter) Add(n int64, from, now time.Duration) {
	m.aboveTrickle.add(float64(n)/trickle, from, now)
	m.aboveLight.add(float64(n)/m.Light, from, now)
}

// Heavy reports whether the load is more than light.
func (m *Meter) Heavy(now time.Duration) bool { return m.aboveLight.exceeded(now) }

// Yields reports whether background work should yield now.
func (m *Meter) Yields(now time.Duration, wall time.Time) bool {
	return m.Heavy(now) || m.aboveTrickle.exceeded(now) && time.Duration(wall.Nanosecond()) < Probe
}

// bucket is a leaky bucket, whose level is the time that it takes to drain.
type bucket struct{ emptyAt atomic.Int64 }

// A rate is exceeded above the level tolerance, which random bursts at a lower rate seldom reach. The level never exceeds depth.
const tolerance, depth = 90 * time.Millisecond, 500 * time.Millisecond

func (b *bucket) add(seconds float64, from, now time.Duration) {
	at := time.Duration(b.emptyAt.Load())
	if at > now+depth-depth/16 { // under a heavy load, most calls only read the shared cache line
		return
	}
	at = max(at, from)
	b.emptyAt.Store(int64(at + time.Duration(min(seconds*float64(time.Second), float64(now+depth-at)))))
}

func (b *bucket) exceeded(now time.Duration) bool {
	return time.Duration(b.emptyAt.Load())-now > tolerance
}
