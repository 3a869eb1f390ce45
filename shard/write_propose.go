package shard

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
	"github.com/shardd/shardd/shard/internal/space"
)

// Writes. Write checks them against the published descriptor and leader, and queues them in the inbox. The worker makes
// few log entries of all queued writes of a group and proposes them in one message (propose). The next Ready shows the
// term and index of each entry (bind). When an entry is committed, its proposal goes to apply with it (resolve). A
// crash in between loses the waiters with the process. Their clients see a broken stream and take the outcome for
// ambiguous.

// proposal is one Raft log entry with client writes, and the requests that wait for it.
type proposal struct {
	id          uint64
	index, term uint64 // 0 until bound
	bytes       int64
	at          time.Duration // proposed
	reqs        []WriteRequest
	open        int    // reqs without a response
	trace       *Trace // of one of reqs that is followed
	foreground  bool   // one of reqs is a foreground write
	lowBytes    int64  // of those with low priority
	entry       isolation.Entry
}

var proposalPool = sync.Pool{New: func() any { return new(proposal) }}

func (p *proposal) free() {
	p.entry.End()
	clear(p.reqs)
	*p = proposal{reqs: p.reqs[:0]}
	proposalPool.Put(p)
}

// busyGroupMs and busyStoreMs are the back-offs that go with Busy, in ms. A group drains its queues within a few
// syncs, and a store takes longer.
const (
	busyGroupMs = 20
	busyStoreMs = 50
	busySizeMs  = 250 // a shard has to be split first, which takes a round of the placement driver
)

// Write takes writes for any number of shards, with one wake-up per worker. Every request is completed exactly once:
//
//	OK, ConditionFailed, Invalid, EpochMismatch   from apply: it is decided, on a quorum
//	NotLeader, EpochMismatch, ShardNotFound, Busy, Invalid, TimedOut, Unavailable, Failed
//	                                              it has not happened and never will
//	Ambiguous                                     proposed, and nobody here learned what became of it
//
// Requests of one call for one shard keep their order, unless they wait for locks, or pass others in admission
// because they hold locks or a claim, or have a higher priority.
func (s *Store) Write(reqs []WriteRequest) { s.write(reqs, false) }

// write is Write. admitted says that the requests have waited for their turn already (write_admit.go).
func (s *Store) write(reqs []WriteRequest, admitted bool) {
	scratch := keyScratch.Get().(*[]uint64)
	keys := (*scratch)[:0]
	now := s.clock.Boot()
	var few [fewReplicas]*replica
	replicas := few[:0]
	s.replicas.RLock()
	for i := range reqs {
		replicas = append(replicas, s.replicas.byShard[reqs[i].Shard])
	}
	s.replicas.RUnlock()
	for i, r := range replicas {
		req := &reqs[i]
		if r == nil || r.uninitialised() {
			var op wire.Op
			_, _, _ = wire.DecodeOp(req.Raw, &op) // if it does not decode it has no key
			resp := s.absentFor(&op)
			resp.Req = req.Req
			req.Waiter.Complete(req.Req, resp)
			continue
		}
		if resp, ok := r.admit(req, now, admitted); !ok {
			if !resp.Code.IsResult() { // claims and locks may have their results at once
				s.metrics.refused(resp.Code)
			}
			r.complete(req.Waiter, req.Req, resp)
			continue
		}
		if r.in.writeBytes.Load() == 0 {
			continue // the write waits elsewhere, so the worker has nothing to do
		}
		if n := len(keys); n == 0 || keys[n-1] != uint64(req.Shard) {
			keys = append(keys, uint64(req.Shard))
		}
	}
	s.pool.EnqueueMany(keys)
	*scratch = keys
	keyScratch.Put(scratch)
}

