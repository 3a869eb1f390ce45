package router

import (
	"container/list"
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

const (
	// A write is overdue after twice the shard's base latency plus overdueAfter, or plus a quarter of its own time if that is less.
	// That starts a limit if at least freeWrites are in flight.
	overdueAfter = 100 * time.Millisecond
	freeWrites   = 32
	// slowGrowth is what a successful write adds to a limit. It is also about the share of writes that an overloaded shard has to
	// reject. After calmAfter without a rejection, a write that was not overdue adds 1, which doubles the limit in each round trip.
	slowGrowth = 1.0 / 8
	calmAfter  = 500 * time.Millisecond
	// liftAfter is the time after which a limit is removed if it has neither been lowered nor delayed a write.
	liftAfter = time.Second
	// probeEvery is the mean time after which a window that has seen no response lets one more write through.
	probeEvery = 100 * time.Millisecond
)

// window limits the writes of one priority that a Router has in flight to one shard (docs/design/write-path.md#clients). It has no
// limit until the shard rejects a write as overloaded, or many writes are overdue. Further writes then wait here, where waiting costs
// the cluster nothing, instead of being sent and rejected again and again.
//
// The zero value has no limit. It is safe for concurrent use.
type window struct {
	mu       sync.Mutex
	inFlight int
	base     time.Duration // the latency without queues
	// timed is when a write entered that is still in flight, and that no later write has overtaken; zero if none is being timed. A
	// write that is overtaken waits for a lock, which says nothing of the shard's load.
	timed time.Time
	limit *windowLimit // nil: none
}

// windowLimit is the state of a window whose shard is overloaded. window.mu guards it.
type windowLimit struct {
	size      float64
	lowered   time.Time
	needed    time.Time // when it was last lowered, or a write began to wait
	succeeded time.Time
	latency   time.Duration // mean of the writes that have succeeded
	rejection error         // the last one; may be nil

	// Writes are served in order of arrival. But in a queue that never drains, each write would then be sent just before its
	// deadline, and fail. So a write that has used three quarters of its time moves to late, which is served last, newest first.
	// While late is not empty, a third of its time is enough. The first limit is high because late writes may starve, and a fixed
	// number of callers whose queue fits into their timeout should get no errors. A write with less time left than the mean latency
	// is not served while others are in flight.
	fresh, late list.List // of *windowWaiter

	probing   bool // a timer is running
	responded bool // since the timer was set
}

type windowWaiter struct {
	start, deadline time.Time
	granted         chan struct{}
	in              *list.List // nil once granted
	at              *list.Element
}

func (w *window) overdueLocked(req *request) time.Duration {
	return 2*w.base + min(overdueAfter, req.deadline.Sub(req.start)/4)
}

// enter waits until a write may be sent. Unless it fails, the caller must call leave.
func (w *window) enter(ctx context.Context, req *request, now time.Time) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.limit == nil && w.inFlight >= freeWrites && !w.timed.IsZero() && now.Sub(w.timed) > w.overdueLocked(req) {
		w.limit = &windowLimit{size: float64(w.inFlight)}
	}
	if l := w.limit; l == nil || l.waiting() == 0 && float64(w.inFlight+1) <= l.size {
		w.inFlight++
	} else if err := w.waitLocked(ctx, req, now); err != nil {
		return err
	} else {
		now = time.Now()
	}
	if req.entered = now; w.timed.IsZero() {
		w.timed = now
	}
	return nil
}

// waitLocked waits for a place in flight. It releases the lock meanwhile.
func (w *window) waitLocked(ctx context.Context, req *request, now time.Time) error {
	l := w.limit
	me := &windowWaiter{start: req.start, deadline: req.deadline, granted: make(chan struct{}), in: &l.fresh}
	if l.needed = now; req.attempts > 0 { // it has had its turn, and may not have the time to wait for another
		me.at = l.fresh.PushFront(me)
	} else {
		me.at = l.fresh.PushBack(me)
	}
	w.grantLocked()
	w.probeLaterLocked(l)
	w.mu.Unlock()
	req.call.timer.Reset(req.deadline.Sub(now))
	select {
	case <-me.granted:
	case <-ctx.Done():
	case <-req.call.timer.C:
	}
	req.call.timer.Stop()
	w.mu.Lock()
	switch {
	case me.in != nil:
		me.in.Remove(me.at)
	case ctx.Err() == nil && time.Now().Before(req.deadline):
		return nil
	default:
		w.inFlight--
		w.grantLocked()
	}
	return &waitError{rejection: l.rejection, overloaded: l.rejection != nil || l.succeeded.After(now)}
}

// waitError is the reason of a write that ended while it waited in a window.
type waitError struct {
	rejection  error
	overloaded bool // otherwise the shard has not responded at all
}

func (e *waitError) Error() string {
	const waited = "not sent, because too many earlier writes to the shard were still in flight"
	if e.rejection != nil {
		return waited + "; " + e.rejection.Error()
	}
	return waited
}

func (e *waitError) Is(target error) bool {
	return target == ErrNotSent || target == ErrOverloaded && e.overloaded
}

