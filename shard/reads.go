package shard

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/raft/v3"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
	"github.com/shardd/shardd/shard/loadstats"
)

// Linearizable reads. ReadIndex checks a read first. At a leader whose lease holds, the present commit index is the
// read index, and no message is needed. Otherwise the read is queued in the inbox, and all waiting reads of the group
// share one question to the quorum. Once the quorum has answered, or the lease holds again, the reads wait until the
// read index is applied here. Then the waiter is completed, and its owner calls Store.Read, which opens the view after
// all of this (V6). ReadNow does all of it at once if there is nothing to wait for.

// readIndex is one read index request to the quorum, and the reads that wait for it.
type readIndex struct {
	ctx  []byte
	at   time.Duration // not after it was asked
	reqs []ReadRequest
}

// maxIndexes is how many questions a group may have under way. While one travels, the next one collects reads.
const maxIndexes = 2

// contextSize is the size of a read index context: replica id, incarnation and counter. No context is ever used twice
// (R4). Raft 3.5 matches acknowledgements by the context alone, so an old one would confirm a new read.
const contextSize = 24

// waiting holds confirmed reads until their index is applied.
type waiting struct {
	sync.Mutex
	reads []confirmedReads
	ended *wire.Answer // what to tell who comes too late; nil: the replica lives
}

type confirmedReads struct {
	index uint64
	reqs  []ReadRequest
}

// ReadIndex asks for linearizable reads. Every request is completed exactly once. OK means that a view which is opened
// from now on holds every write that was acknowledged before the call. NotLeader, EpochMismatch, ShardNotFound, Busy,
// TimedOut, Unavailable and Failed mean that nothing may be read.
func (s *Store) ReadIndex(reqs []ReadRequest) {
	scratch := keyScratch.Get().(*[]uint64)
	keys := (*scratch)[:0]
	now := s.clock.Boot()
	for i := range reqs {
		req := &reqs[i]
		r := s.replicas.serving(req.Shard)
		if r == nil {
			a := s.absent(req.Key, req.End)
			a.Req = req.Req
			req.Waiter.Complete(req.Req, a)
			continue
		}
		if req.Settled {
			r.complete(req.Waiter, req.Req, wire.Answer{Code: wire.OK})
			continue
		}
		if (req.Follower || req.MaxAge > 0) && s.asks.read(r, req, now) {
			continue
		}
		fromFollower := req.IndexOnly && req.Key != nil
		if fromFollower && r.postponeIndex(req, now) {
			continue
		}
		a, queued, ok := r.admitRead(req, now)
		if !ok {
			s.metrics.refused(a.Code)
			r.complete(req.Waiter, req.Req, a)
			continue
		}
		if !queued {
			continue
		}
		if n := len(keys); n == 0 || keys[n-1] != uint64(req.Shard) {
			keys = append(keys, uint64(req.Shard))
		}
	}
	s.pool.EnqueueMany(keys)
	*scratch = keys
	keyScratch.Put(scratch)
}

// admitRead takes a read, or returns the answer that refuses it. queued is true if the worker has to look at the read.
func (r *replica) admitRead(req *ReadRequest, now time.Duration) (a wire.Answer, queued, ok bool) {
	index, leased := r.leaseIndex()
	a, ok = r.queueRead(req, now, leased)
	if !ok || !leased {
		return a, ok, ok
	}
	r.store.metrics.leaseReads.Inc()
	if req.MaxAge > 0 {
		r.followerReads.noteLeased(r, index, req.MaxAge, now)
	}
	if req.Trace != nil {
		req.Trace.committed.set(now)
	}
	r.awaitApplied(index, []ReadRequest{*req})
	return a, false, true
}

// queueRead counts a read, and queues it unless the lease has answered it.
func (r *replica) queueRead(req *ReadRequest, now time.Duration, leased bool) (wire.Answer, bool) {
	s := r.store
	if !req.IndexOnly && req.Version != r.desc.Load().Epoch.Version {
		return r.epochMismatch(req.Key, req.End), false
	}
	req.Deadline = s.deadline(req.Deadline, now)
	in := &r.in
	in.Lock()
	defer in.Unlock()
	if in.closed != wire.OK {
		return answerText(in.closed, in.reason), false
	}
	if !r.lead.Load().leads {
		return r.notLeader(), false
	}
	if r.frozen.Load() != nil {
		return s.merges.frozenAnswer(), false
	}
	// The store bounds the reads itself, since raft keeps them without limit before the first commit of a term (R5).
	if a, ok := r.countRead(); !ok {
		return a, false
	}
	if !leased {
		in.reads = append(in.reads, *req)
	}
	return wire.Answer{}, true
}

