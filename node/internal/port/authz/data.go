package authz

import (
	"context"
	"fmt"
	"net/http"

	"google.golang.org/grpc/codes"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/port/console"
)

// DataGate decides who may use the HTTP API for data. It has the same modes as the console, because many operators expose the HTTP
// address for its metrics alone. The call of an admitted request is then authorized like that of a gRPC client.
type DataGate struct {
	Authorizer *Authorizer
	Anonymous  console.Anonymous // which callers without credentials get in
	Off        bool              // nobody gets in
}

// Admit implements httpapi.Gate.
func (g DataGate) Admit(ctx context.Context, r *http.Request, method string) (_ context.Context, principal string, _ error) {
	ctx = g.Authorizer.RememberToken(ctx)
	p, err := g.Authorizer.admit(ctx, method)
	switch {
	case g.Off:
		err = rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone,
			"the node runs with --http-data off or --console off, so its HTTP address serves no data: use gRPC, or start the node "+
				"with --http-data auto")
	case p.who.Encrypted && p.who.Serial == "" && caller.Token(ctx) == "":
		err = rpc.WithOutcome(codes.Unauthenticated, rpc.NotDone,
			`a certificate of the cluster or a token is needed: give curl --cert and --key, or -H "Authorization: Bearer TOKEN"`)
	case err == nil && p.who.Anonymous() && g.Anonymous.Check(r) != nil:
		why := "without certificates, data is served only to localhost, and not through a proxy: use ssh -L or kubectl port-forward, " +
			"or start the node with --http-data open, which gives all data to anyone who can reach this address"
		if g.Anonymous.Remote {
			why = fmt.Sprintf("the node does not know the host %.64q: use its IP address, or start it with --console-host NAME", r.Host)
		}
		err = rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone, why)
	}
	if err != nil {
		g.Authorizer.audit.refused(p.who, method, err)
		return nil, "", err
	}
	return ctx, p.who.Principal, nil
}

// Denied implements httpapi.Gate.
func (g DataGate) Denied(ctx context.Context, method string, err error) {
	g.Authorizer.audit.refused(caller.Of(ctx), method, err)
}
