package shard

import (
	"cmp"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/shard/internal/invariant"
	"github.com/shardd/shardd/shard/internal/overlap"
)

// worker owns the groups of the shards with shard % W == index, and runs passes over them.
type worker struct {
	store   *Store
	index   int
	control uint64      // key that wakes it for what is in mu
	idle    atomic.Bool // all its replicas are quiesced, and none is queued to be woken

	mu struct {
		sync.Mutex
		synced   []*pass
		created  []*replica
		retiring []retirement // handled before created: a new object may replace an old one
		released []*replica   // parked until now
		events   []liveEvent
		peeks    []func()
		stopped  bool
		ticks    int
	}

	// Everything below belongs to process and needs no lock.
	replicas     []*replica // sorted by shard
	byShard      map[uint64]*replica
	awake        []*replica // those that are ticked; some may have become steady since the last tick
	active       []*replica // of the pass at hand
	awaitingSync []*replica // wait for a sync to finish
	onParked     []func()   // called at the end of the pass, once replicas are parked
	passes       uint64
	readies      int           // of the pass at hand
	pass         *pass         // being built, nil until a group has something to sync
	syncing      int           // passes whose sync is in flight
	syncMoved    time.Duration // when the oldest of them became the oldest
	resumeAt     base.ShardID  // the next pass that may sync begins with it
	gathering    bool          // the pass at hand starts no sync: new entries wait for a larger one
	now          time.Duration
	out          outbox
	flows        flowControl
	applier      *applyWorker // applies what the pass keeps for itself
	traces       []*Trace     // of traced writes that the pass has proposed
	logs         logCompactor
	queue        wakeQueue
	transfers    transfers
	orphanLimit  int    // checks for timeouts after which the writes of a lost leadership are answered, if no leader is known
	turns        uint64 // ticks that were taken
	strains      strains
	pauses       heldLeaders
	deferred     deferredApplies
	steady       steadyReplicas

	msgs     []inMessage // scratch of step
	free     []*pass
	synced   []*pass      // scratch of collect
	created  []*replica   // scratch of collect
	retiring []retirement // scratch of collect
	released []*replica   // scratch of collect
}

// pass is one synced write to disk, and the groups that wait for it.
type pass struct {
	batch   *engine.Batch
	groups  []written
	writes  int // client writes in it
	started time.Duration
	traces  []*Trace // of followed writes in it
	synced  func()   // what the engine calls: made once
}

// written is one group's share of a pass.
type written struct {
	r    *replica
	last uint64 // of its entries; 0: it has none
}

func newWorker(s *Store, i int) *worker {
	w := &worker{
		store: s, index: i, control: controlKey(i, s.cfg.Workers), byShard: make(map[uint64]*replica),
		applier:     newApplyWorker(s),
		orphanLimit: max(2*s.cfg.ElectionTick, int(orphanTime/s.cfg.Tick)),
	}
	w.logs.w, w.out.w, w.transfers.w, w.strains.w, w.pauses.w, w.deferred.w = w, w, w, w, w, w
	w.flows = newFlowControl(w)
	w.steady = steadyReplicas{w: w, settle: ackTicks}
	w.queue = wakeQueue{w: w, wakeBatch: wakeBatch, electionDue: never}
	return w
}

