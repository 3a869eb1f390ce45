package txn

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

// batch is one copy of a client's batch at its coordinator.
type batch struct {
	c        *Coordinator
	op       wire.Op
	client   string
	counters wire.Spans // that it adds to; of a group, those that all members add to
	group    bool       // it stands for the members of a group
	passTurn func()     // ends its turn in a line, if it has one; idempotent

	// A batch waits for locks in three ways, all in key order (T6). At first only its last Prepare may wait. For the participants
	// that are known to be contended, it waits with a claim before it sends any Prepare. If that fails, it becomes ordered.
	claim     router.Claim // its Owner is the client's, if the client has claimed the keys
	contended map[int]bool // by the number of the participant; nil until the batch has been divided
	conflicts int          // attempts that have met a lock
	ordered   bool         // the Prepares go one by one, and each may wait
	uncount   func()       // takes the batch out of Coordinator.writers

	// None of these may wait for the lock of a transaction; see meetLock.
	needsLocks bool          // the next attempt begins by locking the keys
	locks      *router.Locks // nil until then

	// A batch that adds to counters also steps aside; see INVARIANT(aside).
	blocked       []byte // steps whose keys it has to wait for before its next attempt
	stalls        int    // attempts that have waited too long
	claimsCounter bool   // the claim includes a counter

	recoveryTimeout time.Duration // of the next attempt
	// startsTTL says that a step has a TTL, which begins at the Prepare of its participant. No Prepare of such a batch may wait for
	// a lock, or the TTLs of the other participants would run meanwhile. The batch waits with a claim instead.
	startsTTL bool
	// unsure says that an attempt was found "not prepared" by a Seal. That is also the response once recovery has committed the attempt
	// and all shards have forgotten it. Only the session can tell the two apart (A5).
	unsure bool
}

// attempt is one try at a batch, under a name of its own. Its participants never change (T2).
type attempt struct {
	id      wire.TxnID
	began   time.Duration
	pieces  []router.Piece
	spans   []wire.Span // of all participants
	locked  []wire.Span // of the participants that are prepared, or may be
	unknown []int       // participants whose Prepare has no response
	version uint64      // highest timestamp of a Prepare

	outcome  outcome
	response wire.Response // for the client, unless another attempt follows
}

// outcome is what an attempt has come to. Of the outcomes of its participants, the last one in this list counts.
type outcome uint8

const (
	committed        outcome = iota
	locked                   // a participant has to wait, for a lock or a leader
	drained                  // a read snapshot keeps stamped puts out for a moment (C7)
	recut                    // a shard was split
	sealed                   // the attempt has taken too long
	failed                   // a shard could not serve its participant, or refuses it for good
	conflict                 // a condition does not hold
	primaryResponded         // the primary has answered for the session
	undecided                // the attempt may have happened; recovery will end it
)

// retryable reports whether another attempt may succeed.
func (o outcome) retryable() bool { return o == locked || o == drained || o == recut || o == sealed }

func (o outcome) String() string {
	return [...]string{"committed", "locked", "drained", "split", "sealed", "failed", "conflict", "repeated", "undecided"}[o]
}

// The recovery timeout of a first attempt grows with the batch, and doubles whenever an attempt was sealed: a slow batch must not die of
// being looked at.
const (
	baseRecoveryTimeout   = time.Second
	timeoutPerParticipant = 5 * time.Millisecond
	timeoutPerKiB         = time.Millisecond
	maxRecoveryTimeout    = 16 * time.Second
)

// maxConflicts is the number of attempts that may meet a lock before the batch becomes ordered.
const maxConflicts = 3

// retryPause precedes the attempts after those. An attempt may fail without any wait: shortly before the deadline, the router has no
// time for a pause of its own. The batch would then spin until its deadline.
const retryPause = time.Millisecond

// run tries the batch until it has a response, and then releases its locks.
func (b *batch) run(timeout time.Duration, done func(wire.Response)) {
	ctx, cancel := context.WithTimeout(b.c.ctx, timeout)
	defer cancel()
	if b.op.Low {
		ctx = router.WithLowPriority(ctx)
	}
	b.startsTTL, b.passTurn = b.op.StartsTTL(), func() {}
	if b.op.IsAnchored() { // it has a read version, and no claim
		b.op.At, b.op.Arg = b.op.Arg, 0
	}
	b.claim.Owner, b.claim.Holding = cmp.Or(b.op.Arg, rand.Uint64()|1), b.op.Arg != 0
	if b.op.Arg == 0 { // otherwise the client has claimed the keys, and stepping aside would give them up
		b.counters = countersOf(b.op.Value)
	}
	if resp := b.shortcut(ctx); resp != nil {
		b.c.metrics.batches.WithLabelValues(resp.Code.String()).Inc()
		done(*resp)
		return
	}
	a := b.attempts(ctx)
	b.passTurn()
	resp := b.response(ctx, a)
	b.c.metrics.batches.WithLabelValues(resp.Code.String()).Inc()
	b.op, b.counters, b.blocked, a.pieces = wire.Op{}, nil, nil, nil // no limit counts the batch once it is answered, so nothing may point into it
	done(resp)
	if a.outcome != committed { // otherwise the Prepares have used the claim up
		b.unclaim(ctx)
		b.unlock(ctx)
	}
	b.finish(a)
}

