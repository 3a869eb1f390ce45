package node

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"path"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/node/console"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
)

// Console says who gets the web console on the HTTP address. An access document, if there is one, holds in every mode.
type Console struct {
	// Mode is auto: callers with a certificate or a token, and others only from this machine; open: also those from other
	// machines; or off. Default auto.
	Mode string
	// Host is a name under which an open console is served, beside IP addresses, localhost and the node's own host names.
	Host string
}

func (c Console) validate() error {
	switch {
	case c.Mode != "" && c.Mode != "auto" && c.Mode != "open" && c.Mode != "off":
		return fmt.Errorf("console %q: want auto, open or off", c.Mode)
	case strings.ContainsAny(c.Host, ":/, "):
		return fmt.Errorf("console-host %q: want one host name, without scheme or port", c.Host)
	}
	return nil
}

// maxViewers bounds the browser tabs that one node serves.
const maxViewers = 16

// consoleBackend connects the console to the node's guard.
type consoleBackend struct {
	n         *Node
	anonymous console.Anonymous
}

func newConsole(n *Node) *console.Console {
	cfg := n.cfg.Console
	if cfg.Mode == "open" && n.httpLis != nil && n.secure.tls == nil {
		n.log.Warn("the console is open: whoever reaches this address sees keys and can change the cluster", "address", n.HTTPAddr(),
			"remedy", "use --console auto, or keep the address private")
	}
	return console.New(console.Config{
		Backend: consoleBackend{n, console.Anonymous{
			Remote: cfg.Mode == "open", Hosts: []string{cfg.Host, caller.HostOf(n.addr), caller.HostOf(n.cfg.HTTP)},
		}},
		// Streams and other requests each get so many, which leaves half of the connections to probes and scrapes.
		MaxViewers: min(n.files.http/4, maxViewers),
		Interval:   min(n.cfg.Settings.ReportInterval, time.Second),
		Logger:     n.log, Registerer: n.reg,
	})
}

// Identify implements console.Backend.
func (b consoleBackend) Identify(r *http.Request) (console.Viewer, error) {
	p, err := guard{b.n}.visit(r, rpcpolicy.Principals)
	if err == nil && p.who.Anonymous() {
		err = b.anonymous.Check(r)
	}
	if err != nil {
		b.n.audit.page(r, p.who, r.Pattern, rpcpolicy.Principals, err)
		return console.Viewer{}, err
	}
	v := console.Viewer{Admin: p.free(), Client: pb.NewAdminServiceClient(guardedConn{b.n, r})}
	if !p.who.Anonymous() {
		v.Name = p.who.String()
	}
	if !v.Admin {
		v.Scope = fmt.Sprintf("%d/%s", p.set.Document().Version, p.who.Principal)
	}
	return v, nil
}

// Peer implements console.Backend.
func (b consoleBackend) Peer(address string) (pb.AdminServiceClient, error) {
	cc, err := b.n.conns.To(address)
	if err != nil {
		return nil, err
	}
	return pb.NewAdminServiceClient(cc), nil
}

// OpenStream implements console.Backend. As with gRPC, no quota keeps an admin from looking.
func (b consoleBackend) OpenStream(r *http.Request) (done func(), err error) {
	p, err := guard{b.n}.visit(r, rpcpolicy.Principals)
	if err != nil {
		return nil, err
	}
	if p.free() {
		return func() {}, nil
	}
	account, refusal := b.n.quotas.table.Open(countedAs(p.who), quota.Streams)
	if refusal != nil {
		return nil, overLimit(refusal)
	}
	return func() { account.Close(quota.Streams) }, nil
}

// guardedConn calls AdminService in this process for the caller of an HTTP request. The calls pass the interceptors that
// admit, redact and audit those of gRPC.
type guardedConn struct {
	n *Node
	r *http.Request
}

// Invoke implements grpc.ClientConnInterface.
func (c guardedConn) Invoke(ctx context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	from, ok := peer.FromContext(c.r.Context())
	if !ok { // the node has no TLS
		addr, _ := netip.ParseAddrPort(c.r.RemoteAddr) // the server has written it
		from = &peer.Peer{Addr: net.TCPAddrFromAddrPort(addr)}
	}
	// No other header becomes metadata: a caller could pass for a node that forwards a call.
	ctx = metadata.NewIncomingContext(peer.NewContext(ctx, from), metadata.MD{"authorization": c.r.Header["Authorization"]})
	decode := func(into any) error {
		proto.Merge(into.(proto.Message), req.(proto.Message))
		return nil
	}
	for _, m := range pb.AdminService_ServiceDesc.Methods {
		if m.MethodName == path.Base(method) {
			resp, err := m.Handler(&adminService{n: c.n}, ctx, decode, c.intercept)
			if err == nil {
				proto.Merge(reply.(proto.Message), resp.(proto.Message))
			}
			return err
		}
	}
	return status.Errorf(codes.Unimplemented, "unknown method %s", method)
}

func (c guardedConn) intercept(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	return c.n.secure.unary(ctx, req, info, func(ctx context.Context, req any) (any, error) {
		return guard{c.n}.unary(ctx, req, info, next)
	})
}

// NewStream implements grpc.ClientConnInterface.
func (guardedConn) NewStream(_ context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Errorf(codes.Unimplemented, "the console opens no gRPC streams: %s", method)
}
