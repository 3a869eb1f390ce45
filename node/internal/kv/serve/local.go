package serve

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

// Sender is the Sender of the node's own router. Operations for this node go straight to the store, others to the batched
// stream of their node.
type Sender struct {
	// Tracer makes the spans of sampled local operations. It is set before the first Send; nil: tracing is off.
	Tracer *Tracer
	// Batches is set before the first Send too.
	Batches Coordinator
	// Scans schedules the scans of clients, and is set before the first Send too. If it is nil, they run at once.
	Scans *scanqueue.Queue

	self  base.StoreID
	store *shard.Store
	mux   *router.Mux
	clock clock.Clock
	reads *readQueue
}

// NewSender returns the Sender of the node self.
func NewSender(self base.StoreID, store *shard.Store, mux *router.Mux, c clock.Clock) *Sender {
	return &Sender{self: self, store: store, mux: mux, clock: c, reads: &readQueue{}}
}

// Wait waits for the local reads that go on, once the store has ended.
func (l *Sender) Wait() { l.reads.running.Wait() }

// Send implements router.Sender.
func (l *Sender) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Answer, error)) {
	if isClientGet(op) {
		l.Scans.NoteGet()
	}
	l.dispatch(ctx, to, op, done)
}

func (l *Sender) dispatch(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Answer, error)) {
	if f := fenceOf(ctx, op); f != nil {
		l.sendFenced(ctx, f, to, op, done)
		return
	}
	l.send(ctx, to, op, done)
}

func (l *Sender) send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Answer, error)) {
	if to != l.self {
		l.mux.Send(ctx, to, op, done)
		return
	}
	timeout := cmp.Or(time.Duration(op.Timeout)*time.Millisecond, defaultOpTimeout)
	deadline := l.clock.Boot() + timeout
	raw := op.Append(make([]byte, 0, op.Size()))
	var stages *shard.Trace
	if op.Trace != nil && l.Tracer != nil {
		stages, done = l.traceLocal(op, done)
	}
	if op.Code == wire.OpTransact {
		var own wire.Op
		_, _, _ = wire.DecodeOp(raw, &own) // encoded here
		own.Low = op.Low
		coordinate(l.store, l.Batches, l.clock, own, clientOf(ctx), func(a wire.Answer) { done(a, nil) })
		return
	}
	if op.Code.IsWrite() {
		l.store.Write([]shard.WriteRequest{{
			Shard: op.Shard, Version: op.Version, Raw: raw, Deadline: deadline, Waiter: localWrite(done), Trace: stages, Low: op.Low,
		}})
		return
	}
	r := &localRead{l: l, deadline: deadline, done: done}
	if _, _, err := wire.DecodeOp(raw, &r.op); err != nil {
		done(wire.Answer{Code: wire.Invalid, Payload: []byte(err.Error())}, nil)
		return
	}
	r.op.Restoring = op.Restoring
	if op.Owner != 0 && op.ReadsPage() && l.Scans != nil {
		r.op.Owner, r.op.Low = op.Owner, op.Low
		page := pageOf(l.store, &r.op, timeout)
		page.Recoded, page.Read = true, r.runInTurn
		r.page = &page
	}
	req := readRequest(&r.op, 0, deadline, r)
	req.Trace = stages
	l.store.ReadIndex([]shard.ReadRequest{req})
}

// SendMany implements router.ManySender.
func (l *Sender) SendMany(ctx context.Context, to base.StoreID, ops []*wire.Op, dones []func(wire.Answer, error)) {
	if slices.ContainsFunc(ops, isClientGet) {
		l.Scans.NoteGet()
	}
	if to != l.self && !slices.ContainsFunc(ops, func(op *wire.Op) bool { return fenceOf(ctx, op) != nil }) {
		l.mux.SendMany(ctx, to, ops, dones)
		return
	}
	for i, op := range ops {
		l.dispatch(ctx, to, op, dones[i])
	}
}

// Cancel implements router.Canceler: a local operation has always been handed over.
func (l *Sender) Cancel(to base.StoreID, req uint64) bool {
	return to != l.self && l.mux.Cancel(to, req)
}

type localWrite func(wire.Answer, error)

// Complete implements shard.Waiter.
func (w localWrite) Complete(_ uint64, a wire.Answer) { w(a, nil) }

// localRead is a read that waits for its confirmation. It then reads the engine on another goroutine, because Complete must not
// block the worker of the store.
type localRead struct {
	l        *Sender
	op       wire.Op
	page     *scanqueue.Page // nil for a get, and for a scan of the cluster itself
	deadline time.Duration
	done     func(wire.Answer, error)
}

