// Package inproc calls the gRPC handlers of this process for the caller of an HTTP request. The etcd port's JSON gateway, the HTTP
// API for data and the web console each have a Bridge.
//
// Every call passes the interceptors of its Bridge, which authorize it. They see the peer of the HTTP request, and only the headers
// that the Bridge lists. Nodes identify themselves and the callers they act for in metadata, so a caller could pose as a node if it
// chose its own metadata. The package itself never decides what a caller may do.
package inproc

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/shardd/shardd/internal/rpc"
)

// Header is an HTTP header that becomes metadata.
type Header struct {
	Name string // in its canonical form; "Host" stands for the host of the request
	Key  string // of the metadata
}

// Config describes a Bridge.
type Config struct {
	// Headers lists the headers that handlers see. All others are dropped.
	Headers []Header
	// Unary and Stream are the interceptors, the outermost first. Without Stream, the Bridge serves no streams.
	Unary  []grpc.UnaryServerInterceptor
	Stream []grpc.StreamServerInterceptor
	// Share passes requests and unary responses on without copying their fields. Neither side may then change them.
	Share bool
	// CheckRequest may reject a request before its handler receives it. It may be nil.
	CheckRequest func(proto.Message) error
}

// Bridge holds the services that HTTP requests may call. All services must be registered before the first call.
type Bridge struct {
	cfg     Config
	methods map[string]method // by full name
}

// method is a registered method. One of unary and stream is set.
type method struct {
	service any
	unary   grpc.MethodHandler
	stream  grpc.StreamHandler
}

// New returns a Bridge without services.
func New(cfg Config) *Bridge { return &Bridge{cfg: cfg, methods: make(map[string]method)} }

// RegisterService implements grpc.ServiceRegistrar.
func (b *Bridge) RegisterService(desc *grpc.ServiceDesc, service any) {
	for _, m := range desc.Methods {
		b.methods["/"+desc.ServiceName+"/"+m.MethodName] = method{service: service, unary: m.Handler}
	}
	for _, m := range desc.Streams {
		b.methods["/"+desc.ServiceName+"/"+m.StreamName] = method{service: service, stream: m.Handler}
	}
}

func (b *Bridge) intercept(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	for _, intercept := range slices.Backward(b.cfg.Unary) {
		inner := next
		next = func(ctx context.Context, req any) (any, error) { return intercept(ctx, req, info, inner) }
	}
	return next(ctx, req)
}

// receive passes a request to the empty message of a handler.
func (b *Bridge) receive(from, to any) error {
	if check := b.cfg.CheckRequest; check != nil {
		if err := check(from.(proto.Message)); err != nil {
			return err
		}
	}
	b.pass(from.(proto.Message), to.(proto.Message))
	return nil
}

func (b *Bridge) pass(from, to proto.Message) {
	if b.cfg.Share {
		share(from, to)
	} else {
		proto.Merge(to, from)
	}
}

// share gives an empty message the fields of another one, without copying them.
func share(from, to proto.Message) {
	into := to.ProtoReflect()
	from.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		into.Set(field, v)
		return true
	})
}

// Spooled is a response that is too large for memory, and so is not a message. See Conn.TakeSpooled.
type Spooled interface {
	// Release frees the response.
	Release()
}

// Conn is the grpc.ClientConnInterface of one HTTP request. It returns the errors of handlers unchanged.
//
// A large response (a *rpc.Held or a Spooled) counts against the node's memory until the caller asks for the next response
// or calls Close. Calls may be concurrent only if their responses are never of these types.
type Conn struct {
	// Peer is the peer that handlers see. It may be changed before the first call.
	Peer peer.Peer

	bridge   *Bridge
	metadata metadata.MD
	handlers sync.WaitGroup // of streams

	release     func() // frees the last response; nil if that was a plain message
	spooled     Spooled
	spooledType protoreflect.MessageType
}

// Connect returns the connection for the caller of a request.
func (b *Bridge) Connect(r *http.Request) *Conn {
	c := &Conn{bridge: b, metadata: metadata.MD{}}
	if p, ok := peer.FromContext(r.Context()); ok {
		c.Peer = *p
	} else { // the node has no TLS
		addr, _ := netip.ParseAddrPort(r.RemoteAddr) // the server has written it
		c.Peer.Addr = net.TCPAddrFromAddrPort(addr)
	}
	for _, h := range b.cfg.Headers {
		values := r.Header[h.Name]
		if h.Name == "Host" {
			values = []string{r.Host}
		}
		if len(values) > 0 {
			c.metadata[h.Key] = append(c.metadata[h.Key], values...)
		}
	}
	return c
}

// Context returns the context that a handler gets for a call with ctx. It replaces the peer and all metadata of ctx.
func (c *Conn) Context(ctx context.Context) context.Context {
	// grpc-gateway puts the client's headers into the outgoing metadata, from where they would reach other nodes.
	if _, ok := metadata.FromOutgoingContext(ctx); ok {
		ctx = metadata.NewOutgoingContext(ctx, nil)
	}
	return metadata.NewIncomingContext(peer.NewContext(ctx, &c.Peer), c.metadata)
}

func unknownMethod(name string) error {
	return status.Errorf(codes.Unimplemented, "unknown method %s", name)
}

// Call makes a unary call, and returns the handler's own response instead of a copy. The response must not be Spooled.
func Call[Response proto.Message](ctx context.Context, c *Conn, method string, req proto.Message) (none Response, _ error) {
	resp, err := c.call(ctx, method, req)
	if err != nil {
		return none, err
	}
	return c.keep(resp, none).(Response), nil
}

// Invoke implements grpc.ClientConnInterface.
func (c *Conn) Invoke(ctx context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	resp, err := c.call(ctx, method, req)
	if err != nil {
		return err
	}
	into := reply.(proto.Message)
	if m := c.keep(resp, into); m != nil {
		c.bridge.pass(m, into)
	}
	return nil
}

func (c *Conn) call(ctx context.Context, name string, req any) (any, error) {
	c.releaseLast()
	b, m := c.bridge, c.bridge.methods[name]
	if m.unary == nil {
		return nil, unknownMethod(name)
	}
	return m.unary(m.service, c.Context(ctx), func(into any) error { return b.receive(req, into) }, b.intercept)
}

// keep takes over a response, and returns its message. It returns nil for a Spooled, which stands for a message of reply's type.
func (c *Conn) keep(resp any, reply proto.Message) proto.Message {
	switch resp := resp.(type) {
	case Spooled:
		c.release, c.spooled, c.spooledType = resp.Release, resp, reply.ProtoReflect().Type()
		return nil
	case *rpc.Held:
		c.release = resp.Gone
		return resp.Message
	case *rpc.Encoded:
		return resp.Message
	}
	return resp.(proto.Message)
}

// TakeSpooled returns the last response and the type of its message, if that response is Spooled. The caller has then received an
// empty message. TakeSpooled returns each response only once, and nil otherwise.
func (c *Conn) TakeSpooled() (Spooled, protoreflect.MessageType) {
	spooled := c.spooled
	c.spooled = nil
	return spooled, c.spooledType
}

func (c *Conn) releaseLast() {
	if c.release != nil {
		c.release()
		c.release, c.spooled = nil, nil
	}
}

// Close frees the last response, and waits for the handlers of streams. Their contexts must have ended. It may be called twice.
func (c *Conn) Close() {
	c.releaseLast()
	c.handlers.Wait()
}
