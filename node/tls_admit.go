package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
	"github.com/shardd/shardd/transport"
)

// What only nodes ask, only nodes may ask: raft messages, snapshots, operations and calls that one forwards for others. A
// connection with TLS proves it by its certificate, and nobody speaks for another node. Connections without TLS exist only
// where the mode allows them, and are believed.

// healthMethods are open to load balancers, which have no certificate.
var healthMethods = "/" + healthpb.Health_ServiceDesc.ServiceName + "/"

// admit decides whether who is at the other end may call a method at all.
func (s *security) admit(ctx context.Context, method string, req any) error {
	who := transport.CallerOf(ctx)
	if !who.Encrypted {
		return nil
	}
	if !fromNode(method) {
		if who.Certificate == nil && caller.Token(ctx) == "" && !strings.HasPrefix(method, healthMethods) {
			return transport.WithOutcome(codes.Unauthenticated, transport.NotDone, "a certificate is needed: give shardctl --tls-cert and --tls-key, "+
				"and client.WithTLS the same files")
		}
		return nil
	}
	if who.Node == 0 {
		return transport.WithOutcome(codes.PermissionDenied, transport.NotDone,
			fmt.Sprintf("%s is for nodes of the cluster, and the caller is %s", method, who.Identity))
	}
	if says := claimed(req); says != 0 && says != who.Node {
		// Not PermissionDenied: by that a node learns that it was removed for good.
		return transport.WithOutcome(codes.Unauthenticated, transport.NotDone,
			fmt.Sprintf("%s: the request is that of %s, and the certificate that of %s", method, says, who.Node))
	}
	return nil
}

// claimed returns the node that a request between nodes says it comes from, 0 if it does not say.
func claimed(req any) base.StoreID {
	switch r := req.(type) {
	case *pb.ReportRequest:
		return base.StoreID(r.NodeId)
	case *pb.RecallRequest:
		return base.StoreID(r.NodeId)
	case *pb.InventoryRequest:
		return base.StoreID(r.AskingNode)
	case *pb.JoinRequest:
		return base.StoreID(r.NodeId)
	}
	return 0
}

func (s *security) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := s.admit(ctx, info.FullMethod, req); err != nil {
		s.audit.refused(caller.Of(ctx), info.FullMethod, err)
		return nil, err
	}
	return next(ctx, req)
}

func (s *security) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := s.admit(ss.Context(), info.FullMethod, nil); err != nil {
		s.audit.refused(caller.Of(ss.Context()), info.FullMethod, err)
		return err
	}
	return next(srv, ss)
}

// web keeps those without a certificate or a token, which the guard checks, from the pages that are not for anybody:
// profiles show what is in memory.
func (s *security) web(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// The server routes by the escaped path, so a path that reads otherwise when it is unescaped is not trusted.
		open := r.URL.RawPath == "" && rpcpolicy.OfPage(rpcpolicy.KnownPage(r.URL.Path)) == rpcpolicy.Anybody
		if who := transport.CallerOf(r.Context()); who.Encrypted && who.Certificate == nil && caller.TokenIn(r.Header["Authorization"]) == "" && !open {
			text := "a certificate of the cluster is needed, or a token; only /livez and /readyz are served without"
			s.audit.page(r, caller.Of(r.Context()), rpcpolicy.KnownPage(r.URL.Path), rpcpolicy.Principals, errors.New(text))
			http.Error(w, text, http.StatusForbidden)
			return
		}
		h.ServeHTTP(w, r)
	})
}