// admit queues a write, or returns the response that refuses it.
func (r *replica) admit(req *WriteRequest, now time.Duration, admitted bool) (wire.Response, bool) {
	s := r.store
	var op wire.Op
	_, rest, err := wire.DecodeOp(req.Raw, &op)
	switch {
	case err != nil:
		return textResponse(wire.Invalid, err.Error()), false
	case len(rest) > 0 || !op.Code.IsWrite() || op.Code == wire.OpTransact || op.Shard != r.shard:
		return textResponse(wire.Invalid, fmt.Sprintf("%s: the request is not a single write for %s", op.Code, r.shard)), false
	}
	// An operation that apply does not know would fault all replicas.
	if err := op.Validate(); err != nil {
		return textResponse(wire.Invalid, err.Error()), false
	}
	if _, intent := req.Waiter.(*Intent); !intent && (op.HasFixedVersion() || op.Code == wire.OpRaise) {
		return textResponse(wire.Invalid, fmt.Sprintf("%s: only the shard's leader may choose a version", op.Code)), false
	}
	if !s.cfg.Gate.Allows(clusterversion.V9) && op.StepOfVersion9() != 0 {
		return textResponse(wire.Invalid, fmt.Sprintf("the step %s needs cluster version %s: finish the upgrade (see `shardctl upgrade status`)",
			op.StepOfVersion9(), clusterversion.V9)), false
	}
	if !r.serves(&op, req.Version) {
		return r.mismatchOf(&op), false
	}
	if resp, ok := r.refuseForSpace(&op); !ok {
		return resp, false
	}
	if resp, ok := r.refuseForSize(&op, now); !ok {
		return resp, false
	}
	req.Deadline = s.deadline(req.Deadline, now)
	if !admitted {
		if resp, ok, taken := s.admissions.receive(r, &op, req, now); taken {
			return resp, ok
		}
	}
	return r.queueWrite(&op, req, now)
}

// enqueue puts a write that was checked into the inbox, or returns the response that refuses it.
func (r *replica) enqueue(req *WriteRequest, op *wire.Op, now time.Duration) (wire.Response, bool) {
	s, size := r.store, int64(len(req.Raw))
	in, lim := &r.in, &s.cfg.Limits
	in.Lock()
	defer in.Unlock()
	if in.closed != wire.OK {
		return textResponse(in.closed, in.reason), false
	}
	if !r.lead.Load().leads {
		return r.notLeader(), false
	}
	if r.frozen.Load() != nil {
		return s.merges.frozenResponse(), false
	}
	if s.stalled.Load() {
		// The write would wait here for its deadline, while another replica leads already or soon will (L2).
		return textResponse(wire.Unavailable, "syncs to the store's disk have stalled"), false
	}
	if held := in.writeBytes.Load(); held > 0 && !op.Code.EndsLocks() {
		if held+size > lim.GroupQueue {
			return s.busy("group-queue", busyGroupMs), false
		}
		if s.used.queue.Load()+size > lim.StoreQueue {
			return s.busy("store-queue", busyStoreMs), false
		}
	}
	if resp, ok := r.refuseForDelayLocked(req, now); !ok {
		return resp, false
	}
	in.writeBytes.Add(size)
	s.used.queue.Add(size)
	in.writes = append(in.writes, *req)
	if sm := r.load.Sampler(); sm != nil {
		sm.Write(op, len(req.Raw), now)
	}
	return wire.Response{}, true
}

// serves reports whether the published descriptor has the epoch and the keys that an operation was made for. Apply
// checks the steps of a Batch.
func (r *replica) serves(op *wire.Op, version uint64) bool {
	d := r.desc.Load()
	if version != d.Epoch.Version || op.Version != version || !d.Contains(op.Key) {
		return false
	}
	return !op.Code.OnRange() || string(op.Value) <= string(d.End)
}

func (s *Store) busy(limit string, ms uint64) wire.Response {
	s.metrics.busy.WithLabelValues(limit).Inc()
	return wire.Response{Code: wire.Busy, Arg: ms, Payload: []byte(limit)}
}

