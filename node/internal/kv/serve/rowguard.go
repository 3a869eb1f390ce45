package serve

import (
	"bytes"
	"context"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// An operation of a client enters a node in one of two places: on a stream, or from a unary call through the node's router. Both
// pass it to the client's RowGuard if it has keys below base.KeyspaceRoot. All other operations pay only for that comparison.

// RowGuard keeps one client away from the rows of keyspaces. Its methods may read rows, and may be called at the same time.
type RowGuard interface {
	// Admit decides a valid operation other than a scan. It returns the response if the operation must not run. Otherwise it may
	// change the operation. origins then has, for each new step, the index of the client's step that it stands for.
	Admit(ctx context.Context, op *wire.Op) (origins []uint32, refused *wire.Response)
	// FilterPage returns a page of a scan without the rows that the client must not see. The result may have no rows.
	FilterPage(ctx context.Context, op *wire.Op, page wire.Response) wire.Response
}

type rowGuardKey struct{}

// WithRowGuard returns the context of a client's call. The node's router passes the operations of that context to f.
func WithRowGuard(ctx context.Context, f RowGuard) context.Context {
	return context.WithValue(ctx, rowGuardKey{}, f)
}

// rowGuardOf returns the row guard that an operation of the node's router has to pass, or nil.
func rowGuardOf(ctx context.Context, op *wire.Op) RowGuard {
	if !op.MeetsKeyspaceRoot() {
		return nil
	}
	f, _ := ctx.Value(rowGuardKey{}).(RowGuard)
	return f
}

// rowGuardContext returns the context for the reads of a RowGuard, which must not pass the row guard themselves.
func rowGuardContext(ctx context.Context, op *wire.Op) (context.Context, context.CancelFunc) {
	return context.WithTimeout(WithRowGuard(ctx, nil), timeoutOf(op))
}

// admit passes an operation to a RowGuard. If it may run, the result replaces done for the changed operation. Otherwise admit has
// called done, and returns nil.
func admit(ctx context.Context, f RowGuard, op *wire.Op, done doneFunc) doneFunc {
	ctx, cancel := rowGuardContext(ctx, op)
	defer cancel()
	origins, refused := f.Admit(ctx, op)
	if refused != nil {
		done(*refused, nil)
		return nil
	}
	if err := op.Validate(); err != nil {
		why := "without the rows of keyspaces, the ranges have too many parts: " + err.Error()
		done(wire.Response{Code: wire.Invalid, Payload: []byte(why)}, nil)
		return nil
	}
	return func(resp wire.Response, err error) {
		if resp.Code == wire.ConditionFailed && len(origins) > 0 && op.Code != wire.OpClaim {
			failure := wire.FailureOf(resp.Payload)
			failure.Step = origins[min(int(failure.Step), len(origins)-1)]
			resp.Payload = failure.Encode()
		}
		done(resp, err)
	}
}

// mayShowKeyspaces reports whether the response to a scan may have rows of keyspaces.
func mayShowKeyspaces(resp *wire.Response) bool {
	return resp.Code == wire.OK && bytes.Contains(resp.Payload, []byte(base.KeyspaceRoot))
}

// filter passes a page of a scan through a RowGuard.
func filter(ctx context.Context, f RowGuard, op *wire.Op, page wire.Response) wire.Response {
	ctx, cancel := rowGuardContext(ctx, op)
	defer cancel()
	return f.FilterPage(ctx, op, page)
}

// sendGuarded is Send for an operation of a client's unary call.
func (l *Sender) sendGuarded(ctx context.Context, f RowGuard, to base.StoreID, op *wire.Op, done doneFunc) {
	own := *op // the router reuses op for its next attempt
	defer func() { op.Req = own.Req }()
	if op.Code != wire.OpScan {
		if done := admit(ctx, f, &own, done); done != nil {
			l.send(ctx, to, &own, done)
		}
		return
	}
	scan := own // the filter may run while send still changes own
	l.send(ctx, to, &own, func(resp wire.Response, err error) {
		if err != nil || !mayShowKeyspaces(&resp) {
			done(resp, err)
			return
		}
		l.reads.add(runFunc(func() { done(filter(ctx, f, &scan, resp), nil) })) // the caller of this function must not wait
	})
}

// submitGuarded submits an operation of a stream once the row guard has admitted it. It does not wait for that.
func (st *opStream) submitGuarded(op wire.Op, to reply) {
	st.srv.readers.Go(func() {
		done := admit(st.s.Context(), st.rowGuard, &op, func(resp wire.Response, _ error) { st.Complete(to.id, resp) })
		if done == nil {
			return
		}
		if op.Code == wire.OpTransact {
			op.Timeout = uint32(max(1, (to.deadline - st.clock.Boot()).Milliseconds()))
		}
		st.submitOne(st.s.Context(), op, reply{waiter: done, deadline: to.deadline})
	})
}
