package shard

import (
	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/internal/base"
)

// Ticks and quiescence (rules V9 and V11). A replica is in one of three states:
//
//	awake     It gets every tick. As a leader, it sends regular heartbeats.
//	steady    It replicates writes without ticks or heartbeats. Its worker looks at it from time to time (pass_steady.go).
//	quiesced  It costs no tick, no message and no CPU time.
//
// Any visit makes a quiesced replica steady. A replica wakes if it no longer meets the conditions for being steady, or for
// an event that concerns all groups of a store (lead_liveness.go).
//
// A steady replica quiesces when it has been idle for a while and has nothing left to do. For a leader, every follower on
// a store that supports this one must have the whole log and know that all of it is committed. A follower that is down
// keeps nobody awake: its leaders are woken when its store comes back.
//
// Without a Monitor every replica stays awake.

const (
	// wakeTicks is the least number of ticks for which a replica stays awake. A leader sends a heartbeat in that time.
	wakeTicks = 2
	// longLogTicks is for how long a replica has to be idle before it quiesces with a log over its budget. By then the
	// log was cut if it can be.
	longLogTicks = 30
)

// wake gives a replica every tick, from now on for at least wakeTicks.
func (w *worker) wake(r *replica) {
	rw := &r.worker
	rw.awakeFor, rw.activeAt = min(rw.awakeFor, 0), w.turns
	if rw.awake() || rw.disposed() {
		return
	}
	rw.activity.to(activityAwake)
	w.steady.remove(r)
	r.unquiesce()
	w.store.changes.mark(r)
	if !rw.listed {
		rw.listed = true
		w.awake = append(w.awake, r)
	}
}

// checkQuorum keeps a leader awake until Raft has asked all followers again. A leader whose followers are faulted would otherwise
// keep its lease, and never notice that it has no quorum.
func (w *worker) checkQuorum(r *replica) {
	if rw := &r.worker; rw.leads && !rw.disposed() {
		w.wake(r)
		rw.awakeFor = -int32(w.store.cfg.ElectionTick)
	}
}

// quiesceNow lets a steady replica quiesce, or only frees its memory if Config.NoSleep is set.
func (w *worker) quiesceNow(r *replica) {
	w.logs.count(r)
	w.out.endNotices(r, false)
	// Every live replica has these entries, and a cached entry keeps alive the whole frame that it came in. The last ones of a
	// follower may still wait for their commit notice: the worker would have to read them from the disk then.
	r.worker.log.UncacheTo(r.applied.Load())
	r.releaseBuffers()
	if !w.store.cfg.NoSleep {
		w.steady.remove(r)
		r.quiesce()
	}
}

// releaseBuffers drops the arrays of empty queues. With thousands of quiesced replicas they would be a good part of the
// memory.
func (r *replica) releaseBuffers() {
	in, rw := &r.in, &r.worker
	in.Lock()
	in.msgs, in.writes, in.reads = nilIfEmpty(in.msgs), nilIfEmpty(in.writes), nilIfEmpty(in.reads)
	in.Unlock()
	r.applyQueue.Lock()
	r.applyQueue.tasks = nilIfEmpty(r.applyQueue.tasks)
	r.applyQueue.Unlock()
	rw.held, rw.notices = nilIfEmpty(rw.held), nilIfEmpty(rw.notices)
	// mayQuiesce has seen that these are empty.
	rw.writes, rw.unbound, rw.pending, rw.tracked, rw.asked, rw.calls = nil, nil, nil, nil, nil, nil
	rw.reads, rw.indexes, rw.snapshots = nil, nil, nil
	rw.quiesceFlows()
}

func nilIfEmpty[T any](s []T) []T {
	if len(s) == 0 {
		return nil
	}
	return s
}

func (r *replica) quiesce() {
	r.worker.activity.to(activityQuiesced)
	if !r.quiesced.Swap(true) {
		r.store.quiescedReplicas.Add(1)
	}
}

func (r *replica) unquiesce() {
	if r.quiesced.Swap(false) {
		r.store.quiescedReplicas.Add(-1)
	}
}

// mayQuiesce reports whether a replica that may be steady has nothing left to do.
func (w *worker) mayQuiesce(r *replica) bool {
	rw := &r.worker
	st := rw.rn.BasicStatus()
	switch {
	case rw.ticks > 0 || rw.readyInFlight() || rw.awaitsSync || rw.withheld || r.hasRequests() || len(rw.sending()) > 0,
		r.applyQueue.bytes.Load() > 0 || st.Applied < st.Commit || rw.rn.HasReady(),
		w.turns-rw.activeAt < longLogTicks && w.logs.isLong(r),
		w.logs.backlogHasEnded(r):
		return false
	case !rw.leads:
		return true
	}
	_, last := rw.log.Bounds()
	return st.Commit == last && w.allLiveFollowers(r, func(match uint64, f followerAck) bool {
		return match == last && f.commit == last
	}, nil)
}

