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

// exact reports whether a reader of the state is strictly serializable.
func (s *state) exact() bool { return s.past == nil || s.past.Exact }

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

// purpose says who needs a state.
type purpose uint8

const (
	forRead  purpose = iota // any state, at any cost
	forView                 // an exact state, if all shards respond
	forTrial                // a serializable state, if all shards respond and no writer has to pause
)

// probeTimeout is how long a transaction waits for shards that it may not need.
const probeTimeout = time.Second

// failureLasts is how long transactions do not probe the same keys again after a denial, or after a shard has not responded. They would
// only fill the audit log, or wait for a shard that they may not need.
const failureLasts = 10 * time.Second

type probeFailure struct {
	key   lineKey
	err   error
	until time.Time
}

// openPast is Router.OpenPast within the time that a purpose is worth. It sets s.past, and may remove silent shards from s.spans.
func (db *DB) openPast(ctx context.Context, s *state, key lineKey) (err error) {
	if f := db.states.failure.Load(); f != nil && f.key == key && time.Now().Before(f.until) {
		return f.err
	}
	timeout := db.timeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline)
	}
	if key.purpose != forRead {
		timeout = min(timeout/2, probeTimeout)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	spans := s.spans
	if key.hasty {
		spans, err = db.router.Responding(ctx, spans)
	}
	if err == nil {
		s.spans = spans
		s.past, err = db.router.OpenPast(ctx, spans, key.purpose == forView)
		if err == nil && key.purpose == forTrial && !s.past.Serializable {
			s.past.Close()
			s.past, err = nil, router.ErrUnsettled
		}
	}
	if errors.Is(err, ErrDenied) || (key.purpose != forRead && errors.Is(err, context.DeadlineExceeded)) {
		db.states.failure.Store(&probeFailure{key, err, time.Now().Add(failureLasts)})
	}
	return err
}

// openState finds a state of some spans of the Range. It takes a read snapshot only if it has to.
func (r *Range) openState(ctx context.Context, spans wire.Spans, key lineKey) (*state, error) {
	s := &state{spans: spans}
	err := r.db.openPast(ctx, s, key)
	if err == nil {
		return s, nil
	}
	snapshotHelps := errors.Is(err, ErrDenied) || errors.Is(err, ErrInvalid) || errors.Is(err, router.ErrUnsettled)
	if key.purpose == forTrial || !snapshotHelps {
		return nil, opError("read", r.lo, err)
	}
	s.snapshot, err = r.db.snapshot(ctx, s.spans, true)
	if err != nil {
		return nil, err
	}
	return s, nil
}

// sharedStates lets the concurrent transactions on the same keys share a state. A state must be younger than the calls that use it. So
// the callers that arrive while one is being opened wait together, and one of them opens the next for all.
type sharedStates struct {
	failure atomic.Pointer[probeFailure] // the last one

	mu    sync.Mutex
	lines map[lineKey]*line
}

type lineKey struct {
	keys    string
	purpose purpose
	hasty   bool // the state leaves out the shards that do not respond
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
func (r *Range) shareState(ctx context.Context, spans wire.Spans, p purpose, hasty bool) (_ *state, release func(), _ error) {
	key := lineKey{fmt.Sprintf("%x", spans), p, hasty}
	for {
		l, o, release := r.db.states.join(key)
		opener := false
		select {
		case l.turn <- struct{}{}:
			opener = r.db.states.begin(l, o)
			if opener {
				o.state, o.err = r.openState(ctx, spans, key)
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
	if o.users > 0 {
		return nil
	}
	return o.state
}
