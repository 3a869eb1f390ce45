package router

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// Claim gives a batch whose keys are known its turn: other writers of the claimed keys wait for it. Leaders keep claims in
// memory, so a claim may be lost at any time, and nothing but fairness depends on it. See also Locks.
type Claim struct {
	Owner uint64   // Arg of the Batch that uses the claim up
	Keys  [][]byte // one of each shard that was asked
	// Holding says that the batch may have locks or claims elsewhere. Its claim then fails with ErrHeld instead of waiting for one.
	Holding bool
}

// Claim claims the keys of valid steps for a time, shard by shard in key order, so that claims never wait for each other
// in a circle (T6). It stops at the first shard that fails.
//
// An owner of 0 makes a new claim. The owner of an earlier claim renews it, and no other writer comes in between.
func (r *Router) Claim(ctx context.Context, owner uint64, steps []byte, d time.Duration) Claim {
	c := Claim{Owner: cmp.Or(owner, rand.Uint64(), 1)}
	pieces, _ := r.Divide(ctx, withoutValues(steps)) // the transaction will meet that error itself
	for i := range pieces {
		c.Keys = append(c.Keys, pieces[i].Span.Start)
		if _, err := r.Do(ctx, c.op(&pieces[i], d)); err != nil {
			break
		}
	}
	return c
}

// ExtendClaim adds the keys of a piece to a claim that has an Owner, and waits until they are granted. The piece must lie above
// all keys that the claim has (T6). Errors are *Error.
func (r *Router) ExtendClaim(ctx context.Context, c *Claim, p Piece, d time.Duration) error {
	if p.Steps = withoutValues(p.Steps); p.Steps == nil {
		return nil
	}
	_, err := r.Do(ctx, c.op(&p, d))
	if !errors.Is(err, ErrTooLate) || errors.Is(err, ErrAmbiguous) {
		c.Keys = append(c.Keys, bytes.Clone(p.Span.Start))
	}
	return err
}

// withoutValues returns steps on the same keys, without the data that a claim does not need. A stamped put needs none.
func withoutValues(steps []byte) (bare []byte) {
	for _, s := range wire.Steps(steps) {
		switch s.Code {
		case wire.OpPut, wire.OpPutFor, wire.OpPutUntil:
			s.Value = nil
		case wire.OpIndexFor, wire.OpIndexUntil:
			s = wire.Sub{Code: wire.OpPut, Key: s.Key}
		case wire.OpSession, wire.OpStampFor, wire.OpStampUntil:
			continue
		case wire.OpCheckRange:
			s = wire.CheckRange(s.Key, s.End(), 0, 0)
		}
		bare = s.Append(bare)
	}
	return bare
}

func (c *Claim) op(p *Piece, d time.Duration) wire.Op {
	op := wire.Op{Code: wire.OpClaim, Key: p.Span.Start, Arg: c.Owner, Value: wire.ClaimValue(d, p.Steps)}
	if c.Holding {
		op.Flags = wire.FlagHolding
	}
	return op
}

// unclaimTimeout bounds Unclaim. A claim ends by itself too.
const unclaimTimeout = 100 * time.Millisecond

// contextToUnclaim outlasts ctx. It drops the caller's WithGiveUp, which would skip every pause, but could not end the call.
func contextToUnclaim(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithValue(context.WithoutCancel(ctx), giveUpKey{}, giveUp{}), unclaimTimeout)
}

// Unclaim gives up what is left of a claim, even if ctx has ended.
func (r *Router) Unclaim(ctx context.Context, c Claim) {
	if len(c.Keys) == 0 {
		return
	}
	ctx, cancel := contextToUnclaim(ctx)
	defer cancel()
	ops := make([]wire.Op, len(c.Keys))
	for i, k := range c.Keys {
		ops[i] = wire.Op{Code: wire.OpClaim, Key: k, Arg: c.Owner}
	}
	r.DoMany(ctx, ops)
}
