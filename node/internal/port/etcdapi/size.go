package etcdapi

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/rpc"
)

// The port receives a request before it knows the keyspace. So its servers accept what any keyspace could allow, and the
// interceptors then apply the limit of the call's keyspace.

const (
	// messageMargin is how far any request may exceed the limit for writes. As in etcd, most of the writes that are too large thus
	// get etcd's own error.
	messageMargin = 512 << 10
	// maxMessageBytes bounds a request to any keyspace.
	maxMessageBytes = base.KeyspaceMaxRequestBytes + messageMargin
	// maxBodyBytes bounds a JSON request. It has room for the largest message in base64.
	maxBodyBytes = 5 << 20
)

// checkSize refuses a request that is too large for the keyspace of its call, with the error that etcd's gRPC server has for it.
func (c *call) checkSize(req proto.Message) error {
	size, limit := int64(rpc.Size(req)), int64(base.KeyspaceDefaultRequestBytes+messageMargin)
	if size > limit && c.keyspaces != nil {
		limits, err := c.keyspaces.RequestLimits(c, c.name)
		if err != nil {
			return err
		}
		limit = limits.RequestBytes() + messageMargin
	}
	switch {
	case size <= limit:
		return nil
	case c.Value(localConnKey{}) != nil: // it came as JSON
		return etcdpb.ErrRequestTooLarge
	}
	return status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", size, limit)
}
