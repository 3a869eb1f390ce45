package txn

import (
	"bytes"
	"context"
	"errors"
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard/apply"
)

// writers counts, by key, the batches that this node is coordinating and that write the key. It predicts lock conflicts, so that
// a batch can wait for a hot key before it locks any other key. The counts are hints: only the first steps of a batch are counted.
type writers struct {
	seed maphash.Seed
	mu   struct {
		sync.Mutex
		counts map[uint64]int // by the hash of a key; none is 0
	}
}

const maxCountedSteps = 1024

func (w *writers) init() { w.seed, w.mu.counts = maphash.MakeSeed(), make(map[uint64]int) }

// add counts the writes of a batch, until the caller calls remove.
func (w *writers) add(steps []byte) (remove func()) {
	var hashes []uint64
	for i, s := range wire.Steps(steps) {
		if i == maxCountedSteps {
			break
		}
		if s.IsWrite() {
			hashes = append(hashes, maphash.Bytes(w.seed, s.Key))
		}
	}
	w.change(hashes, 1)
	return func() { w.change(hashes, -1) }
}

func (w *writers) change(hashes []uint64, by int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, h := range hashes {
		if n := w.mu.counts[h] + by; n != 0 {
			w.mu.counts[h] = n
		} else {
			delete(w.mu.counts, h)
		}
	}
}

// overlap describes how the keys of some steps meet those of other batches.
type overlap struct {
	steps  int
	shared int // steps whose key another batch writes
	most   int // the highest count of a key
}

func (w *writers) overlap(steps []byte) (o overlap) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, s := range wire.Steps(steps) {
		if i == maxCountedSteps {
			break
		}
		n := w.mu.counts[maphash.Bytes(w.seed, s.Key)]
		o = o.plus(overlap{steps: 1, shared: min(n, 1), most: n})
	}
	return o
}

func (o overlap) plus(p overlap) overlap {
	return overlap{o.steps + p.steps, o.shared + p.shared, max(o.most, p.most)}
}

// byChance reports whether the batches seem to have drawn their keys from one set, as opposed to sharing hot keys: most keys are
// not shared, and none stands out.
func (o overlap) byChance() bool { return 2*o.shared < o.steps && o.most <= o.shared }

// claimsPerConflict bounds the claims that one known conflict justifies. Each is a round trip, but needs no log entry.
const claimsPerConflict = 4

// expectMoreConflicts marks all participants as contended if the batch has so many known conflicts that it probably has others, with the
// batches of other coordinators. One of those would abort the attempt, and waste two log entries in each of its other shards.
func (b *batch) expectMoreConflicts(a *attempt, known int) {
	if known < 2 || len(a.pieces) > known*claimsPerConflict || b.adds() { // a counter must not be held for so long
		return
	}
	for i := range a.pieces {
		b.contended[i] = true
	}
}

// meetLock ends an attempt whose participant i has met the lock of a transaction. That lock may last long, and its owner may need the
// other keys of the batch. So the batch releases its keys, and waits in a way that lets older transactions take them (T28).
func (b *batch) meetLock(a *attempt, i int) {
	switch {
	case b.op.Arg != 0: // only the client can make its own locks yield
		resp := apply.Locked(nil)
		resp.Flags |= wire.FlagHeld
		a.end(failed, resp)
	case b.adds():
		b.stall(a, i, nil)
	default:
		b.needsLocks = true
		a.end(locked, apply.Locked(nil))
	}
}

// lock takes the keys of the batch as a transaction does, or ends the attempt.
func (b *batch) lock(ctx context.Context, a *attempt) {
	if b.locks == nil {
		b.locks = b.c.cfg.Router.NewLocks()
		b.locks.Owner, b.locks.Client, b.claim.Holding = b.claim.Owner, b.client, true
	}
	b.needsLocks, b.contended = false, make(map[int]bool)
	switch err := b.locks.Acquire(ctx, b.op.Value); {
	case errors.Is(err, router.ErrInvalid): // a leader of an older release; the Prepares decide
	case err != nil:
		a.end(failed, refusal(err))
	}
}

func (b *batch) unlock(ctx context.Context) {
	if b.locks != nil {
		b.locks.Release(ctx)
	}
}