// countRead counts a read against the limits, or refuses it.
func (r *replica) countRead() (wire.Answer, bool) {
	s, in := r.store, &r.in
	lim := &s.cfg.Limits
	if n := in.readCount.Load(); n > 0 {
		if n >= lim.GroupReads {
			return s.busy("group-reads", busyGroupMs), false
		}
		if s.used.reads.Load() >= lim.StoreReads {
			return s.busy("store-reads", busyStoreMs), false
		}
	}
	in.readCount.Add(1)
	s.used.reads.Add(1)
	return wire.Answer{}, true
}

// leaseIndex returns the index that a read which begins now has to see applied (V5), if this replica leads and its
// lease holds. The lease is checked again after the commit index was read. While it holds, nobody else has committed
// anything, and this leader publishes each commit before anybody can know of it.
func (r *replica) leaseIndex() (index uint64, ok bool) {
	l := r.lease.Load()
	if l == nil {
		return 0, false
	}
	index = max(r.commit.Load(), l.first)
	if !r.stillHolds(l.term) {
		return 0, false
	}
	return index, true
}

// stillHolds reports whether the lease of a term holds now. It reads the clock itself.
func (r *replica) stillHolds(term uint64) bool {
	l := r.lease.Load()
	return l != nil && l.term == term && l.holds(r.store.live, r.store.clock.Boot())
}

// completeReads answers reads and no longer counts them.
func (r *replica) completeReads(reqs []ReadRequest, a wire.Answer) {
	if len(reqs) == 0 {
		return
	}
	r.in.readCount.Add(-int64(len(reqs)))
	r.store.used.reads.Add(-int64(len(reqs)))
	for i := range reqs {
		r.complete(reqs[i].Waiter, reqs[i].Req, a)
	}
}

// askIndex asks the quorum once for all waiting reads. It waits until the leader has committed an entry of its own
// term, since raft would keep the question in a queue of its own before that (R5).
func (w *worker) askIndex(r *replica) {
	rw := &r.worker
	rw.unusual = true
	st := rw.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || rw.nonvoter { // V13: raft would answer it, alone
		r.refuseReads(r.notLeader())
		return
	}
	if r.frozen.Load() != nil {
		r.refuseReads(w.store.merges.frozenAnswer())
		return
	}
	if index, ok := r.leaseIndex(); ok { // the lease was renewed while the reads waited
		reqs := rw.reads
		rw.reads = nil
		w.store.metrics.leaseReads.Add(float64(len(reqs)))
		r.awaitApplied(index, reqs)
		return
	}
	if rw.committedTerm != st.Term || len(rw.indexes) >= maxIndexes {
		return
	}
	ctx := make([]byte, 0, contextSize)
	ctx = binary.BigEndian.AppendUint64(ctx, uint64(r.id))
	ctx = binary.BigEndian.AppendUint64(ctx, w.store.cfg.Incarnation)
	ctx = binary.BigEndian.AppendUint64(ctx, w.store.contexts.Add(1))
	rw.indexes = append(rw.indexes, readIndex{ctx: ctx, at: w.now, reqs: rw.reads})
	markReads(rw.reads, func(t *Trace) *mark { return &t.proposed }, w.now)
	rw.reads = nil
	rw.rn.ReadIndex(ctx)
	w.store.metrics.readIndexes.Inc()
}