// process runs one pass. It first takes the results of syncs, the ticks and the new replicas, and then visits the
// groups in the order of their shards.
func (w *worker) process(keys []uint64) {
	s := w.store
	defer w.noteIdle()
	w.now = s.clock.Boot()
	w.passes++
	w.active = w.active[:0]
	w.collect()
	w.deferred.releaseDue()
	w.activateAll(keys)
	w.gathering = !w.mayStart(len(w.active))
	if w.gathering && !w.overlaps() {
		for _, r := range w.active {
			w.awaitSync(r)
		}
		clear(w.active)
		w.out.sendDueNotices()
		w.flows.serve()
		w.out.flush(s.cfg.Sender) // what finished syncs released
		w.applyNow()
		w.runParked()
		return
	}
	// The order begins, and wraps around, where a full pass has ended: busy shards would otherwise starve all behind them.
	from := w.resumeAt
	slices.SortFunc(w.active, func(a, b *replica) int { return cmp.Compare(a.shard-from, b.shard-from) })
	if !w.gathering {
		w.resumeAt = 0
	}
	for i, r := range w.active {
		w.visit(r)
		if invariant.Enabled {
			w.check(r)
		}
		if w.out.bytes >= s.cfg.PassBytes {
			w.out.flush(s.cfg.Sender) // many followers may catch up at once; the queues of the peers are bounded and drop messages (L2)
		}
		if w.pass != nil && w.pass.batch.Len() >= s.cfg.PassBytes {
			for _, rest := range w.active[i+1:] {
				s.pool.Enqueue(uint64(rest.shard))
			}
			w.resumeAt = r.shard + 1
			break
		}
	}
	s.metrics.passes.Inc()
	s.metrics.readies.Add(float64(w.readies))
	w.readies = 0
	s.metrics.passGroups.Observe(float64(len(w.active)))
	w.logs.commitTruncations()
	w.out.sendDueNotices()
	w.flows.serve()
	// Flush before the commit, so that appends travel while the disk works (R1). The same flush carries messages that
	// needed no sync and those that earlier syncs have released, so that a peer gets one frame per pass.
	w.out.flush(s.cfg.Sender)
	clear(w.active)
	if p := w.pass; p != nil {
		w.pass = nil
		w.commit(p)
	}
	w.applyNow() // while the disk works
	w.runParked()
}

// noteIdle tells the store's ticker whether the worker needs ticks.
func (w *worker) noteIdle() {
	idle := len(w.awake)+len(w.steady.list)+len(w.queue.elections)+len(w.queue.wakes)+len(w.awaitingSync)+w.syncing == 0 &&
		!w.transfers.stalled
	if idle {
		w.store.pool.SetYield(w.index, false)
	}
	if w.idle.Swap(idle) && !idle {
		ctxutil.Poke(w.store.wakeTicker)
	}
}

// collect takes over what other goroutines have left for the worker.
func (w *worker) collect() {
	w.mu.Lock()
	w.synced, w.mu.synced = w.mu.synced, w.synced[:0]
	w.created, w.mu.created = w.mu.created, w.created[:0]
	w.retiring, w.mu.retiring = w.mu.retiring, w.retiring[:0]
	w.released, w.mu.released = w.mu.released, w.released[:0]
	events, ticks, peeks := w.mu.events, w.mu.ticks, w.mu.peeks
	w.mu.events, w.mu.peeks = nil, nil
	w.mu.ticks = 0
	w.mu.Unlock()

	for i := range w.retiring {
		w.retire(&w.retiring[i])
	}
	clear(w.retiring)
	for _, r := range w.released {
		r.worker.life.to(r.worker.life &^ lifeParked)
		w.activate(r)
	}
	clear(w.released)
	for _, r := range w.created {
		r.inheritGrant()
		at, _ := slices.BinarySearchFunc(w.replicas, r.shard, func(r *replica, id base.ShardID) int {
			return cmp.Compare(r.shard, id)
		})
		w.replicas = slices.Insert(w.replicas, at, r)
		w.byShard[uint64(r.shard)] = r
		w.logs.count(r)
		w.logs.assumeBacklog(r)
		if r.worker.activity == activityStarting {
			w.startQuiesced(r)
		} else {
			w.wake(r)
		}
	}
	clear(w.created)
	for _, p := range w.synced {
		w.finishPass(p)
	}
	if len(w.synced) > 0 {
		for _, r := range w.awaitingSync {
			r.worker.awaitsSync = false
			w.activate(r)
		}
		clear(w.awaitingSync)
		w.awaitingSync = w.awaitingSync[:0]
		clear(w.synced)
	}
	for _, f := range peeks {
		f()
	}
	w.queue.takeEvents(events)
	if ticks > 0 {
		w.tick(ticks)
	}
}

