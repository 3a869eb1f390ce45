package shard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
)

// Leadership transfer. Ask: the request goes to the leader's worker. Start: once the target is a voter that is alive
// and close behind, raft sends it the missing entries and tells it to campaign. Watch: the transfer is done when this
// replica learns that the target leads at a higher term. If a message is lost, the transfer ends by a time-out, counted
// in ticks, and raft takes proposals again after one election timeout.

// maxTransferLag is how many entries the target may lack. It must catch up in much less than an election timeout.
const maxTransferLag = 4096

// transferRequest asks to move the leadership to a store, or if to is 0, to the most advanced of the best-ranked voters.
type transferRequest struct {
	to    base.StoreID
	fit   func(base.StoreID) bool      // with to 0: whether the voter may be on a store; nil: on any
	paced bool                         // it counts against mayShed
	done  func(term uint64, err error) // called once, must not block
}

type transfer struct {
	shard   base.ShardID
	to      base.StoreID // 0 until chosen
	target  base.ReplicaID
	any     bool
	paced   bool
	fit     func(base.StoreID) bool
	term    uint64 // at the start
	started bool
	ticks   int    // left
	reason  string // why it has not started yet
	waiters []func(term uint64, err error)
}

// transfers moves leaderships away from a worker's replicas, on request or because this store should not lead. Only the worker uses
// it.
type transfers struct {
	w         *worker
	stalled   bool          // the disk has not synced for a while
	stalledAt time.Duration // when that was noticed
	mayShed   int           // how many more transfers shed may start before the next tick
}

func (t *transfer) finish(term uint64, err error) {
	for _, f := range t.waiters {
		f(term, err)
	}
}

func (t *transfer) fail(reason string) {
	t.finish(0, &TransferError{Shard: t.shard, To: t.to, Reason: reason})
}

// start takes a request on the worker.
func (x *transfers) start(r *replica, req transferRequest) {
	if r.uninitialised() {
		req.done(0, &NotLeaderError{Shard: r.shard})
		return
	}
	st := r.worker.rn.BasicStatus()
	d := r.desc.Load()
	switch {
	case st.RaftState != raft.StateLeader:
		req.done(0, r.notLeaderError(st.Lead))
		return
	case req.to == x.w.store.cfg.Store:
		req.done(st.Term, nil)
		return
	}
	if t := r.worker.transfer; t != nil {
		if t.to == req.to || req.to == 0 {
			t.waiters, t.paced = append(t.waiters, req.done), false
			return
		}
		req.done(0, &TransferError{Shard: r.shard, To: req.to, Reason: fmt.Sprintf("a transfer to %s is in progress", t.to)})
		return
	}
	t := &transfer{
		shard: r.shard, to: req.to, any: req.to == 0, fit: req.fit, paced: req.paced, ticks: x.w.store.cfg.ElectionTick,
		waiters: []func(uint64, error){req.done},
	}
	if !t.any {
		rep, ok := d.ReplicaOn(req.to)
		if !ok {
			t.fail("the shard has no replica on the target")
			return
		}
		t.target = rep.Replica
	}
	r.worker.transfer = t
	x.try(r)
}

