package rpcserver

import (
	"errors"
	"io"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

// RegisterBatch serves operation streams on a server made with Options. serve runs on the stream's goroutine
// until it returns, which ends the stream: nil closes it cleanly, an error is sent to the other side. It is not called
// for a stream whose first bytes are not this protocol.
func RegisterBatch(r grpc.ServiceRegistrar, serve func(class rpc.Class, s *rpc.Stream) error) {
	BatchService{Accept: func() (func(rpc.Class, *rpc.Stream) error, error) { return serve, nil }}.Register(r)
}

// BatchService is RegisterBatch for a node that cannot always serve.
type BatchService struct {
	// Accept returns what serves a new stream, or refuses it. It is asked before the node greets: a client sends its writes
	// upon the greeting, and after a later refusal would not know whether they have happened.
	Accept func() (serve func(rpc.Class, *rpc.Stream) error, err error)
	// TraceContext asks for trace contexts between the operations of a frame.
	TraceContext bool
}

// Register adds the service to a server made with Options.
func (b BatchService) Register(r grpc.ServiceRegistrar) {
	header := rpc.StreamHeader()
	if b.TraceContext {
		header.Set(wire.TraceContextHeader, "1")
	}
	handler := func(class rpc.Class) grpc.StreamHandler {
		return func(_ any, ss grpc.ServerStream) error {
			serve, err := b.Accept()
			if err != nil {
				return err
			}
			if err := ss.SetHeader(header); err != nil {
				return err
			}
			s, err := rpc.AcceptBatch(ss)
			if err != nil {
				if errors.Is(err, io.EOF) {
					return nil
				}
				return err
			}
			return serve(class, s)
		}
	}
	r.RegisterService(&grpc.ServiceDesc{
		ServiceName: rpc.OpsService,
		HandlerType: (*any)(nil),
		Streams: []grpc.StreamDesc{
			{StreamName: "Client", Handler: handler(rpc.ClassClient), ClientStreams: true, ServerStreams: true},
			{StreamName: "Node", Handler: handler(rpc.ClassNode), ClientStreams: true, ServerStreams: true},
		},
	}, struct{}{})
}