// shortcut returns the response to a batch, or nil if it needs a two-phase commit of its own.
func (b *batch) shortcut(ctx context.Context) *wire.Response {
	switch {
	case b.op.IsAnchored():
		if resp, ok := b.commitWithIntent(ctx); ok {
			return &resp
		}
		b.anchorSession()
	case wire.CounterOf(b.op.Value) != nil:
		return b.awaitGroup(ctx)
	}
	return nil
}

// attempts tries the batch as long as that may help, and returns the last attempt.
func (b *batch) attempts(ctx context.Context) *attempt {
	b.recoveryTimeout = baseRecoveryTimeout + time.Duration(len(b.op.Value)>>10)*timeoutPerKiB
	b.uncount = func() {}
	snapshotPauses := ctxutil.Backoff{First: retryPause, Most: shard.MaxPause / 10}
	a := b.attempt(ctx)
	for attempts := 1; a.outcome.retryable() && ctx.Err() == nil && (!b.unsure || b.op.HasSession()); attempts++ {
		b.release(ctx, a)
		b.unclaim(ctx)
		if a.outcome == drained { // the batch has released everything, so the snapshot does not wait for it
			ctxutil.Sleep(ctx, snapshotPauses.Next())
		} else if attempts > maxConflicts {
			ctxutil.Sleep(ctx, retryPause)
		}
		if ctx.Err() != nil {
			break
		}
		switch {
		case b.blocked != nil:
			b.stalls++
		case b.needsLocks:
		case a.outcome == locked:
			b.conflicts++
			b.expectMoreConflicts(a, len(b.contended))
			b.ordered = b.ordered || b.startsTTL || b.conflicts >= maxConflicts
		case a.outcome == sealed:
			b.recoveryTimeout = min(2*b.recoveryTimeout, maxRecoveryTimeout)
		}
		if b.group && (b.ordered || b.stalls > 0) { // the members must not all wait for the keys or the shard of one
			break
		}
		a = b.attempt(ctx)
	}
	b.uncount()
	return a
}

func (b *batch) unclaim(ctx context.Context) {
	b.c.cfg.Router.Unclaim(ctx, b.claim)
	b.claim.Keys, b.claimsCounter = nil, false
}

// finish ends the last attempt after the client has its response. The client's deadline does not apply: it may be the very reason
// why the attempt is undecided, and recovery would leave the keys locked for the attempt's whole recovery timeout.
func (b *batch) finish(a *attempt) {
	if a.outcome == undecided {
		ctx, cancel := context.WithTimeout(b.c.ctx, resolveTimeout)
		defer cancel()
		a.outcome = committed
		b.decide(ctx, a)
	}
	ctx, cancel := context.WithTimeout(b.c.ctx, resolveTimeout)
	defer cancel()
	b.release(ctx, a)
}

// response returns what the client is told after the last attempt.
func (b *batch) response(ctx context.Context, a *attempt) wire.Response {
	resp := a.response
	if a.outcome == conflict && b.op.HasSession() && (b.unsure || b.op.Flags&wire.FlagResent != 0 || b.op.HasRequestID()) {
		// Another copy may be what the condition has failed on, or may yet succeed (A5). With a request id, any node may have one.
		b.release(ctx, a)
		failure := resp.Payload
		if !b.op.HasRequestID() { // a session slot has no room for the row's value
			failure = failure[:4]
		}
		settled, err := b.c.cfg.Router.Do(ctx, wire.Op{
			Code: wire.OpSettle, Flags: wire.FlagSession, Session: b.op.Session, Key: b.op.Anchor(), Arg: resp.Arg, Value: failure,
		})
		if err != nil || settled.Code == wire.Expired {
			return textResponse(wire.Ambiguous,
				"a condition does not hold, but an earlier attempt of the same batch may have been applied")
		}
		return settled
	}
	if b.unsure && resp.Code != wire.OK && resp.Flags&wire.FlagRecorded == 0 {
		return textResponse(wire.Ambiguous, "a shard did not respond in time")
	}
	return resp
}

