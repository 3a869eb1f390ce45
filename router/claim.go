package router

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// Claim gives a transaction that has lost before its turn: other writers of the claimed keys wait for it. Leaders keep
// claims in memory, so a claim may be lost at any time, and nothing but fairness depends on it.
type Claim struct {
	Owner uint64   // Arg of the Batch that uses the claim up
	Keys  [][]byte // one of each shard that was asked

	pieces []Piece   // that were granted
	began  time.Time // before the first one was asked for
}

// Claim claims the keys of valid steps for a time, shard by shard in key order, so that claims never wait for each other
// in a circle (T6). It stops at the first shard that fails. A time above wire.MaxClaim needs KeepClaim.
//
// An owner of 0 makes a new claim. The owner of an earlier claim renews it, and no other writer comes in between.
func (r *Router) Claim(ctx context.Context, owner uint64, steps []byte, d time.Duration) Claim {
	c := Claim{Owner: cmp.Or(owner, rand.Uint64(), 1), began: time.Now()}
	pieces, _ := r.Divide(ctx, withoutValues(steps)) // the transaction will meet that error itself
	for i := range pieces {
		c.Keys = append(c.Keys, pieces[i].Span.Start)
		if _, err := r.Do(ctx, c.op(&pieces[i], d)); err != nil {
			break
		}
		c.pieces = pieces[:i+1]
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
	return wire.Op{Code: wire.OpClaim, Key: p.Span.Start, Arg: c.Owner, Value: wire.ClaimValue(d, p.Steps)}
}

// renewClaimEvery leaves time for two more renewals before a claim ends.
const renewClaimEvery = wire.MaxClaim / 3

// KeepClaim renews a claim that was made for d, until d has passed or ctx ends. Leaders grant wire.MaxClaim at a time, so a
// client that dies holds others up for no longer than that. The caller calls stop before it uses the claim or gives it up.
func (r *Router) KeepClaim(ctx context.Context, c Claim, d time.Duration) (stop func()) {
	if d <= wire.MaxClaim || len(c.pieces) == 0 {
		return func() {}
	}
	ctx, cancel := context.WithTimeout(ctx, d)
	until, _ := ctx.Deadline()
	var renewer sync.WaitGroup
	renewer.Go(func() {
		for last := c.began; ; {
			if r.pause(ctx, time.Until(last.Add(renewClaimEvery))); ctx.Err() != nil {
				return
			}
			last = time.Now()
			ops := make([]wire.Op, len(c.pieces))
			for i := range ops {
				ops[i] = c.op(&c.pieces[i], max(until.Sub(last), 0))
			}
			// A shard that does not answer must not delay the next renewal in the others.
			round, cancel := context.WithTimeout(ctx, renewClaimEvery)
			r.DoMany(round, ops)
			cancel()
		}
	})
	return func() {
		cancel()
		renewer.Wait()
	}
}

// Used notes that a batch with these steps has committed under the claim. The batch has ended the claim in each of its shards,
// so Unclaim skips them.
func (c *Claim) Used(steps []byte) {
	if len(c.Keys) == 0 {
		return
	}
	keys := wire.FootprintOf(steps)
	c.Keys = slices.DeleteFunc(c.Keys, func(key []byte) bool {
		return keys.Writes.Covers(wire.SpanOf(key)) || keys.Reads.Covers(wire.SpanOf(key))
	})
}

// unclaimTimeout bounds Unclaim. A claim ends by itself too.
const unclaimTimeout = 100 * time.Millisecond

// Unclaim gives up what is left of a claim, even if ctx has ended.
func (r *Router) Unclaim(ctx context.Context, c Claim) {
	if len(c.Keys) == 0 {
		return
	}
	// The caller's WithGiveUp would skip every pause, but could not end this call.
	ctx, cancel := context.WithTimeout(context.WithValue(context.WithoutCancel(ctx), giveUpKey{}, giveUp{}), unclaimTimeout)
	defer cancel()
	ops := make([]wire.Op, len(c.Keys))
	for i, k := range c.Keys {
		ops[i] = wire.Op{Code: wire.OpClaim, Key: k, Arg: c.Owner}
	}
	r.DoMany(ctx, ops)
}
