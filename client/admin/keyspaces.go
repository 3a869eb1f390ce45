package admin

import (
	"context"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

type keyspaceClient = sharddv1.KeyspaceServiceClient

// wholeKeyspace is the pace of calls that read or write all rows of a keyspace.
var wholeKeyspace = pace{limit: 24 * time.Hour, find: true}

func askKeyspaces[Q, R any](ctx context.Context, c *Client, name string, p pace,
	method func(keyspaceClient, context.Context, *Q, ...grpc.CallOption) (*R, error), req *Q) (*R, error) {
	return call(ctx, c, name, p, func(ctx context.Context, cc grpc.ClientConnInterface) (*R, error) {
		return method(sharddv1.NewKeyspaceServiceClient(cc), ctx, req)
	})
}

// CreateKeyspace creates an empty keyspace, which serves etcd's API. It is idempotent: if an active keyspace with the same name
// and limits exists, the response says so. It fails with ErrConflict if any other keyspace has the name.
func (c *Client) CreateKeyspace(ctx context.Context, req *sharddv1.CreateKeyspaceRequest) (*sharddv1.CreateKeyspaceResponse, error) {
	return askKeyspaces(ctx, c, "create keyspace", change, keyspaceClient.CreateKeyspace, req)
}

// ListKeyspaces returns all keyspaces in the order of their names.
func (c *Client) ListKeyspaces(ctx context.Context) ([]*sharddv1.KeyspaceInfo, error) {
	resp, err := askKeyspaces(ctx, c, "list keyspaces", quick, keyspaceClient.ListKeyspaces, &sharddv1.ListKeyspacesRequest{})
	return resp.GetKeyspaces(), err
}

// DescribeKeyspace returns a keyspace and its shards, or fails with ErrNotFound.
func (c *Client) DescribeKeyspace(ctx context.Context, name string) (*sharddv1.DescribeKeyspaceResponse, error) {
	return askKeyspaces(ctx, c, "describe keyspace", quick, keyspaceClient.DescribeKeyspace, &sharddv1.DescribeKeyspaceRequest{Name: name})
}

// SetKeyspaceLimits changes the limits that the request sets. It fails with ErrConflict if the keyspace is not active.
func (c *Client) SetKeyspaceLimits(ctx context.Context, req *sharddv1.SetKeyspaceLimitsRequest) (*sharddv1.KeyspaceInfo, error) {
	resp, err := askKeyspaces(ctx, c, "set keyspace limits", change, keyspaceClient.SetKeyspaceLimits, req)
	return resp.GetKeyspace(), err
}

// CheckKeyspace makes a node read all rows of a keyspace. The keyspace is intact if the result's ProblemCount is 0. Clients may
// write meanwhile.
func (c *Client) CheckKeyspace(ctx context.Context, name string) (*sharddv1.KeyspaceCheck, error) {
	resp, err := askKeyspaces(ctx, c, "check keyspace", wholeKeyspace, keyspaceClient.CheckKeyspace, &sharddv1.CheckKeyspaceRequest{Name: name})
	return resp.GetCheck(), err
}

// ActivateKeyspace checks a keyspace and makes it serve requests after a restore or a quorum recovery. If the check finds problems
// and the request does not ask for a repair, it changes nothing and fails with ErrFailed. It does not change an intact keyspace
// that is active already.
func (c *Client) ActivateKeyspace(ctx context.Context, req *sharddv1.ActivateKeyspaceRequest) (*sharddv1.ActivateKeyspaceResponse, error) {
	return askKeyspaces(ctx, c, "activate keyspace", wholeKeyspace, keyspaceClient.ActivateKeyspace, req)
}

// DeleteKeyspace deletes a keyspace with all its data, or fails with ErrNotFound. After any other error, call it again to complete
// the deletion.
func (c *Client) DeleteKeyspace(ctx context.Context, name string) error {
	_, err := askKeyspaces(ctx, c, "delete keyspace", wholeKeyspace, keyspaceClient.DeleteKeyspace, &sharddv1.DeleteKeyspaceRequest{Name: name})
	return err
}
