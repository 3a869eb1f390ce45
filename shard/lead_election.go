package shard

import (
	"cmp"
	"math"
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard/liveness"
)

// Elections and wake-ups that concern many groups at once (rules V1, V8, V12).
//
// The Monitor reports three events: this store no longer supports another store, another store begins to support this
// one, or another store no longer leads some groups. Each worker looks through its replicas and queues those that an
// event concerns. The worker takes replicas from its queues as earlier ones finish (lead_pacing.go), and at most wakeBatch per
// tick: first those that were awake, then the others in random order. It checks again whether there still is a reason,
// since much may have changed in the meantime. Then a follower that has lost its leader's store campaigns, and a leader
// sends a heartbeat.
//
// All followers of a leader lose its store at about the same time. Their turns come one after the other, so that they
// do not split the votes. The order differs from shard to shard, so that the leaderships of a lost store spread evenly
// over the stores that are left. A candidate may come before the others have withdrawn their support for the lost
// leader. They ignore it then, and it asks again. If two replicas campaign at the same moment, one of them yields.

const (
	// wakeBatch is how many groups a worker wakes per tick. With the default tick that is 2,500 per second. Each costs
	// its members one or two synced writes, which share their batches.
	wakeBatch = 256
	// rankTicks is the number of ticks between the turns of two followers. More ticks are added while the queue is
	// long. An election takes one or two round trips and syncs.
	rankTicks = 3
	// campaignAttempts is how often a candidate without any response asks again, once every campaignTicks. Together that is
	// about as long as the supports that two stores give a third one may end apart.
	campaignAttempts = 5
	campaignTicks    = 2

	never time.Duration = math.MaxInt64
)

// pendingElection says that a follower will campaign when its turn comes. The zero value means that no election is pending. It is
// modified in place, so that a replica is queued at most once.
type pendingElection struct {
	queued       bool
	urgent       bool             // a request or another candidate waits for it
	ignoresRank  bool             // its turn comes at since, whatever its rank
	term         uint64           // raft's term when it was queued
	lost         base.StoreID     // store of the lost leader, or 0
	since        time.Duration    // its first turn
	deferredTo   []base.ReplicaID // candidates of deferredTerm for which it has waited
	deferredTerm uint64           // the latest term that a candidate has asked for
}

// wakeQueue paces the elections and wake-ups of a worker's replicas. Only the worker uses it.
type wakeQueue struct {
	w *worker

	elections     []*replica    // followers that are to campaign, and some that no longer are
	electionDue   time.Duration // when the next one may have its turn
	electionsOpen int           // how many still wait
	electionsPeak int           // the most that have waited since the queue was last empty
	wakes         []*replica    // quiesced replicas that are to be woken
	woken         int           // since the last tick
	wakeBatch     int           // the constant; tests change it
	wakeLess      int           // by how much wakeBatch is lowered, since the worker is late

	urgent         []*replica    // those of elections that are urgent, and some that no longer are
	inFlight       []startedWake // elections and wake-ups that have not finished
	urgentInFlight int           // how many of them are urgent
	widened        int           // by how much the window exceeds leastWindow
}

// takeLeaderRelease handles the word of a store that it no longer leads the group in a term. It ends the lease grant
// for that leader. A release that names an earlier replica of this store is ignored: the leader may still count the
// present one.
func (q *wakeQueue) takeLeaderRelease(r *replica, from base.StoreID, g *liveness.Group) {
	w := q.w
	if g.Follower != 0 && g.Follower != r.id {
		return
	}
	rw, term := &r.worker, g.Term
	until := w.now + w.store.live.Promise()
	if g.Follower == 0 && w.syncing > 0 { // the leader's last messages wait in the inbox for this disk, which may be slow
		until += syncsPerElection * w.store.live.Promise()
	}
	if !rw.released.covers(from, term, until) {
		rw.released = releasedBy{from, term, until}
	}
	p := r.grant.Load()
	if p == nil || p.store != from || p.term > term {
		return
	}
	switch ended := rw.disposed() || rw.rn == nil; {
	case ended || rw.parked() || rw.readyInFlight():
		// The raft group cannot be touched now: it is gone, parked, or has a Ready in flight. The grant ends all the same,
		// also for the object that takes this one's place. The queued election does the rest.
		if r.grant.Store(&leaseGrant{store: p.store, replica: p.replica, term: p.term}); ended {
			return
		}
	default:
		w.expireElectionClock(r)
	}
	// A leader that gives up has mostly met a candidate or leader of a later term, above all the target of a transfer. This
	// replica has not heard of it yet and would only disturb it, so it waits first.
	if !rw.election.queued {
		q.addElectionAt(r, from, w.now+q.rankDelay())
	}
}