// confirm takes the quorum's answer to a question.
func (w *worker) confirm(r *replica, rs *raft.ReadState) {
	rw := &r.worker
	for i := range rw.indexes {
		if !bytes.Equal(rw.indexes[i].ctx, rs.RequestCtx) {
			continue
		}
		reqs := rw.indexes[i].reqs
		r.followerReads.noteFresh(rs.Index, rw.indexes[i].at, &r.applied)
		n := i + copy(rw.indexes[i:], rw.indexes[i+1:])
		rw.indexes[n] = readIndex{}
		rw.indexes = rw.indexes[:n]
		if len(rw.reads) > 0 {
			w.store.pool.Enqueue(uint64(r.shard))
		}
		markReads(reqs, func(t *Trace) *mark { return &t.committed }, w.now)
		r.awaitApplied(rs.Index, reqs)
		return
	}
	// The question was asked in an earlier leadership, and its reads have been refused.
}

// awaitApplied completes reads once the index is applied, which may be at once.
func (r *replica) awaitApplied(index uint64, reqs []ReadRequest) {
	if reqs = r.answerIndexes(index, reqs); len(reqs) == 0 {
		return
	}
	r.wait.Lock()
	if ended := r.wait.ended; ended != nil {
		r.wait.Unlock()
		r.completeReads(reqs, *ended)
		return
	}
	if r.applied.Load() < index {
		// Apply stores the applied index and then takes this lock, so it cannot miss these reads.
		r.wait.reads = append(r.wait.reads, confirmedReads{index, reqs})
		reqs = nil
	}
	r.wait.Unlock()
	r.applyDeferred()
	r.readyReads(reqs)
}

// answerIndexes completes the requests that asked for the index alone and returns the others.
func (r *replica) answerIndexes(index uint64, reqs []ReadRequest) []ReadRequest {
	first := 0
	for first < len(reqs) && !reqs[first].IndexOnly {
		first++
	}
	if first == len(reqs) {
		return reqs
	}
	rest := reqs[:first]
	var done []ReadRequest
	for i := first; i < len(reqs); i++ {
		if reqs[i].IndexOnly {
			done = append(done, reqs[i])
		} else {
			rest = append(rest, reqs[i])
		}
	}
	clear(reqs[len(rest):])
	if r.hasNotices.Load() { // the asking store waits until it has applied the index
		r.store.call(r, func(r *replica) { r.store.workerOf(r.shard).out.sendNotices(r) })
	}
	r.completeReads(done, wire.Answer{Code: wire.OK, Arg: index})
	return rest
}

// releaseReads completes the reads whose index is applied. The applied index is published already.
func (r *replica) releaseReads() {
	if r.in.readCount.Load() == 0 {
		return
	}
	applied := r.applied.Load()
	var ready []confirmedReads
	r.wait.Lock()
	keep := r.wait.reads[:0]
	for _, c := range r.wait.reads {
		if c.index <= applied {
			ready = append(ready, c)
		} else {
			keep = append(keep, c)
		}
	}
	clear(r.wait.reads[len(keep):])
	r.wait.reads = keep
	r.wait.Unlock()
	for _, c := range ready {
		r.readyReads(c.reqs)
	}
}

func (r *replica) readyReads(reqs []ReadRequest) {
	if why, bad := r.faultReason(); bad {
		r.completeReads(reqs, answerText(wire.Failed, why))
		return
	}
	if r.frozen.Load() != nil { // the freeze is published before the applied index that releases the reads
		r.completeReads(reqs, r.store.merges.frozenAnswer())
		return
	}
	r.store.metrics.readyReads.Add(float64(len(reqs)))
	if slices.ContainsFunc(reqs, func(q ReadRequest) bool { return q.Trace != nil }) {
		markReads(reqs, func(t *Trace) *mark { return &t.applied }, r.store.clock.Boot())
	}
	r.completeReads(reqs, wire.Answer{Code: wire.OK})
}

// refuseReads answers the reads whose index is not known yet: those that are queued, and those whose question a former
// leader has asked (R5). Confirmed reads stay valid and only wait for apply.
func (r *replica) refuseReads(a wire.Answer) {
	rw := &r.worker
	reads := rw.reads
	rw.reads = nil
	indexes := rw.indexes
	rw.indexes = nil
	r.completeReads(reads, a)
	for i := range indexes {
		r.completeReads(indexes[i].reqs, a)
	}
}

