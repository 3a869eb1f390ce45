package authz

import (
	"cmp"
	"net/http"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// Pages returns a handler that responds with 401 or 403 if the caller may not see a page, and otherwise calls mux.
func (a *Authorizer) Pages(mux *http.ServeMux) http.Handler {
	return a.requireCredentials(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, pattern := mux.Handler(r)
		if rule := rpcpolicy.OfPage(pattern); rule != rpcpolicy.Anybody {
			p, err := a.admitPage(r, rule)
			a.audit.page(r, p.who, pattern, rule, err)
			if err != nil {
				s := status.Convert(err)
				code := http.StatusForbidden
				switch s.Code() {
				case codes.Unauthenticated:
					w.Header().Set("WWW-Authenticate", "Bearer")
					code = http.StatusUnauthorized
				case codes.Unavailable:
					code = http.StatusServiceUnavailable
				}
				http.Error(w, s.Message(), code)
				return
			}
		}
		mux.ServeHTTP(w, r)
	}))
}

// admitPage is admit for an HTTP request.
func (a *Authorizer) admitPage(r *http.Request, rule rpcpolicy.Callers) (*authorization, error) {
	p, doc := &authorization{who: caller.Of(r.Context())}, a.doc.Load()
	if err := a.checkMember(p.who); err != nil {
		return p, err
	}
	if err := a.identify(p, caller.TokenIn(r.Header["Authorization"]), doc); err != nil || doc == nil {
		return p, err
	}
	p.set = doc.Set
	page := rpcpolicy.KnownPage(r.URL.Path)
	page = cmp.Or(page, "this page") // an unknown path is arbitrary input, which must not reach the logs
	return p, p.check(page, rule)
}
