package serve

import (
	"bytes"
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
	"github.com/shardd/shardd/router/mux"
	"github.com/shardd/shardd/shard"
)

// Sender is the Sender of the node's own router. Operations for this node go straight to the store, others to the batched
// stream of their node.
type Sender struct {
	// Tracer makes the spans of sampled local operations. It is set before the first Send; nil: tracing is off.
	Tracer *Tracer
	// Scans schedules the scans of clients, and is set before the first Send too. If it is nil, they run at once.
	Scans *scanqueue.Queue

	backend
	self  base.StoreID
	mux   *mux.Mux
	reads *readQueue
}

// NewSender returns the Sender of the node self.
func NewSender(self base.StoreID, store *shard.Store, remote *mux.Mux, c clock.Clock) *Sender {
	return &Sender{backend: backend{store: store, clock: c}, self: self, mux: remote, reads: &readQueue{}}
}

// SetCoordinator names the coordinator, which itself needs the router. It is called before the first Send.
func (l *Sender) SetCoordinator(c Coordinator) { l.batches = c }

// Wait waits for the local reads that go on, once the store has ended.
func (l *Sender) Wait() { l.reads.running.Wait() }

// Send implements router.Sender.
func (l *Sender) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	if isClientGet(op) {
		l.Scans.NoteGet()
	}
	l.dispatch(ctx, to, op, done)
}

func (l *Sender) dispatch(ctx context.Context, to base.StoreID, op *wire.Op, done doneFunc) {
	if f := rowGuardOf(ctx, op); f != nil {
		l.sendGuarded(ctx, f, to, op, done)
		return
	}
	l.send(ctx, to, op, done)
}

func (l *Sender) send(ctx context.Context, to base.StoreID, op *wire.Op, done doneFunc) {
	if to != l.self {
		l.mux.Send(ctx, to, op, done)
		return
	}
	l.store.RaiseFloor(op.After.Version)
	r := reply{deadline: l.clock.Boot() + timeoutOf(op)}
	if op.Trace != nil && l.Tracer != nil {
		r.trace, done = l.traceLocal(op, done)
	}
	r.waiter = done
	if !op.Code.IsWrite() {
		read := l.newRead(op, r.deadline, done)
		op, r.waiter = &read.op, read
	}
	l.submitOne(ctx, *op, r)
}

// SendMany implements router.ManySender.
func (l *Sender) SendMany(ctx context.Context, to base.StoreID, ops []*wire.Op, dones []func(wire.Response, error)) {
	if slices.ContainsFunc(ops, isClientGet) {
		l.Scans.NoteGet()
	}
	if to != l.self && !slices.ContainsFunc(ops, func(op *wire.Op) bool { return rowGuardOf(ctx, op) != nil }) {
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

// localRead is a read that waits for its confirmation. It then reads the engine on another goroutine, because Complete must not
// block the worker of the store.
type localRead struct {
	l        *Sender
	op       wire.Op
	page     *scanqueue.Page // nil for a get, and for a scan of the cluster itself
	deadline time.Duration
	done     doneFunc
}

func (l *Sender) newRead(op *wire.Op, deadline time.Duration, done doneFunc) *localRead {
	r := &localRead{l: l, op: *op, deadline: deadline, done: done}
	keys, n := slices.Concat(op.Key, op.Value), len(op.Key) // a Sender may not keep the caller's
	r.op.Key, r.op.Value = keys[:n:n], keys[n:]
	if op.Owner != 0 && op.ReadsPage() && l.Scans != nil {
		page := pageOf(l.store, &r.op, timeoutOf(op))
		page.Recoded, page.Read = true, r.runInTurn
		r.page = &page
	}
	return r
}

// Complete implements shard.Waiter.
func (r *localRead) Complete(_ uint64, resp wire.Response) {
	if resp.Code != wire.OK {
		r.done(resp, nil)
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
	var out wire.Response
	if _, err := wire.DecodeResponse(buf, &out); err != nil {
		out = wire.Response{Code: wire.Failed, Payload: []byte(err.Error())}
	}
	if grown := r.op.Code == wire.OpGet && len(buf) >= responseFrame; !grown { // a large row has got a buffer of its own size
		out.Payload = bytes.Clone(out.Payload)
		rpc.PutBuffer(buf)
	}
	if out.Flags&wire.FlagLocked == 0 {
		r.done(out, nil)
		return
	}
	r.op.NoteWait(&out)
	r.l.store.AwaitLocks(&r.op, &out, readRequest(&r.op, reply{waiter: r, deadline: r.deadline}))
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

type runFunc func()

func (f runFunc) run() { f() }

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

// IndexAsker asks leaders on other nodes for the read indexes of local followers. It sends the requests as operations on
// the batched stream to the node. They share frames, the queue of the stream bounds them, and a hanging node is noticed.
type IndexAsker struct {
	Mux     *mux.Mux
	Cluster base.ClusterID
}

// AskIndex implements shard.IndexAsker.
func (a *IndexAsker) AskIndex(
	to base.StoreID, shard base.ShardID, start []byte, timeout time.Duration, done func(wire.Response, error),
) {
	op := wire.Op{
		Code: wire.OpReadIndex, Shard: shard, Key: start, Timeout: uint32(max(1, timeout/time.Millisecond)),
		Arg: uint64(to), Value: a.Cluster[:],
	}
	a.Mux.Send(context.Background(), to, &op, done)
}

// AskTimestamp implements shard.TimestampAsker.
func (a *IndexAsker) AskTimestamp(to base.StoreID, timeout time.Duration, done func(wire.Response, error)) {
	op := wire.TimestampOp()
	op.Timeout = uint32(max(1, timeout/time.Millisecond))
	a.Mux.Send(context.Background(), to, &op, done)
}

// wrongIndexTarget says why a request for a read index is not meant for this node, "" if it is. Another node, even one of
// another cluster, may have taken over an address. Its read index would prove nothing.
func (m *Member) wrongIndexTarget(op *wire.Op) string {
	if op.Arg == uint64(m.Node) && string(op.Value) == string(m.Cluster[:]) {
		return ""
	}
	return fmt.Sprintf("the node here is %s of cluster %s", m.Node, m.Cluster)
}