// leave gives up a write's place, and adapts the limit to the outcome of its last attempt.
func (w *window) leave(req *request) {
	out, now := &req.out, time.Now()
	took, succeeded := now.Sub(req.entered), out.err == nil && out.response.Code.IsResult()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.inFlight--
	if req.entered.Equal(w.timed) || succeeded && req.entered.After(w.timed) {
		w.timed = time.Time{}
	}
	if succeeded && (w.base == 0 || took < w.base) {
		w.base = took
	} else if succeeded && w.inFlight < freeWrites {
		w.base += (took - w.base) / 64 // the leader may have moved further away
	}
	if out.overloaded() && w.limit == nil {
		w.limit = &windowLimit{size: float64(w.inFlight)}
	}
	l := w.limit
	if l == nil {
		return
	}
	if l.responded = true; succeeded {
		l.succeeded = now
		l.latency += (took - l.latency) / 16
	}
	switch overdue := took > w.overdueLocked(req); {
	case out.overloaded():
		l.rejection = reasonOf(&out.response)
		fallthrough
	case !succeeded && overdue: // the shard can serve at most the writes that are still in flight
		l.size, l.lowered, l.needed = min(l.size, float64(w.inFlight)), now, now
	case l.waiting() == 0:
		if now.Sub(l.needed) > liftAfter {
			w.limit = nil
		}
	case !succeeded, float64(w.inFlight+2) < l.size: // the limit was not what kept writes waiting
	case !overdue && now.Sub(l.lowered) > calmAfter:
		l.size++
	default:
		l.size += slowGrowth
	}
	w.grantLocked()
}

// overloaded reports whether the shard asks for fewer writes in flight.
func (o *outcome) overloaded() bool {
	return o.err == nil && o.response.Code == wire.Busy && o.response.Flags&wire.FlagOverloaded != 0
}

func (l *windowLimit) waiting() int { return l.fresh.Len() + l.late.Len() }

// grantLocked lets waiting writes go, as far as the limit allows.
func (w *window) grantLocked() {
	for l := w.limit; l != nil && l.waiting() > 0 && float64(w.inFlight+1) <= l.size; w.inFlight++ {
		now := time.Now()
		next := l.next(now)
		if w.inFlight > 0 && next.deadline.Sub(now) < l.latency {
			return
		}
		next.in.Remove(next.at)
		next.in = nil
		close(next.granted)
	}
}

// next returns the waiter to be served next. There must be one.
func (l *windowLimit) next(now time.Time) *windowWaiter {
	for e := l.fresh.Front(); e != nil; e = l.fresh.Front() {
		first := e.Value.(*windowWaiter)
		allowed := first.deadline.Sub(first.start) / 4 * 3
		if l.late.Len() > 0 {
			allowed = first.deadline.Sub(first.start) / 3
		}
		if now.Sub(first.start) < allowed && first.deadline.Sub(now) >= l.latency {
			return first
		}
		l.fresh.Remove(e)
		first.in, first.at = &l.late, l.late.PushBack(first)
	}
	return l.late.Back().Value.(*windowWaiter)
}

// probeLaterLocked makes sure that waiting writes do not depend on responses alone. The limit may be 0, or the writes in flight
// may be stuck at a leader that has been replaced.
func (w *window) probeLaterLocked(l *windowLimit) {
	if l.probing || l.waiting() == 0 {
		return
	}
	l.probing, l.responded = true, false
	time.AfterFunc(probeEvery/2+rand.N(probeEvery), func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if l.probing = false; l.waiting() > 0 && (!l.responded || w.inFlight == 0) {
			l.size, l.latency = max(l.size, float64(w.inFlight+1)), 0
			w.grantLocked()
		}
		w.probeLaterLocked(l)
	})
}

// usesWindow reports whether an operation counts in a window. A batch over several shards mostly waits for locks, and its
// coordinator has its own backpressure, so it counts only if it has low priority.
func usesWindow(op *wire.Op) bool { return op.Sheddable() && (op.Code != wire.OpTransact || op.Low) }

// enterWindow waits until the request has a place in the window of its shard.
func (req *request) enterWindow(ctx context.Context, now time.Time) error {
	w := &req.entry.writes
	if req.call.op.Low {
		w = &req.entry.lowWrites
	}
	if req.window == w {
		return nil
	}
	if req.window != nil { // the route has changed
		req.window.leave(req)
		req.window = nil
	}
	err := w.enter(ctx, req, now)
	if err == nil {
		req.window = w
	}
	return err
}

// leaveWindow follows each attempt. A write that is looking for a leader keeps its place, so that only a window's worth of writes
// retry during an election. A write that the leader has turned away gives its place up, because other writes may be welcome.
func (req *request) leaveWindow() {
	out := &req.out
	if req.window == nil || !req.over && decide(true, &out.response, out.err) != waitFor {
		return
	}
	if out.overloaded() {
		req.delay = 0 // the window delays the next attempt
	}
	req.window.leave(req)
	req.window = nil
}

type lowPriorityKey struct{}

// WithLowPriority returns a context whose writes yield to other writes, and whose scans yield to all other requests.
func WithLowPriority(ctx context.Context) context.Context {
	return context.WithValue(ctx, lowPriorityKey{}, true)
}

func isLowPriority(ctx context.Context) bool { return ctx.Value(lowPriorityKey{}) != nil }
