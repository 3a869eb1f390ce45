package serve

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/traffic"
	"github.com/shardd/shardd/shard"
)

const (
	// responseFrame is where a frame of responses is cut while more are pending, in bytes.
	responseFrame = 64 << 10
	// streamScans bounds the scans of one stream that run or whose pages wait to be sent, since each holds a page.
	streamScans = 8
	// noSlot marks a response to an operation that took no slot.
	noSlot = ^uint64(0)
)

// opStream serves one batched stream of operations.
//
//	reader     frame -> validated operations -> Gets that need no one else are answered at once (Store.ReadNow), in one frame
//	           the rest is one submission for each frame (submit.go)
//	Complete   (store workers) -> done
//	responses    done -> frame; confirmed Gets run here, Scans in the node's scan queue; sent at 64 KiB or when nothing
//	           is pending
//
// While Gets wait for the disk, neither loop runs them (gets.go).
//
// Every operation in flight holds a slot. The slots bound what a stream may have open, whatever request ids the other
// side uses. The response loop runs in the gRPC handler of the stream, because only its return ends the stream.
type opStream struct {
	backend
	srv        *Server
	m          *Member
	class      rpc.Class
	authorizer Authorizer // nil: of a node, which may do everything
	rowGuard   RowGuard   // nil: the same
	share      *quota.Account
	s          *rpc.Stream
	wake       chan struct{} // capacity 1
	taken      chan struct{} // capacity 1: the response loop has taken what was done
	sent       prometheus.Counter
	spans      *streamSpans // nil: tracing is off
	// reading is set while the reader answers operations itself: the stream must not end meanwhile.
	reading atomic.Bool
	lastRow atomic.Int64 // see rowBuffer

	pages pageBudget

	nextTrace     time.Duration // the reader's: when a request is followed again
	nextGetSample time.Duration // the same, of Gets that are answered at once

	mu struct {
		sync.Mutex
		slots   []slot
		free    []uint64
		open    int                       // slots in use
		bytes   int                       // of their operations
		low     struct{ open, bytes int } // the part of both that low-priority operations take
		done    []finished
		gets    getQueue
		direct  int   // of done: responses without a slot
		readErr error // set once the reader has ended
		dead    bool  // nothing can be sent any more
	}

	responses struct { // owned by the response loop
		buf      []byte
		batch    []finished
		released []uint64
		followed []followed // in buf
	}
}

type slot struct {
	op    wire.Op
	size  int
	until time.Duration // nobody waits for it after that
	trace *shard.Trace
	again bool // the read has waited for a lock or an expired row
}

// finished is an operation that has its response, or a read that may now run (OK with encoded nil).
type finished struct {
	slot     uint64
	response wire.Response
	encoded  []byte        // the whole response of a read that has run elsewhere
	took     time.Duration // the look-up of such a Get
}

// acceptStream refuses a stream while the node starts or stops.
func (s *Server) acceptStream() (func(rpc.Class, *rpc.Stream) error, error) {
	m, err := s.cfg.Member()
	if err != nil {
		return nil, err
	}
	return func(class rpc.Class, ts *rpc.Stream) error { return s.serveStream(m, class, ts) }, nil
}

func (s *Server) serveStream(m *Member, class rpc.Class, ts *rpc.Stream) error {
	s.calls.enter()
	defer s.calls.leave()
	s.readers.Add(1) // until the stream is abandoned, it may start goroutines for its Gets
	defer s.readers.Done()
	st := &opStream{
		backend: backend{store: m.Store, batches: m.Batches, clock: s.cfg.Clock},

		srv: s, m: m, class: class, s: ts, wake: make(chan struct{}, 1),
		taken: make(chan struct{}, 1), sent: s.metrics.frames.WithLabelValues("out"),
		pages: pageBudget{srv: s},
	}
	if class == rpc.ClassClient {
		st.authorizer, st.share = s.cfg.Authorizer(ts.Context()), s.cfg.Account(ts.Context())
	}
	if class == rpc.ClassClient && s.cfg.RowGuard != nil {
		st.rowGuard = s.cfg.RowGuard(ts.Context())
	}
	if s.cfg.Tracer != nil {
		st.spans = newStreamSpans(s.cfg.Tracer, st)
		defer st.spans.close()
	}
	defer st.pages.release(true)
	defer st.abandon()
	s.metrics.streams.Inc()
	defer s.metrics.streams.Dec()
	// The reader ends when this handler has returned, or before; Wait joins it.
	s.readers.Go(func() {
		err := st.read()
		st.mu.Lock()
		st.mu.readErr = err
		st.mu.Unlock()
		ctxutil.Poke(st.wake)
	})
	return st.sendResponses()
}

