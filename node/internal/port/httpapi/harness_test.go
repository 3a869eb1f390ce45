package httpapi_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/getkin/kin-openapi/routers"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// These tests run whole nodes in virtual time. Each exchange is also validated against api/openapi.yaml.

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// loadSpec returns the description. It forbids fields that the description does not list, so that the server cannot send any.
var loadSpec = sync.OnceValues(func() (*openapi3.T, error) {
	doc, err := openapi3.NewLoader().LoadFromFile("../../../../api/openapi.yaml")
	if err != nil {
		return nil, err
	}
	for _, schema := range doc.Components.Schemas {
		if len(schema.Value.Properties) > 0 {
			schema.Value.AdditionalProperties.Has = new(false)
		}
	}
	return doc, doc.Validate(context.Background())
})

func spec(t *testing.T) *openapi3.T {
	t.Helper()
	doc, err := loadSpec()
	testutil.Must(t, err)
	return doc
}

// cluster is a running cluster with two shards, which meet at the key "m".
type cluster struct {
	t *testing.T
	*testcluster.Cluster[*engine.FS]
	ca    *pkitest.CA // nil: no TLS
	nodes []*server
}

// server is a node, and an HTTP client of it.
type server struct {
	*testcluster.Machine[*engine.FS]
	c    *cluster
	t    *testing.T
	node *node.Node
	conn *grpc.ClientConn
	web  *http.Client
	url  string
}

type options struct {
	nodes int // default 1
	tls   bool
	tune  func(*node.Config)
}

// run runs a test with a new cluster, and passes its first node.
func run(t *testing.T, o options, test func(*testing.T, *server)) {
	spec(t)
	t.Parallel()
	testcluster.Run(t, func(t *testing.T) {
		c := &cluster{t: t, Cluster: testcluster.New(1, engine.NewMemFS)}
		t.Cleanup(func() { _ = c.Close() }) // a test that cares how a node ends has looked by now
		if o.tls {
			c.ca = pkitest.New(t, [16]byte{})
		}
		var addrs []string
		for i := range max(o.nodes, 1) {
			s := &server{Machine: c.Add(fmt.Sprint("n", i+1)), c: c, t: t}
			s.start(o.tune)
			c.nodes, addrs = append(c.nodes, s), append(addrs, s.Addr())
		}
		first := c.nodes[0]
		_, err := pb.NewAdminServiceClient(first.conn).Init(t.Context(), &pb.InitRequest{Nodes: addrs, Splits: [][]byte{[]byte("m")}})
		testutil.Must(t, err)
		for _, s := range c.nodes {
			eventually(t, func() error {
				_, err := s.kv().Scan(t.Context(), &pb.ScanRequest{})
				return err
			})
		}
		test(t, first)
	})
}

func (s *server) start(tune func(*node.Config)) {
	testutil.Must(s.t, s.Start(func(env testcluster.Env[*engine.FS]) (_ testcluster.Process, err error) {
		cfg := node.Config{
			DataDir: "data", FS: env.FS, Listen: env.Listen, Listener: env.Listener, Dial: env.Dial, Clock: env.Clock,
			HTTP: "127.0.0.1:0", Version: "test", Logger: slog.New(slog.DiscardHandler), MaxFiles: 4096,
			Settings: node.Settings{Workers: 1, ApplyWorkers: 1, CacheBytes: 1 << 20, MemTableBytes: 8 << 20, NoBalance: true},
			Fatal:    func(err error) { s.t.Logf("%s: fatal: %v", s, err) },
		}
		if cfg.HTTPListener, err = env.ListenAt(cfg.HTTP); err != nil {
			return nil, err
		}
		if s.c.ca != nil {
			f := s.c.ca.Node(1)
			cfg.TLS = node.TLS{Cert: f.Cert, Key: f.Key, CA: f.CA}
		}
		if tune != nil {
			tune(&cfg)
		}
		if cfg.Etcd.Listen != "" {
			if cfg.Etcd.Listener, err = env.ListenAt(cfg.Etcd.Listen); err != nil {
				return nil, err
			}
		}
		s.node, err = node.New(cfg)
		return s.node, err
	}))
	security, scheme := insecure.NewCredentials(), "http://"
	var config *tls.Config
	if s.c.ca != nil {
		config = s.tlsConfig(s.c.ca.Client("ops"))
		security, scheme = credentials.NewTLS(config), "https://"
	}
	conn, err := grpc.NewClient("passthrough:///"+s.Addr(), grpc.WithContextDialer(s.c.Dial), grpc.WithTransportCredentials(security))
	testutil.Must(s.t, err)
	s.t.Cleanup(func() { conn.Close() })
	s.conn, s.web, s.url = conn, s.newClient(config), scheme+s.node.HTTPAddr()
}

