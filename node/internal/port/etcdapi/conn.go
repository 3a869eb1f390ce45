package etcdapi

import (
	"context"
	"errors"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/shardd/shardd/internal/budget"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/node/internal/port/authz"
)

// The first bytes of a connection decide who serves it. gRPC thus runs on its own HTTP/2 server, which is much faster than that of
// net/http. mixed.go describes the exception.

const (
	// openTimeout bounds the TLS handshake and the wait for the first bytes.
	openTimeout = 10 * time.Second
	// acceptPause is the pause after the process has run out of files or memory.
	acceptPause = 100 * time.Millisecond
)

// conn is an open connection. Handlers find it as the AuthInfo of their peer.
type conn struct {
	*nodetls.Accepted
	auth    *authz.KeyspaceConn
	refusal error // why the client may not have this HTTP connection
	route   atomic.Pointer[route]
	unread  *budget.Pool // its share of Server.unread

	ctx context.Context // ending it closes the connection
	end context.CancelFunc
}

// AuthType implements credentials.AuthInfo.
func (*conn) AuthType() string { return "etcd" }

// Write implements net.Conn. gRPC's writer waits for further responses only while it has less than grpcBatchBytes, so it would
// send each larger response with a system call of its own. Yielding after such a write lets the handlers that are ready queue their
// responses, which then leave together.
func (c *conn) Write(p []byte) (int, error) {
	const grpcBatchBytes = 1000
	n, err := c.Accepted.Write(p)
	if n >= grpcBatchBytes {
		runtime.Gosched()
	}
	return n, err
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.end()
	return c.Accepted.Close()
}

func connOf(ctx context.Context) *conn {
	p, _ := peer.FromContext(ctx)
	if c, ok := p.AuthInfo.(*conn); ok {
		return c
	}
	return mixedCallOf(ctx).conn
}

// accept passes each new connection to start, until the server drains.
func (s *Server) accept(start func(net.Conn)) error {
	for {
		raw, err := s.intake.Accept()
		errno, _ := errors.AsType[syscall.Errno](err)
		switch {
		case err == nil:
			start(raw)
		case s.draining.Err() != nil:
			return nil
		case errno.Temporary() || errno == syscall.ENOBUFS || errno == syscall.ENOMEM:
			ctxutil.Sleep(s.draining, acceptPause)
		default:
			return err
		}
	}
}

// open does the handshake of a new connection, and hands the connection to its server.
func (s *Server) open(raw net.Conn, toGRPC, toWeb *handover) {
	c := &conn{unread: budget.New(s.unread.Limit()/unreadShares, 0)}
	c.ctx, c.end = context.WithCancel(s.stopped)
	context.AfterFunc(c.ctx, func() { raw.Close() })
	stop := context.AfterFunc(s.draining, c.end)
	err := raw.SetDeadline(time.Now().Add(openTimeout))
	if err == nil {
		c.Accepted, err = s.cfg.TLS.Accept(raw, s.probes())
	}
	if err == nil && c.HTTP2 && !c.OffersHTTP1 {
		err = s.awaitStart(c.ctx)
	}
	if stop(); err != nil {
		c.end()
		return
	}
	_ = raw.SetDeadline(time.Time{}) // if the connection is closed, its server finds out
	c.auth = s.cfg.Authorizer.KeyspaceConn(c.Remote, raw.RemoteAddr())
	to := toGRPC
	if !c.HTTP2 || c.OffersHTTP1 {
		to, c.refusal = toWeb, s.intake.Confirm(raw)
	}
	if c.refusal != nil { // no limit counts the connection any more, and HTTP/2 would keep it open without a request
		time.AfterFunc(openTimeout, c.end)
	}
	select {
	case to.conns <- c:
	case <-to.closed:
		c.Close()
	}
}

// awaitStart keeps a gRPC client waiting while a member of a cluster starts. etcd's client spreads its calls over all connections
// that are ready and never retries a write, so errors from this node would fail writes that other nodes could serve. A node that
// belongs to no cluster does not wait: its error says what to do.
func (s *Server) awaitStart(ctx context.Context) error {
	select {
	case <-s.cfg.Enrolled:
	default:
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	select {
	case <-s.cfg.Serving:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// handover is a net.Listener for connections that have been accepted already.
type handover struct {
	addr   net.Addr
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func newHandover(addr net.Addr) *handover {
	return &handover{addr: addr, conns: make(chan net.Conn), closed: make(chan struct{})}
}

// Accept implements net.Listener.
func (h *handover) Accept() (net.Conn, error) {
	select {
	case c := <-h.conns:
		return c, nil
	case <-h.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (h *handover) Close() error {
	h.once.Do(func() { close(h.closed) })
	return nil
}

// Addr implements net.Listener.
func (h *handover) Addr() net.Addr { return h.addr }

// opened is the credentials of a gRPC server whose connections have done their handshake.
type opened struct{}

// ServerHandshake implements credentials.TransportCredentials.
func (opened) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return c, c.(*conn), nil
}

// ClientHandshake implements credentials.TransportCredentials.
func (opened) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("these are the credentials of a server")
}

// Info implements credentials.TransportCredentials.
func (opened) Info() credentials.ProtocolInfo { return credentials.ProtocolInfo{} }

// Clone implements credentials.TransportCredentials.
func (o opened) Clone() credentials.TransportCredentials { return o }

// OverrideServerName implements credentials.TransportCredentials.
func (opened) OverrideServerName(string) error { return nil }
