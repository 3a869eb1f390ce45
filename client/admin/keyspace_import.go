package admin

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
)

// importRetryTimeout is how long a step of an import is repeated. A low-priority write may wait that long in a busy cluster.
const importRetryTimeout = 5 * time.Minute

// KeyspaceImport is an import that has begun. It is not safe for concurrent use.
type KeyspaceImport struct {
	// NormalPriority makes the import compete with the writes of other clients instead of yielding to them.
	NormalPriority bool

	client *Client
	name   string
	id     uint64
	loaded uint64
}

// BeginKeyspaceImport creates a keyspace for the keys and leases of an etcd cluster. The keyspace serves nothing until Finish has
// succeeded. If an earlier import of the name has not finished, its keyspace is deleted, unless that import follows its source.
// The call fails with ErrConflict if any other keyspace has the name.
func (c *Client) BeginKeyspaceImport(ctx context.Context, req *sharddv1.BeginKeyspaceImportRequest) (*KeyspaceImport, error) {
	resp, err := call(ctx, c, "begin the import", wholeKeyspace,
		func(ctx context.Context, cc grpc.ClientConnInterface) (*sharddv1.BeginKeyspaceImportResponse, error) {
			return sharddv1.NewKeyspaceImportServiceClient(cc).BeginKeyspaceImport(ctx, req)
		})
	if err != nil {
		return nil, err
	}
	return &KeyspaceImport{client: c, name: req.Name, id: resp.ImportId}, nil
}

// Load stores the next leases and keys. LoadKeyspaceRequest describes how many fit in one call. After an error, repeat the call
// with the same arguments, or begin a new import.
func (im *KeyspaceImport) Load(ctx context.Context, leases []*sharddv1.ImportedLease, keys []*sharddv1.ImportedKey) error {
	req := &sharddv1.LoadKeyspaceRequest{
		Name: im.name, ImportId: im.id, Offset: im.loaded, Leases: leases, Keys: keys, NormalPriority: im.NormalPriority,
	}
	_, err := importStep(ctx, im.client, "import keys", sharddv1.KeyspaceImportServiceClient.LoadKeyspace, req)
	if err == nil {
		im.loaded += uint64(len(leases) + len(keys))
	}
	return err
}

// Finish activates the keyspace. It is idempotent.
func (im *KeyspaceImport) Finish(ctx context.Context) (*sharddv1.KeyspaceInfo, error) {
	return im.client.FinishKeyspaceImport(ctx, &sharddv1.FinishKeyspaceImportRequest{Name: im.name, ImportId: im.id, Total: im.loaded})
}

// ID returns the id by which UpdateKeyspaceImport names the import.
func (im *KeyspaceImport) ID() uint64 { return im.id }

// UpdateKeyspaceImport stores the next changes of an import that follows a running source.
func (c *Client) UpdateKeyspaceImport(ctx context.Context, req *sharddv1.UpdateKeyspaceImportRequest) (*sharddv1.FollowedImport, error) {
	resp, err := importStep(ctx, c, "import changes", sharddv1.KeyspaceImportServiceClient.UpdateKeyspaceImport, req)
	return resp.GetState(), err
}

// DescribeKeyspaceImport returns the state of an import that follows a running source, or has done so. It fails with ErrNotFound if
// the keyspace has no such import.
func (c *Client) DescribeKeyspaceImport(ctx context.Context, name string) (*sharddv1.FollowedImport, error) {
	req := &sharddv1.DescribeKeyspaceImportRequest{Name: name}
	resp, err := importStep(ctx, c, "describe the import", sharddv1.KeyspaceImportServiceClient.DescribeKeyspaceImport, req)
	return resp.GetState(), err
}

// FinishKeyspaceImport activates the keyspace of an import. It is idempotent.
func (c *Client) FinishKeyspaceImport(ctx context.Context, req *sharddv1.FinishKeyspaceImportRequest) (*sharddv1.KeyspaceInfo, error) {
	resp, err := importStep(ctx, c, "finish the import", sharddv1.KeyspaceImportServiceClient.FinishKeyspaceImport, req)
	return resp.GetKeyspace(), err
}

// IsImportOutdated reports whether UpdateKeyspaceImport or FinishKeyspaceImport has failed because another call came first. That may
// have been an earlier attempt of the same call. Continue from the result of DescribeKeyspaceImport.
func IsImportOutdated(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Code == codes.Aborted
}

// importStep makes a call, and repeats it while the cluster is unavailable or overloaded.
func importStep[Q, R any](ctx context.Context, c *Client, name string,
	method func(sharddv1.KeyspaceImportServiceClient, context.Context, *Q, ...grpc.CallOption) (*R, error), req *Q) (*R, error) {
	p := pace{limit: time.Minute}
	for began := time.Now(); ; p.find = true {
		resp, err := call(ctx, c, name, p, func(ctx context.Context, cc grpc.ClientConnInterface) (*R, error) {
			return method(sharddv1.NewKeyspaceImportServiceClient(cc), ctx, req)
		})
		if !mayPass(err) || time.Since(began) > importRetryTimeout || !ctxutil.Sleep(ctx, 200*time.Millisecond) {
			return resp, err
		}
	}
}
