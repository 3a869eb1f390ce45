package admin

import (
	"context"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// GetAccess returns the access document, which says who may do what, with its version.
func (c *Client) GetAccess(ctx context.Context) (*sharddv1.GetAccessResponse, error) {
	return ask(ctx, c, "get access", quick, sharddv1.AdminServiceClient.GetAccess, &sharddv1.GetAccessRequest{})
}

// CheckAccess reports what a new access document would change, without applying it. It fails with ErrInvalid if the text is not
// a valid access document, and with ErrConflict if the document is based on a version other than the current one.
func (c *Client) CheckAccess(ctx context.Context, yaml string) (*sharddv1.ApplyAccessResponse, error) {
	return ask(ctx, c, "check access", quick, sharddv1.AdminServiceClient.ApplyAccess,
		&sharddv1.ApplyAccessRequest{Yaml: yaml, DryRun: true})
}

// ApplyAccess replaces the access document if the current document has the given version. Version 0 means that there is no
// document yet. It returns once all live nodes enforce the new document, or after a few seconds with a list of the nodes that do
// not. It fails as CheckAccess does. Repeating a call changes nothing, because the first call has increased the version.
func (c *Client) ApplyAccess(ctx context.Context, yaml string, version uint64) (*sharddv1.ApplyAccessResponse, error) {
	return ask(ctx, c, "apply access", change, sharddv1.AdminServiceClient.ApplyAccess,
		&sharddv1.ApplyAccessRequest{Yaml: yaml, Version: &version})
}

// ExplainAccess says why a principal may or may not do something to a key or a range of keys.
func (c *Client) ExplainAccess(ctx context.Context, req *sharddv1.ExplainAccessRequest) (
	*sharddv1.ExplainAccessResponse, error) {
	return ask(ctx, c, "explain access", quick, sharddv1.AdminServiceClient.ExplainAccess, req)
}

// AccessUsage returns each caller's usage counters on the first node that responds; see At. Subtract two responses with the same
// incarnation to get the usage between them.
func (c *Client) AccessUsage(ctx context.Context) (*sharddv1.AccessUsageResponse, error) {
	return ask(ctx, c, "get the usage of callers", quick, sharddv1.AdminServiceClient.AccessUsage,
		&sharddv1.AccessUsageRequest{})
}
