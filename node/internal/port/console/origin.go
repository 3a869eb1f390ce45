package console

import (
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// contentPolicy lets the page load only its own files. With trusted types the browser refuses to parse any string as HTML.
const contentPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"

func setHeaders(h http.Header) {
	h.Set("Content-Security-Policy", contentPolicy)
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "same-origin")
	h.Set("Cache-Control", "no-store")
	// A browser would keep six idle connections, and probes and scrapes share their limit.
	h.Set("Connection", "close")
}

// checkOrigin refuses what the page of another site makes a browser send (CSRF). The browser would add its certificate, or
// come from the loopback address. Reads are refused too, because they take the places of viewers.
func checkOrigin(r *http.Request) error {
	switch r.Header.Get("Sec-Fetch-Site") {
	case "same-origin", "none":
		return nil
	case "": // no browser, or plain HTTP to another machine
		origin := r.Header.Get("Origin")
		if u, err := url.Parse(origin); origin == "" || err == nil && u.Host == r.Host {
			return nil
		}
	}
	return status.Error(codes.PermissionDenied, "the request comes from a page on another site: open the console directly")
}

// Anonymous says which callers without a certificate or token may use the console of a cluster without access control.
// The zero value admits only those on the node's own machine: many expose the HTTP address for its metrics alone.
type Anonymous struct {
	// Remote admits callers from other machines and through proxies.
	Remote bool
	// Hosts are the names that remote callers may use beside localhost and IP addresses.
	Hosts []string
}

// Check returns the status with which a request is refused, or nil.
func (a Anonymous) Check(r *http.Request) error {
	// Any site can point its own name at this address (DNS rebinding), so the name in the request has to be a known one.
	host := (&url.URL{Host: r.Host}).Hostname()
	named := func(name string) bool { return name != "" && strings.EqualFold(name, host) }
	ip, _ := netip.ParseAddr(host) // not valid: a name
	if a.Remote {
		if ip.IsValid() || named("localhost") || slices.ContainsFunc(a.Hosts, named) {
			return nil
		}
		return status.Errorf(codes.PermissionDenied,
			"the console does not know the host name %.64q: use the node's IP address, or start it with --console-host NAME", host)
	}
	from, _ := netip.ParseAddrPort(r.RemoteAddr) // not valid: not loopback
	if from.Addr().IsLoopback() && (ip.IsLoopback() || named("localhost")) && !proxied(r) {
		return nil
	}
	return status.Error(codes.PermissionDenied, "without certificates, the console is only served to localhost: use ssh -L or "+
		"kubectl port-forward, or start the node with --console open, which gives admin rights to anyone who can reach "+
		"this address")
}

// proxied reports whether a proxy has left a trace. No browser speaks HTTP/1.0, but some proxies do.
func proxied(r *http.Request) bool {
	return !r.ProtoAtLeast(1, 1) || slices.ContainsFunc(
		[]string{"Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-Ip"},
		func(name string) bool { return r.Header.Get(name) != "" })
}
