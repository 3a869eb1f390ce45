package etcdapi

import (
	"context"

	etcdpb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// HashKV implements etcd's Maintenance service.
func (s *Server) HashKV(ctx context.Context, r *etcdpb.HashKVRequest) (*etcdpb.HashKVResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.HashKV(ctx, c.name, r)
}
