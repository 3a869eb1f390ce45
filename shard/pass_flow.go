package shard

import (
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/internal/base"
)

// Flow control of appends (rule L7). Raft 3.5 limits only the number of messages in flight, and only within one group. It also
// repeats a probe, with its entries, after each heartbeat response. So Raft's appends are treated as offers, and a flow records
// how far each follower has been served:
//
//	start        acked          sent           offered
//	  |  stored    |  in flight   |    owed       |
//
// Offer: an append leaves unchanged if it begins at sent and the window of the follower's store has room. Any other is dropped,
// and its new entries are owed. Serve: flows that owe entries take turns, and read them from the log again, so waiting takes no
// memory. Check: an empty append at sent stands in for dropped ones. It travels behind the entries, so the follower rejects it
// only if they were lost. The flow then starts over.
//
// To Raft, all this looks like a network that delays appends and changes their boundaries. A flow may also send committed entries
// before Raft offers them (see read).

const (
	// leastFlowWindow is how many bytes a store's workers together may always have in flight to another store.
	leastFlowWindow = 1 << 20
	// flowPeriod is the time over which acknowledged bytes widen a window.
	flowPeriod = time.Second
	// silentElections is after how many election timeouts without any response a follower loses its share of a window.
	silentElections = 3
	// mostEmpties bounds the count of unanswered empty appends. Each that was lost delays the discovery of the next loss by a round trip.
	mostEmpties = 64
	// leastBacklog is the number of missing committed entries from which a follower has a backlog, which is mostly on the disk.
	leastBacklog = 8
	// readShare is for how long any pass may read entries for one store that the quorums do not need.
	readShare = 2 * time.Millisecond
)

// flowQueue says in which queue of its peer a flow waits.
type flowQueue uint8

const (
	notQueued   flowQueue = iota
	spareQueue            // the shard commits without this follower
	neededQueue           // it does not, so the flow goes first
)

// flow is the stream of entries from a leader to one follower. It ends with the leadership, or in quiesceFlows.
//
// INVARIANT(flow): start <= acked <= sent <= offered.
type flow struct {
	to   uint64
	next *flow // of the same leader
	r    *replica
	peer *peerWindow

	start, acked, sent, offered uint64
	commit                      uint64 // the highest commit index of a dropped append

	bytes   int64         // in flight
	read    int64         // bytes that Raft has read from the log and not yet offered
	heard   time.Duration // the last response, or when the first of the bytes left if that is later
	checkAt time.Duration // when a check may be repeated; 0: none has followed the last entries
	queue   flowQueue
	silent  bool // nothing is sent until the follower responds
	unread  bool // Raft was given only the first entry of a backlog, and its offer stands for all committed ones

	// A rejection names only an index. If entries were sent again, it may belong to an empty append from before that.
	empties uint8 // unanswered empty appends behind the last entries
	stale   uint8 // those ahead of them
}

func (f *flow) noteEmpty() { f.empties = min(f.empties+1, mostEmpties) }

func (f *flow) owes() bool { return f.sent < f.offered }

// release takes bytes out of flight.
func (f *flow) release(bytes int64) {
	f.bytes -= bytes
	f.peer.bytes -= bytes
}

// restart forgets what is in flight or owed. Raft learns from a rejection what the follower lacks, and offers it again.
func (f *flow) restart(at uint64) {
	f.release(f.bytes)
	f.start, f.acked, f.sent, f.offered, f.checkAt, f.silent = at, at, at, at, 0, false
}

// suspend gives up the flow's share of the window until the follower responds. It keeps the position.
func (f *flow) suspend() {
	f.release(f.bytes)
	f.silent = true
}

// noteSent puts the entries that follow sent into flight.
func (f *flow) noteSent(ents []raftpb.Entry, now time.Duration) {
	if f.bytes == 0 {
		f.heard = now
	}
	size := dataBytes(ents)
	f.bytes += size
	f.peer.bytes += size
	f.sent += uint64(len(ents))
	f.offered, f.checkAt = max(f.offered, f.sent), 0
	f.stale, f.empties = f.empties, 0
}

