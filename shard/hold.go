package shard

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Holds give many shards one moment (docs/design/views.md). Hold: leaders propose nothing more (C1), and apply what their
// logs have. Pin: each store opens one view of its replicas that are at those indexes. Confirm: the read indexes are still
// the same (C3). Release: the writes that have waited are proposed.
//
// Only Confirm decides whether the views are one moment. A hold is in memory, and a crash or a new leader may break it.
// None of the steps wakes a quiesced replica whose lease holds.

const (
	// MaxHold is the longest time for which a shard is held, however many holds overlap.
	MaxHold = 500 * time.Millisecond
	// restFactor is how many times as long as it was held a shard rests (C4).
	restFactor = 20
	// maxCharged is the most of one hold that is paid for. A longer one has met a fault, and its full rest would outlast the
	// deadline of the next try.
	maxCharged = 200 * time.Millisecond
	// restCredit is the rest that a shard may owe before anybody waits, so that a second try can follow a first at once.
	restCredit = 2 * time.Second

	heldReason = "writes to the shard are paused for a read snapshot"
)

// heldLeaders tracks the write pauses of a worker's replicas. The replicas themselves hold no state for them.
type heldLeaders struct {
	w      *worker
	held   map[*replica]heldLeader
	rested map[base.ShardID]time.Duration // when a shard owes no more rest
}

type heldLeader struct {
	since time.Duration
	holds int
}

// has reports whether a replica must not propose.
func (l *heldLeaders) has(r *replica) bool {
	if len(l.held) == 0 {
		return false
	}
	h, ok := l.held[r]
	return ok && l.w.now < h.since+MaxHold
}

func (l *heldLeaders) add(r *replica) {
	if l.held == nil {
		l.held, l.rested = make(map[*replica]heldLeader), make(map[base.ShardID]time.Duration)
	}
	h, ok := l.held[r]
	if !ok {
		h.since = l.w.now
	}
	h.holds++
	l.held[r] = h
	l.w.out.sendNotices(r)
}

func (l *heldLeaders) remove(r *replica) {
	h := l.held[r]
	if h.holds--; h.holds > 0 {
		l.held[r] = h
		return
	}
	l.rested[r.shard] = l.restedAt(r)
	delete(l.held, r)
	if len(r.worker.writes) > 0 {
		l.w.activate(r)
	}
}

// restedAt returns when a shard will owe no more rest, if a hold that it has ends now.
func (l *heldLeaders) restedAt(r *replica) time.Duration {
	at := l.rested[r.shard]
	if h, ok := l.held[r]; ok {
		at = max(at, h.since) + (1+restFactor)*min(l.w.now-h.since, maxCharged)
	}
	return at
}

// leadsHere reports whether a replica leads, and its worker may look at its raft group.
func leadsHere(r *replica) bool {
	return r.lead.Load().leads && !r.worker.disposed && !r.worker.parked && r.faulted.Load() == nil
}

// mayHold reports whether a replica leads, and will still own its range when its log is applied (C2). A split or freeze
// that is not applied is either tracked or from an earlier term.
func mayHold(r *replica) bool {
	if !leadsHere(r) || r.frozen.Load() != nil || len(r.worker.tracked) > 0 {
		return false
	}
	st := r.worker.rn.BasicStatus()
	return st.RaftState == raft.StateLeader && st.LeadTransferee == 0 && r.appliedState().Term == st.Term
}

// holds pauses writes to shards, and opens a consistent view of the paused shards.
type holds struct{ store *Store }

// leadersOf returns the replicas that lead a part of spans, in key order.
func (hs *holds) leadersOf(spans wire.Spans) (out []*replica) {
	s := hs.store
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	for _, span := range spans {
		s.replicas.ranges.overlapping(span.Start, span.End, func(d *base.Descriptor) bool {
			if r := s.replicas.byShard[d.Shard]; r != nil && r.lead.Load().leads {
				out = append(out, r)
			}
			return true
		})
	}
	return slices.Compact(out)
}

