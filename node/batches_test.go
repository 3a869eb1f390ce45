package node

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/txn"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/router/mux"
)

// createAll returns a batch under a session of its own that makes keys which must be absent. It fails if it runs twice.
func createAll(slot int, keys ...string) wire.Op {
	op := wire.Op{
		Code: wire.OpBatch, Flags: wire.FlagSession, Key: base.UserKey([]byte(keys[0])),
		Session: wire.Session{Slot: uint64(slot), Sequence: 1, Born: wire.TimestampAt(time.Now())},
	}
	for _, k := range keys {
		for _, code := range []wire.OpCode{wire.OpCheckAbsent, wire.OpPut} {
			op.Value = (&wire.Sub{Code: code, Key: base.UserKey([]byte(k))}).Append(op.Value)
		}
	}
	return op
}

// losesFirst is a Sender that loses its first operation, so that the router sends the next as a copy.
type losesFirst struct {
	router.Sender
	lost bool
}

func (s *losesFirst) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	if !s.lost {
		s.lost = true
		done(wire.Response{}, mux.ErrBroken)
		return
	}
	s.Sender.Send(ctx, to, op, done)
}

// sendCopy sends a write as a client does that does not know what an earlier copy has done.
func sendCopy(t *testing.T, p *proc, op wire.Op) wire.Response {
	t.Helper()
	m := p.member()
	resp, err := router.New(router.Config{Directory: m.routes, Sender: &losesFirst{Sender: m.local}, CrossShard: true}).Do(testContext(t), op)
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

// versionOfAll returns the one version that all keys of a batch have, 0 if all are absent.
func versionOfAll(t *testing.T, p *proc, op wire.Op) (version uint64) {
	t.Helper()
	for i, s := range wire.Steps(op.Value) {
		resp, err := p.member().router.Do(testContext(t), wire.Op{Code: wire.OpGet, Key: s.Key})
		if err != nil || i > 0 && resp.Arg != version {
			t.Fatalf("%q has version %d, the key before it %d: %v", s.Key, resp.Arg, version, err)
		}
		version = resp.Arg
	}
	return version
}

func splitByJob(p *proc, key string) {
	p.t.Helper()
	p.job(&pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey([]byte(key))}})
}

// dyingSender lets the operations of a coordinator pass up to one step, and of that step those for some shards. It keeps
// the others, which may arrive long after.
type dyingSender struct {
	router.Sender
	step   wire.OpCode
	shards int // a bit for each of the three

	mu   sync.Mutex
	sent int // of that step
	dead chan struct{}
	late []wire.Op
}

func (s *dyingSender) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case ctxutil.IsClosed(s.dead):
	case op.Code != s.step:
		s.Sender.Send(ctx, to, op, done)
	default:
		if s.shards&(1<<s.sent) == 0 {
			s.late = append(s.late, *op)
		} else {
			s.Sender.Send(ctx, to, op, func(wire.Response, error) {})
		}
		if s.sent++; s.sent == 3 {
			close(s.dead)
		}
	}
}

// The Prepares or the Resolves reach each subset of three shards. Then one shard is split between the keys of the batches,
// and two are merged.
func TestACoordinatorMayDieAtEveryStep(t *testing.T) {
	inVirtualTime(t, testACoordinatorMayDieAtEveryStep)
}

func testACoordinatorMayDieAtEveryStep(t *testing.T) {
	p := newProc(t, "p").start()
	initAll(t, p, []*proc{p}, 3)
	settled(t, p, 3)
	m := p.member()
	type death struct {
		*dyingSender
		op       wire.Op
		response chan wire.Response
	}
	var deaths []death
	for _, step := range []wire.OpCode{wire.OpResolve, wire.OpPrepare} {
		for shards := range 8 {
			n := fmt.Sprint(len(deaths))
			d := death{
				&dyingSender{Sender: m.local, step: step, shards: shards, dead: make(chan struct{})},
				createAll(1+len(deaths), "k000/"+n, "k001/"+n, "k002/a"+n, "k002/z"+n), make(chan wire.Response, 1),
			}
			r := router.New(router.Config{Directory: m.routes, Sender: d})
			rt, err := r.Locate(testContext(t), d.op.Key)
			if err != nil {
				t.Fatal(err)
			}
			op := d.op
			op.Code, op.Shard, op.Version = wire.OpTransact, rt.Desc.Shard, rt.Desc.Epoch.Version
			c := txn.New(txn.Config{Node: 9, Store: m.store, Router: r, Clock: m.clock, Logger: slog.New(slog.DiscardHandler)})
			c.Coordinate(op, "", func(resp wire.Response) { d.response <- resp })
			select {
			case <-d.dead:
			case <-testContext(t).Done():
				t.Fatalf("no %s was sent: %+v", step, <-d.response)
			}
			c.Drain(0)
			deaths = append(deaths, d)
		}
	}
	splitByJob(p, "k002/m")
	mergeFirst(t, p)
	for _, d := range deaths {
		told, version := <-d.response, versionOfAll(t, p, d.op)
		if told.Code == wire.OK && version != told.Arg || d.step == wire.OpPrepare && d.shards != 7 && version != 0 {
			t.Errorf("%s reached shards %03b: the client was told %s %d, the keys have %d", d.step, d.shards, told.Code, told.Arg, version)
		}
		again := sendCopy(t, p, d.op)
		for _, op := range d.late {
			_, _ = m.router.Do(testContext(t), op) // whatever it is told, it must change nothing
		}
		if again.Code != wire.OK || version != 0 && again.Arg != version || versionOfAll(t, p, d.op) != again.Arg {
			t.Errorf("%s reached shards %03b: a copy was told %s %d, the keys had %d", d.step, d.shards, again.Code, again.Arg, version)
		}
	}
	eventually(t, "all records go, though no coordinator has sent a Forget", func(context.Context) error {
		if left := m.store.Participants(); len(left) > 0 {
			return fmt.Errorf("%s has %+v", left[0].Shard, left[0].Participants.All()[0].Participant)
		}
		return nil
	})
}

