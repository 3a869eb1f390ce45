package etcdapi

import (
	"context"

	etcdpb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// HashKV implements etcd's Maintenance service.
func (s *Server) HashKV(ctx context.Context, r *etcdpb.HashKVRequest) (*etcdpb.HashKVResponse, error) {
	c := callOf(ctx)
	return c.keyspaces.HashKV(ctx, c.name, r)
}

// Hash implements etcd's Maintenance service.
func (s *Server) Hash(context.Context, *etcdpb.HashRequest) (*etcdpb.HashResponse, error) {
	return nil, status.Error(codes.Unimplemented, "Hash covers the database file of an etcd member, and a keyspace has no such file: "+
		"use HashKV (`etcdctl endpoint hashkv`) to compare keys, or `shardctl keyspace check` to look for damage")
}
