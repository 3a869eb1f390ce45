package isolation

import (
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// milli is a millisecond in versions.
const milli = wire.TimestampSecond / 1000

// testClock has a wall clock that only the test moves. Its other clock stands still, so no request ever times out.
type testClock struct{ wall atomic.Int64 }

func (c *testClock) Boot() time.Duration { return time.Hour }
func (c *testClock) Wall() time.Time     { return time.UnixMilli(c.wall.Load()) }

// leader owns a Shard as package shard does, with the real state machine. In place of Raft it has a list of entries, which the test
// applies when it likes. Its tests run in virtual time, so the timers of the queues never fire between two steps.
type leader struct {
	Shard
	t       *testing.T
	store   Store
	clock   testClock
	engine  *engine.Engine
	machine *apply.Machine

	status  Status
	applied Applied
	ceiling uint64

	inbox   []write
	log     []*proposal
	changes []change // all that were applied
	asked   int      // calls of LogEntry
}

// write is an operation on its way to the log.
type write struct {
	op     wire.Op
	waiter Waiter  // may be nil
	intent *Intent // may be nil
}

type proposal struct {
	entry  Entry
	data   []byte
	writes []write
}

type change struct {
	key     string
	version uint64
}

func (l *leader) Store() *Store                    { return &l.store }
func (l *leader) Status() Status                   { return l.status }
func (l *leader) Applied() Applied                 { return l.applied }
func (l *leader) BelowCeiling(version uint64) bool { return l.status.Leads && version <= l.ceiling }
func (l *leader) NotLeader() wire.Response         { return wire.Response{Code: wire.NotLeader} }
func (l *leader) Watched() bool                    { return false }
func (l *leader) Wake()                            {}
func (l *leader) LogEntry()                        { l.asked++ }

const testShard = 7

// newLeader returns a shard of all user keys, whose ceiling covers every version.
func newLeader(t *testing.T) *leader {
	e, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS()})
	if err != nil {
		t.Fatal(err)
	}
	l := &leader{t: t, engine: e, status: Status{Epoch: 1, Term: 1, Leads: true}, applied: Applied{Term: 1}, ceiling: wire.NoChange}
	l.store = Store{
		Clock: &l.clock, Queued: new(atomic.Int64), GroupQueue: 1 << 20, StoreQueue: 1 << 20,
		Busy:   func(string, uint64) wire.Response { return wire.Response{Code: wire.Busy} },
		Waited: func(wire.OpCode, time.Duration) {},
	}
	d := &base.Descriptor{Shard: testShard, Start: base.UserStart(), End: []byte{base.SpaceUser + 1}, Epoch: base.Epoch{Version: 1}}
	l.machine = apply.New(e, d, engine.AppliedState{Term: 1})
	l.machine.Observe = func(c apply.Change) { l.changes = append(l.changes, change{string(c.Key[1:]), c.Version}) }
	l.Init(l)
	t.Cleanup(func() {
		l.status.Leads = false
		l.Close()
		if err := e.Close(); err != nil {
			t.Error(err)
		}
	})
	return l
}

func op(code wire.OpCode, key string) wire.Op {
	return wire.Op{Code: code, Shard: testShard, Version: 1, Key: base.UserKey([]byte(key))}
}

func spanOf(key string) wire.Span { return wire.SpanOf(base.UserKey([]byte(key))) }

func batchOf(key string) wire.Op {
	o := op(wire.OpBatch, key)
	o.Value = (&wire.Sub{Code: wire.OpPut, Key: o.Key, Value: []byte("batch")}).Append(nil)
	return o
}

func attemptID(attempt int) wire.TxnID { return wire.TxnID{6: byte(attempt >> 8), 7: byte(attempt)} }

func prepareOf(attempt int, key string) wire.Op {
	o := op(wire.OpPrepare, key)
	o.Value = (&wire.Participant{ID: attemptID(attempt), Spans: []wire.Span{spanOf(key), spanOf(key)}, Steps: batchOf(key).Value}).Encode()
	return o
}

func resolveOf(attempt int, version uint64) wire.Op {
	o, id := op(wire.OpResolve, "a"), attemptID(attempt)
	o.Value, o.Arg = id[:], version
	return o
}

func readOf(key string, mode wire.PastMode, at uint64) wire.Op {
	o := op(wire.OpGet, key)
	o.Past, o.At = mode, at
	return o
}

// outcome is a Waiter that keeps its response.
type outcome struct {
	wire.Response
	done bool
}

func (o *outcome) Complete(_ uint64, resp wire.Response) { o.Response, o.done = resp, true }

func (o *outcome) request() Request { return Request{Epoch: 1, Deadline: 2 * time.Hour, Waiter: o} }

// send takes a write to the inbox, now or in its turn.
func (l *leader) send(o wire.Op) *outcome {
	out := &outcome{}
	req := out.request()
	req.Raw = o.Append(nil)
	req.Enqueue = func(w Waiter, _ time.Duration) (wire.Response, bool) {
		l.inbox = append(l.inbox, write{op: o, waiter: w})
		return wire.Response{}, true
	}
	l.RaiseFloor(o.LeastVersion())
	if l.Passes(&o) {
		l.Pass(&o, func() (wire.Response, bool) { return req.Enqueue(out, 0) })
	} else if resp, ok := l.Write(&o, req, l.clock.Boot()); !ok {
		out.Complete(0, resp)
	}
	return out
}

