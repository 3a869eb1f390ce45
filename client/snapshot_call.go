package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/transport"
)

type viewClient = sharddv1.ViewServiceClient

const (
	// viewAttempt bounds the first attempt of a call. It lets the node give up on one peer that hangs.
	viewAttempt = 3 * time.Second
	// viewPause is the pause after all nodes have failed.
	viewPause = 50 * time.Millisecond
)

var errNoSnapshots = fmt.Errorf("%w: the cluster does not support read snapshots yet", ErrInvalid)

// callViews makes a call of ViewService at one node after the other, until one has a final answer or the time is over.
func callViews[Q, R any](
	ctx context.Context, db *DB, method func(viewClient, context.Context, *Q, ...grpc.CallOption) (*R, error), req *Q,
) (*R, error) {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, db.timeout)
		defer cancel()
	}
	n, last := db.nodes, error(nil)
	for limit := viewAttempt; ; {
		addrs := n.candidates()
		var refused refusals
		for i := 0; i < len(addrs) && ctx.Err() == nil; i++ {
			cc, err := n.conn(addrs[i])
			if err != nil {
				return nil, err
			}
			began := time.Now()
			attempt, cancel := context.WithTimeout(ctx, limit)
			resp, err := method(sharddv1.NewViewServiceClient(n.caller.To(cc, 0)), attempt, req)
			cancel()
			if err == nil {
				n.learn(addrs[i], nil) // it is asked first from now on
				return resp, nil
			}
			refused.note(addrs[i], err)
			final, failure := viewError(err)
			if final {
				return nil, failure
			}
			// The attempt that has taken long has the reason. Those that the deadline cuts short have none.
			if time.Since(began) > limit/2 {
				last, limit = failure, 2*limit
			} else if last == nil || errors.Is(failure, ErrOverloaded) {
				last = failure
			}
			n.rank(addrs, len(addrs), map[int]bool{i: true})
		}
		if err := refused.denial(len(addrs)); err != nil {
			return nil, err
		}
		if !ctxutil.Sleep(ctx, viewPause) {
			return nil, fmt.Errorf("%w: %w", cmp.Or(last, ErrUnavailable), ctx.Err())
		}
	}
}

// viewError reports whether every node would answer with this status, and returns its public form.
func viewError(err error) (final bool, _ error) {
	text := status.Convert(err).Message()
	kind, final := ErrUnavailable, true
	switch status.Code(err) {
	case codes.NotFound:
		kind = ErrSnapshotLost
	case codes.OutOfRange:
		kind = ErrOutOfRange
	case codes.InvalidArgument:
		kind = ErrInvalid
	case codes.PermissionDenied, codes.Unauthenticated:
		kind = ErrDenied
	case codes.FailedPrecondition:
		kind = errNoSnapshots
	case codes.Unimplemented:
		kind, text = errNoSnapshots, "a node runs the first release: upgrade all nodes"
	case codes.ResourceExhausted:
		// The limits on a caller's rate and on the memory of answers name an outcome, and pass. Those on views do neither.
		kind, final = ErrOverloaded, transport.OutcomeIn(err) == ""
	default:
		final = false
	}
	return final, fmt.Errorf("%w: %s", kind, text)
}