// read takes frames until the other side closes the stream (io.EOF) or it breaks.
func (st *opStream) read() error {
	frames, ops := st.srv.metrics.frames.WithLabelValues("in"), st.srv.metrics.ops.WithLabelValues(st.class.String())
	low, err := asksLowPriority(st.s.Context())
	if err != nil {
		return err
	}
	in := inbound{low: low}
	if st.class == rpc.ClassClient {
		in.owner, in.name, in.address = wire.OwnerOf(st.share.Name()), st.share.Name(), clientOf(st.s.Context())
	}
	for {
		frame, err := st.s.Recv()
		if err != nil {
			return err
		}
		frames.Inc()
		err = in.parse(frame, st.class)
		if st.spans != nil {
			st.spans.arrive(&in)
		}
		if slices.ContainsFunc(in.ops, func(p parsed) bool { return p.op.Code.IsWrite() }) {
			in.unordered = st.m.observe(st.s.Context(), in.seen, st.class)
		}
		st.deny(&in)
		st.charge(&in)
		if in.gets {
			st.srv.scans.NoteGet()
		}
		ops.Add(float64(len(in.ops)))
		if werr := st.awaitTaken(); werr != nil {
			return werr
		}
		st.reading.Store(true) // before it looks whether the node drains
		serr := st.takeFrame(&in)
		st.reading.Store(false)
		if ctxutil.IsClosed(st.srv.cfg.Drain) {
			ctxutil.Poke(st.wake)
		}
		if serr != nil {
			return serr
		}
		if err != nil {
			return status.Errorf(codes.InvalidArgument, "operation stream: %v", err)
		}
	}
}

// awaitTaken stops the reader while too many refusals wait to be sent. Refusals hold no slot, so a client that sends
// nonsense and reads no responses could otherwise fill the memory. The flow control of gRPC then stops the client.
func (st *opStream) awaitTaken() error {
	for {
		st.mu.Lock()
		over := st.mu.direct > st.srv.cfg.StreamOps
		st.mu.Unlock()
		if !over {
			return nil
		}
		select {
		case <-st.taken:
		case <-st.s.Context().Done():
			return st.s.Context().Err()
		}
	}
}

// send sends a frame of responses, which is the transport's from then on.
func (st *opStream) send(buf []byte) error {
	if st.spans != nil {
		ended := st.spans.endedBy(buf)
		defer st.spans.record(ended)
	}
	if err := st.s.Send(buf); err != nil {
		return fmt.Errorf("send answers: %w", err)
	}
	st.sent.Inc()
	return nil
}

