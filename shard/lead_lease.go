package shard

import (
	"math"
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/shard/liveness"
)

// Leases: how a leader knows that it may serve reads alone (rules V2, V3, V4).
//
// A follower grants its leader a lease and marks its responses with the epoch of its store's support for the leader's
// store. The leader counts the follower for as long as that support still has that epoch. The worker publishes the
// followers that may be counted as an immutable lease. A reader checks on its own goroutine whether the lease has a quorum
// at that moment. The worker withdraws the lease before any message leaves that could make another leader: a message of a
// higher term, a vote, or the order to a transfer's target to campaign. After such an order there is no lease for the rest
// of the term.
//
// Why this is safe: while a lease of term t holds, no leader of a higher term has been elected. Such an election would
// need the vote of a counted follower, which has granted the lease and gives none, or the vote of this leader, which
// would have withdrawn its lease first. The one exception are the votes that a transfer asks for. The leader that
// ordered the transfer has given its lease up before.

// lease lists the followers that support a leader in one term. It is immutable once published.
type lease struct {
	term  uint64
	first uint64 // index of the term's first entry: there is no lease before it is applied (V3)
	// boundary is the index of the leader's last split or merge, if it may not be applied yet.
	boundary uint64
	// halves are the voters of the configuration, two lists in a joint one: a majority of each has to be counted.
	halves [2]leaseHalf
}

type leaseHalf struct {
	voters int          // 0: there is no such half
	self   bool         // this replica is one of them (V13)
	others []leaseVoter // the other voters that have granted the lease
}

// leaseVoter is a follower whose lease grant is valid as long as its store's support has this epoch.
type leaseVoter struct {
	store base.StoreID
	epoch uint64
}

// holds reports whether the lease has a quorum at the time now. A caller must load the lease and read the clock after
// the step that the lease is to protect.
func (l *lease) holds(live *liveness.Monitor, now time.Duration) bool {
	return l.covers(live, now, 0, 0)
}

// covers is holds, but counts only the voters whose ceilings are at least version. own is the ceiling of this store.
func (l *lease) covers(live *liveness.Monitor, now time.Duration, own, version uint64) bool {
	for i := range l.halves {
		h := &l.halves[i]
		if h.voters == 0 {
			continue
		}
		need := h.voters/2 + 1
		if h.self && own >= version {
			need--
		}
		for j := 0; need > 0 && j < len(h.others); j++ {
			v := &h.others[j]
			if s := live.Held(v.store); s != nil && s.Epoch == v.epoch && s.Until > now && s.Ceiling >= version {
				need--
			}
		}
		if need > 0 {
			return false
		}
	}
	return true
}

// leaseAt returns the replica's lease if it holds, else nil.
func (r *replica) leaseAt(now time.Duration) *lease {
	if l := r.lease.Load(); l != nil && l.holds(r.store.live, now) {
		return l
	}
	return nil
}

// followerAck is the latest lease ack of one follower in the term that this replica leads.
type followerAck struct {
	replica base.ReplicaID
	epoch   uint64        // 0: none yet
	commit  uint64        // what it knew to be committed
	heard   time.Duration // when it last answered anything
}

// leading is the state of one leadership. It is reset as a whole when the leadership begins and ends.
type leading struct {
	term    uint64
	first   uint64 // index of the first entry of the term; not 0 while this replica leads
	acks    []followerAck
	repairs bool   // the newest learner was added with ReplicaChange.Repair
	gaveUp  bool   // no lease for the rest of the term (V4)
	again   bool   // another transfer was tried since
	yielded bool   // it has started a transfer because its disk has stalled
	since   int32  // ticks since it gave up the lease
	shed    uint64 // last index when the leadership was last to be given away, see transfers.shed

	// The progress of all live followers, as of the last look or tick (pass_steady.go).
	acknowledged uint64 // they have the entries up to this index
	awaited      uint64 // they must have this entry at the next look
	replicated   bool   // they have the whole log
	trailing     bool   // except for a follower on a store that may not lead
	remindedAt   uint16 // the turn of the last heartbeat for such a follower; it wraps around
	silentTicks  int32  // ticks without responses of a quorum; see postponesQuorumCheck

	confIndex uint64      // of the last conf change that it proposed; the next leader may overwrite that entry
	joint     *jointState // nil unless the configuration is joint
	thaw      *thawing    // its progress in ending a freeze
}