// expireReads answers the reads that are past their deadline and returns the others.
func (r *replica) expireReads(reqs []ReadRequest, now time.Duration) []ReadRequest {
	var late []ReadRequest
	reqs = slices.DeleteFunc(reqs, func(req ReadRequest) bool {
		if req.Deadline <= now {
			late = append(late, req)
		}
		return req.Deadline <= now
	})
	r.completeReads(late, wire.Answer{Code: wire.TimedOut})
	return reqs
}

func (w *worker) sweepReads(r *replica) {
	rw := &r.worker
	rw.reads = r.expireReads(rw.reads, w.now)
	for i := range rw.indexes {
		// A question without reads stays in the list: raft keeps it too, and it counts against maxIndexes.
		rw.indexes[i].reqs = r.expireReads(rw.indexes[i].reqs, w.now)
	}
	r.sweepWaiting(w.now)
}

// sweepWaiting answers the confirmed reads that are past their deadline. It returns true if others still wait. Any
// goroutine may call it.
func (r *replica) sweepWaiting(now time.Duration) bool {
	r.wait.Lock()
	all := r.wait.reads
	r.wait.reads = nil
	r.wait.Unlock()
	// For a moment no list has these reads. awaitApplied puts them back, or completes them if apply has passed their index.
	for _, c := range all {
		r.awaitApplied(c.index, r.expireReads(c.reqs, now))
	}
	r.wait.Lock()
	defer r.wait.Unlock()
	return len(r.wait.reads) > 0
}

// maxScanBytes is the most that a client may ask for in one page, keys and values.
const maxScanBytes = 4 << 20

// Read appends the whole encoded answer of a Get or Scan to buf. It reads what is applied here. For a linearizable
// read, ReadIndex must have completed with OK before. The order of the steps matters (V6): the view is opened, then the
// published descriptor and the freeze are checked, and then the view is read. So a range that was given away before the
// view was opened is refused. After an answer with wire.FlagLocked, AwaitLocks or AwaitExpiry says when to read again.
func (s *Store) Read(op *wire.Op, buf []byte) []byte { return s.read(op, buf, PageEnd{}) }

func (s *Store) read(op *wire.Op, buf []byte, end PageEnd) []byte {
	r := s.replicas.serving(op.Shard)
	if r == nil {
		return appendAnswer(buf, op, 0, s.absentFor(op))
	}
	if why, bad := r.faultReason(); bad {
		return appendAnswer(buf, op, 0, answerText(wire.Failed, why))
	}
	if err := op.Validate(); err != nil {
		return appendAnswer(buf, op, 0, answerText(wire.Invalid, err.Error()))
	}
	at, t := len(buf), timed{}
	switch {
	case op.Past == wire.PastRead:
		t = r.beginRead()
		buf = s.readPast(r, op, buf)
	case !op.Past.IsPresent():
		return s.readPast(r, op, buf)
	case op.Code == wire.OpGet:
		t = r.beginRead()
		buf = s.get(r, op, buf)
	case op.Code == wire.OpScan:
		t = r.beginRead()
		buf = s.scan(r, op, buf, end)
	default:
		return appendAnswer(buf, op, 0, answerText(wire.Invalid, fmt.Sprintf("%s is not a read", op.Code)))
	}
	if op.Past == wire.Recheck && wire.IsLocked(buf[at:]) {
		buf = appendAnswer(buf[:at], op, op.Version, wire.Answer{Code: wire.ConditionFailed})
	}
	r.endRead(t, op, buf[at:])
	return buf
}

// ReadNow is ReadIndex and Read in one, for a Get at a leader whose lease holds and that has applied everything that it
// knows to be committed. It needs no message, no sync and no other goroutine. If these conditions do not hold, it
// returns buf unchanged and false, and the caller has to use ReadIndex. op must be valid, and now a clock value from
// before this call. It is safe for concurrent use.
//
// The order of the steps matters (V5, V6): the commit index is compared with the applied one, the view is opened,
// descriptor and freeze are checked, and the lease is checked again by a clock that is read after all of this. That
// last check notices a pause at any point before.
func (s *Store) ReadNow(op *wire.Op, buf []byte, now time.Duration) ([]byte, bool) {
	if op.Code != wire.OpGet || !op.Past.IsPresent() || s.live == nil {
		return buf, false
	}
	r := s.replicas.serving(op.Shard)
	if r == nil {
		return buf, false
	}
	l := r.leaseAt(now)
	if l == nil || r.applied.Load() < max(r.commit.Load(), l.first) || r.faulted.Load() != nil {
		return buf, false
	}
	at := len(buf)
	t := r.beginRead()
	out := s.get(r, op, buf)
	if !r.stillHolds(l.term) || wire.IsLocked(out[at:]) {
		return out[:at], false
	}
	if op.MaxAge > 0 {
		r.followerReads.noteLeased(r, r.applied.Load(), time.Duration(op.MaxAge)*time.Millisecond, now)
	}
	r.endRead(t, op, out[at:])
	s.leaseReads.Add(1)
	return out, true
}