// refuseForSize answers a write that adds bytes to a shard that is far too large. ok is true if the write may be
// proposed. The meta shard always takes writes: it cannot be split, and without it no other shard could be.
func (r *replica) refuseForSize(op *wire.Op, now time.Duration) (resp wire.Response, ok bool) {
	s := r.store
	limit := s.sizeLimit().Full()
	if r.size.Bytes() < limit || limit == 0 || r.shard == base.MetaShard || r.sizeAgainst(op) < limit || !r.lead.Load().leads {
		return resp, true
	}
	if _, ok := s.space.UpkeepOf(op); ok { // it counts as a delete
		return resp, true
	}
	if r.size.DueBeforeRefusal(r.desc.Load(), now) {
		r.measure(now)
	}
	size := r.sizeAgainst(op)
	if size < limit {
		return resp, true
	}
	s.changes.mark(r) // so that the node reports the refusal
	resp = s.busy("shard-size", busySizeMs)
	if !space.AddsBytes(op) || r.size.RowBytes() < limit {
		resp.Payload = fmt.Appendf(nil, "shard-size: %s has %d bytes with its records of request ids, and its limit is %d; until it is "+
			"split or those records expire, it rejects writes that have a request id", r.shard, r.size.Bytes(), limit)
		return resp, false
	}
	resp.Payload = fmt.Appendf(nil, "shard-size: %s has %d bytes and its limit is %d; until it is split, it accepts only reads "+
		"and deletes",
		r.shard, size, limit)
	return resp, false
}

// unqueue subtracts n bytes from what is counted as queued.
func (r *replica) unqueue(n int64) {
	r.in.writeBytes.Add(-n)
	r.store.used.queue.Add(-n)
}

// refuseWrites answers all writes that are queued and not proposed.
func (r *replica) refuseWrites(resp wire.Response) {
	rw := &r.worker
	var n int64
	for i := range rw.writes {
		n += int64(len(rw.writes[i].Raw))
	}
	r.unqueue(n)
	for i := range rw.writes {
		r.complete(rw.writes[i].Waiter, rw.writes[i].Req, resp)
	}
	clear(rw.writes)
	rw.writes = rw.writes[:0]
	rw.blocked = false
}

