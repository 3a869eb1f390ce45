package authz

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// Only nodes may send Raft messages, Raft snapshots, and operations or calls that are forwarded for other callers. Over TLS,
// the certificate proves which node is calling, and a node cannot speak for another node. Connections without TLS exist only
// if the TLS mode allows them, and they are trusted.

// healthMethods are open to load balancers, which have no certificate.
var healthMethods = "/" + healthpb.Health_ServiceDesc.ServiceName + "/"

// checkCertificate decides whether the connection proves enough for the caller to call a method at all.
func checkCertificate(ctx context.Context, method string, req any) error {
	who := nodetls.CallerOf(ctx)
	if !who.Encrypted {
		return nil
	}
	if !rpcpolicy.IsNodeMethod(method) {
		if who.Certificate == nil && caller.Token(ctx) == "" && !strings.HasPrefix(method, healthMethods) {
			return rpc.WithOutcome(codes.Unauthenticated, rpc.NotDone, "a certificate is needed: pass --tls-cert and "+
				"--tls-key to shardctl, or the same files to client.WithTLS")
		}
		return nil
	}
	if who.Node == 0 {
		return rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone,
			fmt.Sprintf("%s is for nodes of the cluster, and the caller is %s", method, who.Identity))
	}
	if _, joins := req.(*pb.JoinRequest); joins {
		if named, err := pki.IdentityOf(who.Certificate); err == nil && named != who.Identity {
			return status.Errorf(codes.AlreadyExists, "the certificate of %s was issued before %s was removed from that pod: "+
				"get a new one; with cert-manager's csi-driver, delete the pod", named, who.Node)
		}
	}
	if says := claimedNode(req); says != 0 && !who.Covers(says) {
		// A node would take PermissionDenied to mean that it was removed from the cluster.
		return rpc.WithOutcome(codes.Unauthenticated, rpc.NotDone,
			fmt.Sprintf("%s: the request claims to come from %s, but the certificate belongs to %s", method, says,
				cmp.Or(who.Pod, who.Node.String())))
	}
	return nil
}

// claimedNode returns the node that a request claims to come from, or 0 if it names none.
func claimedNode(req any) base.StoreID {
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

// CertificateUnary is the first gRPC interceptor. It rejects a call whose connection lacks the certificate that the call
// needs.
func (a *Authorizer) CertificateUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := checkCertificate(ctx, info.FullMethod, req); err != nil {
		a.audit.refused(caller.Of(ctx), info.FullMethod, err)
		return nil, err
	}
	return next(ctx, req)
}

// CertificateStream is CertificateUnary for streams.
func (a *Authorizer) CertificateStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := checkCertificate(ss.Context(), info.FullMethod, nil); err != nil {
		a.audit.refused(caller.Of(ss.Context()), info.FullMethod, err)
		return err
	}
	return next(srv, ss)
}

// requireCredentials rejects HTTPS requests that have neither a certificate nor a token, unless the page is open to anybody.
func (a *Authorizer) requireCredentials(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// The server routes by the escaped path, so a path that changes when it is unescaped is not trusted.
		open := r.URL.RawPath == "" && rpcpolicy.OfPage(rpcpolicy.KnownPage(r.URL.Path)) == rpcpolicy.Anybody
		if who := nodetls.CallerOf(r.Context()); who.Encrypted && who.Certificate == nil &&
			caller.TokenIn(r.Header["Authorization"]) == "" && !open {
			text := "a certificate of the cluster or a token is needed for every page except /livez and /readyz"
			a.audit.page(r, caller.Of(r.Context()), rpcpolicy.KnownPage(r.URL.Path), rpcpolicy.Principals, errors.New(text))
			http.Error(w, text, http.StatusForbidden)
			return
		}
		h.ServeHTTP(w, r)
	})
}