// addElection has a follower campaign when its turn comes, unless it is queued already.
func (q *wakeQueue) addElection(r *replica, lost base.StoreID) {
	rw := &r.worker
	if rw.election.queued || rw.disposed() || rw.rn == nil {
		return
	}
	q.addElectionAt(r, lost, q.w.now)
}

// addElectionAt puts a follower into the queue, in the place of what it was queued for before. Its first turn is at
// since.
func (q *wakeQueue) addElectionAt(r *replica, lost base.StoreID, since time.Duration) {
	rw := &r.worker
	q.cancelElection(r)
	rw.election = pendingElection{queued: true, term: rw.term, lost: lost, since: since}
	q.electionDue = min(q.electionDue, since)
	q.electionsOpen++
	q.electionsPeak = max(q.electionsPeak, q.electionsOpen)
	if !rw.inElections {
		rw.inElections = true
		q.elections = append(q.elections, r)
	}
	if r.shard == base.MetaShard { // lookups of all other shards wait for it
		q.hurry(r)
	}
}

// cancelElection ends a replica's wait for its turn. startDueElections removes the replica from the queue later.
func (q *wakeQueue) cancelElection(r *replica) {
	if !r.worker.election.queued {
		return
	}
	r.worker.election = pendingElection{}
	if q.electionsOpen--; q.electionsOpen == 0 {
		q.electionsPeak = 0
	}
}

// addWake has a quiesced or steady replica woken when its turn comes, if there still is a reason then: a
// follower on the given store, or any reason if store is 0.
func (q *wakeQueue) addWake(r *replica, store base.StoreID) {
	rw := &r.worker
	switch {
	case rw.awake():
	case !rw.waking:
		rw.waking, rw.wakeFor = true, store
		q.wakes = append(q.wakes, r)
	case rw.wakeFor != store:
		rw.wakeFor = 0 // of several reasons each is enough
	}
}

// paceWakes sets how many replicas are woken until the next tick. A worker that has missed ticks has more to do than it
// can: elections take longer than election timeouts, leaders step down before their followers have answered, and each
// further election makes it worse. So the worker wakes fewer replicas, and slowly more again once it keeps up.
func (q *wakeQueue) paceWakes(ticks int) {
	q.woken = 0
	if ticks > 1 {
		q.wakeLess = min(q.wakeLess+(q.wakeBatch-q.wakeLess)/2, q.wakeBatch-q.wakeBatch/paceLeast)
	} else {
		q.wakeLess = max(q.wakeLess-q.wakeBatch/paceSteps, 0)
	}
}

const (
	// paceLeast is the part of wakeBatch that is woken per tick in any case: a sixteenth.
	paceLeast = 16
	// paceSteps is the number of ticks without delay after which the whole batch is woken again.
	paceSteps = 16
)

// mayWakeMore reports whether the worker may wake one more replica now.
func (q *wakeQueue) mayWakeMore() bool {
	return q.woken < q.wakeBatch-q.wakeLess && q.room() > 0
}

// wakeDue starts the elections that are due and wakes the replicas whose turn it is, as many as the window and the tick's
// batch allow.
func (q *wakeQueue) wakeDue() {
	q.collectFinished()
	q.startUrgentElections()
	if q.room() < q.window()/2 {
		return // a look through the long queues is not worth it for a few
	}
	q.startWakes(q.room() / 2) // or elections that cannot finish would take all the room for a long time
	if len(q.elections) > 0 && q.electionDue <= q.w.now && q.mayWakeMore() {
		q.startDueElections()
	}
	q.startWakes(0)
}

