package transport

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"

	"github.com/shardd/shardd/internal/rpc"
)

// Limits and buffers of every connection of Shardd, in bytes; measured on the hot path.
const (
	// ReadBuffer is what each accepted connection has for reading, StreamWindow how much of a stream may have come before
	// its handler reads it; it grows to the length of the message that the handler waits for.
	ReadBuffer   = rpc.IOBuffer
	StreamWindow = rpc.StreamWindow
	// MaxMessageSize bounds one gRPC message in either direction.
	MaxMessageSize = rpc.MaxMessageSize
)

const (
	// The accepting side only wants its memory back. Each timer of gRPC's wakes an idle process by itself.
	serverPing = 30 * time.Second
	// serverPingTimeout is gRPC's default. Its C core (Python, Ruby, C++) may read an idle connection only every 5 s. If the
	// connection is closed by then, the client's next write fails with an unknown outcome.
	serverPingTimeout = 20 * time.Second
	// Peer links ping on their own, faster and in step with the process's other ticks.
	linkPing      = time.Hour
	minPingPeriod = time.Second
)

// UserTimeout is for how long a kernel keeps trying to deliver what a node has sent to another node.
const UserTimeout = rpc.PingTimeout

// ClientUserTimeout is UserTimeout for what a node sends to a client. It also runs while the client's receive buffer is full.
const ClientUserTimeout = serverPingTimeout

// ServerOptions returns what a gRPC server of a node needs: the codec for raw frames and protobuf, buffers, windows,
// message limit and keepalive. It has no credentials.
func ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(rpc.NewCodec()),
		experimental.BufferPool(&rpc.Buffers), // as in rpc.DialOptions
		grpc.ReadBufferSize(rpc.IOBuffer),
		grpc.WriteBufferSize(rpc.IOBuffer),
		grpc.InitialWindowSize(rpc.StreamWindow),
		grpc.InitialConnWindowSize(rpc.ConnWindow),
		grpc.MaxRecvMsgSize(MaxMessageSize),
		grpc.MaxSendMsgSize(MaxMessageSize),
		grpc.ConnectionTimeout(rpc.DialTimeout),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: serverPing, Timeout: serverPingTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPingPeriod, PermitWithoutStream: true}),
	}
}
