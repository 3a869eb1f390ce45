// Package httpapi serves keys and values over HTTP, below /v1/. api/openapi.yaml describes the routes.
//
// The package only translates. Each request becomes one call of KVService or WatchService, which passes the interceptors and the
// handler of the gRPC server. So grants, quotas, priorities, the audit log and the memory for responses are those of gRPC.
//
//	server.go     routes and admits a request, and makes its call
//	path.go       paths that a proxy would read differently
//	request.go    parameters and bodies
//	condition.go  If-Match and If-None-Match
//	keys.go       the operations on one key
//	ranges.go     scans, their states, and deletions of ranges
//	batch.go      the JSON form of a batch
//	watch.go      watches as lines of JSON
//	response.go   JSON and errors
//
// Three libraries do not fit. http.ServeMux redirects a path with // or .., which would change the key. grpc-gateway and protojson
// write all keys and values as base64, which is unusable with curl. And json.Unmarshal accepts repeated fields and replaces invalid
// text, so batch.go reads tokens instead.
package httpapi

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/node/internal/call/decoding"
	"github.com/shardd/shardd/node/internal/call/inproc"
)

// Gate decides who may use the API. Its errors are gRPC statuses.
type Gate interface {
	// Admit checks that the caller of a request may call a gRPC method at all. It returns the context for the call, and
	// the caller's principal if there is one.
	Admit(ctx context.Context, r *http.Request, method string) (_ context.Context, principal string, _ error)
	// Denied records a denial that did not come from Admit.
	Denied(ctx context.Context, method string, err error)
}

// Config is what a Server needs. All fields are required.
type Config struct {
	Gate Gate
	// Slot counts the connection from an address among the node's client connections, or says why there is no room for it.
	Slot func(from, principal string) (*intake.Slot, error)
	// Decoding bounds the memory of the decoded steps of batches.
	Decoding decoding.Limit
	// Unary and Stream are the interceptors of the gRPC server, the outermost first.
	Unary  []grpc.UnaryServerInterceptor
	Stream []grpc.StreamServerInterceptor
}

// Server is the http.Handler of the API. KVService and WatchService must be registered before it serves.
type Server struct {
	cfg     Config
	bridge  *inproc.Bridge
	origins http.CrossOriginProtection

	stopped  context.Context
	stop     context.CancelFunc
	mu       sync.Mutex // guards refusing, and orders it with calls.Add
	refusing bool
	calls    sync.WaitGroup
}

// forwardedHeaders become the metadata of a call.
var forwardedHeaders = []inproc.Header{
	{Name: "Authorization", Key: "authorization"},
	{Name: "Shardd-Priority", Key: "shardd-priority"},
	{Name: "Traceparent", Key: "traceparent"},
}

// New returns a Server. It starts no goroutine.
func New(cfg Config) *Server {
	s := &Server{cfg: cfg}
	s.stopped, s.stop = context.WithCancel(context.Background())
	s.bridge = inproc.New(inproc.Config{
		Headers: forwardedHeaders, Unary: cfg.Unary, Stream: append([]grpc.StreamServerInterceptor{s.countStream}, cfg.Stream...),
	})
	return s
}

// RegisterService implements grpc.ServiceRegistrar. Only the methods that a route calls become reachable.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	s.bridge.RegisterService(desc, impl)
}

// Refuse rejects new calls, and lets the calls in flight finish.
func (s *Server) Refuse() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refusing = true
}

// Stop cancels all calls and waits for them. It does not wait for responses to be read. Later requests are rejected.
func (s *Server) Stop() {
	s.Refuse()
	s.stop()
	s.calls.Wait()
}

var errStopping = notDone(codes.Unavailable, "the node is stopping: use another node")

// enter adds one to s.calls, unless the server refuses new calls.
func (s *Server) enter() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.refusing {
		return errStopping
	}
	s.calls.Add(1)
	return nil
}

const (
	root    = "/v1/"
	keyRoot = "/v1/kv/"
	keyPath = keyRoot + "{key}"
)

// Route is an operation of the API.
type Route struct {
	Method, Path string
	// Params are the names of the query parameters that it accepts.
	Params []string

	rpc   string // the gRPC method for which the caller is admitted
	write bool
	serve func(*exchange) error // returns an error only if it has sent nothing
}

var (
	rangeParams = []string{"prefix", "start", "end"}
	readParams  = []string{"with_expiry", "at_follower", "max_staleness", "state"}
	scanParams  = slices.Concat(rangeParams, []string{"limit", "reverse", "keys_only", "page", "latest"}, readParams)
	watchParams = slices.Concat(rangeParams, []string{"key", "reset_if_lost"})
)