// Stepping aside. Suppose that all transactions add to "total", and one of them also writes "user/7", which a slow Update has claimed.
// If it waited for "user/7" with a lock, a claim or a queue place on "total", or with the turn of its line, all others would wait too.
//
// INVARIANT(aside): a batch that adds to counters waits longer than its waitLimit only for one thing at a time, which is one counter
// or its other keys in one shard. Meanwhile it holds no turn, and nothing on another counter.
//
// An attempt takes its keys in key order, like that of any batch, and is given a few rounds of consensus for each wait. That is
// enough if the holder is an ordinary batch. Otherwise the attempt stalls: the batch releases everything, and waits with a claim on the
// keys that were in its way. It keeps that claim for the next attempt, or a series of slow holders would starve it. The claim may be out
// of key order, but it expires after the same limit, and so cannot cause a deadlock (T6). The limit doubles with each stall, so a batch
// that needs several busy keys gets them in the end.
//
// Taking counters last would need no limit. But a key can be a counter to one batch and a plain key to another, so the two would
// deadlock, and the key that a batch waits for may be a counter too.

const (
	minWaitLimit = 20 * time.Millisecond
	waitRounds   = 4
	maxDoublings = 10
)

// countersOf returns the keys that some steps add to.
func countersOf(steps []byte) wire.Spans {
	var keys []wire.Span
	for _, s := range wire.Steps(steps) {
		if s.Adds() {
			keys = append(keys, wire.SpanOf(s.Key))
		}
	}
	return wire.Union(keys)
}

// adds reports whether INVARIANT(aside) applies to the batch.
func (b *batch) adds() bool { return b.group || len(b.counters) > 0 }

// waitLimit returns how long the first attempt of a batch that adds to counters may wait for one participant.
func (c *Coordinator) waitLimit() time.Duration {
	return max(minWaitLimit, waitRounds*time.Duration(c.round.Load()))
}

// waitLimit grows with the batch, whose own Prepares may delay the requests of limitPrepares, and with each stall.
func (b *batch) waitLimit() time.Duration {
	return (b.c.waitLimit() + time.Duration(len(b.op.Value)>>10)*timeoutPerKiB) << min(b.stalls, maxDoublings)
}

// separate returns a step for each counter among some steps, and the steps on the other keys. Counters beyond maxAdds count as other
// keys, because each costs a round trip.
func (b *batch) separate(steps []byte) (counters [][]byte, others []byte) {
	var keys [][]byte
	for _, s := range wire.Steps(steps) {
		onCounter := s.End() == nil && b.counters.Contains(s.Key)
		switch {
		case s.Code == wire.OpSession, onCounter && slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, s.Key) }):
		case onCounter && len(keys) < maxAdds:
			put := wire.Sub{Code: wire.OpPut, Key: s.Key}
			keys, counters = append(keys, s.Key), append(counters, put.Append(nil))
		default:
			others = s.Append(others)
		}
	}
	return counters, others
}

// stall ends an attempt that has waited too long for participant i. err is nil if its Prepare was withdrawn.
func (b *batch) stall(a *attempt, i int, err error) {
	b.blocked, b.contended[i] = append(b.blocked, a.pieces[i].Steps...), true
	resp := wire.Response{Code: wire.TimedOut}
	if err != nil {
		resp = refusal(err)
	}
	a.end(locked, resp)
}

// stepAside waits until the keys of some steps have been free. The batch must hold nothing. It is left with brief claims.
func (b *batch) stepAside(ctx context.Context, steps []byte) error {
	pieces, err := b.c.cfg.Router.Divide(ctx, steps)
	if err != nil {
		return err
	}
	await := func(p router.Piece, steps []byte) error {
		if b.claimsCounter {
			b.unclaim(ctx)
		}
		p.Steps = steps
		err := b.c.cfg.Router.ExtendClaim(ctx, &b.claim, p, b.waitLimit())
		if errors.Is(err, router.ErrCrossShard) || errors.Is(err, router.ErrInvalid) { // the next attempt decides
			return nil
		}
		return err
	}
	for _, p := range pieces {
		counters, others := b.separate(p.Steps)
		if len(b.counters) == 1 { // the attempt itself may wait for it
			counters = nil
		}
		for _, counter := range counters {
			if err := await(p, counter); err != nil {
				return err
			}
			b.claimsCounter = true
		}
		if others == nil {
			continue
		}
		uncount := b.c.awaited.add(others)
		err := await(p, others)
		uncount()
		if err != nil {
			return err
		}
	}
	b.claimsCounter = false // that claim is brief
	return nil
}

