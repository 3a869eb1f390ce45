package router

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// interceptor is a Sender that answers some operations in place of its world, and keeps all.
type interceptor struct {
	*world
	ops     []wire.Op
	respond func(n int, op *wire.Op) *wire.Response // nil result: the world answers
}

func (s *interceptor) Send(_ context.Context, _ base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	s.ops = append(s.ops, *op)
	if resp := s.respond(len(s.ops)-1, op); resp != nil {
		done(*resp, nil)
		return
	}
	done(s.serveLocked(s.leader[op.Shard], op), nil)
}

func intercepted(w *world, respond func(n int, op *wire.Op) *wire.Response) (*Router, *interceptor) {
	s := &interceptor{world: w, respond: respond}
	return New(Config{Directory: w, Sender: s, Sessions: true, CrossShard: true}), s
}

func putsOf(keys ...int) (steps []byte) {
	for _, k := range keys {
		steps = (&wire.Sub{Code: wire.OpPut, Key: key(k)}).Append(steps)
	}
	return steps
}

func TestWritesAreRepeatedUnderOneSession(t *testing.T) {
	ok, lost, expired := wire.Response{}, wire.Response{Code: wire.Ambiguous}, wire.Response{Code: wire.Expired, Arg: 77}
	put := wire.Op{Code: wire.OpPut, Key: key(1)}
	prepare := wire.Op{Code: wire.OpPrepare, Key: key(1), Value: (&wire.Participant{Spans: []wire.Span{wire.SpanOf(key(1))}, Steps: putsOf(1)}).Encode()}
	same := func(first, last wire.Op) bool { return last.HasSession() && last.Session == first.Session }
	for name, c := range map[string]struct {
		op        wire.Op
		responses []wire.Response
		want      error
		check     func(first, last wire.Op) bool
	}{
		"lost twice":         {put, []wire.Response{lost, lost, ok}, nil, same},
		"lost, then refused": {put, []wire.Response{lost, {Code: wire.Invalid}}, ErrAmbiguous, same},
		"lost, then expired": {put, []wire.Response{lost, expired}, ErrAmbiguous, same},
		"a wrong clock":      {put, []wire.Response{expired, ok}, nil, func(_, last wire.Op) bool { return last.Session.Born == 77 }},
		"a Prepare is lost":  {prepare, []wire.Response{lost}, ErrAmbiguous, func(_, last wire.Op) bool { return !last.HasSession() }},
		"a wide batch is lost": {wire.Op{Code: wire.OpBatch, Value: putsOf(1, 7)}, []wire.Response{lost, ok}, nil, func(first, last wire.Op) bool {
			return same(first, last) && last.Code == wire.OpTransact && last.Flags&^first.Flags == wire.FlagResent
		}},
	} {
		r, s := intercepted(newWorld(10, 5), func(n int, _ *wire.Op) *wire.Response { return &c.responses[n] })
		_, err := r.Do(t.Context(), c.op)
		if !errors.Is(err, c.want) || errors.Is(err, ErrInvalid) || len(s.ops) != len(c.responses) || !c.check(s.ops[0], s.ops[len(s.ops)-1]) {
			t.Errorf("%s: %v after %+v", name, err, s.ops)
		}
	}
}

func TestACopyOfADeleteRangeCoversTheSameKeysAfterASplit(t *testing.T) {
	w := newWorld(10)
	r, s := intercepted(w, func(n int, _ *wire.Op) *wire.Response {
		if n > 0 {
			return nil
		}
		w.splitLocked(key(5))
		return &wire.Response{Code: wire.Ambiguous}
	})
	_, err := r.DeleteRange(t.Context(), key(1), key(9))
	last := s.ops[len(s.ops)-1]
	if err != nil || last.Session != s.ops[0].Session || fmt.Sprint(last.Footprint().Writes) != fmt.Sprint(s.ops[0].Footprint().Writes) {
		t.Errorf("%v after %+v", err, s.ops)
	}
}

func TestDivideNoticesThatAScannedRangeWasMerged(t *testing.T) {
	w := newWorld(10, 3, 6)
	r, _ := intercepted(w, func(int, *wire.Op) *wire.Response { return nil })
	check := wire.CheckRange(key(1), key(5), 4, 7)
	steps := append(check.Append(nil), putsOf(8, 2)...)
	for _, want := range []string{"[0 2][0] [0][] [1][] ", "[0 2][] [1][] "} {
		pieces, err := r.Divide(t.Context(), steps)
		got := ""
		for _, p := range pieces {
			got += fmt.Sprintf("%v%v ", p.Indexes, p.Torn)
		}
		if err != nil || got != want {
			t.Errorf("steps and torn ones by piece: %s, want %s: %v", got, want, err)
		}
		w.mergeLocked(key(1))
	}
}

func TestASlotServesOneWriteAtATime(t *testing.T) {
	var p slotPool
	var out []wire.Session
	for i := range uint64(200) {
		if out = append(out, p.take()); out[i].Slot != out[0].Slot+i {
			t.Fatalf("write %d has slot %d, the first one %d", i, out[i].Slot, out[0].Slot)
		}
	}
	p.giveBack(out[130])
	p.giveBack(out[63])
	for _, i := range []int{63, 130} {
		if s := p.take(); s.Slot != out[i].Slot || s.Sequence != 2 {
			t.Errorf("%+v, want the slot of write %d and its next number", s, i)
		}
	}
}
