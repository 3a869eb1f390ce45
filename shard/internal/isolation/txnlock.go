package isolation

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// txnLock is what a claim has in addition if it is the lock of a transaction.
//
// A batch knows its keys, and takes them in key order (T6). A transaction finds its keys as it runs, so it may ask for them in any order,
// and for other ones in each run. Making it release its keys whenever it breaks the order would prevent deadlocks, but it could then
// lose every time. So locks use a form of wound-wait (Rosenkrantz, Stearns and Lewis, TODS 1978), in which a transaction keeps its
// age over all its runs:
//
//   - A request waits behind the older requests, and in front of the younger ones.
//   - While a transaction waits, its locks yield: an older request takes their keys. The leader knows that of a wait in its own shard,
//     and the owner tells the others. A transaction that is running loses nothing.
//   - Any other request whose sender may hold keys is refused instead of waiting for a lock. The sender then asks for a lock itself.
//
// INVARIANT(age): whoever holds keys and waits for a lock, waits for an older transaction or for a running one (T28). So no cycle
// forms, and the oldest transaction wins.
//
// A lock outlasts the failed attempts of its commit. It ends when the owner's write goes to the log, or with the Resolve that commits it.
//
// Its request waits for at most lockPoll, so that the owner can renew its other locks, and a dead waiter is soon gone. The request then
// stays parked in its place until the next one arrives.
type txnLock struct {
	steps      []byte
	client     string
	choice     []byte        // see wire.Choice
	lastChance time.Duration // when its owner will stop asking
	exclusive  bool          // see wire.Lock
	noWait     bool
	yields     bool
	parked     bool
	refusal    wire.Response // of the request that was parked
	unlogged   bool          // see SkipsLog; only the replica's worker uses it
}

const lockPoll = time.Second

// heldResponse refuses a request that must not wait for a lock.
func heldResponse() wire.Response {
	resp := apply.Locked(nil)
	resp.Flags |= wire.FlagHeld
	return resp
}

func (e *queued) isExclusive() bool { return e.lock != nil && e.lock.exclusive }
func (e *queued) isParked() bool    { return e.lock != nil && e.lock.parked }

func (e *queued) olderThan(o *queued) bool {
	return e.born != 0 && cmp.Or(cmp.Compare(e.born, o.born), cmp.Compare(e.owner, o.owner)) < 0
}

// lastChance returns the time after which a turn is of no use to the request's sender.
func (e *queued) lastChance() time.Duration {
	if e.lock != nil {
		return e.lock.lastChance
	}
	return e.req.Deadline
}

// passes reports whether e need not wait for o, although it conflicts with o.
func (e *queued) passes(o *queued) bool {
	switch {
	case o.spent: // a lock that may not wait would probably find its row deleted
		return e.lock == nil || !e.lock.noWait
	case o.lock != nil && o.owner == e.owner, slices.Contains(e.held, o):
		return true
	case o.granted:
		return e.takesFrom(o)
	}
	return slices.ContainsFunc(e.held, func(own *queued) bool { return !own.gone && o.yieldsTo(own) })
}

// takesFrom reports whether o is a claim that has to give its keys to e. The owner of a plain claim does not say when it waits.
func (e *queued) takesFrom(o *queued) bool {
	yields := o.lock != nil && o.lock.yields || o.lock == nil && e.lock != nil
	return yields && o.code == wire.OpClaim && o.granted && o.owner != e.owner && !slices.Contains(e.held, o) && e.olderThan(o)
}

// preemptLocked ends the claims whose keys a request gets with its turn.
func (q *queue) preemptLocked(e *queued) {
	if !e.preempts {
		return
	}
	for _, o := range q.mu.list {
		o.gone = o.gone || e.takesFrom(o) && e.yieldsTo(o)
	}
}

// mustNotWait reports whether a blocked request would break INVARIANT(age). It has been called for the requests in front.
func (e *queued) mustNotWait() bool {
	e.behindLock = e.behind != nil && (e.behind.lock != nil || e.behind.behindLock)
	return e.holding && e.behindLock
}

