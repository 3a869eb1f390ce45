package admin

import (
	"context"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// StartReclaim has a node give back the disk space of deleted and overwritten rows now. It returns at once, and the work goes
// on whoever watches. The endpoint passes the call on to the node; 0 is the endpoint itself (see At). It needs no quorum. Older
// releases fail with ErrUnsupported.
func (c *Client) StartReclaim(ctx context.Context, node uint64) (*sharddv1.ReclaimResponse, error) {
	return ask(ctx, c, "reclaim", local, sharddv1.AdminServiceClient.Reclaim, &sharddv1.ReclaimRequest{NodeId: node, Start: true})
}

// ReclaimStatus returns how far the work of the last StartReclaim on a node is. It finds the node and fails as StartReclaim does.
func (c *Client) ReclaimStatus(ctx context.Context, node uint64) (*sharddv1.ReclaimResponse, error) {
	return ask(ctx, c, "reclaim status", quick, sharddv1.AdminServiceClient.Reclaim, &sharddv1.ReclaimRequest{NodeId: node})
}
