// Package authz decides what a caller may do at this node, limits how much of the node one caller may use, and writes the
// audit log. It acts at the node that the caller is connected to, before a request is routed. What that node then asks of
// other nodes is authorized by its own certificate.
//
// A gRPC call passes these checks in order:
//
//	certificate.go  does the connection prove enough for this kind of call?
//	former.go       does the certificate belong to a node that has left the cluster?
//	authorizer.go   who is the caller, and does the access document allow the method (see package rpcpolicy)?
//	quota.go        is the caller within its limits?
//	keys.go         does the caller have rights to the keys in the request?
//	rowguard.go        does the request meet the rows of keyspaces (see package rowguard)?
//	redact.go       which keys in the response must be hidden?
//	audit.go        must the call be recorded?
//
// stream.go applies the same checks to long calls, http.go, console.go and data.go to the HTTP server, and keyspace.go to the
// port for etcd's clients. document.go holds this node's copy of the access document, and distributor.go spreads new versions.
//
// Without an access document, a node that requires TLS serves only nodes. Any other node serves every caller that can connect, but
// keeps them away from the keyspaces that have authentication enabled.
package authz

import (
	"context"
	"fmt"
	"hash/maphash"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/kv/views"
	"github.com/shardd/shardd/node/internal/port/rowguard"
)

// Config is what an Authorizer needs.
type Config struct {
	Engine   *engine.Engine // stores the node's copy of the access document
	TLS      *nodetls.TLS   // nil without TLS
	Audit    *audit.Log     // nil: nothing is recorded
	RowGuard *rowguard.Guard
	// OptionalUserCerts lets a caller that uses TLS without a certificate be a user of a keyspace.
	OptionalUserCerts bool
	// Limits are the quotas of a caller for which the access document sets none.
	Limits quota.Limits
	// MoreConnections tells an operator how to let the node accept more connections.
	MoreConnections string
	Clock           clock.Clock
	Logger          *slog.Logger
	Registerer      prometheus.Registerer
}

// Member is what an Authorizer needs once the node is a member of a cluster.
type Member struct {
	Cluster   base.ClusterID
	IsRemoved func(base.StoreID) bool // reports whether a node was removed from the cluster
	IsRetired func(base.StoreID) bool // reports whether a node was replaced, and has not returned
	// OnRecorded is called after a new access document is on disk. It must not block.
	OnRecorded func()
	Logger     *slog.Logger
}

// Authorizer checks every call and page request of one node against the node's copy of the access document. It makes no
// network calls, so it works without a quorum. It is safe for concurrent use.
type Authorizer struct {
	Quotas *Quotas

	cfg    Config
	audit  auditor
	seed   maphash.Seed             // for the hashes that replace hidden keys
	member atomic.Pointer[Member]   // nil until Attach
	doc    atomic.Pointer[Document] // the document in force; nil if there is none

	keyspaceStreams sync.Map // the set of open *keyspaceStream

	installing sync.Mutex // serializes changes of doc, and guards early
	early      []byte     // the last document that another node sent before Attach
}

// New returns an Authorizer that enforces the access document on disk, if there is one.
func New(cfg Config) *Authorizer {
	a := &Authorizer{cfg: cfg, Quotas: newQuotas(cfg), audit: auditor{cfg.Audit}, seed: maphash.MakeSeed()}
	if cfg.TLS != nil {
		cfg.TLS.OnRefused(a.audit.connection)
	}
	a.loadDocument()
	return a
}

// authorization is a caller together with its rights.
type authorization struct {
	who caller.Identity
	// set is the document that admitted the caller. If it is nil, there is no document and everything is allowed.
	set    *access.Set
	rights *access.Rights
	// tokenTime is the time at which the caller's token must be valid. Zero means now.
	tokenTime time.Time
}

// unrestricted reports whether the caller may do everything.
func (p *authorization) unrestricted() bool {
	return p.set == nil || p.who.Node != 0 || p.rights.Admin()
}

// isAnyone reports whether the caller is unrestricted only because no access document applies to it.
func (p *authorization) isAnyone() bool { return p.set == nil && p.who.Node == 0 }

// admit decides whether the caller may call a method at all. It returns who the caller is even with an error.
func (a *Authorizer) admit(ctx context.Context, method string) (*authorization, error) {
	return a.admitSince(ctx, method, time.Time{})
}