// takeFrame answers, refuses or submits each operation of one frame. An error means that nothing can be sent any more.
func (st *opStream) takeFrame(in *inbound) error {
	defer in.release()
	now, draining := st.clock.Boot(), ctxutil.IsClosed(st.srv.refuse)
	if !draining && !st.srv.gets.cold.Load() {
		if left, err := st.readNow(in, now); left == 0 || err != nil {
			st.meter().Count(traffic.Read, len(in.ops)-left)
			return err
		}
	}
	direct, fencedWrites := 0, 0
	room, held := st.share.Room(), int64(0)
	st.mu.Lock()
	for i := range in.ops {
		p := &in.ops[i]
		if p.done {
			continue
		}
		if st.refuseLocked(in, p, draining, room-held) {
			direct++
			continue
		}
		held += int64(len(p.raw))
		to := reply{waiter: st, deadline: now + timeoutOf(&p.op)}
		to.id = st.takeLocked(p, to.deadline)
		if p.guarded {
			st.submitGuarded(p.op, to)
			if p.op.Code.IsWrite() {
				fencedWrites++
			}
			continue
		}
		if p.op.Code == wire.OpTransact {
			to.waiter = st.timeBatch(to.id, now)
		}
		in.add(&p.op, p.raw, to)
	}
	st.mu.direct += direct
	if !st.mu.dead {
		st.share.Hold(held)
	}
	st.mu.Unlock()
	if direct > 0 {
		ctxutil.Poke(st.wake)
	}
	st.countFrame(in, direct, fencedWrites)
	st.follow(in, now)
	if st.spans != nil {
		st.spans.follow(in)
	}
	st.submit(st.s.Context(), &in.submission)
	return nil
}

// refuseLocked answers an operation that must not reach the store, and reports whether it has done so. room is how many bytes the
// client's quota has left.
func (st *opStream) refuseLocked(in *inbound, p *parsed, draining bool, room int64) bool {
	switch req := p.op.Req; {
	case p.over:
		st.busyLocked(req, in.tooMany.pauseMS, in.tooMany.why)
	case p.denied:
		st.directLocked("denied", wire.Response{Code: wire.Invalid, Flags: wire.FlagDenied, Req: req, Payload: []byte(p.refused)})
	case p.refused != "":
		st.directLocked("invalid", wire.Response{Code: wire.Invalid, Req: req, Payload: []byte(p.refused)})
	case p.op.Code == wire.OpReadIndex && st.m.wrongIndexTarget(&p.op) != "":
		st.directLocked("misdirected", wire.Response{Code: wire.Unavailable, Req: req, Payload: []byte(st.m.wrongIndexTarget(&p.op))})
	case draining:
		st.directLocked("stopping", wire.Response{Code: wire.Unavailable, Req: req, Payload: []byte("the node is stopping")})
	case in.unordered != nil && p.op.Code.IsWrite():
		st.directLocked("unordered", wire.Response{Code: wire.Unavailable, Req: req, Payload: []byte(in.unordered.Error())})
	case p.op.Code.EndsLocks(): // from nodes only, which bound them (T8)
		return false
	case st.fullLocked(p):
		st.busyLocked(req, busyBackoffMS, fmt.Appendf(nil, "the stream already has %d operations with %d bytes in flight",
			st.mu.open, st.mu.bytes))
	case int64(min(len(p.raw), base.MaxBatchSize)) > room: // the largest transaction is larger than the smallest quota
		in.tooLarge.add(st.share, quota.Bytes, 1, busyBackoffMS)
		st.busyLocked(req, in.tooLarge.pauseMS, in.tooLarge.why)
	default:
		return false
	}
	return true
}

// fullLocked reports whether the stream has no room for an operation. Low-priority operations may wait for a long time, so
// together they get only half of the room.
func (st *opStream) fullLocked(p *parsed) bool {
	mu, ops, bytes := &st.mu, st.srv.cfg.StreamOps, st.srv.cfg.StreamBytes
	return mu.open >= ops || mu.bytes+len(p.raw) > bytes && mu.open > 0 ||
		p.op.Low && mu.low.open > 0 && (mu.low.open >= ops/2 || mu.low.bytes+len(p.raw) > bytes/2)
}

// busyBackoffMS is the pause that a refused client is asked for.
const busyBackoffMS = 20

// directLocked queues the response to an operation that has taken no slot, and counts it under a reason.
func (st *opStream) directLocked(reason string, resp wire.Response) {
	st.mu.done = append(st.mu.done, finished{slot: noSlot, response: resp})
	st.srv.metrics.refused.WithLabelValues(reason).Inc()
}

