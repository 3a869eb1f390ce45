package router

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// An operation that its context has ended says so, and a write whose outcome is unknown says that as well.
func TestAnOperationThatItsContextEndsMatchesTheContextsError(t *testing.T) {
	ambiguous := wire.Response{Code: wire.Ambiguous, Payload: []byte("deadline passed before it was committed")}
	for _, tc := range []struct {
		name     string
		op       wire.Op
		response any
		after    time.Duration // until the node answers
		cancel   bool
		kind     error
	}{
		{"write without an answer", put, silent{}, 0, false, ErrAmbiguous},
		{"write that is cancelled", put, silent{}, 0, true, ErrAmbiguous},
		{"write that the node gives up at its time-out", put, ambiguous, 910 * time.Millisecond, false, ErrAmbiguous},
		{"write that breaks off earlier", put, errBroke, 0, false, ErrAmbiguous},
		{"read without an answer", get, silent{}, 0, false, ErrUnavailable},
		{"read that is cancelled", get, silent{}, 0, true, ErrUnavailable},
		{"write that nobody takes", put, wire.Response{Code: wire.Busy}, 0, false, ErrOverloaded},
		{"write that has no leader", put, aLost, 0, false, ErrUnavailable},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := New(Config{Directory: newWorld(0), Sender: &late{script: script{responses: []any{tc.response}}, after: tc.after}})
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				want := context.DeadlineExceeded
				if tc.cancel {
					want = context.Canceled
					time.AfterFunc(300*time.Millisecond, cancel)
				}
				_, err := r.Do(ctx, tc.op)
				if !errors.Is(err, tc.kind) {
					t.Errorf("%v, want %v", err, tc.kind)
				}
				if ended := tc.response != errBroke; errors.Is(err, want) != ended {
					t.Errorf("%v matches %v: %t, want %t", err, want, !ended, ended)
				}
				synctest.Wait()
			})
		})
	}
}

// late is a script whose answers take a while.
type late struct {
	script
	after time.Duration
}

func (l *late) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	if l.after == 0 {
		l.script.Send(ctx, to, op, done)
		return
	}
	time.AfterFunc(l.after, func() { l.script.Send(ctx, to, op, done) })
}

// A pause that would reach past the deadline does not end an operation early: what comes back shortly before the end still
// serves it.
func TestAnOperationUsesItsWholeDeadline(t *testing.T) {
	for _, refusal := range []wire.Response{{Code: wire.Busy, Arg: 2000}, aLost, {Code: wire.DiskFull}} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(0)
			free := time.Now().Add(1900 * time.Millisecond)
			s := senderFunc(func(_ base.StoreID, _ *wire.Op, done func(wire.Response, error)) {
				if time.Now().Before(free) {
					done(refusal, nil)
					return
				}
				done(aOK, nil)
			})
			r := New(Config{Directory: w, Sender: s})
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			if _, err := r.Do(ctx, put); err != nil {
				t.Errorf("after %s: %v", refusal.Code, err)
			}
		})
	}
}

type senderFunc func(to base.StoreID, op *wire.Op, done func(wire.Response, error))

func (f senderFunc) Send(_ context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	f(to, op, done)
}

// explaining is a cluster whose node 1 says why it cannot serve, while the others are down.
type explaining struct{ *world }

func (explaining) Send(_ context.Context, to base.StoreID, _ *wire.Op, done func(wire.Response, error)) {
	if to == 1 {
		done(wire.Response{Code: wire.Unavailable, Payload: []byte("the true cause")}, nil)
		return
	}
	done(wire.Response{}, ErrNotSent)
}

func TestAnErrorNamesTheCauseWhicheverReplicaWasAskedLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := explaining{newWorld(0)}
		r, last := New(Config{Directory: s, Sender: s}), map[base.StoreID]bool{}
		for timeout := time.Second; len(last) < 3 && timeout < time.Minute; timeout += 50 * time.Millisecond {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			_, err := r.Do(ctx, wire.Op{Code: wire.OpPut, Key: key(0)})
			cancel()
			e, ok := errors.AsType[*Error](err)
			if !ok || !errors.Is(err, ErrUnavailable) || strings.Count(err.Error(), "the true cause") != 1 {
				t.Fatal(err)
			}
			last[e.Store] = true
		}
		if len(last) < 3 {
			t.Errorf("only %v were asked last", last)
		}
	})
}