// takeLeaseAck records that a follower has answered, and the lease grant that the response carries.
func (w *worker) takeLeaseAck(r *replica, m *inMessage) {
	ld := &r.worker.leading
	if ld.first == 0 || m.msg.Term != ld.term {
		return
	}
	id := base.ReplicaID(m.msg.From)
	at := slices.IndexFunc(ld.acks, func(s followerAck) bool { return s.replica == id })
	if at < 0 {
		ld.acks = append(ld.acks, followerAck{replica: id})
		at = len(ld.acks) - 1
	}
	s := &ld.acks[at]
	s.heard = w.now
	switch {
	case m.ack.Epoch < s.epoch:
		return // overtaken on its way, or none
	case m.ack.Epoch > s.epoch:
		s.epoch, s.commit = m.ack.Epoch, m.ack.Commit
	default:
		s.commit = max(s.commit, m.ack.Commit)
	}
	if s.epoch != 0 && votes(r.worker.conf, uint64(id)) && !r.counts(m.store, s.epoch) {
		w.publishLease(r)
	}
}

// counts reports whether the published lease counts a follower's grant already.
func (r *replica) counts(store base.StoreID, epoch uint64) bool {
	l := r.lease.Load()
	if l == nil {
		return false
	}
	for i := range l.halves {
		if slices.Contains(l.halves[i].others, leaseVoter{store, epoch}) {
			return true
		}
	}
	return false
}

// publishLease builds a new lease from the present configuration and lease grants.
func (w *worker) publishLease(r *replica) {
	rw := &r.worker
	ld := &rw.leading
	if w.store.live == nil || ld.first == 0 || ld.gaveUp {
		return
	}
	if rw.nonvoter {
		r.lease.Store(nil) // V13
		return
	}
	l := &lease{term: ld.term, first: ld.first, boundary: rw.pendingBoundary()}
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if base.ReplicaID(id) == r.id || pr.Match < ld.first {
			return // it may not have this leader's log yet
		}
		at := slices.IndexFunc(ld.acks, func(s followerAck) bool { return s.replica == base.ReplicaID(id) })
		store := r.storeOf(base.ReplicaID(id))
		if at < 0 || store == 0 {
			return
		}
		for i, half := range [2][]uint64{rw.conf.Voters, rw.conf.VotersOutgoing} {
			if slices.Contains(half, id) {
				l.halves[i].others = append(l.halves[i].others, leaseVoter{store, ld.acks[at].epoch})
			}
		}
	})
	for i, half := range [2][]uint64{rw.conf.Voters, rw.conf.VotersOutgoing} {
		l.halves[i].voters, l.halves[i].self = len(half), slices.Contains(half, uint64(r.id))
	}
	r.lease.Store(l)
}

// beginLeading sets up a new leadership. Its first entry is in the Ready that shows the leadership.
func (w *worker) beginLeading(r *replica, term uint64, ents []raftpb.Entry) {
	r.grant.Store(nil)                                // it follows nobody
	r.isolation.RaiseFloor(w.store.recordedCeiling()) // its vote for itself
	w.store.locks.shared.NoteBoundary()
	rw := &r.worker
	w.queue.cancelElection(r)
	rw.retries, rw.voteGrace = 0, 0
	rw.leading = leading{term: term, first: math.MaxUint64}
	for i := range ents {
		if ents[i].Term == term {
			rw.leading.first = ents[i].Index
			break
		}
	}
	w.publishLease(r) // it may be the only voter
}

