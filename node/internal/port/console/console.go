// Package console serves the web console of a node: the embedded page, its data as JSON and as server-sent events, and the
// actions behind its buttons.
//
// The console does no authorization itself. It calls AdminService on behalf of the HTTP caller, and the node's authorizer checks
// each call as it does for a gRPC client. The console does no work while no page is open.
package console

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/promutil"
)

// Path is where the console is on the HTTP address.
const Path = "/console/"

// Backend is the node behind a console. Its errors are gRPC statuses.
type Backend interface {
	// Identify says who makes a request, or refuses it. An event stream asks again before each event.
	Identify(r *http.Request) (Viewer, error)
	// Peer returns the AdminService at an address. The console calls there only what the viewer may: NodeStatus, ClusterStatus,
	// Health and RequestHistory, and for admins ListShards.
	Peer(address string) (pb.AdminServiceClient, error)
	// OpenStream counts an event stream against the limits of the caller until done is called.
	OpenStream(r *http.Request) (done func(), err error)
}

// Viewer is the caller of a request.
type Viewer struct {
	// Name is the principal or the node; empty if the caller has no name.
	Name  string
	Admin bool
	// Scope is equal for viewers who may see the same, and changes with their rights. Such viewers share responses.
	Scope string
	// Client makes calls in the name of the viewer.
	Client pb.AdminServiceClient
	// Keyspaces does the same for KeyspaceService. If it is nil, the console shows no keyspaces.
	Keyspaces pb.KeyspaceServiceClient
	// Backups does the same for BackupService. If it is nil, the console shows no backups.
	Backups pb.BackupServiceClient
	// Routes does the same for RouteService. If it is nil, the console cannot look up keys.
	Routes pb.RouteServiceClient
	// Views does the same for ViewService. If it is nil, the console shows no transactions.
	Views pb.ViewServiceClient
}

// Config says what a console is made of.
type Config struct {
	Backend Backend
	// MaxViewers bounds the open event streams, and apart from them the other requests in progress. Viewers who are no admins
	// get half of each. Default 16.
	MaxViewers int
	// Interval is the shortest time between two refreshes of a view. Default 1 s.
	Interval time.Duration
	// Logger takes a line for each action. Default: none.
	Logger *slog.Logger
	// Registerer takes the metrics. Default: none.
	Registerer prometheus.Registerer
}

// Console serves the routes of the web console until it is closed.
type Console struct {
	cfg   Config
	cache cache

	closed   context.Context
	close    context.CancelFunc
	handlers sync.WaitGroup

	mu struct {
		sync.Mutex
		streams, requests int
	}

	viewers            prometheus.Gauge
	refreshes, refused prometheus.Counter
}

// New returns a console. It starts no goroutine.
func New(cfg Config) *Console {
	if cfg.MaxViewers <= 0 {
		cfg.MaxViewers = 16
	}
	if cfg.Interval <= 0 {
		cfg.Interval = time.Second
	}
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	f := promutil.With(cfg.Registerer)
	c := &Console{
		cfg:     cfg,
		viewers: f.Gauge("shardd_console_viewers", "Open event streams of the web console. Each visible browser tab has one."),
		refreshes: f.Counter("shardd_console_refreshes_total",
			"Times that the web console has fetched data from the cluster. It does not increase while no console is open."),
		refused: f.Counter("shardd_console_refused_total",
			"Requests that the web console refused because it had too many viewers; close tabs, or use another node."),
	}
	c.closed, c.close = context.WithCancel(context.Background())
	return c
}

// Close ends all streams and requests, and waits for them. The console does not use its backend afterwards.
func (c *Console) Close() {
	c.mu.Lock()
	c.close()
	c.mu.Unlock()
	c.handlers.Wait()
}

// Route is a handler with its pattern for http.ServeMux.
type Route struct {
	Pattern string
	Handler http.HandlerFunc
}