// startWakes wakes queued replicas until the window has only so much room left.
func (q *wakeQueue) startWakes(roomLeft int) {
	if len(q.wakes) == 0 || !q.mayWakeMore() {
		return
	}
	q.wakes = slices.DeleteFunc(q.wakes, func(r *replica) bool {
		if !q.mayWakeMore() || q.room() <= roomLeft {
			return false
		}
		r.worker.waking = false
		if q.mustWake(r, r.worker.wakeFor) {
			q.noteStart(r, r.worker.wakeFor, false)
			q.w.wake(r)
			if r.worker.leads { // a heartbeat at once
				r.worker.ticks = max(r.worker.ticks, q.w.store.cfg.HeartbeatTick)
			}
			q.w.activate(r)
		}
		return true
	})
}

// startDueElections starts the elections whose turn has come, and removes replicas from the queue that no longer wait.
func (q *wakeQueue) startDueElections() {
	due := never
	q.elections = slices.DeleteFunc(q.elections, func(r *replica) bool {
		if !q.mayWakeMore() {
			due = q.w.now // once there is room again
			return false
		}
		at, waits := q.startElectionIfDue(r)
		if waits {
			due = min(due, at)
		} else {
			r.worker.inElections = false
		}
		return !waits
	})
	q.electionDue = due
}

// startElectionIfDue looks at one queued follower. If waits is true the follower stays in the queue, and its turn comes
// at the time at. Otherwise it has had its turn, or the reason for one is gone.
func (q *wakeQueue) startElectionIfDue(r *replica) (at time.Duration, waits bool) {
	rw := &r.worker
	if rw.disposed() || rw.rn == nil || !rw.election.queued {
		q.cancelElection(r)
		return 0, false
	}
	if !q.electionStillDue(r) {
		q.cancelElection(r)
		q.w.wake(r) // whatever it is about, it goes on by its own clock
		return 0, false
	}
	if at = rw.election.since; q.w.now < at {
		return at, true
	}
	rank, ok := q.rank(r, rw.election.lost)
	if ok && !rw.election.ignoresRank {
		delay := q.rankDelay()
		if rw.election.urgent {
			delay = rankTicks * q.w.store.cfg.Tick // the length of the queue does not matter to it
		}
		at += time.Duration(rank) * delay
		if q.w.now < at {
			return at, true
		}
	}
	rw.campaign = campaignNow
	if !ok || q.w.leavesElection(r) {
		rw.campaign = voteOnly
	}
	q.noteStart(r, 0, rw.election.urgent)
	q.cancelElection(r)
	rw.retries, rw.retryIn = 0, 0
	q.w.store.metrics.elections.Inc()
	q.w.wake(r)
	q.w.activate(r)
	return 0, false
}

// electionStillDue reports whether a queued replica still has a reason to campaign. Support, term and leader may have
// changed since it was queued (V13).
func (q *wakeQueue) electionStillDue(r *replica) bool {
	rw := &r.worker
	return !rw.leads && rw.term == rw.election.term && r.activeGrant(q.w.now) == nil
}

// rankDelay is the time between the turns of two followers of one leader.
func (q *wakeQueue) rankDelay() time.Duration {
	return time.Duration(rankTicks+q.electionsPeak/q.wakeBatch) * q.w.store.cfg.Tick
}

// rank returns how many other voters campaign before this replica. ok is false if the replica is no voter.
func (q *wakeQueue) rank(r *replica, lost base.StoreID) (rank int, ok bool) {
	d := r.desc.Load()
	if d == nil {
		return 0, false
	}
	self, n := -1, 0
	for _, rep := range d.Replicas {
		switch {
		case rep.Role == base.RoleLearner:
			continue
		case rep.Replica == r.id:
			self = n
		case rep.Store == lost || q.w.store.live.Epoch(rep.Store, q.w.now) == 0:
			continue // it does not live, as far as we know
		}
		n++
	}
	if self < 0 {
		return 0, false
	}
	return (self + shardTurn(r.shard, n)) % n, true
}

// shardTurn returns a number below n that differs from shard to shard without a pattern. The descriptors of a new
// cluster list the stores in an order that rotates with the shard; a turn that rotated in the same way would put one
// store first in every shard.
func shardTurn(shard base.ShardID, n int) int {
	return int(uint64(shard) * 0x9e3779b97f4a7c15 >> 33 % uint64(n))
}

