package router

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// errNoResponse ends an attempt whose response did not come in time.
var errNoResponse = errors.New("no response in time")

// call is the part of an attempt that a Sender holds on to: pooled, unless a response may still come after its end.
type call struct {
	op    wire.Op
	ch    chan outcome // capacity 1: done never blocks
	done  func(wire.Response, error)
	timer *time.Timer
}

type outcome struct {
	response wire.Response
	err      error
}

func newCall() any {
	c := &call{ch: make(chan outcome, 1), timer: time.NewTimer(time.Hour)}
	c.timer.Stop()
	c.done = func(resp wire.Response, err error) { c.ch <- outcome{resp, err} }
	return c
}

// request is one operation until it has its response: send makes an attempt, finishAttempt takes its outcome and decides what follows.
type request struct {
	call     *call
	lo, hi   []byte // what clip cuts from
	clip     bool   // a scan page or a piece of a DeleteRange: limited to the shard that is found
	exact    bool   // with clip: fail unless the shard has exactly this range
	reverse  bool
	start    time.Time
	deadline time.Time
	until    time.Time // end of this attempt's wait
	ends     time.Time // when the node gives this attempt up
	entry    *entry
	store    base.StoreID
	asked    asked        // of a read that any replica may serve
	led      bool         // store was picked as the leader, or on the search for it
	avoid    base.StoreID // failed last: ask another one first
	turn     int          // replicas tried without a hint
	attempts int
	failures int // attempts without a response in a row; now and then the Directory may know better
	lookup   bool
	out      outcome
	said     error     // why the last attempt that was not cut short has failed
	cause    error     // the last reason that a node has given for being unavailable
	slots    *slotPool // where the slot of its session is from; nil: this Router has given it none
	unsure   error     // why it is not known what an earlier copy of the write has done; nil: none has done anything
	barrier  bool      // it is the barrier of Resolve
	slow     int       // attempts of a write that have used up their time
	loss     wire.Loss // the most telling cause that a replica without the rows of its version has given
	moved    bool      // one of them has given wire.LossMoved
	pacer    pacer
	windowed bool       // it may wait in a window
	window   *window    // in which it has a place, or nil; kept during an election, which thus causes no storm of retries
	entered  time.Time  // when it got that place
	span     trace.Span // of this attempt, or nil
	untraced bool       // see maxTracedOfMany

	over     bool
	response wire.Response
	err      error
	delay    time.Duration // before the next attempt
}

// prepare sets req up for an operation. It fails, without I/O, on one that is invalid.
func (r *Router) prepare(ctx context.Context, req *request, op wire.Op) {
	req.start = time.Now()
	req.deadline = req.start.Add(r.cfg.OpTimeout)
	if d, ok := ctx.Deadline(); ok {
		req.deadline = d
	}
	req.call = r.calls.Get().(*call)
	req.call.op = op
	req.call.op.Low = op.Code.HasPriority() && isLowPriority(ctx)
	if op.Code == wire.OpScan {
		req.call.op.Owner, req.call.op.Low = ScanOwner(ctx)
	}
	if op.Code == wire.OpBatch {
		req.call.op.Named = wire.StepsNameKeyspace(op.Value)
	}
	if op.Code == wire.OpBatch && len(op.Key) == 0 {
		var s wire.Sub
		if _, err := wire.DecodeSub(op.Value, &s); err == nil {
			req.call.op.Key = s.Key
		}
	}
	req.reverse = op.Code == wire.OpScan && op.Flags&wire.FlagReverse != 0
	if err := req.call.op.Validate(); err != nil {
		req.fail(ErrInvalid, err)
	}
}

// release gives the call back. The response stays valid.
func (r *Router) release(req *request) {
	var unresolved *Unresolved
	if e, ok := req.err.(*Error); ok && !req.barrier && errors.Is(e, ErrAmbiguous) {
		r.metrics.ambiguous.Inc()
		unresolved = req.unresolved(r.cfg.Cluster)
		e.Unresolved = unresolved
	}
	if unresolved != nil {
		req.slots.quarantine(req.call.op.Session)
	} else if req.slots != nil {
		req.slots.giveBack(req.call.op.Session)
	}
	req.call.op = wire.Op{}
	r.calls.Put(req.call)
	req.call = nil
}

// send routes the operation and sends it. If it cannot, the outcome says why.
func (r *Router) send(ctx context.Context, req *request) {
	if r.target(ctx, req) {
		r.cfg.Sender.Send(ctx, req.store, &req.call.op, req.call.done)
	}
}