// try starts the pending transfer if the target qualifies now. Right after an election, or after raft's own
// check for a quorum, a healthy target may need one heartbeat to qualify.
func (x *transfers) try(r *replica) {
	w := x.w
	t := r.worker.transfer
	d := r.desc.Load()
	first, _ := r.worker.log.FirstIndex()
	last := r.lastIndex()
	var best tracker.Progress
	var bestID base.ReplicaID
	var bestRole base.Role
	others := false
	r.worker.rn.WithProgress(func(id uint64, typ raft.ProgressType, pr tracker.Progress) {
		rid := base.ReplicaID(id)
		if rid == r.id {
			return
		}
		rep, _ := d.Replica(rid)
		pr.RecentActive = r.isActive(id, &pr, w.now)
		if !t.any {
			if rid == t.target {
				best, bestID, bestRole = pr, rid, rep.Role
			}
			return
		}
		if typ != raft.ProgressTypePeer || rep.Role == base.RoleOutgoing || (t.fit != nil && !t.fit(rep.Store)) {
			return
		}
		others = true
		if !pr.RecentActive || !follows(&pr, last) || needsSnapshot(&pr, first) || pr.Match+maxTransferLag < last {
			return
		}
		// A replica that is about to become a voter may not know yet, so a present voter is preferred.
		stays := rep.Role == base.RoleVoter
		readier := (stays && bestRole != base.RoleVoter) || (stays == (bestRole == base.RoleVoter) && pr.Match > best.Match)
		byRank := -1
		if bestID != 0 {
			byRank = leadrank.CompareNodes(w.store, d, rep.Store, r.storeOf(bestID))
		}
		if byRank < 0 || (byRank == 0 && readier) {
			best, bestID, bestRole = pr, rid, rep.Role
		}
	})
	switch {
	case t.any && !others:
		x.end(r, reasonAlone)
		return
	case t.any && bestID == 0:
		t.reason = "no other voter is active and caught up"
		return
	case t.any && 2*t.ticks > w.store.cfg.ElectionTick && w.store.hasBetterVoter(d, r.storeOf(bestID), t.fit):
		t.reason = "the best voter is not caught up" // it gets half of the time
		return
	case bestID == 0:
		x.end(r, "the target is not in the group's configuration")
		return
	case best.IsLearner:
		x.end(r, "the target is a learner")
		return
	case bestRole == base.RoleOutgoing:
		x.end(r, "the target becomes a learner when the shard leaves its joint configuration")
		return
	case needsSnapshot(&best, first):
		x.end(r, "the target needs a Raft snapshot first")
		return
	case !best.RecentActive:
		t.reason = "the target has not responded recently"
		return
	case !follows(&best, last):
		t.reason = fmt.Sprintf("the target is in state %s, not replicating", best.State)
		return
	case best.Match+maxTransferLag < last:
		t.reason = fmt.Sprintf("the target is %d entries behind, and the limit is %d", last-best.Match, maxTransferLag)
		return
	case t.paced && x.mayShed <= 0:
		t.reason = "the store is handing over many other leaderships"
		return
	}
	// A store that is stopping or being drained does not wait. The attempt to open the view then fails, which is safe.
	if !w.store.paused.Load() && w.pauses.postpone(r, x.tryAgain) {
		t.reason = "the shard is reserved for a read snapshot"
		return
	}
	if t.paced {
		x.mayShed--
	}
	t.target = bestID
	t.to = r.storeOf(bestID)
	t.started, t.term = true, r.worker.rn.BasicStatus().Term
	t.ticks = 2 * w.store.cfg.ElectionTick
	r.worker.rn.TransferLeader(uint64(bestID))
	w.store.log.Debug("leadership transfer started", "replica", r.String(), "to", t.to, "term", t.term)
}

// tryAgain starts a transfer that a reservation has postponed, unless it has ended meanwhile.
func (x *transfers) tryAgain(r *replica) {
	if rw := &r.worker; !rw.disposed() && rw.transfer != nil && !rw.transfer.started && rw.rn.BasicStatus().RaftState == raft.StateLeader {
		x.try(r)
	}
}

// follows reports whether a replica keeps up with a leader whose log ends at last. Raft probes a replica that was lost
// for a moment until it answers an append, and an idle group has none to send. A replica that has the whole log counts
// as replicating.
func follows(pr *tracker.Progress, last uint64) bool {
	return pr.State == tracker.StateReplicate || pr.Match == last
}

// tick tries again to start a transfer, and gives up one that takes too long.
func (x *transfers) tick(r *replica, ticks int) {
	t := r.worker.transfer
	if ticks == 0 || !t.started && x.w.pauses.hasPostponed(r) && !x.w.store.paused.Load() { // a reservation has its own time limit
		return
	}
	if t.paced && !t.started && x.mayShed <= 0 { // waiting for its turn is no failure
		return
	}
	if t.ticks -= ticks; t.ticks <= 0 {
		reason := t.reason
		if t.started {
			reason = reasonLate
		}
		x.end(r, reason)
		return
	}
	if !t.started {
		if r.worker.rn.BasicStatus().RaftState != raft.StateLeader {
			return // publishLeader ends it
		}
		x.try(r)
	}
}

func (x *transfers) end(r *replica, reason string) {
	t := r.worker.transfer
	r.worker.transfer = nil
	t.fail(reason)
}