// placeLocked gives a new write or lock its age and the locks that it may use, and returns its place in the list.
func (q *queue) placeLocked(e *queued, steps []byte) int {
	var members []uint64
	if e.stays() && e.lock == nil && len(q.mu.list) > 0 {
		members = wire.OwnersOf(steps)
	}
	if e.owner != 0 {
		for _, o := range q.mu.list {
			own := o.lock != nil && o.owner == e.owner || o.code == wire.OpClaim && slices.Contains(members, o.owner)
			if !own || o.gone {
				continue
			}
			e.born, e.pace = cmp.Or(e.born, o.born), o.pace
			if o.granted {
				e.held = append(e.held, o)
			}
			if o.granted && e.code == wire.OpPrepare {
				o.attempt = e.attempt
			}
		}
	}
	if e.born == 0 {
		e.born = max(q.mu.youngest+1, q.shard.replica.Store().Now())
	}
	if e.born > q.mu.youngest {
		q.mu.youngest = e.born
		return len(q.mu.list)
	}
	for i, o := range slices.Backward(q.mu.list) {
		if !o.granted && !o.gone && o.born != 0 && !e.olderThan(o) {
			return i + 1
		}
	}
	return 0
}

// addLock is Shard.Write for a request for a lock.
func (q *queue) addLock(op *wire.Op, req Request, now time.Duration) (wire.Response, bool) {
	asked := wire.LockOf(op)
	l := &txnLock{
		steps: bytes.Clone(asked.Steps), client: asked.Client, lastChance: math.MaxInt64,
		exclusive: asked.Exclusive, noWait: op.Flags&wire.FlagNoWait != 0, yields: asked.Yields,
	}
	if asked.Timeout > 0 {
		l.lastChance = now + asked.Timeout
	}
	// The response should come before the deadline, but not at once, or the owner would spin.
	req.Deadline = min(max(req.Deadline-queueLook, now+time.Millisecond), now+lockPoll)
	e := &queued{q: q, code: op.Code, req: req, since: now, follows: q.lastWrite.Load(), owner: op.Arg, duration: asked.Hold, born: asked.Born, lock: l}
	next := q.shard.nextVersion()
	e.keys = wire.FootprintFrom(l.steps, next)

	q.mu.Lock()
	resp, listed := q.listLockLocked(e, asked.Choices, next)
	granted, extends := e.granted, len(e.held) > 0
	q.mu.Unlock()
	if listed && granted {
		e.propose(op, now)
	}
	if extends || !granted { // its owner's lock may now yield, or an earlier request is to be answered
		q.advance()
	}
	return resp, listed
}

// listLockLocked puts a request for a lock into the list, or returns its response.
func (q *queue) listLockLocked(e *queued, choices int, next uint64) (_ wire.Response, listed bool) {
	l, now := e.lock, e.since
	at := q.placeLocked(e, nil)
	l.refusal = wire.Response{Code: wire.ConditionFailed, Arg: e.born}
	for _, own := range e.held {
		own.born, own.lock.yields = e.born, l.yields
		if own.until == 0 { // it is still on its way through the log
			continue
		}
		own.until = now + e.duration
		if len(e.held) == 1 && choices == 0 && own.lock.exclusive == l.exclusive && bytes.Equal(own.lock.steps, l.steps) {
			return wire.Response{Code: wire.OK, Arg: e.born}, false
		}
	}
	if choices > 0 && !q.chooseLocked(e, at, choices, next) {
		return l.refusal, false
	}
	blocked := q.blockedLocked(e, at, now)
	switch {
	case blocked && l.noWait:
		l.refusal.Payload = l.choice
		return l.refusal, false
	case blocked && e.leastWait() > l.lastChance-now:
		return q.tooLate(), false
	case !q.insertLocked(e, at):
		return q.shard.replica.Store().Busy("lock-queue", fullMs), false
	}
	for _, o := range q.mu.list {
		switch {
		case o == e || o.lock == nil || o.owner != e.owner || o.gone:
		case o.granted:
			o.lock.yields = o.lock.yields || blocked
		default:
			o.withdrawn, o.gone, e.since = true, o.lock.parked, o.since
		}
	}
	if e.granted = !blocked; e.granted {
		q.preemptLocked(e)
		if len(e.held) == 0 {
			e.pace.beginTurn(now)
		}
	}
	return wire.Response{}, true
}