// target makes the operation ready to be sent to req.store. If it cannot, the outcome says why.
func (r *Router) target(ctx context.Context, req *request) bool {
	req.out, req.until, req.ends = outcome{}, time.Time{}, time.Time{}
	now := time.Now()
	if err := ctx.Err(); err != nil || !now.Before(req.deadline) {
		req.out.err = fmt.Errorf("%w: %w", endOf(ctx), ErrNotSent)
		return false
	}
	if err := r.route(ctx, req); err != nil {
		req.out.err = err
		return false
	}
	if req.windowed && usesWindow(&req.call.op) {
		if req.out.err = req.enterWindow(ctx, now); req.out.err != nil {
			return false
		}
		now = time.Now()
	}
	req.store = 0
	if req.call.op.AnyReplica() {
		req.store = r.pickNear(req)
	}
	if req.led = req.store == 0; req.led {
		req.store = req.pick(base.StoreID(r.hung.Load()))
	}
	if req.store == 0 {
		req.lookup = true
		req.out.err = fmt.Errorf("%s has no voter to send the request to: %w", req.entry.desc.Shard, ErrNotSent)
		return false
	}
	op := &req.call.op
	op.Shard, op.Version = req.entry.desc.Shard, req.entry.desc.Epoch.Version
	if op.Code.IsWrite() {
		op.After = r.Seen()
	}
	left := req.deadline.Sub(now)
	req.until = req.deadline
	if r.cfg.Sessions && req.attempts == 0 {
		r.openSession(req, now)
	}
	// Copies of a write that is only slow add to the load that makes it so.
	if limit := r.cfg.ReadTimeout << min(req.slow, 5); req.repeatable() && left > limit+readSlack {
		left, req.until = limit, now.Add(limit+readSlack)
	} else {
		left -= min(left/10, readSlack) // so that the node's own definite response arrives before we stop listening
	}
	op.Timeout = uint32(max(1, min(left/time.Millisecond, 1<<31)))
	req.ends = now.Add(left)
	req.attempts++
	if r.cfg.Tracer != nil {
		r.startSpan(ctx, req)
	}
	return true
}

// readSlack is how much longer than the node the router waits for the response.
const readSlack = 200 * time.Millisecond

// finishAttempt waits for the attempt's outcome and acts on it: req is over, or is to be sent again after req.delay.
func (r *Router) finishAttempt(ctx context.Context, req *request) {
	if req.out.err == nil && !req.until.IsZero() {
		r.await(ctx, req)
	}
	if req.span != nil {
		req.endSpan()
	}
	r.handleOutcome(ctx, req)
}

func (r *Router) await(ctx context.Context, req *request) {
	select {
	case req.out = <-req.call.ch:
		return
	default:
	}
	req.call.timer.Reset(time.Until(req.until))
	defer req.call.timer.Stop()
	why := errNoResponse
	select {
	case req.out = <-req.call.ch:
		return
	case <-ctx.Done():
		why = ctx.Err()
	case <-req.call.timer.C:
	}
	if r.cancel != nil && r.cancel.Cancel(req.store, req.call.op.Req) {
		req.out.err = fmt.Errorf("%w: %w", why, ErrNotSent)
		return
	}
	// The response may come at any time now: leave this call to it.
	select {
	case req.out = <-req.call.ch:
		return
	default:
	}
	req.out.err = why
	next := r.calls.Get().(*call)
	next.op = req.call.op
	req.call = next
}

