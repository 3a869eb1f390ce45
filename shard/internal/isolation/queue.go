package isolation

import (
	"bytes"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// queue holds the requests that wait for locks at a leader. Conflicting requests are served in order of arrival (T6). The queue
// is in memory only and decides only the order: apply and reads check the locks themselves.
//
//	get      waits for locks, and keeps nobody waiting
//	read at  is a get or scan that waits only for the writes that may get a version up to its own, and keeps nobody waiting
//	scan     also waits for Prepares that are on their way, and keeps later ones waiting, or it might never find its range free
//	write    waits for everything but reads, and leaves the queue when it goes to the log
//	prepare  waits for everything but gets, and stays until its locks are published
//	intent   is a Prepare that never waits, keeps gets waiting too, and stays until its batch is applied
//	claim    waits like a write, and stays until its owner's write takes its place, or its time is over
//	lock     is the claim of a transaction, and stays until its owner commits or releases it; see txnLock
//
// A lock whose Resolve has arrived keeps only some reads waiting; see resolveQueue. Under overload, the queue refuses the Prepares
// and claims that it cannot serve before their deadlines; see pace.
//
// An owner renews a claim by sending it again, so a claim may last a long time. A write that only renews TTLs must not wait until
// its rows expire, so it overtakes claims and waiting requests once any of them has blocked it for a third of the TTL.
type queue struct {
	shard  *Shard
	locks  *locks
	length atomic.Int32 // of mu.list
	closed atomic.Bool  // the replica is disposed of

	// The owner of a claim must see the plain writes that were in flight when the claim arrived, and those that waited in front of
	// it. A claim therefore goes through the log, unless these writes are known to be applied. Plain writes are numbered for that.
	lastWrite  atomic.Uint64 // the last that went to the inbox
	lastQueued atomic.Uint64 // the last that went there from the list
	unapplied  atomic.Uint64 // all with lower numbers are applied

	mu struct {
		sync.Mutex
		list  []*queued
		bytes int64
		timer *time.Timer // runs while the list is not empty

		youngest uint64 // the highest born since the list was empty
	}
}

// queued is one request in a queue.
type queued struct {
	q         *queue
	code      wire.OpCode
	keys      wire.Footprint
	req       Request
	since     time.Duration
	attempt   wire.TxnID    // of a Prepare, or the one whose commit ends a lock
	owner     uint64        // of a claim, or of the claim that a write uses; it can withdraw a Prepare
	duration  time.Duration // of a claim
	until     time.Duration // when a granted claim ends
	passAt    time.Duration // from when on a renewal of TTLs passes claims and all who wait; 0: never
	follows   uint64        // the number of the last plain write when the request arrived, and later when it went to the inbox
	upTo      uint64        // of a read at a version: it passes the participants and intents above that
	intent    *Intent       // that it stands for, or nil
	pace      pace
	listed    bool
	granted   bool
	withdrawn bool
	gone      bool

	onlyIntents bool // the read passes all participants

	// See txnLock. Reads and intents have none of these.
	lock       *txnLock  // nil for all other requests
	born       uint64    // the lower, the older
	held       []*queued // the locks that its owner had here when it arrived
	holding    bool      // its sender may have locks, so it must not wait for one
	spent      bool      // it is the write that has ended its owner's lock, and is on its way through the log
	behindLock bool      // it waits for a lock, or for a request that does
	preempts   bool      // it has passed a claim that ends if this request is granted

	// What it was found waiting for. It is not compared with the others again while that is there.
	behind *queued
	holder *apply.Participant

	// Of a Get: the last participant that was searched for its key, and whether that stores a row under the key. Each waiting write asks
	// this of each waiting Get, and a search takes as long as the participant has steps.
	searched *apply.Participant
	stored   bool
}

const (
	maxQueued = 4096
	// These are the pauses that refused clients should make, in ms.
	fullMs, tooLateMs = 20, 50
	// queueLook is the time between two looks for deadlines, ended claims and a lost leadership.
	queueLook = 20 * time.Millisecond
)

// pace records how long the last Prepares and claims in a line of conflicting requests had their turns. Each request inherits it
// from the request in front, so a slow key does not affect the other keys of its shard.
type pace struct {
	began time.Duration    // when the latest turn began; 0: there was none
	turns [8]time.Duration // the latest first; 0: not known
}

func (p *pace) beginTurn(now time.Duration) {
	if p.began != 0 {
		copy(p.turns[1:], p.turns[:])
		p.turns[0] = now - p.began
	}
	p.began = now
}

// leastWait returns how long a blocked request waits if all requests in front of it are as fast as the fastest recent one.
func (e *queued) leastWait() time.Duration {
	turns, first := 0, e
	for ; first.behind != nil && !first.behind.gone; first = first.behind {
		if first.behind.stays() && !first.behind.granted {
			turns++
		}
	}
	return time.Duration(turns) * slices.Min(first.pace.turns[:])
}

// missesDeadlineLocked reports whether the request at a place in the list should leave its turn to the next one. In a queue that
// is served in order of arrival, overload gives every turn to a request that is about to time out, and so none would finish.
func (q *queue) missesDeadlineLocked(at int, now time.Duration) bool {
	e := q.mu.list[at]
	needed := min(slices.Max(e.pace.turns[:])*3/2, now-e.since)
	return e.stays() && e.lastChance()-now < needed &&
		slices.ContainsFunc(q.mu.list[at+1:], func(o *queued) bool { return o.behind == e && !o.gone })
}

// tooLate is the response to a request that cannot be served before its deadline.
func (q *queue) tooLate() wire.Response {
	resp := q.shard.replica.Store().Busy("lock-wait", tooLateMs)
	resp.Flags = wire.FlagTooLate
	resp.Payload = []byte("lock-wait: more batches are waiting for these keys than can finish before the deadline; " +
		"write the keys less often, or see `shardctl locks`")
	return resp
}

func (e *queued) size() int64 {
	n := 384 + len(e.req.Raw) + 64*(len(e.keys.Reads)+len(e.keys.Writes))
	if e.lock != nil {
		n += cap(e.lock.steps) + len(e.lock.client)
	}
	return int64(n)
}

// stays reports whether the request takes a turn, and keeps its place meanwhile.
func (e *queued) stays() bool { return e.code == wire.OpPrepare || e.code == wire.OpClaim }

// endsLock reports whether the request is the plain write of a lock's owner. It keeps its place until it is applied.
func (e *queued) endsLock() bool { return len(e.held) > 0 && !e.stays() }

// yieldsTo reports whether e has to wait for o, which is granted or has come before it.
func (e *queued) yieldsTo(o *queued) bool {
	switch {
	case e.code == wire.OpGet && o.intent == nil, o.code == wire.OpGet, o.upTo != 0:
		return false
	case e.upTo != 0 && (o.intent == nil || o.intent.version > e.upTo):
		return false
	case e.code == wire.OpScan && (o.code != wire.OpPrepare || !o.granted):
		return false // o may be waiting for the claim of the one who scans
	case o.code == wire.OpScan && e.code != wire.OpPrepare:
		return false
	}
	return e.keys.Conflicts(&o.keys) || e.isExclusive() && o.isExclusive() && e.keys.Reads.Meets(o.keys.Reads)
}

// blockedLocked reports whether a request at a place in the list has to wait.
func (q *queue) blockedLocked(e *queued, at int, now time.Duration) bool {
	participants := q.locks.table.Load().participants
	urgent := e.passAt != 0 && now >= e.passAt
	if urgent {
		at, e.behind = 0, nil
	}
	if e.code == wire.OpPrepare && len(participants.Of(e.attempt)) > 0 {
		at, e.behind = 0, nil // after a merge, those before it may be waiting for another participant of its own attempt
	}
	if e.behind != nil && !e.behind.gone && !e.passes(e.behind) ||
		e.holder != nil && participants.Find(e.holder.ID, e.holder.Number) == e.holder && !q.passesLocked(e, e.holder) {
		return true
	}
	if e.behind != nil && e.behind.pace.began > e.pace.began {
		e.pace = e.behind.pace
	}
	e.behind, e.holder = nil, nil
	for i, o := range slices.Backward(q.mu.list) { // the last one in the way goes last
		if o.gone || (i >= at && !o.granted) || (urgent && o.code == wire.OpClaim) || !e.yieldsTo(o) {
			continue
		}
		if !e.passes(o) {
			e.behind = o
			return true
		}
		e.preempts = e.preempts || e.takesFrom(o)
	}
	for _, p := range participants.Locked() {
		if p.Locks.Conflicts(&e.keys) && !q.passesLocked(e, p) {
			e.holder = p
			return true
		}
	}
	return false
}

// passesLocked reports whether a request may go on although it conflicts with the locks of p (T10).
func (q *queue) passesLocked(e *queued, p *apply.Participant) bool {
	if e.onlyIntents || (e.upTo != 0 && p.Version > e.upTo) {
		return true
	}
	if e.code.IsRead() {
		// A read of expired rows waits as a writer of the rows.
		if e.code != wire.OpGet || len(e.keys.Writes) > 0 || !q.locks.resolves.commits(p.ID) {
			return false
		}
		if e.searched != p {
			_, e.stored = p.Stores(e.keys.Reads[0].Start)
			e.searched = p
		}
		return e.stored
	}
	if !q.locks.resolves.has(p.ID) {
		return false
	}
	// A read that needs the keys unlocked would starve if each Prepare were applied together with the Resolve before it.
	return !slices.ContainsFunc(q.mu.list, func(o *queued) bool {
		return o.code.IsRead() && o.upTo == 0 && !o.gone && p.Locks.Conflicts(&o.keys) && !q.passesLocked(o, p)
	})
}

// hasWriter reports whether one of the last requests in the queue writes a key.
func (q *queue) hasWriter(key []byte) bool {
	const most = 64
	if q.length.Load() == 0 {
		return false
	}
	span := wire.SpanOf(key)
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.ContainsFunc(q.mu.list[max(0, len(q.mu.list)-most):], func(o *queued) bool {
		return !o.gone && !o.code.IsRead() && o.keys.Writes.Covers(span)
	})
}

// passTimeLocked returns the passAt of a write that renews a TTL. Every request in its way counts, since that request may itself
// be waiting for a claim on other keys.
func (q *queue) passTimeLocked(e *queued, ttl time.Duration) time.Duration {
	var first time.Duration
	for _, o := range q.mu.list {
		if at := o.since + ttl/3; !o.gone && (first == 0 || at < first) && e.yieldsTo(o) {
			first = at
		}
	}
	return first
}

// Passes reports whether a write may go to the log without a look at the queue. The owner then calls Pass instead of Write.
func (s *Shard) Passes(op *wire.Op) bool {
	if !op.Code.IsPlainWrite() {
		return !op.Code.WaitsForLocks() && op.Code != wire.OpResolve && op.Code != wire.OpForget
	}
	l := s.locks.Load()
	return l == nil || op.HasFixedVersion() || l.queue.length.Load() == 0 && len(s.Participants().Locked()) == 0
}

// Pass calls enqueue for a write, which hands it to the replica behind the Resolve requests that have arrived.
func (s *Shard) Pass(op *wire.Op, enqueue func() (wire.Response, bool)) (wire.Response, bool) {
	l := s.locks.Load()
	if l != nil {
		l.resolves.flush()
	}
	resp, ok := enqueue()
	if l != nil && op.Code.IsPlainWrite() {
		l.queue.lastWrite.Add(1)
	}
	return resp, ok
}

// Write sends any other valid write on to the log, now or in its turn, or returns the response that ends it.
func (s *Shard) Write(op *wire.Op, req Request, now time.Duration) (wire.Response, bool) {
	q, leads := &s.ensureLocks().queue, s.replica.Status().Leads
	switch {
	case !leads:
		return s.replica.NotLeader(), false
	case op.Code == wire.OpResolve || op.Code == wire.OpForget:
		q.locks.resolves.add(op, req, now)
		q.unlockCommitted(op)
		q.advance()
		return wire.Response{}, true
	case op.IsLock() && len(op.Value) == 0:
		q.unlock(op.Arg)
		return wire.Response{Code: wire.OK}, false
	case op.IsLock():
		return q.addLock(op, req, now)
	case op.Code == wire.OpClaim && len(op.Value) == 0:
		q.giveUp(op.Arg)
		return wire.Response{Code: wire.OK}, false
	}
	e := &queued{q: q, code: op.Code, req: req, since: now, follows: q.lastWrite.Load()}
	next := s.nextVersion()
	if op.Code == wire.OpClaim {
		// A copy, since the claim outlives its request.
		e.keys, e.duration, e.holding = wire.FootprintFrom(bytes.Clone(op.Steps()), next), op.ClaimTime(), op.Flags&wire.FlagHolding != 0
	} else if op.Code == wire.OpPrepare {
		p, _ := wire.DecodeParticipant(op.Value) // validated
		e.keys, e.attempt, e.holding = wire.FootprintFrom(p.Steps, next), p.ID, true
	} else {
		e.keys, e.holding = op.FootprintFrom(next), op.Code.UsesClaim() && op.Arg != 0
	}
	if op.Code.UsesClaim() {
		e.owner = op.Arg
	}
	ttl := op.RenewedTTL()
	q.mu.Lock()
	at := q.placeLocked(e, op.Steps())
	var claim *queued
	if e.owner != 0 {
		if claim = q.dropClaimLocked(op.Arg); claim != nil {
			at, e.pace = 0, claim.pace // it has waited for its turn as the claim
			if op.Code == wire.OpClaim {
				e.since = claim.since
			}
			defer q.advance()
		}
	}
	if ttl > 0 {
		e.passAt = q.passTimeLocked(e, ttl)
	}
	blocked := q.blockedLocked(e, at, now)
	if blocked && e.mustNotWait() {
		q.mu.Unlock()
		return heldResponse(), false
	}
	if blocked && op.Flags&wire.FlagNoWait != 0 {
		q.mu.Unlock()
		return apply.Locked(e.holder), false
	}
	if blocked && e.stays() && e.leastWait() > max(req.Deadline-now, 0) {
		q.mu.Unlock()
		return q.tooLate(), false
	}
	if e.granted = !blocked; e.granted && claim == nil && len(e.held) == 0 {
		e.pace.beginTurn(now)
	}
	// The write of a claim's owner keeps others back until it is in the inbox.
	stays := e.stays() || e.endsLock()
	listed := blocked || stays || at < len(q.mu.list)
	if listed && !q.insertLocked(e, at) {
		q.mu.Unlock()
		return s.replica.Store().Busy("lock-queue", fullMs), false
	}
	if !blocked {
		q.preemptLocked(e)
	}
	q.mu.Unlock()
	if !blocked {
		e.propose(op, now)
	}
	if listed && !blocked && !stays {
		q.leave(e)
	}
	return wire.Response{}, true
}

// nextVersion returns the lowest version that a new write can get. A stamped put thus does not wait for a lock on the latest row.
func (s *Shard) nextVersion() uint64 { return s.replica.Applied().Timestamp + 1 }

// addRead lets a read wait for the locks that conflict with its keys.
func (q *queue) addRead(e *queued, req Request) {
	store := q.shard.replica.Store()
	e.q, e.req, e.since = q, req, store.Clock.Boot()
	q.mu.Lock()
	ok := q.insertLocked(e, len(q.mu.list))
	q.mu.Unlock()
	if !ok {
		q.shard.complete(req.Waiter, req.ID, store.Busy("lock-queue", fullMs))
		return
	}
	q.advance()
}

// fitsLocked reports whether the list has room for a request. Locks may last long, so they get only half of it. The commit of a lock's
// owner always fits, because the requests that fill the list may be waiting for it.
func (q *queue) fitsLocked(e *queued) bool {
	s, n := q.shard.replica.Store(), len(q.mu.list)
	inShard, inStore := q.mu.bytes+e.size(), s.Queued.Load()+e.size()
	switch {
	case e.lock != nil:
		return (n < maxQueued/2 || len(e.held) == 1) && (n == 0 || inShard <= s.GroupQueue/2) && inStore <= s.StoreQueue/2
	case e.granted && len(e.held) > 0 && e.code != wire.OpClaim:
		return true
	}
	return n == 0 || n < maxQueued && inShard <= s.GroupQueue && inStore <= s.StoreQueue
}

// insertLocked puts a request into the list, unless that is full.
func (q *queue) insertLocked(e *queued, at int) bool {
	s := q.shard.replica.Store()
	if !q.fitsLocked(e) {
		return false
	}
	q.mu.list, e.listed = slices.Insert(q.mu.list, at, e), true
	q.mu.bytes += e.size()
	s.Queued.Add(e.size())
	q.length.Store(int32(len(q.mu.list)))
	if q.mu.timer == nil {
		q.mu.timer = time.AfterFunc(queueLook, q.look)
	}
	return true
}

// dropClaimLocked ends the claims of an owner that are no locks, and returns the one that was granted, or nil.
func (q *queue) dropClaimLocked(owner uint64) (granted *queued) {
	for _, e := range q.mu.list {
		switch {
		case e.code != wire.OpClaim || e.lock != nil || e.owner != owner || e.gone:
		case e.granted:
			e.gone, granted = true, e
		default:
			e.req.Deadline = 0 // advance answers it; if it were granted later, nobody would give it up
		}
	}
	return granted
}

// giveUp ends the claims of an owner, and withdraws its Prepares that are still waiting.
func (q *queue) giveUp(owner uint64) {
	if owner == 0 {
		return
	}
	q.mu.Lock()
	q.dropClaimLocked(owner)
	for _, e := range q.mu.list {
		if e.code == wire.OpPrepare && e.owner == owner && !e.granted {
			e.withdrawn = true
		}
	}
	q.mu.Unlock()
	q.advance()
}

func (q *queue) look() {
	q.advance()
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.mu.list) == 0 {
		q.mu.list, q.mu.timer, q.mu.youngest = nil, nil, 0
	} else {
		q.mu.timer.Reset(queueLook)
	}
}