// admitSince is admit for a call that began earlier. The token must have been valid at that time.
func (a *Authorizer) admitSince(ctx context.Context, method string, began time.Time) (*authorization, error) {
	p := &authorization{who: caller.Of(ctx), tokenTime: began}
	policy := rpcpolicy.Of(method)
	rule := policy.Allow
	if rule == rpcpolicy.Anybody || rule == 0 { // the server rejects an unknown method itself
		return p, nil
	}
	if err := a.checkMemberCalls(ctx, p.who, policy); err != nil {
		return p, err
	}
	doc := a.doc.Load()
	if err := a.identifyCaller(ctx, p, doc); err != nil {
		return p, err
	}
	if doc == nil || !p.who.Encrypted &&
		(rule == rpcpolicy.Nodes || caller.IsForwarded(ctx) || method == pb.AdminService_NodeStatus_FullMethodName) {
		return p, nil // nodes still use plain connections while TLS is rolled out, if the TLS mode allows them
	}
	p.set = doc.Set
	return p, p.check(method[strings.LastIndexByte(method, '/')+1:], rule)
}

// MayCall implements serve.Callers.
func (a *Authorizer) MayCall(ctx context.Context) bool {
	_, err := a.admit(ctx, pb.CallService_Calls_FullMethodName)
	return err == nil
}

// verifiedToken is who a token names under one version of the access document.
type verifiedToken struct {
	token string
	doc   *Document
	who   caller.Identity
}

type verifiedTokenKey struct{}

// RememberToken returns a context for calls of one connection in which the last valid token is remembered. A check of its signature
// costs more than a read.
func (a *Authorizer) RememberToken(ctx context.Context) context.Context {
	return context.WithValue(ctx, verifiedTokenKey{}, new(atomic.Pointer[verifiedToken]))
}

// identifyCaller is identify for a call. It reuses what RememberToken has kept, unless the token has expired or the document has changed.
func (a *Authorizer) identifyCaller(ctx context.Context, p *authorization, doc *Document) error {
	token := caller.Token(ctx)
	if token == "" {
		return nil
	}
	last, remembers := ctx.Value(verifiedTokenKey{}).(*atomic.Pointer[verifiedToken])
	if !remembers {
		return a.identify(p, token, doc)
	}
	if v := last.Load(); v != nil && v.token == token && v.doc == doc && a.cfg.Clock.Wall().Before(v.who.TokenExpiry) {
		p.who = v.who
		return nil
	}
	err := a.identify(p, token, doc)
	if !p.who.TokenExpiry.IsZero() {
		last.Store(&verifiedToken{token: token, doc: doc, who: p.who})
	}
	return err
}

// identify takes the caller's name from a token. It ignores a token that comes with a certificate or without encryption.
func (a *Authorizer) identify(p *authorization, token string, doc *Document) error {
	switch {
	case token == "" || !p.who.Encrypted || p.who.Serial != "":
		return nil
	case doc == nil && a.member.Load() == nil:
		return rpc.WithOutcome(codes.Unavailable, rpc.NotDone,
			"the node has not joined a cluster yet, so it cannot check a token")
	case doc == nil:
		return rpc.WithOutcome(codes.Unauthenticated, rpc.NotDone,
			"the cluster has no access document, so it has no keys to verify a token: use a certificate")
	}
	at := p.tokenTime
	if at.IsZero() {
		at = a.cfg.Clock.Wall()
	}
	t, err := doc.tokens.Verify(token, at)
	if err != nil {
		return rpc.WithOutcome(codes.Unauthenticated, rpc.NotDone, err.Error())
	}
	p.who.Principal, p.who.TokenExpiry, p.who.TokenID = t.Principal, t.Expires, t.ID
	return nil
}