// release ends an attempt that is decided. What it cannot reach is left to recovery.
func (b *batch) release(ctx context.Context, a *attempt) {
	if a.outcome == undecided || len(a.locked) == 0 {
		return
	}
	if a.outcome != committed {
		a.version = 0
	}
	if b.c.resolve(ctx, a.id, a.locked, a.version) != nil {
		return
	}
	if a.outcome == committed {
		b.c.forget(a.id, a.locked)
	} else if b.abortUnknown(ctx, a) != nil {
		return
	}
	b.c.metrics.lockSeconds.Observe((b.c.cfg.Clock.Boot() - a.began).Seconds())
	a.locked = nil
}

// abortUnknown follows the Resolve of an aborted attempt. That Resolve may have overtaken a Prepare without a response, whose
// locks would then stay until recovery. After a Seal, the Prepare either has been applied or never will be (T3).
func (b *batch) abortUnknown(ctx context.Context, a *attempt) error {
	var late []wire.Span
	for _, n := range a.unknown {
		p, err := b.c.Seal(ctx, a.id, n, a.spans[n].Start)
		if err != nil {
			return err
		}
		if p != nil {
			late = append(late, a.spans[n])
		}
	}
	return b.c.resolve(ctx, a.id, late, 0)
}

// attempt divides the batch and prepares its participants.
func (b *batch) attempt(ctx context.Context) *attempt {
	a, stepsAside := &attempt{}, b.blocked != nil
	if stepsAside {
		if err := b.stepAside(ctx, b.blocked); err != nil {
			a.end(failed, refusal(err))
		}
		b.blocked = nil
	}
	if b.needsLocks {
		b.lock(ctx, a)
	}
	if a.outcome == committed {
		b.divideAttempt(ctx, a)
	}
	if a.outcome == committed {
		b.awaitTurn(ctx, a, stepsAside)
	}
	if a.outcome == committed {
		a.id, a.began = b.c.newID(), b.c.cfg.Clock.Boot()
		b.prepare(ctx, a, b.prepares(a))
	}
	if a.outcome == committed && len(a.unknown) > 0 {
		b.decide(ctx, a)
	}
	if a.outcome == committed {
		a.response = wire.Response{Code: wire.OK, Arg: a.version}
		if b.op.HasRequestID() {
			a.response.Payload = wire.Participants(len(a.pieces))
		}
	}
	b.c.metrics.attempts.WithLabelValues(a.outcome.String()).Inc()
	return a
}

// decide finds the outcome of an attempt whose participants are all prepared, except that some Prepares have no response.
func (b *batch) decide(ctx context.Context, a *attempt) {
	// A Prepare is never sent twice (T2), and the lost one may still arrive (T3).
	version, err := b.c.seal(ctx, a.id, a.spans, a.unknown)
	switch {
	case err != nil:
		a.end(undecided, textResponse(wire.Ambiguous, reasonOf(err)))
	case version == 0:
		b.unsure = true
		a.end(sealed, wire.Response{Code: wire.TimedOut})
	}
	a.version = max(a.version, version)
}

// end notes the outcome of a participant. Of conditions that do not hold, the client hears of the first that was checked.
func (a *attempt) end(o outcome, resp wire.Response) {
	if o > a.outcome || o == conflict && a.outcome == conflict && wire.FailureOf(resp.Payload).Step < wire.FailureOf(a.response.Payload).Step {
		a.outcome, a.response = o, resp
	}
}

func conditionFailed(f wire.Failure, version uint64) wire.Response {
	return wire.Response{Code: wire.ConditionFailed, Arg: version, Payload: f.Encode()}
}

// divideAttempt divides the batch into the participants of an attempt, or ends the attempt.
func (b *batch) divideAttempt(ctx context.Context, a *attempt) {
	var err error
	if a.pieces, err = b.c.cfg.Router.Divide(ctx, b.op.Value); err != nil {
		a.end(failed, refusal(err))
		return
	}
	spans, bytes := make([]wire.Span, len(a.pieces)), 0
	for i, p := range a.pieces {
		spans[i] = wire.Span{Start: slices.Clone(p.Span.Start), End: slices.Clone(p.Span.End)} // they outlive the request
		bytes += len(p.Span.Start) + len(p.Span.End)
		if len(p.Torn) > 0 { // the shard was split since the scan: the transaction reads again
			a.end(conflict, conditionFailed(wire.Failure{Step: p.Torn[0]}, 0))
		}
	}
	if bytes > wire.MaxSpanBytes {
		a.end(failed, textResponse(wire.Invalid, fmt.Sprintf("the batch spans %d shards, and its first and last keys in them take "+
			"%d bytes, but the limit is %d: split the batch", len(spans), bytes, wire.MaxSpanBytes)))
	}
	a.spans = spans
}

