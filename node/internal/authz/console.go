package authz

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"path"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/node/console"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
)

// ConsoleBackend implements console.Backend. The console's calls are authorized and audited like those of a gRPC client.
type ConsoleBackend struct {
	Authorizer *Authorizer
	Anonymous  console.Anonymous // which callers without credentials may use the console
	Admin      *grpc.ServiceDesc // this node's AdminService, with handlers that need no receiver
	Keyspaces  *grpc.ServiceDesc // its KeyspaceService, likewise
	Backups    *grpc.ServiceDesc // its BackupService
	Routes     *grpc.ServiceDesc // its RouteService
	Dial       func(address string) (grpc.ClientConnInterface, error)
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
	v := console.Viewer{Admin: p.unrestricted(), Client: pb.NewAdminServiceClient(localConn{b, r, b.Admin})}
	v.Keyspaces = pb.NewKeyspaceServiceClient(localConn{b, r, b.Keyspaces})
	v.Backups, v.Routes = pb.NewBackupServiceClient(localConn{b, r, b.Backups}), pb.NewRouteServiceClient(localConn{b, r, b.Routes})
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

// localConn calls a service in this process for the caller of an HTTP request. The calls pass the interceptors that
// admit, redact and audit those of gRPC.
type localConn struct {
	b       ConsoleBackend
	r       *http.Request
	service *grpc.ServiceDesc
}

// Invoke implements grpc.ClientConnInterface.
func (c localConn) Invoke(ctx context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	from, ok := peer.FromContext(c.r.Context())
	if !ok { // the node has no TLS
		addr, _ := netip.ParseAddrPort(c.r.RemoteAddr) // the server has written it
		from = &peer.Peer{Addr: net.TCPAddrFromAddrPort(addr)}
	}
	// No other header becomes metadata: a caller could pose as a node that forwards a call.
	ctx = metadata.NewIncomingContext(peer.NewContext(ctx, from), metadata.MD{"authorization": c.r.Header["Authorization"]})
	decode := func(into any) error {
		proto.Merge(into.(proto.Message), req.(proto.Message))
		return nil
	}
	for _, m := range c.service.Methods {
		if m.MethodName == path.Base(method) {
			resp, err := m.Handler(nil, ctx, decode, c.intercept)
			if err == nil {
				proto.Merge(reply.(proto.Message), resp.(proto.Message))
			}
			return err
		}
	}
	return status.Errorf(codes.Unimplemented, "unknown method %s", method)
}

func (c localConn) intercept(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	return c.b.Authorizer.CertificateUnary(ctx, req, info, func(ctx context.Context, req any) (any, error) {
		return c.b.Authorizer.Unary(ctx, req, info, next)
	})
}

// NewStream implements grpc.ClientConnInterface.
func (localConn) NewStream(_ context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Errorf(codes.Unimplemented, "the console opens no gRPC streams: %s", method)
}
