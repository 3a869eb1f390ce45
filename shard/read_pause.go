package shard

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// This file has the workers' side of write pauses (docs/design/reads.md). read_reservation.go has the steps that a view takes.
// All of this state is in memory, and none of it wakes a quiesced replica.
//
// A pause stops a leader at its commit index. It does not wait for the entries in flight, because one slow disk would then keep all
// shards paused. Instead the leader delays the acknowledgements of those entries, which looks to Raft like a slow network. Nobody
// can have seen an entry that its leader has not committed, so such writes take effect after the cut. The exception is an Intent.

const (
	// MaxPause is the longest time for which a write waits, however many pauses overlap.
	MaxPause = 500 * time.Millisecond
	// coolDownFactor is how many times as long as it was held a shard cools down (C4).
	coolDownFactor = 20
	// maxCharged is the most of one pause that is paid for. A longer one has met a fault, and its full cool-down would outlast the
	// deadline of the next attempt.
	maxCharged = 200 * time.Millisecond
	// coolDownCredit is the cool-down that a shard may owe before anybody waits, so that a second attempt can follow a first at once.
	coolDownCredit = 2 * time.Second
	// maxPostponed is how long a change of a shard waits before it keeps new reservations out. Reservations that overlap
	// would otherwise postpone it for ever.
	maxPostponed = 250 * time.Millisecond

	heldReason = "writes to the shard are paused for a read snapshot"
)

// heldLeaders tracks the reservations of a worker's replicas. The replicas themselves hold no state for them.
type heldLeaders struct {
	w         *worker
	shares    []*reservedShare
	blocked   map[*replica]time.Duration // leaders whose writes wait, and since when
	acks      map[*replica][]inMessage   // acknowledgements that wait with those writes
	withheld  map[*replica]struct{}      // followers whose committed entries wait
	postponed map[*replica]postponedCalls
	coolDowns map[base.ShardID]coolDown
	ended     atomic.Uint64 // the number of pauses so far, which any goroutine may read (T16)
}

// reservedShare is one worker's share of a Reservation. Only that worker changes it.
type reservedShare struct {
	leaders map[*replica]*reservedLeader // fixed once the pause has begun
	written []*reservedLeader            // those that have appended or committed entries since they were described

	joined, paused, resumed, ended bool
	since                          time.Duration // when the pause began

	// The leaders prepare no stamped put in these spans, until the pause has ended or that time has come (C7).
	drained      wire.Spans
	drainedUntil time.Duration

	// Followers in these spans apply nothing while limits is nil, and then nothing beyond their limits (C6).
	followed wire.Spans
	limits   map[base.ShardID]uint64
}

type reservedLeader struct {
	r       *replica
	term    uint64
	intents uint64 // the cut must include this index (T16)
	held    HeldShard
	written bool // it is in reservedShare.written

	refusedSince time.Duration // when it first refused a stamped put, or 0; the cool-down covers that time too
}

type postponedCalls struct {
	since time.Duration
	calls []func(*replica)
}

// coolDown is the cool-down that a shard owes.
type coolDown struct {
	paid  time.Duration // pauses up to this time are charged
	until time.Duration
}

func (p *reservedShare) markWritten(l *reservedLeader) {
	if !l.written {
		l.written = true
		p.written = append(p.written, l)
	}
}

func (l *heldLeaders) join(p *reservedShare) {
	if l.coolDowns == nil {
		l.blocked, l.withheld = make(map[*replica]time.Duration), make(map[*replica]struct{})
		l.postponed, l.coolDowns = make(map[*replica]postponedCalls), make(map[base.ShardID]coolDown)
		l.acks = make(map[*replica][]inMessage)
	}
	p.joined = true
	l.shares = append(l.shares, p)
}

// noteEntries is told of every Ready that writes or commits, so it sees each log that advances, for whatever reason (C3).
func (l *heldLeaders) noteEntries(r *replica) {
	for _, p := range l.shares {
		if leader := p.leaders[r]; leader != nil {
			p.markWritten(leader)
		}
	}
}

// has reports whether a replica's writes are paused.
func (l *heldLeaders) has(r *replica) bool {
	for _, p := range l.shares {
		if p.paused && !p.resumed && l.w.now < p.since+MaxPause && p.leaders[r] != nil {
			return true
		}
	}
	return false
}

// blocks reports whether a replica's writes have to wait (C1). If so, the end of the pause activates the replica.
func (l *heldLeaders) blocks(r *replica) bool {
	if !l.has(r) {
		return false
	}
	since, ok := l.blocked[r]
	if !ok {
		since, l.blocked[r] = l.w.now, l.w.now
	}
	return l.w.now < since+MaxPause
}

