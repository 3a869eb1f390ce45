package etcdapi

import (
	"context"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// HashKV implements etcd's Maintenance service.
func (s *Server) HashKV(ctx context.Context, r *etcdpb.HashKVRequest) (*etcdpb.HashKVResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.HashKV(ctx, c.name, r)
}
