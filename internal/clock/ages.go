package clock

import (
	"sync"
	"time"
)

// This file is the only place that turns stored times into ages. The difference between the wall clock and a stored time is not
// an age. The wall clock may be wrong now, it may have been wrong when the time was stored, and that time may come from the clock
// of another node. Choose by what the stored time means and by what depends on its age:
//
//	Timeline    Records have one writer at a time, and their times serve only to expire them. No wrong clock can make them look
//	            older than they are, or stop them from ageing.
//	Timekeeper  The stored times are calendar times, which people read. An age counts once the wall clock has run for long enough
//	            without a jump.
//	ApparentAge The age is only shown, or a wrong age does no harm.
//
// A test in internal/lint lists the files that read the wall clock, so that each new one has to make this choice.

const (
	// Tolerance is by how much clocks may differ or jump before that counts as an error.
	Tolerance = 10 * time.Second
	// Settles is for how long a wall clock must run without a jump before a Timekeeper believes it.
	Settles = time.Hour
)

// ApparentAge returns how old a stored time looks. A time in the future has the age 0.
func ApparentAge(stored, now time.Time) time.Duration { return max(now.Sub(stored), 0) }

// IsFuture reports whether a time is so far ahead of now that one of the two must come from a wrong clock.
func IsFuture(stored, now time.Time) bool { return stored.Sub(now) > Tolerance }

// Timekeeper notices jumps of the wall clock by comparing it with the boot clock. Its first reading counts as a jump. It notices
// only the jumps that last from one reading to the next, which are all that affect a reading. The zero value is ready to use, and
// is safe for concurrent use.
type Timekeeper struct {
	mu     sync.Mutex
	booted time.Time     // wall time minus boot time, at the last reading
	jumped time.Duration // boot time
}

// Read reads a clock, which must be the same in each call. An Agreed counts as jumping while no majority agrees on the time.
func (k *Timekeeper) Read(c Clock) Reading {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, boot := c.Wall().Round(0), c.Boot() // Round drops the monotonic reading, which would hide a jump
	booted := now.Add(-boot)
	if booted.Sub(k.booted).Abs() > Tolerance || isDisputed(c) {
		k.jumped = boot
	}
	k.booted = booted
	return Reading{Now: now, Steady: boot - k.jumped}
}

func isDisputed(c Clock) bool {
	agreed, ok := c.(*Agreed)
	if !ok {
		return false
	}
	b := agreed.Bounds()
	return b.Latest.Sub(b.Earliest) > Tolerance
}

// Reading is a wall time, and for how long the wall clock has run without a jump.
type Reading struct {
	Now    time.Time
	Steady time.Duration
}

// Confirms reports whether something that looks at least d old by this reading may be taken to be that old.
func (r Reading) Confirms(d time.Duration) bool { return r.Steady >= min(d, Settles) }

// Cutoff returns the latest stored time that is at least d old. ok is false if the reading does not confirm that age.
func (r Reading) Cutoff(d time.Duration) (cutoff time.Time, ok bool) {
	return r.Now.Add(-d), r.Confirms(d)
}

// Timeline gives timestamps to a sequence of records. It follows the boot clock, and each writer continues it from the newest
// record of the previous writer. It thus never runs faster than real time, so a record is at least as old as the timeline says.
// The time from the newest record to the change of the writer does not count, because only wall clocks could tell its length.
// Timestamps are whole seconds, and are close to Unix times unless a clock was wrong.
type Timeline struct {
	clock Clock
	began time.Duration // on the boot clock
	at    time.Time     // the timeline's time at began
}

// NewTimeline begins a timeline for a sequence that has no records whose age matters.
func NewTimeline(c Clock) Timeline { return Timeline{clock: c, began: c.Boot(), at: c.Wall().Round(0)} }

// ResumeTimeline continues a timeline after the timestamp of the newest record. If that lies in the future, the timeline goes back
// to the wall clock. A step back only makes records look younger, whereas one timestamp of a clock that was ahead would make all
// the other records look old.
func ResumeTimeline(c Clock, newest int64) Timeline {
	t := NewTimeline(c)
	if at := time.Unix(newest, 0); at.Before(t.at) {
		t.at = at
	}
	return t
}

// Now returns the timestamp for a new record.
func (t Timeline) Now() int64 { return t.at.Add(t.clock.Boot() - t.began).Unix() }

// Records describes a sequence of records with consecutive numbers, from After+1 to Last.
type Records struct {
	After, Last int64
	// Inherited is the number of the last record that existed when the timeline was begun or resumed.
	Inherited int64
	// Timestamp reads the timestamp of a record.
	Timestamp func(number int64) (int64, error)
}

// LastOlder returns the number of the last record that is known to be older than age, or r.After if there is none. It reads one
// timestamp if no record is that old, and otherwise searches by bisection.
//
// Inherited records may have timestamps that are out of order. The search looks beyond a timestamp in the future, and distrusts one
// that lies before that of an earlier record. At the latest, inherited records count as old once this timeline has run for age.
func (t Timeline) LastOlder(age time.Duration, r Records) (int64, error) {
	found := r.After
	if t.clock.Boot()-t.began >= age {
		found = max(found, r.Inherited)
	}
	now := t.Now()
	cutoff := now - int64((age+time.Second-1)/time.Second)
	var foundAt *int64 // the timestamp of found, once the search has read it
	for low, high, next := found, r.Last+1, found+1; high-low > 1; next = low + (high-low)/2 {
		timestamp, err := r.Timestamp(next)
		switch {
		case err != nil:
			return r.After, err
		case timestamp > now:
			low = next
		case timestamp < cutoff && (foundAt == nil || timestamp >= *foundAt):
			low, found, foundAt = next, next, &timestamp
		default:
			high = next
		}
	}
	return found, nil
}
