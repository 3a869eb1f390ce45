package router

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Resolving a write whose outcome is unknown (docs/design/atomic.md#resolving-an-unknown-outcome). The router sends a barrier: a
// batch with the write's session and one condition that can never hold. If the shard has a result for that session, the barrier
// gets it. Otherwise the barrier's failure becomes the result, which stops every copy of the write that is still on its way (A9).

// ErrOutcomeLost marks an ErrAmbiguous that Resolve can never settle.
var ErrOutcomeLost = errors.New("the outcome can no longer be determined")

// Unresolved identifies a write that has ended with ErrAmbiguous. It does not hold the data of the write. It is immutable once
// the operation has returned.
type Unresolved struct {
	cluster base.ClusterID
	session wire.Session
	anchor  []byte // see wire.Op.Anchor
	partial bool   // it is a piece of a DeleteRange, and not the last one

	others []*Unresolved // further pieces of that DeleteRange, which were in flight at the same time
}

// unresolved returns what Resolve needs to know of a write, or nil if it has no session of this Router.
func (req *request) unresolved(cluster func() base.ClusterID) *Unresolved {
	op := &req.call.op
	if cluster == nil || req.slots == nil || !op.HasSession() {
		return nil
	}
	return &Unresolved{cluster: cluster(), session: op.Session, anchor: bytes.Clone(op.Anchor())}
}

// Resolve settles a write, and never applies it. If applied is true, resp is the response of the write. Otherwise the write has not
// happened and never will. A DeleteRange counts as applied only if it has reached its last shard. Resolve may be repeated, and
// any Router of the same cluster can call it. Every error is an *Error that matches ErrAmbiguous.
func (r *Router) Resolve(ctx context.Context, w *Unresolved) (resp wire.Response, applied bool, err error) {
	if r.cfg.Cluster == nil || r.cfg.Cluster() != w.cluster {
		return resp, false, &Error{Op: wire.OpBatch, Key: w.anchor, Kind: ErrAmbiguous, Unresolved: w,
			Reason: fmt.Errorf("the write went to cluster %s: resolve it with a client of that cluster", w.cluster)}
	}
	for _, other := range w.others {
		_, _, err := r.Resolve(ctx, other)
		if e, failed := errors.AsType[*Error](err); failed {
			e.Unresolved = w
			return resp, false, e
		}
	}
	// One key never has two rows. Unlike other conditions, this one fails without telling anything about the key.
	never := wire.CheckRange(w.anchor, wire.ShortBound(wire.SpanOf(w.anchor).End), 2, 0)
	req := request{barrier: true}
	r.prepare(ctx, &req, wire.Op{Code: wire.OpBatch, Flags: wire.FlagSession, Session: w.session, Value: never.Append(nil)})
	r.run(ctx, &req)
	r.release(&req)
	if e, failed := errors.AsType[*Error](req.err); failed {
		if !errors.Is(e.Reason, ErrOutcomeLost) {
			e.Reason = barrierError{e.Reason}
		}
		e.Kind, e.Unresolved = ErrAmbiguous, w
		return resp, false, e
	}
	return req.response, req.response.Code == wire.OK && !w.partial, nil
}

// handleBarrier ends a barrier if the response says that the shard no longer knows the write, and reports whether it did.
func (req *request) handleBarrier(resp *wire.Response) bool {
	var why string
	switch {
	case resp.Code == wire.Expired:
		why = "the shard no longer has the session record of this write"
	case resp.Code == wire.Ambiguous && resp.Flags&wire.FlagRecorded != 0:
		why = "so many later writes had an unknown outcome that the client has reused the session of this one"
	default:
		return false
	}
	req.unsure = nil // an earlier copy of the barrier changes nothing about that
	req.fail(ErrAmbiguous, fmt.Errorf("%w: %s; read the keys instead", ErrOutcomeLost, why))
	return true
}

// barrierError is why a barrier has failed. It does not match the errors that would say that the write has not happened.
type barrierError struct{ reason error }

func (e barrierError) Error() string { return fmt.Sprint(e.reason) }

func (e barrierError) Is(target error) bool {
	return (target == context.Canceled || target == context.DeadlineExceeded || target == ErrClosed) && errors.Is(e.reason, target)
}
