package apply

import (
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/wire"
)

func TestARaiseExpiresNoRow(t *testing.T) {
	s := newStore(t)
	row := step(wire.OpPutUntil, "c", "v")
	row.Arg = 200
	s.want(wire.OK, 100, batchOp(row))
	check := batchOp(step(wire.OpCheckPresent, "c", ""))
	if resp := s.apply([]raftpb.Entry{s.next(150, wire.RaiseOp(testShard, 900, 0), expireOp("c"), check)}, true)[0][2]; resp.Code != wire.OK || resp.Arg <= 900 {
		t.Errorf("a condition on the row has the result %s at version %d", resp.Code, resp.Arg)
	}
}

func TestAnIntentStaysOpenOnlyWhileEachEntryOfItsTermNamesIt(t *testing.T) {
	s := newStore(t)
	naming := func() raftpb.Entry { return s.next(0, wire.RaiseOp(testShard, 111, 110), op(wire.OpPut, "d", "")) }
	for name, end := range map[string]func() raftpb.Entry{
		"a write":     func() raftpb.Entry { return s.next(0, op(wire.OpPut, "d", "")) },
		"an election": func() raftpb.Entry { return raftpb.Entry{Index: s.m.Applied().Index + 1, Term: s.m.Applied().Term + 1} },
	} {
		s.apply([]raftpb.Entry{naming()}, true)
		s.crash(0, 1)
		before := s.m.Applied().Atomic.OpenIntent
		s.apply([]raftpb.Entry{end()}, true)
		if before != 110 || s.m.Applied().Atomic.OpenIntent != 0 {
			t.Errorf("the open intent is %d, and %d after %s", before, s.m.Applied().Atomic.OpenIntent, name)
		}
	}
}

func TestAFixedVersionMayLieBelowTheTimestamp(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, 500, op(wire.OpPut, "d", ""))
	batch := batchOp(step(wire.OpPut, "c", "v"))
	batch.Flags, batch.Arg = wire.FlagFixedVersion, 110
	if got := s.want(wire.OK, 500, batch).Arg; got != 110 {
		t.Errorf("the batch has version %d", got)
	}
	s.want(wire.OK, 500, ifVersion(op(wire.OpDelete, "c", ""), 110))
}

func TestABatchRaisesTheTimestampOfAShardThatItOnlyReads(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, 100, prepareOp(1, wire.Session{}, step(wire.OpCheckAbsent, "c", "")))
	s.want(wire.OK, 100, attemptOp(wire.OpResolve, 1, 900))
	if got := s.want(wire.OK, 100, op(wire.OpPut, "c", "")).Arg; got <= 900 {
		t.Errorf("a later write of the key has version %d", got)
	}
}

// Rule N7. A cluster that was rebuilt changes its voters first, and logs its floor before that.
func TestTheTimestampsThatARaiseSkipsAreKnown(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, 100, op(wire.OpPut, "c", ""))
	at := s.m.Applied()
	s.apply([]raftpb.Entry{
		entry(at.Index+1, at.Term+1, 0, wire.RaiseOp(testShard, 300, 0)),
		entry(at.Index+2, at.Term+1, 500, wire.RaiseOp(testShard, 700, 0), op(wire.OpPut, "c", "")),
	}, true)
	for timestamp, want := range map[uint64]bool{100: false, 200: true, 300: false, 400: true, 600: true, 701: false} {
		if _, skipped := s.m.Skips().Find(timestamp); skipped != want {
			t.Errorf("%d was skipped: %t", timestamp, skipped)
		}
	}
}
