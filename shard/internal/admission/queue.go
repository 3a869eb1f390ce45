package admission

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/internal/base"
)

// burst is how much unused time of a store is kept for later: writes that come in bunches, at less than the rate, do not wait.
const burst = 100 * time.Millisecond

// lowShare is the part of a limit that low-priority writes get even if foreground writes use all of it: one in so many bytes.
const lowShare = 10

// Queue paces the writes that one store proposes. It has a token bucket for each store with a limit, kept as the time at which the
// bucket is out of debt (the generic cell rate algorithm). A write's release time is therefore known on arrival: a write that would
// wait too long is rejected at once, and later writes cannot starve it. A write waits only for the stores that it goes to, and for
// earlier writes to its shard.
//
// Low-priority writes wait in a Background, and get the tokens that foreground writes leave. Their debt delays only other
// low-priority writes.
//
// The zero value is an empty Queue without limits. It is not safe for concurrent use.
type Queue[T any] struct {
	buckets map[base.StoreID]*bucket
	shards  map[base.ShardID]*shardTurn // those with writes that are not Done
	waiting *btree.BTreeG[Waiting[T]]
	added   uint64
	bytes   int64
}

type bucket struct {
	rate  float64       // bytes a second
	until time.Duration // when the limit lapses
	paid  time.Duration // when the foreground writes that were charged are paid for
	all   time.Duration // the same for the writes of both priorities
	low   time.Duration // the same for low-priority writes, at their guaranteed share of the rate
	sent  time.Duration // the same for the appends to replicas that writes do not wait for
}

func (b *bucket) cost(size int64) time.Duration {
	return time.Duration(float64(size) / b.rate * float64(time.Second))
}

// chargeAll adds to the debt of both priorities. What low-priority writes take as their guaranteed share leaves no lasting debt.
func (b *bucket) chargeAll(cost, now time.Duration) {
	b.all = min(max(b.all, now-burst)+cost, max(b.paid, b.low))
}

type shardTurn struct {
	last   time.Duration
	writes int
}

// Waiting is a write in a Queue.
type Waiting[T any] struct {
	Write T
	Shard base.ShardID
	Size  int64
	Since time.Duration
	Turn  time.Duration
	// ChargedLater keeps a Background from charging the write to the token buckets, because its parts will be charged.
	ChargedLater bool

	number uint64
}

// Limit is the rate at which another store accepts writes from this store, in bytes per second.
type Limit struct {
	Store base.StoreID
	Rate  float64
}

// SetLimit sets the rate of a store until a time, after which Expire drops it. A rate of 0 lifts the limit. Writes that
// wait keep their turns.
func (q *Queue[T]) SetLimit(store base.StoreID, rate float64, until time.Duration) {
	switch b := q.buckets[store]; {
	case rate <= 0:
		delete(q.buckets, store)
	case b != nil:
		b.rate, b.until = rate, until
	case q.buckets == nil:
		q.buckets = map[base.StoreID]*bucket{store: {rate: rate, until: until}}
	default:
		q.buckets[store] = &bucket{rate: rate, until: until}
	}
}

// Expire drops the limits that were not renewed in time.
func (q *Queue[T]) Expire(now time.Duration) {
	maps.DeleteFunc(q.buckets, func(_ base.StoreID, b *bucket) bool { return b.until <= now })
}

// Limits returns the limits, by store.
func (q *Queue[T]) Limits() (out []Limit) {
	for store, b := range q.buckets {
		out = append(out, Limit{store, b.rate})
	}
	slices.SortFunc(out, func(a, b Limit) int { return cmp.Compare(a.Store, b.Store) })
	return out
}

// Idle reports whether there is neither a limit nor a write that is not Done.
func (q *Queue[T]) Idle() bool { return len(q.buckets) == 0 && len(q.shards) == 0 }

// Bytes returns the size of the writes that are not Done.
func (q *Queue[T]) Bytes() int64 { return q.bytes }

