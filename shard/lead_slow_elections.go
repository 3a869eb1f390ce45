package shard

import (
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/internal/base"
)

// Elections on slow disks. A vote waits for several syncs: one that is running and one of its own, at the candidate and then at the
// voter. If those take longer than the election timeout, each round ends before its votes arrive. A new leader likewise fails its
// check for a quorum. So the clocks of a group run slower while its quorum needs a slow disk. Raft is safe at any rate of ticks, and
// leases do not depend on them.

const (
	syncsPerElection = 4
	maxSlowdown      = 10
	// graceElections is for how many election timeouts a candidate or a leader waits longer for stores that are alive.
	graceElections = 2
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

// postponesQuorumCheck reports whether a leader skips the ticks that it has just been given. The news of a slow disk takes up to three
// seconds, and Raft would depose the leader before that. A lease shows that a quorum's stores still sync, so an election would only
// take longer. For a new leader, their support shows that. The pause begins after some heartbeats have left, and leaves time for
// one more.
func (w *worker) postponesQuorumCheck(r *replica, ticks int) bool {
	ld, timeout := &r.worker.leading, int32(w.store.cfg.ElectionTick)
	isNew := r.commit.Load() < ld.first
	if w.store.live == nil || r.mostVotersResponded() || r.leaseAt(w.now) == nil && (!isNew || !w.queue.hasLiveQuorum(r)) {
		ld.silentTicks = 0
		return false
	}
	ld.silentTicks += int32(ticks)
	pauses := timeout/2 < ld.silentTicks && ld.silentTicks <= timeout/2+graceElections*timeout
	if pauses && isNew && int(ld.silentTicks)%w.store.cfg.HeartbeatTick < ticks { // its first messages may only have been lost
		for _, p := range r.worker.peers {
			w.heartbeatNow(r, p.store)
		}
	}
	return pauses
}

// awaitsVotes reports whether a candidate skips the ticks that it has just been given, for the same reason. A rejection ends the
// pause, because the votes may be split.
func (w *worker) awaitsVotes(r *replica, ticks int) bool {
	rw := &r.worker
	if rw.voteGrace <= 0 || !w.queue.hasLiveQuorum(r) {
		return false
	}
	rw.voteGrace -= int32(ticks)
	return true
}

// mostVotersResponded reports whether a leader has heard from a majority since Raft's last check for a quorum.
func (r *replica) mostVotersResponded() bool {
	margin := 0
	r.worker.rn.WithProgress(func(id uint64, typ raft.ProgressType, pr tracker.Progress) {
		switch {
		case typ == raft.ProgressTypeLearner:
		case pr.RecentActive || id == uint64(r.id):
			margin++
		default:
			margin--
		}
	})
	return margin > 0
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