// delays reports whether a message could commit an entry during a pause (C1). If so, it keeps the message until a pause ends.
func (l *heldLeaders) delays(r *replica, m *inMessage) bool {
	mayCommit := m.msg.Type == raftpb.MsgAppResp && !m.msg.Reject && m.msg.Index > r.commit.Load()
	if !mayCommit || !l.blocks(r) {
		return false
	}
	l.acks[r] = append(l.acks[r], *m)
	return true
}

// resume ends the pause of a share. The cool-down takes time for each shard, so it is charged in the next pass.
func (l *heldLeaders) resume(p *reservedShare) {
	p.resumed = true
	for r, acks := range l.acks { // another pause delays them again
		r.in.putBack(l.w.store, acks)
		l.w.activate(r)
	}
	clear(l.acks)
	l.ended.Add(1)
	for r := range l.blocked {
		if !l.has(r) {
			delete(l.blocked, r)
			l.w.activate(r)
		}
	}
	now := l.w.now
	running := slices.DeleteFunc(slices.Clone(l.shares), func(other *reservedShare) bool { return !other.paused || other.resumed })
	l.w.peek(func() {
		maps.DeleteFunc(l.coolDowns, func(_ base.ShardID, owed coolDown) bool { return owed.until+MaxPause < now })
		for r, leader := range p.leaders {
			owed := l.coolDowns[r.shard]
			from := min(p.since, cmp.Or(leader.refusedSince, p.since))
			for _, other := range running { // its own end charges only the time from now on
				if other.leaders[r] != nil {
					from = min(from, other.since)
				}
			}
			from = max(from, owed.paid)
			l.coolDowns[r.shard] = coolDown{paid: now, until: max(owed.until, from) + (1+coolDownFactor)*min(now-from, maxCharged)}
		}
	})
}

// coolDownOf returns how long a new view has to wait for a shard (C4).
func (l *heldLeaders) coolDownOf(r *replica) time.Duration {
	return max(l.coolDowns[r.shard].until-l.w.now-coolDownCredit, 0)
}

func (l *heldLeaders) isReserved(r *replica) bool {
	return slices.ContainsFunc(l.shares, func(p *reservedShare) bool { return p.leaders[r] != nil })
}

// postpone reports whether a replica is reserved (C5). If so, it calls again once the replica is free.
func (l *heldLeaders) postpone(r *replica, again func(*replica)) bool {
	if r.worker.disposed() || !l.isReserved(r) {
		return false
	}
	waiting, ok := l.postponed[r]
	if !ok {
		waiting.since = l.w.now
	}
	waiting.calls = append(waiting.calls, again)
	l.postponed[r] = waiting
	return true
}

// hasPostponed reports whether changes of a replica wait for the end of its reservations.
func (l *heldLeaders) hasPostponed(r *replica) bool {
	_, ok := l.postponed[r]
	return ok
}

// mayReserve reports whether a share may take a replica.
func (l *heldLeaders) mayReserve(p *reservedShare, r *replica) bool {
	waiting, ok := l.postponed[r]
	return mayPause(r) && (!ok || p.leaders[r] != nil || l.w.now < waiting.since+maxPostponed)
}

// applicable returns those of a replica's committed entries that it may apply now (C6).
func (l *heldLeaders) applicable(r *replica, ents []raftpb.Entry) []raftpb.Entry {
	d := r.desc.Load()
	if r.worker.leads || d == nil {
		return ents
	}
	n := len(ents)
	for _, p := range l.shares {
		limit, limited := p.limits[r.shard]
		if limited || p.limits == nil && p.followed.Meets(wire.Spans{{Start: d.Start, End: d.End}}) {
			for n > 0 && ents[n-1].Index > limit {
				n--
			}
		}
	}
	if n < len(ents) {
		l.withheld[r] = struct{}{}
	}
	return ents[:n]
}

// limit changes how far the followers of a share may apply.
func (l *heldLeaders) limit(p *reservedShare, limits map[base.ShardID]uint64) {
	p.followed, p.limits = nil, limits
	for r := range l.withheld {
		l.w.activate(r)
	}
	clear(l.withheld)
}

// leave ends a share, and starts the changes that have waited for it.
func (l *heldLeaders) leave(p *reservedShare) {
	p.ended = true
	l.shares = slices.DeleteFunc(l.shares, func(other *reservedShare) bool { return other == p })
	l.limit(p, nil)
	for r, waiting := range l.postponed {
		if l.isReserved(r) {
			continue
		}
		delete(l.postponed, r)
		for _, call := range waiting.calls {
			if !l.w.store.call(r, call) {
				call(r) // the replica has ended, which the call tells its caller
			}
		}
	}
}

// leadsHere reports whether a replica leads, and its worker may look at its raft group.
func leadsHere(r *replica) bool {
	return r.lead.Load().leads && !r.worker.disposed() && !r.worker.parked() && r.faulted.Load() == nil
}

