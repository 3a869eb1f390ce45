package serve

import (
	"bytes"
	"context"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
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
	return context.WithTimeout(WithFence(ctx, nil), timeoutOf(op))
}

// admit passes an operation to a fence. If it may run, the result replaces done for the changed operation. Otherwise admit has
// called done, and returns nil.
func admit(ctx context.Context, f Fence, op *wire.Op, done doneFunc) doneFunc {
	ctx, cancel := fenceContext(ctx, op)
	defer cancel()
	origins, refused := f.Admit(ctx, op)
	if refused != nil {
		done(*refused, nil)
		return nil
	}
	if err := op.Validate(); err != nil {
		why := "without the rows of keyspaces, the ranges have too many parts: " + err.Error()
		done(wire.Answer{Code: wire.Invalid, Payload: []byte(why)}, nil)
		return nil
	}
	return func(a wire.Answer, err error) {
		if a.Code == wire.ConditionFailed && len(origins) > 0 {
			failure := wire.FailureOf(a.Payload)
			failure.Step = origins[min(int(failure.Step), len(origins)-1)]
			a.Payload = failure.Encode()
		}
		done(a, err)
	}
}

// mayShowKeyspaces reports whether the response to a scan may have rows of keyspaces.
func mayShowKeyspaces(a *wire.Answer) bool {
	return a.Code == wire.OK && bytes.Contains(a.Payload, []byte(base.KeyspaceRoot))
}

// filter passes a page of a scan through a fence.
func filter(ctx context.Context, f Fence, op *wire.Op, page wire.Answer) wire.Answer {
	ctx, cancel := fenceContext(ctx, op)
	defer cancel()
	return f.FilterPage(ctx, op, page)
}

// sendFenced is Send for an operation of a client's unary call.
func (l *Sender) sendFenced(ctx context.Context, f Fence, to base.StoreID, op *wire.Op, done doneFunc) {
	own := *op // the router reuses op for its next attempt
	defer func() { op.Req = own.Req }()
	if op.Code != wire.OpScan {
		if done := admit(ctx, f, &own, done); done != nil {
			l.send(ctx, to, &own, done)
		}
		return
	}
	scan := own // the filter may run while send still changes own
	l.send(ctx, to, &own, func(a wire.Answer, err error) {
		if err != nil || !mayShowKeyspaces(&a) {
			done(a, err)
			return
		}
		l.reads.add(runFunc(func() { done(filter(ctx, f, &scan, a), nil) })) // the caller of this function must not wait
	})
}

// submitFenced submits an operation of a stream once the fence has admitted it. It does not wait for that.
func (st *opStream) submitFenced(op wire.Op, to reply) {
	st.srv.readers.Go(func() {
		done := admit(st.s.Context(), st.fence, &op, func(a wire.Answer, _ error) { st.Complete(to.id, a) })
		if done == nil {
			return
		}
		if op.Code == wire.OpTransact {
			op.Timeout = uint32(max(1, (to.deadline - st.clock.Boot()).Milliseconds()))
		}
		st.submitOne(st.s.Context(), op, reply{waiter: done, deadline: to.deadline})
	})
}
