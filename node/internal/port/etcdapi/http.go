package etcdapi

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	gateway "github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/shardd/shardd/internal/budget"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/nodetls"
)

const (
	// maxStreamedBytes bounds a JSON request to a watch or a keepalive. It has room for two of the longest keys.
	maxStreamedBytes = 32 << 10
	// transferTimeout bounds the reading of a request, and the writing of each writeChunk of a response.
	transferTimeout = 20 * time.Second
	writeChunk      = 256 << 10
	idleTimeout     = 5 * time.Minute
	// healthTimeout bounds the read of the keyspace that /health makes.
	healthTimeout = 3 * time.Second
)

// jsonFormat is the format of etcd's JSON responses.
var jsonFormat = protojson.MarshalOptions{UseProtoNames: true}

// newHTTP builds the HTTP server.
func (s *Server) newHTTP() (*http.Server, error) {
	api, err := s.newGateway()
	if err != nil {
		return nil, err
	}
	mux := http.NewServeMux()
	for _, prefix := range []string{"/v3/", "/v3beta/"} {
		mux.HandleFunc(prefix, func(w http.ResponseWriter, r *http.Request) {
			r.URL.Path = "/v3/" + strings.TrimPrefix(r.URL.Path, prefix)
			if err := s.serveJSON(api, w, r); err != nil {
				writeError(w, r, err)
			}
		})
	}
	mux.HandleFunc("GET /version", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, `{"etcdserver":"`+Version+`","etcdcluster":"`+Version+`","storage":"`+Version+`"}`)
	})
	for path, probe := range s.probes() {
		mux.HandleFunc("GET "+path, func(w http.ResponseWriter, r *http.Request) {
			code, text := probe(r)
			w.Header().Set("Content-Type", "text/plain; charset=utf-8")
			w.WriteHeader(code)
			_, _ = io.WriteString(w, text)
		})
	}
	mux.HandleFunc("GET /metrics", s.serveMetrics)
	return &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			rc := http.NewResponseController(w)
			_ = rc.SetWriteDeadline(time.Now().Add(transferTimeout)) // these fail only if the connection is lost
			if r.ContentLength != 0 {
				_ = rc.SetReadDeadline(time.Now().Add(transferTimeout))
			}
			if err := connOf(r.Context()).refusal; err != nil {
				writeError(w, r, status.Error(codes.ResourceExhausted, err.Error()))
				return
			}
			mux.ServeHTTP(w, r)
		}),
		ReadHeaderTimeout: openTimeout, IdleTimeout: idleTimeout, MaxHeaderBytes: maxHeaderBytes,
		ErrorLog: slog.NewLogLogger(s.cfg.Logger.Handler(), slog.LevelDebug),
		ConnContext: func(_ context.Context, c net.Conn) context.Context {
			return peer.NewContext(c.(*conn).ctx, &peer.Peer{Addr: c.RemoteAddr(), AuthInfo: c.(*conn)})
		},
		ConnState: func(_ net.Conn, state http.ConnState) {
			switch state {
			case http.StateNew:
				s.webConns.Add(1)
			case http.StateClosed:
				s.webConns.Done()
			}
		},
	}, nil
}

// probes returns the pages that need neither credentials nor TLS.
func (s *Server) probes() map[string]nodetls.Probe {
	return map[string]nodetls.Probe{
		"/livez": s.cfg.Livez, "/readyz": s.cfg.Readyz, "/health": s.health,
		"/livez/serializable_read": s.cfg.Livez, "/readyz/serializable_read": s.cfg.Livez,
	}
}

// health serves /health in etcd's format. At a port that is bound to a keyspace, it also reads that keyspace. At another
// port, it reports only what holds for all keyspaces. With ?serializable=true it is a liveness probe, which a lost quorum does not fail.
func (s *Server) health(r *http.Request) (code int, text string) {
	var page struct {
		Health string `json:"health"`
		Reason string `json:"reason"`
	}
	code, page.Health = http.StatusOK, "true"
	if page.Reason = s.whyUnhealthy(r); page.Reason != "" {
		code, page.Health = http.StatusServiceUnavailable, "false"
	}
	encoded, _ := json.Marshal(page) // strings cannot fail
	return code, string(encoded)
}

func (s *Server) whyUnhealthy(r *http.Request) string {
	m, err := s.cfg.Member()
	if err != nil {
		return status.Convert(err).Message()
	}
	ctx, cancel := context.WithTimeout(s.stopped, healthTimeout)
	defer cancel()
	const noSpace = "ALARM NOSPACE"
	alarms := !slices.Contains(r.URL.Query()["exclude"], "NOSPACE")
	serializable, probe := r.URL.Query().Get("serializable") == "true", s.cfg.Readyz
	if serializable {
		probe = s.cfg.Livez
	}
	if serializable || s.cfg.Port.Keyspace == "" {
		if code, text := probe(r); code != http.StatusOK {
			return strings.TrimSpace(text)
		}
	}
	if s.cfg.Port.Keyspace == "" {
		if alarms && m.Keyspaces.Catalog().AllDisksAreFull(ctx) {
			return noSpace
		}
		return ""
	}
	if serializable {
		if alarms && knowsOfNoSpace(ctx, m.Keyspaces, s.cfg.Port.Keyspace) {
			return noSpace
		}
		return ""
	}
	info, err := statusWithDisks(ctx, m.Keyspaces, s.cfg.Port.Keyspace)
	switch {
	case err != nil:
		return status.Convert(err).Message()
	case alarms && info.NoSpace():
		return noSpace
	}
	return ""
}

