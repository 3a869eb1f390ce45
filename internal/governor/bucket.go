package governor

import "time"

const (
	// A bucket leaks one part in leak of the time.
	leak = 50
	// free and full are levels of a bucket. One wait adds at most free, so a single stall slows nothing down.
	free, full = 20 * time.Millisecond, 80 * time.Millisecond
	// trialTime is the longest gap between delays that can still fill a bucket, so a trial meets them if they go on.
	trialTime = leak * free
	// A baseline holds for trust times as long as its delays are known to have lasted, and at most for longestTrust.
	trust, longestTrust = 8, time.Minute
)

// bucket is the leaky bucket of one cause of delay.
//
// A wait does not say who has caused it. A busy host may stall the node three times a second, whatever the node does. Such delays
// fill the bucket too, and work that yields to them gains nothing for anybody. Only an experiment can tell the two apart, and a full
// bucket is that experiment, because all work is then at its floor:
//
//	Trial:     A full bucket stays full for trialTime. The first half lets the queues drain that the work has built. The rest is measured
//	           from one delay to another, so that periodic stalls are not miscounted.
//	Baseline:  If the delays still exceed the leak, yielding has not helped. Their part of the time becomes the baseline, and the work
//	           starts again at full speed.
//	Credit:    The baseline earns credit, which pays for delays before they reach the bucket. So work may add to the baseline what it
//	           may add on a quiet machine, and yields as usual if it adds more. Delays count with their whole length here. Otherwise
//	           work could lengthen the stalls of a CPU quota unnoticed.
//	Expiry:    The work's own delays could take the place of stalls that have ended. So a baseline expires, and needs another trial.
//
// There is no baseline if requests are delayed most of the time. That part can hardly grow, so it would not show what the work adds.
type bucket struct {
	level     time.Duration
	delayedAt time.Duration // the end of the last delay

	trial struct {
		running       bool
		began         time.Duration
		from, delayed time.Duration // the measurement
	}
	baseline struct {
		part         float64
		credit       time.Duration
		since, until time.Duration // since the first of a series of trials
	}
}

// drain lets the time pass between two moments.
func (b *bucket) drain(from, to time.Duration) {
	base := &b.baseline
	if to >= base.until {
		base.part = 0
	}
	earned := scale(to-from, base.part)
	if b.trial.running {
		from = min(max(from, b.trial.began+trialTime), to)
	}
	leaked := to/leak - from/leak
	unused := max(leaked-b.level, 0)
	b.level = max(b.level-leaked, 0)
	base.credit = min(base.credit+earned+unused, scale(2*trialTime, base.part)) // stalls may come at uneven intervals
	if b.level < full-free {
		b.trial.running = false // yielding has helped
	}
}

// empty forgets the delays, but not the baseline.
func (b *bucket) empty() { b.level, b.trial.running = 0, false }

// add records a delay that has just ended, and returns its part that no other delay has covered.
func (b *bucket) add(delay, now time.Duration) time.Duration {
	delay = min(delay, now-b.delayedAt)
	b.delayedAt = now
	paid := min(delay, b.baseline.credit)
	b.baseline.credit -= paid
	b.level = min(b.level+min(delay-paid, free), full)
	return delay
}

// try begins, continues or ends a trial, after add has recorded a delay.
func (b *bucket) try(delay, now time.Duration) {
	t := &b.trial
	switch {
	case !t.running:
		t.running, t.began, t.from, t.delayed = b.level == full, now, now, 0
	case now < t.began+trialTime/2:
		t.from = now
	case now < t.began+trialTime:
		t.delayed += delay
	default:
		t.running = false
		b.setBaseline(float64(t.delayed+delay)/float64(now-t.from), now)
	}
}

// setBaseline takes the result of a trial, which is the part of the time in which requests were delayed.
func (b *bucket) setBaseline(part float64, now time.Duration) {
	base := &b.baseline
	helped, saturated := part <= 1./leak, part > 1./2
	if helped || saturated {
		base.part, base.until = 0, 0
		return
	}
	if continues := base.until > 0 && now < base.until+longestTrust; !continues {
		base.since = b.trial.began
	}
	explainsMore := part > base.part+1./leak
	base.part, base.until = part, now+min(trust*(now-base.since), longestTrust)
	if explainsMore {
		b.level = 0
	}
}

func scale(d time.Duration, by float64) time.Duration { return time.Duration(float64(d) * by) }
