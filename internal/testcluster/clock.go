package testcluster

import (
	"sync/atomic"
	"time"
)

// uptime is the boot time that a new clock shows. No real process starts at boot time 0, and some code takes 0 for "never".
const uptime = time.Minute

// Clock is the clock of one machine. It follows Go's clock, which is virtual inside Run. It is safe for concurrent use.
type Clock struct {
	started time.Time
	offset  atomic.Int64 // of the wall clock, in nanoseconds
}

func newClock() *Clock { return &Clock{started: time.Now()} }

// Boot implements clock.Clock.
func (c *Clock) Boot() time.Duration { return uptime + time.Since(c.started) }

// Wall implements clock.Clock.
func (c *Clock) Wall() time.Time {
	// Round drops the monotonic reading, which would hide a jump from Sub and Before.
	return time.Now().Round(0).Add(time.Duration(c.offset.Load()))
}

// SetOffset makes the wall clock jump, so that it is ahead of the true time by d, or behind it if d is negative.
func (c *Clock) SetOffset(d time.Duration) { c.offset.Store(int64(d)) }
