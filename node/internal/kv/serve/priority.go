package serve

import (
	"context"

	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// asksLowPriority reports whether the metadata of a call or stream asks for low priority.
func asksLowPriority(ctx context.Context) (bool, error) {
	switch v := metadata.ValueFromIncomingContext(ctx, rpc.PriorityKey); {
	case len(v) == 0 || v[0] == "normal":
		return false, nil
	case v[0] == "low":
		return true, nil
	default:
		return false, invalid("the metadata %s is %.32q, but must be low or normal", rpc.PriorityKey, v[0])
	}
}

// withPriority gives the writes and scans of a unary call the priority that its caller asks for.
func withPriority(ctx context.Context) (context.Context, error) {
	low, err := asksLowPriority(ctx)
	if low {
		ctx = router.WithLowPriority(ctx)
	}
	return ctx, err
}

// coordinate runs a Transact. One with low priority first waits for its turn, because it must not wait once it holds locks.
func (b backend) coordinate(op wire.Op, client string, done func(wire.Response)) {
	if !op.Low || !op.Sheddable() {
		b.batches.Coordinate(op, client, done)
		return
	}
	waiting := op // only this copy escapes to the heap
	deadline := b.clock.Boot() + timeoutOf(&op)
	b.store.AwaitLowTurn(&waiting, deadline, func(resp wire.Response) {
		if resp.Code != wire.OK {
			done(resp)
			return
		}
		waiting.Timeout = uint32(max(1, (deadline - b.clock.Boot()).Milliseconds()))
		b.batches.Coordinate(waiting, client, done)
	})
}
