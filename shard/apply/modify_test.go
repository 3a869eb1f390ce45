package apply

import (
	"fmt"
	"math"
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/wire"
)

const second = wire.TimestampSecond

func numberStep(code wire.OpCode, key string, n int64) wire.Sub {
	return step(code, key, string(wire.Number(n)))
}

func withTTL(s wire.Sub, seconds uint64) wire.Sub {
	s.Arg = 1000 * seconds
	return s
}

func expireOp(key string) wire.Op {
	o := batchOp(step(wire.OpDelete, key, ""))
	o.Code = wire.OpExpire
	return o
}

// wantRow checks a row, written as "absent", "value" or "value until second".
func (s *store) wantRow(key, want string) {
	s.tb.Helper()
	h, value, ok, err := s.engine.Get(base.UserKey([]byte(key)), nil)
	got := string(value)
	if !ok {
		got = "absent"
	} else if h.Expiry != 0 {
		got += fmt.Sprintf(" until %d", (h.Expiry-today)/second)
	}
	if err != nil || got != want {
		s.tb.Fatalf("%s is %.40q, want %.40q: %v", key, got, want, err)
	}
}

// checkIndex checks that each row with an expiry is in the index, and returns the number of entries.
func (s *store) checkIndex() int {
	s.tb.Helper()
	entries, _ := s.engine.Expiring(engine.Expiring{}, math.MaxUint64, math.MaxInt)
	live, _, err := s.engine.PruneExpiring(entries, 1<<30)
	rows := s.dump()
	if want := strings.Count(rows, " expiry ") - strings.Count(rows, " expiry 0 "); err != nil || len(live) != want {
		s.tb.Fatalf("the index has %d of %d rows: %v", len(live), want, err)
	}
	return len(entries)
}

func TestStepsThatModifyARow(t *testing.T) {
	s := newStore(t)
	var pinned golden.File
	for i, c := range []struct {
		before string
		step   wire.Sub
		after  string // "": it fails
		cause  wire.Cause
	}{
		{"absent", numberStep(wire.OpAdd, "c", -3), "-3", 0},
		{"7", numberStep(wire.OpAdd, "c", 0), "7", 0},
		{"7", withTTL(numberStep(wire.OpAdd, "c", -7), 5), "0", 0},
		{"absent", withTTL(numberStep(wire.OpMax, "c", -2), 5), "-2 until 5", 0},
		{"9", numberStep(wire.OpMax, "c", 10), "10", 0},
		{"9", numberStep(wire.OpMin, "c", 10), "9", 0},
		{"1", numberStep(wire.OpAdd, "c", math.MaxInt64), "", wire.CauseOverflow},
		{"-1", numberStep(wire.OpAdd, "c", math.MinInt64), "", wire.CauseOverflow},
		{"1.5", numberStep(wire.OpAdd, "c", 1), "", wire.CauseNotANumber},
		{"a", step(wire.OpAppend, "c", "b"), "ab", 0},
		{strings.Repeat("a", base.MaxValueSize), step(wire.OpAppend, "c", "b"), "", wire.CauseValueSize},
		{"a", step(wire.OpPutIfGreater, "c", "aa"), "aa", 0},
		{"a", step(wire.OpPutIfGreater, "c", "a"), "", wire.CauseCondition},
		{"a", withTTL(step(wire.OpTouch, "c", ""), 9), "a until 9", 0},
		{"absent", withTTL(step(wire.OpTouch, "c", ""), 9), "", wire.CauseCondition},
		{"a", withTTL(step(wire.OpPutFor, "c", "b"), 9), "b until 9", 0},
	} {
		if s.want(wire.OK, today, op(wire.OpPut, "c", c.before)); c.before == "absent" {
			s.want(wire.OK, today, op(wire.OpDelete, "c", ""))
		}
		code := wire.OK
		if c.after == "" {
			code, c.after = wire.ConditionFailed, c.before
		}
		o := inSession(batchOp(c.step), 1, uint64(i+1), today)
		first := s.want(code, today, o)
		s.load()
		if again := s.want(code, today, o); string(again.Payload) != string(first.Payload) {
			t.Errorf("case %d: the response is %x, and that of its copy %x", i, first.Payload, again.Payload)
		}
		if code != wire.OK && wire.FailureOf(first.Payload).Cause != c.cause {
			t.Errorf("case %d: %s", i, wire.FailureOf(first.Payload).Cause)
		}
		s.wantRow("c", c.after)
		pinned.Add(fmt.Sprintf("%d: %s, then its answer", i, c.step.Code), first.Append(o.Value))
	}
	expire := expireOp("c")
	pinned.Add("expire", expire.Append(nil))
	pinned.Check(t, "modify.golden")
}