// advance lets every request go on whose turn has come, and ends those that wait in vain.
func (q *queue) advance() {
	r, s := q.shard, q.shard.replica.Store()
	q.mu.Lock()
	if len(q.mu.list) == 0 {
		q.mu.Unlock()
		return
	}
	now, status := s.Clock.Boot(), r.replica.Status()
	leads, version := status.Leads, status.Epoch
	var ready, ended, late, refused, polled []*queued
	readWaits := false
	for _, e := range q.mu.list {
		e.gone = e.gone || e.until != 0 && (now >= e.until || !leads)
		if e.intent != nil {
			e.intent.expireLocked()
		}
	}
	for i, e := range q.mu.list {
		switch {
		case e.gone, e.granted, e.isParked():
		case e.lock != nil && leads && (now >= e.req.Deadline || e.withdrawn || e.req.Epoch != version):
			e.park(now, !e.withdrawn && e.req.Epoch == version)
			polled = append(polled, e)
		case !leads || now >= e.req.Deadline || e.withdrawn: // a follower hears of a Resolve late
			e.gone, ended = true, append(ended, e)
		case e.req.Epoch == version && q.blockedLocked(e, i, now): // an old route is refused further on
			readWaits = readWaits || e.code.IsRead() && e.holder != nil && q.locks.resolves.commits(e.holder.ID)
			if e.mustNotWait() {
				e.gone, refused = true, append(refused, e)
			}
		case q.missesDeadlineLocked(i, now):
			e.gone, late = true, append(late, e)
		default:
			if e.stays() && len(e.held) == 0 {
				e.pace.beginTurn(now)
			}
			q.preemptLocked(e)
			e.granted, e.gone = true, !e.stays() && !e.endsLock()
			e.behind, e.behindLock, ready = nil, false, append(ready, e)
		}
	}
	before := q.mu.bytes
	q.mu.list = slices.DeleteFunc(q.mu.list, func(e *queued) bool {
		if e.gone {
			q.mu.bytes -= e.size()
		}
		return e.gone
	})
	s.Queued.Add(q.mu.bytes - before)
	q.length.Store(int32(len(q.mu.list)))
	q.mu.Unlock()

	if readWaits {
		q.locks.resolves.hurry(now)
	}
	for _, e := range late {
		s.Waited(e.code, now-e.since)
		r.complete(e.req.Waiter, e.req.ID, q.tooLate())
	}
	for _, e := range refused {
		r.complete(e.req.Waiter, e.req.ID, heldResponse())
	}
	for _, e := range polled {
		r.complete(e.req.Waiter, e.req.ID, e.lock.refusal)
	}
	for _, e := range ended {
		resp := r.replica.NotLeader()
		if e.withdrawn {
			resp = wire.Response{Code: wire.Sealed} // the router would send it again after any other refusal
		} else if leads {
			resp = apply.Locked(q.locks.table.Load().participants.Holder(&e.keys))
			s.Waited(e.code, now-e.since)
		}
		r.complete(e.req.Waiter, e.req.ID, resp)
	}
	for _, e := range ready {
		s.Waited(e.code, now-e.since)
		if e.code.IsRead() {
			r.complete(e.req.Waiter, e.req.ID, wire.Response{Code: wire.OK})
			continue
		}
		var op wire.Op
		_, _, _ = wire.DecodeOp(e.req.Raw, &op) // admitted
		e.propose(&op, now)
		r.replica.Wake()
	}
}