// propose makes log entries of the queued writes, as far as the limits on uncommitted bytes allow, and steps them as
// one message. Raft takes 2 to 3 million entries a second that way, and a tenth of that one by one.
func (w *worker) propose(r *replica) {
	rw, s := &r.worker, w.store
	st := rw.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || rw.nonvoter {
		if st.Lead != 0 && r.lead.Load().leads {
			// The replica has stepped down in this very pass. The response should name the new leader.
			r.refuseWrites(wire.Response{Code: wire.NotLeader, Arg: uint64(r.storeOf(base.ReplicaID(st.Lead)))})
			return
		}
		r.refuseWrites(r.notLeader())
		return
	}
	if r.frozen.Load() != nil {
		r.refuseWrites(s.merges.frozenResponse())
		return
	}
	if rw.freezing {
		return // they wait for the outcome
	}
	if w.pauses.blocks(r) {
		return // C1: they wait for the release
	}
	if st.LeadTransferee != 0 {
		return // raft would drop them; they wait for the outcome
	}
	wall, doubt, known := r.entryTime()
	if !known {
		return // E5: they wait for a tick after the first survey of the clocks
	}
	rw.blocked = false
	version := r.desc.Load().Epoch.Version
	fastest := r.fastestCommit(w.now)
	var ents []raftpb.Entry
	done, total := 0, 0
	for done < len(rw.writes) && total < s.cfg.PassBytes/4 {
		n, size := rw.takeEntry(done, s.cfg.EntryBytes)
		if held := r.in.uncommitted.Load(); held > 0 && (held+int64(size) > s.cfg.Limits.GroupUncommitted ||
			s.used.uncommitted.Load()+int64(size) > s.cfg.Limits.StoreUncommitted) {
			rw.blocked = true
			break
		}
		p := proposalPool.Get().(*proposal)
		data := make([]byte, wire.EntryHeaderSize, wire.EntryHeaderSize+size)
		for i := done; i < done+n; i++ {
			req := &rw.writes[i]
			r.unqueue(int64(len(req.Raw)))
			switch {
			case req.Version != version:
				var op wire.Op
				_, _, _ = wire.DecodeOp(req.Raw, &op) // admitted
				r.complete(req.Waiter, req.Req, r.mismatchOf(&op))
			case req.Deadline <= w.now:
				r.complete(req.Waiter, req.Req, wire.Response{Code: wire.TimedOut})
			case req.state.sheddable && req.Deadline-w.now < min(fastest, shortDeadline):
				r.complete(req.Waiter, req.Req, r.tooLate(req.Deadline-w.now, fastest))
			case w.pauses.refuses(r, req):
				r.complete(req.Waiter, req.Req, wire.Response{Code: wire.Sealed, Flags: wire.FlagLocked})
			case !w.admitsIntent(r, req, data[wire.EntryHeaderSize:], st.Term):
				r.complete(req.Waiter, req.Req, wire.Response{Code: wire.Sealed})
			case isolation.SkipsLog(req.Waiter, data[wire.EntryHeaderSize:], st.Term):
				r.complete(req.Waiter, req.Req, wire.Response{Code: wire.OK})
			default:
				if p.foreground = p.foreground || req.state.class == foreground; req.state.class == lowPriority {
					p.lowBytes += int64(len(req.Raw))
				}
				data = append(data, req.Raw...)
				req.Raw = nil // in the entry now
				if req.Trace != nil && p.trace == nil {
					p.trace = req.Trace
					p.trace.proposed.set(w.now)
				} else if req.Trace != nil {
					req.Trace.shared.Store(p.trace)
				}
				p.reqs = append(p.reqs, *req)
			}
		}
		done += n
		if len(p.reqs) == 0 {
			p.free()
			continue
		}
		p.id, p.open, p.at = s.proposals.Add(1), len(p.reqs), w.now
		if doubt > 0 {
			wire.ExtendTTLs(data[wire.EntryHeaderSize:], doubt)
		}
		data = r.startEntry(p, data, wall)
		h := wire.EntryHeader{Kind: wire.EntryData, Count: uint32(len(p.reqs)), Proposal: p.id, Timestamp: wall}
		h.Hint = s.admissions.hint(r, p, w.now)
		h.Append(data[:0])
		p.bytes = int64(len(data))
		r.in.uncommitted.Add(p.bytes)
		s.used.uncommitted.Add(p.bytes)
		ents = append(ents, raftpb.Entry{Data: data})
		rw.unbound = append(rw.unbound, p)
		total += len(data)
	}
	rest := copy(rw.writes, rw.writes[done:])
	clear(rw.writes[rest:])
	rw.writes = rw.writes[:rest]
	if rest > 0 && !rw.blocked {
		s.pool.Enqueue(uint64(r.shard)) // cut by size: the next pass goes on
	}
	if len(ents) == 0 {
		return
	}
	err := rw.rn.Step(raftpb.Message{Type: raftpb.MsgProp, From: uint64(r.id), Entries: ents})
	if err != nil {
		// Raft has dropped all of them, by its own limit or since this leader is no member any more: none will happen.
		for _, p := range rw.unbound {
			s.respondToWrite(r, p, s.busy("raft-dropped", busyGroupMs))
		}
		clear(rw.unbound)
		rw.unbound = rw.unbound[:0]
	}
}

// takeEntry returns how many writes from position at on fit into one entry, at least one, and their size in bytes.
// An entry has one priority, because stores count all of it as foreground load or none.
func (q *requestState) takeEntry(at, limit int) (n, size int) {
	for i := at; i < len(q.writes); i++ {
		l := len(q.writes[i].Raw)
		if n > 0 && (size+l > limit || q.writes[i].Low != q.writes[at].Low) {
			break
		}
		n, size = n+1, size+l
	}
	return n, size
}

// bind gives the proposals of this step the term and index that their entries have in the Ready. It returns the number
// of client writes in them.
func (w *worker) bind(r *replica, ents []raftpb.Entry) (writes int) {
	rw := &r.worker
	if len(rw.unbound) == 0 {
		return 0
	}
	next := 0
	for i := range ents {
		if next == len(rw.unbound) {
			break
		}
		e := &ents[i]
		p := rw.unbound[next]
		if e.Type == raftpb.EntryNormal && len(e.Data) >= wire.EntryHeaderSize &&
			binary.BigEndian.Uint64(e.Data[8:]) == p.id {
			p.index, p.term = e.Index, e.Term
			rw.pending = append(rw.pending, p)
			next++
			writes += p.open
			if p.trace != nil {
				r.in.awaitAck(p)
				w.traces = append(w.traces, p.trace)
			}
		}
	}
	if next < len(rw.unbound) {
		rw.unbound = rw.unbound[next:] // those before are pending: nobody may be answered twice
		// Nothing is stepped between the proposal and the Ready, so the Ready must have the entry.
		panic(fmt.Sprintf("proposal %d was accepted by Raft, but is missing from Raft's next Ready", rw.unbound[0].id))
	}
	w.store.metrics.proposals.Add(float64(next))
	clear(rw.unbound)
	rw.unbound = rw.unbound[:0]
	return writes
}

