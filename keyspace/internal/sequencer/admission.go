package sequencer

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/shares"
	"github.com/shardd/shardd/keyspace/internal/tail"
)

// A request is admitted by what it adds. That is known once it has been evaluated, because a transaction may take either branch.
//
//	limit             growth                   relief
//	the quota         fails                    passes
//	a full disk       fails                    passes while the shards can record it; see rows.Upkeep
//	a shard's size    waits for the split      passes
//	the tail          waits for the indexer    passes while the spare memory lasts; see tail.Memory
//
// A request that has to wait is rolled back and leaves the queue, so those behind it go on. It is evaluated again once it fits. A request
// that writes no row, such as a compaction, never waits.

// errMustWait is the result of a request that has to wait for room. It never reaches a client.
var errMustWait = errors.New("the keyspace has no room for the request yet")

// errDeleteInParts has the code of etcd's "no leader", because the same request passes once the shard is back.
var errDeleteInParts = status.Error(codes.Unavailable, "a shard of the keyspace does not respond, and the backlog has no room for so "+
	"many deletions: delete the keys in smaller parts, or run `shardctl health` and start the nodes of that shard")

// waiters holds the requests of one effect that wait for room.
type waiters struct {
	queue shares.Queue[*Request]
	since time.Duration // from when none of them has got room, on the boot clock; 0 if there is room and nobody waits
}

// effectOf classifies the request that has just been evaluated.
func (g *group) effectOf(r *Request) tail.Effect {
	for _, c := range g.changes[len(g.changes)-int(g.steps):] {
		if c.Live() {
			return tail.Growth
		}
	}
	if _, grants := r.Message.(*etcdpb.LeaseGrantRequest); grants {
		return tail.Growth
	}
	return tail.Relief
}

// admit applies the limits to the request that has just been evaluated, and has added so many bytes to the group.
func (g *group) admit(ctx context.Context, r *Request, bytes int) error {
	r.effect, r.needs = g.effectOf(r), int64(bytes)
	r.divisible = r.effect == tail.Relief && g.steps > 1
	if g.bytes > batchBytes { // it either goes first in the next group, or does without the log
		r.needs = 0
	}
	if err := cmp.Or(g.checkSize(r), g.checkDisk(ctx, r)); err != nil {
		return err
	}
	if g.s.awaitsSplit(r.effect) || !g.s.log.account.Reserve(r.effect, r.needs) {
		return errMustWait
	}
	return g.checkShare(ctx, r)
}

func (s *sequencer) awaitsSplit(e tail.Effect) bool {
	return e == tail.Growth && s.shortage.oversized.Load()
}

func (s *sequencer) hasRoom(e tail.Effect, bytes int64) bool {
	return !s.awaitsSplit(e) && s.log.account.Fits(e, bytes)
}

// noteOversized makes growth wait until no shard refuses it for its size. A batch would wait for such a shard until its timeout, and all
// relief behind it. An overloaded shard responds in the same way, and gains from the same pause.
func (s *sequencer) noteOversized() {
	if s.shortage.oversized.Swap(true) {
		return
	}
	s.log.stalls.Go(func(term context.Context) {
		for s.host.Rows.IsOversized(term) && ctxutil.Sleep(term, failurePause) {
		}
		s.shortage.oversized.Store(false)
		ctxutil.Poke(s.wake)
	})
}

// wait sets a request aside until it has room.
func (s *sequencer) wait(r *Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := &s.mu.waiters[r.effect]
	w.queue.Push(r.Owner, r)
	w.since = cmp.Or(w.since, s.now())
	s.mu.bytes += r.Size
}

// anyWaits reports whether a request waits for room. Nothing wakes the sequencer when another keyspace gives memory back.
func (s *sequencer) anyWaits() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.waiters[tail.Growth].queue.Len()+s.mu.waiters[tail.Relief].queue.Len() > 0
}

// resumeLocked passes the waiters that have room to take, until that returns false.
func (s *sequencer) resumeLocked(take func(*Request) (more bool)) {
	for _, e := range []tail.Effect{tail.Relief, tail.Growth} {
		w := &s.mu.waiters[e]
		if w.since == 0 || !s.hasRoom(e, 1) {
			continue
		}
		if w.queue.Len() == 0 {
			w.since = 0
		}
		for range w.queue.Len() {
			r, _ := w.queue.Pop()
			if !s.hasRoom(e, r.needs) {
				w.queue.Push(r.Owner, r)
				continue
			}
			w.since = s.now()
			if !take(r) {
				return
			}
		}
	}
}

// failWaiters ends the backpressure of a keyspace that is stuck. From then on, requests fail at once until there is room.
func (s *sequencer) failWaiters() {
	var failed []*Request
	s.mu.Lock()
	for e := range tail.Effects {
		if w := &s.mu.waiters[e]; w.since != 0 && s.now()-w.since >= commitTimeout {
			failed = append(failed, w.queue.Drain()...)
		}
	}
	for _, r := range failed {
		s.mu.bytes -= r.Size
	}
	s.mu.Unlock()
	for _, r := range failed {
		s.giveUp(r, s.log.whyStuck())
	}
}

// giveUp fails a request that has waited in vain. If a smaller deletion would pass, the error says so.
func (s *sequencer) giveUp(r *Request, cause error) {
	if cause == tail.ErrStalled && r.divisible && s.hasRoom(tail.Relief, 1) {
		cause = errDeleteInParts
	}
	r.Finish(nil, cause)
}
