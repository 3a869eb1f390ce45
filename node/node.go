package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"google.golang.org/grpc"
	grpchealth "google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/audit"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/node/console"
	"github.com/shardd/shardd/node/internal/authz"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/health"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
	"github.com/shardd/shardd/node/serve"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/snapshotter"
	"github.com/shardd/shardd/transport"
)

// Node is one Shardd node. Make it with New, serve with Run.
type Node struct {
	cfg  Config
	log  *slog.Logger
	reg  *prometheus.Registry
	eng  *engine.Engine
	gate *clusterversion.Gate // what the cluster's version allows to be written
	addr string               // advertised
	born time.Duration

	secure  security
	audit   *audit.Log // nil: off
	auth    *authz.Authorizer
	tracers tracers
	files   fileLimits
	memory  memoryLimits
	lis     net.Listener
	intake  *intake.Listener // lis, as the gRPC server sees it
	httpLis net.Listener     // nil: none
	server  *grpc.Server
	late    *lateServices // the transport's services, which exist only once the node is a member
	health  *grpchealth.Server
	checks  health.Registry
	conns   *cluster.ConnPool
	bulk    *cluster.ConnPool // for snapshots alone
	metrics *metrics

	versions *membership.LocalVersions
	enroller *membership.Enroller
	rollback *membership.RollbackDetector

	requests *serve.Server // of clients, and the operations of other nodes
	console  *console.Console

	recentLog redact.Log // for `shardctl debug zip`

	member  atomic.Pointer[member] // nil until the node serves as a member
	serving chan struct{}          // closed once member is set
	drain   chan struct{}          // closed when the streams of clients are to end
	fail    chan error             // capacity 1: what ends Run early

	leaving  atomic.Bool // hands its leaderships over; stopping follows
	stopping atomic.Bool

	// For tests: halt closed means stop at once, as a kill would; crash is asked at each named point and may halt.
	halt  chan struct{}
	kill  sync.Once
	crash func(point string)
}

// crashPoint names a moment of the making of a cluster at which tests kill the node. The error ends the step.
func (n *Node) crashPoint(name string) error {
	if n.crash == nil {
		return nil
	}
	n.crash(name)
	if isClosed(n.halt) {
		return errors.New("halted at " + name)
	}
	return nil
}

// New opens the engine and binds the ports. Nothing is served before Run. Errors of the data directory carry an exit code
// (engine.ExitCode). To close a Node that never runs, call Run with an ended context.
func New(cfg Config) (_ *Node, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("config: %w", err)
	}
	cfg = cfg.withDefaults()
	n := &Node{
		gate: clusterversion.NewGate(clusterversion.Oldest),
		cfg:  cfg, log: cfg.Logger, reg: prometheus.NewRegistry(), born: cfg.Clock.Boot(),
		serving: make(chan struct{}),
		drain:   make(chan struct{}), fail: make(chan error, 1), halt: make(chan struct{}),
		lis: cfg.Listener, httpLis: cfg.HTTPListener,
	}
	n.log = n.recentLog.Tee(n.log)
	n.reg.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	n.metrics = newMetrics(n.reg)
	n.reg.MustRegister(newVersionMetric(n.gate), newClockMetric(cfg.Clock))
	defer func() {
		if err != nil {
			err = errors.Join(err, n.closeAll())
		}
	}()
	if err := n.openTLS(); err != nil {
		return nil, err
	}
	n.memory = divideMemory(cfg.Settings.MemoryBytes, cfg.Settings.MemTableBytes)
	n.planFiles()
	n.eng, err = engine.Open(engine.Options{
		OpenFiles: n.files.tables,
		Gate:      n.gate,
		Dir:       cfg.DataDir, FS: cfg.FS, Logger: n.log, Registerer: n.reg, Fatal: cfg.Fatal,
		CacheBytes: cfg.Settings.CacheBytes, MemTableBytes: cfg.Settings.MemTableBytes, Compression: cfg.Settings.Compression,
		EntryCacheBytes: cfg.Settings.EntryCacheBytes, StagingBytes: cfg.Settings.StagingBytes,
		RowCacheBytes: cfg.Settings.RowCacheBytes,
		LowSpaceBytes: cfg.Settings.LowSpaceBytes, CriticalSpaceBytes: cfg.Settings.CriticalSpaceBytes,
		ReserveBytes: cfg.Settings.ReserveBytes, OnCorrupt: n.corrupt, ScrubInterval: cfg.Settings.ScrubInterval,
	})
	if err != nil {
		return nil, err
	}
	if err := n.checkCertificate(); err != nil {
		return nil, err
	}
	n.openAudit()
	n.auth = newAuthorizer(n)
	if n.lis == nil {
		if n.lis, err = net.Listen("tcp", cfg.Listen); err != nil {
			return nil, fmt.Errorf("listen on %s: %w", cfg.Listen, err)
		}
	}
	n.warnOpen()
	n.warnS3Endpoint()
	if err := n.tracers.open(n); err != nil {
		return nil, err
	}
	n.limitConnections()
	n.newRequests()
	n.addr = cfg.Advertise
	if n.addr == "" {
		n.addr = n.lis.Addr().String()
	}
	if n.httpLis == nil && cfg.HTTP != "" {
		if n.httpLis, err = net.Listen("tcp", cfg.HTTP); err != nil {
			return nil, fmt.Errorf("listen on http address %s: %w", cfg.HTTP, err)
		}
	}
	if n.httpLis != nil {
		n.limitHTTPConnections()
	}
	dial := n.secure.tls.DialOptionsVia(cfg.Dial)
	n.conns, n.bulk = cluster.NewConnPool(append(transport.DialOptions(), dial...)), cluster.NewConnPool(append(snapshotter.DialOptions(), dial...))
	n.openMembership()
	n.addHealthChecks()
	n.console = newConsole(n)
	n.newServer()
	if err := rpcpolicy.CheckListed(methodsOf(n.server.GetServiceInfo())); err != nil {
		return nil, err
	}
	return n, nil
}

