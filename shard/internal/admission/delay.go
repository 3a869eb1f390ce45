package admission

import "time"

const (
	// TargetDelay is how long the writes of an overloaded shard may wait in queues. A shorter time would leave too little work
	// queued to fill large batches, and would take an ordinary pause of a disk for overload.
	TargetDelay = 200 * time.Millisecond
	// baseFactor is how many times its base latency a write may take without any standing queue. It can meet a sync in flight
	// on the leader, another on a follower, and then needs its own.
	baseFactor = 4
	// recentCommits is the least number of commits that must all have been too slow before a deadline counts as unreachable.
	recentCommits = 8
)

// Delay estimates how long a new write to one shard would take, from the writes that the shard has finished. It applies Little's
// law: the delay is the backlog divided by the rate at which the shard works it off. That covers every queue between the leader's
// inbox and apply, whichever resource is short.
//
// The zero value has seen no write and rejects none. It is not safe for concurrent use.
type Delay struct {
	measured bool
	base     time.Duration // the latency without queues
	last     time.Duration // the latency of the latest commit
	finished time.Duration // the time of the latest commit
	moved    time.Duration // the same, or when the backlog last began

	bytes, seconds float64 // finished writes, and the time with a backlog; both fade

	fastest [2]time.Duration // replication times: the least of the current and of the previous recentCommits
	commits int              // in fastest[0]
}

// Commit describes writes of one shard that were finished together.
type Commit struct {
	Bytes       int64
	Latency     time.Duration // since the first of them entered the leader's inbox
	Replication time.Duration // since they were proposed
	// Unqueued says that they found no backlog, so their latency shows whether the base latency has risen.
	Unqueued bool
	Low      bool // all of them have low priority
}

// Begin records that a write has found the shard without a backlog.
func (d *Delay) Begin(now time.Duration) {
	if d.moved = now; now-d.finished > TargetDelay {
		d.last = 0
	}
}

// Base returns the latency of a write that meets no queue.
func (d *Delay) Base() time.Duration { return d.base }

// Finish records a commit.
func (d *Delay) Finish(c Commit, now time.Duration) {
	switch {
	case !d.measured || c.Latency < d.base:
		d.measured, d.base = true, c.Latency
	case c.Unqueued && c.Low: // a Pacer must still see the queues that other shards cause
		d.base += (c.Latency - d.base) / 256
	case c.Unqueued:
		d.base += (c.Latency - d.base) / 8
	}
	busy, window := min(now-d.moved, c.Latency).Seconds(), 2*(baseFactor*d.base+TargetDelay).Seconds()
	keep := window / (window + busy)
	d.bytes, d.seconds = d.bytes*keep+float64(c.Bytes), d.seconds*keep+busy
	d.last, d.finished, d.moved = c.Latency, now, now

	if d.commits == recentCommits {
		d.fastest[1], d.commits = d.fastest[0], 0
	}
	if d.commits++; d.commits == 1 || c.Replication < d.fastest[0] {
		d.fastest[0] = c.Replication
	}
}

// Overloaded reports whether to reject a write that finds a backlog of so many bytes and has so much time left. It also returns
// the expected delay. The estimate counts only once writes really are slow, because a burst on an idle shard is committed in a
// few large batches, much faster than the single writes before it suggest.
func (d *Delay) Overloaded(backlog int64, left, now time.Duration) (expected time.Duration, overloaded bool) {
	allowed := min(baseFactor*d.base+TargetDelay, d.base+max(left-d.base, 0)/2)
	if !d.measured || max(d.last, now-d.moved) <= allowed/2 {
		return 0, false
	}
	seconds := float64(backlog) / max(d.bytes, 1) * (d.seconds + (now - d.moved).Seconds())
	expected = time.Duration(min(seconds, time.Hour.Seconds()) * float64(time.Second))
	return expected, expected > allowed
}

// Fastest returns a time that none of the recent proposals has beaten, or 0 if that is not known. The knowledge soon expires, so
// that rejecting all writes cannot keep it from being corrected.
func (d *Delay) Fastest(now time.Duration) time.Duration {
	if fastest := min(d.fastest[0], d.fastest[1]); now-d.finished < baseFactor*fastest {
		return fastest
	}
	return 0
}
