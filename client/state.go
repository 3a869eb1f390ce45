package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// state is a fixed state of some keys that transactions read. Exactly one of past and snapshot is set.
type state struct {
	spans    wire.Spans
	past     *router.Past
	snapshot *Snapshot
}

func (s *state) close() {
	if s.past != nil {
		s.past.Close()
	} else {
		_ = s.snapshot.Close() // it expires otherwise
	}
}

// get reads routing keys.
func (s *state) get(ctx context.Context, keys [][]byte) ([]Value, error) {
	for _, key := range keys {
		if !s.spans.Covers(wire.SpanOf(key)) {
			return nil, errOutsideSnapshot
		}
	}
	if s.past != nil {
		return valuesOf(s.past.Get(ctx, keys))
	}
	userKeys := make([][]byte, len(keys))
	for i, key := range keys {
		userKeys[i] = key[1:]
	}
	return s.snapshot.MultiGet(ctx, userKeys)
}

func valuesOf(responses []wire.Response, err error) ([]Value, error) {
	values := make([]Value, len(responses))
	for i := range responses {
		if resp := responses[i]; resp.Code == wire.OK {
			values[i] = valueOf(&resp, true)
		}
	}
	return values, err
}

// scan fails only once it comes to keys that the state lacks, because its caller may stop before.
func (s *state) scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	if s.spans.Covers(span) {
		return s.scanCovered(ctx, span, o)
	}
	return func(yield func(wire.Row, error) bool) {
		for _, own := range s.spans {
			part, ok := span.Within(own.Start, own.End)
			comesFirst := (o.Reverse && bytes.Equal(part.End, span.End)) || (!o.Reverse && bytes.Equal(part.Start, span.Start))
			if !ok || !comesFirst {
				continue
			}
			rows := 0
			for row, err := range s.scanCovered(ctx, part, o) {
				rows++
				if !yield(row, err) || err != nil || rows == o.Limit {
					return
				}
			}
		}
		yield(wire.Row{}, errOutsideSnapshot)
	}
}

func (s *state) scanCovered(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	if s.past != nil {
		return s.past.Scan(ctx, span, o)
	}
	return func(yield func(wire.Row, error) bool) {
		if o.Count {
			sum, err := s.snapshot.count(ctx, span)
			yield(wire.Row{Value: sum.Encode()}, err)
			return
		}
		o.Expiry = true
		err := s.snapshot.scan(ctx, span, o, func(row Row) bool {
			return yield(wire.Row{Key: base.UserKey(row.Key), Value: row.Value, Version: row.Version, Expiry: expiryOf(row.Expires)}, nil)
		})
		if err != nil {
			yield(wire.Row{}, err)
		}
	}
}

// readError returns the public form of the error of a transaction's read of a user key.
func (tx *Txn) readError(op string, key []byte, err error) error {
	if e, ok := errors.AsType[*OpError](err); ok {
		return e
	}
	if e, ok := errors.AsType[*router.Error](err); ok && e.Op == wire.OpGet {
		key = e.Key[1:]
	}
	return opError(op, key, err)
}

// openState finds a state of some spans of the Range that was the present one at an instant. It takes a read snapshot only if it has to.
func (r *Range) openState(ctx context.Context, spans wire.Spans, kind stateKind) (s *state, err error) {
	s = &state{spans: spans}
	if kind.hasty && !r.db.states.deniedLately() {
		if responding, err := r.db.router.Responding(ctx, spans); err == nil {
			s.spans = responding
		} else if errors.Is(err, ErrDenied) {
			r.db.states.denied.Store(new(time.Now()))
		}
	}
	if !kind.lasting && !r.db.states.deniedLately() {
		if s.past, err = r.db.router.OpenPast(ctx, s.spans, router.Need{Exact: true}); err == nil {
			return s, nil
		} else if !errors.Is(err, ErrDenied) && !errors.Is(err, router.ErrUnsettled) { // a snapshot needs rights only on the keys read
			return nil, opError("read", r.lo, err)
		}
	}
	s.snapshot, err = r.db.snapshot(ctx, s.spans, true)
	return s, err
}

// deniedLately reports whether a probe was denied a moment ago. More of them would only fill the audit log.
func (s *sharedStates) deniedLately() bool {
	at := s.denied.Load()
	return at != nil && time.Since(*at) < 10*time.Second
}

// sharedStates lets the concurrent transactions on the same keys share a state. A state must be younger than the calls that use it. So
// the callers that arrive while one is being opened only wait for its end. The first of them then opens the next, and the others join it.
type sharedStates struct {
	denied atomic.Pointer[time.Time]

	mu       sync.Mutex
	inFlight map[openingKey]*opening
}

type openingKey struct {
	keys string
	kind stateKind
}

type stateKind struct {
	hasty   bool // the state leaves out the shards that do not respond
	lasting bool // it is a snapshot, which needs no history
}

// opening is one call of openState. Its opener is a user as long as others can join, so users reaches 0 only once.
type opening struct {
	users atomic.Int32
	done  chan struct{} // closed once the fields below are set

	state     *state
	err       error
	abandoned bool // its opener has run out of time, which says nothing to the others
}

// shareState is openState for concurrent callers. Unless it fails, the caller must call release.
func (r *Range) shareState(ctx context.Context, spans wire.Spans, kind stateKind) (_ *state, release func(), _ error) {
	key := openingKey{fmt.Sprintf("%x", spans), kind}
	for first := true; ; first = false {
		o, opener := r.db.states.join(key)
		if opener {
			o.state, o.err = r.openState(ctx, spans, kind)
			o.abandoned = o.err != nil && (errors.Is(o.err, context.Canceled) || outOfTime(ctx))
			r.db.states.finish(key)
		} else if !ctxutil.Await(ctx, o.done) {
			o.release()
			return nil, nil, opError("read", r.lo, fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err()))
		}
		usable := opener || (!first && !o.abandoned)
		if usable {
			return o.state, o.release, o.err
		}
		o.release()
	}
}

// outOfTime reports whether a deadline is so close that the router makes no further attempt.
func outOfTime(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) < 100*time.Millisecond
}

// join makes the caller a user of the opening in flight. If there is none, the caller becomes the opener of a new one, and must call finish.
func (s *sharedStates) join(key openingKey) (o *opening, opener bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, running := s.inFlight[key]
	if !running {
		o = &opening{done: make(chan struct{})}
		s.inFlight[key] = o
	}
	o.users.Add(1)
	return o, !running
}

func (s *sharedStates) finish(key openingKey) {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.inFlight[key].done)
	delete(s.inFlight, key)
}

func (o *opening) release() {
	if o.users.Add(-1) == 0 && o.err == nil {
		o.state.close()
	}
}
