// Package decoding bounds the memory of decoded requests. Two bytes of protobuf can stand for an empty message, which takes about a
// hundred bytes once it is decoded. A limit on the size of requests therefore does not bound that memory, and gRPC decodes a unary
// request before any interceptor has authenticated its caller.
//
// The package estimates the memory from the encoded request, before anything is decoded. It refuses a request whose estimate is
// too large, and charges the others to a budget until their calls end. The estimate leaves out keys and values, which take as much
// memory as they do on the wire. Package intake bounds those.
package decoding

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/shardd/shardd/internal/budget"
)

const (
	// FreeBytes is the estimate up to which a request is not charged. The limit on calls bounds such requests.
	FreeBytes = 128 << 10
	// maxDepth bounds the nesting of messages, and so the stack of the decoder. A transaction of etcd that is nested 128 deep has 257 levels.
	maxDepth = 260
	// budgetWait is how long a request waits for the budget.
	budgetWait = time.Second
)

// The reasons for a refusal.
var (
	ErrTooLarge = errors.New("the request has too many elements: send them in several requests")
	ErrBusy     = errors.New("other requests with many elements are using the node's memory for decoding: try again, or send smaller requests")
)

// Limit bounds the requests of one RPC.
type Limit struct {
	// MaxBytes bounds the estimate of one request.
	MaxBytes int64
	// Budget is charged for unary requests. Streams do not use it, because nothing tells when their messages have been served.
	Budget *budget.Pool
	// Refuse turns ErrTooLarge or ErrBusy into the error that the caller receives.
	Refuse func(error) error
}

// admit checks an estimate, and reserves that much memory. A request that needs more than the whole budget runs alone.
func (l *Limit) admit(ctx context.Context, bytes int64) (held budget.Reservation, err error) {
	if bytes > l.MaxBytes {
		return held, l.Refuse(ErrTooLarge)
	}
	if bytes <= FreeBytes || l.Budget == nil {
		return held, nil
	}
	ctx, cancel := context.WithTimeout(ctx, budgetWait)
	defer cancel()
	held = l.Budget.Account("").Reservation()
	if err := held.Wait(ctx, bytes); err != nil {
		return held, l.Refuse(ErrBusy)
	}
	return held, nil
}

// AdmitJSON checks a request in protobuf's JSON encoding. Unless it fails, the caller must call release once the request is served.
func (l *Limit) AdmitJSON(ctx context.Context, body []byte) (release func(), err error) {
	held, err := l.admit(ctx, estimateJSON(body))
	return held.Release, err
}

// Registered returns the request of an RPC whose service is in protobuf's global registry, and otherwise nil.
func Registered(method string) protoreflect.MessageDescriptor {
	d, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(method[1:], "/", ".")))
	if m, ok := d.(protoreflect.MethodDescriptor); ok {
		return m.Input()
	}
	return nil
}

// Bound returns a copy of a service whose handlers apply limits. The server must use the codec of package rpc. Both functions get the
// full name of an RPC. An RPC whose request has no repeated fields needs no limit, and stays as it is.
func Bound(service *grpc.ServiceDesc, requestOf func(method string) protoreflect.MessageDescriptor,
	limitOf func(method string) Limit) *grpc.ServiceDesc {
	bounded, known, prefix := *service, shapes{}, "/"+service.ServiceName+"/"
	bounded.Methods, bounded.Streams = slices.Clone(service.Methods), slices.Clone(service.Streams)
	for i, m := range service.Methods {
		if s := known.ofRequest(requestOf(prefix + m.MethodName)); s != nil {
			bounded.Methods[i].Handler = boundUnary(m.Handler, s, limitOf(prefix+m.MethodName))
		}
	}
	for i, m := range service.Streams {
		if s := known.ofRequest(requestOf(prefix + m.StreamName)); s != nil {
			limit := limitOf(prefix + m.StreamName)
			limit.Budget = nil
			bounded.Streams[i].Handler = func(impl any, stream grpc.ServerStream) error {
				return m.Handler(impl, &boundedStream{stream, s, &limit})
			}
		}
	}
	return &bounded
}

func boundUnary(handler grpc.MethodHandler, s *shape, limit Limit) grpc.MethodHandler {
	return func(impl any, ctx context.Context, decode func(any) error, chain grpc.UnaryServerInterceptor) (any, error) {
		r := &request{ctx: ctx, shape: s, limit: &limit}
		defer r.held.Release()
		return handler(impl, ctx, func(m any) error { return r.receive(decode, m) }, chain)
	}
}

type boundedStream struct {
	grpc.ServerStream
	shape *shape
	limit *Limit
}

// RecvMsg implements grpc.ServerStream.
func (s *boundedStream) RecvMsg(m any) error {
	return (&request{ctx: s.Context(), shape: s.shape, limit: s.limit}).receive(s.ServerStream.RecvMsg, m)
}

// request is what gRPC decodes in place of a message.
type request struct {
	ctx   context.Context
	shape *shape
	limit *Limit

	message proto.Message
	held    budget.Reservation
	// refusal is not returned to gRPC, which would send any error of a codec to the client as Internal.
	refusal error
}

// MessageOf returns the message in the argument of a stream's RecvMsg. An interceptor needs it, because Bound wraps that argument.
func MessageOf(received any) proto.Message {
	if r, ok := received.(*request); ok {
		return r.message
	}
	return received.(proto.Message)
}

func (r *request) receive(recv func(any) error, message any) error {
	r.message = message.(proto.Message)
	if err := recv(r); err != nil {
		return err
	}
	return r.refusal
}

// UnmarshalWire is called by the codec of package rpc.
func (r *request) UnmarshalWire(b []byte) error {
	bytes, err := r.shape.estimate(b, 1, r.limit.MaxBytes)
	if err != nil {
		return err
	}
	r.held.Release() // a client may send a second message to a unary RPC
	if r.held, r.refusal = r.limit.admit(r.ctx, bytes); r.refusal != nil {
		return nil
	}
	return proto.Unmarshal(b, r.message)
}