// peek runs f on the worker. f may look at the worker's replicas in any state and wakes none of them. If the store has
// stopped, peek returns false and f never runs.
func (w *worker) peek(f func()) bool {
	w.mu.Lock()
	open := !w.mu.stopped
	if open {
		w.mu.peeks = append(w.mu.peeks, f)
	}
	w.mu.Unlock()
	w.store.pool.Enqueue(w.control)
	return open
}

// tell leaves an event for the worker.
func (w *worker) tell(e liveEvent) {
	w.mu.Lock()
	w.mu.events = append(w.mu.events, e)
	w.mu.Unlock()
	w.store.pool.Enqueue(w.control)
}

// runParked tells the callers of park that their replicas are parked. Everything that this worker has written about
// them is in the engine's log by now.
func (w *worker) runParked() {
	for i, f := range w.onParked {
		w.onParked[i] = nil
		f()
	}
	w.onParked = w.onParked[:0]
}

func (w *worker) activate(r *replica) {
	if r.worker.visited != w.passes && (!r.worker.disposed() || r.in.parking.Load()) {
		r.worker.visited = w.passes
		w.active = append(w.active, r)
		if !r.worker.awake() {
			w.steady.touch(r)
		}
	}
}

// activateAll activates the replicas of some shards.
func (w *worker) activateAll(shards []uint64) {
	for _, k := range shards {
		if r := w.byShard[k]; r != nil {
			w.activate(r)
		}
	}
}

// mayStart decides whether a pass over n groups may start a sync, or its new entries wait for a running one. Waiting
// makes the next batch larger and costs a client less than one sync.
func (w *worker) mayStart(n int) bool {
	switch {
	case w.syncing == 0:
		return true
	case w.syncing >= w.store.cfg.SyncDepth:
		return false
	case len(w.awaitingSync) > 0:
		return false // with one small sync after the other, the disk would never be free for those that wait
	}
	return n <= 1 && w.light()
}

// lightBytes is the most bytes of queued writes that count as those of a lone client.
const lightBytes = 4 << 10

// light reports whether little is queued for the groups of the pass. One busy group gains as much from a larger batch
// as many groups do.
func (w *worker) light() bool {
	for _, r := range w.active {
		if r.in.writeBytes.Load() > lightBytes {
			return false
		}
	}
	return true
}

func (w *worker) newPass() *pass {
	var p *pass
	if n := len(w.free); n > 0 {
		p, w.free = w.free[n-1], w.free[:n-1]
	} else {
		p = &pass{}
		p.synced = func() { w.durable(p) }
	}
	p.batch, p.writes = w.store.engine.NewBatch(), 0
	return p
}

// commit writes the pass's batch with a sync. A Ready that needs no sync never joins a pass.
func (w *worker) commit(p *pass) {
	s := w.store
	p.started = w.now
	s.pool.SetYield(w.index, len(p.groups) > 1 || p.writes > 1) // never for a single client
	s.metrics.commits.Inc()
	s.metrics.commitGroups.Observe(float64(len(p.groups)))
	s.metrics.commitWrites.Observe(float64(p.writes))
	s.metrics.commitBytes.Add(float64(p.batch.Len()))
	if len(w.traces) > 0 {
		now := s.clock.Boot()
		for _, t := range w.traces {
			t.handed.set(now)
		}
		p.traces, w.traces = w.traces, p.traces[:0]
	}
	if w.syncing++; w.syncing == 1 {
		w.syncMoved = w.now
	}
	s.syncedSteps.Add(1)
	s.engine.CommitAsync(p.batch, p.synced)
}

