package embed

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/test/bufconn"
)

// The program's client reaches its own node through connections in memory. The node accepts them from the same listener as those
// from the network, so TLS, grants, quotas and the audit log apply to both alike.

// pipeBytes is the buffer of a connection in memory, in each direction.
const pipeBytes = 256 << 10

// listener accepts connections in memory and, if the node has a socket, from the network.
type listener struct {
	memory  *bufconn.Listener
	network net.Listener // nil: none

	accepted chan accepted
	closed   chan struct{}
	close    func() error // runs once
}

type accepted struct {
	conn net.Conn
	err  error
}

// listen takes ownership of network, which may be nil.
func listen(network net.Listener) *listener {
	l := &listener{memory: bufconn.Listen(pipeBytes), network: network, accepted: make(chan accepted), closed: make(chan struct{})}
	var forwarders sync.WaitGroup
	l.close = sync.OnceValue(func() error {
		close(l.closed)
		err := l.memory.Close()
		if network != nil {
			err = errors.Join(err, network.Close())
		}
		forwarders.Wait()
		return err
	})
	forwarders.Go(func() {
		count := 0
		l.forward(func() (net.Conn, error) {
			c, err := l.memory.Accept()
			if err != nil {
				return nil, net.ErrClosed
			}
			count++
			return localConn{c, address(fmt.Sprint("embedded:", count))}, nil
		})
	})
	if network != nil {
		forwarders.Go(func() { l.forward(network.Accept) })
	}
	return l
}

// forward passes the results of accept to Accept until the listener is closed. The server decides what an error means.
func (l *listener) forward(accept func() (net.Conn, error)) {
	for {
		c, err := accept()
		select {
		case l.accepted <- accepted{c, err}:
		case <-l.closed:
			if err == nil {
				_ = c.Close() // nothing was read from it
			}
			return
		}
	}
}

// Accept implements net.Listener.
func (l *listener) Accept() (net.Conn, error) {
	select {
	case a := <-l.accepted:
		return a.conn, a.err
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (l *listener) Close() error { return l.close() }

// Addr implements net.Listener.
func (l *listener) Addr() net.Addr {
	if l.network == nil {
		return address(noSocket)
	}
	return l.network.Addr()
}

// dial connects to the node in memory.
func (l *listener) dial(ctx context.Context) (net.Conn, error) {
	c, err := l.memory.DialContext(ctx)
	if err != nil && ctx.Err() == nil {
		return nil, errors.New("the embedded node has stopped")
	}
	return c, err
}

// localConn is the node's end of a connection in memory. The node tells connections apart by their remote addresses.
type localConn struct {
	net.Conn
	remote address
}

func (c localConn) RemoteAddr() net.Addr { return c.remote }

// inMemory reports whether a remote address is that of a localConn.
func inMemory(remote net.Addr) bool {
	_, is := remote.(address)
	return is
}

type address string

func (address) Network() string  { return "memory" }
func (a address) String() string { return string(a) }

// dialOptions make a client connect to this node in memory, and to the other nodes as this node does.
func (n *Node) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithResolvers(unresolved{}),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			switch {
			case addr == n.addr:
				return n.listener.dial(ctx)
			case n.dial != nil:
				return n.dial(ctx, addr)
			}
			return new(net.Dialer).DialContext(ctx, "tcp", addr)
		}),
	}
}

// unresolved replaces gRPC's DNS resolver for one connection. It leaves host names to the dialer, which can then recognize the
// node's own address.
type unresolved struct{}

func (unresolved) Scheme() string                        { return "dns" }
func (unresolved) ResolveNow(resolver.ResolveNowOptions) {}
func (unresolved) Close()                                {}

func (u unresolved) Build(t resolver.Target, cc resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	// An error would only ask for other addresses, and there are none.
	_ = cc.UpdateState(resolver.State{Addresses: []resolver.Address{{Addr: t.Endpoint()}}})
	return u, nil
}