// noteAcked takes entries out of flight. It counts them at the average size, which saves a record of each message.
func (f *flow) noteAcked(index uint64) {
	f.stale, f.empties = 0, 0
	if index <= f.acked {
		return
	}
	size := f.bytes
	if index < f.sent {
		size = size * int64(index-f.acked) / int64(f.sent-f.acked)
	}
	f.release(size)
	f.peer.recent += size
	f.acked, f.sent, f.offered = index, max(f.sent, index), max(f.offered, index)
}

func dataBytes(ents []raftpb.Entry) (size int64) {
	for i := range ents {
		size += int64(len(ents[i].Data))
	}
	return size
}

// flowTo returns the flow to a follower, or nil.
func (out *outgoingState) flowTo(id uint64) *flow {
	f := out.flows
	for f != nil && f.to != id {
		f = f.next
	}
	return f
}

// restartFlow is called when entries for a follower were lost, or a Raft snapshot replaces them.
func (out *outgoingState) restartFlow(id uint64) {
	if f := out.flowTo(id); f != nil {
		f.restart(0)
	}
}

// flowsAreSound checks INVARIANT(flow), and that only a leader has entries in flight.
func (rw *replicaWorker) flowsAreSound() bool {
	for f := rw.flows; f != nil; f = f.next {
		ordered := f.start <= f.acked && f.acked <= f.sent && f.sent <= f.offered
		if !ordered || f.bytes < 0 || f.bytes > f.peer.bytes || f.bytes > 0 && (!rw.leads || f.acked == f.sent) {
			return false
		}
	}
	return true
}

func (out *outgoingState) endFlows() {
	for f := out.flows; f != nil; f = f.next {
		f.restart(0)
	}
	out.flows = nil
}

// quiesceFlows frees the flows of a leader that quiesces, except those with entries in flight. Their follower's support has
// lapsed, but a congested link causes that too, and still delivers the entries.
func (out *outgoingState) quiesceFlows() {
	for link := &out.flows; *link != nil; {
		if f := *link; f.acked < f.sent {
			f.suspend()
			link = &f.next
		} else {
			f.restart(0)
			*link = f.next
		}
	}
}

// suspendFlows suspends the flows that have waited for any response since before a time.
func (out *outgoingState) suspendFlows(since time.Duration) {
	for f := out.flows; f != nil; f = f.next {
		if f.bytes > 0 && f.heard < since {
			f.suspend()
		}
	}
}

// peerWindow bounds what the leaders of one worker have in flight to one store.
type peerWindow struct {
	store   base.StoreID
	bytes   int64                    // in flight, summed over the flows
	recent  int64                    // acknowledged bytes, decaying over flowPeriod
	paced   bool                     // appends keep to the store's write rate limit; see serveSpare
	lags    bool                     // a flow with a backlog has been waiting
	waiting [neededQueue + 1][]*flow // an element counts only if its flow names that queue
}

func (p *peerWindow) hasWaiting() bool {
	return len(p.waiting[spareQueue])+len(p.waiting[neededQueue]) > 0
}

// flowControl holds the windows of a worker. Only the worker uses it.
type flowControl struct {
	w           *worker
	peers       []*peerWindow
	least, most int64 // size of a window
	perFollower int64
	ticked      time.Duration
}

func newFlowControl(w *worker) flowControl {
	cfg := &w.store.cfg
	workers, perFollower := int64(cfg.Workers), int64(cfg.feedBytes())
	return flowControl{
		w: w, least: leastFlowWindow / workers, most: max(cfg.Limits.StoreInbox/8/workers, perFollower), perFollower: perFollower,
	}
}

// feedBytes is how much may be in flight to one follower: what small entries come to as well, and what its inbox takes.
func (c *Config) feedBytes() uint64 {
	return min(c.MaxSizePerMsg*uint64(c.MaxInflightMsgs), uint64(c.Limits.GroupInbox)/2)
}