// chooseLocked removes all choices of a request but the first free one, and reports whether there is one.
func (q *queue) chooseLocked(e *queued, at, choices int, next uint64) bool {
	var steps []wire.Sub
	for _, s := range wire.Steps(e.lock.steps) {
		steps = append(steps, s)
	}
	fixed := len(steps) - choices
	for i, choice := range steps[fixed:] {
		e.keys = wire.Footprint{Writes: wire.Spans{choice.Span()}}
		blocked := q.blockedLocked(e, at, e.since)
		if e.behind, e.holder = nil, nil; blocked {
			continue
		}
		var chosen []byte
		for _, s := range append(steps[:fixed], choice) {
			chosen = s.Append(chosen)
		}
		e.lock.steps, e.lock.choice, e.keys = chosen, wire.Choice(i), wire.FootprintFrom(chosen, next)
		return true
	}
	return false
}

// park ends the request of a lock that is still waiting. If it keeps its place, the younger ones go on waiting behind it.
func (e *queued) park(now time.Duration, keepsPlace bool) {
	e.lock.parked, e.until, e.gone = true, now+lockPoll, !keepsPlace
}

// SkipsLog reports whether a write in the inbox is a granted lock that can be answered at once. Its owner must see the earlier writes
// of its keys. So it needs a log entry only if one of these is in flight, or among ops, which the leader of a term is about to propose.
func SkipsLog(w Waiter, ops []byte, term uint64) bool {
	e, ok := w.(*queued)
	if !ok || e.lock == nil {
		return false
	}
	s := e.q.shard
	applied := s.replica.Applied()
	inTheWay := func(ops []byte) bool { // Touches is much cheaper, and usually enough
		near := wire.Touches(ops, e.keys.Writes.Hull()) || wire.Touches(ops, e.keys.Reads.Hull())
		return near && conflicts(ops, applied.Timestamp+1, &e.keys)
	}
	if applied.Term != term || inTheWay(ops) {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for entry := s.inFlight; entry != nil; entry = entry.next {
		if entry.Boundary || inTheWay(entry.Ops) {
			return false
		}
	}
	e.lock.unlogged = true
	return true
}

// beginLock starts the time of a lock whose owner is about to get its response, and ends the lock that it replaces. It returns its born.
func (q *queue) beginLock(e *queued) (born uint64) {
	now := q.shard.replica.Store().Clock.Boot()
	q.mu.Lock()
	e.since, e.until, born = now, now+e.duration, e.born
	replaced := e.held
	e.held = nil // or each lock would keep all earlier ones in memory
	for _, own := range replaced {
		own.gone, e.since = true, min(e.since, own.since)
	}
	q.mu.Unlock()
	if len(replaced) > 0 {
		q.advance()
	}
	return born
}

// spend ends the lock of a plain write that is in the inbox.
func (q *queue) spend(e *queued) {
	q.mu.Lock()
	e.spent = true
	for _, own := range e.held {
		own.gone = true
	}
	q.mu.Unlock()
	q.advance()
}

// unlockCommitted ends the locks of the transactions that a Resolve commits.
func (q *queue) unlockCommitted(op *wire.Op) {
	if op.Code != wire.OpResolve || op.Arg == 0 || q.length.Load() == 0 || wire.TxnID(op.Value) == (wire.TxnID{}) {
		return
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, e := range q.mu.list {
		e.gone = e.gone || e.code == wire.OpClaim && e.attempt == wire.TxnID(op.Value)
	}
}

// unlock ends the locks of an owner, and its requests for them.
func (q *queue) unlock(owner uint64) {
	q.mu.Lock()
	for _, e := range q.mu.list {
		if e.lock != nil && e.owner == owner {
			e.withdrawn, e.gone = true, e.gone || e.granted || e.lock.parked
		}
	}
	q.mu.Unlock()
	q.advance()
}
