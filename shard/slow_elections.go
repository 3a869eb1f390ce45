package shard

import (
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Elections on slow disks. A vote waits for several syncs: one that is running and one of its own, at the candidate and then at the
// voter. If those take longer than the election timeout, each round ends before its votes arrive. A new leader likewise fails its
// check for a quorum. So the clocks of a group run slower while its quorum needs a slow disk. Raft is safe at any rate of ticks, and
// leases do not depend on them.

const (
	syncsPerElection = 4
	maxSlowdown      = 10
)

// SetSyncTimes tells the store how long a sync takes here and on the live stores that have said so. The store keeps the map.
func (s *Store) SetSyncTimes(times map[base.StoreID]time.Duration) {
	for _, d := range times {
		if s.slowdownFor(d) > 1 {
			s.syncTimes.Store(&times)
			return
		}
	}
	s.syncTimes.Store(nil)
}

// slowdownFor returns the factor by which the election timeout must grow to outlast syncs of the given time.
func (s *Store) slowdownFor(sync time.Duration) uint64 {
	timeout := time.Duration(s.cfg.ElectionTick) * s.cfg.Tick
	return uint64(min(syncsPerElection*sync/timeout+1, maxSlowdown))
}

// slowedTicks returns how many of the ticks that a replica has just been given count for its elections.
func (w *worker) slowedTicks(r *replica, ticks int) int {
	s := w.store
	times, d := s.syncTimes.Load(), r.desc.Load()
	if times == nil || d == nil {
		return ticks
	}
	for factor := s.slowdownFor((*times)[s.cfg.Store]); factor <= maxSlowdown; factor++ {
		quickEnough := func(id base.StoreID) bool {
			sync, told := (*times)[id]
			return told && s.slowdownFor(sync) <= factor
		}
		if base.HasQuorum(d, quickEnough) {
			return int(w.turns/factor - (w.turns-min(uint64(ticks), w.turns))/factor)
		}
	}
	return ticks
}

// hasQuickerVoter reports whether this store's disk slows elections down, and another voter of the group has a disk that does not. That
// voter should campaign first: it is the better leader, and two slow campaigns would overlap and split the vote.
func (s *Store) hasQuickerVoter(r *replica) bool {
	times, d := s.syncTimes.Load(), r.desc.Load()
	if times == nil || d == nil || s.slowdownFor((*times)[s.cfg.Store]) == 1 {
		return false
	}
	return slices.ContainsFunc(d.Replicas, func(rep base.ReplicaDesc) bool {
		sync, told := (*times)[rep.Store]
		return told && rep.Role == base.RoleVoter && s.slowdownFor(sync) == 1
	})
}
