package etcdapi

import (
	"bytes"
	"context"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
	"github.com/shardd/shardd/transport"
)

// The JSON gateway is written as a gRPC client. Its calls stay in this process, and pass the same interceptors as all others.

// exchange is one HTTP request of the gateway. Only the goroutine of that request uses it.
type exchange struct {
	authority string
	unread    func() // releases the memory of the last response; may be nil
	handler   sync.WaitGroup

	// If the last response is in a file, the gateway has got an empty message of the type spilledKind instead.
	spilled     *spilledResponse
	spilledKind protoreflect.MessageType
}

type exchangeKey struct{}

// deliver moves a response to the gateway's message. The gateway has written the response before it by now.
func (x *exchange) deliver(from, to any) {
	x.release()
	switch from := from.(type) {
	case *spilledResponse:
		x.spilled, x.spilledKind, x.unread = from, to.(proto.Message).ProtoReflect().Type(), from.unread.Release
	case *transport.Held:
		x.unread = from.Gone
		share(from.Message, to)
	default:
		share(from, to)
	}
}

// fillIn writes what the gateway has made of an empty message, with the spilled response in the place of that message.
func (x *exchange) fillIn(w io.Writer, text []byte) error {
	response := x.spilled
	x.spilled = nil
	before, after, _ := bytes.Cut(text, []byte("{}"))
	_, err := w.Write(before)
	if err == nil {
		err = response.writeJSON(w, x.spilledKind)
	}
	if err == nil {
		_, err = w.Write(after)
	}
	return err
}

func (x *exchange) release() {
	if x.unread != nil {
		x.unread()
		x.unread, x.spilled = nil, nil
	}
}

// finish waits for the handler of a stream, whose context must have ended.
func (x *exchange) finish() {
	x.release()
	x.handler.Wait()
}

// share gives an empty message the fields of another one, without copying them.
func share(from, to any) {
	into := to.(proto.Message).ProtoReflect()
	from.(proto.Message).ProtoReflect().Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		into.Set(field, v)
		return true
	})
}

// receive passes a request to a handler, unless the gRPC server would refuse it for its size.
func receive(from, to any) error {
	if proto.Size(from.(proto.Message)) > maxMessageBytes {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	share(from, to)
	return nil
}

// localConn is the gateway's connection to the Server.
type localConn struct{ s *Server }

// incoming turns the context of the gateway into that of a handler.
func incoming(ctx context.Context) (context.Context, *exchange) {
	x := ctx.Value(exchangeKey{}).(*exchange)
	md, _ := metadata.FromOutgoingContext(ctx)
	md = metadata.Join(metadata.Pairs(":authority", x.authority), md)
	// Calls to other nodes must not carry the client's headers.
	return metadata.NewIncomingContext(metadata.NewOutgoingContext(ctx, nil), md), x
}

// Invoke implements grpc.ClientConnInterface.
func (c localConn) Invoke(ctx context.Context, name string, req, reply any, _ ...grpc.CallOption) error {
	ctx, x := incoming(ctx)
	m := c.s.methods[name]
	resp, err := m.unary(m.service, ctx, func(into any) error { return receive(req, into) }, c.s.unary)
	if err != nil {
		return toStatus(err).Err()
	}
	x.deliver(resp, reply)
	return nil
}

// NewStream implements grpc.ClientConnInterface.
func (c localConn) NewStream(ctx context.Context, _ *grpc.StreamDesc, name string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	ctx, x := incoming(ctx)
	m := c.s.methods[name]
	p := &pipe{ctx: ctx, exchange: x, requests: make(chan any), responses: make(chan any), ended: make(chan struct{})}
	x.handler.Go(func() {
		defer close(p.ended)
		p.err = c.s.stream(m.service, serverEnd{pipe: p}, &grpc.StreamServerInfo{FullMethod: name}, m.stream)
	})
	return clientEnd{p}, nil
}

// pipe is a stream in memory.
type pipe struct {
	ctx                 context.Context
	exchange            *exchange
	requests, responses chan any
	ended               chan struct{} // closed when the handler has returned
	err                 error         // what it has returned
}

// Context implements grpc.ClientStream and grpc.ServerStream.
func (p *pipe) Context() context.Context { return p.ctx }

// clientEnd implements grpc.ClientStream.
type clientEnd struct{ *pipe }

func (clientEnd) Header() (metadata.MD, error) { return nil, nil }
func (clientEnd) Trailer() metadata.MD         { return nil }

func (p clientEnd) CloseSend() error {
	close(p.requests)
	return nil
}

// SendMsg drops the message if the stream has ended. RecvMsg reports why.
func (p clientEnd) SendMsg(m any) error {
	select {
	case p.requests <- m:
	case <-p.ended:
	}
	return nil
}

func (p clientEnd) RecvMsg(m any) error {
	p.exchange.release()
	select {
	case resp := <-p.responses:
		p.exchange.deliver(resp, m)
		return nil
	case <-p.ended:
	}
	switch {
	case p.ctx.Err() != nil:
		return toStatus(context.Cause(p.ctx)).Err()
	case p.err != nil:
		return toStatus(p.err).Err()
	}
	return io.EOF
}

// serverEnd implements grpc.ServerStream.
type serverEnd struct{ *pipe }

func (serverEnd) SetHeader(metadata.MD) error  { return nil }
func (serverEnd) SendHeader(metadata.MD) error { return nil }
func (serverEnd) SetTrailer(metadata.MD)       {}

// SendMsg copies the message, because a handler may reuse it once Send has returned.
func (p serverEnd) SendMsg(m any) error {
	gone := func() {}
	switch response := m.(type) {
	case *spilledResponse:
		gone = response.unread.Release
	case *transport.Held:
		gone, response.Message = response.Gone, proto.Clone(response.Message)
	default:
		m = proto.Clone(m.(proto.Message))
	}
	select {
	case p.responses <- m:
		return nil
	case <-p.ctx.Done():
		gone()
		return p.ctx.Err()
	}
}

func (p serverEnd) RecvMsg(m any) error {
	select {
	case req, ok := <-p.requests:
		if !ok {
			return io.EOF
		}
		return receive(req, m)
	case <-p.ctx.Done():
		return p.ctx.Err()
	}
}
