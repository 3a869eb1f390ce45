package shard

import (
	"go.etcd.io/etcd/raft/v3"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

// Steady replicas (rule V11). Ticks and heartbeats have three jobs: they find a lost leader, repeat lost messages, and tell
// followers the last commit index. Store liveness does the first job for a leader with a lease and for its followers. So these
// replicas replicate writes without ticks, and a look at them does the other two jobs. A look reads the state of a replica,
// and is much cheaper than a visit.
//
// A leader is looked at ackTicks after it has written an entry. It wakes if a live follower has not acknowledged that entry.
// When no entry has come for the settle time, the leader sends one heartbeat to tell the commit index, and the group
// quiesces. The settle time is short, unless the worker is busy. The next write to a shard then usually comes first, and
// brings the commit index along.
//
// A follower on a store that may not lead is expected to be late, and would wake all leaders. If the entry is committed without
// it, that follower only gets a heartbeat every remindTicks. The same holds while its Raft snapshot waits for a turn.
//
// With Config.NoSleep, a replica that could quiesce stays steady, and its leader sends a heartbeat every slowHeartbeatEvery
// ticks.

const (
	// ackTicks is the time within which the followers of a steady leader acknowledge an entry. It is also the shortest settle
	// time.
	ackTicks = 2
	// maxSettleTicks is the longest settle time.
	maxSettleTicks = 20
	// remindTicks is the time between two heartbeats that repeat what a trailing follower may have lost.
	remindTicks = 20
	// settleBytes bounds what a store commits within the settle time. An entry that is not applied keeps alive the frame that
	// it came in, so a longer time would cost memory.
	settleBytes = 16 << 20
	// slowHeartbeatEvery is the number of ticks between two heartbeats of an idle leader that may not quiesce.
	slowHeartbeatEvery = 40
)

// steadyReplicas lists the steady replicas of a worker. A tick reads only this list to find those that are due.
type steadyReplicas struct {
	w      *worker
	list   []steadyReplica
	settle uint64     // the settle time, in ticks
	due    []*replica // scratch of lookAtDue
}

type steadyReplica struct {
	r    *replica
	turn uint64 // of the next look
}

// pace sets the settle time from the bytes that the worker has committed during the last tick.
func (s *steadyReplicas) pace(committed int64) {
	s.settle = ackTicks
	if s.w.deferred.busy {
		share := settleBytes / int64(len(s.w.store.workers))
		s.settle = uint64(min(max(share/committed, ackTicks), maxSettleTicks))
	}
}

// lookAt sets the turn of a replica's next look. It adds the replica to the list if necessary.
func (s *steadyReplicas) lookAt(r *replica, turn uint64) {
	rw := &r.worker
	if rw.steadyAt != 0 {
		s.list[rw.steadyAt-1].turn = turn
		return
	}
	s.list = append(s.list, steadyReplica{r, turn})
	rw.steadyAt, rw.tidiedAt = int32(len(s.list)), s.w.turns
	if r.quiesced.Load() {
		rw.activity.to(activitySteady)
		r.unquiesce()
		s.w.store.changes.mark(r)
	}
}

// touch is called before each visit of a replica that is not awake. A leader may have requests with deadlines, so it is looked
// at soon.
func (s *steadyReplicas) touch(r *replica) {
	rw := &r.worker
	switch turn := s.w.turns + ackTicks; {
	case rw.disposed():
	case rw.leads && (rw.steadyAt == 0 || turn < s.list[rw.steadyAt-1].turn):
		s.lookAt(r, turn)
	case rw.steadyAt == 0:
		s.lookAt(r, s.w.turns+s.settle)
	}
}

// await notes that a leader has written entries up to last. The next look checks that its followers have them.
func (s *steadyReplicas) await(r *replica, last uint64) {
	rw := &r.worker
	if !rw.leading.replicated {
		return // an earlier entry is awaited
	}
	rw.leading.replicated, rw.leading.awaited = false, last
	if !rw.awake() {
		s.lookAt(r, s.w.turns+ackTicks)
	}
}

func (s *steadyReplicas) remove(r *replica) {
	at, last := r.worker.steadyAt, len(s.list)-1
	if at == 0 {
		return
	}
	s.list[at-1] = s.list[last]
	s.list[at-1].r.worker.steadyAt = at
	s.list[last] = steadyReplica{}
	s.list, r.worker.steadyAt = s.list[:last], 0
}

// lookAtDue looks at the replicas whose turn it is.
func (s *steadyReplicas) lookAtDue() {
	for _, e := range s.list {
		if e.turn <= s.w.turns {
			s.due = append(s.due, e.r)
		}
	}
	for _, r := range s.due {
		s.look(r)
	}
	clear(s.due)
	s.due = s.due[:0]
}

// look does for a steady replica what its ticks would have done.
func (s *steadyReplicas) look(r *replica) {
	w, rw := s.w, &r.worker
	defer w.recoverFault(r)
	if rw.disposed() {
		w.logs.count(r)
		s.remove(r)
		return
	}
	if rw.election.queued && !rw.leads && w.hasNoOtherWork(r) && w.mayQuiesce(r) {
		w.quiesceNow(r) // the election queue wakes it in its turn
		if w.store.cfg.NoSleep {
			s.lookAt(r, w.turns+slowHeartbeatEvery)
		}
		return
	}
	if !w.maySkipTicks(r) || !s.tidy(r) {
		w.wake(r)
		return
	}
	if !w.followersKeepUp(r) {
		w.wake(r)
		rw.ticks = w.store.cfg.HeartbeatTick - 1 // with the present tick, a heartbeat is due
		return
	}
	unneeded := r.applied.Load()
	if rw.leads { // a follower that trails by seconds is served from the disk
		unneeded = min(unneeded, max(rw.leading.acknowledged, rw.compaction.old))
	}
	rw.log.UncacheTo(unneeded)
	if r.hasRequests() {
		w.timeOutRequests(r)
	}
	if len(rw.writes)+len(rw.reads) > 0 {
		w.activate(r) // nothing announces that a hold has run out, or that other groups have made room
	}
	if s.schedule(r) || rw.leading.trailing && uint16(w.turns)-rw.leading.remindedAt >= remindTicks {
		rw.leading.remindedAt = uint16(w.turns)
		rw.ticks = w.store.cfg.HeartbeatTick
		w.activate(r)
	}
}

// tidy truncates a replica's log, at most once in the settle time. It returns false if the truncation has to wait for a sync (R1),
// which only an awake replica can do.
func (s *steadyReplicas) tidy(r *replica) bool {
	w, rw := s.w, &r.worker
	ticks := w.turns - rw.tidiedAt
	if ticks < s.settle {
		return true
	}
	rw.tidiedAt = w.turns
	done := w.logs.compact(r, int(ticks))
	w.logs.count(r)
	return done
}

// schedule sets the next look at a steady replica, or lets the replica quiesce. It reports whether a leader's heartbeat is due.
func (s *steadyReplicas) schedule(r *replica) (heartbeat bool) {
	w, rw := s.w, &r.worker
	settle := s.settle
	if settle > ackTicks && rw.leads && w.store.feeds.watched(r) {
		settle = ackTicks // a watch at a follower waits if the last commit notice was lost
	}
	switch {
	case rw.leads && (!rw.leading.replicated || r.hasRequests()):
		s.lookAt(r, w.turns+ackTicks)
	case w.turns < rw.activeAt+settle:
		s.lookAt(r, rw.activeAt+settle)
	case w.mayQuiesce(r):
		w.quiesceNow(r)
		if w.store.cfg.NoSleep {
			phase := w.slowHeartbeatPhase(r.shard)
			s.lookAt(r, w.turns+slowHeartbeatEvery-phase)
			return rw.leads && phase == 0
		}
	case rw.leads:
		s.lookAt(r, w.turns+ackTicks)
		knowsCommit := func(_ uint64, f followerAck) bool { return f.commit == r.commit.Load() }
		return !w.allLiveFollowers(r, knowsCommit, func(uint64) { rw.leading.trailing = true }) || !rw.leading.trailing
	default:
		s.lookAt(r, w.turns+s.settle)
	}
	return false
}

// slowHeartbeatPhase returns the ticks since a shard's last slow heartbeat was due. It spreads the heartbeats of different shards
// over time.
func (w *worker) slowHeartbeatPhase(shard base.ShardID) uint64 {
	return (w.turns + uint64(shard)/uint64(len(w.store.workers))) % slowHeartbeatEvery
}

// trySteady ends the ticks of an awake replica that no longer needs them. It is called at the end of a visit that has ticked the
// replica.
func (w *worker) trySteady(r *replica) {
	rw := &r.worker
	if !w.maySkipTicks(r) || !w.followersKeepUp(r) || rw.awakeFor < wakeTicks {
		return
	}
	rw.activity.to(activitySteady)                                      // the next tick removes it from the list
	rw.compaction.follow(rw.leads, rw.term, w.store.cfg.ElectionTick+1) // every live follower has answered
	w.steady.schedule(r)
}

// hasNoOtherWork reports whether a replica is sound, and has nothing to do but replicate writes.
func (w *worker) hasNoOtherWork(r *replica) bool {
	rw := &r.worker
	switch {
	case rw.parked() || rw.disposed() || r.uninitialised() || r.in.parking.Load() || r.faulted.Load() != nil,
		rw.confs > 0 || rw.campaign != noCampaign || rw.transfer != nil || rw.change != nil:
		return false
	}
	for _, s := range rw.sending() {
		if s.queued == nil || !s.queued.Load() || !w.store.admissions.isWeak(r.storeOf(s.To)) {
			return false
		}
	}
	return len(rw.tracked)+len(rw.asked)+len(rw.calls)+len(rw.reads)+len(rw.indexes)+len(rw.catching())+len(rw.reports()) == 0
}

// maySkipTicks reports whether a replica does nothing but replicate writes, in a group that a lease keeps together.
func (w *worker) maySkipTicks(r *replica) bool {
	rw, s := &r.worker, w.store
	if s.live == nil || s.live.Promise() == 0 || rw.election.queued || !w.hasNoOtherWork(r) {
		return false
	}
	st := rw.rn.BasicStatus()
	if !rw.leads {
		p := r.activeGrant(w.now)
		return p != nil && st.RaftState == raft.StateFollower && st.Lead == uint64(p.replica) && st.Term == p.term &&
			len(rw.writes)+len(rw.pending) == 0
	}
	switch {
	case r.frozen.Load() != nil || rw.freezing || rw.leading.thaw != nil || isJoint(r.desc.Load()) || rw.confEntry > r.applied.Load(),
		s.paused.Load() || s.stalled.Load() || s.space.Level() != engine.SpaceOK,
		r.isStrained() && w.turns < rw.activeAt+wakeTicks: // only ticks renew the strain
		return false
	}
	return st.RaftState == raft.StateLeader && st.LeadTransferee == 0 && r.leaseAt(w.now) != nil
}

// followersKeepUp reports whether the entry that a leader awaits is committed, and all its live followers have it or may
// trail. If so, the leader awaits its last entry next.
func (w *worker) followersKeepUp(r *replica) bool {
	if !r.worker.leads {
		return true
	}
	ld := &r.worker.leading
	awaited := max(ld.awaited, ld.first)
	ld.trailing = false
	acknowledged := awaited
	keepsUp := func(match uint64, _ followerAck) bool { return match >= awaited }
	trails := func(match uint64) { ld.trailing, acknowledged = true, min(acknowledged, match) }
	if r.commit.Load() < awaited || !w.allLiveFollowers(r, keepsUp, trails) {
		return false
	}
	_, last := r.worker.log.Bounds()
	ld.acknowledged, ld.awaited, ld.replicated = acknowledged, last, last == awaited
	return true
}