// room returns how much of a window is free. Any room admits one message of any size.
func (c *flowControl) room(p *peerWindow) int64 { return min(c.least+p.recent, c.most) - p.bytes }

// takesTurns reports whether entries for a store have to wait in a queue.
func (c *flowControl) takesTurns(p *peerWindow) bool {
	return c.room(p) <= 0 || p.hasWaiting()
}

// blocked reports whether a flow waits for a response of its own follower.
func (c *flowControl) blocked(f *flow) bool { return f.silent || f.bytes >= c.perFollower }

func (c *flowControl) windowOf(store base.StoreID) *peerWindow {
	for _, p := range c.peers {
		if p.store == store {
			return p
		}
	}
	p := &peerWindow{store: store}
	c.peers = append(c.peers, p)
	return p
}

// open returns the flow to a follower, which it creates if necessary.
func (c *flowControl) open(r *replica, to uint64) *flow {
	f := r.worker.flowTo(to)
	if f == nil {
		f = &flow{to: to, next: r.worker.flows, r: r, peer: c.windowOf(r.storeOf(base.ReplicaID(to)))}
		r.worker.flows = f
	}
	return f
}

// offer reports whether an append of Raft may leave as it is.
func (c *flowControl) offer(r *replica, m *raftpb.Message) bool {
	if rw := &r.worker; !rw.leads || m.Term != rw.term || rw.parked() {
		return true // the last messages of a leadership, or a commit notice while the log belongs to another goroutine
	}
	f := c.open(r, m.To)
	f.read = 0
	if len(m.Entries) == 0 {
		if !f.owes() && (m.Index >= f.sent || !c.blocked(f)) { // otherwise only a check can reveal a loss
			f.noteEmpty()
			return true
		}
	} else {
		if m.Index < f.start || m.Index > f.offered {
			f.restart(m.Index)
		}
		if m.Index == f.sent && !f.unread && !c.blocked(f) && !f.peer.paced && !c.takesTurns(f.peer) {
			f.noteSent(m.Entries, c.w.now)
			return true
		}
		f.offered = max(f.offered, m.Index+uint64(len(m.Entries)))
		if f.unread {
			f.offered, f.unread = max(f.offered, r.commit.Load()), false
		}
	}
	f.commit = max(f.commit, m.Commit)
	c.enqueue(f)
	if cfg := &c.w.store.cfg; c.w.now >= f.checkAt {
		f.checkAt = c.w.now + time.Duration(cfg.HeartbeatTick)*cfg.Tick
		c.post(f, nil)
	}
	return false
}

// post sends the entries that follow sent, or a check if there are none.
func (c *flowControl) post(f *flow, ents []raftpb.Entry) {
	r := f.r
	logTerm, err := r.worker.log.Term(f.sent)
	if err != nil {
		f.restart(0) // Raft will meet the same error, and send a snapshot if the log was truncated
		return
	}
	c.w.out.post(r, &raftpb.Message{
		Type: raftpb.MsgApp, From: uint64(r.id), To: f.to, Term: r.worker.term, Index: f.sent, LogTerm: logTerm, Commit: f.commit, Entries: ents,
	})
	if len(ents) > 0 {
		f.noteSent(ents, c.w.now)
	} else {
		f.noteEmpty()
	}
}

// noteResponse looks at a message for a leader before Raft does.
func (c *flowControl) noteResponse(r *replica, m *raftpb.Message) {
	f := r.worker.flowTo(m.From)
	if f == nil || m.Term != r.worker.term || m.Type != raftpb.MsgAppResp && m.Type != raftpb.MsgHeartbeatResp {
		return
	}
	f.heard, f.silent = c.w.now, false
	if m.Reject {
		c.noteRejected(f, m)
	} else if m.Type == raftpb.MsgAppResp {
		f.noteAcked(m.Index)
	}
	c.enqueue(f)
}