// openMembership creates the parts that decide whether this process may act as a member.
func (n *Node) openMembership() {
	n.versions = &membership.LocalVersions{Supported: clusterversion.Own, Gate: n.gate, Engine: n.eng}
	n.enroller = membership.NewEnroller(membership.EnrollerConfig{
		Node: n.record(), Certificate: n.secure.certified, Engine: n.eng, Conns: n.conns, Versions: n.versions, OnAccess: n.auth.Receive,
		Serving: n.serving, Bootstrapper: func() *membership.Bootstrapper { return n.member.Load().bootstrapper }, Draining: n.drain,
		CrashPoint: n.crashPoint, Clock: n.cfg.Clock, Logger: n.log,
	})
	n.rollback = membership.NewRollbackDetector(membership.RollbackConfig{
		Addr: n.addr, Engine: n.eng, Conns: n.conns, OnAccess: n.auth.Receive, ExitError: n.exitError, Fail: n.failWith,
		Stopping: n.stopping.Load, Draining: n.drain, Killed: n.halt, Logger: n.log, Registerer: n.reg,
	})
}

// record describes this node for the meta shard, without its id.
func (n *Node) record() placement.Node {
	return placement.Node{Address: n.addr, HTTP: n.publicHTTP(), Version: n.cfg.Version, Labels: n.cfg.Labels}
}

// Kill makes Run return without handing leaderships over or answering open requests, for tests.
func (n *Node) Kill() { n.kill.Do(func() { close(n.halt) }) }

// Addr returns the advertised address of the gRPC server, host:port.
func (n *Node) Addr() string { return n.addr }

// HTTPAddr returns the bound address of the HTTP server, host:port, or "" if there is none.
func (n *Node) HTTPAddr() string {
	if n.httpLis == nil {
		return ""
	}
	return n.httpLis.Addr().String()
}

// Metrics gathers what /metrics shows: the node's own metrics, and those of the process and of Go.
func (n *Node) Metrics() prometheus.Gatherer { return withFormerNames{n.reg} }

// failWith ends Run with err; the first one counts.
func (n *Node) failWith(err error) {
	select {
	case n.fail <- err:
	default:
	}
}

// exitError is an error of membership with the exit code that an operator acts on.
func (n *Node) exitError(code int, err error) error {
	return &engine.OpenError{Code: code, Dir: n.cfg.DataDir, Err: err}
}

// self returns the node's id, 0 while it has none.
func (n *Node) self() base.StoreID {
	id, _ := n.eng.Ident()
	return id.Store
}