// saw checks a pending transfer against a new leadership.
func (x *transfers) saw(r *replica, l *leadership) {
	t := r.worker.transfer
	switch {
	case l.leader == 0 || l.leader == r.id:
		return // the election is on, or nothing has happened yet
	case t.started && l.leader == t.target && l.term > t.term:
		r.worker.transfer = nil
		t.finish(l.term, nil)
	default:
		r.worker.transfer = nil
		t.finish(0, &NotLeaderError{Shard: t.shard, Leader: l.store})
	}
}

// requestTransfer queues a transfer. done is called exactly once, unless an error is returned.
func (s *Store) requestTransfer(shard base.ShardID, to base.StoreID, done func(uint64, error)) error {
	return s.queueTransfer(shard, transferRequest{to: to, done: done})
}

func (s *Store) queueTransfer(shard base.ShardID, req transferRequest) error {
	r, err := s.replicas.find(shard)
	if err != nil {
		return err
	}
	if !s.leave(r, func(in *rareInbox) { in.transfers = append(in.transfers, req) }) {
		return ErrStopping
	}
	return nil
}

type transferResult struct {
	term uint64
	err  error
}

// Transfer moves a shard's leadership from this store to another one, and returns the new leader's term once it leads.
// Errors: *NotFoundError, *FaultedError, *NotLeaderError, *TransferError (the target is unknown, a learner, not alive,
// lagging, or did not take over), ErrStopping, or ctx's; after ctx's the transfer may still happen.
func (s *Store) Transfer(ctx context.Context, shard base.ShardID, to base.StoreID) (term uint64, err error) {
	ch := make(chan transferResult, 1)
	err = s.requestTransfer(shard, to, func(term uint64, err error) { ch <- transferResult{term, err} })
	if err != nil {
		return 0, err
	}
	select {
	case res := <-ch:
		return res.term, res.err
	case <-ctx.Done():
		return 0, fmt.Errorf("transfer leadership of %s to %s: %w", shard, to, ctx.Err())
	}
}

const (
	reasonAlone = "the shard has no other voter that may lead"
	reasonLate  = "the target did not take over in time"
)

// Handing all leaderships over before a store stops. Each goes to the best other voter, even if that one is unfit, since its
// store stays and this one does not. A group takes no writes from the start of its transfer to the first entry of the new
// leader, and the election costs all its members a sync. So only some transfers run at a time, and the other shards are
// served in the meantime. A failed transfer is repeated, since a follower that lags may have caught up, and so is that of a
// leadership that comes back.

const (
	// handOverAtOnce is how many leaderships are transferred at the same time.
	handOverAtOnce = 64
	// handOverAttempts is how often the transfer of one leadership is tried.
	handOverAttempts = 3
)

// handOver is a running HandOver.
type handOver struct {
	s        *Store
	todo     []base.ShardID
	attempts map[base.ShardID]int
	stuck    map[base.ShardID]error // the last reason why one did not move
	alone    map[base.ShardID]bool  // no other store has a voter
	ch       chan handedOver
	open     int
	moved    int
}

type handedOver struct {
	shard base.ShardID
	err   error
}

// HandOver moves every leadership of this store to another one and returns how many have left. Shards without another
// voter stay, which is no error. The error joins the reasons of up to eight leaderships that should have moved, and
// ctx's error.
func (s *Store) HandOver(ctx context.Context) (moved int, err error) {
	h := &handOver{
		s: s, attempts: make(map[base.ShardID]int), stuck: make(map[base.ShardID]error),
		alone: make(map[base.ShardID]bool), ch: make(chan handedOver, handOverAtOnce),
	}
	for h.fill() {
		for len(h.todo) > 0 || h.open > 0 {
			for len(h.todo) > 0 && h.open < handOverAtOnce {
				h.start(h.todo[0])
				h.todo = h.todo[1:]
			}
			if h.open == 0 {
				continue
			}
			select {
			case out := <-h.ch:
				h.take(out)
			case <-ctx.Done():
				return h.moved, errors.Join(append(h.reasons(), fmt.Errorf("hand over leaderships: %w", ctx.Err()))...)
			}
		}
	}
	return h.moved, errors.Join(h.reasons()...)
}

// PauseLeading hands over all leaderships within seconds, and each one that is gained. The replicas here campaign only if a shard
// has had no leader for several election timeouts. A shard without a better voter is still led here.
// PauseLeading(false) ends it.
func (s *Store) PauseLeading(paused bool) {
	if s.paused.Swap(paused) != paused {
		s.log.Info("leading", "paused", paused)
		s.peerStores.wakeQuiesced()
	}
}