// onWorkers calls f for each replica on its worker, in one pass of each. After an error the calls may still come.
func (hs *holds) onWorkers(ctx context.Context, replicas []*replica, f func(l *heldLeaders, i int)) error {
	places := make(map[*worker][]int)
	for i, r := range replicas {
		w := hs.store.workerOf(r.shard)
		places[w] = append(places[w], i)
	}
	done := make(chan struct{}, len(places))
	for w, own := range places {
		if !w.peek(func() {
			maps.DeleteFunc(w.holds.rested, func(_ base.ShardID, at time.Duration) bool { return at+MaxHold < w.now })
			for _, i := range own {
				f(&w.holds, i)
			}
			done <- struct{}{}
		}) {
			return ErrStopping
		}
	}
	for range places {
		if !ctxutil.Await(ctx, done) {
			return ctx.Err()
		}
	}
	return nil
}

// Holdable returns the shards of spans that Hold would take now, and how long its caller has to let them rest first (C4).
func (s *Store) Holdable(ctx context.Context, spans wire.Spans) ([]*base.Descriptor, time.Duration, error) {
	return s.holds.Holdable(ctx, spans)
}

func (hs *holds) Holdable(ctx context.Context, spans wire.Spans) ([]*base.Descriptor, time.Duration, error) {
	replicas := hs.leadersOf(spans)
	if len(replicas) == 0 {
		return nil, 0, nil
	}
	descs, rests := make([]*base.Descriptor, len(replicas)), make([]time.Duration, len(replicas))
	if err := hs.onWorkers(ctx, replicas, func(l *heldLeaders, i int) {
		if r := replicas[i]; mayHold(r) {
			descs[i], rests[i] = r.desc.Load(), max(l.restedAt(r)-l.w.now-restCredit, 0)
		}
	}); err != nil {
		return nil, 0, err
	}
	return slices.DeleteFunc(descs, func(d *base.Descriptor) bool { return d == nil }), slices.Max(rests), nil
}

// HeldShard is a shard whose writes are paused at the end of its leader's Raft log.
type HeldShard struct {
	Desc     *base.Descriptor
	Index    uint64
	Parts    *apply.Parts
	CaughtUp []base.StoreID // whose logs reach Index: a quorum at least
}

// Hold stops the proposals of the shards of spans that this store leads and can hold. It returns once their logs are applied
// here. The caller calls release in any case, also after an error; that waits until the workers know, or its ctx ends.
func (s *Store) Hold(ctx context.Context, spans wire.Spans) (_ []HeldShard, release func(context.Context), err error) {
	return s.holds.Hold(ctx, spans)
}

func (hs *holds) Hold(ctx context.Context, spans wire.Spans) (_ []HeldShard, release func(context.Context), err error) {
	replicas := hs.leadersOf(spans)
	shards := make([]HeldShard, len(replicas))
	release = func(ctx context.Context) {
		_ = hs.onWorkers(ctx, replicas, func(l *heldLeaders, i int) {
			if shards[i].Index != 0 {
				l.remove(replicas[i])
				shards[i].Index = 0
			}
		})
	}
	if err := hs.onWorkers(ctx, replicas, func(l *heldLeaders, i int) {
		if r := replicas[i]; mayHold(r) {
			l.add(r)
			shards[i].Index = r.lastIndex()
		}
	}); err != nil {
		return nil, release, err
	}
	hs.awaitIndexes(ctx, replicas, func(i int) uint64 { return shards[i].Index })
	if err := hs.onWorkers(ctx, replicas, func(_ *heldLeaders, i int) {
		r, h := replicas[i], &shards[i]
		if !leadsHere(r) || r.applied.Load() != h.Index {
			return
		}
		h.Desc, h.Parts = r.desc.Load(), r.locks.Load().parts()
		r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			if rep, ok := h.Desc.Replica(base.ReplicaID(id)); ok && pr.Match >= h.Index {
				h.CaughtUp = append(h.CaughtUp, rep.Store)
			}
		})
	}); err != nil {
		return nil, release, err
	}
	return slices.DeleteFunc(slices.Clone(shards), func(h HeldShard) bool { return h.Desc == nil }), release, nil
}

