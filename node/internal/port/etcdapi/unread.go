package etcdapi

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/budget"
	"github.com/shardd/shardd/internal/rpc"
)

// gRPC takes a response at once, and keeps it until the client has read it. So a large response counts as memory until then. The
// response to a unary call stays in the budget of its keyspace, which refuses further requests when it is used up. A stream waits
// for Server.unread before it sends. It does not wait for the budget of its keyspace, because its handler holds a part of that.
//
// A client that leaves a response unread while others lack memory loses its connection.

const (
	// smallResponse is the size up to which a response does not count. The limit on calls bounds such responses.
	smallResponse = 16 << 10
	// unreadTimeout is how long a response may stay unread while memory is short.
	unreadTimeout = 5 * time.Second
	// unreadShares is how many connections it takes to fill Server.unread, so that a few stalled clients do not delay the others.
	unreadShares = 4
)

// keepResponse returns what the interceptor of a unary call passes to gRPC. It may take over the call's reservation.
func (s *Server) keepResponse(c *call, resp proto.Message) any {
	size := rpc.Size(resp)
	if size <= smallResponse || c.keyspaces == nil {
		return resp
	}
	memory := c.output.Memory.Move()
	c.keyspaces.Retain(c.name, &memory, size)
	return s.keep(c, resp, memory.Release)
}

// keepMessage waits until there is memory for a message of a stream, and returns what to pass to gRPC.
func (s *Server) keepMessage(ctx context.Context, c *call, m proto.Message) (any, error) {
	size := int64(rpc.Size(m))
	if size <= smallResponse || c.keyspaces == nil {
		return m, nil
	}
	releaseOwn, err := c.conn.unread.Acquire(ctx, size)
	if err != nil {
		return nil, ctx.Err()
	}
	account := "" // callers without a name have only the shares of their connections
	if c.owner != "" {
		account = c.name + "/" + c.owner
	}
	memory := s.unread.Account(account).Reservation()
	if err := memory.Wait(ctx, size); err != nil {
		releaseOwn()
		return nil, ctx.Err()
	}
	return s.keep(c, m, sync.OnceFunc(func() {
		memory.Release()
		releaseOwn()
	})), nil
}

// keep wraps a response so that release is called once the response is written or the connection is closed.
func (s *Server) keep(c *call, m proto.Message, release func()) *rpc.Held {
	return &rpc.Held{Message: m, Gone: s.track(c, release).Release, Call: c.Context}
}

// track begins to watch a response that waits for its client.
func (s *Server) track(c *call, release func()) *budget.Unread {
	conn, keyspaces, name := c.conn, c.keyspaces, c.name
	shortages := keyspaces.Shortages(name)
	return budget.KeepUntilRead(budget.Reader{
		Timeout: unreadTimeout, Conn: conn.ctx,
		Short: func() bool { return s.unread.Waiting() || keyspaces.Shortages(name) != shortages },
		Gone: func(evict bool) bool {
			if evict {
				conn.end()
			}
			return evict
		},
	}, release)
}