var (
	errFromBrowser = status.Error(codes.PermissionDenied, "this port does not serve web pages: send the request without an Origin header")
	errWebSocket   = status.Error(codes.Unimplemented, "this port does not serve WebSockets: use POST, and read the streamed response")
)

// serveJSON passes a request to the gateway, within the limits for its body. It returns an error only if it has sent nothing.
func (s *Server) serveJSON(api http.Handler, w http.ResponseWriter, r *http.Request) error {
	switch {
	case len(r.Header["Origin"]) > 0:
		// A browser sends an Origin with every POST. It may well be this host, if a page has pointed its own name at it.
		return errFromBrowser
	case strings.EqualFold(r.Header.Get("Upgrade"), "websocket"):
		return errWebSocket
	}
	rc := http.NewResponseController(w)
	streamed := r.URL.Path == "/v3/watch" || r.URL.Path == "/v3/lease/keepalive"
	body := r.Body
	if streamed && r.ContentLength < 0 {
		// The client may go on sending while it reads. The gateway reads on after this handler, so the connection has to end.
		if r.ProtoMajor == 1 {
			w.Header().Set("Connection", "close")
		}
		_ = rc.EnableFullDuplex() // HTTP/1.1 supports it
		defer rc.SetReadDeadline(time.Unix(1, 0))
	} else {
		counted := &countedBody{source: r.Body, memory: s.bodies.Account("").Reservation()}
		defer counted.memory.Release()
		whole, err := counted.readAll(r.ContentLength)
		if err != nil {
			return bodyError(err)
		}
		if len(whole) > freeBodyBytes && waitsWithoutLimit(r.URL.Path) {
			return etcdpb.ErrRequestTooLarge // it would hold its share of the budget for as long as it waits
		}
		if !streamed { // the messages of a stream are small
			release, err := s.admitJSON(r, whole)
			if err != nil {
				return err
			}
			defer release()
		}
		body = io.NopCloser(bytes.NewReader(whole))
	}
	_ = rc.SetReadDeadline(time.Time{})
	_ = rc.SetWriteDeadline(time.Time{}) // responseWriter sets it for each write

	local := s.bridge.Connect(r)
	defer local.Close()
	ctx, end := context.WithCancelCause(context.WithValue(r.Context(), localConnKey{}, local))
	defer end(nil)
	r = r.WithContext(ctx)
	if r.Body = body; streamed {
		r.Body = &streamBody{ReadCloser: body, fail: end}
	}
	api.ServeHTTP(&responseWriter{ResponseWriter: w, request: r, control: rc, fail: end, local: local}, r)
	_ = rc.SetWriteDeadline(time.Now().Add(transferTimeout)) // for the end of a response that was idle
	return nil
}

func waitsWithoutLimit(path string) bool {
	return path == "/v3/lock/lock" || path == "/v3/election/campaign" || path == "/v3/election/observe"
}

// admitJSON applies the limit on decoded requests to a body, before the gateway decodes it.
func (s *Server) admitJSON(r *http.Request, body []byte) (release func(), err error) {
	method := ""
	if r.URL.Path == "/v3/kv/txn" {
		method = etcdpb.KV_Txn_FullMethodName
	}
	limit := s.limitOf(method)
	return limit.AdmitJSON(r.Context(), body)
}

// writeError responds as the gateway does, and closes the connection, because the body may be unread.
func writeError(w http.ResponseWriter, r *http.Request, err error) {
	s := status.Convert(err)
	response, _ := json.Marshal(struct { // numbers and strings cannot fail
		Code    codes.Code `json:"code"`
		Message string     `json:"message"`
		Error   string     `json:"error"`
	}{s.Code(), s.Message(), s.Message()})
	w.Header().Set("Content-Type", "application/json")
	intake.Reject(w, r, gateway.HTTPStatusFromCode(s.Code()), append(response, '\n'))
}

// bodyError returns the status for a body that cannot be read or decoded.
func bodyError(err error) error {
	if _, isStatus := status.FromError(err); isStatus {
		return err
	}
	return status.Error(codes.InvalidArgument, err.Error())
}

// freeBodyBytes is the size up to which a JSON request does not count, so that large requests cannot keep small ones out. The limit
// on connections bounds small requests.
const freeBodyBytes = 16 << 10

// countedBody charges a body to the budget as it arrives.
type countedBody struct {
	source io.Reader
	memory budget.Reservation // has the size of what was read
}

func (b *countedBody) readAll(announced int64) ([]byte, error) {
	if announced > maxBodyBytes {
		return nil, etcdpb.ErrRequestTooLarge
	}
	return io.ReadAll(b)
}

// Read implements io.Reader.
func (b *countedBody) Read(p []byte) (int, error) {
	n, err := b.source.Read(p[:min(len(p), freeBodyBytes)])
	read := b.memory.Size() + int64(n)
	if read > maxBodyBytes {
		return 0, etcdpb.ErrRequestTooLarge
	}
	if !b.memory.Resize(read) {
		return 0, etcdpb.ErrTooManyRequests
	}
	return n, err
}

// streamBody is the input of a stream. It bounds each message.
type streamBody struct {
	io.ReadCloser
	fail    func(error) // ends the request
	message int         // the bytes that were read since the last message was decoded
}

// Read implements io.Reader.
func (b *streamBody) Read(p []byte) (int, error) {
	if b.message >= maxStreamedBytes {
		return 0, etcdpb.ErrRequestTooLarge
	}
	n, err := b.ReadCloser.Read(p[:min(len(p), maxStreamedBytes-b.message)])
	b.message += n
	return n, err
}