// mustWake reports whether there still is a reason to wake a replica: a follower on the given store that lacks
// something, or any reason if store is 0.
func (q *wakeQueue) mustWake(r *replica, store base.StoreID) bool {
	rw := &r.worker
	switch {
	case rw.disposed() || rw.rn == nil || rw.awake():
		return false
	case store == 0:
		return true
	case !rw.leads:
		return false
	}
	held := q.w.store.live.Held(store)
	if held == nil || held.Until <= q.w.now {
		return r.leaseAt(q.w.now) == nil // one that is gone does not matter while a quorum is there
	}
	lacks := false
	last, commit := r.lastIndex(), r.commit.Load()
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if rid := base.ReplicaID(id); rid != r.id && r.storeOf(rid) == store {
			s := rw.leading.ackOf(rid)
			lacks = lacks || s.epoch != held.Epoch || s.commit != commit || pr.Match != last
		}
	})
	return lacks
}

// ackOf returns the last lease ack of a follower, or the zero value if there is none.
func (ld *leading) ackOf(id base.ReplicaID) (s followerAck) {
	for i := range ld.acks {
		if ld.acks[i].replica == id {
			return ld.acks[i]
		}
	}
	return s
}

// campaignMode says what a replica does about an election at its next step.
type campaignMode uint8

const (
	noCampaign           campaignMode = iota
	campaignIfLeaderless              // campaign, unless it knows a leader
	campaignNow                       // its leader's store is gone: run the clock out, and campaign
	voteOnly                          // the same, and leave it to others to campaign
)

// startCampaign campaigns if the replica is asked to and may do so. It runs within step.
func (q *wakeQueue) startCampaign(r *replica) {
	w := q.w
	rw := &r.worker
	st := rw.rn.BasicStatus()
	if st.RaftState == raft.StateLeader || w.store.live != nil && r.activeGrant(w.now) != nil ||
		rw.campaign == campaignIfLeaderless && st.Lead != raft.None { // V13: a leader that came first is not disturbed
		rw.campaign = noCampaign
		return
	}
	if w.inQuietPeriod(r) {
		return // later
	}
	stand := rw.campaign
	rw.campaign = noCampaign
	if w.store.live != nil {
		w.expireElectionClock(r)
	}
	if stand == voteOnly {
		return
	}
	if w.store.live != nil {
		rw.retries, rw.retryIn, rw.deferring = campaignAttempts, 1, 0
	}
	_ = rw.rn.Campaign() // fails only for what raft logs: not promotable, conf change pending
}

// retryCampaign asks again for votes that nobody has answered. Another store may have supported the lost leader for a
// moment longer than this one.
func (q *wakeQueue) retryCampaign(r *replica, ticks int) {
	rw := &r.worker
	if rw.retries == 0 && rw.deferring == 0 {
		return
	}
	if rw.rn.BasicStatus().RaftState != raft.StatePreCandidate {
		rw.retries, rw.deferring = 0, 0
		return
	}
	if rw.deferring > 0 {
		if rw.deferring = max(rw.deferring-int32(ticks), 0); rw.deferring == 0 {
			_ = rw.rn.Campaign()
		}
		return
	}
	if rw.retryIn -= int16(min(ticks, campaignTicks)); rw.retryIn > 0 {
		return
	}
	rw.retries--
	rw.retryIn = campaignTicks
	_ = rw.rn.Campaign()
}

// stopRetrying ends the retries of a candidate that another voter has rejected because its own log is ahead. That voter
// campaigns when its turn comes.
func (q *wakeQueue) stopRetrying(r *replica, m *inMessage) {
	rw := &r.worker
	if rw.retries > 0 && votes(rw.conf, m.msg.From) && rw.rn.BasicStatus().RaftState == raft.StatePreCandidate {
		rw.retries = 0
	}
}