// Turn returns when the next write to a shard may go on, and the store that it waits for longest, or 0. wait is false if
// it may go on at once. The size of a write delays those behind it, not itself, so that no write is too large for a rate.
// The write does not wait for the spared stores.
func (q *Queue[T]) Turn(d *base.Descriptor, spared []base.StoreID, now time.Duration) (
	turn time.Duration, slowest base.StoreID, wait bool) {
	turn = now
	for i := range d.Replicas {
		if b := q.buckets[d.Replicas[i].Store]; b != nil && b.paid > turn && !slices.Contains(spared, d.Replicas[i].Store) {
			turn, slowest = b.paid, d.Replicas[i].Store
		}
	}
	if s := q.shards[d.Shard]; s != nil {
		return max(turn, s.last), slowest, true
	}
	return turn, slowest, turn > now
}

// Charge takes the size of a write from the buckets of the stores of its shard. At the spared stores it delays only low-priority writes,
// so no debt is left for the time when a quorum needs those stores again.
func (q *Queue[T]) Charge(d *base.Descriptor, spared []base.StoreID, size int64, now time.Duration) {
	for i := range d.Replicas {
		if b := q.buckets[d.Replicas[i].Store]; b != nil {
			if !slices.Contains(spared, d.Replicas[i].Store) {
				b.paid = max(b.paid, now-burst) + b.cost(size)
			}
			b.chargeAll(b.cost(size), now)
		}
	}
}

// MayAppend reports whether the limit of a spared store allows more entries to be sent to it.
func (q *Queue[T]) MayAppend(store base.StoreID, now time.Duration) bool {
	b := q.buckets[store]
	return b == nil || b.sent <= now
}

// ChargeAppend counts entries that were sent to a spared store.
func (q *Queue[T]) ChargeAppend(store base.StoreID, size int64, now time.Duration) {
	if b := q.buckets[store]; b != nil {
		b.sent = max(b.sent, now-burst) + b.cost(size)
	}
}

// LowTurn returns when the buckets allow the next low-priority write to a shard, unless foreground writes come first. It also
// returns the store that the write waits for longest, or 0.
func (q *Queue[T]) LowTurn(d *base.Descriptor) (turn time.Duration, slowest base.StoreID) {
	for i := range d.Replicas {
		if b := q.buckets[d.Replicas[i].Store]; b != nil && min(b.all, b.low) > turn {
			turn, slowest = min(b.all, b.low), d.Replicas[i].Store
		}
	}
	return turn, slowest
}

// ChargeLow is Charge for a low-priority write.
func (q *Queue[T]) ChargeLow(d *base.Descriptor, size int64, now time.Duration) {
	for i := range d.Replicas {
		if b := q.buckets[d.Replicas[i].Store]; b != nil {
			if b.all <= now {
				b.low = min(b.low, now) // spare tokens do not count against the guaranteed share
			}
			b.low = max(b.low, now-burst) + lowShare*b.cost(size)
			b.chargeAll(b.cost(size), now)
		}
	}
}

// Add lets a write wait for its turn.
func (q *Queue[T]) Add(w Waiting[T]) {
	if q.waiting == nil {
		q.shards = make(map[base.ShardID]*shardTurn)
		q.waiting = btree.NewG(16, func(a, b Waiting[T]) bool {
			return a.Turn < b.Turn || a.Turn == b.Turn && a.number < b.number
		})
	}
	s := q.shards[w.Shard]
	if s == nil {
		s = &shardTurn{}
		q.shards[w.Shard] = s
	}
	s.last = max(s.last, w.Turn)
	s.writes++
	q.added++
	q.bytes += w.Size
	w.number = q.added
	q.waiting.ReplaceOrInsert(w)
}

// Next returns the earliest turn; ok is false if nothing waits.
func (q *Queue[T]) Next() (turn time.Duration, ok bool) {
	if q.waiting == nil {
		return 0, false
	}
	w, ok := q.waiting.Min()
	return w.Turn, ok
}

// Take removes the writes whose turn has come, and returns them in order. Later writes of their shards go on waiting until
// Done is called, so that none overtakes them while the caller hands them on without its lock.
func (q *Queue[T]) Take(now time.Duration) (due []Waiting[T]) {
	for turn, ok := q.Next(); ok && turn <= now; turn, ok = q.Next() {
		w, _ := q.waiting.DeleteMin()
		due = append(due, w)
	}
	return due
}

// Done says that what Take returned has been handed on.
func (q *Queue[T]) Done(taken []Waiting[T]) {
	for i := range taken {
		w := &taken[i]
		q.bytes -= w.Size
		s := q.shards[w.Shard]
		if s.writes--; s.writes == 0 {
			delete(q.shards, w.Shard)
		}
	}
}
