package admin

import (
	"context"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// StartReclaim makes a node start freeing the disk space of deleted and overwritten rows. It returns immediately, and the work
// continues in the background. The endpoint forwards the call to the given node, and node 0 means the endpoint itself (see At).
// The call needs no quorum. Older releases fail with ErrUnsupported.
func (c *Client) StartReclaim(ctx context.Context, node uint64) (*sharddv1.ReclaimResponse, error) {
	return ask(ctx, c, "reclaim", local, sharddv1.AdminServiceClient.Reclaim, &sharddv1.ReclaimRequest{NodeId: node, Start: true})
}

// ReclaimStatus returns the progress of the last StartReclaim on a node. It selects the node and fails in the same way as
// StartReclaim.
func (c *Client) ReclaimStatus(ctx context.Context, node uint64) (*sharddv1.ReclaimResponse, error) {
	return ask(ctx, c, "reclaim status", quick, sharddv1.AdminServiceClient.Reclaim, &sharddv1.ReclaimRequest{NodeId: node})
}