// beginRead counts a read, and times it if it is sampled.
func (r *replica) beginRead() timed {
	r.store.changes.mark(r)
	if !loadstats.Picked(r.load.reads.Add(1)) {
		return timed{}
	}
	return timed{start: r.store.clock.Boot()}
}

// endRead counts a read. answer is the whole encoded answer.
func (r *replica) endRead(t timed, op *wire.Op, answer []byte) {
	l := &r.load
	l.readBytes.Add(uint64(len(answer)))
	if t.start == 0 {
		return
	}
	now := r.store.clock.Boot()
	l.nanos.Add(uint64(now-t.start) * loadstats.SampleEvery)
	if now-time.Duration(l.folded.Load()) >= foldAfter {
		r.store.foldLoad(r, now)
	}
	if sm := l.sampler.Load(); sm != nil {
		sm.Read(op, answer, now)
	}
}

func appendAnswer(buf []byte, op *wire.Op, version uint64, a wire.Answer) []byte {
	a.Req, a.Version = op.Req, version
	return a.Append(buf)
}

// beforeView is the lock state that a read records before it opens its view of the engine (T7).
type beforeView struct {
	version uint64       // of the descriptor whose range the locks cover
	locks   *lockTable   // nil: the replica has never had any
	intents *intentTable // nil if locks is
	stamp   uint64       // with FlagStamps
	lag     wire.Lag     // with FlagStamps
}

func (r *replica) beforeView(op *wire.Op) (v beforeView) {
	v.version = r.desc.Load().Epoch.Version
	if op.Flags&wire.FlagStamps != 0 {
		v.stamp = r.appliedState().Stamp
		v.lag = r.lag(v.stamp)
	}
	l := r.locks.Load()
	v.intents = l.openIntents()
	v.locks = l.published()
	return v
}

// appendStamps ends the payload of a read with its stamps, if it has asked for them. code is the result of the read.
func (v *beforeView) appendStamps(r *replica, op *wire.Op, code wire.Code, buf []byte) []byte {
	if op.Flags&wire.FlagStamps == 0 {
		return buf
	}
	stamps := wire.Stamps{Before: v.stamp, Removed: r.removed.Load()}
	if op.Code == wire.OpScan || code == wire.NotFound { // the version of a row shows by itself whether the row was removed
		stamps.Removed = r.removedWithin(op.Footprint().Reads[0])
	}
	return stamps.Append(buf)
}

