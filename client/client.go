package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/router/mux"
)

// Option configures the DB that Open returns.
type Option func(*options)

type options struct {
	timeout    time.Duration
	logger     *slog.Logger
	registerer prometheus.Registerer
	dial       []grpc.DialOption
	labels     map[string]string
	cluster    string
	tls        *[3]string // CA, certificate, key
	token      []grpc.DialOption
	tracer     trace.Tracer
	hooks      []Hooks
	noSessions bool
}

// WithTimeout sets the timeout of operations whose context has no deadline. The default is 10 s, which is also used for a value
// of 0 or less.
func WithTimeout(d time.Duration) Option { return func(o *options) { o.timeout = d } }

// WithoutSessions makes the client send each write only once. If the response is lost, the write fails immediately with
// ErrAmbiguous, which DB.Resolve cannot settle. By default the client retries the write, and the shard uses a session to apply it
// only once.
func WithoutSessions() Option { return func(o *options) { o.noSessions = true } }

// WithLogger makes the client log the failures that it recovers from. By default the client logs nothing.
func WithLogger(l *slog.Logger) Option { return func(o *options) { o.logger = l } }

// WithRegisterer makes the client export metrics: the histogram shardd_client_latency_seconds by operation and outcome
// (see OpResult), and the counters shardd_router_*. Default: none.
func WithRegisterer(r prometheus.Registerer) Option { return func(o *options) { o.registerer = r } }

// WithDialOptions adds gRPC options to every connection, for example credentials or a custom dialer.
func WithDialOptions(opts ...grpc.DialOption) Option {
	return func(o *options) { o.dial = append(o.dial, opts...) }
}

// WithLabels describes the client's location with the same labels that the nodes use (shardd --labels), for example zone, rack
// and host. Reads with AtFollower or Stale go to the replica whose node shares the most labels with the client. By default the
// client has no labels and treats all nodes as equally near.
func WithLabels(labels map[string]string) Option { return func(o *options) { o.labels = labels } }

// WithCluster sets the expected cluster id, as `shardctl status` prints it. The client then rejects responses from any other
// cluster. By default the client uses the cluster of the first node that responds.
func WithCluster(id string) Option { return func(o *options) { o.cluster = id } }

// WithTLS makes the client use TLS, and accept only nodes whose certificates are signed by the CA in the file ca. The files cert
// and key hold the client's own certificate and private key, which identify the client. Both may be empty if you use WithToken
// or WithTokenFile instead. All three files may be replaced while the client runs. By default the client does not use TLS.
func WithTLS(ca, cert, key string) Option {
	return func(o *options) { o.tls = &[3]string{ca, cert, key} }
}

// WithToken authenticates the client with a token from `shardctl certs token`. It requires WithTLS.
func WithToken(token string) Option {
	return func(o *options) { o.token = []grpc.DialOption{rpc.Token(token)} }
}

// WithTokenFile is like WithToken, but reads the token from a file. The file may be replaced while the client runs.
func WithTokenFile(name string) Option {
	return func(o *options) { o.token = []grpc.DialOption{rpc.TokenFile(name)} }
}

// security returns the options of gRPC for TLS and the token.
func (o *options) security() ([]grpc.DialOption, error) {
	if o.tls == nil {
		if o.token != nil && len(o.dial) == 0 {
			return nil, fmt.Errorf("a token can only be sent over TLS: add WithTLS: %w", ErrInvalid)
		}
		return o.token, nil
	}
	opts, err := rpc.ClientTLS(o.tls[0], o.tls[1], o.tls[2])
	if err != nil {
		return nil, fmt.Errorf("%w: %w", err, ErrInvalid)
	}
	return append(opts, o.token...), nil
}