var routes = []Route{
	{http.MethodGet, keyPath, readParams, pb.KVService_Get_FullMethodName, false, (*exchange).get},
	{http.MethodHead, keyPath, readParams, pb.KVService_Get_FullMethodName, false, (*exchange).get},
	{http.MethodPut, keyPath, []string{"ttl"}, pb.KVService_Put_FullMethodName, true, (*exchange).put},
	{http.MethodDelete, keyPath, nil, pb.KVService_Delete_FullMethodName, true, (*exchange).delete},
	{http.MethodPost, keyPath, []string{"add", "max", "min", "ttl", "touch"}, pb.KVService_Batch_FullMethodName, true, (*exchange).modify},
	{http.MethodGet, "/v1/kv", scanParams, pb.KVService_Scan_FullMethodName, false, (*exchange).scan},
	{http.MethodDelete, "/v1/kv", rangeParams, pb.KVService_DeleteRange_FullMethodName, true, (*exchange).deleteRange},
	{http.MethodGet, "/v1/count", slices.Concat(rangeParams, []string{"latest", "at_follower", "max_staleness", "state"}),
		pb.KVService_Count_FullMethodName, false, (*exchange).count},
	{http.MethodGet, "/v1/estimate", slices.Concat(rangeParams, []string{"parts"}),
		pb.KVService_Estimate_FullMethodName, false, (*exchange).estimate},
	{http.MethodPost, "/v1/begin", slices.Concat(rangeParams, []string{"state", "release"}),
		pb.KVService_Begin_FullMethodName, false, (*exchange).begin},
	{http.MethodPost, "/v1/batch", nil, pb.KVService_Batch_FullMethodName, true, (*exchange).batch},
	{http.MethodGet, "/v1/watch", slices.Concat(watchParams, []string{"now", "version", "cursor"}),
		pb.WatchService_Watch_FullMethodName, false, (*exchange).watch},
	{http.MethodPost, "/v1/watch", watchParams, pb.WatchService_Watch_FullMethodName, false, (*exchange).watch},
	{http.MethodGet, "/v1/changes", slices.Concat(rangeParams, []string{"after", "cursor"}),
		pb.WatchService_Changes_FullMethodName, false, (*exchange).changes},
}

// Routes returns all operations of the API.
func Routes() []Route { return slices.Clone(routes) }

// exchange is one request and its response.
type exchange struct {
	s       *Server
	w       http.ResponseWriter
	control *http.ResponseController
	r       *http.Request
	route   *Route
	conn    *inproc.Conn
	ctx     context.Context // that of the call
	slot    *intake.Slot    // nil until the caller is admitted
	params  params
	next    string // for an error: the page token with which a scan can go on

	unread bool // the request has a body that was not read to its end
	called bool // the call has begun, so a write may have happened
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	x := &exchange{s: s, w: w, control: http.NewResponseController(w), r: r, conn: s.bridge.Connect(r), unread: r.ContentLength != 0}
	defer x.finish()
	setSafetyHeaders(w.Header())
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer context.AfterFunc(s.stopped, cancel)()
	if err := x.serve(ctx); err != nil {
		x.fail(err)
	}
}

func (x *exchange) serve(ctx context.Context) (err error) {
	if x.route, err = x.findRoute(); err != nil {
		return err
	}
	if err := x.admit(ctx); err != nil {
		return err
	}
	if x.route.Path == keyPath && leavesKeys(sentPath(x.r)[len(keyRoot):]) {
		return errLeavesKeys
	}
	if x.params, err = parseParams(x.r.URL.RawQuery, x.route.Params); err != nil {
		return err
	}
	if err := x.checkHeaders(); err != nil {
		return err
	}
	return x.route.serve(x)
}

// finish frees the memory that is counted for the exchange. It may be called twice.
func (x *exchange) finish() {
	x.conn.Close()
	if x.slot != nil {
		x.slot.Release()
	}
}

func (x *exchange) findRoute() (*Route, error) {
	path := sentPath(x.r)
	if strings.HasPrefix(path, keyRoot) {
		path = keyPath
	}
	var allowed []string
	for i := range routes {
		switch route := &routes[i]; {
		case route.Path != path:
		case route.Method == x.r.Method:
			return route, nil
		default:
			allowed = append(allowed, route.Method)
		}
	}
	if allowed == nil {
		return nil, withStatus(http.StatusNotFound,
			notDone(codes.Unimplemented, "there is no such route: use /v1/kv/KEY, /v1/kv?prefix=PREFIX, /v1/count, /v1/estimate, "+
				"/v1/begin, /v1/batch, /v1/watch or /v1/changes"))
	}
	list := strings.Join(allowed, ", ")
	x.w.Header().Set("Allow", list)
	return nil, withStatus(http.StatusMethodNotAllowed, notDone(codes.Unimplemented, "%s accepts only the methods %s", path, list))
}

var errCrossOrigin = notDone(codes.PermissionDenied,
	"the request comes from a web page on another site: call the API from your server instead of from the browser")

// admit decides whether the caller gets in, and sets the context of the call. It runs before any of the body is read.
func (x *exchange) admit(ctx context.Context) error {
	r := x.r
	ctx = x.conn.Context(ctx)

	// A browser would add its certificate, or come from the loopback address. Check lets every GET pass, so it is shown a POST.
	if x.s.origins.Check(&http.Request{Method: http.MethodPost, Host: r.Host, URL: r.URL, Header: r.Header}) != nil {
		x.s.cfg.Gate.Denied(ctx, x.route.rpc, errCrossOrigin)
		return errCrossOrigin
	}
	ctx, principal, err := x.s.cfg.Gate.Admit(ctx, r, x.route.rpc)
	if err != nil {
		return err
	}
	if x.slot, err = x.s.cfg.Slot(r.RemoteAddr, principal); err != nil {
		return notDone(codes.ResourceExhausted, "%v", err)
	}
	x.ctx, x.conn.Peer.Addr = ctx, x.slot.Addr()
	return nil
}

// call makes a unary call. A large response counts against the node's memory until the exchange ends.
func call[Response proto.Message](x *exchange, method string, req proto.Message) (resp Response, err error) {
	if err := x.s.enter(); err != nil {
		return resp, err
	}
	defer x.s.calls.Done()
	x.called = true
	return inproc.Call[Response](x.ctx, x.conn, method, req)
}

// countStream is the interceptor that counts a stream among the calls for which Stop waits.
func (s *Server) countStream(impl any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.calls.Done()
	return next(impl, stream)
}

// transferTimeout is how long a client may take to send a body, and to read each piece of a response.
const transferTimeout = 20 * time.Second
