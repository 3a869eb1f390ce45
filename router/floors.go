package router

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// How later writes stay out of a State (T24).
//
// Suppose that n1 has just been elected, so its versions run ahead of the clocks, and a scan takes the version 104 from it. If n2 kept
// its floor of 100, a program could store an order on n1 at 105, and then its payment on n2 at 101. The scan would have only the payment.
// So all nodes raise their floors to 104 before the reader responds, and sync a ceiling that outlasts a restart.
//
// If n2 does not respond, it may still be alive. But it can only write with the help of a follower, and it only gets a new one by a vote,
// which carries the voter's floor. So it is enough that no other node follows n2, which is the case soon after a crash. Otherwise the
// leader of each shard raises its floor as for a read (T19). The State refuses reads of the shards that neither way has covered.
// A token cannot list thousands of such shards, so a read recognizes one by its present voters. It misses one that has got new voters since.

// failoverTimeout is how long a choice waits for the shards of a silent node to get new leaders. An attempt at that node must fit in.
func (r *Router) failoverTimeout() time.Duration { return r.cfg.ReadTimeout + optionalWaitTimeout }

func (c *choice) raiseOp(r wire.Renewal) wire.Op {
	r.Reader, r.Version, r.End = rand.Uint64()|1, c.Version, true // it keeps no history
	op := r.Op()
	op.Issuer = c.Issuer
	return op
}

// raiseFloors gives all later writes that the State can read higher versions. Errors are *Error, or that of ctx.
func (c *choice) raiseFloors(ctx context.Context) error {
	defer c.r.keepFirstPage(ctx, &c.State)()
	if c.probed && len(c.Silent) == 0 { // the leaders are few or have to be asked anyway
		return c.raiseShards(ctx, true)
	}
	began, failover := time.Now(), c.r.failoverTimeout()
	for again := false; ; again = true {
		knowsLeaders := again || c.Missing != 0
		op := c.raiseOp(wire.Renewal{Durable: true, ListsLeaders: knowsLeaders})
		t := c.askNodes(ctx, op, max(silenceGrace, time.Since(began)/2))
		c.Unraised, c.leaders = t.missing, t.leaders
		one := len(t.missing) == 1
		mayLead := !one || !knowsLeaders || slices.Contains(t.leaders, t.missing[0]) || slices.Contains(t.leaders, 0)
		if len(t.missing) == 0 || !mayLead && t.missing[0] == c.Missing {
			return nil
		}
		waited := time.Since(began)
		savesProbes := one && mayLead && waited < failover && c.r.hasShards(ctx, c.spans, int((waited+silenceGrace)/waitPerProbe))
		if !savesProbes {
			err := c.raiseShards(ctx, mayLead)
			if !errors.Is(err, ErrDenied) { // otherwise the caller has to wait for the nodes, which ask for no grant
				return err
			}
			if waited > failover {
				reason := fmt.Errorf("the nodes %v may lead shards of the range, and do not respond", t.missing)
				return &Error{Op: wire.OpScan, Kind: ErrUnavailable, Reason: reason}
			}
		}
		if knowsLeaders && !ctxutil.Sleep(ctx, silenceGrace) {
			return ctx.Err()
		}
	}
}

// raiseShards has the leaders raise the floors of the shards in which an Unraised node could write. Unless mayLead, those are only the
// shards that depend on such a node. It does not wait again for a shard that is silent for lack of a quorum.
func (c *choice) raiseShards(ctx context.Context, mayLead bool) error {
	var open []wire.Span
	for piece, err := range c.r.piecesOf(ctx, c.spans) {
		if err != nil {
			return err
		}
		depends := c.dependsOnUnraised(piece.desc)
		if depends && !c.Silent.Meets(wire.Spans{piece.Span}) || !depends && mayLead {
			open = append(open, piece.Span)
		}
	}
	_, silent, err := c.r.probeShards(ctx, open, wire.RaisingProbeOp(c.Version, c.Issuer), c.r.failoverTimeout(), func(*wire.Response) {})
	c.Silent = wire.Union(slices.Concat(c.Silent, silent))
	c.Unraised = slices.Concat(c.Unraised, c.r.nodesOf(ctx, silent))
	return err
}

// dependsOnUnraised reports whether a shard has no quorum without the Unraised nodes.
func (s *State) dependsOnUnraised(d *base.Descriptor) bool {
	margin := 0 // of the other voters
	for _, rep := range d.Replicas {
		switch {
		case rep.Role == base.RoleLearner:
		case slices.Contains(s.Unraised, rep.Store):
			margin--
		case rep.Role == base.RoleVoter: // a joint configuration needs a quorum in each half
			margin++
		}
	}
	return margin <= 0
}
