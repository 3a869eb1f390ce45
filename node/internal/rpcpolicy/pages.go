package rpcpolicy

import "strings"

// pages says who may see each page of the HTTP server, by its pattern.
var pages = map[string]Callers{
	"/livez":        Anybody,
	"/readyz":       Anybody,
	"/metrics":      Principals,
	"/debug/pprof/": Admins, // profiles can show keys and values

	// The console's static files hold no cluster data, and a browser needs them to sign in.
	"/":                Anybody,
	"/console":         Anybody,
	"/console/":        Anybody,
	"/console/static/": Anybody,
	// Each RPC that these pages make is authorized again.
	"/console/api/session": Principals,
	"/console/api/events":  Principals,
	"/console/api/health":  Principals,
	"/console/api/nodes":   Principals,
	"/console/api/shards":  Principals,
	"/console/api/heat":    Principals,
	"/console/api/jobs":    Admins,
	"/console/api/shard":   Admins,
	"/console/api/node":    Admins,
	"/console/api/action":  Admins,
}

// OfPage returns who may see the page with an http.ServeMux pattern. A page that is not in the table is for admins.
func OfPage(pattern string) Callers {
	if _, path, ok := strings.Cut(pattern, " "); ok { // "GET /metrics"
		pattern = path
	}
	if strings.HasPrefix(pattern, "/debug/pprof/") {
		pattern = "/debug/pprof/"
	}
	if allow := pages[strings.TrimSuffix(pattern, "{$}")]; allow != 0 {
		return allow
	}
	return Admins
}

// KnownPage returns the pattern in the table that matches a URL path, or "" if there is none.
func KnownPage(path string) string {
	if pages[path] != 0 {
		return path
	}
	for _, tree := range []string{"/debug/pprof/", "/console/static/"} {
		if strings.HasPrefix(path, tree) {
			return tree
		}
	}
	return ""
}