// overtakingSender reports the second Prepare as lost, and delivers it right after the first Resolve has been applied.
type overtakingSender struct {
	router.Sender
	prepares int
	late     *wire.Op
}

func (s *overtakingSender) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	if op.Code == wire.OpPrepare {
		if s.prepares++; s.prepares == 2 {
			late := *op
			s.late = &late
			done(wire.Response{}, mux.ErrBroken)
			return
		}
	}
	if late := s.late; op.Code == wire.OpResolve && late != nil {
		s.late = nil
		s.Sender.Send(ctx, to, op, func(resp wire.Response, err error) {
			go s.Sender.Send(ctx, to, late, func(wire.Response, error) { done(resp, err) })
		})
		return
	}
	s.Sender.Send(ctx, to, op, done)
}

func TestAnAbortEndsAPrepareThatItHasOvertaken(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p").start()
		initAll(t, p, []*proc{p}, 2)
		settled(t, p, 2)
		m := p.member()
		sendCopy(t, p, createAll(1, "a"))
		sender := &overtakingSender{Sender: m.local}
		r := router.New(router.Config{Directory: m.routes, Sender: sender})
		op := createAll(2, "a", "x") // its first participant is refused
		rt, err := r.Locate(testContext(t), op.Key)
		if err != nil {
			t.Fatal(err)
		}
		op.Code, op.Shard, op.Version = wire.OpTransact, rt.Desc.Shard, rt.Desc.Epoch.Version
		c := txn.New(txn.Config{Node: 9, Store: m.store, Router: r, Clock: m.clock, Logger: slog.New(slog.DiscardHandler)})
		var told wire.Response
		c.Coordinate(op, "", func(resp wire.Response) { told = resp })
		c.Drain(time.Minute)
		if told.Code != wire.ConditionFailed || sender.prepares != 2 || sender.late != nil {
			t.Fatalf("the client was told %+v after %d Prepares", told, sender.prepares)
		}
		if left := m.store.Contended(); len(left) > 0 {
			t.Errorf("%s still has locks after the coordinator has finished", left[0].Shard)
		}
	})
}

func TestACopyOfAWriteHappensOnceWhateverBecomesOfItsShard(t *testing.T) {
	inVirtualTime(t, testACopyOfAWriteHappensOnceWhateverBecomesOfItsShard)
}

func testACopyOfAWriteHappensOnceWhateverBecomesOfItsShard(t *testing.T) {
	p := newProc(t, "p").start()
	initAll(t, p, []*proc{p}, 2)
	settled(t, p, 2)
	// In one shard, in two, in one on the right, and one that fails on a key that is removed afterwards.
	writes := []wire.Op{createAll(1, "a", "c"), createAll(2, "d", "x"), createAll(3, "y"), createAll(4, "e", "y")}
	var first []wire.Response
	for _, op := range writes {
		first = append(first, sendCopy(t, p, op))
	}
	if _, err := p.member().router.DeleteRange(testContext(t), base.UserStart(), base.UserEnd()); err != nil || first[3].Code != wire.ConditionFailed {
		t.Fatal(err, first)
	}
	check := func(after string) {
		t.Helper()
		for i, op := range writes {
			if resp := sendCopy(t, p, op); resp.Code != first[i].Code || resp.Arg != first[i].Arg || versionOfAll(t, p, op) != 0 {
				t.Fatalf("after %s a copy of write %d got %+v, the first one %+v", after, i, resp, first[i])
			}
		}
	}
	check("nothing")
	splitByJob(p, "b")
	check("a split")
	mergeFirst(t, p)
	d, _ := mergeFirst(t, p)
	check("merges")
	p.kill(0, 1)
	settled(t, p.start(), 1)
	check("a crash")

	joined := newProc(t, "joined")
	joined.join = []string{p.Addr()}
	joined.start()
	p.job(&pb.JobSpec{Kind: "move", ShardId: uint64(d.Shard), FromNode: 1, ToNode: 2})
	check("a move by a snapshot")
}
