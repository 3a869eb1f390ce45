package apply

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/wire"
)

const today = 1000 * sessionAge

func inSession(o wire.Op, slot, sequence, born uint64) wire.Op {
	o.Flags, o.Session = o.Flags|wire.FlagSession, wire.Session{Slot: slot, Sequence: sequence, Born: born}
	return o
}

func attemptID(n int) wire.TxnID { return wire.TxnID{6: byte(n >> 8), 7: byte(n)} }

// prepareOp returns the Prepare of a primary whose span is the whole shard.
func prepareOp(attempt int, session wire.Session, steps ...wire.Sub) wire.Op {
	d := testDescriptor()
	p := wire.Participant{ID: attemptID(attempt), Session: session, Spans: []wire.Span{{Start: d.Start, End: d.End}}, Steps: batchOp(steps...).Value}
	return op(wire.OpPrepare, "b", string(p.Encode()))
}

func attemptOp(code wire.OpCode, attempt int, arg uint64) wire.Op {
	id := attemptID(attempt)
	o := op(code, "b", string(id[:]))
	o.Arg = arg
	return o
}

func rangeStep(lo, hi string, rows uint32, newest uint64) wire.Sub {
	return wire.CheckRange(base.UserKey([]byte(lo)), base.UserKey([]byte(hi)), rows, newest)
}

// want applies one operation at a timestamp, and checks its code.
func (s *store) want(code wire.Code, timestamp uint64, o wire.Op) wire.Response {
	s.tb.Helper()
	resp := s.apply([]raftpb.Entry{s.next(timestamp, o)}, true)[0][0]
	if resp.Code != code {
		s.tb.Fatalf("%s: %s %q, want %s", o.Code, resp.Code, resp.Payload, code)
	}
	return resp
}

func TestACopyOfAWriteGetsItsFirstResponse(t *testing.T) {
	s := newStore(t)
	create := inSession(ifVersion(op(wire.OpPut, "c", "first"), 0), 1, 1, today)
	lost := inSession(batchOp(step(wire.OpPut, "d", "never"), step(wire.OpCheckAbsent, "c", "")), 2, 1, today)
	first := []wire.Response{s.want(wire.OK, today, create), s.want(wire.ConditionFailed, today, lost)}
	s.want(wire.OK, today, op(wire.OpDelete, "c", ""))
	s.crash(0, 1)
	for i, o := range []wire.Op{create, lost} {
		first[i].Flags = wire.FlagRecorded
		if resp := s.want(first[i].Code, today, o); !reflect.DeepEqual(resp, first[i]) {
			t.Errorf("the copy got %+v, the first one %+v", resp, first[i])
		}
	}
	s.want(wire.OK, today, inSession(op(wire.OpDelete, "e", ""), 1, 2, today))
	s.want(wire.Ambiguous, today, create)
	stored, _ := s.engine.Sessions(testShard)
	var f golden.File
	f.Add("an unused slot, an OK and a failed condition", stored[0].Data)
	f.Check(t, "session.golden")
	s.want(wire.OK, today, batchOp(rangeStep("b", "g", 0, 0)))
}