// fill lists the leaderships that still have to move. It returns false if there are none, or none that can move.
func (h *handOver) fill() bool {
	h.s.replicas.RLock()
	defer h.s.replicas.RUnlock()
	for id := range h.stuck {
		if r := h.s.replicas.byShard[id]; r == nil || !r.lead.Load().leads { // a leader may step down after a failed transfer
			h.moved++
			delete(h.stuck, id)
		}
	}
	for id, r := range h.s.replicas.byShard {
		if r.lead.Load().leads && !h.alone[id] && h.attempts[id] < handOverAttempts {
			h.todo = append(h.todo, id)
		}
	}
	slices.Sort(h.todo)
	return len(h.todo) > 0
}

func (h *handOver) start(id base.ShardID) {
	h.attempts[id]++
	req := transferRequest{done: func(_ uint64, err error) { h.ch <- handedOver{id, err} }}
	// If this fails, the replica takes no requests or is gone, and does not lead any more either.
	if h.s.queueTransfer(id, req) == nil {
		h.open++
	}
}

// take handles the outcome of one transfer.
func (h *handOver) take(out handedOver) {
	h.open--
	var not *NotLeaderError
	var t *TransferError
	switch {
	case out.err == nil || errors.As(out.err, &not):
		h.moved++ // the store does not lead this shard any more
		delete(h.stuck, out.shard)
	case !errors.As(out.err, &t) || t.To != 0 || t.Reason != reasonAlone:
		h.stuck[out.shard] = out.err
	default:
		h.alone[out.shard] = true
		delete(h.stuck, out.shard)
	}
}

// reasons returns why leaderships stay, for up to eight of them.
func (h *handOver) reasons() (errs []error) {
	ids := slices.Sorted(maps.Keys(h.stuck))
	for _, id := range ids[:min(len(ids), 8)] {
		errs = append(errs, h.stuck[id])
	}
	return errs
}

// A disk that takes no syncs (L2). Its store can commit nothing, and most of its groups cannot even be stepped, since
// they have a Ready in flight or wait for a pass that waits for a sync. Raft's own transfer needs steps, and so would
// come with the next sync or never. Instead each leader orders another voter to campaign without its raft group. That
// needs no sync here, and the target raises the term.
//
// The order of the steps matters. The lease is withdrawn for the rest of the term (V4). The order to campaign leaves.
// Requests are refused with the target as a hint. The followers' lease grants are released (V8). If nobody has taken a
// leadership by the time the disk works again, the leader steps down, since its lease is gone.

// checkDisk looks whether the disk takes syncs, and hands the leaderships over if it does not.
func (x *transfers) checkDisk() {
	w := x.w
	ok, _ := SyncHealthy(w.store.engine)
	if !ok && !x.stalled {
		x.stalledAt = w.now
	}
	x.stalled = !ok
	w.store.stalled.Store(!ok)
	if x.stalled {
		x.yieldAll()
	}
}

// yieldAll hands over the leaderships of a worker's groups, at most wakeBatch per tick.
func (x *transfers) yieldAll() {
	left := x.w.queue.wakeBatch
	for _, r := range x.w.replicas {
		if left == 0 {
			return
		}
		if r.worker.leads && !r.worker.leading.yielded && x.yield(r) {
			left--
		}
	}
}

// yield hands one leadership over, if there is a voter that can take it.
func (x *transfers) yield(r *replica) bool {
	w := x.w
	defer w.recoverFault(r)
	rw := &r.worker
	if rw.disposed() || rw.parked() || rw.rn == nil || r.uninitialised() {
		return false
	}
	st := rw.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || st.Term != rw.term {
		return false
	}
	to := x.successor(r)
	if to == 0 {
		return false
	}
	w.wake(r)
	rw.leading.yielded = true
	r.giveUpLease()
	w.out.send(r, &raftpb.Message{Type: raftpb.MsgTimeoutNow, From: uint64(r.id), To: uint64(to), Term: st.Term})
	w.store.peerStores.release(r, st.Term)
	w.store.metrics.yields.Inc()
	w.store.log.Debug("transferred a leadership away because disk syncs have stalled",
		"replica", r.String(), "to", r.storeOf(to), "term", st.Term)
	old := r.lead.Load()
	w.announce(r, old, leadership{term: old.term, store: r.storeOf(to)})
	// Requests that were admitted before wait for a step that does not come.
	r.in.Lock()
	r.in.takeRequestsLocked(&r.worker)
	r.in.Unlock()
	r.refuseWrites(r.notLeader())
	r.refuseReads(r.notLeader())
	return true
}

