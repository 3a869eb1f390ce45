package apply

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func replayOp(epoch uint64, r wire.Replay, steps ...wire.Sub) wire.Op {
	o := op(wire.OpReplay, "b", "")
	r.Steps = batchOp(steps...).Value
	o.Arg, o.Value = epoch, r.Append(nil)
	return o
}

// Rule H8.
func TestAShardRejectsTheReplayOfAnEarlierEpoch(t *testing.T) {
	s := newStore(t)
	resp := s.want(wire.OK, 10, replayOp(2, wire.Replay{Floor: 500}, step(wire.OpPut, "c", "new"), step(wire.OpPut, "x", "beyond the shard")))
	if resp.Arg != 501 || string(resp.Payload) != string(testDescriptor().End) || strings.Contains(s.dump(), "beyond") {
		t.Errorf("version %d, end %q, rows %s", resp.Arg, resp.Payload, s.dump())
	}
	s.crash(0, 1)
	if resp := s.want(wire.ConditionFailed, 11, replayOp(1, wire.Replay{}, step(wire.OpPut, "c", "old"))); resp.Arg != 2 {
		t.Errorf("the rejection names the epoch %d", resp.Arg)
	}
	s.wantRow("c", "new")
}

func TestAClosedSpanTakesOnlyReplays(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, 10, replayOp(1, wire.Replay{Action: wire.SetClosed, Keys: wire.UserSpan([]byte("c"), []byte("e"))}))
	s.crash(0, 1)
	for _, o := range []wire.Op{
		op(wire.OpPut, "c", "x"), op(wire.OpDelete, "d", ""), op(wire.OpDeleteRange, "b", "f"), batchOp(step(wire.OpPut, "b", "x"), step(wire.OpPut, "d", "x")),
	} {
		s.want(wire.Invalid, 11, o)
	}
	s.want(wire.OK, 12, batchOp(step(wire.OpCheckAbsent, "c", ""), step(wire.OpPut, "e", "x")))
	s.want(wire.OK, 13, replayOp(1, wire.Replay{}, step(wire.OpPut, "c", "replayed")))
	s.want(wire.OK, 14, replayOp(2, wire.Replay{Action: wire.SetClosed}))
	s.want(wire.OK, 15, op(wire.OpPut, "c", "x"))

	closed, opened := engine.ClosedSpan{Epoch: 1, Start: "a", End: "z"}, engine.ClosedSpan{Epoch: 2}
	if newerClosed(closed, opened) != opened || newerClosed(opened, closed) != opened {
		t.Error("a merge closes the keys of a promoted standby again")
	}
}

// Rule K11.
func TestAShardRejectsAFencedBatchWithALowerToken(t *testing.T) {
	fenced := func(token uint64, steps ...wire.Sub) wire.Op {
		o := op(wire.OpFenced, "b", "")
		o.Arg = token
		for _, s := range steps {
			o.Value = s.Append(o.Value)
		}
		return o
	}
	s := newStore(t)
	s.want(wire.OK, 10, fenced(2, step(wire.OpPut, "c", "first")))
	s.want(wire.OK, 11, fenced(2, step(wire.OpPut, "c", "second")))
	s.want(wire.OK, 12, fenced(3))
	s.crash(0, 1)
	if resp := s.want(wire.ConditionFailed, 13, fenced(2, step(wire.OpDelete, "c", ""))); resp.Arg != 3 {
		t.Errorf("the rejection names the token %d", resp.Arg)
	}
	s.want(wire.Invalid, 14, fenced(3, step(wire.OpCheckAbsent, "d", "")))
	s.wantRow("c", "second")
}

// Rule G4.
func TestTheKeysOfARestoreTakeOnlyReplays(t *testing.T) {
	s := newStore(t)
	keys := func(start, end string) wire.Span { return wire.UserSpan([]byte(start), []byte(end)) }
	s.want(wire.OK, 10, replayOp(1, wire.Replay{Action: wire.BeginRestore, Keys: keys("c", "d")}))
	s.want(wire.OK, 11, replayOp(2, wire.Replay{Action: wire.BeginRestore, Keys: keys("e", "f")}))
	s.crash(0, 1)
	s.want(wire.Invalid, 12, op(wire.OpPut, "c", "x"))
	s.want(wire.Invalid, 13, batchOp(step(wire.OpCheckAbsent, "e", ""), step(wire.OpPut, "d", "x")))
	s.want(wire.OK, 14, op(wire.OpPut, "d", "x"))
	s.want(wire.OK, 15, replayOp(3, wire.Replay{Action: wire.EndRestore, Keys: keys("c", "d")}))
	s.want(wire.ConditionFailed, 16, replayOp(1, wire.Replay{Action: wire.BeginRestore, Keys: keys("c", "d")}))
	s.want(wire.OK, 17, op(wire.OpPut, "c", "x"))
	s.want(wire.Invalid, 18, op(wire.OpPut, "e", "x"))
}

// A split copies the keys of restores. Those that a shard has for its neighbour may be outdated by the time of a merge.
func TestAMergeKeepsEachShardsOwnKeysOfRestores(t *testing.T) {
	left, right := testDescriptor(), testDescriptor()
	left.End, right.Start = base.UserKey([]byte("d")), base.UserKey([]byte("d"))
	var closed, open engine.AppliedState
	keys := wire.Spans{wire.UserSpan([]byte("c"), []byte("e"))}
	closed.Atomic.Restoring = keys.Pack()
	for name, c := range map[string]struct {
		left, right engine.AppliedState
		want        wire.Spans
	}{
		"both":      {closed, closed, keys},
		"the left":  {closed, open, keys.Within(left.Start, left.End)},
		"the right": {open, closed, keys.Within(right.Start, right.End)},
	} {
		if got := MergeStates(left, &c.left, &c.right, &wire.CommitMerge{Right: right}).Atomic.Restoring; got != c.want.Pack() {
			t.Errorf("%s closed: the merged shard has %q", name, got.Unpack())
		}
	}
}