// check decides by the access document whether the caller may call a method or see a page.
func (p *authorization) check(what string, rule rpcpolicy.Callers) error {
	deny := func(format string, args ...any) error {
		return rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone, fmt.Sprintf(format, args...))
	}
	if p.who.Serial != "" && p.set.RevokedSerial(p.who.Serial) {
		// A node would take PermissionDenied to mean that it was removed from the cluster.
		return rpc.WithOutcome(codes.Unauthenticated, rpc.NotDone,
			fmt.Sprintf("the certificate %s of %s is revoked: use another certificate", p.who.Serial, p.who))
	}
	if p.who.Node != 0 {
		return nil
	}
	if rule == rpcpolicy.Nodes {
		return deny("%s may not call %s: only nodes may", p.who, what)
	}
	if len(p.set.Document().Principals) == 0 { // any applied document has an admin
		return deny("%s may not call %s: %v", p.who, what, ErrClosed)
	}
	if p.who.Anonymous() {
		return deny("%s may not call %s: the cluster has an access document, so callers need a certificate, or a token over TLS",
			p.who, what)
	}
	p.rights = p.set.Of(p.who.Principal)
	switch {
	case p.set.Document().Revokes(p.who.Principal):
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

// Unary is the gRPC interceptor that authorizes, counts, redacts and audits a call.
func (a *Authorizer) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	p, err := a.admit(ctx, info.FullMethod)
	if err == nil {
		err = a.limitFormer(p.who, req)
	}
	if err != nil {
		a.audit.refused(p.who, info.FullMethod, err)
		return nil, err
	}
	began := time.Now()
	atRowGuard := &callAtRowGuard{authorization: p, audit: a.audit}
	handler := next
	switch rpcpolicy.Of(info.FullMethod).Allow {
	case rpcpolicy.ByKeys:
		next = func(ctx context.Context, req any) (any, error) {
			return a.cfg.RowGuard.For(atRowGuard).Unary(ctx, req, handler)
		}
	case rpcpolicy.Admins:
		next = func(ctx context.Context, req any) (any, error) {
			if err := a.cfg.RowGuard.For(atRowGuard).AdmitAdmin(ctx, req); err != nil {
				return nil, err
			}
			return handler(ctx, req)
		}
	}
	resp, err := a.call(ctx, p, info.FullMethod, req, next)
	if !atRowGuard.denied.Load() {
		a.audit.called(ctx, p.who, info.FullMethod, req, resp, err, time.Since(began))
	}
	return resp, err
}

// keyError denies a request because of its keys.
type keyError struct {
	error
	denial
}

// GRPCStatus returns the status that the caller receives.
func (e *keyError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// denyKeys returns the error for a request that needs a right which the caller lacks.
func (p *authorization) denyKeys(d denial) error {
	return &keyError{rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone, p.set.Denied(p.who.Principal, d.verb, d.on)), d}
}

// call runs the handler of an admitted call if the caller's quotas and rights to keys allow it, and redacts the response.
func (a *Authorizer) call(ctx context.Context, p *authorization, method string, req any, next grpc.UnaryHandler) (any, error) {
	rule := rpcpolicy.Of(method).Allow
	if rule != rpcpolicy.ByKeys {
		ctx = caller.WithRequester(ctx, p.who)
	} else if done, err := a.Quotas.call(p.who, req); err != nil {
		return nil, err
	} else {
		defer done()
		if p.who.Principal != "" {
			ctx = serve.WithPrincipal(ctx, p.who.Principal)
		}
	}
	if strings.HasPrefix(method, "/shardd.v1.ViewService/") {
		ctx = views.WithCaller(ctx, views.Caller{Name: p.who.Name(), Principal: p.who.Principal, Admin: p.unrestricted()})
	}
	if rule == rpcpolicy.Admins && p.rights != nil && !rpcpolicy.Changes(req) { // may take long, such as verifying a backup
		var resp any
		err := a.whileAllowed(ctx, method, func(ctx context.Context) (err error) {
			resp, err = next(ctx, req)
			return err
		})
		return resp, err
	}
	if p.unrestricted() {
		return next(ctx, req)
	}
	if rule == rpcpolicy.ByKeys {
		if d := deniedIn(p.rights, req); d.verb != 0 {
			return nil, p.denyKeys(d)
		}
		ctx = serve.WithRights(ctx, p.rights)
	}
	if q, ok := req.(*pb.ExplainAccessRequest); ok && q.Principal != "" && q.Principal != p.who.Principal {
		return nil, rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone,
			fmt.Sprintf("%s may ask only about itself", p.who))
	}
	if q, ok := req.(*pb.LookupRequest); ok && q.ShardId != 0 {
		return nil, rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone, fmt.Sprintf("%s may look up only keys", p.who))
	}
	resp, err := next(ctx, req)
	if err == nil {
		err = viewer{p, a.seed}.redact(method, req, resp)
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// Stream is the gRPC interceptor that authorizes and counts a stream.
func (a *Authorizer) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if info.FullMethod != rpcpolicy.ClientStream {
		if p, err := a.admit(ss.Context(), info.FullMethod); err != nil {
			a.audit.refused(p.who, info.FullMethod, err)
			return err
		}
	}
	if info.FullMethod != rpcpolicy.ClientStream && info.FullMethod != pb.CallService_Calls_FullMethodName {
		return next(srv, ss)
	}
	// The operations and calls on these streams are authorized one by one (see StreamAuthorizer and Unary). A stream over its quota is
	// rejected before the greeting, so the client knows that none of them was executed.
	if who, counted := a.accountOf(ss.Context()); counted {
		account, refusal := a.Quotas.table.Open(who, quota.Streams)
		if refusal != nil {
			return overLimit(refusal)
		}
		defer account.Close(quota.Streams)
	}
	return next(srv, ss)
}
