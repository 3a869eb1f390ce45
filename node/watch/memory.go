package watch

import (
	"context"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"
	grpcpeer "google.golang.org/grpc/peer"
)

// The memory of responses. Fit: a poll takes room before it builds or shares events, and ends where there is none. Wait: a watch
// that found none waits for its turn, with nothing in hand. Lend: the room stays taken until gRPC has sent the events. Shared
// chunks count for each response, since any may be the last that keeps them.

const (
	// smallResponse needs no room, so that slow readers of large ranges do not hold up those of a lock.
	smallResponse = 4 << 10
	// roomStep is the least by which a room grows, so that small chunks do not each take a lock.
	roomStep = 16 << 10
	// lookAfter is how long a wait lasts before unread responses are looked for, and the shortest time between two looks.
	lookAfter = 500 * time.Millisecond
)

// budget bounds the bytes of events that responses hold together. A response that is larger than all of it has to be alone.
type budget struct {
	limit int64
	free  *semaphore.Weighted
	used  atomic.Int64
	gone  func(from string, still time.Duration) bool
	log   *slog.Logger
	waits prometheus.Counter

	mu struct {
		sync.Mutex
		lent   map[*room]time.Time // to gRPC, since when
		looked time.Time
		shares map[string]*semaphore.Weighted // what each principal that has watched may still take
	}
}

func newBudget(limit int64, cfg *Config, waits prometheus.Counter) *budget {
	b := &budget{limit: limit, free: semaphore.NewWeighted(limit), gone: cfg.Gone, log: cfg.Logger, waits: waits}
	b.mu.lent, b.mu.shares = make(map[*room]time.Time), make(map[string]*semaphore.Weighted)
	return b
}

// shareLimit is the most that the responses to one principal hold together.
func (b *budget) shareLimit() int64 { return b.limit * 3 / 4 }

// shareOf returns the share of a principal, and nil for callers without a name.
func (b *budget) shareOf(principal string) *semaphore.Weighted {
	if principal == "" {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.shares[principal] == nil {
		b.mu.shares[principal] = semaphore.NewWeighted(b.shareLimit())
	}
	return b.mu.shares[principal]
}

// room is what one response has of a budget. It has one owner, who calls release in the end.
type room struct {
	all   *budget
	share *semaphore.Weighted // of the reader's principal; may be nil
	to    string              // address of the reader
	bytes int                 // that fit
	taken atomic.Int64
	users atomic.Int32 // the owner, and the messages that gRPC holds
}

// newRoom returns a room for a small response to the caller of ctx.
func (b *budget) newRoom(ctx context.Context) *room {
	r := &room{all: b, bytes: smallResponse}
	if p, ok := grpcpeer.FromContext(ctx); ok {
		r.to = p.Addr.String()
	}
	r.users.Store(1)
	return r
}

// cost returns what a response of some bytes takes of the budget.
func (r *room) cost(bytes int) int64 {
	switch {
	case bytes <= smallResponse:
		return 0
	case r.share != nil:
		return min(int64(bytes), r.all.shareLimit())
	}
	return min(int64(bytes), r.all.limit)
}

// fit reports whether the room holds so many bytes. It grows if the budget has them at once and nobody waits.
func (r *room) fit(bytes int) bool {
	if bytes <= r.bytes {
		return true
	}
	bytes = max(bytes, r.bytes+roomStep)
	more := r.cost(bytes) - r.taken.Load()
	if more > 0 && !r.acquire(more, (*semaphore.Weighted).TryAcquire) {
		return false
	}
	r.grown(bytes, more)
	return true
}

// acquire takes from the principal's share first, so that its watches do not queue before those of others once that is used up.
func (r *room) acquire(cost int64, take func(*semaphore.Weighted, int64) bool) bool {
	if r.share == nil {
		return take(r.all.free, cost)
	}
	if !take(r.share, cost) {
		return false
	}
	ok := take(r.all.free, cost)
	if !ok {
		r.share.Release(cost)
	}
	return ok
}

func (r *room) grown(bytes int, cost int64) {
	r.bytes = bytes
	r.taken.Add(cost)
	r.all.used.Add(cost)
}

// wait is fit for an empty room. It waits in turn, and for patience at most.
func (r *room) wait(ctx context.Context, bytes int, patience time.Duration) bool {
	r.shrink(0) // or two that wait could hold what the other needs
	r.all.waits.Inc()
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	defer time.AfterFunc(lookAfter, r.all.dropUnread).Stop()
	if !r.acquire(r.cost(bytes), func(from *semaphore.Weighted, n int64) bool { return from.Acquire(ctx, n) == nil }) {
		return false
	}
	r.grown(max(bytes, smallResponse), r.cost(bytes))
	return true
}

// shrink gives back what a response does not need that fits.
func (r *room) shrink(bytes int) {
	r.bytes = max(bytes, smallResponse)
	r.keep(r.cost(bytes))
}

func (r *room) keep(cost int64) {
	if less := r.taken.Swap(cost) - cost; less > 0 {
		r.all.used.Add(-less)
		r.all.free.Release(less)
		if r.share != nil {
			r.share.Release(less)
		}
	}
}

// lend keeps the room for a message that goes to gRPC, until gone is called. That may happen more than once. A small message
// may have a nil room.
func (r *room) lend() (gone func()) {
	if r == nil || r.taken.Load() == 0 {
		return func() {}
	}
	r.users.Add(1)
	r.all.mu.Lock()
	defer r.all.mu.Unlock()
	r.all.mu.lent[r] = time.Now()
	return sync.OnceFunc(r.release)
}

// sent notes that gRPC has taken the message. The wait before that was for earlier messages, which a slow reader has read by now.
func (r *room) sent() {
	if r == nil || r.taken.Load() == 0 {
		return
	}
	r.all.mu.Lock()
	defer r.all.mu.Unlock()
	if _, lent := r.all.mu.lent[r]; lent {
		r.all.mu.lent[r] = time.Now()
	}
}

func (r *room) release() {
	if r.users.Add(-1) > 0 || r.taken.Load() == 0 {
		return
	}
	r.all.mu.Lock()
	delete(r.all.mu.lent, r)
	r.all.mu.Unlock()
	r.keep(0)
}

// dropUnread takes back the rooms of closed connections, which gRPC leaves to the garbage collector. It also closes the connection
// of a reader whose stream has ended for its slowness: gRPC would keep the response for as long as the reader likes.
func (b *budget) dropUnread() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if time.Since(b.mu.looked) < lookAfter {
		return
	}
	b.mu.looked = time.Now()
	var closed string
	for r, since := range b.mu.lent {
		if !b.gone(r.to, math.MaxInt64) {
			if time.Since(since) <= sendTimeout || !b.gone(r.to, 0) {
				continue
			}
			closed = r.to
		}
		delete(b.mu.lent, r)
		r.keep(0)
	}
	if closed != "" {
		b.log.Warn("closed the connection of a watcher that stopped reading, because other watchers need its memory", "address", closed)
	}
}
