package shard

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
)

// The ceiling: how a read at a version outlasts its leader without a log entry.
//
// A leader that serves a read at version T promises that no later write gets a version up to T. It keeps that promise by
// its floor, which is in memory. The next leader must keep it too, whatever its clock says. An entry in the log would tell
// that leader, but would cost every read a round of consensus.
//
// Instead each store has one number on disk that only rises, its ceiling. While transactions read, a store asks its peers
// in its heartbeats to record a ceiling a few seconds ahead of its clock, and they respond with what they have synced. One
// sync a second thus covers all shards. A leader serves T if its lease holds with a quorum of voters whose ceilings are at
// least T. Each vote carries the voter's ceiling, and a new leader's floor starts at the highest of these and its own.
//
// Why this is safe: while the lease holds, no member of that quorum has voted in a later term (lead_lease.go). Any later leader
// needs the vote of one of them, which is given after the ceiling was synced, and so carries at least T. The votes of a
// transfer are no exception, since the leader gives its lease up before it orders one. Quorums intersect only while the
// voters stay the same, so a leader logs its floor before it changes them. Clocks decide only how often a read needs the log.
//
// A new leader's versions jump to the ceiling, and readers then ask for these. If the ceiling were kept seconds above the
// versions that are read, each election would push versions further ahead of the clock. So the ceiling passes such a version
// only by a small step, and only after a delay of two steps. However leaders change, the clock catches up.

const (
	// ceilingLead is the least that the wanted ceiling is ahead of the wall clock.
	ceilingLead = 3 * time.Second
	// ceilingStep is how far the wanted ceiling passes a version that is ahead of the clock by more than that.
	ceilingStep = 100 * time.Millisecond
	// ceilingLinger is how long a store keeps the ceiling ahead after its last read.
	ceilingLinger = time.Minute
)

// ceiling raises the store's ceiling to what this store and its peers want.
type ceiling struct {
	store  *Store
	wake   chan struct{}
	asked  atomic.Uint64 // the highest version that was read since the last renewal; 0 if none was
	wanted atomic.Uint64 // by this store; 0 without demand

	mu      sync.Mutex
	waiters []ceilingWaiter

	// Only poll uses these.
	askedBefore    uint64        // what the last renewal took from asked
	renewAt, until time.Duration // of the next renewal, and the end of the demand
	written, told  uint64        // the ceilings that were last handed to the engine and to the Monitor
}

type ceilingWaiter struct {
	version uint64
	timeout *time.Timer // whoever stops it calls done
	done    waiterFunc
}

// await calls done with OK once the store has synced a ceiling of at least version (T24).
func (c *ceiling) await(version uint64, done waiterFunc) {
	stalled := textResponse(wire.Unavailable, "syncs to the store's disk have stalled")
	if c.store.stalled.Load() {
		done(stalled)
		return
	}
	isolation.Raise(&c.asked, version)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.waiters = append(c.waiters, ceilingWaiter{version, time.AfterFunc(indexTimeout, func() { done(stalled) }), done})
	ctxutil.Poke(c.wake)
}

// release completes the waiters that the synced ceiling covers, and returns the highest version of the others.
func (c *ceiling) release() (needed uint64) {
	var covered []waiterFunc
	c.mu.Lock()
	c.waiters = slices.DeleteFunc(c.waiters, func(w ceilingWaiter) bool {
		if w.version > c.told {
			needed = max(needed, w.version)
		} else if w.timeout.Stop() {
			covered = append(covered, w.done)
		}
		return w.version <= c.told
	})
	c.mu.Unlock()
	for _, done := range covered {
		done(wire.Response{})
	}
	return needed
}

// recordedCeiling returns the ceiling that this store has synced.
func (s *Store) recordedCeiling() uint64 { return s.engine.Ceiling() }

// belowCeiling reports whether every later leader will start with a floor of at least version. It also makes the store keep
// the ceiling ahead for a while. It takes no lock, and any goroutine may call it.
func (r *replica) belowCeiling(version uint64) bool {
	s := r.store
	if s.live == nil {
		return false
	}
	isolation.Raise(&s.ceiling.asked, max(version, 1))
	l := r.lease.Load()
	if l == nil || r.applied.Load() < l.first || !l.covers(s.live, s.clock.Boot(), s.recordedCeiling(), version) {
		return false
	}
	// If the lease was withdrawn meanwhile, a voter may have voted first and raised its ceiling afterwards.
	return r.lease.Load() == l
}

func (c *ceiling) inDemand() bool { return c.asked.Load() != 0 || c.wanted.Load() != 0 }

// poll starts the sync of a higher ceiling if one is wanted, and tells the Monitor what is synced. The store's ticks wake it
// while there is demand, and so do the requests of peers and the end of a sync.
func (c *ceiling) poll() (worked bool) {
	s := c.store
	if s.live == nil {
		return false
	}
	if c.inDemand() {
		c.renew(s.clock.Boot())
	}
	c.told = s.recordedCeiling()
	s.live.SetCeiling(c.told, c.wanted.Load())
	next := max(c.wanted.Load(), s.live.WantedCeiling(), c.release())
	if next <= max(c.written, c.told) {
		return false
	}
	if err := s.engine.RaiseCeiling(next, func() { ctxutil.Poke(c.wake) }); err != nil {
		s.log.Warn("cannot record the ceiling of versions", "err", err)
		return false
	}
	c.written = next
	return true
}

// renew computes the ceiling that this store wants. Whole seconds make all stores want the same, so one sync serves them all.
func (c *ceiling) renew(now time.Duration) {
	if now < c.renewAt {
		return
	}
	c.renewAt = now + 2*ceilingStep
	asked := c.asked.Swap(0)
	if asked != 0 {
		c.until = now + ceilingLinger
	}
	const step = wire.TimestampSecond / uint64(time.Second/ceilingStep)
	wanted := max(c.wanted.Load(), wire.TimestampAt(c.store.clock.Wall().Add(ceilingLead+time.Second).Truncate(time.Second)))
	if c.askedBefore+step/2 > wanted {
		wanted = c.askedBefore + step
	}
	if now >= c.until {
		wanted = 0
	}
	c.askedBefore = asked
	c.wanted.Store(wanted)
}
