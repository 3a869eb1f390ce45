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
// fill the bucket too, and work that yields to them gains nothing for anybody. Only an experiment can tell the two apart:
//
//	Trial:     The work runs at its minimum for trialTime. The first half second lets the queues drain that the work has built. The
//	           rest is measured from one delay to another, so that periodic stalls are not miscounted. If the rest has no delay, the
//	           trial goes on until trialTime has passed without one.
//	Baseline:  The delays of the trial are not the work's. Their part of the time becomes the baseline, and they leave the bucket.
//	Credit:    The baseline earns credit, which pays for delays before they reach the bucket. So work may add to the baseline what it
//	           may add on a quiet machine, and yields as usual if it adds more. Delays count with their whole length here. Otherwise
//	           work could lengthen the stalls of a CPU quota unnoticed. Credit pays only for waits that are about as short as those of
//	           the trial. Otherwise work could save up many short delays for one long one, and raise the requests' p99.
//	Expiry:    The work's own delays could take the place of stalls that have ended. So a baseline expires unless a trial renews it.
//
// A trial must not wait for a full bucket. Delays that barely exceed the leak take ten seconds to fill it, and the work is slow for
// most of that time. See wantsTrial.
//
// There is no baseline if requests are delayed most of the time. That part can hardly grow, so it would not show what the work adds.
type bucket struct {
	level     time.Duration
	delayedAt time.Duration // the end of the last delay

	trial struct {
		began, length time.Duration
		ends          time.Duration // 0 if none is running
		from, delayed time.Duration // the measurement
		longest       time.Duration // of its waits
	}
	baseline struct {
		part      float64
		credit    time.Duration
		longest   time.Duration // of the trial's waits
		stalls    bool          // the last trial has found more delays than the bucket leaks
		since, at time.Duration // from the first to the last of the trials that agree on that
		until     time.Duration
	}
}

func (b *bucket) onTrial() bool { return b.trial.ends > 0 }

// explainsStalls reports whether the bucket would fill without its baseline.
func (b *bucket) explainsStalls(now time.Duration) bool {
	return b.baseline.stalls && now < b.baseline.until
}

// isDue reports whether the result of the last trial is half expired.
func (b *bucket) isDue(now time.Duration) bool { return now >= (b.baseline.at+b.baseline.until)/2 }

// slowdown returns how far the work is on the way from full speed to its minimum, from 0 to 1.
func (b *bucket) slowdown() float64 {
	if b.onTrial() {
		return 1
	}
	return float64(max(b.level-free, 0)) / float64(full-free)
}

// drain lets the time pass between two moments.
func (b *bucket) drain(from, to time.Duration) {
	if b.onTrial() && to >= b.trial.ends {
		b.endTrial()
	}
	base := &b.baseline
	if to >= base.until {
		base.part = 0
	}
	earned, leaked := scale(to-from, base.part), to/leak-from/leak
	unused := max(leaked-b.level, 0)
	b.level = max(b.level-leaked, 0)
	// Stalls may come at uneven intervals, so the credit can cover two of them. More would let work spend it in a burst.
	most := max(scale(trialTime/2, base.part), min(2*base.longest, scale(2*trialTime, base.part)))
	base.credit = min(base.credit+earned+unused, most)
}

// empty forgets the delays, but not the baseline.
func (b *bucket) empty() { b.level, b.trial.ends = 0, 0 }

// add records a wait beyond the tolerance that has just ended, and returns its part that no other wait has covered.
func (b *bucket) add(wait, now time.Duration) time.Duration {
	gap := now - b.delayedAt
	delay := min(wait, gap)
	b.delayedAt = now
	paid := min(delay, b.baseline.credit)
	if wait > b.baseline.longest+free {
		paid = 0
	}
	b.baseline.credit -= paid
	if added := min(delay-paid, free); gap < trialTime {
		b.level = min(b.level+added, full)
	} else { // a single stall; a series of them could keep the bucket full, and no trial would meet one
		b.level = max(b.level, added)
	}
	t := &b.trial
	switch {
	case !b.onTrial():
	case now < t.began+trialTime/2:
		t.from, t.ends = now, max(t.ends, now+trialTime)
	default:
		t.delayed, t.ends = t.delayed+delay, max(t.began+t.length, now)
		t.longest = max(t.longest, wait)
	}
	return delay
}

// wantsTrial reports whether a trial should begin with the delay that has just ended. A trial costs little if the work is slow anyway:
// because the bucket is half full, or because another cause holds it at its minimum. That also brings the trials of all causes, and of
// all nodes, into step. Such a trial still waits until it is due, so work that does cause its delays keeps an even speed.
func (b *bucket) wantsTrial(now time.Duration, atMinimum bool) bool {
	renews := b.explainsStalls(now)
	expires := renews && now >= b.baseline.until-trialTime
	cheap := b.level >= full/2 || atMinimum && (renews || b.level > free)
	return !b.onTrial() && (b.level == full || expires || cheap && b.isDue(now))
}

// beginTrial begins a trial. If the bucket has filled in spite of the last one, that may have fallen between two bursts of stalls. The
// next then takes twice as long, and so do those that renew its baseline.
func (b *bucket) beginTrial(now time.Duration) {
	t, renews := &b.trial, b.explainsStalls(now)
	misled := !b.isDue(now) || renews && b.level >= full/2
	switch {
	case misled:
		t.length = 2 * trialTime
	case !renews:
		t.length = trialTime
	}
	t.began, t.ends, t.from, t.delayed, t.longest = now, now+t.length, now, 0, 0
}

// endTrial makes the delays of the trial the baseline.
func (b *bucket) endTrial() {
	t, base := &b.trial, &b.baseline
	quiet := t.ends - b.delayedAt // periodic delays are at least this far apart
	part := float64(t.delayed) / float64(max(b.delayedAt-t.from, quiet))
	if part > 1./2 {
		part = 0
	}
	stalls := part > 1./leak
	if agrees := stalls == base.stalls && base.at > 0 && t.ends < base.until+longestTrust; !agrees {
		base.since = t.began
	}
	explained := scale(leak*full, max(part-base.part, 0)) // over as much time as a bucket remembers
	b.level = max(b.level-explained, 0)
	base.part, base.longest, base.stalls, base.at = part, t.longest, stalls, t.ends
	base.until = base.at + min(trust*(base.at-base.since), longestTrust)
	t.ends = 0
}

func scale(d time.Duration, by float64) time.Duration { return time.Duration(float64(d) * by) }
