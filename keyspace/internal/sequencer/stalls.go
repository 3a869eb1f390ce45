package sequencer

import (
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/keyspace/rows"
)

// A process that is frozen, suspended or starved receives no renewals, so that time must not use up leases. Leases therefore run in
// running time, which is the boot clock without the stalls.
//
// While there are leases, a timer looks at the clock. If a look comes later than planned by more than stallSlack, the excess was a
// stall. The time up to the planned look and the slack always count. One stall thus costs a lease at most an eighth of its remaining
// time (or minLook) and the slack. Every stall costs it at least the slack, so repeated stalls cannot keep it alive for ever.

const (
	stallSlack = 250 * time.Millisecond
	// The time between two looks is an eighth of the time until the next expiry, within these bounds.
	minLook, maxLook = 100 * time.Millisecond, confirmInterval
)

// runningClock tells the running time. leaseTable.mu guards it.
type runningClock struct {
	source  clock.Clock
	stalled time.Duration // the sum of all stalls
	due     time.Duration // a stall begins at this boot time, unless the timer fires before
	timer   *time.Timer
}

// now returns the running time. Whoever calls it first after a stall notices that stall.
func (c *runningClock) now() time.Duration {
	boot := c.source.Boot()
	if boot > c.due {
		c.stalled += boot - c.due
		c.due = boot + stallSlack
		c.timer.Reset(0) // Go's timers stand still while a machine is suspended
	}
	return boot - c.stalled
}

// toBoot returns the boot time at which a running time is reached, if there is no further stall.
func (c *runningClock) toBoot(t time.Duration) time.Duration {
	return min(t, rows.Never-c.stalled) + c.stalled
}

// now returns the running time.
func (t *leaseTable) now() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.clock.now()
}

// watchStallsLocked plans the next look at the clock, or none if there is no lease to time. It must be called whenever the next
// expiry may have come closer.
func (t *leaseTable) watchStallsLocked() {
	c := &t.clock
	now := c.now()
	if t.term == 0 || len(t.byID) == 0 {
		c.due = rows.Never
		if c.timer != nil {
			c.timer.Stop()
		}
		return
	}
	first, _ := t.ordered.Min()
	look := min(max((first.expiry-now)/8, minLook), maxLook)
	c.due = c.toBoot(now) + look + stallSlack
	if c.timer != nil {
		c.timer.Reset(look)
		return
	}
	c.timer = time.AfterFunc(look, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.watchStallsLocked()
	})
}