func TestNoCopyOutlivesItsRecord(t *testing.T) {
	s := newStore(t)
	put := func(slot, born uint64) wire.Op {
		return inSession(op(wire.OpPut, "c", "v"), slot*wire.SlotsPerRecord, 1, born)
	}
	records := func() int { all, _ := s.engine.Sessions(testShard); return len(all) }
	version := s.want(wire.OK, today, put(1, today)).Arg
	if resp := s.want(wire.OK, today+sessionAge-1, put(1, today)); resp.Arg != version {
		t.Error("the write has happened again within the hour")
	}
	const later = today + 3*sessionAge
	if s.want(wire.Expired, later, put(1, today)); records() != 0 {
		t.Error("an old record is left")
	}
	told := s.want(wire.Expired, later, put(2, later+sessionAge)).Arg // a clock that is ahead
	s.want(wire.OK, later, put(2, told))

	var many []wire.Op
	for i := range uint64(maxSessions) {
		many = append(many, put(10+i, told+1+i))
	}
	s.apply([]raftpb.Entry{s.next(later, many...)}, false)
	if n := records(); n != maxSessions/2+1 {
		t.Errorf("%d records of %d slots", n, len(many))
	}
	s.want(wire.Expired, later, many[0])
	if resp := s.want(wire.OK, later, many[len(many)-2]); resp.Flags != wire.FlagRecorded {
		t.Error("a recent write has happened again")
	}
	if a, err := s.m.SplitAtomic(1024); err != nil || a.SessionFloor != many[len(many)-1-maxCopies/1024].Session.Born {
		t.Errorf("each of 1,024 right-hand sides inherits %+v: %v", a, err)
	}
}

func TestAPreparedPrimaryKeepsCopiesOut(t *testing.T) {
	s := newStore(t)
	session, read := wire.Session{Slot: 1, Sequence: 1, Born: today}, step(wire.OpCheckAbsent, "c", "")
	s.want(wire.OK, today, prepareOp(1, session, read))
	copies := []wire.Op{prepareOp(2, session, read), inSession(batchOp(read, step(wire.OpPut, "f", "")), 1, 1, today)}
	for _, o := range copies {
		s.want(wire.Busy, today, o)
	}
	s.want(wire.OK, today, prepareOp(3, wire.Session{}, read)) // the lock itself is shared
	s.want(wire.Busy, today, op(wire.OpDeleteRange, "b", "d"))
	s.want(wire.OK, today, attemptOp(wire.OpResolve, 1, today+500))
	for _, o := range copies {
		if resp := s.want(wire.OK, today, o); resp.Arg != today+500 || resp.Flags != wire.FlagRecorded {
			t.Errorf("%s after the commit: %+v", o.Code, resp)
		}
	}
}

func TestASealIsFinal(t *testing.T) {
	s := newStore(t)
	put := step(wire.OpPut, "c", "v")
	s.want(wire.NotFound, today, attemptOp(wire.OpSeal, 5, 0))
	s.want(wire.OK, today, prepareOp(6, wire.Session{}, put))
	s.crash(0, 1)
	s.want(wire.Sealed, today, prepareOp(5, wire.Session{}, step(wire.OpPut, "d", "")))
	s.want(wire.OK, today, attemptOp(wire.OpForget, 6, 0)) // too early
	s.want(wire.OK, today, attemptOp(wire.OpSeal, 6, 0))
	s.want(wire.OK, today, attemptOp(wire.OpResolve, 6, today+500))
	s.want(wire.OK, today, attemptOp(wire.OpResolve, 6, 0))
	if p, _ := wire.DecodeParticipant(s.want(wire.OK, today, attemptOp(wire.OpSeal, 6, 0)).Payload); p.State != wire.ParticipantCommitted {
		t.Errorf("the participant is %s", p.State)
	}
	if resp := s.want(wire.OK, today, ifVersion(op(wire.OpPut, "c", "w"), today+500)); resp.Arg <= today+500 {
		t.Error("the version of the key has not grown")
	}
	if s.want(wire.OK, today, attemptOp(wire.OpForget, 6, 0)); s.m.Participants() != nil {
		t.Error("a record is left")
	}
}

