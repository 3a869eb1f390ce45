package admin

import (
	"context"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// Diagnose makes a node measure its disk, its system and its links to the other nodes. It uses at most half of the time that
// remains in ctx. The endpoint forwards the call to the given node, and node 0 means the endpoint itself (see At). The call
// needs no quorum.
func (c *Client) Diagnose(ctx context.Context, node uint64) (*sharddv1.DiagnoseResponse, error) {
	return ask(ctx, c, "diagnose", quick, sharddv1.AdminServiceClient.Diagnose, &sharddv1.DiagnoseRequest{NodeId: node})
}

// DebugInfo returns the metrics, goroutines and recent log lines of a node, with keys and secrets removed. It selects the node
// and fails in the same way as Diagnose.
func (c *Client) DebugInfo(ctx context.Context, node uint64) (*sharddv1.DebugInfoResponse, error) {
	return ask(ctx, c, "debug info", quick, sharddv1.AdminServiceClient.DebugInfo, &sharddv1.DebugInfoRequest{NodeId: node})
}

// ListLocks returns the oldest locks and claims of transactions in the cluster, and who waits for them. It needs no quorum.
func (c *Client) ListLocks(ctx context.Context, req *sharddv1.ListLocksRequest) (*sharddv1.ListLocksResponse, error) {
	return Read(ctx, c, "list locks", sharddv1.AdminServiceClient.ListLocks, req)
}

// ListViews returns the open views (client.Snapshot) of the cluster, the oldest first. It needs no quorum.
func (c *Client) ListViews(ctx context.Context) (*sharddv1.ListViewsResponse, error) {
	return call(ctx, c, "list views", quick, func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.ListViewsResponse, error) {
		return sharddv1.NewViewServiceClient(cc).ListViews(ctx, &sharddv1.ListViewsRequest{})
	})
}

// CloseView frees a view, or fails with ErrNotFound. Its reader gets client.ErrSnapshotLost. Only admins may close the views
// of others.
func (c *Client) CloseView(ctx context.Context, id string) error {
	_, err := call(ctx, c, "close view", change, func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.CloseViewResponse, error) {
		return sharddv1.NewViewServiceClient(cc).CloseView(ctx, &sharddv1.CloseViewRequest{ViewId: id})
	})
	return err
}

// ListWatches returns the open watches of the cluster, the oldest first. It needs no quorum.
func (c *Client) ListWatches(ctx context.Context) (*sharddv1.ListWatchesResponse, error) {
	return call(ctx, c, "list watches", quick, func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.ListWatchesResponse, error) {
		return sharddv1.NewWatchServiceClient(cc).ListWatches(ctx, &sharddv1.ListWatchesRequest{})
	})
}

// StartReclaim makes a node start freeing the disk space of deleted and overwritten rows. It returns immediately, and the work
// continues in the background. The endpoint forwards the call to the given node, and node 0 means the endpoint itself (see At).
// The call needs no quorum.
func (c *Client) StartReclaim(ctx context.Context, node uint64) (*sharddv1.ReclaimResponse, error) {
	return ask(ctx, c, "reclaim", local, sharddv1.AdminServiceClient.Reclaim, &sharddv1.ReclaimRequest{NodeId: node, Start: true})
}

// ReclaimStatus returns the progress of the last StartReclaim on a node. It selects the node and fails in the same way as
// StartReclaim.
func (c *Client) ReclaimStatus(ctx context.Context, node uint64) (*sharddv1.ReclaimResponse, error) {
	return ask(ctx, c, "reclaim status", quick, sharddv1.AdminServiceClient.Reclaim, &sharddv1.ReclaimRequest{NodeId: node})
}