// propose hands a granted write to the replica, or answers it.
func (e *queued) propose(op *wire.Op, now time.Duration) {
	q, waiter := e.q, e.req.Waiter
	if e.stays() || e.endsLock() {
		waiter = e
	}
	if e.code == wire.OpClaim && q.unapplied.Load() > max(e.follows, q.lastQueued.Load()) {
		if status := q.shard.replica.Status(); e.req.Epoch == status.Epoch && !status.Frozen {
			q.shard.complete(e, e.req.ID, wire.Response{Code: wire.OK})
			return
		}
	}
	e.follows = q.lastWrite.Load()
	if resp, ok := q.shard.Pass(op, func() (wire.Response, bool) { return e.req.Enqueue(waiter, now) }); !ok {
		q.shard.complete(waiter, e.req.ID, resp)
	} else if e.listed && !e.stays() {
		q.lastQueued.Store(q.lastWrite.Load())
		if e.endsLock() {
			q.spend(e)
		}
	}
}

// Complete implements Waiter for a granted request that has kept its place.
func (e *queued) Complete(req uint64, resp wire.Response) {
	q := e.q
	if resp.Code == wire.OK && e.follows >= q.unapplied.Load() && (e.lock == nil || !e.lock.unlogged) {
		q.unapplied.Store(e.follows + 1)
	}
	if e.lock != nil && resp.Code == wire.OK {
		resp.Arg, resp.Payload = q.beginLock(e), e.lock.choice
	} else if e.code == wire.OpClaim && resp.Code == wire.OK {
		q.mu.Lock()
		e.until = q.shard.replica.Store().Clock.Boot() + e.duration
		q.mu.Unlock()
	} else {
		q.leave(e)
	}
	e.req.Waiter.Complete(req, resp)
}