// respondToWrite answers the open requests of a proposal that is no longer pending.
func (s *Store) respondToWrite(r *replica, p *proposal, resp wire.Response) {
	s.uncount(r, p)
	r.respondToOpen(p, resp)
	p.free()
}

func (s *Store) uncount(r *replica, p *proposal) {
	r.in.uncommitted.Add(-p.bytes)
	s.used.uncommitted.Add(-p.bytes)
}

func (r *replica) respondToOpen(p *proposal, resp wire.Response) {
	for i := range p.reqs {
		if req := &p.reqs[i]; req.Waiter != nil {
			r.complete(req.Waiter, req.Req, resp)
			req.Waiter = nil
		}
	}
	p.open = 0
}

// resolve decides pending proposals by a committed entry. It returns the proposal of that very entry. Proposals whose
// place another term's entry has taken get a definite response. Terms never fall along a log, so a committed entry of a
// higher term also decides all pending proposals of a lower term at later indexes.
func (w *worker) resolve(r *replica, e *raftpb.Entry) *proposal {
	rw, s := &r.worker, w.store
	for len(rw.pending) > 0 {
		p := rw.pending[0]
		switch {
		case p.index == e.Index && p.term == e.Term:
			rw.popPending()
			s.uncount(r, p)
			s.metrics.commitSeconds.Observe((w.now - p.at).Seconds())
			if p.trace != nil {
				p.trace.committed.set(w.now)
			}
			return p
		case p.index <= e.Index || p.term < e.Term:
			rw.popPending()
			s.respondToWrite(r, p, r.notLeader())
		default:
			return nil
		}
	}
	return nil
}

func (q *requestState) popPending() {
	n := copy(q.pending, q.pending[1:]) // a handful: those in flight
	q.pending[n] = nil
	q.pending = q.pending[:n]
}

// timeOutRequests answers requests that are past their deadline. It runs with the ticks, also while a Ready is in flight.
func (w *worker) timeOutRequests(r *replica) {
	rw := &r.worker
	r.in.Lock()
	r.in.takeRequestsLocked(&r.worker)
	r.in.Unlock()
	if len(rw.writes) > 0 {
		w.timeOutWrites(r)
	}
	if len(rw.pending) > 0 {
		w.timeOutPending(r)
	}
	if r.in.readCount.Load() > 0 {
		w.timeOutReads(r)
	}
}

func (w *worker) timeOutWrites(r *replica) {
	r.worker.writes = slices.DeleteFunc(r.worker.writes, func(req WriteRequest) bool {
		if req.Deadline > w.now {
			return false
		}
		r.unqueue(int64(len(req.Raw)))
		r.complete(req.Waiter, req.Req, wire.Response{Code: wire.TimedOut})
		return true
	})
}

func (w *worker) timeOutPending(r *replica) {
	rw := &r.worker
	leads := r.lead.Load()
	orphaned := w.orphaned(r, leads)
	rw.pending = slices.DeleteFunc(rw.pending, func(p *proposal) bool {
		if orphaned {
			r.respondToOpen(p, orphanResponse())
		}
		for i := range p.reqs {
			if req := &p.reqs[i]; req.Waiter != nil && req.Deadline <= w.now {
				r.complete(req.Waiter, req.Req, textResponse(wire.Ambiguous, "the deadline passed before the write was committed"))
				req.Waiter = nil
				p.open--
			}
		}
		// As long as we lead in its term the entry is in our log and counts against the limit.
		if p.open == 0 && !(leads.leads && leads.term == p.term) {
			w.store.uncount(r, p)
			p.free()
			return true
		}
		return false
	})
}

// orphanTime is the least time for which the writes of a lost leadership wait for a message of the next leader. A
// machine without spare CPU time takes long to elect one.
const orphanTime = 2 * time.Second

