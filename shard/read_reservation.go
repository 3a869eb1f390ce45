package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
)

// Reservation is a store's part in one consistent cut of many shards (docs/design/reads.md). Its steps are, in this order:
//
//	Add       describes leaders, and postpones their splits, merges, moves and transfers (C5)
//	Drain     ends their prepared stamped puts, if a read snapshot has met any (C7)
//	Pause     stops their proposals and commits (C1), and describes again those that were written since
//	OpenView  copies them
//	Resume    lets the writes go on, and checks that no log has advanced during the pause (C3)
//	Confirm   checks that the leaders still lead (C3)
//	Pin       copies the followers (C6)
//	End       must be called in any case, and may come at any time
//
// Other writes wait only from Pause to Resume, and those steps visit no shard that was not written. Only Resume and Confirm decide
// whether the descriptions are one moment, so it is safe if a crash, an election or a time limit breaks a reservation.
type Reservation struct {
	store  *Store
	shares []reservedShare // by worker
	paused atomic.Int64
}

var errNotReserved = errors.New("the shards are no longer reserved for the view")

// Reserve returns a Reservation without shards.
func (s *Store) Reserve() *Reservation {
	return &Reservation{store: s, shares: make([]reservedShare, len(s.workers))}
}

// onShares calls f on each worker whose share has not ended, and fails for the others.
func (res *Reservation) onShares(ctx context.Context, f func(*worker, *reservedShare) error) error {
	return onWorkers(ctx, res.store.workers, func(w *worker) error {
		if p := res.shareOf(w); p != nil {
			return f(w, p)
		}
		return errNotReserved
	})
}

// shareOf returns a worker's share, or nil if that has ended. It runs on the worker.
func (res *Reservation) shareOf(w *worker) *reservedShare {
	p := &res.shares[w.index]
	if p.ended {
		return nil
	}
	if !p.joined {
		p.leaders = make(map[*replica]*reservedLeader)
		w.pauses.join(p)
	}
	return p
}

// Add reserves the shards of spans that this store leads, except those that are splitting, merging or changing their leader. It
// returns them, and how long the caller has to let them cool down before Pause (C4). A shard with unapplied commits has only its Desc,
// and Pause returns the cool-down. Add may be repeated, but adds nothing after Pause.
func (res *Reservation) Add(ctx context.Context, spans wire.Spans) ([]HeldShard, time.Duration, error) {
	replicas := res.store.pauses.leadersOf(spans)
	if len(replicas) == 0 {
		return nil, 0, nil
	}
	shards, coolDowns := make([]HeldShard, len(replicas)), make([]time.Duration, len(replicas))
	intents := make([]uint64, len(replicas))
	if err := res.store.pauses.onReplicas(ctx, replicas, func(w *worker, i int) {
		r, p := replicas[i], res.shareOf(w)
		if p == nil || p.paused || !w.pauses.mayReserve(p, r) {
			return
		}
		l, again := p.leaders[r]
		if !again {
			l = &reservedLeader{r: r}
			p.leaders[r] = l
		}
		l.term = r.lead.Load().term
		l.intents = r.intentsIndex()
		intents[i] = l.intents
		// The caller may get only one of two results for a shard. Pause then tells it what counts.
		if again || !l.describe(pauseIndex(r)) {
			l.held = HeldShard{Desc: r.desc.Load()}
			p.markWritten(l)
		}
		shards[i], coolDowns[i] = l.held, w.pauses.coolDownOf(r)
	}); err != nil {
		return nil, 0, err
	}
	res.store.pauses.awaitIndexes(ctx, replicas, func(i int) uint64 { return intents[i] })
	return slices.DeleteFunc(shards, func(h HeldShard) bool { return h.Desc == nil }), slices.Max(coolDowns), nil
}

