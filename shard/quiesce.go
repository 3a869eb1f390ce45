package shard

import (
	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

// Quiescence (rule V9). A worker ticks only the replicas that are awake. A quiesced replica costs no tick, no message
// and no processor time.
//
// A replica quiesces at the end of a visit that has ticked it, if it has nothing left to do. A follower needs an active
// lease grant for that. A leader needs a valid lease, and every follower on a store that supports this one must have
// the whole log and know that all of it is committed. A follower that is down keeps nobody awake: its leaders are woken
// when its store comes back.
//
// A replica wakes when its worker has to look at it: for a message, a request, a call, the end of an apply or a sync,
// or an event that concerns all groups of a store (liveness.go). Heartbeats and their answers are the exception. If
// they bring nothing to do, the replica handles them and stays quiesced. Otherwise a leader that quiesces right after
// it has sent a heartbeat would be woken by the answers, send the next heartbeat, and never come to rest.
//
// Without a Monitor nothing quiesces.

const (
	// idleTicks is for how many ticks a replica has to be idle before it quiesces.
	idleTicks = 2
	// longLogTicks takes the place of idleTicks if the log is over its budget. Logs are cut on ticks, and by then this
	// one was cut if it can be.
	longLogTicks = 30
)

// wake puts a replica on the list of those that are ticked.
func (w *worker) wake(r *replica) {
	rw := &r.worker
	if rw.slowTicks {
		rw.slowTicks, rw.idle = false, 0
	}
	if rw.awake || rw.disposed {
		return
	}
	rw.awake, rw.idle = true, 0
	r.unquiesce()
	w.store.changes.mark(r)
	if !rw.listed {
		rw.listed = true
		w.awake = append(w.awake, r)
	}
}

// staysQuiesced reports whether a quiesced replica may handle its inbox without waking up: the inbox is empty or holds
// only heartbeats and their answers.
func (r *replica) staysQuiesced() bool {
	if r.worker.awake || r.worker.disposed || r.store.live == nil || r.store.cfg.NoSleep || r.in.parking.Load() {
		return false
	}
	in := &r.in
	in.Lock()
	defer in.Unlock()
	if len(in.writes)+len(in.reads) > 0 || in.rare != nil || in.campaign {
		return false
	}
	for i := range in.msgs {
		if t := in.msgs[i].msg.Type; t != raftpb.MsgHeartbeat && t != raftpb.MsgHeartbeatResp {
			return false
		}
	}
	return true
}

// wakeUnlessDone ends the visit of a quiesced replica. The replica wakes up if it has something to do now.
func (w *worker) wakeUnlessDone(r *replica) {
	defer w.recoverFault(r)
	rw := &r.worker
	if rw.disposed {
		return
	}
	if rw.readyInFlight() || rw.parked || r.uninitialised() || !w.mayQuiesce(r) {
		w.wake(r)
		return
	}
	r.releaseBuffers()
}

// tryQuiesce lets a replica quiesce if it may. It is called at the end of a visit that has ticked the replica.
func (w *worker) tryQuiesce(r *replica) {
	rw := &r.worker
	if w.store.live == nil {
		return
	}
	if rw.readyInFlight() || rw.parked || rw.disposed || r.uninitialised() {
		rw.slowTicks = false
		return
	}
	if w.store.live.Promise() == 0 {
		return // without leases nothing keeps a quiesced group together
	}
	if rw.idle < idleTicks || !w.mayQuiesce(r) {
		rw.slowTicks = false
		return
	}
	if rw.slowTicks {
		return
	}
	w.logs.count(r)
	rw.compaction.follow(rw.leads, rw.term, w.store.cfg.ElectionTick+1) // every live follower has answered
	// Every live replica has these entries, and a cached entry keeps alive the whole frame that it came in. The last ones of a
	// follower may still wait for their commit notice: the worker would have to read them from the disk then.
	rw.log.UncacheTo(r.applied.Load())
	r.releaseBuffers()
	if w.store.cfg.NoSleep {
		rw.slowTicks = true
		return
	}
	rw.awake = false // the next tick removes it from the list
	r.quiesce()
}

// releaseBuffers drops the arrays of empty queues. With thousands of quiesced replicas they would be a good part of the
// memory.
func (r *replica) releaseBuffers() {
	in, rw := &r.in, &r.worker
	in.Lock()
	if len(in.msgs) == 0 {
		in.msgs = nil
	}
	if len(in.writes) == 0 {
		in.writes = nil
	}
	if len(in.reads) == 0 {
		in.reads = nil
	}
	in.Unlock()
	r.applyQueue.Lock()
	if len(r.applyQueue.tasks) == 0 {
		r.applyQueue.tasks = nil
	}
	r.applyQueue.Unlock()
	if len(rw.held) == 0 {
		rw.held = nil
	}
	if len(rw.notices) == 0 {
		rw.notices = nil
	}
	// mayQuiesce has seen that these are empty.
	rw.writes, rw.unbound, rw.pending, rw.tracked, rw.asked, rw.calls = nil, nil, nil, nil, nil, nil
	rw.reads, rw.indexes, rw.sending, rw.catching, rw.reports, rw.feeds = nil, nil, nil, nil, nil, nil
}

func (r *replica) quiesce() {
	if !r.quiesced.Swap(true) {
		r.store.quiescedReplicas.Add(1)
	}
}

func (r *replica) unquiesce() {
	if r.quiesced.Swap(false) {
		r.store.quiescedReplicas.Add(-1)
	}
}

// mayQuiesce reports whether a replica has nothing left to do and its group needs no heartbeats to stay together.
func (w *worker) mayQuiesce(r *replica) bool {
	rw := &r.worker
	st := rw.rn.BasicStatus()
	switch {
	case rw.election.queued || rw.campaign != noCampaign || rw.ticks > 0,
		len(rw.writes)+len(rw.unbound)+len(rw.pending)+len(rw.tracked)+len(rw.asked)+len(rw.calls) > 0,
		r.in.readCount.Load() > 0 || len(rw.reads)+len(rw.indexes) > 0,
		rw.transfer != nil || rw.change != nil || rw.withheld || len(rw.sending)+len(rw.catching)+len(rw.reports) > 0,
		r.applyQueue.bytes.Load() > 0 || st.Applied < st.Commit || rw.rn.HasReady(),
		rw.idle < longLogTicks && w.logs.isLong(r):
		return false
	case st.RaftState == raft.StateLeader:
		return w.leaderMayQuiesce(r, &st)
	}
	p := r.activeGrant(w.now)
	return p != nil && st.RaftState == raft.StateFollower && st.Lead == uint64(p.replica) && st.Term == p.term
}

// leaderMayQuiesce checks what only a leader has to do before it may quiesce.
func (w *worker) leaderMayQuiesce(r *replica, st *raft.BasicStatus) bool {
	rw, s := &r.worker, w.store
	d := r.desc.Load()
	last := r.lastIndex()
	switch {
	case r.frozen.Load() != nil || rw.freezing || rw.thaw != nil, isJoint(d) || rw.confEntry > r.applied.Load(),
		s.paused.Load() || s.stalled.Load() || s.space.level() != engine.SpaceOK,
		st.LeadTransferee != 0 || st.Commit != last || r.leaseAt(w.now) == nil:
		return false
	}
	behind := false
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		rid := base.ReplicaID(id)
		if rid == r.id || behind {
			return
		}
		held := s.live.Held(r.storeOf(rid))
		if held == nil || held.Until <= w.now {
			return // it is down; the lease holds, so a quorum is not
		}
		stamp := rw.leading.stampOf(rid)
		behind = stamp.epoch != held.Epoch || !pr.RecentActive ||
			(stamp.commit != st.Commit || pr.Match != last) && !w.store.space.sparesFull(r, r.storeOf(rid))
	})
	return !behind
}