// durable takes back a pass whose batch is on disk. It runs on a goroutine of the engine.
func (w *worker) durable(p *pass) {
	w.mu.Lock()
	w.mu.synced = append(w.mu.synced, p)
	w.mu.Unlock()
	w.store.pool.Enqueue(w.control)
}

// finishPass goes on with the groups of a pass that is durable.
func (w *worker) finishPass(p *pass) {
	w.syncing--
	w.syncMoved = w.now
	w.store.metrics.syncSeconds.Observe((w.now - p.started).Seconds())
	for i, t := range p.traces {
		t.synced.set(w.now)
		p.traces[i] = nil
	}
	p.traces = p.traces[:0]
	for _, g := range p.groups {
		rw := &g.r.worker
		rw.disk.Synced(g.last)
		waits := rw.inflight() || rw.withheld // all else that waits for the sync is in awaitingSync
		w.finishSynced(g.r)
		if waits || rw.awake() || g.r.faulted.Load() != nil {
			w.activate(g.r)
		}
	}
	p.batch.Close()
	p.batch = nil
	clear(p.groups)
	p.groups = p.groups[:0]
	w.free = append(w.free, p)
}

// visit steps one group and takes its Ready. A panic of raft stops this replica only (R9).
func (w *worker) visit(r *replica) {
	defer w.recoverFault(r)
	if w.gathering {
		w.stepDuringSync(r)
	} else {
		w.stepWhole(r)
	}
	if rw := &r.worker; rw.unusual {
		rw.unusual = false
		if !rw.awake() && !w.maySkipTicks(r) {
			w.wake(r)
		}
	}
}

// stepWhole is the visit of a pass that may start a sync.
func (w *worker) stepWhole(r *replica) {
	if r.worker.parked() {
		return // it belongs to the caller of park
	}
	if _, bad := r.faultReason(); bad {
		w.cleanUp(r)
	}
	if r.worker.disposed() {
		w.tryPark(r)
		return
	}
	if r.worker.inflight() {
		w.takeConfResults(r)
		if r.worker.inflight() {
			w.tryParkHalted(r)
			return // R1: messages wait in the inbox
		}
	}
	if r.worker.disk.Syncing() {
		w.stepDuringSync(r)
		return
	}
	if w.tryPark(r) {
		return
	}
	ticked := r.worker.ticks > 0
	r.beginStepping()
	w.step(r)
	r.worker.stepping = false
	w.ready(r)
	if ticked && r.worker.awake() {
		w.trySteady(r)
	}
}

// finishSynced does what has waited for a write of the group.
func (w *worker) finishSynced(r *replica) {
	defer w.recoverFault(r)
	if _, bad := r.faultReason(); bad || r.worker.disposed() {
		return // visit cleans up
	}
	switch rw := &r.worker; {
	case !rw.inflight():
		w.sendReleased(r)
	case !rw.disk.Syncing():
		rw.readyState.to(readySynced)
		w.finish(r)
	}
}

// recoverFault turns a panic of raft into a fault of the replica. Everything that calls into raft defers it.
func (w *worker) recoverFault(r *replica) {
	if v := recover(); v != nil {
		if _, ok := v.(invariant.Violation); ok {
			panic(v)
		}
		if why, ok := v.(diverged); ok {
			w.store.faults.quarantine(r, string(why))
		} else if why, unknown := faultOf(v); unknown {
			w.store.faults.fault(r, why, debug.Stack())
		} else {
			w.store.faults.fault(r, why, nil)
		}
		w.cleanUp(r)
	}
}