// hasRequests reports whether writes or reads wait for the replica.
func (r *replica) hasRequests() bool {
	rw := &r.worker
	return len(rw.writes)+len(rw.unbound)+len(rw.pending) > 0 || r.in.writeBytes.Load() > 0 || r.in.readCount.Load() > 0
}

// allLiveFollowers reports whether each follower on a store that supports this one has answered under that support, and is
// as far as caughtUp demands. A follower that is spared because of its full disk only has to answer. Unless trails is nil, a
// follower on a weak store may fail the check, and is passed to trails.
func (w *worker) allLiveFollowers(r *replica, caughtUp func(match uint64, f followerAck) bool, trails func(match uint64)) bool {
	rw, s := &r.worker, w.store
	all, excusedSilent := true, false
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		rid := base.ReplicaID(id)
		if rid == r.id || !all {
			return
		}
		store := r.storeOf(rid)
		held := s.live.Held(store)
		if held == nil || held.Until <= w.now {
			return // it is down; the lease holds, so a quorum is not
		}
		ack := rw.leading.ackOf(rid)
		all = ack.epoch == held.Epoch && pr.RecentActive && (caughtUp(pr.Match, ack) || r.sparesFull(store))
		if !all && trails != nil && s.admissions.isWeak(store) {
			all, excusedSilent = true, excusedSilent || !pr.RecentActive
			trails(pr.Match)
		}
	})
	return all && (!excusedSilent || r.mostVotersResponded()) // without a quorum, Raft's ticks must depose the leader
}

// heartbeatNow sends a heartbeat to the followers on a store that has just begun to support this one. Raft sends
// nothing else to a follower that it has lost until the follower has answered a heartbeat, and the next regular one may
// be 200 ms away.
func (w *worker) heartbeatNow(r *replica, store base.StoreID) {
	if r.worker.parked() {
		return
	}
	rn := r.worker.rn
	st := rn.BasicStatus()
	if st.RaftState != raft.StateLeader {
		return
	}
	rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if rid := base.ReplicaID(id); rid == r.id || r.storeOf(rid) != store {
			return
		}
		w.out.send(r, &raftpb.Message{
			Type: raftpb.MsgHeartbeat, From: uint64(r.id), To: id, Term: st.Term, Commit: min(pr.Match, st.Commit),
		})
	})
}

// isLong reports whether the log is over its budget. The log of a quiesced replica is not cut.
func (c *logCompactor) isLong(r *replica) bool {
	bytes := r.worker.log.Bytes()
	return bytes > min(c.w.store.cfg.Compaction.MinBytes, c.logLevel) && bytes > c.budget(r)
}

// count updates the sum of the log sizes. The log of a quiesced replica does not change.
func (c *logCompactor) count(r *replica) {
	rw := &r.worker
	if rw.retired() {
		return
	}
	bytes := r.logBytes()
	c.total += bytes - rw.logSeen
	rw.logSeen = bytes
}

// tick gives all awake replicas their ticks, and looks at the steady replicas whose turn it is.
func (w *worker) tick(ticks int) {
	// More than half an election timeout at once could start an election only because this worker was late.
	limit := w.store.cfg.ElectionTick / 2
	w.transfers.checkDisk()
	w.transfers.paceShedding(ticks)
	w.steady.pace(w.deferred.tick())
	w.turns++
	keep := w.awake[:0]
	for _, r := range w.awake {
		rw := &r.worker
		w.logs.count(r)
		if rw.disposed() && rw.awake() {
			rw.activity.to(activitySteady) // its ticks end, and no look is scheduled
		}
		if !rw.awake() {
			rw.listed = false
			continue
		}
		keep = append(keep, r)
	}
	clear(w.awake[len(keep):])
	w.awake = keep
	w.flows.tick()
	w.logs.levelLogs()
	w.logs.levelSpare()
	w.steady.lookAtDue()
	for _, r := range w.awake {
		if r.lead.Load().leads {
			r.silent.Store(0)
		} else if r.silent.Add(int64(ticks)) > w.store.suspects.silence() {
			w.store.suspects.add(r)
		}
		r.worker.ticks = min(r.worker.ticks+ticks, limit)
		w.timeOutRequests(r)
		w.activate(r)
	}
	w.queue.paceWakes(ticks)
	w.queue.wakeDue()
}

// startQuiesced is for replicas that were on disk when the store started. Most have a leader on another store, which
// sends them a message. Those that hear nothing campaign in their turn, one lease grant after this store may vote again
// (V12).
func (w *worker) startQuiesced(r *replica) {
	r.quiesce()
	w.queue.addElectionAt(r, 0, max(w.store.live.QuietUntil(), w.now)+w.store.live.Promise())
}

// startsQuiesced reports whether a replica that was loaded from disk may wait for the message of a leader.
func (r *replica) startsQuiesced() bool {
	d := r.desc.Load()
	return r.store.live != nil && d != nil && r.worker.rn != nil && !onlyVoter(d, r.id)
}