// endLeading withdraws the lease and tells the followers' stores that their lease grants are over (V8). It is called
// before any message of another term leaves.
func (w *worker) endLeading(r *replica, term uint64) {
	r.lease.Store(nil)
	r.worker.leading = leading{}
	r.worker.endFlows()
	r.store.peerStores.release(r, term)
}

// giveUpLease withdraws the lease for the rest of the term. It is called before the target of a transfer is told to
// campaign (V4).
func (r *replica) giveUpLease() {
	r.lease.Store(nil)
	r.worker.leading.gaveUp = true
}

// removedBy returns the replicas that a new descriptor removes.
func (r *replica) removedBy(d *base.Descriptor) (gone []peer) {
	for _, p := range r.worker.peers {
		if removed(d, p.replica) {
			gone = append(gone, p)
		}
	}
	return gone
}

// removed reports whether a replica was a member before a descriptor and is none by it. Ids are never given out twice,
// so it will never be a member again.
func removed(d *base.Descriptor, id base.ReplicaID) bool {
	_, stays := d.Replica(id)
	return !stays && id < d.NextReplicaID
}

// releaseRemoved tells the stores of removed replicas that this leader needs their lease grants no longer. A replica
// that missed its own removal would otherwise wait for this leader in silence.
func (w *worker) releaseRemoved(r *replica, gone []peer) {
	if w.store.live == nil || !r.worker.leads {
		return
	}
	for _, p := range gone {
		if p.store != w.store.cfg.Store {
			w.store.live.Release([]base.StoreID{p.store}, liveness.Group{
				Shard: r.shard, Term: r.worker.leading.term, Follower: p.replica,
			})
		}
	}
}

// isActive reports whether a follower is alive as far as its leader knows. Raft's own mark is renewed only by the ticks
// of an awake leader. A leader that was quiesced asks store liveness instead. A trailing follower must respond to its reminders.
func (r *replica) isActive(id uint64, pr *tracker.Progress, now time.Duration) bool {
	if r.store.live == nil || !pr.RecentActive || base.ReplicaID(id) == r.id {
		return pr.RecentActive
	}
	cfg, ld, store := &r.store.cfg, &r.worker.leading, r.storeOf(base.ReplicaID(id))
	silence := now - ld.ackOf(base.ReplicaID(id)).heard
	if s := r.store.live.Held(store); s != nil && s.Until > now {
		return !ld.trailing || silence <= 2*remindTicks*cfg.Tick || !r.store.admissions.isWeak(store)
	}
	return silence <= time.Duration(2*cfg.ElectionTick)*cfg.Tick
}

// tickLeaseless ends a leadership that has given its lease up for a transfer that failed. Its followers keep their
// lease grants in vain, and each of its reads costs a round of messages. The leader tries one more transfer once raft
// has cancelled the first. Two election timeouts after it gave up the lease it steps down (V4, V8).
func (w *worker) tickLeaseless(r *replica, ticks int) {
	rw := &r.worker
	ld := &rw.leading
	st := rw.rn.BasicStatus()
	if w.store.live == nil || !ld.gaveUp || st.RaftState != raft.StateLeader {
		return
	}
	election := int32(w.store.cfg.ElectionTick)
	ld.since += int32(ticks)
	switch {
	case ld.since >= 2*election:
		if rw.transfer != nil {
			w.transfers.end(r, reasonLate)
		}
		w.stepDown(r, &st)
	case !ld.again && ld.since >= election/2 && st.LeadTransferee == 0:
		ld.again = true
		failed := base.StoreID(0)
		if rw.transfer != nil {
			failed = rw.transfer.to
			w.transfers.end(r, reasonLate)
		}
		fit := func(s base.StoreID) bool { return s != failed }
		w.transfers.start(r, transferRequest{fit: fit, done: func(uint64, error) {}})
	}
}