// step puts into raft what has come in since the last Ready: first messages, then ticks, then proposals, then reads.
// Messages come before ticks so that a heartbeat that has arrived resets the election clock before it advances.
func (w *worker) step(r *replica) {
	rn := r.worker.rn
	in := &r.in
	in.Lock()
	w.msgs, in.msgs = in.msgs, w.msgs[:0]
	bytes := in.msgBytes
	in.msgBytes = 0
	r.worker.unusual = r.worker.unusual || in.rare != nil || in.campaign
	seldom, campaign := in.takeRareLocked(), in.campaign
	in.campaign = false
	// They are kept in the replica, so that their callers get a response even if raft panics below.
	r.worker.calls = append(r.worker.calls, seldom.calls...)
	r.worker.asked = append(r.worker.asked, seldom.transfers...)
	r.in.takeRequestsLocked(&r.worker)
	in.Unlock()
	w.store.used.inbox.Add(-bytes)

	w.stepMessages(r)
	for _, id := range seldom.unreachable {
		r.worker.restartFlow(uint64(id))
		rn.ReportUnreachable(uint64(id))
	}
	if len(seldom.sent) > 0 {
		r.worker.ownSnapshots().takeSent(r, seldom.sent, w.now)
	}
	if len(r.worker.reports()) > 0 {
		r.worker.ownSnapshots().reportSnapshots(r, r.worker.ticks)
	}
	if r.worker.ticks > 0 {
		r.worker.awakeFor = min(r.worker.awakeFor+int32(r.worker.ticks), wakeTicks)
		w.tickRaft(r, w.slowedTicks(r, r.worker.ticks))
	}
	if r.worker.transfer != nil {
		w.transfers.tick(r, w.slowedTicks(r, r.worker.ticks))
	}
	if r.worker.ticks > 0 {
		w.tickMembership(r, r.worker.ticks)
	}
	if r.worker.leading.yielded {
		w.transfers.endYield(r)
	}
	r.worker.ticks = 0
	if campaign {
		r.worker.campaign = campaignIfLeaderless
	}
	if r.worker.campaign != noCampaign {
		w.queue.startCampaign(r)
	}
	for len(r.worker.asked) > 0 {
		req := r.worker.asked[0]
		r.worker.asked = r.worker.asked[1:]
		w.transfers.start(r, req)
	}
	for len(r.worker.calls) > 0 {
		f := r.worker.calls[0]
		r.worker.calls = r.worker.calls[1:]
		f(r)
	}
	if len(r.worker.writes) > 0 {
		w.propose(r)
	}
	if len(r.worker.reads) > 0 {
		w.askIndex(r)
	}
}

// stepMessages steps the messages that were taken from the group's inbox.
func (w *worker) stepMessages(r *replica) {
	for i := range w.msgs {
		m := &w.msgs[i]
		if len(w.pauses.shares) > 0 && w.pauses.delays(r, m) {
			continue
		}
		r.learnPeer(base.ReplicaID(m.msg.From), m.store)
		if m.msg.Reject || m.msg.Term != r.worker.term || !overlap.Replicates(m.msg.Type) {
			w.wake(r) // among other things, a replica that looks for a leader then gets a heartbeat (V12)
		}
		if w.store.live != nil && !w.mayStep(r, m) {
			continue
		}
		if fromLeader(m.msg.Type) && m.msg.Term >= r.worker.term {
			r.silent.Store(0)
			w.logs.setBacklog(r, m.msg.RejectHint) // see tellBacklog
		}
		if fromLeader(m.msg.Type) {
			w.checkCommitted(r, &m.msg)
			w.store.ingestions.cutUnstaged(r, m)
		} else if m.msg.Reject && m.msg.Type == raftpb.MsgAppResp && w.forgotten(r, &m.msg) {
			continue
		} else if m.msg.Term == r.worker.term && r.worker.overtaken(&m.msg) {
			continue
		}
		w.flows.noteResponse(r, &m.msg)
		// Step fails only for a response of a removed replica and for a refused proposal, and no proposals come this way.
		_ = r.worker.rn.Step(m.msg)
		if w.store.live != nil {
			w.afterStep(r, m)
		}
	}
	clear(w.msgs)
}

