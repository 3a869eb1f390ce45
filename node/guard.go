package node

import (
	"context"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
	"github.com/shardd/shardd/node/serve"
	"github.com/shardd/shardd/transport"
)

// guard decides who may call what. It stands at the node that the caller speaks to, before anything is routed: what one
// node then asks of another is allowed by the certificate of a node. While the cluster has no access document, the guard lets
// everybody pass.
type guard struct{ n *Node }

// methodsOf returns the full names of the methods of a server.
func methodsOf(services map[string]grpc.ServiceInfo) (out []string) {
	for service, info := range services {
		for _, m := range info.Methods {
			out = append(out, "/"+service+"/"+m.Name)
		}
	}
	return out
}

// pass is what the guard found of a caller.
type pass struct {
	who caller.Identity
	// set is the document by which it was let in; nil: there is none, and everything is allowed.
	set    *access.Set
	rights *access.Rights
	// tokenTime is the time at which the caller's token has to be valid; zero: now.
	tokenTime time.Time
}

// free reports whether the caller may do everything.
func (p *pass) free() bool { return p.set == nil || p.who.Node != 0 || p.rights.Admin() }

// admit decides whether the caller may call a method at all. It says who that is in any case.
func (g guard) admit(ctx context.Context, method string) (*pass, error) {
	return g.admitSince(ctx, method, time.Time{})
}

// admitSince is admit for a call that began at some time. Its token has to have been valid then.
func (g guard) admitSince(ctx context.Context, method string, began time.Time) (*pass, error) {
	p := &pass{who: caller.Of(ctx), tokenTime: began}
	rule := rpcpolicy.Of(method).Allow
	if rule == rpcpolicy.Anybody || rule == 0 { // what is not registered is answered so
		return p, nil
	}
	if err := g.removed(p.who); err != nil && !rpcpolicy.Of(method).AllowRemoved {
		return p, err
	}
	held := g.n.heldNow()
	if err := g.identify(p, caller.Token(ctx), held); err != nil {
		return p, err
	}
	if held == nil || !p.who.Encrypted && (rule == rpcpolicy.Nodes || caller.IsForwarded(ctx) || method == pb.AdminService_NodeStatus_FullMethodName) {
		return p, nil // the mode of TLS lets such connections in, and nodes use them while it is rolled out
	}
	p.set = held.set
	return p, p.enter(method[strings.LastIndexByte(method, '/')+1:], rule)
}

// removed refuses a node that was removed from the cluster: its certificate is good for longer.
func (g guard) removed(who caller.Identity) error {
	if m := g.n.member.Load(); m != nil && who.Encrypted && who.Node != 0 && m.addresses.IsFenced(who.Node) {
		return cluster.RemovedStatus(who.Node)
	}
	return nil
}

// identify takes the name of the caller from a token. One that comes with a certificate, or without encryption, says nothing.
func (g guard) identify(p *pass, token string, held *heldAccess) error {
	switch {
	case token == "" || !p.who.Encrypted || p.who.Serial != "":
		return nil
	case held == nil && g.n.member.Load() == nil:
		return transport.WithOutcome(codes.Unavailable, transport.NotDone, "the node is no member yet, and cannot check a token")
	case held == nil:
		return transport.WithOutcome(codes.Unauthenticated, transport.NotDone,
			"the cluster has no access document, which would hold the keys for tokens: use a certificate")
	}
	at := p.tokenTime
	if at.IsZero() {
		at = g.n.cfg.Clock.Wall()
	}
	t, err := held.tokens.Verify(token, at)
	if err != nil {
		return transport.WithOutcome(codes.Unauthenticated, transport.NotDone, err.Error())
	}
	p.who.Principal, p.who.TokenExpiry, p.who.TokenID = t.Principal, t.Expires, t.ID
	return nil
}

