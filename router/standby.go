package router

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// Reads on a standby (T27).
//
// A standby goes from one restore point to the next in a step, which writes many shards independently. A version that lies among those
// writes has only a part of the source's transactions. So the replay encloses each step in two writes of one row of the meta shard:
//
//	versions  ... 100 | 101        102 ... 149        150 | 151 ...
//	                  | step begins    its writes    step ends
//
// A node that replays reads the row first, and gives its writes higher versions. It then reads the row at the highest of them, which
// makes the next write of the row higher still (T18). A version is thus a state of the source if the row shows no step at that version.
//
// Responses carry wire.FlagStandby, so other clusters pay nothing. A reader that sees the flag reads the row at its own version. Say that
// is 120. It then waits for the step to end, and takes 150. If the next step has begun by then, at 170, it takes 169. A reader therefore
// waits for one step at most, and its version never falls. The row is ordinary data, so elections, restarts and splits do not affect this.

// ErrInStep is the reason why a read of one state has failed on a standby.
var ErrInStep = errors.New("this standby is between two restore points, so its rows are no state of its source: " +
	"see `shardctl backup status`, or read the latest rows")

// Step is the row of wire.StepKey.
type Step struct {
	// Keys are those that a step is writing. There are none between two steps.
	Keys wire.Spans
	// Version is that at which the step has begun, or else at which the last one has ended.
	Version uint64

	node uint32
}

// ReadStep returns the present Step. Unless version is 0, later ones get versions above it, and issuer is a node that can confirm it.
// Errors are *Error.
func (r *Router) ReadStep(ctx context.Context, version uint64, issuer uint32) (Step, error) {
	op := wire.Op{Code: wire.OpGet, Key: []byte(wire.StepKey)}
	if version != 0 {
		when{at: version, issuer: issuer}.latest().set(&op)
	}
	resp, err := r.Do(ctx, op)
	if err != nil || resp.Code != wire.OK {
		return Step{}, err
	}
	return Step{Keys: wire.PackedSpans(resp.Payload).Unpack(), Version: resp.Arg, node: resp.Node}, nil
}

func isStandby(flags uint8) bool { return flags&wire.FlagStandby != 0 }

func (rs ReadSet) onStandby() bool {
	return slices.ContainsFunc(rs, func(rd Read) bool { return isStandby(rd.flags) })
}

// avoidStep raises the version on a standby until it lies between two steps. It is the last to change the version. Errors are *Error.
func (c *choice) avoidStep(ctx context.Context) error {
	if !c.Standby || len(c.spans) == 0 {
		return nil
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.r.cfg.OpTimeout)
		defer cancel()
	}
	deadline, _ := ctx.Deadline()
	failure := &Error{Op: wire.OpGet, Key: c.Span.Start, Kind: ErrUnavailable, Reason: ErrInStep}
	for pauses := (ctxutil.Backoff{First: c.r.cfg.BackoffMin, Most: finalLook}); ; {
		step, err := c.r.ReadStep(ctx, c.Version, c.Issuer)
		if e, ok := errors.AsType[*Error](err); ok {
			failure.Kind, failure.Reason = e.Kind, e.Reason // its key would mean nothing to the caller
			return failure
		}
		hasEnded := len(step.Keys) == 0
		switch {
		case step.Version > c.Version && hasEnded:
			c.Version, c.Issuer = step.Version, step.node
			return nil
		case step.Version > c.Version:
			c.Version, c.Issuer = step.Version-1, step.node
			return nil
		case !step.Keys.Meets(c.spans):
			return nil
		}
		// It gives up before the deadline, so that the caller hears the reason.
		if pause := pauses.Next(); time.Until(deadline) < pause+finalLook {
			return failure
		} else if !ctxutil.Sleep(ctx, pause) {
			failure.Reason = endedBy(ctx, ErrInStep)
			return failure
		}
	}
}

// getBetweenSteps repeats gets on a standby in a state of its source.
func (r *Router) getBetweenSteps(ctx context.Context, keys [][]byte, m ReadMode, first *Gets) Gets {
	reads := make(ReadSet, len(keys))
	for i, resp := range first.Responses {
		reads[i] = Read{Key: keys[i], Version: resp.Arg, Timestamps: first.Timestamps[i], node: resp.Node}
	}
	s, err := r.betweenSteps(ctx, reads)
	if err != nil {
		for i := range first.Errs {
			first.Errs[i] = err
		}
		return *first
	}
	g := r.getAt(ctx, keys, m, &s)
	g.Standby = true
	return g
}

// fixOnStandby gives a Tracker its final version when it first reads keys of a standby. The fresh reads must be repeated there.
func (t *Tracker) fixOnStandby(ctx context.Context, w when, fresh ReadSet) (when, error) {
	s, err := t.r.betweenSteps(ctx, fresh)
	fixed := s.when()
	if err != nil || fixed.at == w.at {
		return fixed, err
	}
	earlier, holds := t.repeatable()
	if holds {
		holds, err = t.r.readAgain(ctx, earlier, fixed, w.at)
	}
	if err == nil && !holds {
		err = fmt.Errorf("%w: the transaction's earlier reads do not hold at a restore point of this standby", ErrHistoryLost)
	}
	return fixed, err
}