// LowPriority returns a context for bulk loads, exports and other background work. Its writes run at full speed while the nodes that
// they go to have no other writes. Otherwise they wait for a turn, and fail with ErrOverloaded if they get none before their deadline.
// Its scans, including those of snapshots and the initial rows of watches, yield to other scans. Both slow down further while
// other requests are delayed, but always keep a small share of each node. Gets are not affected.
func LowPriority(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(router.WithLowPriority(ctx), rpc.PriorityKey, "low")
}

// DB is a connection to a cluster. It is safe for concurrent use.
type DB struct {
	nodes   *nodes
	mux     *mux.Mux
	router  *router.Router
	closed  atomic.Bool
	timeout time.Duration

	observer  *observer // nil: nobody watches
	snapshots *sync.Map // the open ones, as keys
	states    *sharedStates
	watches   *watchStreams
}

// Open connects to a cluster through any of its nodes (host:port). It returns as soon as one node has sent routing information.
// It fails with ErrUnavailable if no node does so before the deadline of ctx, or within WithTimeout if ctx has no deadline. If
// the nodes refuse the client, Open fails immediately with ErrDenied.
//
// List several endpoints so that the client can start while a node is down. The client discovers the other nodes itself, and
// follows the membership even while it is idle, so it outlasts the replacement of all its endpoints.
func Open(ctx context.Context, endpoints []string, opts ...Option) (*DB, error) {
	o := options{logger: slog.New(slog.DiscardHandler)}
	for _, opt := range opts {
		opt(&o)
	}
	if o.timeout <= 0 {
		o.timeout = 10 * time.Second
	}
	if endpoints = base.Addresses(endpoints); len(endpoints) == 0 {
		return nil, fmt.Errorf("open: no endpoints, give at least one host:port: %w", ErrInvalid)
	}
	cluster, ok := base.ParseClusterID(o.cluster)
	if o.cluster != "" && !ok {
		return nil, fmt.Errorf("open: cluster id %q: want 32 hex digits, as `shardctl status` prints them: %w", o.cluster, ErrInvalid)
	}
	secure, err := o.security()
	if err != nil {
		return nil, fmt.Errorf("open: %w", err)
	}
	ns, err := newNodes(endpoints, append(secure, o.dial...), o.labels, cluster)
	if err != nil {
		return nil, fmt.Errorf("open: %w", err)
	}
	ns.secure = o.tls != nil
	db := &DB{nodes: ns, snapshots: new(sync.Map), watches: new(watchStreams), timeout: o.timeout, observer: newObserver(&o)}
	db.states = &sharedStates{inFlight: make(map[openingKey]*opening)}
	db.mux = mux.New(ns.open, mux.Config{
		Buffer: rpc.GetBuffer, Logger: o.logger, Registerer: o.registerer,
	})
	db.router = router.New(router.Config{
		Directory: ns, Sender: db.mux, OpTimeout: o.timeout, Logger: o.logger, Registerer: o.registerer,
		Near: ns.nearness, Tracer: o.tracer, Sessions: !o.noSessions, CrossShard: true, Cluster: ns.caller.Cluster,
	})
	ns.unreached.log = o.logger
	first, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ns.hopeless.Store(&cancel)
	defer ns.hopeless.Store(nil)
	if _, err := db.router.Shards(first, base.UserStart(), []byte{base.SpaceUser, 0}); err != nil {
		if why := context.Cause(first); ctx.Err() == nil && why != nil {
			err = fmt.Errorf("%w: %w", ErrUnavailable, why)
		}
		_ = db.Close() // the failure to open is the one worth reporting
		return nil, opError("open", nil, err)
	}
	return db, nil
}

// Close ends all read snapshots, transactions and connections, and waits for the client's goroutines to exit. Operations in flight
// fail, and writes in flight fail with ErrAmbiguous.
func (db *DB) Close() error {
	if db.closed.Swap(true) {
		return nil
	}
	db.closeSnapshots()
	db.router.EndReaders()
	return errors.Join(db.mux.Close(), db.nodes.close())
}

