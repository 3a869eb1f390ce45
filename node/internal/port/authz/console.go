package authz

import (
	"fmt"
	"net/http"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/node/internal/call/inproc"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/port/console"
)

// ConsoleBackend implements console.Backend. The console's calls are authorized and audited like those of a gRPC client.
type ConsoleBackend struct {
	Authorizer *Authorizer
	Anonymous  console.Anonymous // which callers without credentials may use the console
	Services   *inproc.Bridge    // from NewConsoleBridge, with this node's admin, keyspace, backup, route and view services
	Dial       func(address string) (grpc.ClientConnInterface, error)
}

// NewConsoleBridge returns the Bridge for the console's calls. They pass the interceptors that admit, redact and audit those of gRPC.
// The console opens no streams.
func NewConsoleBridge(a *Authorizer) *inproc.Bridge {
	return inproc.New(inproc.Config{
		Headers: []inproc.Header{{Name: "Authorization", Key: "authorization"}},
		Unary:   []grpc.UnaryServerInterceptor{a.CertificateUnary, a.Unary},
	})
}

// Identify implements console.Backend.
func (b ConsoleBackend) Identify(r *http.Request) (console.Viewer, error) {
	p, err := b.Authorizer.admitPage(r, rpcpolicy.Principals)
	if err == nil && p.who.Anonymous() {
		err = b.Anonymous.Check(r)
	}
	if err != nil {
		b.Authorizer.audit.page(r, p.who, r.Pattern, rpcpolicy.Principals, err)
		return console.Viewer{}, err
	}
	conn := b.Services.Connect(r)
	v := console.Viewer{
		Admin: p.unrestricted(), Client: pb.NewAdminServiceClient(conn), Keyspaces: pb.NewKeyspaceServiceClient(conn),
		Backups: pb.NewBackupServiceClient(conn), Routes: pb.NewRouteServiceClient(conn), Views: pb.NewViewServiceClient(conn),
	}
	if !p.who.Anonymous() {
		v.Name = p.who.String()
	}
	if !v.Admin {
		v.Scope = fmt.Sprintf("%d/%s", p.set.Document().Version, p.who.Principal)
	}
	return v, nil
}

// Peer implements console.Backend.
func (b ConsoleBackend) Peer(address string) (pb.AdminServiceClient, error) {
	cc, err := b.Dial(address)
	if err != nil {
		return nil, err
	}
	return pb.NewAdminServiceClient(cc), nil
}

// OpenStream implements console.Backend. As with gRPC, admins have no quota.
func (b ConsoleBackend) OpenStream(r *http.Request) (done func(), err error) {
	p, err := b.Authorizer.admitPage(r, rpcpolicy.Principals)
	if err != nil {
		return nil, err
	}
	if p.unrestricted() {
		return func() {}, nil
	}
	account, refusal := b.Authorizer.Quotas.table.Open(countedAs(p.who), quota.Streams)
	if refusal != nil {
		return nil, overLimit(refusal)
	}
	return func() { account.Close(quota.Streams) }, nil
}
