package watch

import (
	"context"
	"math"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/budget"
)

// A tail reserves memory before it builds or shares events, and stops early if the budget is used up. A follower that got no memory
// waits for its turn, and holds nothing meanwhile. The memory stays reserved until gRPC has sent the events to the last watcher.

const (
	// smallResponse needs no reservation, so that slow readers of large ranges do not hold up those of a lock.
	smallResponse = 4 << 10
	// roomStep is the least by which a reservation grows, so that most small chunks need not touch the shared pool.
	roomStep = 16 << 10
)

// room is the memory of one response. Its size is fixed once it has a second user. Each user calls release in the end.
type room struct {
	s         *Service
	pool      *budget.Pool
	principal string
	memory    budget.Reservation
	users     atomic.Int32 // the owner, the queues of watchers, and the messages that gRPC holds
}

// newRoom returns a room for a small response.
func (s *Service) newRoom(pool *budget.Pool, principal string) *room {
	r := &room{s: s, pool: pool, principal: principal, memory: pool.Account(principal).Reservation()}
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

// isReserved reports whether the pool counts the room. A response without events may have a nil room.
func (r *room) isReserved() bool { return r != nil && r.size() > smallResponse }

// reserve makes the pool count even a small response, and reports whether it does.
func (r *room) reserve() bool { return r == nil || r.isReserved() || r.memory.Resize(smallResponse+1) }

// share adds a user.
func (r *room) share() {
	if r != nil {
		r.users.Add(1)
	}
}

func (r *room) release() {
	if r != nil && r.users.Add(-1) == 0 {
		r.memory.Release()
	}
}

// copies makes rooms of the same size as one room for other principals.
type copies struct {
	of   *room            // may be nil
	made map[string]*room // nil for a principal without memory
}

// get returns the room of a principal, and reports whether it has the memory.
func (c *copies) get(principal string) (*room, bool) {
	if !c.of.isReserved() || c.of.principal == principal {
		return c.of, true
	}
	r, known := c.made[principal]
	if !known {
		if r = c.of.s.newRoom(c.of.pool, principal); !r.memory.Resize(c.of.memory.Size()) {
			r = nil
		}
		if c.made == nil {
			c.made = map[string]*room{}
		}
		c.made[principal] = r
	}
	return r, r != nil
}

func (c *copies) release() {
	for _, r := range c.made {
		r.release()
	}
}

// loan keeps the rooms of a message that goes to gRPC. The zero value is the loan of a small message.
type loan struct{ hold *budget.Hold }

// lend keeps some rooms of one pool for a message to the caller of ctx.
func lend(ctx context.Context, rooms ...*room) loan {
	var held []*room
	for _, r := range rooms {
		if r.isReserved() {
			r.share()
			held = append(held, r)
		}
	}
	if len(held) == 0 {
		return loan{}
	}
	s, to := held[0].s, ""
	if p, ok := grpcpeer.FromContext(ctx); ok {
		to = p.Addr.String()
	}
	reader := budget.Reader{Timeout: sendTimeout, Short: held[0].pool.Waiting, Gone: func(evict bool) bool { return s.readerGone(to, evict) }}
	return loan{budget.HoldUntilRead(reader, func() {
		for _, r := range held {
			r.release()
		}
	})}
}

// sent notes that gRPC has taken the message. The wait before that was for earlier messages, which a slow reader has read by now.
func (l loan) sent() {
	if l.hold != nil {
		l.hold.Progress()
	}
}

// end may be called more than once.
func (l loan) end() {
	if l.hold != nil {
		l.hold.Release()
	}
}

// readerGone implements budget.Reader.Gone for the connection from an address.
func (s *Service) readerGone(address string, evict bool) bool {
	closed := s.cfg.Gone(address, math.MaxInt64)
	if closed || !evict {
		return closed
	}
	s.cfg.Logger.Warn("closed the connection of a watcher that stopped reading, because other watchers need its memory", "address", address)
	return s.cfg.Gone(address, 0)
}

func (s *Service) noMemory() error {
	return status.Errorf(codes.ResourceExhausted, "slow readers are using all the watch memory of %s; see `shardctl watches`", s.cfg.Node)
}
