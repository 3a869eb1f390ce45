// Package clock provides the two clocks that Shardd uses. Timeouts and leases use boot time, which never goes back and keeps
// counting while the machine is suspended. Wall time is used only for the timestamps of versions and logs, and to expire TTLs.
// The package also turns stored times into ages (ages.go), and finds the time on which most nodes agree (agreed.go).
package clock

import "time"

// Clock is injected wherever time decides something.
type Clock interface {
	// Boot is the time since an arbitrary fixed point of this machine's boot.
	Boot() time.Duration
	// Wall is the calendar time.
	Wall() time.Time
}

type process struct{ start time.Time }

// Process runs on Go's own monotonic clock, so that testing/synctest controls it. For tests.
func Process() Clock { return process{start: time.Now()} }

func (p process) Boot() time.Duration { return time.Since(p.start) }
func (process) Wall() time.Time       { return time.Now() }

// began is when the machine booted. Periodic work is aligned to this time, so that an idle machine wakes once for all its
// timers and processes; waking is nearly all that an idle process costs. Different machines boot at different times, so they
// do not all send at once.
var began = time.Now().Add(-exactBoot())

// UntilAligned returns how long it is until the next multiple of d since the machine began: more than 0, at most d. What comes
// less often than once a minute need not be in step: d itself.
func UntilAligned(d time.Duration) time.Duration {
	if d > time.Minute {
		return d
	}
	past := time.Since(began) % d
	if past < 0 { // testing/synctest's time began before the machine
		past += d
	}
	return d - past
}

// NextAligned is UntilAligned for what needs about d between two moments: at least half of it.
func NextAligned(d time.Duration) time.Duration {
	next := UntilAligned(d)
	if next < d/2 {
		next += d
	}
	return next
}

// InStep prolongs a pause to the next multiple of step since the machine began.
func InStep(pause, step time.Duration) time.Duration {
	past := (time.Since(began) + pause) % step
	if past < 0 {
		past += step
	}
	return pause + (step-past)%step
}
