// Package rpcserver is the accepting end of a gRPC connection to a node: the server's options, the check that a call is meant for this
// node, and the service for streams of operations. Package rpc has the dialing end. The Go client does not link this package.
package rpcserver

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"

	"github.com/shardd/shardd/internal/rpc"
)

const (
	// The accepting side only wants its memory back. Each timer of gRPC's wakes an idle process by itself.
	serverPing = 30 * time.Second
	// serverPingTimeout is gRPC's default. Its C core (Python, Ruby, C++) may read an idle connection only every 5 s. If the
	// connection is closed by then, the client's next write fails with an unknown outcome.
	serverPingTimeout = 20 * time.Second
	minPingPeriod     = time.Second
)

// UserTimeout is for how long a kernel keeps trying to deliver what a node has sent to another node.
const UserTimeout = rpc.PingTimeout

// ClientUserTimeout is UserTimeout for what a node sends to a client. It also runs while the client's receive buffer is full.
const ClientUserTimeout = serverPingTimeout

// Options returns what a gRPC server of a node needs: the codec for raw frames and protobuf, buffers, windows,
// message limit and keepalive. It has no credentials.
func Options() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(rpc.NewCodec()),
		experimental.BufferPool(&rpc.Buffers), // as in rpc.DialOptions
		grpc.ReadBufferSize(rpc.IOBuffer),
		grpc.WriteBufferSize(rpc.IOBuffer),
		grpc.InitialWindowSize(rpc.StreamWindow),
		grpc.InitialConnWindowSize(rpc.ConnWindow),
		grpc.MaxRecvMsgSize(rpc.MaxMessageSize),
		grpc.MaxSendMsgSize(rpc.MaxMessageSize),
		grpc.ConnectionTimeout(rpc.DialTimeout),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: serverPing, Timeout: serverPingTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPingPeriod, PermitWithoutStream: true}),
	}
}
