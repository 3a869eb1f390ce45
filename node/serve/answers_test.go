package serve

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// newAnswers has room for one read of size 1.
func newAnswers(gone func(string, time.Duration) bool) *answerBudget {
	return &answerBudget{limit: 1, gone: gone}
}

func (a *answerBudget) one() *heldAnswer { return &heldAnswer{all: a, bytes: 1} }

func TestAReadWithoutAResultGivesItsRoomBack(t *testing.T) {
	a := newAnswers(nil)
	slow, quick := a.one(), a.one()
	if err := errors.Join(a.admit(t.Context(), slow), a.admit(t.Context(), quick)); err != nil {
		t.Fatal(err)
	}
	done := make(chan error)
	go func() { done <- slow.resultArrived(t.Context()) }() // it waits for its turn now
	for waiting := 0; waiting == 0 && t.Context().Err() == nil; runtime.Gosched() {
		a.mu.Lock()
		waiting = a.mu.waiting.Len()
		a.mu.Unlock()
	}
	quick.release()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	slow.release()
	if a.mu.used != 0 {
		t.Errorf("%d in use", a.mu.used)
	}
}

func TestAClientThatDoesNotReadLosesItsConnection(t *testing.T) {
	asked := ""
	a := newAnswers(func(from string, still time.Duration) bool { asked = from; return still > 0 })
	unread := a.one()
	unread.from = "x"
	if err := a.admit(t.Context(), unread); err != nil {
		t.Fatal(err)
	}
	unread.shrink(1)
	next := a.one()
	if err := a.admit(t.Context(), next); err != nil || asked != "x" {
		t.Fatalf("%v, asked for %q", err, asked)
	}
	unread.release() // once the collector has found it
	if a.mu.used != 1 {
		t.Errorf("%d in use", a.mu.used)
	}
}

func TestAReadGivesUpWithItsCaller(t *testing.T) {
	a := newAnswers(nil)
	first := a.one()
	if err := errors.Join(a.admit(t.Context(), first), first.resultArrived(t.Context())); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := a.admit(ctx, a.one()); err == nil || a.mu.waiting.Len() != 0 {
		t.Fatalf("%v, %d wait", err, a.mu.waiting.Len())
	}
}

func TestOnePrincipalLeavesRoomForTheAnswersOfOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := &answerBudget{limit: 4, gone: func(string, time.Duration) bool { return false }} // its clients read very slowly
		admitted, refused := make(chan *heldAnswer, 10), make(chan error, 10)
		read := func(principal string) {
			h := a.one()
			h.principal = principal
			if err := a.admit(t.Context(), h); err != nil {
				refused <- err
				return
			}
			h.shrink(1)
			admitted <- h
		}
		for range 6 {
			go read("greedy")
		}
		if synctest.Wait(); len(admitted) != 3 {
			t.Fatalf("one principal has %d of 4", len(admitted))
		}
		go read("modest")
		if synctest.Wait(); len(admitted) != 4 {
			t.Fatal("another principal has to wait")
		}
		(<-admitted).release()
		if synctest.Wait(); len(admitted) != 4 {
			t.Fatal("the room that a principal has freed does not go to its next read")
		}
		for range 2 {
			if err := <-refused; !strings.Contains(err.Error(), "responses to greedy") {
				t.Error(err)
			}
		}
		for range 4 {
			(<-admitted).release()
		}
		if s := a.mu.shares["greedy"]; a.mu.used != 0 || s.used != 0 || s.waiting.Len() != 0 {
			t.Errorf("%d in use, %d by the principal, %d waiting", a.mu.used, s.used, s.waiting.Len())
		}
	})
}
