package router

import (
	"context"
	"errors"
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
// If n2 does not respond, it may still be alive. But it can only lead a further shard by a vote, which carries the voter's floor. So it is
// enough that the other nodes hold the leases of all shards, and that none follows n2. That is the case soon after a crash. Otherwise the
// leader of each shard raises its floor as for a read (T19). The State refuses reads of the shards that neither way has covered.

// failoverTimeout is how long a choice waits for the shards of a silent node to get new leaders. An attempt at that node must fit in.
func (r *Router) failoverTimeout() time.Duration { return r.cfg.ReadTimeout + optionalWaitTimeout }

func (c *choice) raiseOp(r wire.Renewal) wire.Op {
	r.Reader, r.Version, r.End = rand.Uint64()|1, max(c.Version, 1), true // it keeps no history
	op := r.Op()
	op.Issuer = c.Issuer
	return op
}

// raiseFloors gives all later writes that the State can read higher versions. Errors are *Error, or that of ctx.
func (c *choice) raiseFloors(ctx context.Context) error {
	defer c.r.keepFirstPage(ctx, &c.State)()
	if !c.probed && c.raiseNodes(ctx) { // otherwise the leaders are few, or have to be asked anyway
		return nil
	}
	return c.probe(ctx, wire.RaisingProbeOp(c.Version, c.Issuer), func(*wire.Response) {})
}

// raiseNodes has the nodes raise their floors, and reports whether that covers all shards. It waits for a failover only while that is
// cheaper than probes.
func (c *choice) raiseNodes(ctx context.Context) bool {
	began := time.Now()
	for lists := len(c.last.missing) > 0; ; lists = true {
		settled := c.last.failedOver() // one round may fall short because of a split or a transfer
		op := c.raiseOp(wire.Renewal{Durable: true, ListsLeaders: lists})
		t := c.askNodes(ctx, op, max(silenceGrace, time.Since(began)/2))
		if t.coverAll() {
			return true
		}
		waited, mayHelp := time.Since(began), len(t.missing) == 1 && !(settled && t.failedOver())
		savesProbes := mayHelp && (!lists || c.r.hasShards(ctx, c.spans, int((waited+silenceGrace)/waitPerProbe)))
		if waited > c.r.failoverTimeout() || !savesProbes || lists && !ctxutil.Sleep(ctx, silenceGrace) {
			return false
		}
	}
}

// probe sends op to the shards that are not Silent yet, and adds those that do not respond.
func (c *choice) probe(ctx context.Context, op wire.Op, found func(*wire.Response)) error {
	once := func() error {
		_, silent, err := c.r.probeShards(ctx, c.spans.Without(c.Silent), op, optionalWaitTimeout, c.awaits, found)
		c.Silent = wire.Union(slices.Concat(c.Silent, silent))
		return err
	}
	if err := once(); !errors.Is(err, ErrDenied) || !c.asked {
		return err
	}
	c.nodes = c.r.members()
	t := c.askNodes(ctx, c.raiseOp(wire.Renewal{ListsLeaders: true}), silenceGrace) // for the keys that the caller may read
	if c.Version == 0 && len(t.missing) < len(c.nodes) {
		c.takeTimes(t) // there may be none
	}
	return once()
}

// awaits reports whether a shard seems to have a quorum without the missing nodes.
func (c *choice) awaits(d *base.Descriptor) bool {
	margin := 0
	for _, rep := range d.Replicas {
		switch {
		case rep.Role == base.RoleLearner:
		case slices.Contains(c.last.missing, rep.Store):
			margin--
		default:
			margin++
		}
	}
	return margin > 0
}

// failedOver reports whether one node is missing, and no replica of the others follows it or lacks a leader.
func (all *nodeTimes) failedOver() bool {
	followed := all.leaders.Followed
	return all.asksLeaders && len(all.missing) == 1 && !slices.Contains(followed, all.missing[0]) && !slices.Contains(followed, 0)
}

// coverAll reports whether the responses stand for all shards. A missing node may be the only voter of one, which no other node knows.
func (all *nodeTimes) coverAll() bool {
	return len(all.missing) == 0 || all.failedOver() && (all.leaders.Led == all.leaders.Readable.Checksum() || all.unlisted)
}