// successor returns the voter that has most of the log, or 0 if none is alive. Only such a voter is sure to win. Among equal
// ones the rank decides and then the shard, so that the leaderships of one store do not all end up on one other store.
func (x *transfers) successor(r *replica) (best base.ReplicaID) {
	w := x.w
	if t := r.worker.transfer; t != nil && t.started {
		return t.target // it may have its order to campaign already
	}
	d, live := r.desc.Load(), w.store.live
	match := uint64(0)
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		rid := base.ReplicaID(id)
		rep, ok := d.Replica(rid)
		if rid == r.id || !ok || rep.Role != base.RoleVoter || !votes(r.worker.conf, id) || !r.isActive(id, &pr, w.now) {
			return
		}
		if live != nil && live.Promise() > 0 && (live.Epoch(rep.Store, w.now) == 0 || live.Asked(rep.Store) < x.stalledAt) {
			return // a store that asks for no support has a stalled disk too: stores may share a disk or a slow machine
		}
		order := -1
		if best != 0 {
			order = cmp.Or(cmp.Compare(match, pr.Match), leadrank.CompareNodes(w.store, d, rep.Store, r.storeOf(best)))
		}
		if order < 0 || (order == 0 && shardTurn(r.shard, 2) == 1) {
			best, match = rid, pr.Match
		}
	})
	return best
}

// endYield steps down from a leadership that was handed over while the disk was stalled and that nobody has taken.
func (x *transfers) endYield(r *replica) {
	if st := r.worker.rn.BasicStatus(); !x.stalled && st.RaftState == raft.StateLeader {
		x.w.stepDown(r, &st)
	}
}

// A store sheds shedPerTick leaderships in a tick, or more if one for each replica would then take over shedTicks. All at once would
// overload the stores that take over.
const (
	shedPerTick = 16
	shedTicks   = 64
)

// paceShedding renews the worker's share of the transfers that shed may start. A worker that waits for a sync cannot use its share,
// and keeps it.
func (x *transfers) paceShedding(ticks int) {
	w := x.w
	if !w.gathering {
		x.mayShed = 0
	}
	share := max(shedPerTick/len(w.store.workers), len(w.replicas)/shedTicks, 1)
	x.mayShed = min(x.mayShed+ticks*share, w.store.cfg.ElectionTick*share)
}

// shed hands a leadership over to a better voter. A transfer stops writes while it lasts, so one that has failed is not
// repeated at once. If the leader has not even committed what it had at its last attempt, its heartbeats are answered and
// its appends are not. Then no voter is caught up that could take over, and the leader steps down.
func (x *transfers) shed(r *replica, ticks int) {
	rw, s := &r.worker, x.w.store
	rw.shedWait -= int32(ticks)
	paused := s.paused.Load()
	if rw.transfer != nil || rw.shedWait > 0 || (!paused && s.space.Level() == engine.SpaceOK) {
		return
	}
	paced := r.shard != base.MetaShard
	if rw.rn.BasicStatus().RaftState != raft.StateLeader || (paced && x.mayShed <= 0) {
		return
	}
	if !paused && !s.hasBetterVoter(r.desc.Load(), s.cfg.Store, nil) {
		rw.shedWait = int32(s.cfg.HeartbeatTick)
		return
	}
	rw.shedWait = int32(3 * s.cfg.ElectionTick)
	if paused {
		if st := rw.rn.BasicStatus(); st.Commit < rw.leading.shed {
			x.w.stepDown(r, &st)
			return
		}
		rw.leading.shed = r.lastIndex()
	}
	better := func(id base.StoreID) bool { return s.leadsBetter(r.desc.Load(), id) }
	x.start(r, transferRequest{fit: better, paced: paced, done: func(_ uint64, err error) {
		if _, deposed := errors.AsType[*NotLeaderError](err); err != nil && !deposed {
			s.log.Debug("leadership was not transferred", "replica", r.String(), "reason", err)
		}
	}})
}
