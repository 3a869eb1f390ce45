package shard

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Reads at a replica that does not lead (docs/design/reads.md#reads-at-followers). asks.read checks what the
// caller believes of the shard. A read that accepts an old state is completed at once if the age of the state can be
// proved. Otherwise all waiting reads of the replica share one index request to the leader's store, and the requests of all
// replicas travel together. The leader answers with its commit index, by its lease or by a round to the quorum, as for
// its own reads. Once that index is applied here, the waiter is completed, and its owner calls Store.Read, which opens
// the view and then checks descriptor, freeze and removal, as at the leader (V6).
//
// Why the index is enough: it is at least as high as that of every write of this shard that was acknowledged before the
// request, and of every split, freeze and merge of it on which anybody has acted by then (V5). It does not matter
// whether this replica still is a member, since it has the same log.
//
// Proof of age. Suppose the leader has confirmed index i to a request that was sent at time t by this store's clock,
// and i is applied here. Then the state holds every write that was acknowledged before t. A read that accepts an age d
// may be served from it if now - t <= d, less the difference in rate between two clocks. Only the time before the
// request counts, never the time of the response. A heartbeat proves nothing: it may have been in flight for any length
// of time, and come from a former leader. The proof is in memory only and belongs to one replica object, so a restart
// or a snapshot begins without one.

// IndexAsker requests a read index from the store that leads a shard (wire.OpReadIndex). start is the shard's start key. AskIndex
// never blocks. It calls done at most once, from any goroutine, possibly before it returns. An error means that no response
// arrived.
type IndexAsker interface {
	AskIndex(to base.StoreID, shard base.ShardID, start []byte, timeout time.Duration, done func(wire.Response, error))
}

// followerReads is the state that a follower needs to serve reads.
type followerReads struct {
	sync.Mutex
	ended     *wire.Response // response to later reads once the replica has ended; nil before
	open      *ask           // the index request in flight, nil if none is
	next      []ReadRequest  // for the index request after it
	notBefore time.Duration  // until then no request is sent ahead of need

	fresh atomic.Pointer[freshness] // nil: nothing can be proved
}

// ask is one request for a read index.
type ask struct {
	r      *replica
	at     time.Duration // on Clock.Boot, before it left
	hinted bool          // it was sent again, to the leader that the first response named
	reqs   []ReadRequest // guarded by followerReads; nil once somebody has taken them
}

// freshness holds the proven bounds on the age of a follower's state. It is immutable once published.
type freshness struct {
	latest, before confirmation // before was applied when latest came
}

// confirmation says that every write acknowledged before at has an index of at most index.
type confirmation struct {
	index uint64
	at    time.Duration
}

// indexPause is for how long no request is sent ahead of need after one has failed.
const indexPause = 100 * time.Millisecond

// indexTimeout bounds one request to another store.
const indexTimeout = time.Second

// within reports whether an age by one clock is at most d by any other clock. The rates of two clocks differ by up to 5
// %, the bound on which leases rest too.
func within(age, d time.Duration) bool { return age <= d-d/20 }

// age returns how old the state may be that has applied up to an index; ok is false if nothing is known.
func (f *freshness) age(applied uint64, now time.Duration) (age time.Duration, ok bool) {
	switch {
	case f == nil:
		return 0, false
	case f.latest.index <= applied:
		return now - f.latest.at, true
	case f.before.index > 0:
		return now - f.before.at, true
	}
	return 0, false
}

// noteFresh records that the leader has confirmed an index to a request that was sent at the time at or later.
func (f *followerReads) noteFresh(index uint64, at time.Duration, applied *atomic.Uint64) {
	f.Lock()
	defer f.Unlock()
	next := freshness{latest: confirmation{index, at}}
	if old := f.fresh.Load(); old != nil {
		if old.latest.at >= at {
			return
		}
		next.before = old.before
		if old.latest.index <= applied.Load() {
			next.before = old.latest
		}
	}
	f.fresh.Store(&next)
}

// noteLeased is noteFresh for an index that the lease has confirmed to a read that accepts the age d. Without it a leader that
// loses its quorum would stop serving stale reads with its lease, while its followers go on.
func (f *followerReads) noteLeased(r *replica, index uint64, d, now time.Duration) {
	if old := f.fresh.Load(); old == nil || now-old.latest.at > d/2 {
		f.noteFresh(index, now, &r.applied)
	}
}

// read takes a read that any replica may serve. It returns false if this store leads, so that the read goes the way
// of a leader's.
func (k *asks) read(r *replica, req *ReadRequest, now time.Duration) bool {
	s := k.store
	resp := wire.Response{Code: wire.OK}
	have := r.desc.Load().Epoch.Version
	why, bad := r.faultReason()
	switch {
	case bad:
		resp = textResponse(wire.Failed, why)
	case have > req.Version:
		resp = r.epochMismatch(req.Key, req.End)
	case r.frozen.Load() != nil:
		resp = s.merges.frozenResponse()
	case req.MaxAge > 0 && have == req.Version && k.provesAge(r, req.MaxAge, now):
		s.metrics.followerReads.WithLabelValues("proved").Inc()
		s.metrics.readyReads.Inc()
	case r.lead.Load().leads:
		return false
	case s.cfg.Indexes == nil:
		resp = r.notLeader()
	default:
		// A descriptor older than the caller's is no reason to refuse: the newer one may be applied by the time of the read.
		r.wantLeader()
		k.ask(r, req, now)
		return true
	}
	if resp.Code != wire.OK {
		s.metrics.refused(resp.Code)
	}
	r.complete(req.Waiter, req.Req, resp)
	return true
}

// provesAge reports whether the applied state is provably at most d old. If that will soon end, it asks the leader, so
// that the next readers need not wait.
func (k *asks) provesAge(r *replica, d, now time.Duration) bool {
	age, ok := r.followerReads.fresh.Load().age(r.applied.Load(), now)
	if !ok || !within(age, d) {
		return false
	}
	if age <= d/2 {
		return true
	}
	if index, leased := r.leaseIndex(); leased {
		r.followerReads.noteLeased(r, index, d, now)
	} else if k.store.cfg.Indexes != nil && !r.lead.Load().leads {
		r.followerReads.Lock()
		var q *ask
		if r.followerReads.open == nil && r.followerReads.ended == nil && now >= r.followerReads.notBefore {
			q = r.followerReads.beginLocked(r)
		}
		r.followerReads.Unlock()
		k.send(q)
	}
	return true
}

// ask queues a read until the leader has confirmed an index to a request that is sent from now on.
func (k *asks) ask(r *replica, req *ReadRequest, now time.Duration) {
	req.Deadline = k.store.deadline(req.Deadline, now)
	if resp, ok := r.countRead(); !ok {
		k.store.metrics.refused(resp.Code)
		r.complete(req.Waiter, req.Req, resp)
		return
	}
	r.followerReads.Lock()
	if ended := r.followerReads.ended; ended != nil {
		r.followerReads.Unlock()
		r.completeReads([]ReadRequest{*req}, *ended)
		return
	}
	r.followerReads.next = append(r.followerReads.next, *req)
	var q *ask
	if r.followerReads.open == nil {
		q = r.followerReads.beginLocked(r)
	}
	r.followerReads.Unlock()
	k.send(q)
}

// beginLocked makes one index request for all waiting reads. followerReads is locked.
func (f *followerReads) beginLocked(r *replica) *ask {
	q := &ask{r: r, at: r.store.clock.Boot(), reqs: f.next}
	f.open, f.next = q, nil
	return q
}

// send sends an index request, if q is not nil. The caller holds no lock.
func (k *asks) send(q *ask) {
	if q == nil {
		return
	}
	to := q.r.lead.Load().store
	if to == 0 || to == k.store.cfg.Store {
		k.onResponse(q, wire.Response{Code: wire.NotLeader}, nil)
		return
	}
	k.sendTo(to, q)
}

func (k *asks) sendTo(to base.StoreID, q *ask) {
	s := k.store
	r := q.r
	k.add(q)
	s.cfg.Indexes.AskIndex(to, r.shard, r.desc.Load().Start, indexTimeout, func(resp wire.Response, err error) {
		k.drop(q)
		lead := base.StoreID(resp.Arg)
		if err == nil && resp.Code == wire.NotLeader && lead != 0 && lead != s.cfg.Store && lead != to && !q.hinted {
			q.hinted = true // the asked store knows a newer leader than this replica
			k.sendTo(lead, q)
			return
		}
		k.onResponse(q, resp, err)
	})
}

// onResponse takes the outcome of an index request.
func (k *asks) onResponse(q *ask, resp wire.Response, err error) {
	r := q.r
	if err != nil {
		resp = textResponse(wire.Unavailable, fmt.Sprintf("cannot get a read index from the leader of %s: %s", r.shard, err))
	}
	k.store.metrics.indexAsks.WithLabelValues(resp.Code.String()).Inc()
	if resp.Code == wire.OK {
		r.followerReads.noteFresh(resp.Arg, q.at, &r.applied) // the response counts even if nobody waits for it any more
		r.applyDeferred()
	}
	reqs := k.end(q, resp.Code != wire.OK)
	if resp.Code != wire.OK {
		r.completeReads(reqs, forReader(resp))
		return
	}
	if len(reqs) == 0 {
		return
	}
	k.store.metrics.followerReads.WithLabelValues("asked").Add(float64(len(reqs)))
	if resp.Arg > r.applied.Load() {
		k.watch(r) // before the reads are put into the list that tick sweeps
	}
	r.awaitApplied(resp.Arg, reqs)
}

// end closes an index request, sends the next one if reads wait for it, and returns the reads of this one.
func (k *asks) end(q *ask, failed bool) []ReadRequest {
	r := q.r
	r.followerReads.Lock()
	reqs := q.reqs
	q.reqs = nil
	var next *ask
	if r.followerReads.open == q {
		r.followerReads.open = nil
		if failed {
			r.followerReads.notBefore = k.store.clock.Boot() + indexPause
		}
		if len(r.followerReads.next) > 0 {
			next = r.followerReads.beginLocked(r)
		}
	}
	r.followerReads.Unlock()
	k.send(next)
	return reqs
}

// forReader turns a leader's refusal into the response for a reader at this store.
func forReader(resp wire.Response) wire.Response {
	switch resp.Code {
	case wire.ShardNotFound: // there, not here
		return wire.Response{Code: wire.NotLeader}
	case wire.Invalid, wire.Failed:
		return textResponse(wire.Unavailable, fmt.Sprintf("the leader responded with %s: %s", resp.Code, resp.Payload))
	}
	return wire.Response{Code: resp.Code, Arg: resp.Arg, Payload: resp.Payload}
}

// end answers the reads that wait for an index at a replica that has ended.
func (f *followerReads) end(r *replica, resp wire.Response) {
	f.Lock()
	reqs := f.next
	if q := f.open; q != nil {
		reqs = append(reqs, q.reqs...)
		q.reqs = nil
	}
	f.ended, f.open, f.next = &resp, nil, nil
	f.fresh.Store(nil)
	f.Unlock()
	r.completeReads(reqs, resp)
}

// asks holds the read index requests in flight, and the replicas whose reads wait for apply. The store checks both on each tick,
// because quiesced followers get no ticks.
type asks struct {
	store *Store
	mu    struct {
		sync.Mutex
		open    map[*ask]struct{}
		waiting map[*replica]struct{}
	}
}

func (k *asks) init(s *Store) {
	k.store = s
	k.mu.open, k.mu.waiting = make(map[*ask]struct{}), make(map[*replica]struct{})
}

func (k *asks) add(q *ask) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.mu.open[q] = struct{}{}
}

func (k *asks) drop(q *ask) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.mu.open, q)
}

func (k *asks) watch(r *replica) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.mu.waiting[r] = struct{}{}
}

// tick gives up index requests without a response and reads past their deadline.
func (k *asks) tick() {
	s := k.store
	now := s.clock.Boot()
	var late []*ask
	var waiting []*replica
	k.mu.Lock()
	for q := range k.mu.open {
		if now-q.at >= indexTimeout {
			late = append(late, q)
			delete(k.mu.open, q)
		}
	}
	for r := range k.mu.waiting {
		waiting = append(waiting, r)
		delete(k.mu.waiting, r)
	}
	k.mu.Unlock()
	for _, q := range late {
		s.metrics.indexAsks.WithLabelValues("none").Inc()
		reqs := k.end(q, true)
		q.r.completeReads(reqs, textResponse(wire.TimedOut, "the leader did not respond"))
	}
	for _, r := range waiting {
		if r.timeOutWaiting(now) {
			k.watch(r)
		}
	}
}