// busyLocked answers an operation that may be tried again after a pause.
func (st *opStream) busyLocked(req, pauseMS uint64, text []byte) {
	st.directLocked("busy", wire.Response{Code: wire.Busy, Req: req, Arg: pauseMS, Payload: text})
}

func (st *opStream) takeLocked(p *parsed, until time.Duration) uint64 {
	var id uint64
	if k := len(st.mu.free); k > 0 {
		id, st.mu.free = st.mu.free[k-1], st.mu.free[:k-1]
	} else {
		id = uint64(len(st.mu.slots))
		st.mu.slots = append(st.mu.slots, slot{})
	}
	st.mu.slots[id] = slot{op: p.op, size: len(p.raw), until: until}
	st.mu.open++
	st.mu.bytes += len(p.raw)
	if p.op.Low {
		st.mu.low.open++
		st.mu.low.bytes += len(p.raw)
	}
	return id
}

// Complete implements shard.Waiter; req is a slot.
func (st *opStream) Complete(req uint64, resp wire.Response) {
	st.push(finished{slot: req, response: resp})
}

func (st *opStream) push(f finished) {
	st.mu.Lock()
	if st.queueGetLocked(&f) {
		st.mu.Unlock()
		return
	}
	st.mu.done = append(st.mu.done, f)
	first := len(st.mu.done) == 1
	st.mu.Unlock()
	if first {
		ctxutil.Poke(st.wake)
	}
}

// sendResponses is the response loop. It returns when the stream is broken. It also returns when everything is answered and the
// other side has closed the stream, or the node drains.
func (st *opStream) sendResponses() error {
	ctx, drain := st.s.Context(), st.srv.cfg.Drain
	for {
		select {
		case <-st.wake:
		case <-drain:
			drain = nil
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		case <-st.srv.cfg.Halt:
			return status.Error(codes.Unavailable, "the node was stopped")
		}
		for st.take() {
			if err := st.encode(); err != nil {
				return err
			}
		}
		if err := st.flush(); err != nil {
			return err
		}
		if ended, err := st.ended(ctx, drain == nil); ended {
			return err
		}
	}
}

// take hands finished operations to the response loop, and frees the slots of those that it has answered.
func (st *opStream) take() bool {
	a := &st.responses
	clear(a.batch)
	st.mu.Lock()
	defer st.mu.Unlock()
	before := st.mu.bytes
	for _, id := range a.released {
		st.mu.bytes -= st.mu.slots[id].size
		if st.mu.slots[id].op.Low {
			st.mu.low.open--
			st.mu.low.bytes -= st.mu.slots[id].size
		}
		st.mu.slots[id] = slot{}
		st.mu.free = append(st.mu.free, id)
		st.mu.open--
	}
	a.released = a.released[:0]
	st.share.Hold(int64(st.mu.bytes - before))
	a.batch, st.mu.done = st.mu.done, a.batch[:0]
	if q := &st.mu.gets; q.unsent > 0 {
		q.unsent = 0
		st.startGettersLocked(len(q.waiting) - q.running)
	}
	if st.mu.direct > 0 {
		st.mu.direct = 0
		ctxutil.Poke(st.taken)
	}
	return len(a.batch) > 0
}

// ended reports whether the stream is over and with which status.
func (st *opStream) ended(ctx context.Context, draining bool) (bool, error) {
	st.mu.Lock()
	defer st.mu.Unlock()
	err := st.mu.readErr
	if err != nil && !errors.Is(err, io.EOF) && ctx.Err() != nil {
		return true, err
	}
	if err == nil && !draining || st.mu.open > 0 || len(st.mu.done) > 0 || st.reading.Load() {
		return false, nil
	}
	switch {
	case errors.Is(err, io.EOF):
		return true, nil
	case err != nil:
		return true, err
	}
	return true, status.Error(codes.Unavailable, "the node is stopping")
}

// abandon ends the stream: what comes in from now on is dropped, and the client is rid of what the store still completes.
func (st *opStream) abandon() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.mu.dead = true
	st.releaseGetsLocked(st.mu.gets.large)
	st.share.Hold(-int64(st.mu.bytes))
}