// get reads one key. The look-up is its own view, so the descriptor is checked after it.
func (s *Store) get(r *replica, op *wire.Op, buf []byte) []byte {
	at := len(buf)
	a := wire.Answer{Req: op.Req}
	buf = a.AppendHeader(buf, 0)
	before := r.beforeView(op)
	h, out, ok, err := s.engine.Get(op.Key, buf)
	d := r.desc.Load()
	a.Version, a.Lag = d.Epoch.Version, before.lag
	switch {
	case r.dataGoing.Load(): // checked after the look-up, which may have found the data gone or replaced
		return appendAnswer(buf[:at], op, a.Version, r.notLeader())
	case r.frozen.Load() != nil: // checked after the look-up, since L may have owned the range by then
		return appendAnswer(buf[:at], op, a.Version, s.merges.frozenAnswer())
	case err != nil:
		s.faults.damaged(r, err)
		return appendAnswer(buf[:at], op, a.Version, answerText(wire.Failed, "read: "+err.Error()))
	case !r.serves(op, before.version):
		return appendAnswer(buf[:at], op, a.Version, r.mismatchOf(op))
	case before.intents.writes(op.Key):
		return appendAnswer(buf[:at], op, a.Version, apply.Locked(nil))
	case !ok:
		a.Code = wire.NotFound
	}
	if t := before.locks; t != nil && t.parts != nil {
		if holder := t.writer(wire.SpanOf(op.Key), t); holder != nil {
			value, version, committed := r.locks.Load().resolves.committedRow(holder, op.Key) // T10
			if !committed {
				return appendAnswer(buf[:at], op, a.Version, apply.Locked(holder))
			}
			a.Code, h, out = wire.OK, engine.ValueHeader{Version: version}, append(buf, value...)
		}
	}
	if op.Flags&wire.FlagStamps != 0 && before.locks != nil && r.locks.Load().queue.hasWriter(op.Key) {
		a.Flags = wire.FlagContended
	}
	if due := (dueRows{clock: s.clock}); h.Expiry != 0 && due.add(op, op.Key, h.Expiry) {
		return appendAnswer(buf[:at], op, a.Version, due.answer())
	}
	if op.Past == wire.Recheck {
		out = out[:len(buf)]
	}
	if op.Flags&wire.FlagExpiry != 0 {
		out = binary.BigEndian.AppendUint64(out, h.Expiry)
	}
	a.Arg, out = h.Version, before.appendStamps(r, op, a.Code, out)
	a.AppendHeader(out[:at], len(out)-at-wire.AnswerHeaderSize) // written over the header that reserved the space
	return out
}

// onlyVoter reports whether no other replica of the shard votes.
func onlyVoter(d *base.Descriptor, id base.ReplicaID) bool {
	for _, rep := range d.Replicas {
		if rep.Replica != id && rep.Role != base.RoleLearner {
			return false
		}
	}
	return true
}

func (s *Store) scan(r *replica, op *wire.Op, buf []byte, end PageEnd) []byte {
	at := len(buf)
	reverse := op.Flags&wire.FlagReverse != 0
	before := r.beforeView(op)
	it, err := s.engine.NewPage(op.Key, op.Value, reverse, s.cfg.ScanWork)
	if err != nil {
		return appendAnswer(buf[:at], op, 0, answerText(wire.Failed, "open view: "+err.Error()))
	}
	d, locks := r.desc.Load(), r.locks.Load().published().newest()
	if r.dataGoing.Load() {
		_ = it.Close()
		return appendAnswer(buf[:at], op, d.Epoch.Version, r.notLeader())
	}
	if r.frozen.Load() != nil {
		_ = it.Close()
		return appendAnswer(buf[:at], op, d.Epoch.Version, s.merges.frozenAnswer())
	}
	if !r.serves(op, before.version) {
		_ = it.Close()
		return appendAnswer(buf[:at], op, d.Epoch.Version, r.mismatchOf(op))
	}
	rows, size := wire.SplitScanArg(op.Arg)
	a := wire.Answer{Req: op.Req, Version: d.Epoch.Version, Lag: before.lag}
	buf = a.AppendHeader(buf, 0)
	page := pageBounds{
		rows: s.pageRows(rows), size: s.pageBytes(size), keysOnly: op.Flags&wire.FlagKeysOnly != 0,
		work: s.cfg.ScanWork, end: end, due: dueRows{clock: s.clock},
	}
	buf, more, next, err := page.rowsOf(op, it, buf)
	if err == nil && page.due.steps != nil {
		_ = it.Close()
		return appendAnswer(buf[:at], op, d.Epoch.Version, page.due.answer())
	}
	if err == nil && locks != nil {
		var holder *apply.Part
		span := pageSpan(op, buf[at+wire.AnswerHeaderSize:], more, next)
		if before.locks != nil {
			holder = before.locks.writer(span, locks)
		}
		intended := before.intents.writesSince(span)
		if intended && op.Past != wire.Recheck {
			r.barIntents(barForReaders)
		}
		if holder != nil || before.locks == nil || intended {
			_ = it.Close()
			return appendAnswer(buf[:at], op, d.Epoch.Version, apply.Locked(holder))
		}
	}
	buf = before.appendStamps(r, op, a.Code, append(buf, next...))
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	if errors.Is(err, errGivenUp) {
		return appendAnswer(buf[:at], op, d.Epoch.Version, answerText(wire.TimedOut, "scan: "+err.Error()))
	}
	if err != nil {
		s.faults.damaged(r, err)
		return appendAnswer(buf[:at], op, d.Epoch.Version, answerText(wire.Failed, "scan: "+err.Error()))
	}
	if more {
		a.Flags = wire.FlagMore
	}
	if len(next) > 0 {
		a.Flags, a.Arg = a.Flags|wire.FlagNext, uint64(len(next))
	}
	a.AppendHeader(buf[:at], len(buf)-at-wire.AnswerHeaderSize)
	return buf
}

