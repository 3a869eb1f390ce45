package node

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/port/authz"
	"github.com/shardd/shardd/node/internal/port/console"
	"github.com/shardd/shardd/node/internal/port/httpapi"
	"github.com/shardd/shardd/node/internal/port/profiles"
)

// page is a route of the HTTP server.
type page struct {
	pattern string
	serve   http.HandlerFunc
}

// pages returns /metrics, /livez, /readyz, the console and, if it is enabled, pprof.
func (n *Node) pages() []page {
	metrics := intake.Buffered(promhttp.HandlerFor(n.Metrics(), promhttp.HandlerOpts{
		ErrorLog: slog.NewLogLogger(n.log.Handler(), slog.LevelWarn), MaxRequestsInFlight: 4,
	}))
	out := []page{
		{"GET /metrics", metrics.ServeHTTP},
		{"GET /livez", probePage(n.livez)},
		{"GET /readyz", probePage(n.readyz)},
	}
	if n.cfg.Console.Mode != "off" {
		for _, r := range n.console.Routes() {
			out = append(out, page{r.Pattern, r.Handler})
		}
	}
	if n.cfg.PProf {
		for _, name := range []string{"", "cmdline", "profile", "symbol", "trace"} {
			out = append(out, page{profiles.Path + name, profiles.Serve})
		}
	}
	return out
}

// ConsoleURL returns the address at which a browser finds the web console, or "" if the node serves none.
func (n *Node) ConsoleURL() string {
	host, port, err := net.SplitHostPort(n.HTTPAddr())
	switch {
	case err != nil || n.cfg.Console.Mode == "off":
		return ""
	case n.secure.tls != nil:
		return "https://" + n.publicHTTP() + console.Path
	case unspecified(host) && n.cfg.Console.Mode != "open":
		return "http://localhost:" + port + console.Path
	}
	return "http://" + n.publicHTTP() + console.Path
}

// anonymousHTTP says which callers without credentials get in, for a mode of the console or of the API for data.
func (n *Node) anonymousHTTP(mode string) console.Anonymous {
	return console.Anonymous{Remote: mode == "open", Hosts: []string{n.cfg.Console.Host, caller.HostOf(n.addr), caller.HostOf(n.cfg.HTTP)}}
}

// newDataAPI creates the HTTP API for data, with the handlers and interceptors of the gRPC server.
func newDataAPI(n *Node) *httpapi.Server {
	mode := n.cfg.httpDataMode()
	if mode == "open" && n.httpLis != nil && n.secure.tls == nil {
		n.log.Warn("the HTTP API for data is open: anybody who can reach this address can read and write all data",
			"address", n.HTTPAddr(), "remedy", "use --http-data auto or --http-data off, or keep the address private")
	}
	unary, stream := n.interceptors()
	api := httpapi.New(httpapi.Config{
		Gate:     authz.DataGate{Authorizer: n.auth, Anonymous: n.anonymousHTTP(mode), Off: mode == "off"},
		Slot:     func(from, principal string) (*intake.Slot, error) { return n.httpIntake.Adopt(from, principal) },
		Decoding: n.server.limitOf(pb.KVService_Batch_FullMethodName),
		Unary:    unary, Stream: stream,
	})
	n.requests.Register(api)
	pb.RegisterWatchServiceServer(api, watchService{n: n})
	return api
}

// maxHeaderBytes bounds the URL and the headers of a request. It has room for a range of the longest keys with every byte escaped.
const maxHeaderBytes = 64 << 10

// newHTTP builds the HTTP server.
func (n *Node) newHTTP() *http.Server {
	mux := http.NewServeMux()
	for _, p := range n.pages() {
		mux.HandleFunc(p.pattern, p.serve)
	}
	authorized := withTimeout(n.auth.Pages(mux), responseTimeout)
	pages := withBody(func(w http.ResponseWriter, r *http.Request) {
		defer n.httpIntake.Serving(r.RemoteAddr)()
		authorized.ServeHTTP(w, r)
	})
	return &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if httpapi.Serves(r) { // not through mux, which would clean the path and so change the key
				n.dataAPI.ServeHTTP(w, r)
			} else {
				pages.ServeHTTP(w, r)
			}
		}),
		// The first timeout includes the time for which a pool keeps a new connection unused. Waiting connections block nobody.
		ReadHeaderTimeout: time.Minute, IdleTimeout: time.Minute, MaxHeaderBytes: maxHeaderBytes,
		ConnContext: n.secure.tls.ConnContext,
		ErrorLog:    slog.NewLogLogger(n.log.Handler(), slog.LevelDebug),
	}
}