// Complete implements shard.Waiter.
func (r *localRead) Complete(_ uint64, a wire.Answer) {
	if a.Code != wire.OK {
		r.done(a, nil)
		return
	}
	if r.page == nil {
		r.l.reads.add(r)
		return
	}
	r.l.reads.running.Add(1)
	r.l.Scans.Submit(*r.page)
}

func (r *localRead) runInTurn(maxBytes int) scanqueue.Result {
	buf, result := takeTurn(r.l.store, r.op, r.l.clock.Boot() < r.deadline, maxBytes)
	r.page.Again = true // it is only submitted again after a wait for a lock or an expired row
	result.Respond = func() {
		defer r.l.reads.running.Done()
		r.respond(buf)
	}
	return result
}

func (r *localRead) run() {
	if r.op.ReadsPage() {
		buf, _ := readPage(r.l.store, r.op, 0)
		r.respond(buf)
		return
	}
	r.respond(r.l.store.Read(&r.op, rpc.GetBuffer(getBuffer)))
}

// respond ends the read with an encoded response, or has it run again once a lock or an expired row is gone. It does not block.
func (r *localRead) respond(buf []byte) {
	var out wire.Answer
	if _, err := wire.DecodeAnswer(bytes.Clone(buf), &out); err != nil {
		out = wire.Answer{Code: wire.Failed, Payload: []byte(err.Error())}
	}
	rpc.PutBuffer(buf)
	if out.Flags&wire.FlagLocked == 0 {
		r.done(out, nil)
		return
	}
	r.op.NoteWait(&out)
	r.l.store.AwaitLocks(&r.op, &out, readRequest(&r.op, 0, r.deadline, r))
}

// readQueue runs confirmed reads. A new goroutine for each read would spend more time on growing its stack than on reading a cached
// row, so a goroutine that has finished a read takes the next one.
//
// INVARIANT: while reads wait, a goroutine has been started that has not taken a read yet. So no read waits for another one, even
// if that one waits for the disk. TestNoLocalReadWaitsForAnother tests this.
type readQueue struct {
	running sync.WaitGroup

	mu       sync.Mutex
	waiting  []runner
	starting bool // a goroutine has been started, and has not looked at the queue yet
}

// runner is a confirmed read.
type runner interface{ run() }

func (q *readQueue) add(r runner) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiting = append(q.waiting, r)
	q.startLocked()
}

func (q *readQueue) startLocked() {
	if len(q.waiting) > 0 && !q.starting {
		q.starting = true
		q.running.Go(q.work)
	}
}

func (q *readQueue) work() {
	ctxutil.GrowStack()
	q.mu.Lock()
	for q.starting = false; len(q.waiting) > 0; {
		r := q.waiting[0]
		q.waiting[0], q.waiting = nil, q.waiting[1:]
		q.startLocked()
		q.mu.Unlock()
		r.run()
		q.mu.Lock()
	}
	q.mu.Unlock()
}

// IndexAsker asks leaders on other nodes for the read indexes of local followers. It sends the questions as operations on
// the batched stream to the node. They share frames, the queue of the stream bounds them, and a hanging node is noticed.
type IndexAsker struct {
	Mux     *router.Mux
	Cluster base.ClusterID
}

// AskIndex implements shard.IndexAsker.
func (a *IndexAsker) AskIndex(
	to base.StoreID, shard base.ShardID, start []byte, timeout time.Duration, done func(wire.Answer, error),
) {
	op := wire.Op{
		Code: wire.OpReadIndex, Shard: shard, Key: start, Timeout: uint32(max(1, timeout/time.Millisecond)),
		Arg: uint64(to), Value: a.Cluster[:],
	}
	a.Mux.Send(context.Background(), to, &op, done)
}

// AskTimestamp implements shard.TimestampAsker.
func (a *IndexAsker) AskTimestamp(to base.StoreID, timeout time.Duration, done func(wire.Answer, error)) {
	op := wire.TimestampOp(0)
	op.Timeout = uint32(max(1, timeout/time.Millisecond))
	a.Mux.Send(context.Background(), to, &op, done)
}

// wrongIndexTarget says why a question for a read index is not meant for this node, "" if it is. Another node, even one of
// another cluster, may have taken over an address. Its read index would prove nothing.
func (m *Member) wrongIndexTarget(op *wire.Op) string {
	if op.Arg == uint64(m.Node) && string(op.Value) == string(m.Cluster[:]) {
		return ""
	}
	return fmt.Sprintf("the node here is %s of cluster %s", m.Node, m.Cluster)
}
