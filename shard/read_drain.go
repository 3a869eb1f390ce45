package shard

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/shardd/shardd/internal/wire"
)

// A cut has the writes that had happened at one instant, but stamped keys sort by their versions. The two orders differ while a stamped
// put is prepared. Suppose that the shard of a log has prepared one at 100, and has then stored log/101:
//
//   - If the batch has committed at 105, the cut has log/105, and the next put gets log/102.
//   - If it commits at 100 after the cut, the cut has log/101 without log/100.
//
// In both cases, a reader that continues after the last key of the cut misses a row. But if no stamped put is prepared, all later ones
// get versions above the shard's timestamp, and so above all its rows. A read snapshot needs such a moment (C7), which a busy log does
// not reach by itself. So the leader refuses new Prepares of stamped puts, and waits for the others.
//
// These Prepares must not wait instead. Their batches may hold stamped locks in other shards, for which the same cut is waiting.

// Drain waits until the reserved shards have resolved the stamped puts that are prepared now, and may get keys in spans. If refuse is
// set, the shards prepare no more of them until Resume, but for at most MaxPause. Only the descriptions of the shards prove
// that none is left.
func (res *Reservation) Drain(ctx context.Context, spans wire.Spans, refuse bool) error {
	type leader struct {
		r    *replica
		last uint64 // of its log; with refuse, no later entry prepares such a put
	}
	s, byWorker := res.store, make([][]leader, len(res.shares))
	deadline := s.clock.Boot() + MaxPause
	if err := res.onShares(ctx, func(w *worker, p *reservedShare) error {
		if refuse {
			p.drained, p.drainedUntil = spans, deadline
		}
		for r := range p.leaders {
			if leadsHere(r) && r.isolation.HasLocks() {
				byWorker[w.index] = append(byWorker[w.index], leader{r, r.lastIndex()})
			}
		}
		return nil
	}); err != nil {
		return err
	}
	leaders := slices.Concat(byWorker...)
	replicas := make([]*replica, len(leaders))
	for i, l := range leaders {
		replicas[i] = l.r
	}
	if refuse {
		s.pauses.awaitIndexes(ctx, replicas, func(i int) uint64 { return leaders[i].last })
	}

	responses, open := make(responseQueue, len(replicas)), 0
	req := ReadRequest{Deadline: deadline, Waiter: responses}
	for _, r := range replicas {
		if r.isolation.AwaitStamped(spans, req.waiting(r.desc.Load().Epoch.Version)) {
			open++
		}
	}
	for range open {
		select {
		case resp := <-responses:
			if resp.Code != wire.OK {
				return errors.New("a batch with stamped puts has not finished: see `shardctl locks`")
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// refuses reports whether a write prepares a stamped put that a reservation keeps out (C7).
func (l *heldLeaders) refuses(r *replica, req *WriteRequest) bool {
	for _, p := range l.shares {
		leader := p.leaders[r]
		if leader == nil || p.resumed || l.w.now >= p.drainedUntil {
			continue
		}
		var op wire.Op
		_, _, _ = wire.DecodeOp(req.Raw, &op) // admitted
		if op.Code == wire.OpPrepare && op.FootprintFrom(r.appliedState().Timestamp).Stamps.Meets(p.drained) {
			leader.refusedSince = cmp.Or(leader.refusedSince, l.w.now)
			return true
		}
	}
	return false
}