// stepDown ends a leadership: it steps a message of the next term into raft, as if another replica had reached that
// term. The message names this replica as its sender, since raft accepts only senders that it knows and there may be no
// other.
func (w *worker) stepDown(r *replica, st *raft.BasicStatus) {
	w.store.metrics.stepDowns.Inc()
	w.store.log.Info("leader stepped down after a failed leadership transfer", "replica", r.String(), "term", st.Term)
	self := uint64(r.id)
	_ = r.worker.rn.Step(raftpb.Message{Type: raftpb.MsgHeartbeatResp, From: self, To: self, Term: st.Term + 1})
	if live := w.store.live; live != nil && live.Promise() > 0 {
		return // endLeading releases the followers
	}
	// Appends may wait in a congested link for many seconds, and each would reset a follower's election clock. The next term overtakes
	// them in the control lane. It need not be synced first, because the message is no vote.
	r.giveUpLease()
	for _, p := range r.worker.peers {
		if p.replica != r.id {
			w.out.send(r, &raftpb.Message{Type: raftpb.MsgHeartbeatResp, From: self, To: uint64(p.replica), Term: st.Term + 1})
		}
	}
}

// publishLeader compares raft's term and leader with what is published and acts on the difference. A leader that has
// lost its term fails its reads (R5) and refuses its queued writes. Its proposed writes stay pending, since the next
// leader may well commit them.
func (w *worker) publishLeader(r *replica, rd *raft.Ready) {
	old, led := r.lead.Load(), r.worker.leads
	l := *old
	if rd.SoftState != nil {
		l.leader = base.ReplicaID(rd.SoftState.Lead)
		r.worker.leads = rd.SoftState.RaftState == raft.StateLeader
		l.leads = r.worker.leads && !r.worker.nonvoter && !r.worker.leading.yielded
	}
	if !raft.IsEmptyHardState(rd.HardState) {
		l.term = rd.HardState.Term
	}
	if l.leader != 0 {
		l.store = r.storeOf(l.leader)
	} else if !r.worker.leading.yielded { // else it is who was told to take over
		l.store = 0
	}
	if led && (!r.worker.leads || l.term != old.term) {
		yielded := r.worker.leading.yielded
		w.endLeading(r, old.term) // V4: before anything of the new term leaves
		if yielded {
			l.leads = r.worker.leads && !r.worker.nonvoter
			r.worker.loseTracked(r) // what came in between
		}
	}
	if r.worker.leads && (!led || l.term != old.term) {
		w.beginLeading(r, l.term, rd.Entries)
	}
	w.announce(r, old, l)
}

// publishRole updates the published leadership after a change of the configuration. Raft lets a leader lead on that is
// no voter any more, but such a leader takes no requests (V13).
func (w *worker) publishRole(r *replica) {
	old := r.lead.Load()
	l := *old
	l.leads = r.worker.leads && !r.worker.nonvoter && !r.worker.leading.yielded
	if l.leader != 0 {
		l.store = r.storeOf(l.leader)
	}
	if r.worker.leads {
		w.publishLease(r)
	}
	w.announce(r, old, l)
}

// announce publishes a new leadership and answers the requests that its loss affects.
func (w *worker) announce(r *replica, old *leadership, l leadership) {
	if l == *old {
		return
	}
	s := w.store
	fresh := l // l itself stays on the stack for the many calls that end above
	r.lead.Store(&fresh)
	s.changes.markUrgent(r)
	lost := old.leads && (!l.leads || l.term != old.term)
	if lost {
		resp := r.notLeader()
		if t := r.worker.transfer; resp.Arg == 0 && t != nil && t.started {
			resp.Arg = uint64(t.to) // the election is on, and this is who called it
		}
		r.refuseReads(resp)
		r.worker.loseTracked(r)
		if !l.leads { // leading again at another term, queued writes are as good as new
			r.refuseWrites(resp)
		}
	}
	if old.leads != l.leads {
		if l.leads {
			s.metrics.leaders.Inc()
			s.log.Debug("leadership gained", "replica", r.String(), "term", l.term)
		} else {
			s.metrics.leaders.Dec()
			s.log.Debug("leadership lost", "replica", r.String(), "term", l.term, "leader", l.store)
		}
	}
	if r.worker.transfer != nil {
		w.transfers.saw(r, &fresh)
	}
	if s.cfg.OnLeader != nil && l.leader != 0 && (l.leader != old.leader || l.term != old.term) {
		s.cfg.OnLeader(r.shard, l.store, l.term)
	}
}

