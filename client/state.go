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

func valuesOf(answers []wire.Answer, err error) ([]Value, error) {
	values := make([]Value, len(answers))
	for i := range answers {
		if a := &answers[i]; a.Code == wire.OK {
			values[i] = Value{Bytes: a.Payload, Version: a.Arg}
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
		err := s.snapshot.scan(ctx, span, o, func(row Row) bool {
			return yield(wire.Row{Key: base.UserKey(row.Key), Value: row.Value, Version: row.Version}, nil)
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
	switch {
	case errors.Is(err, router.ErrOutdated) && tx.retried: // its function takes ErrConflict for the result of IfValue
		err = fmt.Errorf("%w: %w", ErrUnavailable, err)
	case errors.Is(err, router.ErrOutdated):
		err = fmt.Errorf("%w: %w", ErrConflict, err)
	case errors.Is(err, router.ErrHistoryLost):
		err = fmt.Errorf("%w: %w", ErrSnapshotLost, err)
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
		if s.past, err = r.db.router.OpenPast(ctx, s.spans, true); err == nil {
			return s, nil
		} else if !snapshotHelps(err) {
			return nil, opError("read", r.lo, err)
		}
	}
	s.snapshot, err = r.db.snapshot(ctx, s.spans, true)
	return s, err
}

// snapshotHelps reports whether a read snapshot may succeed after an error of OpenPast. It needs rights only on the keys that are read.
func snapshotHelps(err error) bool {
	return errors.Is(err, ErrDenied) || errors.Is(err, router.ErrUnsettled)
}

// deniedLately reports whether a probe was denied a moment ago. More of them would only fill the audit log.
func (s *sharedStates) deniedLately() bool {
	at := s.denied.Load()
	return at != nil && time.Since(*at) < 10*time.Second
}

// sharedStates lets the concurrent transactions on the same keys share a state. A state must be younger than the calls that use it. So
// the callers that arrive while one is being opened wait together, and one of them opens the next for all.
type sharedStates struct {
	denied atomic.Pointer[time.Time]

	mu    sync.Mutex
	lines map[lineKey]*line
}

type lineKey struct {
	keys string
	kind stateKind
}

type stateKind struct {
	hasty   bool // the state leaves out the shards that do not respond
	lasting bool // it is a snapshot, which needs no history
}

type line struct {
	turn  chan struct{} // capacity 1: held while a state is being opened
	next  *opening      // that has not begun, or nil
	users int
}

type opening struct {
	done  chan struct{} // closed once the fields below users are set
	users int

	state     *state
	err       error
	abandoned bool // its opener has run out of time, which says nothing to the others
}

// shareState is openState for concurrent callers. Unless it fails, the caller must call release.
func (r *Range) shareState(ctx context.Context, spans wire.Spans, kind stateKind) (_ *state, release func(), _ error) {
	key := lineKey{fmt.Sprintf("%x", spans), kind}
	for {
		l, o, release := r.db.states.join(key)
		opener := false
		select {
		case l.turn <- struct{}{}:
			opener = r.db.states.begin(l, o)
			if opener {
				o.state, o.err = r.openState(ctx, spans, kind)
				o.abandoned = errors.Is(o.err, context.Canceled) || outOfTime(ctx)
				close(o.done)
			}
			<-l.turn
		case <-o.done:
		case <-ctx.Done():
			release()
			return nil, nil, opError("read", r.lo, fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err()))
		}
		if o.err == nil {
			return o.state, release, nil
		}
		release()
		if opener || !o.abandoned {
			return nil, nil, o.err
		}
	}
}

// outOfTime reports whether a deadline is so close that the router makes no further attempt.
func outOfTime(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) < 100*time.Millisecond
}

func (s *sharedStates) join(key lineKey) (l *line, o *opening, release func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l = s.lines[key]; l == nil {
		l = &line{turn: make(chan struct{}, 1)}
		s.lines[key] = l
	}
	if l.next == nil {
		l.next = &opening{done: make(chan struct{})}
	}
	o = l.next
	l.users++
	o.users++
	return l, o, func() {
		if unused := s.leave(key, o); unused != nil {
			unused.close()
		}
	}
}

// begin reports whether the caller, who has the turn, is the one to open o. Otherwise o is done.
func (s *sharedStates) begin(l *line, o *opening) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l.next != o {
		return false
	}
	l.next = nil
	return true
}

// leave returns the state of o if the caller was its last user.
func (s *sharedStates) leave(key lineKey, o *opening) *state {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.lines[key]
	l.users--
	o.users--
	if l.users == 0 {
		delete(s.lines, key)
	}
	if o.users > 0 || o.err != nil {
		return nil
	}
	return o.state
}