func (s *server) tlsConfig(f pki.Files) *tls.Config {
	config := &tls.Config{InsecureSkipVerify: true} // certificates of nodes name no hosts
	if f.Cert != "" {
		pair, err := tls.LoadX509KeyPair(f.Cert, f.Key)
		testutil.Must(s.t, err)
		config.Certificates = []tls.Certificate{pair}
	}
	return config
}

func (s *server) newClient(config *tls.Config) *http.Client {
	tr := &http.Transport{
		TLSClientConfig: config,
		DialContext:     func(ctx context.Context, _, addr string) (net.Conn, error) { return s.c.Dial(ctx, addr) },
	}
	s.t.Cleanup(tr.CloseIdleConnections)
	return &http.Client{Transport: tr, CheckRedirect: func(*http.Request, []*http.Request) error { return errors.New("redirected") }}
}

// as returns a client with its own connections and a certificate. Without files, it has no certificate.
func (s *server) as(f pki.Files) *server {
	other := *s
	other.web = s.newClient(s.tlsConfig(f))
	return &other
}

func (s *server) kv() pb.KVServiceClient { return pb.NewKVServiceClient(s.conn) }

// eventually waits until f returns nil.
var eventually = testutil.Poll{Limit: time.Minute, Every: 100 * time.Millisecond}.Succeeds

// response is a response with its body.
type response struct {
	*http.Response
	t    *testing.T
	what string
	body string
}

// newRequest takes a line such as "GET /v1/kv/a", a body, and headers such as "If-Match: *".
func (s *server) newRequest(line, body string, headers []string) *http.Request {
	s.t.Helper()
	method, target, _ := strings.Cut(line, " ")
	req, err := http.NewRequestWithContext(s.t.Context(), method, s.url+target, strings.NewReader(body))
	testutil.Must(s.t, err)
	for _, h := range headers {
		switch name, value, _ := strings.Cut(h, ": "); name {
		case "Host":
			req.Host = value
		case "Transfer-Encoding":
			req.ContentLength = -1
		default:
			req.Header.Add(name, value)
		}
	}
	return req
}

// do makes a request, and validates the exchange.
func (s *server) do(line, body string, headers ...string) response {
	s.t.Helper()
	resp, err := s.web.Do(s.newRequest(line, body, headers))
	testutil.Must(s.t, err)
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	testutil.Must(s.t, err)
	r := response{resp, s.t, fmt.Sprintf("%.100s %.200q %.100q", line, body, headers), string(got)}
	r.validate(s.newRequest(line, body, headers), false)
	return r
}