// closeAll closes what New opened.
func (n *Node) closeAll() error {
	var errs []error
	if n.server != nil {
		n.server.Stop()
		n.requests.Wait()
	}
	for _, l := range []net.Listener{n.lis, n.httpLis} {
		if l != nil {
			if err := l.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
				errs = append(errs, fmt.Errorf("close listener: %w", err))
			}
		}
	}
	for _, c := range []*cluster.ConnPool{n.conns, n.bulk} {
		if c != nil {
			c.Close()
		}
	}
	n.audit.Close(audit.Event{Call: "stop", Outcome: audit.OK})
	n.tracers.close(n.cfg.StopTimeout / 10)
	if n.eng != nil {
		if err := n.eng.Close(); err != nil {
			errs = append(errs, fmt.Errorf("close engine: %w", err))
		}
	}
	return errors.Join(errs...)
}

// Run serves until ctx ends. It then stops gracefully within Config.StopTimeout, closes the engine and returns nil.
// Another error ends the process. It has an exit code (engine.ExitCode) if the node was fenced (12) or belongs to another
// cluster (11). Run may be called once.
func (n *Node) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := n.server.Serve(n.lis); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
			n.failWith(fmt.Errorf("serve %s: %w", n.addr, err))
		}
	})
	var web *http.Server
	if n.httpLis != nil {
		web = n.newHTTP()
		wg.Go(func() {
			if err := web.Serve(n.secure.tls.ListenWithProbes(n.httpLis, n.probes())); err != nil && !errors.Is(err, http.ErrServerClosed) {
				n.failWith(fmt.Errorf("serve http %s: %w", n.httpLis.Addr(), err))
			}
		})
	}
	watch, stopWatch := context.WithCancel(ctx)
	wg.Go(func() { n.secure.watch(watch) })
	err := n.serve(ctx)
	stopWatch()
	n.stopping.Store(true)
	n.console.Close()
	if web != nil {
		// Scrapes are short. Connections that are still open after the drain are closed.
		stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), min(time.Second, n.cfg.StopTimeout/5))
		if serr := web.Shutdown(stop); serr != nil {
			web.Close() // the listener is closed; nothing else can fail
		}
		cancel()
	}
	cerr := n.closeAll()
	wg.Wait()
	return errors.Join(err, cerr)
}

// serve waits until the node has an ident, then runs as a member until the end.
func (n *Node) serve(ctx context.Context) error {
	if err := n.awaitIdent(ctx); err != nil {
		return err
	}
	if ctx.Err() != nil || isClosed(n.halt) {
		return nil
	}
	if err := n.rollback.CheckAtStart(ctx); err != nil || ctx.Err() != nil || isClosed(n.halt) {
		return err
	}
	m, err := newMember(n)
	if err != nil {
		return err
	}
	return m.run(ctx)
}

// awaitIdent returns once the ident is on disk, ctx has ended, or the node has failed.
func (n *Node) awaitIdent(ctx context.Context) error {
	if isClosed(n.enroller.Enrolled()) {
		return nil
	}
	n.log.Info(membership.WaitingText, "addr", n.addr, "join", n.cfg.Join)
	joining, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	if len(n.cfg.Join) > 0 {
		wg.Go(func() {
			if err := n.enroller.Join(joining, n.cfg.Join); err != nil {
				n.failWith(err)
			}
		})
	}
	select {
	case <-n.enroller.Enrolled():
	case <-ctx.Done():
	case <-n.halt:
	case err := <-n.fail:
		return err
	}
	return nil
}

// setHealth sets the answer of grpc.health.v1.
func (n *Node) setHealth(ok bool) {
	s := healthpb.HealthCheckResponse_NOT_SERVING
	if ok {
		s = healthpb.HealthCheckResponse_SERVING
	}
	n.health.SetServingStatus("", s)
}

// publicHTTP returns the HTTP address for others, "" if there is none. A listener that is bound to all interfaces gets
// the host of the advertised address.
func (n *Node) publicHTTP() string {
	bound := n.HTTPAddr()
	host, port, err := net.SplitHostPort(bound)
	if err != nil || !unspecified(host) {
		return bound
	}
	if host, _, err = net.SplitHostPort(n.addr); err != nil {
		return bound
	}
	return net.JoinHostPort(host, port)
}

// identity says who this node is when others call it. It is zero while the node belongs to no cluster.
func (n *Node) identity() transport.Identity {
	if m := n.member.Load(); m != nil {
		return transport.Identity{Cluster: m.cluster, Node: m.self, Incarnation: m.incarnation}
	}
	if !isClosed(n.enroller.Enrolled()) {
		return transport.Identity{}
	}
	id, _ := n.eng.Ident()
	return transport.Identity{Cluster: id.Cluster, Node: id.Store, Incarnation: id.Incarnation}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