// handleOutcome turns the outcome into what follows. This and pacer are the only places that retry anything.
func (r *Router) handleOutcome(ctx context.Context, req *request) {
	resp, err := &req.out.response, req.out.err
	if errors.Is(err, ErrCrossShard) {
		req.fail(ErrCrossShard, err)
		return
	}
	if err == nil && !resp.Code.IsResult() && r.handleSession(ctx, req, resp) {
		return
	}
	write := req.call.op.Code.IsWrite()
	act := decide(write, resp, err)
	if err == nil {
		req.failures = 0
	} else {
		req.failures++
		r.noteSilence(req)
	}
	if act == accept && req.clip && req.call.op.Code == wire.OpScan && resp.Version != 0 && resp.Version != req.call.op.Version {
		act = search // the page was read from another range than the one we would resume after
	}
	if act == accept && resp.Code == wire.ConditionFailed && req.call.op.Past.IsVersioned() {
		req.loss, req.moved = max(req.loss, wire.LossOf(resp)), req.moved || wire.LossOf(resp) == wire.LossMoved
		if req.askOthersForHistory() {
			return
		}
		r.askFormerReplicas(ctx, req, resp)
	}
	if act == accept {
		if r.hung.Load() == uint64(req.store) && !r.shunned.has(req.store) {
			r.hung.Store(0)
		}
		if req.led && req.entry.leader.Load() != uint64(req.store) {
			req.entry.leader.Store(uint64(req.store))
		}
		if req.call.op.AnyReplica() {
			r.metrics.servedBy(req)
		}
		if op := &req.call.op; op.Past != wire.Present || op.Opens || op.Code == wire.OpReplay || (!write && op.Flags&wire.FlagTimestamps != 0) {
			resp.Node = uint32(req.store)
		}
		if resp.Code == wire.OK && req.call.op.Code.GetsSession() { // the writes of users, whose results have their versions
			r.Observe(wire.Seen{Version: resp.Arg, Issuer: uint32(req.store)})
		}
		req.over, req.response = true, *resp
		return
	}
	if err == nil {
		err = reasonOf(resp)
		if resp.Code == wire.Unavailable {
			req.cause = err
		}
	}
	if write && !req.ends.IsZero() && time.Until(req.ends) < r.cfg.ReadTimeout/4 {
		req.slow++
	}
	if act == unsure && req.repeatable() && !errors.Is(err, ErrClosed) {
		if act = another; !req.call.op.IsLock() { // a lock writes nothing
			req.unsure = err
		}
	}
	switch act {
	case refuse:
		kind := ErrInvalid
		switch {
		case denied(err):
			kind = ErrDenied
		case req.out.err != nil:
			kind = ErrUnavailable
		case diskFull(err):
			kind = ErrDiskFull
		}
		req.fail(kind, err)
		return
	case unsure:
		req.entry.forget(req.store) // so that the next operation asks around
		if ctx.Err() != nil || !req.ends.IsZero() && !time.Now().Before(req.ends) {
			err = endedBy(ctx, err)
		}
		req.fail(ErrAmbiguous, err)
		return
	}
	if errors.Is(err, ErrTooLate) {
		if req.until.Equal(req.deadline) { // no other attempt would have more time
			req.fail(ErrOverloaded, err)
			return
		}
		req.slow++
	}
	r.learn(req, act, resp)
	r.metrics.retries.WithLabelValues(label(resp, req.out.err)).Inc()
	req.delay = req.pacer.next(act, resp, &r.cfg)
	if ctx.Err() == nil && r.timeFor(req) {
		req.said = err
		return
	}
	// A context ends a moment after its deadline.
	late := ctx.Err() != nil || !time.Now().Before(req.deadline) || errors.Is(err, errNoResponse)
	if late && req.out.err != nil && req.said != nil && (overloaded(req.said) || !errors.Is(err, ErrOverloaded)) {
		err = req.said // the last attempt was cut short: what the one before heard says more
	}
	kind := ErrUnavailable
	switch {
	case overloaded(err):
		kind = ErrOverloaded
	case diskFull(err):
		kind = ErrDiskFull
	case req.cause != nil && !errors.Is(err, req.cause): // the replicas are asked in turn, so the last one may know nothing
		err = fmt.Errorf("%w; earlier: %v", err, req.cause)
	}
	req.fail(kind, endedBy(ctx, err))
}

// finalLook is how long before the deadline the last attempts begin, where the pause would reach past it.
const finalLook = 100 * time.Millisecond

// timeFor reports whether another attempt fits before the deadline. A pause that would reach past it is shortened, so that
// an operation does not give up while it has time left: a leader that is elected shortly before the end still serves it.
func (r *Router) timeFor(req *request) bool {
	left := time.Until(req.deadline)
	if req.delay < left {
		return true
	}
	req.delay = max(left/2, left-finalLook)
	return req.delay >= r.cfg.BackoffMin
}

// endedBy adds to the reason of a failure that the operation was ended by its context or deadline.
func endedBy(ctx context.Context, err error) error {
	if why := endOf(ctx); !errors.Is(err, why) {
		return fmt.Errorf("%w; last: %w", why, err)
	}
	return err
}

// learn repairs the cache, or the choice of replica, from what came back.
func (r *Router) learn(req *request, act action, resp *wire.Response) {
	e := req.entry
	if e != nil && req.near() {
		if !req.until.IsZero() { // it was sent
			r.learnNear(req, act, resp)
		}
		return
	}
	switch act {
	case follow:
		req.avoid = req.store
		if lead := base.StoreID(resp.Arg); lead != 0 && lead != req.store {
			e.leader.Store(uint64(lead))
			if !listed(e.desc, lead) {
				req.lookup = req.attempts > 1 // a member that we have not heard of: our descriptor is old
			}
			return
		}
		e.forget(req.store)
	case repair:
		r.insertAll(req.store, resp)
		req.lookup = r.cached(req) == e // nothing new for our key: the node may be behind, or the range merged away
	case search:
		req.avoid, req.lookup = req.store, true
		e.forget(req.store)
	case another:
		if e == nil || req.until.IsZero() {
			return // not routed at all
		}
		req.avoid = req.store
		e.forget(req.store)
		req.lookup = req.failures%4 == 3 // none of the replicas answers: have they moved?
	}
}

