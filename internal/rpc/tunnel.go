package rpc

import (
	"bytes"
	"context"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/internal/hedge"
)

// A tunnel carries one TCP connection through a node to another node of its cluster, for a client that can reach only the first.
// The client names the address in the metadata of a stream. The node connects and sends an empty frame, and from then on the
// frames hold the bytes of the connection. TLS runs inside, so the far node authenticates the client and not the relay.
const (
	TunnelService = "shardd.v1.Relay"
	TunnelMethod  = "/" + TunnelService + "/Tunnel"
	TunnelKey     = "shardd-tunnel-to"
	// TunnelFrame is the largest frame of a tunnel, in bytes.
	TunnelFrame = 32 << 10
)

const (
	// tunnelAfter is how long a direct connection may take before a tunnel is tried beside it.
	tunnelAfter = 250 * time.Millisecond
	// nextTunnelAfter replaces tunnelAfter once a tunnel was needed, so that a command can ask many nodes in turn.
	nextTunnelAfter = 10 * time.Millisecond
	// tunnelTimeout bounds the opening of a tunnel.
	tunnelTimeout = 2 * time.Second
)

// Tunnels is a dial option for NewClient. With it, an address that cannot be reached directly is reached through an endpoint.
// Each client needs its own.
type Tunnels struct {
	grpc.EmptyDialOption
	Endpoints []string
	Dial      func(ctx context.Context, addr string) (net.Conn, error) // makes a direct connection

	mu     sync.Mutex
	relays map[string]*grpc.ClientConn // the client's latest connection to each endpoint
	needed bool
}

// NewClient is grpc.NewClient, and also understands the option Tunnels.
func NewClient(addr string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	for _, o := range opts {
		if t, ok := o.(*Tunnels); ok {
			return t.newClient(addr, opts)
		}
	}
	return grpc.NewClient(addr, opts...)
}

func (t *Tunnels) newClient(addr string, opts []grpc.DialOption) (*grpc.ClientConn, error) {
	if !slices.Contains(t.Endpoints, addr) {
		// gRPC's resolver would give up on a name that exists only inside the cluster.
		return grpc.NewClient("passthrough:///"+addr, append(slices.Clip(opts), grpc.WithContextDialer(t.dial))...)
	}
	cc, err := grpc.NewClient(addr, opts...)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.relays == nil {
		t.relays = make(map[string]*grpc.ClientConn)
	}
	t.relays[addr] = cc
	return cc, nil
}

// connected returns the endpoints that have a connection. The others would only delay the error for a node that is down.
func (t *Tunnels) connected() (relays []*grpc.ClientConn, after time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.Endpoints {
		if cc := t.relays[e]; cc != nil && cc.GetState() == connectivity.Ready {
			relays = append(relays, cc)
		}
	}
	if t.needed {
		return relays, nextTunnelAfter
	}
	return relays, tunnelAfter
}

// dial returns the first connection that opens. If none does, the error is that of the direct attempt.
func (t *Tunnels) dial(ctx context.Context, addr string) (conn net.Conn, direct error) {
	relays, after := t.connected()
	opened, winner := make([]net.Conn, 1+len(relays)), -1
	hedge.Call(ctx, len(opened), after, nil, func(ctx context.Context, i int) (c net.Conn, err error) {
		if i == 0 {
			c, err = t.Dial(ctx, addr)
			direct = err
		} else {
			c, err = OpenTunnel(ctx, relays[i-1], addr)
		}
		if err == nil {
			opened[i] = c
		}
		return c, err
	}, func(i int, c net.Conn, err error) bool {
		if err == nil {
			conn, winner = c, i
		}
		return err == nil
	})
	for i, c := range opened {
		if c != nil && i != winner {
			c.Close()
		}
	}
	if conn == nil {
		return nil, direct
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.needed = winner > 0
	return conn, nil
}

// OpenTunnel connects to the node at addr through the node behind relay. ctx bounds only the opening.
func OpenTunnel(ctx context.Context, relay grpc.ClientConnInterface, addr string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, tunnelTimeout)
	defer cancel()
	lifetime, end := context.WithCancel(metadata.AppendToOutgoingContext(context.Background(), TunnelKey, addr))
	detach := context.AfterFunc(ctx, end)
	s, err := relay.NewStream(lifetime, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, TunnelMethod, grpc.ForceCodecV2(NewCodec()))
	if err == nil {
		err = s.RecvMsg(new(InFrame))
	}
	inTime := detach()
	if !inTime {
		err = ctx.Err()
	}
	if err != nil {
		end()
		return nil, err
	}
	// The pipe supplies the deadlines of a net.Conn. Closing it ends both goroutines.
	near, far := net.Pipe()
	go func() {
		defer end()
		_ = SendFrames(s, far)
		_, _ = io.Copy(io.Discard, far) // the last frames may still say why the other end has closed
	}()
	go func() {
		defer far.Close()
		for in := new(InFrame); s.RecvMsg(in) == nil; {
			if _, err := far.Write(in.Bytes); err != nil {
				return
			}
		}
	}()
	return near, nil
}

// SendFrames copies from a connection into a tunnel until one of them ends. It returns only errors of the tunnel.
func SendFrames(s grpcStream, from io.Reader) error {
	buf := make([]byte, TunnelFrame)
	for {
		n, err := from.Read(buf)
		if n > 0 {
			if err := s.SendMsg(&OutFrame{Buffers: mem.BufferSlice{mem.SliceBuffer(bytes.Clone(buf[:n]))}}); err != nil {
				return err
			}
		}
		if err != nil {
			return nil
		}
	}
}
