package rpc

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"
)

// The limits and buffers of every connection, in bytes. They were measured on the hot path.
const (
	IOBuffer       = 128 << 10 // for reading, and the same for writing
	StreamWindow   = 4 << 20
	ConnWindow     = 16 << 20
	MaxMessageSize = 64 << 20
)

// Workers is the number of a server's goroutines that keep their grown stacks between calls. With 256 clients, they cut the CPU time of
// a get through etcd's API from 66-75 µs to 58 µs. A call that finds no free worker gets a new goroutine, so workers limit nothing.
const Workers = 300

const (
	// clientPing is the least that gRPC accepts on the dialling side.
	clientPing = 10 * time.Second
	// PingTimeout is also TCP_USER_TIMEOUT: sent bytes that the other kernel does not acknowledge end the connection after it.
	PingTimeout = 3 * time.Second
	// DialTimeout bounds the opening of a connection, at both ends.
	DialTimeout = 3 * time.Second
)

// The backoff between attempts to connect.
const (
	BaseRedial   = 50 * time.Millisecond
	MaxRedial    = time.Second
	RedialFactor = 1.6
	RedialJitter = 0.2
)

// DialOptions returns what a connection to a node needs. Connections are not encrypted unless a later option
// brings credentials.
func DialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(
			grpc.ForceCodecV2(NewCodec()),
			grpc.MaxCallRecvMsgSize(MaxMessageSize),
			grpc.MaxCallSendMsgSize(MaxMessageSize),
		),
		// gRPC's own pool clears each frame before it reads into it: a tenth of the time of a client with many watches.
		experimental.WithBufferPool(&Buffers),
		grpc.WithReadBufferSize(IOBuffer),
		grpc.WithWriteBufferSize(IOBuffer),
		grpc.WithInitialWindowSize(StreamWindow),
		grpc.WithInitialConnWindowSize(ConnWindow),
		Keepalive(clientPing),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: BaseRedial, Multiplier: RedialFactor, Jitter: RedialJitter, MaxDelay: MaxRedial,
			},
			MinConnectTimeout: DialTimeout,
		}),
		// A retry would keep copies of sent frames; every user of a stream has its own way to recover.
		grpc.WithDisableRetry(),
		grpc.WithNoProxy(), // a proxy for the web is not on the way to our own nodes
	}
}

// Keepalive has a dialled connection ping after so long without a word.
func Keepalive(silence time.Duration) grpc.DialOption {
	return grpc.WithKeepaliveParams(keepalive.ClientParameters{
		Time: silence, Timeout: PingTimeout, PermitWithoutStream: true,
	})
}
