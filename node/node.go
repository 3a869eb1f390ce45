package node

import (
	"cmp"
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
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/port/authz"
	"github.com/shardd/shardd/node/internal/port/console"
	"github.com/shardd/shardd/node/internal/port/etcdapi"
	"github.com/shardd/shardd/node/internal/port/httpapi"
	"github.com/shardd/shardd/node/internal/traffic"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/snapshotter"
)

// Node is one Shardd node. New creates it, and Run serves it.
type Node struct {
	cfg  Config
	log  *slog.Logger
	reg  *prometheus.Registry
	eng  *engine.Engine
	gate *clusterversion.Gate // the formats that the cluster version allows
	addr string               // advertised
	born time.Duration        // when New was called, on the boot clock

	secure     security
	audit      *audit.Log // nil: off
	auth       *authz.Authorizer
	tracers    tracers
	files      fileLimits
	memory     memoryLimits
	lis        net.Listener
	intake     *intake.Listener // lis, as the gRPC server sees it
	httpLis    net.Listener     // nil: none
	etcdLis    net.Listener     // nil: none
	etcd       *etcdapi.Server  // nil without etcdLis
	server     *grpcServer
	late       *lateServices // the transport's services, which exist only once the node is a member
	health     *grpchealth.Server
	etcdHealth *grpchealth.Server
	checks     health.Registry
	conns      *cluster.ConnPool
	bulk       *cluster.ConnPool // only for Raft snapshots
	metrics    *metrics
	governor   *governor.Governor // nil without admission control

	versions *membership.LocalVersions
	enroller *membership.Enroller
	rollback *membership.RollbackDetector

	requests *serve.Server // serves reads and writes, from clients and from other nodes
	calls    *serve.CallService
	traffic  *traffic.Meter // counts those of clients
	console  *console.Console

	dataAPI    *httpapi.Server // serves reads and writes at the HTTP address
	httpIntake *intake.Lobby   // httpLis, as the HTTP server sees it

	recentLog redact.Log // for `shardctl debug zip`

	member  atomic.Pointer[member] // nil until the node serves as a member
	serving chan struct{}          // closed once member is set
	drain   chan struct{}          // closed to end the streams of clients
	fail    chan error             // holds the first error that ends Run early

	leaving  atomic.Bool // the node is transferring its leaderships, and sets stopping next
	stopping atomic.Bool

	// For tests. Closing halt stops the node immediately, like a kill. crash is called at each crash point and may close halt.
	halt  chan struct{}
	kill  sync.Once
	crash func(point string)
}

// crashPoint marks a point during init or recovery at which a test may kill the node. The caller must stop if it returns an error.
func (n *Node) crashPoint(name string) error {
	if n.crash == nil {
		return nil
	}
	n.crash(name)
	if ctxutil.IsClosed(n.halt) {
		return errors.New("halted at " + name)
	}
	return nil
}

