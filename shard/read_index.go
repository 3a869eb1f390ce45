package shard

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/raft/v3"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Linearizable reads. ReadIndex checks a read first. At a leader whose lease holds, the present commit index is the
// read index, and no message is needed. Otherwise the read is queued in the inbox, and all waiting reads of the group
// share one index request to the quorum. Once the quorum has answered, or the lease holds again, the reads wait until the
// read index is applied here. Then the waiter is completed, and its owner calls Store.Read, which opens the view after
// all of this (V6). ReadNow does all of it at once if there is nothing to wait for.

// readIndex is one read index request to the quorum, and the reads that wait for it.
type readIndex struct {
	ctx  []byte
	at   time.Duration // not after it was asked
	reqs []ReadRequest
}

// maxIndexes is how many index requests a group may have in flight. While one travels, the next one collects reads.
const maxIndexes = 2

// contextSize is the size of a read index context: replica id, incarnation and counter. No context is ever used twice
// (R4). Raft 3.5 matches acknowledgements by the context alone, so an old one would confirm a new read.
const contextSize = 24

// waiting holds confirmed reads until their index is applied.
type waiting struct {
	sync.Mutex
	reads []confirmedReads
	ended *wire.Response // what to tell who comes too late; nil: the replica lives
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
		if req.Settled {
			req.Waiter.Complete(req.Req, wire.Response{Req: req.Req})
			continue
		}
		r := s.replicas.serving(req.Shard)
		if r == nil {
			resp := s.absent(req.Key, req.End)
			resp.Req = req.Req
			req.Waiter.Complete(req.Req, resp)
			continue
		}
		if (req.Follower || req.MaxAge > 0) && s.asks.read(r, req, now) {
			continue
		}
		if fromFollower := req.IndexOnly && req.Key != nil; fromFollower && r.isolation.HasIntents() {
			r.postponeIndex(*req, now)
			continue
		}
		resp, queued, ok := r.admitRead(req, now)
		if !ok {
			s.metrics.refused(resp.Code)
			r.complete(req.Waiter, req.Req, resp)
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

// admitRead takes a read, or returns the response that refuses it. queued is true if the worker has to look at the read.
func (r *replica) admitRead(req *ReadRequest, now time.Duration) (resp wire.Response, queued, ok bool) {
	index, leased := r.leaseIndex()
	resp, ok = r.queueRead(req, now, leased)
	if !ok || !leased {
		return resp, ok, ok
	}
	r.store.metrics.leaseReads.Inc()
	if req.MaxAge > 0 {
		r.followerReads.noteLeased(r, index, req.MaxAge, now)
	}
	if req.Trace != nil {
		req.Trace.committed.set(now)
	}
	r.awaitApplied(index, []ReadRequest{*req})
	return resp, false, true
}

// queueRead counts a read, and queues it unless the lease has answered it.
func (r *replica) queueRead(req *ReadRequest, now time.Duration, leased bool) (wire.Response, bool) {
	s := r.store
	if !req.IndexOnly && req.Version != r.desc.Load().Epoch.Version {
		return r.epochMismatch(req.Key, req.End), false
	}
	req.Deadline = s.deadline(req.Deadline, now)
	in := &r.in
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
	// The store bounds the reads itself, since raft keeps them without limit before the first commit of a term (R5).
	if resp, ok := r.countRead(); !ok {
		return resp, false
	}
	if !leased {
		in.reads = append(in.reads, *req)
	}
	return wire.Response{}, true
}

// countRead counts a read against the limits, or refuses it.
func (r *replica) countRead() (wire.Response, bool) {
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
	return wire.Response{}, true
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
func (r *replica) completeReads(reqs []ReadRequest, resp wire.Response) {
	if len(reqs) == 0 {
		return
	}
	r.in.readCount.Add(-int64(len(reqs)))
	r.store.used.reads.Add(-int64(len(reqs)))
	for i := range reqs {
		r.complete(reqs[i].Waiter, reqs[i].Req, resp)
	}
}

// askIndex asks the quorum once for all waiting reads. It waits until the leader has committed an entry of its own
// term, since raft would keep the request in a queue of its own before that (R5).
func (w *worker) askIndex(r *replica) {
	rw := &r.worker
	rw.unusual = true
	st := rw.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || rw.nonvoter { // V13: raft would answer it, alone
		r.refuseReads(r.notLeader())
		return
	}
	if r.frozen.Load() != nil {
		r.refuseReads(w.store.merges.frozenResponse())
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
	traceReads(rw.reads, func(t *Trace) *instant { return &t.proposed }, w.now)
	rw.reads = nil
	rw.rn.ReadIndex(ctx)
	w.store.metrics.readIndexes.Inc()
}

// confirm takes the quorum's response to an index request.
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
		traceReads(reqs, func(t *Trace) *instant { return &t.committed }, w.now)
		r.awaitApplied(rs.Index, reqs)
		return
	}
	// The request was sent in an earlier leadership, and its reads have been refused.
}

// awaitApplied completes reads once the index is applied, which may be at once.
func (r *replica) awaitApplied(index uint64, reqs []ReadRequest) {
	if reqs = r.respondWithIndex(index, reqs); len(reqs) == 0 {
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

// respondWithIndex completes the requests that asked for the index alone and returns the others.
func (r *replica) respondWithIndex(index uint64, reqs []ReadRequest) []ReadRequest {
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
	r.completeReads(done, wire.Response{Code: wire.OK, Arg: index})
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
		r.completeReads(reqs, textResponse(wire.Failed, why))
		return
	}
	if r.frozen.Load() != nil { // the freeze is published before the applied index that releases the reads
		r.completeReads(reqs, r.store.merges.frozenResponse())
		return
	}
	r.store.metrics.readyReads.Add(float64(len(reqs)))
	if slices.ContainsFunc(reqs, func(q ReadRequest) bool { return q.Trace != nil }) {
		traceReads(reqs, func(t *Trace) *instant { return &t.applied }, r.store.clock.Boot())
	}
	r.completeReads(reqs, wire.Response{Code: wire.OK})
}

// refuseReads answers the reads whose index is not known yet: those that are queued, and those whose request a former
// leader has sent (R5). Confirmed reads stay valid and only wait for apply.
func (r *replica) refuseReads(resp wire.Response) {
	rw := &r.worker
	reads := rw.reads
	rw.reads = nil
	indexes := rw.indexes
	rw.indexes = nil
	r.completeReads(reads, resp)
	for i := range indexes {
		r.completeReads(indexes[i].reqs, resp)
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
	r.completeReads(late, wire.Response{Code: wire.TimedOut})
	return reqs
}

func (w *worker) timeOutReads(r *replica) {
	rw := &r.worker
	rw.reads = r.expireReads(rw.reads, w.now)
	for i := range rw.indexes {
		// A request without reads stays in the list: raft keeps it too, and it counts against maxIndexes.
		rw.indexes[i].reqs = r.expireReads(rw.indexes[i].reqs, w.now)
	}
	r.timeOutWaiting(w.now)
}

// timeOutWaiting answers the confirmed reads that are past their deadline. It returns true if others still wait. Any
// goroutine may call it.
func (r *replica) timeOutWaiting(now time.Duration) bool {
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

// onlyVoter reports whether no other replica of the shard votes.
func onlyVoter(d *base.Descriptor, id base.ReplicaID) bool {
	for _, rep := range d.Replicas {
		if rep.Replica != id && rep.Role != base.RoleLearner {
			return false
		}
	}
	return true
}

// Descriptor returns the published descriptor of a shard that has an initialised replica here.
func (s *Store) Descriptor(shard base.ShardID) (*base.Descriptor, bool) {
	r := s.replicas.serving(shard)
	if r == nil {
		return nil, false
	}
	return r.desc.Load(), true
}