// ready takes the group's Ready, and reports whether it had one. What has to be written goes into the pass. The Ready is
// finished at once, unless it is exclusive and a write of the group is in flight (R1).
func (w *worker) ready(r *replica) bool {
	rw := &r.worker
	if !rw.rn.HasReady() {
		return false
	}
	rd := rw.rn.Ready()
	w.readies++
	if !raft.IsEmptySnap(rd.Snapshot) {
		panic("Raft accepted a snapshot that is not on disk") // the install puts it on disk before raft hears of it
	}
	hard := !raft.IsEmptyHardState(rd.HardState)
	termOrVote := hard && (rd.Term != rw.term || rd.Vote != r.vote.Load())
	stores, last := termOrVote || len(rd.Entries) > 0, uint64(0)
	if stores {
		last = rw.disk.Write(rd.Entries)
	}
	if stores || hard {
		w.pauses.noteEntries(r)
	}
	exclusive := rw.disk.Syncing() && (w.store.cfg.NoOverlap || rw.disk.Exclusive(&rd, termOrVote, rw.leads))
	if hard {
		if !stores && rw.leads && w.store.cfg.CommitNotice > 0 {
			r.hasNotices.Store(true) // a store that asks for the read index from now on also needs the commit notices
		}
		// V5: publish the commit index before any message that carries it leaves.
		r.commit.Store(rw.disk.Commit(rd.Commit, r.commit.Load(), exclusive))
	}
	if len(rd.Entries)+len(rd.CommittedEntries)+len(rd.ReadStates) > 0 {
		rw.activeAt = w.turns
	}
	rw.unusual = rw.unusual || termOrVote || rd.SoftState != nil
	if rw.leads && len(rd.CommittedEntries) > 0 && !plain(rd.CommittedEntries) {
		w.wake(r) // others wait for such entries, so a lost commit notice must be repeated soon
	}
	for i := range rd.Entries {
		w.store.locks.shared.NoteEntry(rd.Entries[i].Data)
	}
	writes := w.bind(r, rd.Entries)
	if len(rw.tracked) > 0 {
		rw.bindTracked(r.shard, rd.Entries, &rw.leading)
		if l := r.lease.Load(); l != nil && l.boundary < rw.pendingBoundary() {
			w.publishLease(r)
		}
	}
	w.publishLeader(r, &rd)
	if rw.leads && len(rd.Entries) > 0 {
		w.steady.await(r, last)
	} else if len(rd.Entries) > 0 {
		w.store.admissions.noteHints(r, rd.Entries, w.now)
	}
	if rw.leading.first != 0 && slices.ContainsFunc(rd.Messages, isTimeoutNow) {
		r.giveUpLease() // V4: before the order to campaign leaves
	}
	for i := range rd.ReadStates {
		w.confirm(r, &rd.ReadStates[i])
	}
	rd.Messages = dropSuperseded(rd.Messages)
	rw.ready = inflightReady{hard: rd.HardState, entries: rd.Entries, committed: rd.CommittedEntries}
	if exclusive {
		rw.readyState.to(readySyncing)
	} else {
		rw.readyState.to(readySynced)
	}

	if stores {
		w.write(r, &rd, termOrVote)
		w.pass.writes += writes
		w.pass.groups = append(w.pass.groups, written{r, last})
	} else {
		// The commit index alone is not worth a write: the leader of the next term finds it again, and boot raises it
		// to the applied index (R3). For the exception see keepsCommit.
		if !exclusive {
			rd.Messages = w.out.delayNotices(r, rd.Messages, rd.CommittedEntries)
		}
		r.hasNotices.Store(len(rw.notices) > 0)
	}
	for i := range rd.Messages {
		if m := &rd.Messages[i]; !rw.disk.Syncing() || rw.disk.LeavesEarly(m, termOrVote) {
			w.out.send(r, m)
		} else {
			rw.held = append(rw.held, *m)
		}
	}
	if exclusive {
		w.store.metrics.exclusive.Inc()
	} else {
		w.finish(r)
	}
	return true
}

