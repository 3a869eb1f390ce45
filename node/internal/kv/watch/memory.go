package watch

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	grpcpeer "google.golang.org/grpc/peer"

	"github.com/shardd/shardd/internal/budget"
)

// A poll reserves memory before it builds or shares events, and stops early if the budget is used up. A watch that got no memory
// waits for its turn, and holds nothing meanwhile. The memory stays reserved until gRPC has sent the events. A shared chunk counts
// for each response, because any of them may be the last that keeps it.

const (
	// smallResponse needs no reservation, so that slow readers of large ranges do not hold up those of a lock.
	smallResponse = 4 << 10
	// roomStep is the least by which a reservation grows, so that most small chunks need not touch the shared pool.
	roomStep = 16 << 10
)

// room is the memory of one response, which may be sent as several messages. It has one owner, who calls release in the end.
type room struct {
	s      *Service
	pool   *budget.Pool
	memory budget.Reservation
	to     string       // address of the reader
	hold   *budget.Hold // owns memory from the first lend on
	users  atomic.Int32 // the owner, and the messages that gRPC holds
}

// newRoom returns a room for a small response to the caller of ctx.
func (s *Service) newRoom(ctx context.Context, pool *budget.Pool, principal string) *room {
	r := &room{s: s, pool: pool, memory: pool.Account(principal).Reservation()}
	if p, ok := grpcpeer.FromContext(ctx); ok {
		r.to = p.Addr.String()
	}
	r.users.Store(1)
	return r
}

// size returns the bytes that fit.
func (r *room) size() int { return max(int(r.memory.Size()), smallResponse) }

// fit reports whether the room holds so many bytes. It grows if the budget has them at once.
func (r *room) fit(bytes int) bool {
	return bytes <= r.size() || r.memory.Resize(int64(max(bytes, r.size()+roomStep)))
}

// wait is like fit for an empty room, but waits until the timeout.
func (r *room) wait(ctx context.Context, bytes int, timeout time.Duration) bool {
	r.s.memoryWaits.Inc()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return r.memory.Wait(ctx, int64(bytes)) == nil
}

// shrink releases what a response of so many bytes does not need. The response must fit.
func (r *room) shrink(bytes int) { r.memory.Resize(int64(bytes)) }

// lend keeps the room for a message that goes to gRPC, until gone is called. That may happen more than once. A small message
// may have a nil room.
func (r *room) lend() (gone func()) {
	if r == nil || r.hold == nil && r.size() == smallResponse {
		return func() {}
	}
	if r.hold == nil {
		r.hold = budget.HoldUntilRead(budget.Reader{Timeout: sendTimeout, Short: r.pool.Waiting, Gone: r.readerGone}, r.memory.Release)
	}
	r.users.Add(1)
	return sync.OnceFunc(r.release)
}

// sent notes that gRPC has taken the message. The wait before that was for earlier messages, which a slow reader has read by now.
func (r *room) sent() {
	if r != nil && r.hold != nil {
		r.hold.Progress()
	}
}

func (r *room) release() {
	switch users := r.users.Add(-1); {
	case users > 0:
	case r.hold != nil:
		r.hold.Release()
	default:
		r.memory.Release()
	}
}

// readerGone implements budget.Reader.Gone.
func (r *room) readerGone(evict bool) bool {
	cfg := &r.s.cfg
	closed := cfg.Gone(r.to, math.MaxInt64)
	if closed || !evict {
		return closed
	}
	cfg.Logger.Warn("closed the connection of a watcher that stopped reading, because other watchers need its memory", "address", r.to)
	return cfg.Gone(r.to, 0)
}