// Routes returns everything that the console serves.
func (c *Console) Routes() []Route {
	routes := append(fileRoutes(),
		Route{"GET " + Path + "api/session", c.api(&c.mu.requests, serveSession)},
		Route{"GET " + Path + "api/events", c.api(&c.mu.streams, c.serveEvents)},
		Route{"POST " + Path + "api/action", c.api(&c.mu.requests, c.serveAction)})
	for _, name := range slices.Sorted(maps.Keys(views)) {
		routes = append(routes, Route{"GET " + Path + "api/" + name, c.api(&c.mu.requests, c.serveView(name))})
	}
	return routes
}

// handler serves a request of a known viewer. It returns an error only if it has written nothing.
type handler func(w http.ResponseWriter, r *http.Request, v Viewer) error

// api puts the checks that all data and actions need before a handler. The request counts in *open while it runs.
func (c *Console) api(open *int, h handler) http.HandlerFunc {
	serve := func(w http.ResponseWriter, r *http.Request) error {
		if err := checkOrigin(r); err != nil {
			return err
		}
		v, err := c.cfg.Backend.Identify(r)
		if err != nil {
			return err
		}
		if err := c.enter(open, v); err != nil {
			return err
		}
		defer c.leave(open)
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer context.AfterFunc(c.closed, func() {
			cancel()
			// A client that neither reads nor writes must not hold up the stop. These fail only on a lost connection.
			conn := http.NewResponseController(w)
			_, _ = conn.SetWriteDeadline(time.Now()), conn.SetReadDeadline(time.Now())
		})()
		return h(w, r.WithContext(ctx), v)
	}
	return func(w http.ResponseWriter, r *http.Request) {
		setHeaders(w.Header())
		w.Header().Set("Content-Type", "application/json")
		if r.Method == http.MethodPost {
			_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(ioTimeout)) // as above
		}
		if err := serve(w, r); err != nil {
			w.WriteHeader(httpStatus(err))
			_, _ = w.Write(errorJSON(err)) // the client has gone
		}
	}
}

func (c *Console) enter(open *int, v Viewer) error {
	limit := c.cfg.MaxViewers
	if !v.Admin {
		limit = max(limit/2, 1) // an admin still gets in
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.closed.Err() != nil:
		return status.Error(codes.Unavailable, "the node is stopping: open the console of another node")
	case *open >= limit:
		c.refused.Inc()
		return status.Errorf(codes.ResourceExhausted, "this console already serves %d viewers: close a tab, or open the console of another node", *open)
	}
	*open++
	c.handlers.Add(1)
	return nil
}

func (c *Console) leave(open *int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	*open--
	c.handlers.Done()
}

func serveSession(w http.ResponseWriter, r *http.Request, v Viewer) error {
	self, err := v.Client.NodeStatus(r.Context(), &pb.NodeStatusRequest{})
	if err != nil {
		return err
	}
	return writeJSON(w, object{"name": v.Name, "admin": v.Admin, "node": toObject(self), "actions": actions})
}

func writeJSON(w http.ResponseWriter, v any) error {
	body, err := json.Marshal(v)
	if err == nil {
		_, _ = w.Write(body) // the client has gone
	}
	return err
}

var httpStatuses = map[codes.Code]int{
	codes.InvalidArgument:    http.StatusBadRequest,
	codes.Unauthenticated:    http.StatusUnauthorized,
	codes.PermissionDenied:   http.StatusForbidden,
	codes.NotFound:           http.StatusNotFound,
	codes.FailedPrecondition: http.StatusConflict,
	codes.ResourceExhausted:  http.StatusTooManyRequests,
	codes.Unimplemented:      http.StatusNotImplemented,
	codes.Unavailable:        http.StatusServiceUnavailable,
	codes.DeadlineExceeded:   http.StatusServiceUnavailable,
}

func httpStatus(err error) int {
	return cmp.Or(httpStatuses[status.Code(err)], http.StatusInternalServerError)
}

func invalid(format string, args ...any) error {
	return status.Errorf(codes.InvalidArgument, format, args...)
}

func denied(err error) bool {
	return status.Code(err) == codes.PermissionDenied || status.Code(err) == codes.Unauthenticated
}
