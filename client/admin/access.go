package admin

import (
	"context"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// GetAccess returns the access document, which says who may do what, with its version.
func (c *Client) GetAccess(ctx context.Context) (*sharddv1.GetAccessResponse, error) {
	return ask(ctx, c, "get access", quick, sharddv1.AdminServiceClient.GetAccess, &sharddv1.GetAccessRequest{})
}

// CheckAccess says what a new access document would change, and changes nothing. It fails with ErrInvalid on a text that is
// no such document, and with ErrConflict if that was made from another version than the present one.
func (c *Client) CheckAccess(ctx context.Context, yaml string) (*sharddv1.ApplyAccessResponse, error) {
	return ask(ctx, c, "check access", quick, sharddv1.AdminServiceClient.ApplyAccess,
		&sharddv1.ApplyAccessRequest{Yaml: yaml, DryRun: true})
}

// ApplyAccess makes a new access document the document, if the present one has this version; 0 means that there is none. It
// returns once all live nodes decide by it, or after a few seconds with those that do not yet. It fails as CheckAccess
// does. A repeated call finds that the first one has raised the version, and changes nothing.
func (c *Client) ApplyAccess(ctx context.Context, yaml string, version uint64) (*sharddv1.ApplyAccessResponse, error) {
	return ask(ctx, c, "apply access", change, sharddv1.AdminServiceClient.ApplyAccess,
		&sharddv1.ApplyAccessRequest{Yaml: yaml, Version: &version})
}

// ExplainAccess says why a principal may or may not do something to a key or a range of keys.
func (c *Client) ExplainAccess(ctx context.Context, req *sharddv1.ExplainAccessRequest) (
	*sharddv1.ExplainAccessResponse, error) {
	return ask(ctx, c, "explain access", quick, sharddv1.AdminServiceClient.ExplainAccess, req)
}

// AccessUsage returns what each caller takes of the node that answers first; see At. The difference of two answers is what
// happened in between, if the incarnation is the same.
func (c *Client) AccessUsage(ctx context.Context) (*sharddv1.AccessUsageResponse, error) {
	return ask(ctx, c, "ask for the usage of callers", quick, sharddv1.AdminServiceClient.AccessUsage,
		&sharddv1.AccessUsageRequest{})
}