// awaitTurn claims the keys of the contended participants, or ends the attempt. While it waits, the batch holds no locks and has
// written nothing to any log, so a refusal under overload costs almost nothing.
func (b *batch) awaitTurn(ctx context.Context, a *attempt, steppedAside bool) {
	if b.contended == nil {
		b.predictConflicts(a)
	}
	for i, p := range a.pieces {
		if steppedAside && b.counters.Meets(wire.Spans{p.Span}) { // meeting a lock there would cost the claim that the batch has waited for
			b.contended[i] = true
		}
		if wanted := b.ordered && b.startsTTL || !b.ordered && b.contended[i]; !wanted {
			continue
		}
		switch stalled, err := b.claimPiece(ctx, p); {
		case stalled:
			b.stall(a, i, err)
			return
		case errors.Is(err, router.ErrHeld):
			b.meetLock(a, i)
			return
		case errors.Is(err, router.ErrCrossShard):
			a.end(recut, wire.Response{Code: wire.TimedOut})
			return
		case errors.Is(err, router.ErrInvalid): // the Prepare decides
		case err != nil:
			a.end(failed, refusal(err))
			return
		}
	}
}

// predictConflicts marks the participants whose keys other batches of this node are writing. A participant is skipped if an
// earlier one has as many writers, because these are probably the same batches, which the earlier claim already puts in order.
func (b *batch) predictConflicts(a *attempt) {
	b.contended = make(map[int]bool)
	if b.op.Arg == 0 { // otherwise the client has waited for its turn
		var all overlap
		most := 0
		for i, p := range a.pieces {
			o := b.c.writers.overlap(p.Steps)
			if o.most > most+most/4 {
				b.contended[i], most = true, o.most
			}
			all = all.plus(o)
		}
		if all.byChance() {
			b.expectMoreConflicts(a, all.shared)
		}
	}
	for i, p := range a.pieces {
		if b.group && b.counters.Meets(wire.Spans{p.Span}) { // the previous turn of the group's line still has its locks
			b.contended[i] = true
		}
	}
	b.uncount = b.c.writers.add(b.op.Value)
}

// prepares returns the Prepare requests of an attempt.
func (b *batch) prepares(a *attempt) []wire.Op {
	ops, spans := make([]wire.Op, len(a.pieces)), a.spans
	for i, p := range a.pieces {
		participant := wire.Participant{
			ID: a.id, Number: uint16(i), RecoveryTimeout: b.recoveryTimeoutOf(a), Coordinator: b.c.cfg.Node, Client: b.client,
			Spans: []wire.Span{spans[0], p.Span}, Steps: p.Steps,
		}
		if i == 0 {
			participant.Spans = spans
		}
		if i == 0 && !b.op.IsAnchored() {
			participant.Session = b.op.Session
		}
		ops[i] = wire.Op{Code: wire.OpPrepare, Flags: b.op.Flags & wire.FlagReturnValue, Key: p.Span.Start, Arg: b.claim.Owner, Value: participant.Encode()}
		if !b.ordered && (i < len(ops)-1 || b.startsTTL) { // whoever waits holds only lower keys (T6)
			ops[i].Flags |= wire.FlagNoWait
		}
	}
	return ops
}

func (b *batch) recoveryTimeoutOf(a *attempt) time.Duration {
	return b.recoveryTimeout + time.Duration(len(a.pieces))*timeoutPerParticipant
}

// prepare sends the Prepares of an attempt, all at once or one by one.
func (b *batch) prepare(ctx context.Context, a *attempt, ops []wire.Op) {
	if b.ordered {
		for i := 0; i < len(ops) && a.outcome == committed; i++ {
			ctx, stop := b.limitPrepares(ctx, a, i, i)
			resp, err := b.c.cfg.Router.Do(ctx, ops[i])
			stop()
			b.take(a, i, resp, err)
		}
		return
	}
	// A leader that hangs must leave time for the Seal at its successor.
	ctx, cancel := context.WithTimeout(ctx, b.recoveryTimeoutOf(a))
	defer cancel()
	last := len(ops) - 1
	ctx, stop := b.limitPrepares(ctx, a, 0, last)
	defer stop()
	mayWait := ops[last].Flags&wire.FlagNoWait == 0 // the last Prepare may be waiting for a lock
	withdrawn := false
	b.c.cfg.Router.DoEach(ctx, ops, func(i int, resp wire.Response, err error) {
		if i == 0 && last > 0 && err == nil && resp.Code == wire.OK {
			b.c.round.Store(int64(b.c.cfg.Clock.Boot() - a.began))
		}
		if i == last {
			if mayWait = false; withdrawn && err == nil && resp.Code == wire.Sealed && resp.Arg == 0 {
				return
			}
		}
		if b.take(a, i, resp, err); mayWait && !withdrawn && a.outcome != committed && ctx.Err() == nil {
			// The attempt has failed, so the last Prepare must not take a turn from batches that can still commit.
			withdrawn = true
			b.c.cfg.Router.Unclaim(ctx, router.Claim{Owner: b.claim.Owner, Keys: [][]byte{a.spans[last].Start}})
		}
	})
}