// validate checks the response against the description, and the request too if the server has accepted it.
func (r response) validate(req *http.Request, stream bool) {
	r.t.Helper()
	for name, want := range map[string]string{
		"X-Content-Type-Options": "nosniff", "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
		"Cross-Origin-Resource-Policy": "same-origin", "Cache-Control": "no-store", "Access-Control-Allow-Origin": "",
	} {
		if got := r.Header.Get(name); got != want {
			r.t.Errorf("%s: %s is %q, want %q", r.what, name, got, want)
		}
	}
	doc, path := spec(r.t), req.URL.Path
	key, isKey := strings.CutPrefix(path, "/v1/kv/")
	if isKey {
		path = "/v1/kv/{key}"
	}
	item := doc.Paths.Value(path)
	if item == nil || item.GetOperation(req.Method) == nil {
		if r.StatusCode != http.StatusNotFound && r.StatusCode != http.StatusMethodNotAllowed {
			r.t.Errorf("%s is not in the description, but the status is %d", r.what, r.StatusCode)
		}
		return
	}
	op := item.GetOperation(req.Method)
	if op.RequestBody != nil { // the server ignores the type
		for contentType := range op.RequestBody.Value.Content {
			req.Header.Set("Content-Type", contentType)
		}
	}
	in := &openapi3filter.RequestValidationInput{
		Request: req, PathParams: map[string]string{"key": key},
		Route: &routers.Route{Spec: doc, Path: path, PathItem: item, Method: req.Method, Operation: op},
		Options: &openapi3filter.Options{
			AuthenticationFunc: openapi3filter.NoopAuthenticationFunc, IncludeResponseStatus: true, ExcludeResponseBody: stream,
			SkipSettingDefaults: true,
		},
	}
	if r.StatusCode < http.StatusBadRequest {
		if err := openapi3filter.ValidateRequest(r.t.Context(), in); err != nil {
			r.t.Errorf("%s is accepted, but the description forbids it: %.500v", r.what, err)
		}
	}
	if err := openapi3filter.ValidateResponse(r.t.Context(), &openapi3filter.ResponseValidationInput{
		RequestValidationInput: in, Status: r.StatusCode, Header: r.Header, Body: io.NopCloser(strings.NewReader(r.body)), Options: in.Options,
	}); err != nil {
		r.t.Errorf("%s: the response differs from the description: %.500v", r.what, err)
	}
}

// want checks the status, and that the body contains some texts.
func (r response) want(status int, texts ...string) response {
	r.t.Helper()
	if r.StatusCode != status {
		r.t.Fatalf("%s: status %d, want %d: %.500s", r.what, r.StatusCode, status, r.body)
	}
	for _, text := range texts {
		if !strings.Contains(r.body, text) {
			r.t.Errorf("%s: no %q in %.500s", r.what, text, r.body)
		}
	}
	return r
}

// wantValue checks that the response is exactly a value.
func (r response) wantValue(value string) response {
	r.t.Helper()
	if r.want(http.StatusOK); r.body != value {
		r.t.Errorf("%s: got %.100q, want %.100q", r.what, r.body, value)
	}
	return r
}

func (r response) etag() string { return r.Header.Get("ETag") }

// item is a row of a scan, or a line of a watch.
type item struct {
	Kind, Key, Value, Start, End, Version, Expires, Cursor, Code, Error string

	KeyBase64   []byte `json:"key_base64"`
	ValueBase64 []byte `json:"value_base64"`
}

func (i item) key() string   { return i.Key + string(i.KeyBase64) }
func (i item) value() string { return i.Value + string(i.ValueBase64) }

// scan reads all pages, and returns their rows and their number.
func (s *server) scan(query string) (rows []item, pages int) {
	s.t.Helper()
	for next := ""; pages == 0 || next != ""; pages++ {
		var page struct {
			Rows []item
			Next string
		}
		line := "GET /v1/kv?" + query
		if next != "" {
			line += "&page=" + next
		}
		testutil.Must(s.t, json.Unmarshal([]byte(s.do(line, "").want(200).body), &page))
		rows, next = append(rows, page.Rows...), page.Next
	}
	return rows, pages
}

// wantRows checks all rows of a scan, given as "a=1 b=2".
func (s *server) wantRows(query, want string) {
	s.t.Helper()
	rows, _ := s.scan(query)
	var got []string
	for _, row := range rows {
		got = append(got, row.key()+"="+row.value())
	}
	if strings.Join(got, " ") != want {
		s.t.Errorf("scan %s: got %q, want %q", query, got, want)
	}
}

// watcher reads the lines of a watch.
type watcher struct {
	t      *testing.T
	body   io.Closer
	lines  *bufio.Reader
	schema string // of a line
}