// insertAll takes the descriptors of an EpochMismatch into the cache.
func (r *Router) insertAll(from base.StoreID, resp *wire.Response) {
	ds, err := wire.DecodeDescriptors(resp.Payload)
	if err != nil {
		r.log.Warn("node sent corrupt descriptors", "store", from.String(), "err", err)
	}
	for _, d := range ds {
		r.cache.insert(d, 0, from)
	}
}

// noteSilence marks a node as hung if it has let a long attempt run out. Such a node loses its leaderships, and each outdated hint
// would cost another operation its time.
func (r *Router) noteSilence(req *request) {
	allowed := time.Duration(req.call.op.Timeout) * time.Millisecond
	timedOut := errors.Is(req.out.err, errNoResponse) || errors.Is(req.out.err, context.DeadlineExceeded)
	if !timedOut || req.ends.IsZero() || time.Now().Before(req.ends) || allowed < r.cfg.ReadTimeout/4 {
		return
	}
	if r.shunned.has(req.store) && r.hung.Load() == uint64(req.store) {
		return
	}
	r.shunned.add(req.store)
	r.hung.Store(uint64(req.store))
	r.cache.forgetLeader(req.store)
}

// roundsWithoutHung is for how many rounds a search for the leader leaves out the hung node. They outlast a leadership transfer.
const roundsWithoutHung = 4

// pick chooses the node to ask: the leader if there is a hint, else the replicas in turn.
func (req *request) pick(hung base.StoreID) base.StoreID {
	if lead := base.StoreID(req.entry.leader.Load()); lead != 0 && lead != req.avoid {
		req.avoid = 0
		return lead
	}
	reps := req.entry.desc.Replicas
	if req.turn >= roundsWithoutHung*len(reps) {
		hung = 0
	}
	var skipped base.StoreID
	for range reps {
		rep := reps[(int(req.entry.desc.Shard%base.ShardID(len(reps)))+req.turn)%len(reps)]
		req.turn++
		switch {
		case rep.Role == base.RoleLearner || rep.Store == req.avoid:
		case rep.Store == hung:
			skipped = hung
		default:
			req.avoid = 0
			return rep.Store
		}
	}
	avoided := req.avoid
	req.avoid = 0
	return cmp.Or(skipped, avoided)
}

// outside returns the first key or bound of the operation that does not lie in the shard, nil if all do.
func outside(op *wire.Op, d *base.Descriptor) []byte {
	switch op.Code {
	case wire.OpScan, wire.OpDeleteRange:
		switch {
		case bytes.Compare(op.Key, d.Start) < 0:
			return op.Key
		case bytes.Compare(op.Value, d.End) > 0:
			return op.Value
		}
	case wire.OpBatch, wire.OpPrepare, wire.OpClaim, wire.OpFenced:
		for _, s := range wire.Steps(op.Steps()) {
			switch {
			case !d.Contains(s.Key):
				return s.Key
			case bytes.Compare(s.End(), d.End) > 0:
				return s.End()
			}
		}
	}
	return nil
}

// fail ends the request with an *Error.
func (req *request) fail(kind, reason error) {
	if req.unsure != nil { // whatever the last copy was told (S2)
		kind, reason = ErrAmbiguous, &unsureError{first: req.unsure, last: reason}
	}
	e := &Error{
		Op: req.call.op.Code, Key: bytes.Clone(req.call.op.Key), Store: req.store, Attempts: req.attempts,
		Elapsed: time.Since(req.start), Kind: kind, Reason: reason,
	}
	if req.entry != nil {
		e.Shard = req.entry.desc.Shard
	}
	req.over, req.err = true, e
}

// unsureError is the reason of a write whose last copy has failed, after one whose outcome is not known.
type unsureError struct{ first, last error }

func (e *unsureError) Error() string {
	if errors.Is(e.last, e.first) {
		return e.last.Error()
	}
	return fmt.Sprintf("%v; sent again: %v", e.first, e.last)
}

// Is leaves out those reasons of the last copy that would say that nothing has happened.
func (e *unsureError) Is(target error) bool {
	ended := target == context.Canceled || target == context.DeadlineExceeded || target == ErrClosed
	return errors.Is(e.first, target) || ended && errors.Is(e.last, target)
}

// endOf says why an operation may not go on.
func endOf(ctx context.Context) error { return cmp.Or(ctx.Err(), context.DeadlineExceeded) }
