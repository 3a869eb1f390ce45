package admin

import (
	"context"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// Diagnose makes a node measure its disk, its system and its links to the other nodes. It uses at most half of the time that
// remains in ctx. The endpoint forwards the call to the given node, and node 0 means the endpoint itself (see At). The call
// needs no quorum. Older releases fail with ErrUnsupported.
func (c *Client) Diagnose(ctx context.Context, node uint64) (*sharddv1.DiagnoseResponse, error) {
	return ask(ctx, c, "diagnose", quick, sharddv1.AdminServiceClient.Diagnose, &sharddv1.DiagnoseRequest{NodeId: node})
}

// DebugInfo returns the metrics, goroutines and recent log lines of a node, with keys and secrets removed. It selects the node
// and fails in the same way as Diagnose.
func (c *Client) DebugInfo(ctx context.Context, node uint64) (*sharddv1.DebugInfoResponse, error) {
	return ask(ctx, c, "debug info", quick, sharddv1.AdminServiceClient.DebugInfo, &sharddv1.DebugInfoRequest{NodeId: node})
}

// ListLocks returns the oldest locks and claims of transactions in the cluster, and who waits for them. It needs no quorum.
// Older releases fail with ErrUnsupported.
func (c *Client) ListLocks(ctx context.Context, req *sharddv1.ListLocksRequest) (*sharddv1.ListLocksResponse, error) {
	return Read(ctx, c, "list locks", sharddv1.AdminServiceClient.ListLocks, req)
}
