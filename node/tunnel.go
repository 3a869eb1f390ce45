package node

import (
	"context"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
)

// tunnelService relays the connections of clients to other nodes; see rpc.Tunnels. A tunnel leads only to the address of a member,
// and has none of this node's rights.
func (n *Node) tunnelService() *grpc.ServiceDesc {
	slots := make(chan struct{}, min(n.files.kept/4, 256)) // out of the files that are set aside for outgoing connections
	handler := func(_ any, ss grpc.ServerStream) error {
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
			return n.serveTunnel(ss)
		default:
			return status.Errorf(codes.ResourceExhausted, "the node already relays %d connections: connect to the other nodes directly", cap(slots))
		}
	}
	return &grpc.ServiceDesc{ServiceName: rpc.TunnelService, Streams: []grpc.StreamDesc{
		{StreamName: "Tunnel", Handler: handler, ClientStreams: true, ServerStreams: true},
	}}
}

func (n *Node) serveTunnel(ss grpc.ServerStream) error {
	to, err := n.tunnelTarget(ss.Context())
	if err != nil {
		return err
	}
	conn, err := n.dialMember(ss.Context(), to.Addr)
	if err != nil {
		return status.Errorf(codes.Unavailable, "the node at %s cannot reach %s: %v", n.addr, to.ID, err)
	}
	defer conn.Close()
	// This follows the dial, so that attempts to reach a node that is down do not fill the audit log.
	done, err := n.auth.AdmitTunnel(ss.Context(), to.ID)
	if err != nil {
		return err
	}
	defer done()
	if err := ss.SendMsg(&rpc.OutFrame{}); err != nil {
		return err
	}
	// Both goroutines end when this handler returns.
	go func() {
		defer conn.Close()
		select {
		case <-n.drain:
		case <-ss.Context().Done():
		}
	}()
	go func() {
		defer conn.Close()
		receiveTunnel(ss, conn)
	}()
	return rpc.SendFrames(ss, conn)
}

// tunnelTarget returns the member whose address the caller has named.
func (n *Node) tunnelTarget(ctx context.Context) (cluster.NodeAddr, error) {
	m, err := n.needMember()
	if err != nil {
		return cluster.NodeAddr{}, err
	}
	named := metadata.ValueFromIncomingContext(ctx, rpc.TunnelKey)
	for id, addr := range m.peers.Addresses() {
		if len(named) == 1 && named[0] == addr {
			return cluster.NodeAddr{ID: base.StoreID(id), Addr: addr}, nil
		}
	}
	return cluster.NodeAddr{}, status.Error(codes.NotFound, "a tunnel leads only to the address of a node: `shardctl nodes list` shows them")
}

func (n *Node) dialMember(ctx context.Context, addr string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.ProbeTimeout)
	defer cancel()
	// Another program may have the address by now, and without TLS anybody can register an address.
	if _, err := n.conns.NodeStatus(ctx, addr); err != nil {
		return nil, err
	}
	if n.cfg.Dial != nil {
		return n.cfg.Dial(ctx, addr)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// receiveTunnel copies the frames of a tunnel to conn until either ends. A caller that uses TLS must use it inside the tunnel too,
// because a node that still accepts plain connections trusts them.
func receiveTunnel(ss grpc.ServerStream, conn net.Conn) {
	const tlsHandshake = 0x16 // the type of the first record
	wantTLS := caller.Of(ss.Context()).Encrypted
	for in := new(rpc.InFrame); ss.RecvMsg(in) == nil; wantTLS = false {
		if len(in.Bytes) == 0 || len(in.Bytes) > rpc.TunnelFrame || wantTLS && in.Bytes[0] != tlsHandshake {
			return
		}
		if _, err := conn.Write(in.Bytes); err != nil {
			return
		}
	}
}