// New opens the data directory and binds the ports. The node serves nothing before Run. An error about the data directory carries
// an exit code (see engine.ExitCode). To close a Node without running it, call Run with a cancelled context.
func New(cfg Config) (_ *Node, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("config: %w", err)
	}
	cfg = cfg.withDefaults()
	n := &Node{
		cfg: cfg, log: cfg.Logger, reg: prometheus.NewRegistry(), born: cfg.Clock.Boot(),
		gate: clusterversion.NewGate(clusterversion.Oldest), lis: cfg.Listener, httpLis: cfg.HTTPListener, etcdLis: cfg.Etcd.Listener,
		serving: make(chan struct{}), drain: make(chan struct{}), fail: make(chan error, 1), halt: make(chan struct{}),
	}
	n.log = n.recentLog.Tee(n.log)
	n.reg.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	n.metrics = newMetrics(n.reg)
	addNodeGauges(n.reg, n.gate, cfg.Clock)
	defer func() {
		if err != nil {
			err = errors.Join(err, n.closeAll())
		}
	}()
	if err := n.openTLS(); err != nil {
		return nil, err
	}
	if err := n.checkFirstStart(); err != nil {
		return nil, err
	}
	n.memory = divideMemory(cfg.Settings.MemoryBytes, cfg.Settings.MemTableBytes)
	n.planFiles()
	s := &cfg.Settings
	if !s.NoAdmission {
		n.governor = governor.New(cfg.Clock, n.reg, true)
	}
	n.eng, err = engine.Open(engine.Options{
		Dir: cfg.DataDir, FS: cfg.FS, KeyFile: s.StoreKeyFile, Gate: n.gate, OpenFiles: n.files.tables, Compression: s.Compression,
		CacheBytes: s.CacheBytes, MemTableBytes: s.MemTableBytes, EntryCacheBytes: s.EntryCacheBytes, RowCacheBytes: s.RowCacheBytes,
		MaxCacheBytes: s.MaxCacheBytes, MaxMemTableBytes: s.MaxMemTableBytes, MaxCompactions: s.MaxCompactions,
		KeptChangesBytes: s.ArchiveDiskBytes, ViewDiskBytes: s.ViewDiskBytes,
		StagingBytes: s.StagingBytes, LowSpaceBytes: s.LowSpaceBytes, CriticalSpaceBytes: s.CriticalSpaceBytes,
		ReserveBytes: s.ReserveBytes, ScrubInterval: s.ScrubInterval, OnCorrupt: n.corrupt, Fatal: cfg.Fatal,
		Governor: n.governor, Logger: n.log, Registerer: n.reg,
	})
	if err != nil {
		return nil, err
	}
	if err := cfg.checkLostTLS(n.eng.Access() != nil); err != nil {
		return nil, err
	}
	if err := n.checkCertificate(); err != nil {
		return nil, err
	}
	if err := n.checkAlone(); err != nil {
		return nil, err
	}
	n.loadRemovals()
	n.openAudit()
	n.auth = newAuthorizer(n)
	if n.lis == nil {
		if n.lis, err = net.Listen("tcp", cfg.Listen); err != nil {
			return nil, fmt.Errorf("listen on %s: %w", cfg.Listen, err)
		}
	}
	n.warnOpen(n.lis)
	n.warnS3Endpoint()
	if err := n.tracers.open(n); err != nil {
		return nil, err
	}
	n.limitConnections()
	n.newRequests()
	n.addr = cmp.Or(cfg.Advertise, n.lis.Addr().String())
	if n.httpLis == nil && cfg.HTTP != "" {
		if n.httpLis, err = net.Listen("tcp", cfg.HTTP); err != nil {
			return nil, fmt.Errorf("listen on http address %s: %w", cfg.HTTP, err)
		}
	}
	if n.httpLis != nil {
		n.limitHTTPConnections()
	}
	dial := n.secure.tls.DialOptionsVia(cfg.Dial)
	n.conns = cluster.NewConnPool(append(rpc.DialOptions(), dial...))
	n.bulk = cluster.NewConnPool(append(snapshotter.DialOptions(), dial...))
	n.openMembership()
	n.addHealthChecks()
	n.console = newConsole(n)
	n.newServer()
	n.dataAPI = newDataAPI(n)
	if err := n.openEtcd(); err != nil {
		return nil, err
	}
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
		OnJoinFailure: n.reportJoinFailure, CrashPoint: n.crashPoint, Clock: n.cfg.Clock, Logger: n.log,
	})
	n.rollback = membership.NewRollbackDetector(membership.RollbackConfig{
		Addr: n.addr, Join: n.cfg.Join, Engine: n.eng, Conns: n.conns, OnAccess: n.auth.Receive, ExitError: n.exitError, Fail: n.failWith,
		Stopping: n.stopping.Load, Draining: n.drain, Killed: n.halt, Logger: n.log, Registerer: n.reg,
	})
}

// record describes this node for the meta shard, without its id.
func (n *Node) record() placement.Node {
	return placement.Node{Address: n.addr, HTTP: n.publicHTTP(), Version: n.cfg.Version, Labels: n.cfg.Labels}
}

// Kill makes Run return without transferring leaderships or finishing requests. It is meant for tests.
func (n *Node) Kill() { n.kill.Do(func() { close(n.halt) }) }

// Addr returns the advertised address of the gRPC server, host:port.
func (n *Node) Addr() string { return n.addr }

// HTTPAddr returns the bound address of the HTTP server, host:port, or "" if there is none.
func (n *Node) HTTPAddr() string { return boundAddr(n.httpLis) }

