package serve

import (
	"bytes"
	"cmp"
	"context"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// An operation of a client enters a node in one of two places: on a stream, or from a unary call through the node's router. Both
// pass it to the client's Fence if it has keys below base.KeyspaceRoot. All other operations pay only for that comparison.

// Fence keeps one client away from the rows of keyspaces. Its methods may read rows, and may be called at the same time.
type Fence interface {
	// Admit decides a valid operation other than a scan. It returns the response if the operation must not run. Otherwise it may
	// change the operation. origins then has, for each new step, the index of the client's step that it stands for.
	Admit(ctx context.Context, op *wire.Op) (origins []uint32, refused *wire.Answer)
	// FilterPage returns a page of a scan without the rows that the client must not see. The result may have no rows.
	FilterPage(ctx context.Context, op *wire.Op, page wire.Answer) wire.Answer
}

type fenceKey struct{}

// WithFence returns the context of a client's call. The node's router passes the operations of that context to f.
func WithFence(ctx context.Context, f Fence) context.Context {
	return context.WithValue(ctx, fenceKey{}, f)
}

// fenceOf returns the fence that an operation of the node's router has to pass, or nil.
func fenceOf(ctx context.Context, op *wire.Op) Fence {
	if !op.MeetsKeyspaceRoot() {
		return nil
	}
	f, _ := ctx.Value(fenceKey{}).(Fence)
	return f
}

// fenceContext returns the context for the reads of a Fence, which must not pass the fence themselves.
func fenceContext(ctx context.Context, op *wire.Op) (context.Context, context.CancelFunc) {
	return context.WithTimeout(WithFence(ctx, nil), cmp.Or(time.Duration(op.Timeout)*time.Millisecond, defaultOpTimeout))
}

// admit passes an operation to a fence. If it may run, the result replaces done for the changed operation. Otherwise admit has
// called done, and returns nil.
func admit(ctx context.Context, f Fence, op *wire.Op, done func(wire.Answer)) func(wire.Answer) {
	ctx, cancel := fenceContext(ctx, op)
	defer cancel()
	origins, refused := f.Admit(ctx, op)
	if refused != nil {
		done(*refused)
		return nil
	}
	if err := op.Validate(); err != nil {
		done(wire.Answer{Code: wire.Invalid, Payload: []byte("without the rows of keyspaces, the ranges have too many parts: " + err.Error())})
		return nil
	}
	return func(a wire.Answer) {
		if a.Code == wire.ConditionFailed && len(origins) > 0 {
			failure := wire.FailureOf(a.Payload)
			failure.Step = origins[min(int(failure.Step), len(origins)-1)]
			a.Payload = failure.Encode()
		}
		done(a)
	}
}

// mayShowKeyspaces reports whether the response to a scan may have rows of keyspaces.
func mayShowKeyspaces(a *wire.Answer) bool {
	return a.Code == wire.OK && bytes.Contains(a.Payload, []byte(base.KeyspaceRoot))
}

// sendFenced is Send for an operation of a client's unary call.
func (l *Sender) sendFenced(ctx context.Context, f Fence, to base.StoreID, op *wire.Op, done func(wire.Answer, error)) {
	own := *op // the router reuses op for its next attempt
	defer func() { op.Req = own.Req }()
	if op.Code == wire.OpScan {
		page := &fencedPage{ctx: ctx, fence: f, op: own, done: done}
		l.send(ctx, to, &own, func(a wire.Answer, err error) {
			if err != nil || !mayShowKeyspaces(&a) {
				done(a, err)
				return
			}
			page.answer = a
			l.reads.add(page) // the caller of this function must not wait
		})
		return
	}
	answered := admit(ctx, f, &own, func(a wire.Answer) { done(a, nil) })
	if answered == nil {
		return
	}
	l.send(ctx, to, &own, func(a wire.Answer, err error) {
		if err != nil {
			done(a, err)
			return
		}
		answered(a)
	})
}

// fencedPage is a page of a unary scan that has yet to be filtered.
type fencedPage struct {
	ctx    context.Context
	fence  Fence
	op     wire.Op
	answer wire.Answer
	done   func(wire.Answer, error)
}

func (p *fencedPage) run() {
	ctx, cancel := fenceContext(p.ctx, &p.op)
	defer cancel()
	p.done(p.fence.FilterPage(ctx, &p.op, p.answer), nil)
}

// submitFenced gives the operation in a slot to the store once the fence has admitted it. It runs on a goroutine of its own.
func (st *opStream) submitFenced(id uint64, deadline time.Duration) {
	op, _ := st.wanted(id)
	done := admit(st.s.Context(), st.fence, &op, func(a wire.Answer) { st.Complete(id, a) })
	switch {
	case done == nil:
	case op.Code == wire.OpTransact:
		op.Timeout = uint32(max(1, (deadline - st.srv.cfg.Clock.Boot()).Milliseconds()))
		coordinate(st.m.Store, st.m.Batches, st.srv.cfg.Clock, op, clientOf(st.s.Context()), done)
	case op.Code.IsWrite():
		waiter := localWrite(func(a wire.Answer, _ error) { done(a) })
		st.m.Store.Write([]shard.WriteRequest{{
			Shard: op.Shard, Version: op.Version, Raw: op.Append(nil), Deadline: deadline, Waiter: waiter, Low: op.Low,
		}})
	default:
		st.m.Store.ReadIndex([]shard.ReadRequest{readRequest(&op, id, deadline, st)})
	}
}

// needsFilter reports whether the encoded response to a scan has to pass the fence.
func (st *opStream) needsFilter(op *wire.Op, encoded []byte) bool {
	if st.fence == nil || !op.MeetsKeyspaceRoot() {
		return false
	}
	var a wire.Answer
	_, _ = wire.DecodeAnswer(encoded, &a) // encoded here
	return mayShowKeyspaces(&a)
}

// filterPage passes the encoded response to a scan through the fence, and returns what replaces it.
func (st *opStream) filterPage(op *wire.Op, encoded []byte) []byte {
	ctx, cancel := fenceContext(st.s.Context(), op)
	defer cancel()
	var a wire.Answer
	_, _ = wire.DecodeAnswer(bytes.Clone(encoded), &a) // encoded here
	a = st.fence.FilterPage(ctx, op, a)
	a.Req = op.Req
	return a.Append(encoded[:0])
}