// take notes what has become of the Prepare of participant i.
func (b *batch) take(a *attempt, i int, resp wire.Response, err error) {
	p, f := &a.pieces[i], wire.FailureOf(resp.Payload)
	switch {
	case errors.Is(err, router.ErrAmbiguous):
		a.locked, a.unknown = append(a.locked, a.spans[i]), append(a.unknown, i)
	case errors.Is(err, router.ErrCrossShard):
		a.end(recut, wire.Response{Code: wire.TimedOut})
	case errors.Is(err, router.ErrHeld):
		b.meetLock(a, i)
	case errors.Is(err, router.ErrTooLate) && !b.ordered: // the batch may have more time than this attempt
		b.contended[i] = true
		a.end(locked, refusal(err))
	case err == nil && resp.Code == wire.Sealed && resp.Flags&wire.FlagLocked != 0:
		a.end(drained, wire.Response{Code: wire.TimedOut})
	case b.adds() && (errors.Is(err, router.ErrUnavailable) || err == nil && resp.Code == wire.Sealed && resp.Arg == 0): // see limitPrepares
		b.stall(a, i, err)
	case errors.Is(err, router.ErrUnavailable) && !b.ordered:
		b.conflicts = maxConflicts // so that the other keys are not locked again and again while this shard is down
		a.end(locked, refusal(err))
	case err != nil:
		a.end(failed, refusal(err))
	case resp.Code == wire.Expired, resp.Flags&wire.FlagRecorded != 0:
		a.end(primaryResponded, resp)
	case resp.Code == wire.OK:
		a.locked, a.version = append(a.locked, a.spans[i]), max(a.version, resp.Arg)
	case resp.Code == wire.ConditionFailed && int(f.Step) < len(p.Indexes):
		f.Step = p.Indexes[f.Step]
		a.end(conflict, conditionFailed(f, resp.Arg))
	case resp.Code == wire.Sealed:
		b.c.raiseBorn(resp.Arg)
		a.end(sealed, wire.Response{Code: wire.TimedOut})
	default:
		b.contended[i] = true
		a.end(locked, resp)
	}
}

// refusal is the response to a batch of which a participant has failed with a definite error.
func refusal(err error) wire.Response {
	resp := textResponse(wire.Unavailable, reasonOf(err))
	switch {
	case errors.Is(err, router.ErrInvalid):
		resp.Code = wire.Invalid
	case errors.Is(err, router.ErrTooLate):
		resp.Code, resp.Flags = wire.Busy, wire.FlagTooLate
	case errors.Is(err, router.ErrOverloaded):
		resp.Code = wire.Busy
	case errors.Is(err, router.ErrDiskFull):
		if resp.Code = wire.DiskFull; !errors.Is(err, context.DeadlineExceeded) {
			resp.Arg = wire.DiskFullForGood
		}
	}
	return resp
}

// reasonOf names the shard that has failed and why, without a routing key.
func reasonOf(err error) string {
	var e *router.Error
	switch {
	case !errors.As(err, &e):
		return err.Error()
	case e.Shard == 0:
		return fmt.Sprint(e.Reason)
	}
	return fmt.Sprintf("%s of the batch: %v", e.Shard, e.Reason)
}

// newID names an attempt. It is born above every seal floor that this node has met, whatever its clock says.
func (c *Coordinator) newID() (id wire.TxnID) {
	c.raiseBorn(wire.TimestampAt(c.cfg.Clock.Wall()))
	binary.BigEndian.PutUint64(id[:], c.born.Add(1))
	binary.BigEndian.PutUint64(id[8:], rand.Uint64())
	return id
}

func (c *Coordinator) raiseBorn(to uint64) {
	for old := c.born.Load(); old < to && !c.born.CompareAndSwap(old, to); {
		old = c.born.Load()
	}
}