// claimPiece claims the keys of a participant. stalled says that it has given up after the batch's waitLimit.
func (b *batch) claimPiece(ctx context.Context, p router.Piece) (stalled bool, err error) {
	routes := b.c.cfg.Router
	if !b.adds() {
		// A lock's owner may be waiting for the earlier claims (T28). Older leaders refuse the flag.
		b.claim.Holding = b.claim.Holding || len(b.claim.Keys) > 0 && b.c.cfg.Gate.Allows(clusterversion.V9)
		return false, routes.ExtendClaim(ctx, &b.claim, p, b.recoveryTimeout)
	}
	// A claim replaces the owner's last one in its shard. So this must not follow stepAside there, but the whole piece can follow this.
	counters, others := b.separate(p.Steps)
	if len(counters) > 0 && !b.claimsCounter && !slices.ContainsFunc(b.claim.Keys, p.Span.Contains) {
		b.claimsCounter = true
		err := routes.ExtendClaim(ctx, &b.claim, router.Piece{Span: p.Span, Steps: counters[0]}, b.recoveryTimeout)
		if whole := len(counters) == 1 && others == nil; err != nil || whole || b.conflicts == 0 {
			return false, err
		}
	}
	b.claimsCounter = b.claimsCounter || len(counters) > 0
	// Not a deadline: a queue of slow holders would take a short one for overload, and refuse the claim even at its turn.
	brief, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(b.waitLimit(), cancel).Stop()
	err = routes.ExtendClaim(brief, &b.claim, p, b.recoveryTimeout)
	return err != nil && brief.Err() != nil && ctx.Err() == nil, err
}

// limitPrepares applies the waitLimit to the Prepares of the participants from first to last, until the caller calls stop. A short
// deadline would leave the outcome of a slow Prepare unknown. So it withdraws those that still wait for a lock, which does nothing to
// the others, and ends the returned context only if a shard turns out to have no leader. It first lets the router choose the moment,
// because a Prepare that is on its way to a follower would get an unknown outcome too.
func (b *batch) limitPrepares(ctx context.Context, a *attempt, first, last int) (_ context.Context, stop func()) {
	if !b.adds() {
		return ctx, func() {}
	}
	var withdrawals []wire.Op
	for i := first; i <= last; i++ {
		key := wire.SpanOf(a.spans[i].Start)
		onlyLowestCounter := len(b.counters) > 0 && bytes.Equal(key.Start, b.counters[0].Start) && bytes.Equal(key.End, a.spans[i].End)
		if !onlyLowestCounter || i < last { // otherwise no counter is locked while it waits
			withdrawals = append(withdrawals, wire.Op{Code: wire.OpClaim, Key: key.Start, Arg: b.claim.Owner})
		}
	}
	limit, mayCancel := b.waitLimit(), b.group || b.op.HasSession() // see batch.unsure
	leaderless, ended := make(chan struct{}), make(chan struct{})
	prepares, cancel := router.WithGiveUp(ctx, leaderless)
	ctx, stopWithdrawing := context.WithCancel(ctx)
	timer := time.AfterFunc(limit, func() {
		defer close(ended)
		for again := true; again; again = ctxutil.Sleep(ctx, limit) { // a withdrawal may overtake its Prepare
			if ctxutil.IsClosed(leaderless) { // the router has made no pause
				cancel()
				return
			}
			brief, stop := context.WithTimeout(ctx, limit)
			_, errs := b.c.cfg.Router.DoMany(brief, withdrawals)
			stop()
			if mayCancel && slices.ContainsFunc(errs, func(err error) bool { return errors.Is(err, router.ErrUnavailable) }) {
				close(leaderless)
			}
		}
	})
	return prepares, func() {
		cancel()
		stopWithdrawing()
		if !timer.Stop() {
			<-ended
		}
	}
}