// All returns the Range of every key.
func (db *DB) All() *Range {
	return &Range{db: db, from: base.UserStart(), to: base.UserEnd(), all: true}
}

// Prefix returns the Range of the keys that start with p.
func (db *DB) Prefix(p []byte) *Range {
	return db.newRange(bytes.Clone(p), base.PrefixEnd(p))
}

// Range returns the Range [lo, hi). A nil lo is the start of the key space, and a nil hi is its end. An empty or inverted range
// is rejected with ErrInvalid, and so is a bound that is longer than the maximum key size. As an exception, hi may be any valid
// key followed by a zero byte, which makes that key the last key of the range.
func (db *DB) Range(lo, hi []byte) (*Range, error) {
	if hi != nil && bytes.Compare(lo, hi) >= 0 {
		what := "inverted"
		if bytes.Equal(lo, hi) {
			what = "empty"
		}
		return nil, opError("range", lo, fmt.Errorf("%s range [%q, %q): the start must be less than the end: %w",
			what, shorten(lo), shorten(hi), ErrInvalid))
	}
	for _, k := range [][]byte{lo, wire.ShortBound(base.UserKey(hi))[1:]} {
		if len(k) > base.MaxKeySize {
			return nil, opError("range", k, fmt.Errorf("a range bound has %d bytes, but the limit is %d: %w",
				len(k), base.MaxKeySize, ErrInvalid))
		}
	}
	return db.newRange(bytes.Clone(lo), bytes.Clone(hi)), nil
}

// newRange takes ownership of lo and hi; a nil hi is the end of the key space.
func (db *DB) newRange(lo, hi []byte) *Range {
	r := &Range{db: db, lo: lo, hi: hi, from: base.UserKey(lo), to: base.UserEnd()}
	if hi != nil {
		r.to = base.UserKey(hi)
	}
	return r
}

// do runs one routed operation.
func (db *DB) do(ctx context.Context, op wire.Op) (wire.Response, router.Trace, error) {
	if db.closed.Load() {
		return wire.Response{}, router.Trace{}, ErrClosed
	}
	return db.router.DoTraced(ctx, op)
}

// resultError is an OpError for a response that came, with what the caller has to take as a failure.
func resultError(op string, key []byte, t router.Trace, err error) error {
	return &OpError{Op: op, Key: bytes.Clone(key), Shard: uint64(t.Shard), Node: uint64(t.Store), Attempts: t.Attempts,
		Elapsed: t.Elapsed, Err: err}
}

// opError makes the public form of an error. What the router knows of the attempts goes into its fields.
func opError(op string, key []byte, err error) error {
	e := &OpError{Op: op, Key: bytes.Clone(key), Err: err}
	if re, ok := errors.AsType[*router.Error](err); ok {
		e.Shard, e.Node, e.Attempts, e.Elapsed = uint64(re.Shard), uint64(re.Store), re.Attempts, re.Elapsed
		e.Err, e.unresolved.write = re.Kind, re.Unresolved
		if re.Reason != nil && !errors.Is(re.Reason, re.Kind) {
			e.Err = fmt.Errorf("%w: %w", re.Kind, re.Reason)
		} else if re.Reason != nil {
			e.Err = re.Reason
		}
	}
	// One cause gives one kind of error, whichever layer has noticed it.
	switch ended := e.Err == context.Canceled || e.Err == context.DeadlineExceeded; {
	case ended:
		e.Err = fmt.Errorf("%w: %w", ErrUnavailable, e.Err)
	case errors.Is(e.Err, ErrClosed) && errors.Is(e.Err, ErrUnavailable): // no retry can help
		e.Err = ErrClosed
	case errors.Is(e.Err, router.ErrHistoryLost) && !errors.Is(e.Err, ErrSnapshotLost):
		e.Err = fmt.Errorf("%w: %w", ErrSnapshotLost, e.Err)
	}
	return e
}