// noteRejected restarts the flow, unless the rejection is stale: one loss causes the rejection of all appends behind it.
func (c *flowControl) noteRejected(f *flow, m *raftpb.Message) {
	rn, current := f.r.worker.rn, false
	rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if id == f.to {
			current = m.Index == pr.Next-1 || pr.State == tracker.StateReplicate && m.Index > pr.Match
		}
	})
	checked, stale := m.Index == f.sent && f.checkAt != 0, f.stale > 0
	if stale {
		f.stale--
	} else if f.empties > 0 {
		f.empties--
	}
	switch {
	case current:
		f.restart(0)
	case checked && stale:
		c.post(f, nil) // if the earlier appends were lost, this was the response to a check after all
	case checked:
		// Raft knows nothing of the check, and would repeat its lost probe only after the next heartbeat. A response without a
		// context confirms no read, and the rejection marks the follower as active anyway.
		f.restart(0)
		_ = rn.Step(raftpb.Message{Type: raftpb.MsgHeartbeatResp, From: m.From, To: m.To, Term: m.Term})
	}
}

// enqueue lets a flow wait for its turn if it has something to send. A waiting flow moves ahead once its shard needs it.
func (c *flowControl) enqueue(f *flow) {
	if !f.owes() || f.queue == neededQueue || c.blocked(f) {
		return
	}
	queue := spareQueue
	if c.isNeeded(f) {
		queue = neededQueue
	}
	if f.queue != queue {
		f.queue = queue
		f.peer.waiting[queue] = append(f.peer.waiting[queue], f)
	}
}

// isNeeded reports whether a commit or a leadership transfer waits for a follower. Everything waits for the meta shard.
func (c *flowControl) isNeeded(f *flow) bool {
	r, s := f.r, c.w.store
	commit := r.commit.Load()
	if t := r.worker.transfer; r.shard == base.MetaShard || t != nil && t.to == f.peer.store {
		return true
	}
	return commit < r.lastIndex() && !base.HasQuorum(r.desc.Load(), func(store base.StoreID) bool {
		if store == s.cfg.Store {
			return true
		}
		for o := r.worker.flows; o != nil; o = o.next {
			if o.peer.store == store {
				return o.acked >= commit && !o.owes() && !o.silent && s.space.TakesEntries(store)
			}
		}
		return false
	})
}

// serve gives waiting flows their turns, one message each. It runs at the end of each pass. Needed flows have some extra room, so
// that they do not wait for the acknowledgements of others.
func (c *flowControl) serve() {
	for _, p := range c.peers {
		for len(p.waiting[neededQueue]) > 0 && c.room(p)+c.least > 0 {
			c.serveNext(p, neededQueue)
		}
		if len(p.waiting[spareQueue]) > 0 && c.room(p) > 0 {
			c.serveSpare(p)
		}
	}
}

// serveSpare fills a window with entries for which no commit waits. Each may cost a disk read, during which all groups wait. So a store
// gets about half of a busy pass, which lets it gain on the writes, and a weak store gets less.
//
// A store that catches up at full speed may fall behind with its compactions. It would lower its write rate limit again and again, and
// only foreground writes would yield. So appends keep to twice the limit: one half for those writes, and one for the backlog. Writes
// ignore the limit of a weak store, and its appends keep to the limit itself.
func (c *flowControl) serveSpare(p *peerWindow) {
	s, now := c.w.store, c.w.now
	g, began := &s.admissions, s.clock.Boot()
	share, limits := max(readShare, began-now), int64(2)
	if g.isWeak(p.store) {
		share, limits = readShare, 1
	}
	for len(p.waiting[spareQueue]) > 0 && c.room(p) > 0 && (!p.paced || g.mayAppend(p.store, now)) {
		size := c.serveNext(p, spareQueue)
		if p.paced {
			g.chargeAppend(p.store, size/limits, now)
		}
		if s.clock.Boot()-began > share {
			return // the responses cause further passes
		}
	}
}

