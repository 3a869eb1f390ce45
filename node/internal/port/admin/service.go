// Package admin has the handlers of AdminService, the API behind shardctl and the web console. A handler checks its request,
// calls the part of the node that does the work, and converts the result. Handlers keep no state, and never check who is
// calling: package authz has done that.
//
// The handlers are grouped by noun, with one type and one file for each. A new RPC touches four files:
//
//  1. api/shardd/v1/admin.proto, which documents the RPC. Run api/generate.sh afterwards.
//  2. node/internal/call/rpcpolicy/table.go, for its row.
//  3. The file of its noun in this package, for the handler. Begin with a call of forward if the RPC must run on the leader of the
//     meta shard.
//  4. The file of its noun below cmd/shardctl/internal, for the command. It calls the RPC with Read or Change of client/admin.
package admin

import (
	"context"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/cluster"
)

// Service implements pb.AdminServiceServer. Before the node is a member, only Local is set, and only the RPCs that package
// rpcpolicy marks as BeforeJoin may be called. All fields of the handler types are required.
type Service struct {
	pb.UnsafeAdminServiceServer // makes a missing handler a compile error
	*Local
	Activity
	Access
	Cluster
	Nodes
	Shards
	Load
	Jobs
	Balance
	Zones
	Events
}

var _ pb.AdminServiceServer = (*Service)(nil)

// forward sends a request to the leader of the meta shard, and returns its response. If this node is that leader, forward only
// returns local as true, and the handler must serve the request.
func forward[Req, Resp any](ctx context.Context, meta *cluster.Meta, req Req,
	remote func(pb.AdminServiceClient, context.Context, Req, ...grpc.CallOption) (Resp, error)) (resp Resp, local bool, err error) {
	resp, err = cluster.CallMetaLeader(ctx, meta, req, func(context.Context, Req) (none Resp, _ error) {
		local = true
		return none, nil
	}, remote)
	return resp, local, err
}

// readReports serves a request that reads the nodes' reports at the meta leader. The reports are dropped when its term ends, so a
// request that has outlasted the term is repeated at the new leader.
func readReports[Req, Resp any](ctx context.Context, meta *cluster.Meta, req Req, local func(context.Context, Req) (Resp, error),
	remote func(pb.AdminServiceClient, context.Context, Req, ...grpc.CallOption) (Resp, error)) (Resp, error) {
	for {
		resp, isLocal, err := forward(ctx, meta, req, remote)
		if !isLocal {
			return resp, err
		}
		began, _ := meta.Leads()
		resp, err = local(ctx, req)
		if term, leads := meta.Leads(); err != nil || leads && term == began {
			return resp, err
		}
	}
}
