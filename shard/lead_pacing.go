package shard

import (
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Pacing of elections and wake-ups (lead_election.go has their queues).
//
// A group that looks for a leader costs CPU time for as long as it looks: it is ticked, and it repeats its requests. If a store
// starts more elections than it and its peers can finish, all messages wait behind them. Then elections time out, healthy leaders
// step down and store liveness lapses, each of which causes more elections. So a worker starts new elections and wake-ups only as
// earlier ones finish. The window of those in flight grows while they finish quickly, and shrinks when they do not.
//
// An election is urgent if a request waits for it. It goes ahead of the queue and does not count against the window. At most
// wakeBatch urgent elections are in flight.

// leastWindow is how many elections and wake-ups a worker may always have in flight. The window grows up to wakeBatch.
const leastWindow = 64

// startedWake is an election or a wake-up in flight.
type startedWake struct {
	r        *replica
	follower base.StoreID // the store whose response a woken leader waits for, or 0
	at       time.Duration
	urgent   bool
	futile   bool // it lacks a quorum or leaves the campaign to others, so it takes up room for one tick only
}

// window returns how many elections and wake-ups may be in flight, apart from urgent ones.
func (q *wakeQueue) window() int { return min(leastWindow+q.widened, q.wakeBatch) }

// room returns how much of the window is free.
func (q *wakeQueue) room() int { return q.window() - (len(q.inFlight) - q.urgentInFlight) }

// noteStart records that a replica was woken from one of the queues.
func (q *wakeQueue) noteStart(r *replica, follower base.StoreID, urgent bool) {
	q.woken++
	if q.w.store.live.Promise() == 0 {
		return // without leases, nothing shows that the group has settled
	}
	futile := r.worker.campaign == voteOnly || !q.hasLiveQuorum(r)
	q.inFlight = append(q.inFlight, startedWake{r: r, follower: follower, at: q.w.now, urgent: urgent, futile: futile})
	if urgent {
		q.urgentInFlight++
	}
}

// hasLiveQuorum reports whether a majority of a group's voters is on this store or on stores that support it.
func (q *wakeQueue) hasLiveQuorum(r *replica) bool {
	d := r.desc.Load()
	if d == nil {
		return false
	}
	voters, live := 0, 0
	for _, rep := range d.Replicas {
		if rep.Role == base.RoleLearner {
			continue
		}
		voters++
		if held := q.w.store.live.Held(rep.Store); rep.Replica == r.id || held != nil && held.Until > q.w.now {
			live++
		}
	}
	return live > voters/2
}

// collectFinished frees the room of elections and wake-ups that have finished or taken too long, and adjusts the window. Each that
// finishes within rankTicks widens it by one, and each other narrows it by one.
func (q *wakeQueue) collectFinished() {
	cfg := &q.w.store.cfg
	q.inFlight = slices.DeleteFunc(q.inFlight, func(s startedWake) bool {
		took, limit := q.w.now-s.at, time.Duration(cfg.ElectionTick)*cfg.Tick
		if s.futile {
			limit = cfg.Tick
		}
		switch finished := q.hasFinished(s); {
		case finished && took <= rankTicks*cfg.Tick:
			q.widened = min(q.widened+1, q.wakeBatch)
		case finished || took >= limit:
			q.widened = max(q.widened-1, 0)
		default:
			return false
		}
		if s.urgent {
			q.urgentInFlight--
		}
		return true
	})
	if len(q.inFlight)+len(q.elections)+len(q.wakes) == 0 {
		q.widened = 0 // the next event may find the stores much busier
	}
}

// hasFinished reports whether a group has a leader with a lease again, as far as the woken replica can tell.
func (q *wakeQueue) hasFinished(s startedWake) bool {
	r, now := s.r, q.w.now
	switch {
	case r.worker.disposed():
		return true
	case !r.worker.leads:
		return r.activeGrant(now) != nil
	case r.leaseAt(now) == nil:
		return false
	}
	held := q.w.store.live.Held(s.follower)
	return held == nil || held.Until <= now || slices.ContainsFunc(r.worker.leading.acks, func(f followerAck) bool {
		return f.epoch == held.Epoch && r.storeOf(f.replica) == s.follower
	})
}

// wantLeader is called, on any goroutine, for a request that needs the leader of a shard that this replica does not lead. If the
// replica has no leader to rely on, its election becomes urgent. wantLeader reports whether the last leader's store seems to be down.
func (r *replica) wantLeader() (down bool) {
	s := r.store
	if s.live == nil || r.lead.Load().leads {
		return false
	}
	now := s.clock.Boot()
	if r.activeGrant(now) != nil {
		return false
	}
	if !r.wanted.Swap(true) {
		s.workerOf(r.shard).tell(liveEvent{kind: leaderWanted, replica: r})
	}
	last := r.lead.Load().store
	return s.live.Asked(last) != 0 && s.live.Epoch(last, now) == 0 // a store that takes no part in leases never asks
}

// takeWanted handles the event of wantLeader.
func (q *wakeQueue) takeWanted(r *replica) {
	r.wanted.Store(false)
	if q.w.byShard[uint64(r.shard)] != r {
		return
	}
	if p := r.grant.Load(); p != nil && r.activeGrant(q.w.now) == nil {
		q.addElection(r, p.store) // the request may have come before the event that reports the lapse
	}
	q.hurry(r)
}

// hurry makes the election of a replica urgent, if one is queued.
func (q *wakeQueue) hurry(r *replica) {
	if o := &r.worker.election; o.queued && !o.urgent {
		o.urgent = true
		q.urgent = append(q.urgent, r)
	}
}

// startUrgentElections starts the urgent elections whose turn has come, in the order in which they became urgent.
func (q *wakeQueue) startUrgentElections() {
	q.urgent = slices.DeleteFunc(q.urgent, func(r *replica) bool {
		if !r.worker.election.urgent {
			return true
		}
		if q.urgentInFlight >= q.wakeBatch {
			return false
		}
		_, waits := q.startElectionIfDue(r)
		return !waits
	})
}
