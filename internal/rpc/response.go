package rpc

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// ResponseError is an error that the called node has sent, as opposed to a failure of the connection. Their codes and texts do not
// tell them apart, because a node may report that it cannot connect to another node.
type ResponseError struct {
	Addr   string
	Status *status.Status
}

// Error names the node's address.
func (e *ResponseError) Error() string { return e.Addr + ": " + e.Status.Message() }

// GRPCStatus returns what the node has sent.
func (e *ResponseError) GRPCStatus() *status.Status { return e.Status }

// ToAny is like To for any node, but the errors that the node sends are of type *ResponseError.
func (c *Caller) ToAny(cc *Conn) grpc.ClientConnInterface {
	return markingConn{&namedConn{caller: c, cc: cc}}
}

type markingConn struct{ *namedConn }

// Invoke implements grpc.ClientConnInterface.
func (c markingConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	var header metadata.MD
	err := c.namedConn.Invoke(ctx, method, req, resp, append(slices.Clip(opts), grpc.Header(&header))...)
	if _, responded := saidIn(header); err == nil || !responded || errors.As(err, new(*MisdirectedError)) {
		return err
	}
	return &ResponseError{Addr: c.Target(), Status: status.Convert(err)}
}

// Responses returns every ResponseError in the tree of err.
func Responses(err error) (all []*ResponseError) {
	switch e := err.(type) {
	case *ResponseError:
		return []*ResponseError{e}
	case interface{ Unwrap() error }:
		return Responses(e.Unwrap())
	case interface{ Unwrap() []error }:
		for _, inner := range e.Unwrap() {
			all = append(all, Responses(inner)...)
		}
	}
	return all
}