// Pause stops the writes of the reserved shards for at most MaxPause. Once their commits are applied here, it returns the shards
// for which the result of Add is outdated. The store's followers in the spans of followed stop applying entries, until Pin or End.
func (res *Reservation) Pause(ctx context.Context, followed wire.Spans) ([]HeldShard, error) {
	type draining struct {
		*reservedLeader
		index uint64
	}
	written := make([][]draining, len(res.shares))
	if err := res.onShares(ctx, func(w *worker, p *reservedShare) error {
		if p.paused {
			return errNotReserved
		}
		p.paused, p.since, p.followed = true, w.now, followed
		for _, l := range p.written {
			if !leadsHere(l.r) {
				return fmt.Errorf("%s has lost its leader", l.r.shard)
			}
			l.written = false
			written[w.index] = append(written[w.index], draining{l, pauseIndex(l.r)})
		}
		p.written = nil
		return nil
	}); err != nil {
		return nil, err
	}
	all := slices.Concat(written...)
	replicas := make([]*replica, len(all))
	for i, l := range all {
		replicas[i] = l.r
	}
	res.store.pauses.awaitIndexes(ctx, replicas, func(i int) uint64 { return all[i].index })
	shards := make([]HeldShard, len(all))
	if err := res.store.pauses.onReplicas(ctx, replicas, func(_ *worker, i int) {
		if l := all[i]; l.describe(l.index) {
			shards[i] = l.held
		}
	}); err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(shards, func(h HeldShard) bool { return h.Desc == nil }); i >= 0 {
		return nil, fmt.Errorf("%s has not applied its Raft log, or has lost its leader", replicas[i].shard)
	}
	return shards, nil
}

// OpenView opens a view of the keys of spans in the reserved shards. Pause must have succeeded, and the view counts only if Resume
// and Confirm succeed afterwards. The caller closes it.
func (res *Reservation) OpenView(spans wire.Spans) (*engine.MultiView, error) {
	var descs []*base.Descriptor
	for _, span := range spans {
		descs = append(descs, &base.Descriptor{Start: span.Start, End: span.End})
	}
	v, err := res.store.engine.OpenMultiView(descs)
	if !errors.Is(err, engine.ErrViewLost) {
		return v, err
	}
	descs = nil // another replica's rows are being replaced, so the view has to name its shards
	for i := range res.shares {
		for r := range res.shares[i].leaders {
			descs = append(descs, r.desc.Load())
		}
	}
	return res.store.engine.OpenMultiView(descs)
}

// Resume ends the pause. It returns nil if no reserved shard has appended or committed an entry since Pause (C3). It may be repeated.
func (res *Reservation) Resume(ctx context.Context) error {
	return res.onShares(ctx, func(w *worker, p *reservedShare) error {
		res.resume(w, p)
		switch {
		case !p.paused:
			return errNotReserved
		case len(p.written) > 0:
			return fmt.Errorf("the Raft log of %s has advanced during its write pause", p.written[0].r.shard)
		}
		return nil
	})
}

func (res *Reservation) resume(w *worker, p *reservedShare) {
	if !p.paused || p.resumed {
		return
	}
	w.pauses.resume(p)
	for took := int64(w.now - p.since); len(p.leaders) > 0; {
		if longest := res.paused.Load(); took <= longest || res.paused.CompareAndSwap(longest, took) {
			return
		}
	}
}

// Paused returns for how long writes were paused, once the pause has ended.
func (res *Reservation) Paused() time.Duration { return time.Duration(res.paused.Load()) }

// OnStandby reports whether the store has keys for which the cluster is a standby.
func (res *Reservation) OnStandby() bool { return res.store.isStandby() }

// Seeding reports whether a reserved shard has keys of spans that a standby has yet to bring to its first restore point. Pause must
// have succeeded.
func (res *Reservation) Seeding(spans wire.Spans) bool {
	for i := range res.shares {
		for r := range res.shares[i].leaders {
			followed, d := r.followed.Load(), r.desc.Load()
			if followed == nil {
				continue
			}
			// After a split, a shard may still name keys that it no longer owns.
			if keys, ok := followed.Within(d.Start, d.End); ok && r.restoring.Load().meets(keys) && spans.Meets(wire.Spans{keys}) {
				return true
			}
		}
	}
	return false
}

