package clock

import (
	"math"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// system reads the clocks of the machine.
//
// Every read by lease asks for the boot time, and Go reaches that clock only by a system call. The call can take 600 ns, which is ten
// times as long as time.Now, and a sixth of a MultiGet. But the boot time is Go's monotonic time plus an offset, which only a suspension
// of the machine changes. A suspension also moves the wall clock away from the monotonic clock, and time.Now has both. So the offset is
// measured again whenever their distance has changed.
//
// A jump of the wall clock therefore costs one system call, and never changes the result. It could hide a suspension only if it
// cancelled that to within maxLag/2, with no call of Boot between the two.
type system struct {
	now   func() (monotonic, wall time.Duration) // reads the wall clock first
	exact func() time.Duration                   // the boot time

	offset   atomic.Int64 // at most the true one, and never falls
	distance atomic.Int64 // from the monotonic to the wall clock, just before the last measurement that was not interrupted
}

// maxLag is how far Boot may be behind the machine's boot time. It is never ahead.
const maxLag = 200 * time.Microsecond

// System reads the boot and the wall clock of the machine.
func System() Clock {
	start := time.Now()
	return newSystem(func() (monotonic, wall time.Duration) {
		now := time.Now()
		return now.Sub(start), time.Duration(now.UnixNano())
	}, exactBoot)
}

func newSystem(now func() (monotonic, wall time.Duration), exact func() time.Duration) *system {
	c := &system{now: now, exact: exact}
	c.distance.Store(math.MinInt64 / 2) // so that the first call measures
	return c
}

func exactBoot() time.Duration {
	var ts unix.Timespec
	if err := unix.ClockGettime(bootClock, &ts); err != nil {
		panic("clock: the boot clock: " + err.Error()) // every supported kernel has it
	}
	return time.Duration(ts.Nano())
}

func (c *system) Boot() time.Duration {
	monotonic, wall := c.now()
	if distance := wall - monotonic; (distance - time.Duration(c.distance.Load())).Abs() > maxLag/2 {
		monotonic = c.measure(monotonic, distance)
	}
	return monotonic + time.Duration(c.offset.Load())
}

// measure updates the offset after a reading of the other clocks, and returns a later monotonic time.
func (c *system) measure(before, distance time.Duration) time.Duration {
	boot := c.exact()
	after, _ := c.now()
	for old := c.offset.Load(); old < int64(boot-after) && !c.offset.CompareAndSwap(old, int64(boot-after)); {
		old = c.offset.Load()
	}
	if after-before <= maxLag/2 { // otherwise the thread was interrupted, and the offset may be too low
		c.distance.Store(int64(distance))
	}
	return after
}

func (*system) Wall() time.Time { return time.Now() }