func boundAddr(l net.Listener) string {
	if l == nil {
		return ""
	}
	return l.Addr().String()
}

// Metrics returns the source of /metrics: the metrics of the node, of the process and of the Go runtime.
func (n *Node) Metrics() prometheus.Gatherer { return n.reg }

// failWith makes Run return err, unless another error came first.
func (n *Node) failWith(err error) {
	select {
	case n.fail <- err:
	default:
	}
}

// exitError adds the exit code of the process to an error.
func (n *Node) exitError(code int, err error) error {
	return &engine.OpenError{Code: code, Dir: n.cfg.DataDir, Err: err}
}

// self returns the node's id, 0 while it has none.
func (n *Node) self() base.StoreID {
	if m := n.member.Load(); m != nil {
		return m.self
	}
	id, _ := n.eng.Ident()
	return id.Store
}

// closeAll closes what New opened.
func (n *Node) closeAll() error {
	var errs []error
	if n.etcd != nil {
		n.etcd.Stop()
	}
	if n.server != nil {
		n.server.Stop()
		n.requests.Wait()
	}
	for _, l := range []net.Listener{n.lis, n.httpLis, n.etcdLis} {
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

// Run serves until ctx ends. It then stops gracefully within Config.StopTimeout, closes the data directory and returns nil. If Run
// returns an error, the process should exit. The error carries an exit code (see engine.ExitCode) if the node was fenced (12),
// belongs to another cluster (11), or has a release that cannot work with the other nodes (15). Run may be called only once.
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
			err := web.Serve(n.secure.tls.ListenWithProbes(n.httpLis, n.probes()))
			if err != nil && !errors.Is(err, http.ErrServerClosed) {
				n.failWith(fmt.Errorf("serve http %s: %w", n.httpLis.Addr(), err))
			}
		})
	}
	if n.etcd != nil {
		wg.Go(func() {
			if err := n.etcd.Serve(); err != nil {
				n.failWith(fmt.Errorf("serve etcd's API on %s: %w", n.etcdLis.Addr(), err))
			}
		})
	}
	watch, stopWatch := context.WithCancel(ctx)
	wg.Go(func() { n.secure.watch(watch) })
	wg.Go(func() { n.trackLiveness(watch) })
	err := n.withUpgradeRemedy(n.serve(ctx))
	stopWatch()
	n.stopping.Store(true)
	n.dataAPI.Stop()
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
	if ctx.Err() != nil || ctxutil.IsClosed(n.halt) {
		return nil
	}
	if err := n.rollback.CheckAtStart(ctx); err != nil || ctx.Err() != nil || ctxutil.IsClosed(n.halt) {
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
	if ctxutil.IsClosed(n.enroller.Enrolled()) {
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
	wg.Go(func() { n.found(joining) })
	select {
	case <-n.enroller.Enrolled():
	case <-ctx.Done():
	case <-n.halt:
	case err := <-n.fail:
		return err
	}
	return nil
}

// setHealth sets the status that grpc.health.v1 reports. At the etcd port it needs no quorum, as in etcd, where liveness probes use it.
func (n *Node) setHealth(ready bool) {
	n.health.SetServingStatus("", servingStatus(ready))
	n.etcdHealth.SetServingStatus("", servingStatus(ready || n.member.Load() != nil && n.storeCheck().OK))
}

func servingStatus(ok bool) healthpb.HealthCheckResponse_ServingStatus {
	if ok {
		return healthpb.HealthCheckResponse_SERVING
	}
	return healthpb.HealthCheckResponse_NOT_SERVING
}

// publicHTTP returns the HTTP address that others should use, or "" if there is no HTTP server. If the listener is bound to all
// interfaces, the host is that of the advertised address.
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

// identity returns the ids against which incoming RPCs are checked. It is zero while the node belongs to no cluster.
func (n *Node) identity() rpc.Identity {
	if m := n.member.Load(); m != nil {
		return rpc.Identity{Cluster: m.cluster, Node: m.self, Incarnation: m.incarnation}
	}
	if !ctxutil.IsClosed(n.enroller.Enrolled()) {
		return rpc.Identity{}
	}
	id, _ := n.eng.Ident()
	return rpc.Identity{Cluster: id.Cluster, Node: id.Store, Incarnation: id.Incarnation}
}