// heartbeatNow sends a heartbeat to the followers on a store that has just begun to support this one. Raft sends
// nothing else to a follower that it has lost until the follower has answered a heartbeat, and the next regular one may
// be 200 ms away.
func (w *worker) heartbeatNow(r *replica, store base.StoreID) {
	if r.worker.parked {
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

// isLong reports whether the log is over its budget. Only ticks cut a log.
func (c *logCompactor) isLong(r *replica) bool {
	bytes := r.worker.log.Bytes()
	return bytes > min(c.w.store.cfg.Compaction.FloorBytes, c.logLevel) && bytes > c.budget(r)
}

// count updates the sum of the log sizes. A log changes only while its replica is awake.
func (c *logCompactor) count(r *replica) {
	rw := &r.worker
	if rw.retired {
		return
	}
	bytes := r.logBytes()
	c.total += bytes - rw.logSeen
	rw.logSeen = bytes
}

// tick gives all awake replicas their ticks and removes from the list those that have quiesced.
func (w *worker) tick(ticks int) {
	// More than half an election timeout at once could start an election only because this worker was late.
	limit := w.store.cfg.ElectionTick / 2
	w.transfers.checkDisk()
	w.deferred.tick()
	w.turns++
	keep := w.awake[:0]
	for _, r := range w.awake {
		rw := &r.worker
		if !rw.slowTicks || w.slowTickDue(r) {
			w.logs.count(r)
		}
		if rw.disposed || !rw.awake {
			rw.listed, rw.awake = false, false
			continue
		}
		keep = append(keep, r)
	}
	clear(w.awake[len(keep):])
	w.awake = keep
	w.logs.levelLogs()
	w.logs.levelSpare()
	for _, r := range w.awake {
		if r.worker.slowTicks && !w.slowTickDue(r) {
			continue
		}
		if r.lead.Load().leads {
			r.silent.Store(0)
		} else if r.silent.Add(int64(ticks)) > w.store.suspects.silence() {
			w.store.suspects.add(r)
		}
		r.worker.ticks = min(r.worker.ticks+ticks, limit)
		r.worker.heartbeatDue = r.worker.heartbeatDue || r.worker.slowTicks && w.slowHeartbeatDue(r)
		w.sweep(r)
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

// Slow ticks replace quiescence where that is switched off (Config.NoSleep). A replica that could quiesce by rule V9
// stays on the list of awake replicas, but is looked at only every slowTickEvery ticks, and its leader sends a
// heartbeat only every slowHeartbeatEvery ticks. Nothing more is needed: the beats of store liveness show that the
// leader's store is there, and the stamps of the followers have shown that they have the whole log and know that it is
// committed.
//
// Each look and each visit for another reason checks again whether this still holds. A follower gets regular heartbeats
// again if the epoch of its support has changed, if it lacks anything, if its store begins to support this one, or if
// it asks for a vote. The leader's raft clock stands still between two heartbeats. Raft's own check for a quorum
// therefore goes by these heartbeats, but a lease that no longer holds ends the slow ticks before that. The heartbeats
// of different shards are spread over time.

const (
	// slowTickEvery is the number of ticks between two looks at a replica with slow ticks.
	slowTickEvery = 20
	// slowHeartbeatEvery is the number of ticks between two heartbeats of its leader, a multiple of slowTickEvery.
	slowHeartbeatEvery = 40
)

// turnOf numbers the ticks of a replica. The numbering starts differently for each shard, so that what happens at every
// nth tick is spread over the shards.
func (w *worker) turnOf(r *replica) uint64 {
	return w.turns + uint64(r.shard)/uint64(len(w.store.workers))
}

// slowTickDue reports whether a replica with slow ticks is looked at with the present tick.
func (w *worker) slowTickDue(r *replica) bool { return w.turnOf(r)%slowTickEvery == 0 }

// slowHeartbeatDue reports whether a leader with slow ticks has to send a heartbeat with its next visit.
func (w *worker) slowHeartbeatDue(r *replica) bool { return w.turnOf(r)%slowHeartbeatEvery == 0 }