// Lease grants: what a follower guarantees its leader (rules V1, V2, V7, V11). docs/design/reads.md calls a
// grant a promise.
//
// A follower grants a lease when its worker steps a message of a leader whose store this store supports. From then on
// its responses to that leader carry the epoch of the support in a lease ack. While the epoch lasts, the replica is not
// ticked, does not campaign, and is shown no request for a vote except those of a leadership transfer. It does not
// matter whether raft still knows the leader, since raft forgets it on any delayed message of a higher term.
//
// The grant ends with the epoch, when the leader's store says that it no longer leads (V8), or when the replica follows
// a leader of a higher term. Raft's election clock stood still until then. It is expired at once, since raft would
// otherwise go on refusing other candidates.
//
// A grant outlives the replica object: the object that takes its place inherits the grant. A grant does not outlive the
// process. A started store therefore gives no votes for as long as any grant of an earlier incarnation may last.

// leaseGrant is a follower's promise not to vote against its leader. It is immutable once published.
type leaseGrant struct {
	store   base.StoreID
	replica base.ReplicaID // the leader
	term    uint64         // in which it leads
	epoch   uint64         // of this store's support of its store
}

// campaignTransfer is the context with which raft marks the vote requests of a transfer.
const campaignTransfer = "CampaignTransfer"

// activeGrant returns the lease grant that binds the replica now, or nil. Only the replica's worker may act on it.
func (r *replica) activeGrant(now time.Duration) *leaseGrant {
	p := r.grant.Load()
	if p == nil || !r.store.live.Supports(p.store, p.epoch, now) {
		return nil
	}
	return p
}

// mayStep reports whether raft may see a message. A request for a vote is dropped if the replica may not give one now.
func (w *worker) mayStep(r *replica, m *inMessage) bool {
	switch m.msg.Type {
	case raftpb.MsgVote, raftpb.MsgPreVote:
	case raftpb.MsgPreVoteResp:
		return m.msg.Reject || r.worker.deferring == 0
	default:
		return true
	}
	// Only a leader orders a transfer, and it has given up its lease before that (V4). So the votes that the target asks for
	// are safe, and no other request can carry this mark. Leases of earlier terms have ended with that leader's election, so
	// grants that this store may have given in an earlier incarnation do not matter either.
	if string(m.msg.Context) == campaignTransfer {
		return true
	}
	if w.inQuietPeriod(r) {
		w.store.metrics.ignoredVotes.WithLabelValues("quiet").Inc()
		return false
	}
	p := r.activeGrant(w.now)
	if p == nil {
		return w.queue.admitsUnboundVote(r, m)
	}
	// The candidate may be right (V8): the release may be lost, or a message that waited behind a stalled disk may have renewed
	// the grant after it. The next regular request is many seconds away, and the shard may need this vote.
	w.store.live.Ask(p.store, []liveness.Group{{Shard: r.shard, Term: p.term, Follower: r.id}})
	if first, _ := r.worker.log.Bounds(); m.msg.Index+1 >= first {
		r.worker.compaction.keepAbove(m.msg.Index, cutOffElections*w.store.cfg.ElectionTick)
	}
	w.store.metrics.ignoredVotes.WithLabelValues("promised").Inc()
	return false
}