// probes returns the pages that are served without TLS in every mode.
func (n *Node) probes() map[string]nodetls.Probe {
	return map[string]nodetls.Probe{"/livez": n.livez, "/readyz": n.readyz}
}

func (n *Node) livez(r *http.Request) (code int, text string) {
	c := &pb.HealthCheck{Name: "engine", Ok: true, Detail: "ok"}
	if err := n.Alive(); err != nil {
		c.Ok, c.Detail = false, err.Error()
	}
	return checksText(r, []*pb.HealthCheck{c})
}

func (n *Node) readyz(r *http.Request) (code int, text string) {
	return checksText(r, n.checks.Readiness())
}

func probePage(p nodetls.Probe) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		code, text := p(r)
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		w.WriteHeader(code)
		fmt.Fprint(w, text)
	}
}

// checksText returns the response of a probe: 200 or 503, and the failed checks. With ?verbose, it lists all checks.
func checksText(r *http.Request, checks []*pb.HealthCheck) (code int, text string) {
	_, verbose := r.URL.Query()["verbose"]
	var b strings.Builder
	for _, c := range checks {
		switch {
		case !c.Ok:
			fmt.Fprintf(&b, "[-] %s: %s\n", c.Name, c.Detail)
		case verbose:
			fmt.Fprintf(&b, "[+] %s: %s\n", c.Name, c.Detail)
		}
	}
	if !health.AllPass(checks) {
		return http.StatusServiceUnavailable, b.String()
	}
	return http.StatusOK, b.String() + "ok\n"
}

// A client that does not read its response must not block other clients. Work with limited concurrency, such as gathering
// metrics, therefore ends before the first byte is sent. A connection that cannot send its response in time is closed, and the
// number of connections is bounded.

// responseTimeout is how long a client may take to read a response.
const responseTimeout = 10 * time.Second

// withTimeout bounds the time of every response. A profile may take the requested seconds in addition.
func withTimeout(h http.Handler, most time.Duration) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		limit := most
		if strings.HasPrefix(r.URL.Path, "/debug/pprof/") {
			limit += 30 * time.Second // the default of a profile
			if s, err := strconv.ParseFloat(r.FormValue("seconds"), 64); err == nil && s > 0 {
				limit += time.Duration(s * float64(time.Second))
			}
		}
		// It fails only if the connection is already lost.
		_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(limit))
		h.ServeHTTP(w, r)
	})
}

// maxPageBody bounds the body of a request for a page. It has room for the largest action of the console.
const maxPageBody = 32 << 10

// withBody reads the body of a request before it calls a page. A page can then respond without reading the body, and the client
// still gets the response.
func withBody(page http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength == 0 {
			page(w, r)
			return
		}
		// The server lifts the read deadline at the end of the body. These fail only if the connection is lost.
		control, deadline := http.NewResponseController(w), time.Now().Add(responseTimeout)
		_, _ = control.SetReadDeadline(deadline), control.SetWriteDeadline(deadline)
		if r.URL.Path == profiles.Path+"symbol" { // its body may be larger, and is read only for admins
			page(w, r)
			return
		}
		var body []byte
		var err error
		if r.ContentLength <= maxPageBody {
			body, err = io.ReadAll(io.LimitReader(r.Body, maxPageBody+1))
		}
		reject := func(code int, format string, args ...any) {
			w.Header().Set("Content-Type", "text/plain; charset=utf-8")
			intake.Reject(w, r, code, fmt.Appendf(nil, format+"\n", args...))
		}
		switch {
		case err != nil:
			reject(http.StatusBadRequest, "the body is incomplete: %v", err)
		case r.ContentLength > maxPageBody || len(body) > maxPageBody:
			reject(http.StatusRequestEntityTooLarge, "the body has more than %d bytes, which is the limit outside /v1/", maxPageBody)
		default:
			read := *r // the server looks at the original body after the handler
			read.Body = io.NopCloser(bytes.NewReader(body))
			page(w, &read)
		}
	}
}

// limitHTTPConnections bounds the connections to the HTTP address. Once a connection is used for data, it counts among the
// client connections of the gRPC address instead.
func (n *Node) limitHTTPConnections() {
	n.httpIntake = intake.NewLobby(n.httpLis, intake.LobbyConfig{Main: n.intake, Conns: n.files.http, Logger: n.log.With("listener", "http")})
	n.httpLis = n.httpIntake
}
