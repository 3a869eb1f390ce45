package authz

import (
	"context"
	"net/http"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/node/console"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/transport"
)

// DataGate decides who may use the HTTP API for data. It admits the same callers as the console, because many operators expose the
// HTTP address for its metrics alone. The call of an admitted request is then authorized like that of a gRPC client.
type DataGate struct {
	Authorizer *Authorizer
	Anonymous  console.Anonymous // which callers without credentials get in
	Off        bool              // nobody gets in
}

// Admit implements httpapi.Gate.
func (g DataGate) Admit(ctx context.Context, r *http.Request, method string) (_ context.Context, principal string, _ error) {
	p, err := g.Authorizer.admit(ctx, method)
	switch {
	case g.Off:
		err = transport.WithOutcome(codes.PermissionDenied, transport.NotDone,
			"the node runs with --console off, so its HTTP address serves no data: use gRPC, or start the node with --console auto")
	case p.who.Encrypted && p.who.Serial == "" && caller.Token(ctx) == "":
		err = transport.WithOutcome(codes.Unauthenticated, transport.NotDone,
			`a certificate of the cluster or a token is needed: give curl --cert and --key, or -H "Authorization: Bearer TOKEN"`)
	case err == nil && p.who.Anonymous():
		if err = g.Anonymous.Check(r); err != nil {
			err = transport.WithOutcome(codes.PermissionDenied, transport.NotDone,
				"data is served to the same callers as the console; "+status.Convert(err).Message())
		}
	}
	if err != nil {
		g.Authorizer.audit.refused(p.who, method, err)
		return nil, "", err
	}
	if !p.who.TokenExpiry.IsZero() {
		ctx = context.WithValue(ctx, verifiedTokenKey{}, p)
	}
	return ctx, p.who.Principal, nil
}

// verifiedTokenKey carries the *authorization of a caller whose token Admit has verified. A second check of the signature would cost
// more than a read.
type verifiedTokenKey struct{}

// identifyCaller is identify for a call. It reuses what Admit has found, unless the token has expired or the document has changed.
func (a *Authorizer) identifyCaller(ctx context.Context, p *authorization, doc *Document) error {
	token := caller.Token(ctx)
	if token != "" && doc != nil {
		if v, ok := ctx.Value(verifiedTokenKey{}).(*authorization); ok && v.set == doc.Set && a.cfg.Clock.Wall().Before(v.who.TokenExpiry) {
			p.who = v.who
			return nil
		}
	}
	return a.identify(p, token, doc)
}

// Denied implements httpapi.Gate.
func (g DataGate) Denied(ctx context.Context, method string, err error) {
	g.Authorizer.audit.refused(caller.Of(ctx), method, err)
}