// intend locks a key for a put, or returns nil.
func (l *leader) intend(key string) *Intent {
	o := batchOf(key)
	return l.Intend(o.Footprint(), o.Value, 0)
}

// commit takes the put of an intent to the inbox.
func (l *leader) commit(in *Intent, key string) *outcome {
	o, out := batchOf(key), &outcome{}
	o.Flags, o.Arg = wire.FlagFixedVersion, in.Version()
	l.Pass(&o, func() (wire.Response, bool) {
		l.inbox = append(l.inbox, write{op: o, waiter: out, intent: in})
		return wire.Response{}, true
	})
	return out
}

func (w *write) complete(resp wire.Response) {
	if w.intent != nil {
		w.intent.Decided(resp)
	}
	if w.waiter != nil {
		w.waiter.Complete(0, resp)
	}
}

// propose makes one entry of the inbox.
func (l *leader) propose() {
	p, inbox := &proposal{}, l.inbox
	l.inbox = nil
	for _, w := range inbox {
		if w.intent != nil && !w.intent.Admit(p.entry.Ops, l.status.Term) {
			w.complete(wire.Response{Code: wire.Sealed})
			continue
		}
		p.entry.Ops, p.writes = w.op.Append(p.entry.Ops), append(p.writes, w)
	}
	if len(p.writes) == 0 {
		return
	}
	h := wire.EntryHeader{Kind: wire.EntryData, Timestamp: wire.TimestampAt(l.clock.Wall())}
	if floor, intent, ok := l.Propose(&p.entry, h.Timestamp); ok {
		p.writes = slices.Insert(p.writes, 0, write{op: wire.RaiseOp(testShard, floor, intent)})
	}
	h.Count = uint32(len(p.writes))
	p.data = h.Append(nil)
	for _, w := range p.writes {
		p.data = w.op.Append(p.data)
	}
	l.log = append(l.log, p)
}

// begin applies the oldest entry up to the commit of its rows. The result publishes it.
func (l *leader) begin() (publish func()) {
	p := l.log[0]
	l.log = l.log[1:]
	var responses []wire.Response
	b := l.engine.NewBatch()
	defer b.Close()
	e := raftpb.Entry{Index: l.machine.Applied().Index + 1, Term: l.status.Term, Data: p.data}
	if err := l.machine.Apply(b, []raftpb.Entry{e}, func(_, _ int, _ uint64, resp wire.Response) { responses = append(responses, resp) }); err != nil {
		l.t.Fatal(err)
	}
	st := l.machine.Applied()
	if logged := l.store.Logged(); logged < st.Timestamp {
		l.t.Fatalf("the store has logged up to %d, but the shard is at %d", logged, st.Timestamp)
	}
	l.Announce(l.machine.Participants())
	if err := l.engine.Commit(b, false); err != nil {
		l.t.Fatal(err)
	}
	return func() {
		l.applied = Applied{Timestamp: st.Timestamp, Term: st.Term, OpenIntent: st.Atomic.OpenIntent}
		if l.Publish() {
			l.Advance()
		}
		p.entry.End()
		for i, resp := range responses {
			p.writes[i].complete(resp)
		}
	}
}

// settle proposes and applies until nothing is left. That includes the delayed Resolve requests.
func (l *leader) settle() {
	l.ensureLocks().resolves.flush()
	for l.propose(); len(l.log) > 0; l.propose() {
		l.begin()()
	}
}

// do applies a write that must succeed, and returns its version.
func (l *leader) do(o wire.Op) uint64 {
	l.t.Helper()
	out := l.send(o)
	l.settle()
	if !out.done || out.Code != wire.OK {
		l.t.Fatalf("%s: done %t with %s %s", o.Code, out.done, out.Code, out.Payload)
	}
	return out.Arg
}

// passage is a read that has tried to pass the gate.
type passage struct {
	Gate
	row     uint64 // the version of the present row
	refusal wire.Response
	ok      bool
}

// read takes a get through the gate.
func (l *leader) read(o wire.Op) (p passage) {
	if p.refusal, p.ok = l.Enter(&p.Gate, &o); !p.ok {
		return p
	}
	h, _, _, err := l.engine.Get(o.Key, nil)
	if err != nil {
		l.t.Fatal(err)
	}
	p.Opened()
	if !p.Free() {
		p.refusal, p.ok = p.Check(o.Span(), h.Version)
	}
	p.row = max(h.Version, p.Committed.Version)
	return p
}

func (p *passage) needsEntry() bool { return !p.ok && p.refusal.Flags&wire.FlagDue != 0 }
func (p *passage) locked() bool     { return !p.ok && !p.needsEntry() }

// await has a read wait that has met a lock.
func (l *leader) await(o wire.Op) *outcome {
	out := &outcome{}
	l.Await(&o, out.request())
	return out
}

// logEntry takes an operation to the inbox that only raises the timestamp.
func (l *leader) logEntry() { l.inbox = append(l.inbox, write{op: wire.RaiseOp(testShard, 0, 0)}) }