// write puts the hard state and the entries of a Ready into the pass's batch.
func (w *worker) write(r *replica, rd *raft.Ready, termOrVote bool) {
	rw := &r.worker
	if w.pass == nil {
		w.pass = w.newPass()
	}
	if termOrVote {
		rw.term = rd.Term
		r.vote.Store(rd.Vote)
	}
	if commit := max(rd.Commit, r.commit.Load()); rw.keepsCommit(rd.Entries, commit, r.applied.Load()) || termOrVote {
		rw.keptCommit = commit
		w.pass.batch.SetHardState(r.shard, raftpb.HardState{Term: rw.term, Vote: r.vote.Load(), Commit: commit})
	}
	if len(rd.Entries) > 0 {
		rw.log.Append(w.pass.batch, rd.Entries)
	}
}

// keepsCommit reports whether the commit index must be written with these entries. That is so while the log has a conf
// change that is not applied. A replica that acknowledges the end of a joint change knows that its beginning is
// committed, and must not forget that in a crash. Raft would let it campaign in the old configuration, and it could win
// with a majority of that one alone, beside the leader of the new one (R2).
func (rw *replicaWorker) keepsCommit(ents []raftpb.Entry, commit, applied uint64) bool {
	for i := range ents {
		if ents[i].Type != raftpb.EntryNormal {
			rw.confEntry = max(rw.confEntry, ents[i].Index)
		}
	}
	return len(ents) > 0 && rw.confEntry > applied && commit > rw.keptCommit
}

// sendReleased sends the held messages whose promises are durable (R1).
func (w *worker) sendReleased(r *replica) {
	rw := &r.worker
	n := rw.disk.Released(rw.held)
	for i := range rw.held[:n] {
		w.out.send(r, &rw.held[i])
	}
	rw.held = slices.Delete(rw.held, 0, n)
}

// finish sends and applies what the disk allows, and then advances raft. If a conf change is among the committed entries,
// finish stops before that, and takeConfResults advances raft once the change is applied.
func (w *worker) finish(r *replica) {
	rw := &r.worker
	rd := &rw.ready
	if rd.hard.Commit > r.commit.Load() {
		r.commit.Store(rd.hard.Commit) // of an exclusive Ready: it may have counted the entries that are durable now
	}
	w.sendReleased(r)
	// Advance does not count as applied what is taken out of the Ready, and raft offers it again.
	offered := len(rd.committed)
	if rd.committed = rw.disk.Durable(rd.committed); len(rd.committed) > 0 && w.overApply(r) {
		rd.committed = nil
	}
	if len(w.pauses.shares) > 0 {
		rd.committed = w.pauses.applicable(r, rd.committed)
	}
	rw.withheld = len(rd.committed) < offered
	if n := len(rd.committed); n > 0 {
		if !rw.awake() && !rw.leads {
			rw.log.UncacheTo(rd.committed[n-1].Index) // only apply needs them, and their frames can be freed right after it
		}
		if rw.confs = int32(w.handToApply(r, rd.committed)); rw.confs > 0 {
			return // R2: not advanced until applied
		}
	}
	w.advance(r)
}

func (w *worker) advance(r *replica) {
	rw := &r.worker
	rw.rn.Advance(rw.ready.asReady())
	rw.ready = inflightReady{}
	rw.readyState.to(readyNone)
	if !rw.withheld && rw.rn.HasReady() {
		w.store.pool.Enqueue(uint64(r.shard))
	}
}

func isTimeoutNow(m raftpb.Message) bool { return m.Type == raftpb.MsgTimeoutNow }

// fromLeader reports whether only a leader sends messages of this type.
func fromLeader(t raftpb.MessageType) bool {
	return t == raftpb.MsgApp || t == raftpb.MsgHeartbeat || t == raftpb.MsgSnap
}