// afterStep looks at a message that raft has just taken. A leader's message makes a lease grant, and a response may
// carry one.
func (w *worker) afterStep(r *replica, m *inMessage) {
	switch t := m.msg.Type; {
	case fromLeader(t):
		w.grantLease(r, m)
	case t == raftpb.MsgAppResp || t == raftpb.MsgHeartbeatResp:
		w.takeLeaseAck(r, m)
	case t == raftpb.MsgPreVoteResp && m.msg.Reject:
		w.queue.stopRetrying(r, m)
	case t == raftpb.MsgPreVoteResp && m.msg.Term > r.worker.term:
		r.worker.voteGrace = int32(graceElections * w.store.cfg.ElectionTick)
	case t == raftpb.MsgVoteResp && m.msg.Reject:
		r.worker.voteGrace = 0
	case t == raftpb.MsgVoteResp:
		// Index is the voter's ceiling. The candidate's own counts here too, since it may propose before beginLeading.
		r.isolation.RaiseFloor(max(m.msg.Index, w.store.recordedCeiling()))
	}
}

// grantLease grants the lease that goes with following a leader.
func (w *worker) grantLease(r *replica, m *inMessage) {
	old := r.grant.Load()
	if old != nil && old.term == m.msg.Term && old.store == m.store && r.activeGrant(w.now) != nil {
		return
	}
	r.worker.unusual = true
	st := r.worker.rn.BasicStatus()
	if st.Term != m.msg.Term || st.RaftState != raft.StateFollower || st.Lead != m.msg.From {
		return // raft has not followed it
	}
	if r.worker.released.covers(m.store, st.Term, w.now) {
		// The message was in flight when its leader gave up. Raft must neither wait for that leader nor refuse others for it.
		w.expireElectionClock(r)
		if !r.worker.election.queued {
			w.queue.addElectionAt(r, m.store, w.now+w.queue.rankDelay())
		}
		return
	}
	w.queue.cancelElection(r) // there is a leader
	r.worker.voteGrace = 0
	next := leaseGrant{
		store: m.store, replica: base.ReplicaID(m.msg.From), term: st.Term, epoch: w.store.live.Epoch(m.store, w.now),
	}
	switch {
	case next.epoch != 0:
		r.grant.Store(&next)
	case old != nil && (old.term < st.Term || r.activeGrant(w.now) == nil):
		r.grant.Store(nil) // raft's election clock has just been reset
	}
}

// leaseAck returns the ack of a response to a leader: the epoch of the lease grant, if it was given to that leader.
// It is computed when the message leaves, after the sync that the response waits for.
func (w *worker) leaseAck(r *replica, m *raftpb.Message, to base.StoreID) (s raftwire.LeaseAck) {
	if w.store.live == nil || m.Type != raftpb.MsgAppResp && m.Type != raftpb.MsgHeartbeatResp {
		return s
	}
	p := r.grant.Load()
	if p == nil || p.store != to || p.replica != base.ReplicaID(m.To) || p.term != m.Term {
		return s
	}
	st := r.worker.rn.BasicStatus()
	if st.Term != p.term {
		return s // it has moved on within this step
	}
	return raftwire.LeaseAck{Epoch: p.epoch, Commit: st.Commit}
}

// inheritGrant takes over the lease grant of the replica object whose place this one takes. The worker calls it after
// the end of the old object and before the first step of this one, so that no release of a leader falls between the
// two.
func (r *replica) inheritGrant() {
	if old := r.worker.predecessor; old != nil {
		r.grant.Store(old.grant.Load())
		r.worker.released = old.worker.released
		r.worker.predecessor = nil
	}
}

// expireElectionClock ends the lease grant and advances raft's election clock to the point where raft no longer refuses
// other candidates.
func (w *worker) expireElectionClock(r *replica) {
	r.grant.Store(nil)
	rn := r.worker.rn
	if rn.BasicStatus().RaftState == raft.StateLeader {
		return
	}
	for range w.store.cfg.ElectionTick {
		rn.TickQuiesced()
	}
}