// serveNext takes the first flow from a queue, and returns how many bytes it has sent.
func (c *flowControl) serveNext(p *peerWindow, queue flowQueue) int64 {
	f := p.waiting[queue][0]
	p.waiting[queue][0] = nil
	p.waiting[queue] = p.waiting[queue][1:]
	if f.queue != queue {
		return 0
	}
	f.queue = notQueued
	r, s := f.r, c.w.store
	if !f.owes() || c.blocked(f) || r.worker.parked() || r.faulted.Load() != nil {
		return 0 // the follower's next response queues it again
	}
	defer c.w.recoverFault(r)
	ents, err := r.worker.log.Entries(f.sent+1, f.offered+1, s.cfg.MaxSizePerMsg)
	// An error is no fault: the cache may have dropped entries whose batch this pass has not committed yet.
	if err != nil || r.sparesFull(p.store) {
		f.restart(0)
		return 0
	}
	c.post(f, ents)
	if c.w.out.bytes >= s.cfg.PassBytes {
		c.w.out.flush(s.cfg.Sender)
	}
	c.enqueue(f)
	if f.owes() && r.worker.backlog != nil {
		p.lags, p.paced = true, s.admissions.pacesAppends(p.store, true)
	}
	return dataBytes(ents)
}

// tick lets the windows follow the rates of their stores. While flows wait, it also frees the room that stopped followers hold.
func (c *flowControl) tick() {
	w, cfg := c.w, &c.w.store.cfg
	kept := 1 - min(float64(w.now-c.ticked)/float64(flowPeriod), 1)
	c.ticked = w.now
	crowded := false
	for _, p := range c.peers {
		p.recent = int64(float64(p.recent) * kept)
		p.paced = w.store.admissions.pacesAppends(p.store, p.lags)
		p.lags = p.lags && p.hasWaiting()
		crowded = crowded || p.hasWaiting()
	}
	if !crowded {
		return
	}
	since := w.now - time.Duration(silentElections*cfg.ElectionTick)*cfg.Tick
	for _, r := range w.awake {
		r.worker.suspendFlows(since)
	}
	for _, s := range w.steady.list {
		s.r.worker.suspendFlows(since)
	}
}

// read returns the entries from lo on that Raft wants for a follower. It returns none if they would only be owed, and Raft asks
// again after the next response. Otherwise Raft would read 128 messages for each lagging follower, while other groups wait.
//
// Of a backlog, Raft gets only one entry for a probe, a weak store, a member that lags or a flow that has to wait. Hundreds of
// followers may respond at once, and to read a full message for each would stop the worker for most of a second.
func (c *flowControl) read(r *replica, lo, hi, maxSize uint64) ([]raftpb.Entry, error) {
	var reader *flow
	full, probing := false, false
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if id == uint64(r.id) || pr.Next != lo { // Raft does not say for whom it asks
			return
		}
		if pr.State != tracker.StateReplicate {
			probing = probing || pr.State == tracker.StateProbe && !pr.ProbeSent
			return
		}
		f := c.open(r, id)
		if f.owes() || f.bytes+f.read >= c.perFollower || f.read > 0 && (f.unread || f.read >= c.room(f.peer)) {
			full = true
		} else if reader == nil {
			reader = f
		}
	})
	if full && reader == nil && !probing {
		return nil, nil
	}
	if lo+leastBacklog <= r.commit.Load() {
		switch {
		case reader != nil && (r.worker.backlog != nil || c.takesTurns(reader.peer) || c.w.store.admissions.isWeak(reader.peer.store)):
			hi, reader.unread = lo+1, true
		case reader == nil && probing:
			hi = lo + 1
		}
	}
	ents, err := r.worker.log.Entries(lo, hi, maxSize)
	if reader != nil {
		reader.read += dataBytes(ents)
	}
	return ents, err
}
