package apply

import (
	"fmt"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/wire"
)

func stampedStep(code wire.OpCode, random, arg uint64) wire.Sub {
	suffixes := wire.NewSuffixes(random)
	key, _ := suffixes.Placeholder([]byte("c/"))
	return wire.Sub{Code: code, Key: key, Value: []byte("v"), Arg: arg}
}

func TestAPreparedStampedPutLocksOnlyTheKeysThatItCanGet(t *testing.T) {
	s := newStore(t)
	put := stampedStep(wire.OpStampUntil, 0, 0)
	keyAt := func(version uint64) string { return string(wire.StampedKey(put.Key, version)[1:]) }
	s.want(wire.OK, today, prepareOp(1, wire.Session{}, put))
	s.crash(0, 1)
	s.want(wire.OK, today, prepareOp(2, wire.Session{}, stampedStep(wire.OpStampUntil, 8, 0)))
	s.want(wire.OK, today, batchOp(stampedStep(wire.OpStampUntil, 16, 0)))
	s.want(wire.OK, today, op(wire.OpDeleteRange, "c/", keyAt(today-1)))
	s.want(wire.Busy, today, op(wire.OpDelete, keyAt(today+500), ""))
	s.want(wire.Busy, today, batchOp(rangeStep("c/", "c0", 1, today+500)))
	for attempt := 1; attempt <= 2; attempt++ { // with one version
		s.want(wire.OK, today, attemptOp(wire.OpResolve, attempt, today+500))
	}
	s.want(wire.OK, today, batchOp(rangeStep("c/", "c0", 3, today+500), checkVersion(keyAt(today+500), today+500)))
}

func TestStampedPutsAreGolden(t *testing.T) {
	var file golden.File
	s := newStore(t)
	steps := []wire.Sub{stampedStep(wire.OpStampUntil, 0, 0), stampedStep(wire.OpStampUntil, 8, 2*today), stampedStep(wire.OpStampFor, 16, 1000)}
	for i, o := range []wire.Op{batchOp(steps...), prepareOp(1, wire.Session{}, steps...), attemptOp(wire.OpResolve, 1, today+500)} {
		e := s.next(today, o)
		s.apply([]raftpb.Entry{e}, true)
		file.Add(fmt.Sprint("entry ", i), e.Data)
		file.Text(fmt.Sprint("state ", i), s.dump())
	}
	file.Check(t, "stamped.golden")
}