// Due returns a timestamp up to which the rows of a paused shard have expired for good. A view cannot have them removed, as other
// readers do (E1). So every clock that agrees with this one has passed that time, and no later reader finds such a row.
func (res *Reservation) Due() uint64 {
	return wire.TimestampAt(wire.TimeOf(res.store.locks.shared.Due()).Add(-clock.Precision))
}

// Confirm returns nil if no reserved shard had a newer leader when the call began (C3). Resume must have succeeded.
func (res *Reservation) Confirm(ctx context.Context) error {
	s := res.store
	var leaseless []*reservedLeader
	for i := range res.shares {
		for r, l := range res.shares[i].leaders {
			if !r.stillHolds(l.term) || r.faulted.Load() != nil {
				leaseless = append(leaseless, l)
			}
		}
	}
	responses, reqs := make(responseQueue, len(leaseless)), make([]ReadRequest, len(leaseless))
	for i, l := range leaseless {
		reqs[i] = ReadRequest{Shard: l.r.shard, Req: uint64(i), IndexOnly: true, Waiter: responses}
	}
	s.ReadIndex(reqs)
	for range leaseless {
		select {
		case resp := <-responses:
			l := leaseless[resp.Req]
			if resp.Code != wire.OK {
				return fmt.Errorf("%s cannot confirm its write pause: %s", l.r.shard, resp.Code)
			}
			if s.replicas.serving(l.r.shard) != l.r || l.r.lead.Load().term != l.term {
				return fmt.Errorf("%s has had an election during its write pause", l.r.shard)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// notifyFollowers has the reserved leaders send the commit notices that they have delayed.
func (res *Reservation) notifyFollowers(ctx context.Context) error {
	byWorker := make([][]*replica, len(res.shares))
	if err := res.onShares(ctx, func(w *worker, p *reservedShare) error {
		for r := range p.leaders {
			if r.hasNotices.Load() {
				byWorker[w.index] = append(byWorker[w.index], r)
			}
		}
		return nil
	}); err != nil {
		return err
	}
	replicas := slices.Concat(byWorker...)
	return res.store.pauses.onReplicas(ctx, replicas, func(w *worker, i int) {
		if r := replicas[i]; leadsHere(r) {
			w.out.endNotices(r, true)
		}
	})
}

// Pin opens a view of the followers that Pause has stopped, and returns the shards that are exactly at their positions in it. They
// apply entries up to there, and go on once the view is open. Their leaders' stores must call Pin too, which tells the followers what
// is committed. The caller closes the view.
func (res *Reservation) Pin(ctx context.Context, at []Position) (*engine.MultiView, []base.ShardID, error) {
	limit := func(limits map[base.ShardID]uint64) error {
		return res.onShares(ctx, func(w *worker, p *reservedShare) error {
			w.pauses.limit(p, limits)
			return nil
		})
	}
	limits := make(map[base.ShardID]uint64, len(at))
	for _, p := range at {
		limits[p.Shard] = p.Index
	}
	if err := limit(limits); err != nil {
		return nil, nil, err
	}
	defer func() { _ = limit(nil) }() // if that fails, End has lifted the limits or will
	if err := res.notifyFollowers(ctx); err != nil {
		return nil, nil, err
	}
	return res.store.pauses.pin(ctx, at)
}

// End ends the reservation and its pause. It waits until the workers know, or ctx ends.
func (res *Reservation) End(ctx context.Context) {
	_ = res.onShares(ctx, func(w *worker, p *reservedShare) error { // a second End has nothing to do
		res.resume(w, p)
		w.pauses.leave(p)
		return nil
	})
}
