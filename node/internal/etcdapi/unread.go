package etcdapi

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/node/internal/keyspace"
	"github.com/shardd/shardd/node/internal/keyspace/budget"
	"github.com/shardd/shardd/transport"
)

// gRPC takes a response at once, and keeps it until the client has read it. So a large response counts as memory until then. The
// response to a unary call stays in the budget of its keyspace, which refuses further requests when it is used up. A stream waits
// for unreadBudget before it sends. It does not wait for the budget of its keyspace, because its handler holds a part of that.
//
// A client that leaves a response unread while others lack memory loses its connection.

const (
	// smallResponse is the size up to which a response does not count. The limit on calls bounds such responses.
	smallResponse = 16 << 10
	// unreadTimeout is how long a response may stay unread while memory is short.
	unreadTimeout = 5 * time.Second
)

// unreadBudget bounds the bytes of the large messages of streams that clients have not read.
type unreadBudget struct {
	all     *semaphore.Weighted
	limit   int64
	share   int64 // what one connection may hold, so that a few stalled clients do not delay the others
	waiting atomic.Int64
}

func newUnreadBudget(bytes int64) *unreadBudget {
	return &unreadBudget{all: semaphore.NewWeighted(bytes), limit: bytes, share: bytes / 4}
}

// holdResponse returns what the interceptor of a unary call passes to gRPC. It may take over the call's reservation.
func (s *Server) holdResponse(c *call, resp proto.Message) any {
	size := proto.Size(resp)
	if size <= smallResponse || c.keyspaces == nil {
		return resp
	}
	memory := c.output.Memory
	c.output.Memory = budget.Reservation{}
	c.keyspaces.Retain(c.name, &memory, size)
	return s.hold(c, resp, memory.Release)
}

// holdMessage waits until there is memory for a message of a stream, and returns what to pass to gRPC.
func (s *Server) holdMessage(ctx context.Context, c *call, m proto.Message) (any, error) {
	size := int64(proto.Size(m))
	if size <= smallResponse || c.keyspaces == nil {
		return m, nil
	}
	b, own := s.unread, c.conn.unread
	ownSize, size := min(size, b.share), min(size, b.limit)
	if err := own.Acquire(ctx, ownSize); err != nil {
		return nil, err
	}
	if !b.all.TryAcquire(size) {
		b.waiting.Add(1)
		defer b.waiting.Add(-1)
		if err := b.all.Acquire(ctx, size); err != nil {
			own.Release(ownSize)
			return nil, err
		}
	}
	return s.hold(c, m, func() {
		b.all.Release(size)
		own.Release(ownSize)
	}), nil
}

// hold wraps a response so that release is called once the response is written or the connection is closed.
func (s *Server) hold(c *call, m proto.Message, release func()) *transport.Held {
	return &transport.Held{Message: m, Gone: s.track(c, release).gone, Call: c.Context}
}

// track begins to watch a response that waits for its client.
func (s *Server) track(c *call, release func()) *unreadResponse {
	u := &unreadResponse{budget: s.unread, conn: c.conn, keyspaces: c.keyspaces, name: c.name, release: release}
	u.shortages = c.keyspaces.Shortages(c.name)
	u.mu.Lock()
	defer u.mu.Unlock()
	u.timer = time.AfterFunc(unreadTimeout, u.check)
	u.detach = context.AfterFunc(c.conn.ctx, u.gone)
	return u
}

// unreadResponse is a large response that waits for its client.
type unreadResponse struct {
	budget    *unreadBudget
	conn      *conn
	keyspaces *keyspace.Service
	name      string // of the keyspace
	shortages uint64 // the count when the response was ready

	// Only a response in a file sets these.
	progressed atomic.Bool // the client has read a part since the last check
	abandoned  atomic.Bool // the call ended during the send, so gRPC may never free the response

	mu      sync.Mutex
	release func() // nil once it was called
	timer   *time.Timer
	detach  func() bool
}

func (u *unreadResponse) check() {
	u.mu.Lock()
	defer u.mu.Unlock()
	progressed := u.progressed.Swap(false)
	switch {
	case u.release == nil:
	case progressed:
		u.timer.Reset(unreadTimeout)
	case u.abandoned.Load():
		u.releaseLocked()
	case u.budget.waiting.Load() > 0 || u.keyspaces.Shortages(u.name) != u.shortages:
		u.conn.end()
	default:
		u.timer.Reset(unreadTimeout / 5)
	}
}

func (u *unreadResponse) gone() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.releaseLocked()
}

func (u *unreadResponse) releaseLocked() {
	if u.release != nil {
		u.timer.Stop()
		u.detach()
		u.release()
		u.release = nil
	}
}