// admitsUnboundVote decides whether raft sees a request for a vote that no lease grant forbids. This replica may be
// about to campaign as well. The request is dropped if this replica goes first.
func (q *wakeQueue) admitsUnboundVote(r *replica, m *inMessage) bool {
	rw := &r.worker
	if p := r.grant.Load(); p != nil {
		q.w.expireElectionClock(r)
		q.addElection(r, p.store) // the event that reports the lapse will find no grant to end
	}
	ahead, ok := rw.compareLog(&m.msg)
	waits := rw.election.queued && rw.term < m.msg.Term
	asks := m.msg.Type == raftpb.MsgPreVote && rw.rn.BasicStatus().RaftState == raft.StatePreCandidate
	switch {
	case !ok:
		return true
	case ahead < 0:
		q.bringForward(r, base.ReplicaID(m.msg.From))
		return true // raft tells it that it cannot win
	case !waits && !asks:
		return true
	case waits:
		q.deferTo(r, m)
	}
	if !asks {
		return true
	}
	if ahead == 0 && !prefers(r, base.ReplicaID(m.msg.From)) {
		return rw.retries == 0 // drop the request only while retries remain, because this replica may be unable to win
	}
	rw.deferring = rankTicks // as long as it would take to go after the other
	return true
}

// deferTo postpones a replica's turn for a candidate that can win and was quicker. The turn comes if that candidate
// fails. The replica defers once to each candidate and term, however often the candidate asks.
func (q *wakeQueue) deferTo(r *replica, m *inMessage) {
	o := &r.worker.election
	if o.deferredTerm < m.msg.Term {
		o.deferredTerm, o.deferredTo = m.msg.Term, nil
	}
	from := base.ReplicaID(m.msg.From)
	if o.deferredTerm > m.msg.Term || slices.Contains(o.deferredTo, from) {
		return
	}
	o.deferredTo = append(o.deferredTo, from)
	o.lost, o.since, o.ignoresRank = 0, q.w.now+q.rankDelay(), false
	q.electionDue = min(q.electionDue, o.since)
}

// bringForward moves a replica's turn ahead of voters that rank lower. It is called when a candidate has had its turn
// and cannot win, since it lacks entries that this replica has; with many groups in the queue the next turn would be
// far away. Other waits stay as they are, above all that of V12. If two replicas notice this at the same moment, one of
// them yields.
//
// When all stores start with 10,000 shards, this gives every shard a leader in 7 s instead of 11 s.
func (q *wakeQueue) bringForward(r *replica, from base.ReplicaID) {
	o := &r.worker.election
	if !o.queued || o.ignoresRank || !votes(r.worker.conf, uint64(from)) {
		return
	}
	rank, ok := q.rank(r, o.lost)
	if !ok {
		return
	}
	q.hurry(r)
	at := max(q.w.now, o.since) + time.Duration(max(rank-1, 0)*rankTicks)*q.w.store.cfg.Tick
	if at < o.since+time.Duration(rank)*q.rankDelay() {
		o.ignoresRank, o.since = true, at
		q.electionDue = min(q.electionDue, at)
	}
}

// compareLog returns 1 if a candidate's log is ahead of this replica's, 0 if they are equal and -1 if it is behind.
func (rw *replicaWorker) compareLog(m *raftpb.Message) (ahead int, ok bool) {
	_, last := rw.log.Bounds()
	term, err := rw.log.Term(last)
	return cmp.Or(cmp.Compare(m.LogTerm, term), cmp.Compare(m.Index, last)), err == nil
}

// prefers reports whether another voter goes first if both campaign at the same moment. All replicas of a group give
// the same result.
func prefers(r *replica, other base.ReplicaID) bool {
	d := r.desc.Load()
	if d == nil {
		return true
	}
	mine, its := -1, -1
	n := len(d.Replicas)
	for i, rep := range d.Replicas {
		at := (i + shardTurn(r.shard, n)) % n
		switch rep.Replica {
		case r.id:
			mine = at
		case other:
			its = at
		}
	}
	return its >= 0 && its < mine
}

// releasedBy records for a while that a store has stepped down as leader, because its messages from that term or earlier terms may
// still arrive.
type releasedBy struct {
	store base.StoreID
	term  uint64
	until time.Duration
}

func (b *releasedBy) covers(store base.StoreID, term uint64, now time.Duration) bool {
	return b.store == store && term <= b.term && now < b.until
}