// encode turns one batch of finished operations into responses.
func (st *opStream) encode() error {
	a := &st.responses
	for i := range a.batch {
		f := &a.batch[i]
		if f.slot == noSlot {
			a.buf = f.response.Append(st.buffer(f.response.Size()))
		} else {
			st.encodeSlot(f)
		}
		if len(a.buf) >= responseFrame {
			if err := st.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

func (st *opStream) encodeSlot(f *finished) {
	a := &st.responses
	// The slot is ours until it is released, but the table may grow under the reader.
	st.mu.Lock()
	op := &st.mu.slots[f.slot].op
	code, req, trace := op.Code, op.Req, st.mu.slots[f.slot].trace
	read := code.IsRead() && f.response.Code == wire.OK
	page := op.ReadsPage()
	var get wire.Op
	if read && !page {
		get = *op
		if len(f.encoded) >= responseFrame {
			st.releaseGetsLocked(1)
		}
	}
	st.mu.Unlock()
	var took time.Duration
	at := len(a.buf)
	switch {
	case f.encoded != nil && code == wire.OpGet:
		a.buf, took = st.appendEncoded(f.encoded), f.took
	case f.encoded != nil:
		a.buf = st.appendEncoded(f.encoded)
		st.pages.release(false)
	case read && page:
		st.queueScan(f.slot)
		return // the slot stays until the page is there
	case read && trace != nil:
		from := st.clock.Boot()
		a.buf = st.readInto(&get, st.buffer(wire.ResponseHeaderSize))
		took = st.clock.Boot() - from
		st.srv.gets.note(took)
	case read:
		a.buf = st.readInto(&get, st.buffer(wire.ResponseHeaderSize))
	default:
		f.response.Req = req
		if st.authorizer != nil {
			st.authorizer.Redact(&f.response)
		}
		a.buf = f.response.Append(st.buffer(f.response.Size()))
	}
	if read && len(a.buf) > at && wire.IsLocked(a.buf[at:]) {
		st.awaitLocks(f.slot, a.buf[at:])
		a.buf = a.buf[:at]
		return
	}
	if trace != nil {
		a.followed = append(a.followed, followed{trace: trace, write: code.IsWrite(), read: took})
	}
	a.released = append(a.released, f.slot)
}

// awaitLocks has a read that has met a lock or an expired row run again once that is gone.
func (st *opStream) awaitLocks(id uint64, response []byte) {
	var resp wire.Response
	_, _ = wire.DecodeResponse(response, &resp) // encoded here
	st.mu.Lock()
	st.mu.slots[id].again = true
	st.mu.slots[id].op.NoteWait(&resp)
	op, until := st.mu.slots[id].op, st.mu.slots[id].until
	st.mu.Unlock()
	st.store.AwaitLocks(&op, &resp, readRequest(&op, reply{waiter: st, id: id, deadline: until}))
}

// buffer returns the response buffer, a new one with a frame's worth of room or enough for n bytes if there is none.
func (st *opStream) buffer(n int) []byte {
	if st.responses.buf == nil {
		return rpc.GetBuffer(max(2*responseFrame, n)) // the last response may reach over the cut
	}
	return st.responses.buf
}

// appendEncoded returns the response buffer with a response whose own buffer it takes over. One that fills a frame is sent without a copy.
func (st *opStream) appendEncoded(response []byte) []byte {
	if st.responses.buf == nil && len(response) >= responseFrame {
		return response
	}
	defer rpc.PutBuffer(response)
	return append(st.buffer(len(response)), response...)
}

func (st *opStream) flush() error {
	a := &st.responses
	if len(a.buf) == 0 {
		return nil
	}
	buf := a.buf
	a.buf = nil
	if err := st.send(buf); err != nil {
		return err
	}
	if len(a.followed) > 0 {
		st.srv.metrics.latency.left(a.followed, st.clock.Boot(), st.meter())
		clear(a.followed)
		a.followed = a.followed[:0]
	}
	return nil
}