// orphaned reports whether the writes of an earlier leadership have waited long enough for the entry that decides them.
// It is called once per check for timeouts. A replica that knows the next leader mostly gets that entry within milliseconds. A
// replica that is cut off never gets it, and one with a stalled disk cannot store it. Their clients would otherwise
// wait for their deadlines.
func (w *worker) orphaned(r *replica, l *leadership) bool {
	rw := &r.worker
	if l.leads {
		rw.orphans = 0
		return false
	}
	rw.orphans = min(rw.orphans, math.MaxUint16-1) + 1
	limit := w.orphanLimit
	switch {
	case w.transfers.stalled:
		limit = w.store.cfg.ElectionTick / 2
	case l.leader != 0:
		limit *= 4
	}
	return int(rw.orphans) > limit
}

// orphanResponse is the response to such writes. They are ambiguous, since the next leader may well commit them.
func orphanResponse() wire.Response {
	return textResponse(wire.Ambiguous, "the leadership was lost before the write was committed")
}

// tracked is an entry that this leader proposed and that is not a client write: a conf change, a boundary command or a
// verification. Like a write, it is matched by term and index, because Raft silently replaces a rejected conf change with an empty
// entry. Tracked entries are rare, and are kept apart from writes.
type tracked struct {
	id          uint64
	index, term uint64 // 0 until bound
	conf        bool
	decided     bool // apply decides about it, not its commit
	committed   bool // and now waits for apply
	done        func(*base.Descriptor, uint64, error)
}

// trackedEntries are the tracked entries of a replica, in the order in which they were proposed. Its worker owns them.
type trackedEntries struct {
	tracked []*tracked
}

// track remembers an entry that was just proposed, so that bindTracked finds it in the Ready of this step.
func (l *trackedEntries) track(t *tracked) { l.tracked = append(l.tracked, t) }

// pendingBoundary returns the index of the last boundary command that is in the log and not applied yet, or 0.
func (l *trackedEntries) pendingBoundary() (index uint64) {
	for _, t := range l.tracked {
		if t.decided && !t.conf {
			index = max(index, t.index)
		}
	}
	return index
}

// trackedID returns the id under which a tracked entry was proposed, or 0 for client writes and raft's own entries.
func trackedID(e *raftpb.Entry) uint64 {
	switch {
	case e.Type == raftpb.EntryConfChangeV2:
		var cc raftpb.ConfChangeV2
		if cc.Unmarshal(e.Data) != nil {
			return 0
		}
		c, err := decodeConfContext(cc.Context)
		if err != nil {
			return 0
		}
		return c.id
	case isVerify(e), isBoundary(e):
		return binary.BigEndian.Uint64(e.Data[8:])
	}
	return 0
}

// isVerify reports whether an entry asks for a verification.
func isVerify(e *raftpb.Entry) bool {
	return e.Type == raftpb.EntryNormal && len(e.Data) >= wire.EntryHeaderSize &&
		wire.EntryKind(e.Data[1]) == wire.EntryVerify
}

// bindTracked gives the tracked entries of this step the term and index that they have in the Ready. Nothing was
// stepped in between, so raft has replaced an entry that is missing there.
func (l *trackedEntries) bindTracked(shard base.ShardID, ents []raftpb.Entry, ld *leading) {
	for i := range ents {
		id := trackedID(&ents[i])
		if id == 0 {
			continue
		}
		for _, t := range l.tracked {
			if t.index == 0 && t.id == id {
				t.index, t.term = ents[i].Index, ents[i].Term
				if t.conf {
					ld.confIndex = t.index
				}
			}
		}
	}
	l.endTracked(func(t *tracked) error {
		if t.index != 0 {
			return nil
		}
		return &ChangeError{Shard: shard, Reason: "Raft has another change of replicas in progress", Retry: true}
	})
}