// mayPause reports whether a replica leads, and will still own its range when its log is applied (C2). A split or freeze
// that is not applied is either tracked or from an earlier term.
func mayPause(r *replica) bool {
	if !leadsHere(r) || r.frozen.Load() != nil || len(r.worker.tracked) > 0 {
		return false
	}
	st := r.worker.rn.BasicStatus()
	return st.RaftState == raft.StateLeader && st.LeadTransferee == 0 && r.appliedState().Term == st.Term
}

// HeldShard is a shard at its leader's commit index.
type HeldShard struct {
	Desc         *base.Descriptor
	Index        uint64
	Timestamp    uint64 // the shard's timestamp at Index
	Participants *apply.Participants
	CaughtUp     []base.StoreID // whose logs reach Index: a quorum at least
}

// pauseIndex returns the index at which a pause would stop a leader now. The published commit index would not do, because that of
// a shard's only voter follows its disk without any acknowledgement.
func pauseIndex(r *replica) uint64 { return r.worker.rn.BasicStatus().Commit }

// describe notes a leader's state at an index. It fails unless the replica has applied exactly that index with all its intents, and
// serves its range.
func (l *reservedLeader) describe(index uint64) bool {
	r := l.r
	if !leadsHere(r) || r.applied.Load() != index || index < l.intents || r.frozen.Load() != nil {
		return false
	}
	h := HeldShard{Desc: r.desc.Load(), Index: index, Timestamp: r.appliedState().Timestamp, Participants: r.isolation.Participants()}
	h.CaughtUp = make([]base.StoreID, 0, len(h.Desc.Replicas))
	r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if rep, ok := h.Desc.Replica(base.ReplicaID(id)); ok && pr.Match >= index {
			h.CaughtUp = append(h.CaughtUp, rep.Store)
		}
	})
	l.held = h
	return true
}

// pauses has the steps of a view that need no reservation.
type pauses struct{ store *Store }

// leadersOf returns the replicas that lead a part of spans, in key order.
func (ps *pauses) leadersOf(spans wire.Spans) (out []*replica) {
	s := ps.store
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

// onWorkers calls f on each of some workers, and returns their errors. If ctx ends, the calls may still come.
func onWorkers(ctx context.Context, workers []*worker, f func(*worker) error) (err error) {
	done := make(chan error, len(workers))
	for _, w := range workers {
		if !w.peek(func() { done <- f(w) }) {
			return ErrStopping
		}
	}
	for range workers {
		select {
		case failure := <-done:
			err = errors.Join(err, failure)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return err
}

// replicasPerPass is how many replicas onReplicas looks at before the workers go on with their writes.
const replicasPerPass = 256

// onReplicas calls f for each replica on its worker. After an error the calls may still come.
func (ps *pauses) onReplicas(ctx context.Context, replicas []*replica, f func(w *worker, i int)) error {
	for from := 0; from < len(replicas); from += replicasPerPass {
		places := make(map[*worker][]int)
		for i := from; i < min(from+replicasPerPass, len(replicas)); i++ {
			w := ps.store.workerOf(replicas[i].shard)
			places[w] = append(places[w], i)
		}
		if err := onWorkers(ctx, slices.Collect(maps.Keys(places)), func(w *worker) error {
			for _, i := range places[w] {
				f(w, i)
			}
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}

// responseQueue is a Waiter whose buffer holds all of its responses.
type responseQueue chan wire.Response

// Complete implements Waiter.
func (q responseQueue) Complete(_ uint64, resp wire.Response) { q <- resp }

// awaitIndexes waits until replicas have applied their indexes or have ended, for about MaxPause at most.
func (ps *pauses) awaitIndexes(ctx context.Context, replicas []*replica, index func(i int) uint64) {
	s := ps.store
	responses, open, deadline := make(responseQueue, len(replicas)), 0, s.clock.Boot()+MaxPause
	for i, r := range replicas {
		if r.applied.Load() >= index(i) {
			continue
		}
		if _, ok := r.countRead(); ok {
			open++
			r.awaitApplied(index(i), []ReadRequest{{Deadline: deadline, Waiter: responses}})
			s.asks.watch(r)
		}
	}
	for range open {
		select {
		case <-responses:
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

// pin opens one view, and returns the shards that are exactly at their positions in it. The caller closes the view.
func (ps *pauses) pin(ctx context.Context, at []Position) (*engine.MultiView, []base.ShardID, error) {
	var replicas []*replica
	var wanted []Position
	for _, p := range at {
		if r := ps.store.replicas.serving(p.Shard); r != nil {
			replicas, wanted = append(replicas, r), append(wanted, p)
		}
	}
	ps.awaitIndexes(ctx, replicas, func(i int) uint64 {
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
	v, err := ps.store.engine.OpenMultiView(descs)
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