// answerQueue is a Waiter whose buffer holds all of its responses.
type answerQueue chan wire.Answer

// Complete implements Waiter.
func (q answerQueue) Complete(_ uint64, a wire.Answer) { q <- a }

// awaitIndexes waits until replicas have applied their indexes or have ended, for about MaxHold at most.
func (hs *holds) awaitIndexes(ctx context.Context, replicas []*replica, index func(i int) uint64) {
	s := hs.store
	answers, open, deadline := make(answerQueue, len(replicas)), 0, s.clock.Boot()+MaxHold
	for i, r := range replicas {
		if r.applied.Load() >= index(i) {
			continue
		}
		if _, ok := r.countRead(); ok {
			open++
			r.awaitApplied(index(i), []ReadRequest{{Deadline: deadline, Waiter: answers}})
			s.asks.watch(r)
		}
	}
	for range open {
		select {
		case <-answers:
		case <-ctx.Done():
			return
		}
	}
}

// Position is the Raft log index at which a shard's writes are paused.
type Position struct {
	Shard base.ShardID
	Index uint64
	Wait  bool // for Pin: the local log reaches Index, so the replica will soon be there
}

// Pin opens one view, and returns the shards that are exactly at their positions in it. The caller closes the view.
func (s *Store) Pin(ctx context.Context, at []Position) (*engine.MultiView, []base.ShardID, error) {
	return s.holds.Pin(ctx, at)
}

func (hs *holds) Pin(ctx context.Context, at []Position) (*engine.MultiView, []base.ShardID, error) {
	var replicas []*replica
	var wanted []Position
	for _, p := range at {
		if r := hs.store.replicas.serving(p.Shard); r != nil {
			replicas, wanted = append(replicas, r), append(wanted, p)
		}
	}
	hs.awaitIndexes(ctx, replicas, func(i int) uint64 {
		if !wanted[i].Wait {
			return 0
		}
		return wanted[i].Index
	})
	var descs []*base.Descriptor
	var places []int
	for i, r := range replicas {
		if r.applied.Load() == wanted[i].Index && !r.dataGoing.Load() {
			descs, places = append(descs, r.desc.Load()), append(places, i)
		}
	}
	v, err := hs.store.engine.OpenMultiView(descs)
	if err != nil {
		return nil, nil, err
	}
	indexes, err := v.AppliedIndexes(descs)
	if err != nil {
		return nil, nil, errors.Join(err, v.Close())
	}
	var pinned []base.ShardID
	for n, i := range places {
		// A removal or an install changes the data in another step than the applied state.
		if r := replicas[i]; indexes[n] == wanted[i].Index && !r.dataGoing.Load() && r.faulted.Load() == nil {
			pinned = append(pinned, r.shard)
		}
	}
	return v, pinned, nil
}

// Confirm returns nil if this store leads the shards, and none had committed anything behind its position when the call
// began (C3).
func (s *Store) Confirm(ctx context.Context, at []Position) error {
	answers, reqs := make(answerQueue, len(at)), make([]ReadRequest, len(at))
	for i, p := range at {
		reqs[i] = ReadRequest{Shard: p.Shard, Req: uint64(i), IndexOnly: true, Waiter: answers}
	}
	s.ReadIndex(reqs)
	for range at {
		select {
		case a := <-answers:
			if p := at[a.Req]; a.Code != wire.OK {
				return fmt.Errorf("%s cannot confirm its write pause: %s", p.Shard, a.Code)
			} else if a.Arg != p.Index {
				return fmt.Errorf("writes to %s were paused at index %d, but its Raft log has advanced to %d", p.Shard, p.Index, a.Arg)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}
