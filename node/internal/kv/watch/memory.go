package watch

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/budget"
)

// A tail reserves memory before it builds or shares events, and stops early if the budget is used up. A tailer that got no memory
// waits for its turn, and holds nothing meanwhile. The memory stays reserved until gRPC has sent the events to the last watcher.
//
// So a watcher that stops reading keeps some memory, and only the end of its connection frees what gRPC has accepted. Four rules keep
// that from delaying other watchers:
//
//   - A tailer reads nothing while none of its watchers can take it.
//   - Tailers that are catching up, and feeds, have a pool of their own. Their responses are the large ones.
//   - Each principal has a share of a pool. Without a principal, each connection has one.
//   - If a watcher of another connection waits all the same, a reader that has taken nothing for a heartbeat loses its stream, and
//     its connection if that is silent too. It resumes from its cursor.

const (
	// smallResponse needs no reservation, so that slow readers of large ranges do not hold up those of a lock.
	smallResponse = 4 << 10
	// reservationStep is the least by which a reservation grows, so that most small chunks need not touch the shared pool.
	reservationStep = 16 << 10
)

// pool is memory for responses, and knows whose tailers wait for it.
type pool struct {
	*budget.Pool
	mu      sync.Mutex
	waiting map[string]int // by the address of the watchers; "" stands for several
}

func newPool(bytes int64) *pool {
	return &pool{Pool: budget.New(bytes, smallResponse), waiting: map[string]int{}}
}

func (p *pool) addWaiters(address string, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.waiting[address] += n; p.waiting[address] == 0 {
		delete(p.waiting, address)
	}
}

// othersWait reports whether a tailer waits for the watchers of another connection.
func (p *pool) othersWait(address string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.waiting) > min(p.waiting[address], 1)
}

// reservation is the memory of one response. Its size is fixed once it has a second user. Each user calls release in the end.
type reservation struct {
	s         *Service
	pool      *pool
	principal string
	memory    budget.Reservation
	users     atomic.Int32 // the owner, the queues of watchers, and the messages that gRPC holds
}

// newReservation returns a reservation for a small response. address is that of its only connection, or "".
func (s *Service) newReservation(pool *pool, principal, address string) *reservation {
	r := &reservation{s: s, pool: pool, principal: principal, memory: pool.Account(cmp.Or(principal, address)).Reservation()}
	r.users.Store(1)
	return r
}

// size returns the bytes that fit.
func (r *reservation) size() int { return max(int(r.memory.Size()), smallResponse) }

// fit reports whether the reservation holds so many bytes. It grows if the budget has them at once.
func (r *reservation) fit(bytes int) bool {
	return bytes <= r.size() || r.memory.Resize(int64(max(bytes, r.size()+reservationStep)))
}

// wait is like fit for an empty reservation, but waits until the timeout.
func (r *reservation) wait(ctx context.Context, bytes int, timeout time.Duration) bool {
	r.s.memoryWaits.Inc()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return r.memory.Wait(ctx, int64(bytes)) == nil
}

// shrink releases what a response of so many bytes does not need. The response must fit.
func (r *reservation) shrink(bytes int) { r.memory.Resize(int64(bytes)) }

// isReserved reports whether the pool counts the reservation. A response without events may have a nil reservation.
func (r *reservation) isReserved() bool { return r != nil && r.size() > smallResponse }

// reserve makes the pool count even a small response, and reports whether it does.
func (r *reservation) reserve() bool {
	return r == nil || r.isReserved() || r.memory.Resize(smallResponse+1)
}

// share adds a user.
func (r *reservation) share() {
	if r != nil {
		r.users.Add(1)
	}
}

func (r *reservation) release() {
	if r != nil && r.users.Add(-1) == 0 {
		r.memory.Release()
	}
}

// copies makes reservations of the same size as one reservation for other principals.
type copies struct {
	of   *reservation            // may be nil
	made map[string]*reservation // nil for a principal without memory
}

// get returns the reservation of a principal, and reports whether it has the memory.
func (c *copies) get(principal string) (*reservation, bool) {
	if !c.of.isReserved() || c.of.principal == principal {
		return c.of, true
	}
	r, known := c.made[principal]
	if !known {
		if r = c.of.s.newReservation(c.of.pool, principal, ""); !r.memory.Resize(c.of.memory.Size()) {
			r = nil
		}
		if c.made == nil {
			c.made = map[string]*reservation{}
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

// loan keeps the reservations of a message that goes to gRPC. The zero value is the loan of a small message.
type loan struct{ hold *budget.Unread }

// lend keeps some reservations for a message to an address.
func lend(to string, reservations ...*reservation) loan {
	var held []*reservation
	for _, r := range reservations {
		if r.isReserved() {
			r.share()
			held = append(held, r)
		}
	}
	if len(held) == 0 {
		return loan{}
	}
	reader := budget.Reader{Timeout: sendTimeout}
	reader.Short = func() bool { return slices.ContainsFunc(held, func(r *reservation) bool { return r.pool.Waiting() }) }
	reader.Gone = func(evict bool) bool {
		switch s := held[0].s; {
		case s.cfg.Gone(to, math.MaxInt64):
			return true
		case evict:
			return s.evict(to, 0)
		default:
			return slices.ContainsFunc(held, func(r *reservation) bool { return r.pool.othersWait(to) }) && s.evict(to, heartbeat)
		}
	}
	return loan{budget.KeepUntilRead(reader, func() {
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

// evict closes the connection from an address if nothing could be sent on it for so long, and reports whether it is closed.
func (s *Service) evict(address string, still time.Duration) bool {
	closed := s.cfg.Gone(address, still)
	if closed {
		s.cfg.Logger.Warn("closed the connection of a watcher that stopped reading, because other watchers need its memory", "address", address)
	}
	return closed
}

func (s *Service) noMemory() error {
	return status.Errorf(codes.ResourceExhausted, "slow readers are using all the watch memory of %s; see `shardctl watches`", s.cfg.Node)
}