func TestARowExpiresByTheLogAlone(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, 2*today, op(wire.OpPut, "b", "")) // of a leader whose clock was years ahead
	put := s.want(wire.OK, today, batchOp(withTTL(step(wire.OpPutFor, "c", "1"), 5)))
	s.want(wire.OK, today+second, ifVersion(op(wire.OpPut, "c", "2"), put.Arg))
	s.want(wire.OK, today+second, batchOp(numberStep(wire.OpAdd, "c", 1)))
	s.want(wire.OK, today+5*second, expireOp("c"))
	s.wantRow("c", "3 until 5")
	s.want(wire.OK, today+5*second, batchOp(withTTL(step(wire.OpTouch, "c", ""), 5)))
	s.want(wire.OK, today+6*second, expireOp("c")) // proposed before the Touch was applied
	s.wantRow("c", "3 until 10")

	var changes []Change
	s.m.Observe = func(c Change) { changes = append(changes, c) }
	s.want(wire.ConditionFailed, today+11*second, batchOp(step(wire.OpPut, "d", ""), step(wire.OpCheckPresent, "c", "")))
	s.want(wire.ConditionFailed, today, batchOp(step(wire.OpCheckPresent, "c", ""))) // the next leader's clock is behind
	s.wantRow("d", "absent")
	if len(changes) != 1 || changes[0].Kind != ChangeExpire || s.m.Removed() != changes[0].Version {
		t.Errorf("changes %+v, last removal at %d", changes, s.m.Removed())
	}
	if n := s.checkIndex(); n != 0 || s.engine.ExpiredRows() != 1 {
		t.Errorf("%d entries are left, %d rows counted", n, s.engine.ExpiredRows())
	}
}

func TestAPreparedParticipantKeepsItsRowsAndItsResults(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, today, batchOp(withTTL(step(wire.OpPutFor, "c", "1"), 5), withTTL(step(wire.OpPutFor, "d", "1"), 5)))
	prepared := s.want(wire.OK, today, prepareOp(1, wire.Session{}, step(wire.OpCheckPresent, "c", ""), step(wire.OpDelete, "e", ""),
		numberStep(wire.OpAdd, "d", 2), withTTL(step(wire.OpTouch, "d", ""), 20)))
	s.load()
	s.want(wire.OK, today+9*second, expireOp("c"))
	s.wantRow("c", "1 until 5")
	s.want(wire.Busy, today+9*second, prepareOp(2, wire.Session{}, step(wire.OpCheckPresent, "c", "")))
	s.want(wire.ConditionFailed, today+9*second, prepareOp(3, wire.Session{}, rangeStep("c", "d", 1, 2*today)))
	s.want(wire.OK, today+9*second, attemptOp(wire.OpResolve, 1, prepared.Arg))
	s.wantRow("d", "3 until 20")
	s.want(wire.OK, today+9*second, expireOp("c"))
	s.wantRow("c", "absent")
}

func TestWhatAnEntryCopiesIsBounded(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, today, op(wire.OpPut, "c", strings.Repeat("a", base.MaxValueSize)))
	touch := withTTL(step(wire.OpTouch, "c", ""), 5)
	resp := s.want(wire.ConditionFailed, today, batchOp(touch, touch, touch, touch, touch))
	if f := wire.FailureOf(resp.Payload); f.Cause != wire.CauseBatchSize || f.Step != 3 {
		t.Errorf("step %d: %s", f.Step, f.Cause)
	}
	two := batchOp(touch, touch)
	e := s.next(today, two, two, two, op(wire.OpPut, "d", ""))
	got := s.apply([]raftpb.Entry{e}, false)[0]
	if got[1].Code != wire.OK || got[2].Code != wire.Busy || got[3].Code != wire.OK || !wire.EntryCopiesRows(e.Data) {
		t.Errorf("%+v", got)
	}
}
