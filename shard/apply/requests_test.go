package apply

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/wire"
)

func requestSession(n int) wire.Session {
	var id wire.RequestID
	binary.BigEndian.PutUint64(id[:], uint64(n))
	return id.Session()
}

func withRequestID(o wire.Op, n int) wire.Op {
	o.Flags, o.Session = o.Flags|wire.FlagSession, requestSession(n)
	return o
}

func rotateOp(rotations uint64) wire.Op {
	o := op(wire.OpRotate, "b", "")
	o.Arg = rotations
	return o
}

// records returns the stored sessions, participants and request records, with their keys.
func (s *store) records() (out [][]byte) {
	s.tb.Helper()
	view, err := s.engine.OpenShardView(testShard)
	if err != nil {
		s.tb.Fatal(err)
	}
	defer view.Close()
	if err := view.Records(func(k, v []byte) { out = append(out, append([]byte{}, k...), append([]byte{}, v...)) }); err != nil {
		s.tb.Fatal(err)
	}
	return out
}

func TestOnlyTwoRotationsRemoveARequestRecord(t *testing.T) {
	s := newStore(t)
	put, slot := withRequestID(op(wire.OpPut, "c", "v"), 0), inSession(op(wire.OpPut, "d", "v"), 1, 1, today)
	repeat := func(after string, timestamp uint64, o wire.Op) {
		t.Helper()
		if resp := s.want(wire.OK, timestamp, o); resp.Flags != wire.FlagRecorded {
			t.Fatalf("the write has happened again after %s", after)
		}
	}
	s.want(wire.OK, today, put)
	s.want(wire.OK, today, slot)
	var flood []wire.Op
	for n := range maxSessions + 1 {
		flood = append(flood, withRequestID(op(wire.OpDelete, "e", ""), 1+n))
	}
	s.apply([]raftpb.Entry{s.next(today, flood...)}, false)
	repeat("a flood of ids", today, put)
	repeat("a flood of ids, in a session", today, slot)
	repeat("a jump of the clock", 2*today, put)
	s.want(wire.OK, today, rotateOp(0))
	s.want(wire.OK, today, rotateOp(0))
	s.crash(0, 1)
	repeat("a rotation, its duplicate and a crash", today, put)
	s.want(wire.OK, today, rotateOp(1))
	if n := len(s.records()) / 2; n != 1 || s.m.Applied().Atomic.Generations != 0 {
		t.Errorf("%d records are left, want only the session: %+v", n, s.m.Applied().Atomic)
	}
}

func TestAPreparedBatchKeepsRepeatsOfItsRequestOut(t *testing.T) {
	s := newStore(t)
	add := step(wire.OpPut, "c", "v")
	repeat := withRequestID(batchOp(step(wire.OpPut, "b", "v")), 1) // it meets no lock
	s.want(wire.OK, today, prepareOp(1, requestSession(1), add))
	s.want(wire.Busy, today, repeat)
	s.want(wire.OK, today, attemptOp(wire.OpResolve, 1, today+5))
	if resp := s.want(wire.OK, today, repeat); resp.Arg != today+5 || resp.Flags != wire.FlagRecorded {
		t.Errorf("the repeat got %+v", resp)
	}
}

func TestAnEntryRecordsABoundedAmountOfReturnedValues(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, today, op(wire.OpPut, "c", string(make([]byte, wire.MaxReturnedValue))))
	var ops []wire.Op
	for n := range maxCopied/wire.MaxReturnedValue + 1 {
		ops = append(ops, withRequestID(batchOp(step(wire.OpCheckAbsent, "c", "")), n))
		ops[n].Flags |= wire.FlagReturnValue
	}
	e := s.next(today, ops...)
	responses := s.apply([]raftpb.Entry{e}, false)[0]
	if last := responses[len(ops)-2:]; last[0].Code != wire.ConditionFailed || last[1].Code != wire.Busy || !wire.EntryCopiesRows(e.Data) {
		t.Errorf("the last operations got %s and %s; the entry is applied alone: %t", last[0].Code, last[1].Code, wire.EntryCopiesRows(e.Data))
	}
}

func TestAMergeKeepsTheGenerationsOfBothShards(t *testing.T) {
	left := engine.AppliedState{Atomic: engine.Atomic{Rotations: 4, Generations: 1}}
	right := engine.AppliedState{Atomic: engine.Atomic{Rotations: 7, Generations: 2}}
	if a := MergeStates(testDescriptor(), &left, &right, &wire.CommitMerge{Right: testDescriptor()}).Atomic; a.Generations != 3 {
		t.Errorf("the merged shard has %+v", a)
	}
}

func TestCutsDoNotShowInRequestRecords(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	single, grouped := newStore(t), newStore(t)
	var ents []raftpb.Entry
	var want, got [][]wire.Response
	for range 400 {
		n := rng.IntN(12)
		o := withRequestID(ifVersion(op(wire.OpPut, fmt.Sprint("c", n), "v"), 0), n)
		if rng.IntN(5) == 0 {
			o = rotateOp(uint64(single.m.Applied().Atomic.Rotations))
		}
		ents = append(ents, single.next(today, o))
		want = append(want, single.apply(ents[len(ents)-1:], false)...)
	}
	for len(ents) > 0 {
		n := min(1+rng.IntN(20), len(ents))
		got, ents = append(got, grouped.apply(ents[:n], false)...), ents[n:]
	}
	if !reflect.DeepEqual(got, want) || !reflect.DeepEqual(grouped.records(), single.records()) || grouped.dump() != single.dump() {
		t.Errorf("the responses or records differ:\n%x\n%x", grouped.records(), single.records())
	}
}

func TestRequestRecordsKeepTheirBytes(t *testing.T) {
	s := newStore(t)
	failing := withRequestID(batchOp(step(wire.OpCheckAbsent, "c\x00", "")), 2)
	failing.Flags |= wire.FlagReturnValue
	var f golden.File
	for _, o := range []wire.Op{withRequestID(op(wire.OpPut, "c\x00", "v"), 1), rotateOp(0), failing} {
		f.Add(o.Code.String(), o.Append(nil))
		s.apply([]raftpb.Entry{s.next(today, o)}, false)
	}
	for i, b := range s.records() {
		f.Add(fmt.Sprint([]string{"key ", "record "}[i%2], i/2), b)
	}
	f.Check(t, "requests.golden")
}