// resolveTracked decides tracked entries by a committed entry: the one at its index, and those of a lower term behind
// it.
func (l *trackedEntries) resolveTracked(shard base.ShardID, e *raftpb.Entry) {
	for i, t := range l.tracked {
		if t.index == e.Index && t.term == e.Term {
			t.committed = true
			if !t.decided {
				l.tracked = append(l.tracked[:i:i], l.tracked[i+1:]...)
				t.done(nil, t.index, nil)
			}
			break
		}
	}
	l.endTracked(func(t *tracked) error {
		if t.committed || t.index == 0 || (t.index > e.Index && t.term >= e.Term) {
			return nil
		}
		return &ChangeError{Shard: shard, Reason: "another leader's entry replaced the proposal", Retry: true}
	})
}

// decideTracked ends the tracked entry at an index with apply's decision about it.
func (l *trackedEntries) decideTracked(shard base.ShardID, index, term uint64, d *base.Descriptor, refused error) {
	for i, t := range l.tracked {
		if !t.decided || t.index != index || t.term != term {
			continue
		}
		l.tracked = append(l.tracked[:i:i], l.tracked[i+1:]...)
		if refused != nil {
			t.done(nil, index, &ChangeError{Shard: shard, Reason: refused.Error(), Retry: true})
		} else {
			t.done(d, index, nil)
		}
		return
	}
}

// loseTracked ends the tracked entries that a lost leadership leaves undecided. The next leader may well commit them.
// Committed entries stay, since they only wait for apply.
func (l *trackedEntries) loseTracked(r *replica) {
	l.endTracked(func(t *tracked) error {
		if t.committed {
			return nil
		}
		return fmt.Errorf("%s: the leadership was lost: %w", r, ErrAmbiguousChange)
	})
}

// endTracked ends the tracked entries for which why returns an error.
func (l *trackedEntries) endTracked(why func(*tracked) error) {
	var ended []*tracked
	var errs []error
	l.tracked = slices.DeleteFunc(l.tracked, func(t *tracked) bool {
		err := why(t)
		if err != nil {
			ended, errs = append(ended, t), append(errs, err)
		}
		return err != nil
	})
	for i, t := range ended {
		t.done(nil, t.index, errs[i])
	}
}

// leaderStatus returns Raft's status, or an error if this replica does not lead its shard. It runs on the worker.
func (r *replica) leaderStatus() (st raft.BasicStatus, err error) {
	if r.worker.disposed() || r.worker.rn == nil {
		return st, r.endError()
	}
	if st = r.worker.rn.BasicStatus(); st.RaftState != raft.StateLeader || r.worker.nonvoter {
		return st, r.notLeaderError(st.Lead)
	}
	return st, nil
}

// mayPropose returns why a replica cannot accept a boundary command now, or nil. It runs on the worker.
func (r *replica) mayPropose(command string) error {
	st, err := r.leaderStatus()
	if err != nil {
		return err
	}
	if isJoint(r.desc.Load()) {
		return r.reject(command, true, "the shard is in a joint configuration, which its leader is about to leave")
	}
	if why := r.confBusy(&st); why != "" {
		return r.reject(command, true, "%s", why)
	}
	return nil
}

// reject returns the error that rejects a boundary command. retry says that the same command may succeed later.
func (r *replica) reject(command string, retry bool, format string, args ...any) error {
	return &BoundaryError{Shard: r.shard, Command: command, Reason: fmt.Sprintf(format, args...), Retry: retry}
}

// proposeBoundary proposes a boundary command in the Raft log of a shard that this replica leads. It calls done once, with the
// new descriptor, a *BoundaryError or an error that wraps ErrAmbiguousBoundary. It runs on the worker, which has checked the
// command.
func (r *replica) proposeBoundary(kind wire.EntryKind, command string, body func([]byte) []byte, done boundaryDone) {
	id := r.store.proposals.Add(1)
	h := wire.EntryHeader{Kind: kind, Proposal: id}
	entry := &isolation.Entry{Boundary: true}
	err := r.logFloor(entry)
	if err == nil {
		err = r.worker.rn.Propose(body(h.Append(nil)))
	}
	if err != nil {
		entry.End()
		done(nil, 0, r.reject(command, true, "Raft rejected the proposal: %s", err))
		return
	}
	r.worker.track(&tracked{id: id, decided: true, done: func(d *base.Descriptor, index uint64, err error) {
		entry.End()
		done(d, index, boundaryError(r.shard, command, err))
	}})
}
