package node

import (
	"net/http"

	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// pages answers 401 or 403 to callers who may not see a page by the access document.
func (g guard) pages(mux *http.ServeMux) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		rule := rpcpolicy.Admins
		_, pattern := mux.Handler(r)
		if pattern != "" {
			rule = rpcpolicy.OfPage(pattern)
		}
		if rule != rpcpolicy.Anybody {
			p, err := g.visit(r, rule)
			g.n.audit.page(r, p.who, pattern, rule, err)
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
	})
}

// visit decides whether a request may see a page, and says whose it is.
func (g guard) visit(r *http.Request, rule rpcpolicy.Callers) (*pass, error) {
	p, held := &pass{who: caller.Of(r.Context())}, g.n.heldNow()
	if err := g.removed(p.who); err != nil {
		return p, err
	}
	if err := g.identify(p, caller.TokenIn(r.Header["Authorization"]), held); err != nil || held == nil {
		return p, err
	}
	p.set = held.set
	page := rpcpolicy.KnownPage(r.URL.Path)
	if page == "" {
		page = "this page" // whatever somebody has typed there does not belong into logs
	}
	return p, p.enter(page, rule)
}