func (s *server) watch(line, body string, headers ...string) *watcher {
	s.t.Helper()
	resp, err := s.web.Do(s.newRequest(line, body, headers))
	testutil.Must(s.t, err)
	s.t.Cleanup(func() { resp.Body.Close() })
	if resp.StatusCode != http.StatusOK || resp.Header.Get("Content-Type") != "application/x-ndjson" {
		text, _ := io.ReadAll(resp.Body)
		s.t.Fatalf("%s: %s %s", line, resp.Status, text)
	}
	response{Response: resp, t: s.t, what: line}.validate(s.newRequest(line, body, headers), true)
	schema := "Event"
	if strings.Contains(line, "/v1/changes") {
		schema = "Change"
	}
	return &watcher{s.t, resp.Body, bufio.NewReader(resp.Body), schema}
}

// next returns the next line that is a change, an error, or of a kind that is asked for.
func (w *watcher) next(also string) (ev item) {
	w.t.Helper()
	for began := time.Now(); time.Since(began) < time.Minute; {
		line, err := w.lines.ReadBytes('\n')
		testutil.Must(w.t, err)
		var fields map[string]any
		ev = item{}
		testutil.Must(w.t, errors.Join(json.Unmarshal(line, &fields), json.Unmarshal(line, &ev)))
		testutil.Must(w.t, spec(w.t).Components.Schemas[w.schema].Value.VisitJSON(fields))
		if ev.Kind == also || ev.Cursor == "" && ev.Kind != "heartbeat" {
			return ev
		}
	}
	w.t.Fatal("the watch has sent only cursors for a minute")
	return ev
}

// want checks the next event, given as its kind followed by its keys and its value.
func (w *watcher) want(want string) item {
	w.t.Helper()
	ev := w.next(want)
	if got := strings.Join(strings.Fields(fmt.Sprintln(ev.Kind, ev.key(), ev.value(), ev.Start, ev.End, ev.Code)), " "); got != want {
		w.t.Fatalf("got the event %.100q (%s), want %.100q", got, ev.Error, want)
	}
	return ev
}

func (w *watcher) wantEnd() {
	w.t.Helper()
	if rest, err := io.ReadAll(w.lines); err != nil || len(rest) > 0 {
		w.t.Errorf("after the last line: %q, %v", rest, err)
	}
}

// rawConn is a connection on which a test writes HTTP itself.
type rawConn struct {
	net.Conn
	t  *testing.T
	in *bufio.Reader
}

// sendHead opens a connection, and sends a request without its body.
func (s *server) sendHead(line string, headers ...string) rawConn {
	s.t.Helper()
	return s.dial(s.node.HTTPAddr()).sendHead(line, headers...)
}

func (s *server) dial(addr string) rawConn {
	s.t.Helper()
	c, err := s.c.Dial(s.t.Context(), addr)
	testutil.Must(s.t, err)
	s.t.Cleanup(func() { c.Close() })
	return rawConn{c, s.t, bufio.NewReader(c)}
}

func (c rawConn) sendHead(line string, headers ...string) rawConn {
	c.t.Helper()
	return c.send(strings.Join(append([]string{line + " HTTP/1.1", "Host: localhost"}, headers...), "\r\n") + "\r\n\r\n")
}

func (c rawConn) send(text string) rawConn {
	c.t.Helper()
	_, err := io.WriteString(c, text)
	testutil.Must(c.t, err)
	return c
}

func (c rawConn) read() response {
	c.t.Helper()
	resp, err := http.ReadResponse(c.in, nil)
	testutil.Must(c.t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	testutil.Must(c.t, err)
	return response{resp, c.t, "a raw request", string(body)}
}

func (s *server) awaitMetric(name string, want float64) {
	s.t.Helper()
	eventually(s.t, func() error {
		if got := testutil.Metric(s.t, s.node.Metrics(), name); got != want {
			return fmt.Errorf("%s is %v, want %v", name, got, want)
		}
		return nil
	})
}