// enter decides by the document who may call a method or see a page.
func (p *pass) enter(what string, rule rpcpolicy.Callers) error {
	deny := func(format string, args ...any) error {
		return transport.WithOutcome(codes.PermissionDenied, transport.NotDone, fmt.Sprintf(format, args...))
	}
	if p.who.Serial != "" && p.set.RevokedSerial(p.who.Serial) {
		// Not PermissionDenied: by that a node learns that it was removed for good.
		return transport.WithOutcome(codes.Unauthenticated, transport.NotDone,
			fmt.Sprintf("the certificate %s of %s is revoked: use another one", p.who.Serial, p.who))
	}
	if p.who.Node != 0 {
		return nil
	}
	if rule == rpcpolicy.Nodes {
		return deny("%s may not call %s: that is for nodes", p.who, what)
	}
	if p.who.Anonymous() {
		return deny("%s may not call %s: the cluster has an access document, and wants a certificate, or a token over TLS", p.who, what)
	}
	p.rights = p.set.Of(p.who.Principal)
	x := p.set.Document()
	switch {
	case x.Revokes(p.who.Principal):
		return deny("%s is revoked", p.who)
	case p.rights == nil:
		return deny("%s may not call %s: the access document does not name this principal; an admin can add it (shardctl access "+
			"apply)", p.who, what)
	case rule == rpcpolicy.Admins && !p.rights.Admin():
		return deny("%s may not call %s: that is for admins; to allow it, add {admin: true} to the grants of %s (shardctl access "+
			"apply)", p.who, what, p.who)
	}
	return nil
}

// unary is the server's interceptor.
func (g guard) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	p, err := g.admit(ctx, info.FullMethod)
	if err != nil {
		g.n.audit.refused(p.who, info.FullMethod, err)
		return nil, err
	}
	began := time.Now()
	resp, err := g.call(ctx, p, info.FullMethod, req, next)
	g.n.audit.called(ctx, p, info.FullMethod, req, resp, err, time.Since(began))
	return resp, err
}

// keyError denies a request because of its keys.
type keyError struct {
	error
	denial
}

// GRPCStatus makes it the answer.
func (e *keyError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// call makes a call for a caller who may call the method, if its keys and its subject allow it.
func (g guard) call(ctx context.Context, p *pass, method string, req any, next grpc.UnaryHandler) (any, error) {
	rule := rpcpolicy.Of(method).Allow
	if rule != rpcpolicy.ByKeys {
		ctx = caller.WithRequester(ctx, p.who)
	} else if done, err := g.n.quotas.call(p.who, req); err != nil {
		return nil, err
	} else {
		defer done()
		if p.who.Principal != "" {
			ctx = serve.WithPrincipal(ctx, p.who.Principal)
		}
	}
	ctx = withViewCaller(ctx, p, method)
	if rule == rpcpolicy.Admins && p.rights != nil && !rpcpolicy.Changes(req) { // such as the verification of a backup, which may take long
		var resp any
		err := g.whileAllowed(ctx, method, func(ctx context.Context) (err error) {
			resp, err = next(ctx, req)
			return err
		})
		return resp, err
	}
	if p.free() {
		return next(ctx, req)
	}
	if rule == rpcpolicy.ByKeys {
		if d := deniedIn(p.rights, req); d.verb != 0 {
			return nil, &keyError{
				transport.WithOutcome(codes.PermissionDenied, transport.NotDone, p.set.Denied(p.who.Principal, d.verb, d.on)), d,
			}
		}
	}
	if q, ok := req.(*pb.ExplainAccessRequest); ok && q.Principal != "" && q.Principal != p.who.Principal {
		return nil, transport.WithOutcome(codes.PermissionDenied, transport.NotDone, fmt.Sprintf("%s may ask only about itself", p.who))
	}
	resp, err := next(ctx, req)
	if m := g.n.member.Load(); err == nil && m != nil { // who is no member knows no keys
		err = m.access.hideKeys(p, method, req, resp)
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// stream is the server's interceptor.
func (g guard) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if info.FullMethod != rpcpolicy.ClientStream { // its operations are denied one by one, each with its reason
		if p, err := g.admit(ss.Context(), info.FullMethod); err != nil {
			g.n.audit.refused(p.who, info.FullMethod, err)
			return err
		}
	}
	return next(srv, ss)
}