// inQuietPeriod reports whether a lease grant of an earlier incarnation of this store may still bind the replica (V7). The
// only replica that a group ever had never granted anything, unless its log may bring another configuration. A replica
// that became the only voter later may have: the leader that it granted a lease to may have been removed and not know
// yet.
func (w *worker) inQuietPeriod(r *replica) bool {
	if w.store.live == nil || w.now >= w.store.live.QuietUntil() {
		return false
	}
	d := r.desc.Load()
	return d == nil || d.NextReplicaID != 2 || !onlyVoter(d, r.id) || r.worker.nonvoter || r.mayChange()
}

// mayChange reports whether the log holds a conf change that is not applied. Entries of an earlier incarnation are searched
// once.
func (r *replica) mayChange() bool {
	rw := &r.worker
	applied := r.applied.Load()
	if rw.confEntry <= applied {
		return false
	}
	first, last := rw.log.Bounds()
	found := uint64(0)
	for e, err := range r.entries(max(applied+1, first), last) {
		if err != nil {
			return true
		}
		if e.Type != raftpb.EntryNormal {
			found = e.Index
		}
	}
	rw.confEntry = found
	return found > applied
}

// tickRaft gives the group its ticks. A leader gets them even if it has a lease, since only heartbeats and their
// responses repeat lost messages (V11).
func (w *worker) tickRaft(r *replica, ticks int) {
	rw := &r.worker
	rn := rw.rn
	state := rn.BasicStatus().RaftState
	tick := rn.Tick
	switch {
	case state == raft.StateLeader:
		if rw.leading.yielded {
			return // no heartbeats: the followers are to elect
		}
		if w.postponesQuorumCheck(r, ticks) {
			return
		}
	case w.store.live != nil && r.activeGrant(w.now) != nil:
		r.silent.Store(0) // the leader's store is there
		w.notifyHigherTerm(r, ticks)
		return
	case state == raft.StateCandidate && w.awaitsVotes(r, ticks):
		return
	case w.inQuietPeriod(r), w.queue.awaitsElection(r) && state == raft.StateFollower:
		tick = rn.TickQuiesced // it does not fire, but stops refusing others
	case w.leavesElection(r) && state == raft.StateFollower:
		// The election clock runs on, so that the follower votes for others once its leader is gone, but starts no election.
		tick = rn.TickQuiesced
	case r.grant.Load() != nil && rw.campaign == noCampaign:
		w.queue.addElection(r, r.grant.Load().store)
		tick = rn.TickQuiesced
	}
	for range ticks {
		tick()
	}
	w.queue.retryCampaign(r, ticks)
}

// awaitsElection reports whether the replica campaigns when its turn comes, and so not by raft's clock.
func (q *wakeQueue) awaitsElection(r *replica) bool {
	if r.worker.election.queued && !q.electionStillDue(r) {
		q.cancelElection(r)
	}
	return r.worker.election.queued
}

// leavesElection reports whether the replica leaves an election to others, as a replica on a drained or slow store does
// for a while.
func (w *worker) leavesElection(r *replica) bool {
	return (w.store.paused.Load() || w.store.hasQuickerVoter(r)) && r.silent.Load() <= int64(quietElections*w.store.cfg.ElectionTick)
}

// notifyHigherTerm tells a leader that this replica knows a higher term without a leader. The replica must not act on
// that term itself. The leader would learn of it from the response to its next heartbeat, but it may be quiesced and send
// none.
func (w *worker) notifyHigherTerm(r *replica, ticks int) {
	rw := &r.worker
	p, st := r.grant.Load(), rw.rn.BasicStatus()
	if p == nil || st.Term <= p.term || st.Term != rw.term {
		rw.notifyIn = 0
		return
	}
	if rw.notifyIn -= int32(ticks); rw.notifyIn > 0 {
		return
	}
	rw.notifyIn = int32(w.store.cfg.ElectionTick)
	w.out.send(r, &raftpb.Message{Type: raftpb.MsgAppResp, From: uint64(r.id), To: uint64(p.replica), Term: st.Term})
}
