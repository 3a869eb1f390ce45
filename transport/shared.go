package transport

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
)

// This file exports what nodes share with the Go client. It is declared in package rpc, so that the client links no Raft.

type (
	// Caller is the end that dials: it names its cluster in its requests, and accepts no response from another cluster.
	Caller = rpc.Caller
	// Conn is a connection to an address, with what is known of who answers there.
	Conn = rpc.Conn
	// Identity is a node of a cluster. In a request, a zero field stands for any. In a response, a zero cluster means that the
	// node belongs to none yet.
	Identity = rpc.Identity
	// MisdirectedError says that another node than the intended one answers at an address. Unless Late is set, the request was
	// not executed.
	MisdirectedError = rpc.MisdirectedError
	// Remote is who is at the other end of a connection, by its certificate. The identity is zero if it has shown none.
	Remote = rpc.Remote
	// Class says what the operations of a stream may touch.
	Class = rpc.Class
	// Stream carries raw frames of operations and answers, in order, both ways. One goroutine may receive while several send.
	Stream = rpc.Stream
	// Held is a response that tells its sender when gRPC no longer keeps it in memory.
	Held = rpc.Held
	// Spliced is a message with one large field of bytes, which the codec sends without copying it.
	Spliced = rpc.Spliced
)

// The classes of streams.
const (
	ClassClient = rpc.ClassClient // operations of clients, in the user space only
	ClassNode   = rpc.ClassNode   // operations of nodes, which may touch the system space
)

// Outcomes of a failed call, as kv.proto has them.
const (
	NotDone        = rpc.NotDone        // nothing was changed, and nothing will be by this call
	OutcomeUnknown = rpc.OutcomeUnknown // it may have been done, or be done yet
	PartlyDone     = rpc.PartlyDone     // a call that is not atomic ended on the way
)

// WithOutcome returns the error of a status that says what the call has done.
func WithOutcome(code codes.Code, outcome, text string) error {
	return rpc.WithOutcome(code, outcome, text)
}

// OutcomeIn returns the outcome that a status names, "" if it names none.
func OutcomeIn(err error) string { return rpc.OutcomeIn(err) }

// DialOptions returns what a connection to a node needs; see ServerOptions. Connections are not encrypted unless a later option
// brings credentials.
func DialOptions() []grpc.DialOption { return rpc.DialOptions() }

// NewConn wraps a connection to addr.
func NewConn(addr string, cc *grpc.ClientConn) *Conn { return rpc.NewConn(addr, cc) }

// NewCaller returns a Caller for a cluster. A zero cluster stands for that of the first node that answers. If met is not nil, it
// is called whenever another node than the intended one answers.
func NewCaller(cluster base.ClusterID, met func(*MisdirectedError)) *Caller {
	return rpc.NewCaller(cluster, met)
}

// ParseCluster reads a cluster id as it is printed: 32 hex digits.
func ParseCluster(s string) (base.ClusterID, bool) { return base.ParseClusterID(s) }

// OpenBatch opens a stream of operations to a node, over a connection made with DialOptions. It waits until the node has accepted
// the stream, so an operation that waited for a refused stream is known not to have happened. ctx bounds the life of the stream.
func OpenBatch(ctx context.Context, cc grpc.ClientConnInterface, class Class) (*Stream, error) {
	return rpc.OpenBatch(ctx, cc, class)
}

// GetBuffer returns an empty buffer with room for at least n bytes, from a pool that Stream.Send returns it to. A buffer that is
// never sent is left to the garbage collector.
func GetBuffer(n int) []byte { return rpc.GetBuffer(n) }

// PutBuffer gives back a buffer that came from GetBuffer and was not sent. The caller must not use it any more.
func PutBuffer(b []byte) { rpc.PutBuffer(b) }

// ClientTLS returns the options that make a client use TLS, in addition to DialOptions. ca is the file of the CA that has signed
// the certificates of the nodes. cert and key are the client's own, or empty.
func ClientTLS(ca, cert, key string) ([]grpc.DialOption, error) { return rpc.ClientTLS(ca, cert, key) }

// Token returns the option by which a client shows a token with every call and stream, over TLS only.
func Token(token string) grpc.DialOption { return rpc.Token(token) }

// TokenFile is Token for a token in a file. The file is read for each call, so it may be replaced.
func TokenFile(name string) grpc.DialOption { return rpc.TokenFile(name) }

// TLSMismatch reports whether a call has failed because one end does not use TLS, or does not accept the other's certificate.
// A retry cannot help then.
func TLSMismatch(err error) bool { return rpc.TLSMismatch(err) }

// CertificateRefused reports whether most of the nodes that err has a line about have refused the caller's certificate.
func CertificateRefused(err error) bool { return rpc.CertificateRefused(err) }