func (q *queue) leave(e *queued) {
	q.mu.Lock()
	e.gone = true
	q.mu.Unlock()
	q.advance()
}

// Place describes a request in the queue.
type Place struct {
	Op      wire.OpCode
	Keys    wire.Footprint // must not be changed
	Since   time.Duration  // on Clock.Boot
	Granted bool           // it has its turn: a claim that holds, or a Prepare on its way through the log

	// Txn names the transaction of a lock, and is 0 for other requests. Unlike the owner, it gives no power over the lock.
	Txn      uint64
	Client   string // of a lock
	WaitsFor uint64 // the Txn of the lock that is in the way, or 0
}

// Places returns the requests in the queue, the first one first.
func (s *Shard) Places() (places []Place) {
	l := s.locks.Load()
	if l == nil || l.queue.length.Load() == 0 {
		return nil
	}
	l.queue.mu.Lock()
	defer l.queue.mu.Unlock()
	waitsFor := make(map[*queued]uint64)
	for _, e := range l.queue.mu.list {
		if e.gone || e.spent {
			continue
		}
		p := Place{Op: e.code, Keys: e.keys, Since: e.since, Granted: e.granted, WaitsFor: waitsFor[e.behind]}
		if o := e.behind; o != nil && o.lock != nil && o.granted {
			p.WaitsFor = o.born
		}
		if e.lock != nil {
			p.Txn, p.Client = e.born, e.lock.client
		}
		waitsFor[e], places = p.WaitsFor, append(places, p)
	}
	return places
}