func TestParticipantsFollowTheirKeys(t *testing.T) {
	s := newStore(t)
	s.want(wire.OK, today, prepareOp(1, wire.Session{}, rangeStep("b", "e", 0, 0), step(wire.OpDeleteRange, "c", "f"), step(wire.OpPut, "e", "")))
	left, right := testDescriptor(), testDescriptor()
	left.End, right.Start = []byte("\x02d"), []byte("\x02d")
	l, r := s.m.Participants().Within(left), s.m.Participants().Within(right)
	for want, participants := range map[string]*Participants{
		"prepared {[{b d}] [{c d}]}": l,
		"piece {[{d e}] [{d f}]}":    (*Participants)(nil).Merge(r),
		"prepared {[{b e}] [{c f}]}": l.Merge(r),
	} {
		p := participants.Locked()[0]
		if got := strings.ReplaceAll(fmt.Sprintf("%s {%s %s}", p.State, p.Locks.Reads, p.Locks.Writes), "\x02", ""); got != want || len(participants.All()) != 1 {
			t.Errorf("%s, want %s", got, want)
		}
	}
}

// One replica applies entry by entry and has no cache. The other takes many at once, has a tiny cache, and restarts.
func TestCutsDoNotShowInSessionsAndParticipants(t *testing.T) {
	rng := rand.New(rand.NewPCG(5, 6))
	key := func() string { return string(rune('b' + rng.IntN(5))) }
	steps := func() []wire.Sub {
		all := []wire.Sub{
			rangeStep(key(), "g", rng.Uint32N(3), 2*today), step(wire.OpCheckPresent, key(), ""), step(wire.OpDeleteRange, key(), "g"),
			step(wire.OpPut, key(), "v"), step(wire.OpPut, key(), "4"), numberStep(wire.OpAdd, key(), 1),
			withTTL(step(wire.OpPutFor, key(), "7"), rng.Uint64N(600)), withTTL(step(wire.OpTouch, key(), ""), 300), step(wire.OpAppend, key(), "0"),
		}
		return []wire.Sub{all[rng.IntN(len(all))], all[3+rng.IntN(len(all)-3)]}
	}
	var log []raftpb.Entry
	timestamp, attempt := uint64(today), 3
	for i := range uint64(3000) {
		timestamp += rng.Uint64N(sessionAge / 20)
		session := wire.Session{Slot: 1 + 3*rng.Uint64N(40), Sequence: 1 + i/100 + rng.Uint64N(2), Born: timestamp - rng.Uint64N(2*sessionAge)}
		ops := []wire.Op{inSession(batchOp(steps()...), session.Slot, session.Sequence, session.Born)}
		switch rng.IntN(6) {
		case 0, 1:
			attempt++
			ops = []wire.Op{prepareOp(attempt, session, steps()...), attemptOp(wire.OpResolve, attempt-1, rng.Uint64N(2)*timestamp)}
		case 2:
			ops = []wire.Op{attemptOp(wire.OpSeal, attempt+rng.IntN(2), 0), attemptOp(wire.OpForget, attempt-rng.IntN(3), 0), expireOp(key())}
		}
		log = append(log, entry(engine.InitialIndex+1+i, engine.InitialTerm, timestamp, ops...))
	}
	state := func(s *store) string {
		s.checkIndex()
		sessions, _ := s.engine.Sessions(testShard)
		parts, _ := s.engine.Participants(testShard)
		return fmt.Sprintf("%s%v %v %x", s.dump(), s.m.Applied().Atomic, sessions, parts)
	}
	one, many, cache, codes := newStore(t), newStore(t), NewSessionCache(1), map[wire.Code]int{}
	for len(log) > 0 {
		n := min(len(log), 1+rng.IntN(60))
		if rng.IntN(4) == 0 {
			many.load()
		}
		many.m.Sessions = cache
		for i, got := range many.apply(log[:n], false) {
			if want := one.apply(log[i:i+1], false)[0]; !reflect.DeepEqual(got, want) {
				t.Fatalf("entry %d: %+v, alone %+v", log[i].Index, got, want)
			}
			codes[got[0].Code]++
		}
		if log = log[n:]; state(one) != state(many) {
			t.Fatalf("the replicas differ:\n%s\n%s", state(one), state(many))
		}
	}
	if len(codes) != 7 || one.engine.ExpiredRows() == 0 {
		t.Errorf("the log has not met all responses: %v", codes)
	}
}
