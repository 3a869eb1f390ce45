package admin

import (
	"context"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// Diagnose has a node measure its disk, its system and its links to the others, in at most half of the time that ctx
// leaves. The endpoint passes the call on to the node; 0 is the endpoint itself (see At). It needs no quorum. Older releases
// fail with ErrUnsupported.
func (c *Client) Diagnose(ctx context.Context, node uint64) (*sharddv1.DiagnoseResponse, error) {
	return ask(ctx, c, "diagnose", quick, sharddv1.AdminServiceClient.Diagnose, &sharddv1.DiagnoseRequest{NodeId: node})
}

// DebugInfo returns the metrics, goroutines and recent log lines of a node, without keys and secrets. It finds the node
// and fails as Diagnose does.
func (c *Client) DebugInfo(ctx context.Context, node uint64) (*sharddv1.DebugInfoResponse, error) {
	return ask(ctx, c, "debug info", quick, sharddv1.AdminServiceClient.DebugInfo, &sharddv1.DebugInfoRequest{NodeId: node})
}

// ListLocks returns the oldest locks and claims of transactions in the cluster, and who waits for them. It needs no quorum.
// Older releases fail with ErrUnsupported.
func (c *Client) ListLocks(ctx context.Context, req *sharddv1.ListLocksRequest) (*sharddv1.ListLocksResponse, error) {
	return Read(ctx, c, "list locks", sharddv1.AdminServiceClient.ListLocks, req)
}
