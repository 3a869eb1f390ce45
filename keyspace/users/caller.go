package users

import (
	"context"
	"errors"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// CallerKey is the key under which the context of a request has its *pb.KeyspaceCaller. The users of a keyspace do not apply to a
// request without one.
type CallerKey struct{}

// CallerOf returns the caller of a context, or nil.
func CallerOf(ctx context.Context) *pb.KeyspaceCaller {
	c, _ := ctx.Value(CallerKey{}).(*pb.KeyspaceCaller)
	return c
}

// WithCaller returns a context that has a caller, which may be nil.
func WithCaller(ctx context.Context, c *pb.KeyspaceCaller) context.Context {
	return context.WithValue(ctx, CallerKey{}, c)
}

// IsDenial reports whether an error says that a caller is no user of a keyspace, or lacks a permission.
func IsDenial(err error) bool {
	return errors.Is(err, etcdpb.ErrPermissionDenied) || errors.Is(err, etcdpb.ErrInvalidAuthToken) ||
		errors.Is(err, etcdpb.ErrUserEmpty)
}
