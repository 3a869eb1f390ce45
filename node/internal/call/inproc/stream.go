package inproc

import (
	"cmp"
	"context"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
)

// NewStream implements grpc.ClientConnInterface. The handler runs in its own goroutine, so a client that does not read never keeps
// the call from ending.
func (c *Conn) NewStream(ctx context.Context, desc *grpc.StreamDesc, name string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	m, interceptors := c.bridge.methods[name], c.bridge.cfg.Stream
	if m.stream == nil || len(interceptors) == 0 {
		return nil, unknownMethod(name)
	}
	info := &grpc.StreamServerInfo{FullMethod: name, IsClientStream: desc.ClientStreams, IsServerStream: desc.ServerStreams}
	next := m.stream
	for _, intercept := range slices.Backward(interceptors) {
		inner := next
		next = func(service any, stream grpc.ServerStream) error { return intercept(service, stream, info, inner) }
	}
	p := &pipe{
		ctx: c.Context(ctx), conn: c,
		requests: make(chan any), responses: make(chan any), written: make(chan struct{}, 1), ended: make(chan struct{}),
	}
	c.handlers.Go(func() {
		defer close(p.ended)
		p.err = next(m.service, serverEnd{p})
	})
	return &clientEnd{pipe: p}, nil
}

// pipe is a stream in memory. It drops the headers and trailers of the handler.
type pipe struct {
	ctx                 context.Context
	conn                *Conn
	requests, responses chan any
	written             chan struct{} // gets an element when the client has finished with a response
	ended               chan struct{} // closed when the handler has returned
	err                 error         // what the handler has returned
}

// Context implements grpc.ClientStream and grpc.ServerStream.
func (p *pipe) Context() context.Context { return p.ctx }

// clientEnd implements grpc.ClientStream.
type clientEnd struct {
	*pipe
	received bool // the handler has sent a response
}

func (*clientEnd) Header() (metadata.MD, error) { return nil, nil }
func (*clientEnd) Trailer() metadata.MD         { return nil }

func (p *clientEnd) CloseSend() error {
	close(p.requests)
	return nil
}

// SendMsg drops the message if the stream has ended. RecvMsg reports why.
func (p *clientEnd) SendMsg(m any) error {
	select {
	case p.requests <- m:
	case <-p.ended:
	}
	return nil
}

// RecvMsg shares the fields of the handler's response. They are valid until the next call.
func (p *clientEnd) RecvMsg(m any) error {
	p.conn.releaseLast()
	if p.received {
		ctxutil.Poke(p.written)
	}
	select {
	case resp := <-p.responses:
		p.received = true
		into := m.(proto.Message)
		if from := p.conn.keep(resp, into); from != nil {
			share(from, into)
		}
		return nil
	case <-p.ended:
		return cmp.Or(context.Cause(p.ctx), p.err, io.EOF)
	}
}

// serverEnd implements grpc.ServerStream.
type serverEnd struct{ *pipe }

func (serverEnd) SetHeader(metadata.MD) error  { return nil }
func (serverEnd) SendHeader(metadata.MD) error { return nil }
func (serverEnd) SetTrailer(metadata.MD)       {}

// SendMsg returns once the client has finished with the response. So a stream has at most one response in memory, and the handler
// may reuse the message unless SendMsg fails.
func (p serverEnd) SendMsg(m any) error {
	select {
	case p.responses <- m:
		select {
		case <-p.written:
			return nil
		case <-p.ctx.Done():
		}
	case <-p.ctx.Done():
		switch unsent := m.(type) {
		case Spooled:
			unsent.Release()
		case *rpc.Held:
			unsent.Gone()
		}
	}
	return status.FromContextError(p.ctx.Err()).Err()
}

func (p serverEnd) RecvMsg(m any) error {
	select {
	case req, ok := <-p.requests:
		if !ok {
			return io.EOF
		}
		return p.conn.bridge.receive(req, m)
	case <-p.ctx.Done():
		return status.FromContextError(p.ctx.Err()).Err()
	}
}