// pageSpan returns the keys that a page speaks of.
func pageSpan(op *wire.Op, rows []byte, more bool, next []byte) wire.Span {
	if !more {
		return wire.Span{Start: op.Key, End: op.Value}
	}
	last := wire.Row{Key: next}
	for len(next) == 0 && len(rows) > 0 {
		rows, _ = wire.DecodeRow(rows, &last) // encoded here
	}
	if op.Flags&wire.FlagReverse != 0 {
		return wire.Span{Start: last.Key, End: op.Value}
	}
	return wire.Span{Start: op.Key, End: wire.SpanOf(last.Key).End}
}

// errGivenUp ends a page that nobody waits for any more.
var errGivenUp = errors.New("the caller cancelled the read")

func (s *Store) pageRows(asked uint32) int { return cmp.Or(int(asked), s.cfg.ScanRows) }

func (s *Store) pageBytes(asked uint32) int {
	return cmp.Or(int(min(asked, maxScanBytes)), s.cfg.ScanBytes)
}

// Descriptor returns the published descriptor of a shard that has an initialised replica here.
func (s *Store) Descriptor(shard base.ShardID) (*base.Descriptor, bool) {
	r := s.replicas.serving(shard)
	if r == nil {
		return nil, false
	}
	return r.desc.Load(), true
}

// PageEnd says how a page of a scan may end when the scan reaches its work limit.
type PageEnd struct {
	// Early allows a page without a row, with the key at which to go on. The client must understand that.
	Early bool
	// GoOn is called if Early is false and the page has no row yet: it reports whether to go on. nil means yes.
	GoOn func() bool
}

// ReadPage is Read with control over how a page of a Scan ends.
func (s *Store) ReadPage(op *wire.Op, buf []byte, end PageEnd) []byte { return s.read(op, buf, end) }

// rowsOf encodes one page. more reports whether a limit has ended it. If that was the limit of its work and end.Early
// allows it, next is the key at which to go on.
func (p *pageBounds) rowsOf(op *wire.Op, it *engine.Iter, buf []byte) (out []byte, more bool, next []byte, err error) {
	for used := 0; ; {
		for ; it.Valid(); it.Next() {
			if p.rows == 0 || len(p.due.steps) >= expireBytes {
				return buf, true, nil, nil
			}
			h := it.Header()
			if h.Expiry != 0 && p.due.add(op, it.Key(), h.Expiry) {
				continue
			}
			row := wire.Row{Key: it.Key(), Version: h.Version}
			if op.Flags&wire.FlagExpiry != 0 {
				row.Expiry = h.Expiry
			}
			if !p.keysOnly {
				row.Value = it.Value()
			}
			n := row.Size() // with its header, or a page of many short keys would outgrow an answer
			if used > 0 && used+n > p.size {
				return buf, true, nil, nil
			}
			buf = row.Append(buf)
			used += n
			p.rows--
		}
		at, cut := it.Cut()
		switch {
		case !cut:
			return buf, false, nil, it.Err()
		case p.end.Early:
			return buf, true, at, nil
		case used > 0, p.due.steps != nil:
			return buf, true, nil, nil
		case p.end.GoOn != nil && !p.end.GoOn():
			return buf, false, nil, errGivenUp
		}
		it.Resume(p.work)
	}
}

// pageBounds bound one page.
type pageBounds struct {
	rows, size int
	keysOnly   bool
	work       engine.Work
	end        PageEnd
	due        dueRows // if it has any, the page is void
}
