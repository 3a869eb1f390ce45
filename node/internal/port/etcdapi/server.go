// Package etcdapi serves etcd's v3 API on a port of its own, as gRPC and as JSON. It finds the keyspace of each call, has package
// authz check the caller, and passes the call to package keyspace. It stores nothing. docs/reference/etcd-api.md describes what
// clients see.
//
//	server.go       the life cycle of the port
//	conn.go         accepting a connection, and handing it to the gRPC or the HTTP server
//	mixed.go        connections that carry both gRPC and JSON
//	methods.go      the table of all RPCs: their messages, their JSON paths, and the rights that each needs
//	call.go         the interceptors, which every call passes
//	admit.go        who the caller is, and whether a grant or a user of the keyspace admits it
//	route.go        the choice of the keyspace
//	hosts.go        which host names mean a keyspace
//	size.go         the limit on the size of a request
//	unread.go       the memory of responses that the client has not read yet
//	spooled.go      sending a response that is in a temporary file
//	blocks.go       the buffers through which gRPC reads such a file
//	kv.go           the KV, Watch and Lease services
//	renewals.go     a stream of renewals
//	locks.go        the Lock and Election services
//	auth.go         the Auth service
//	maintenance.go  Status, Alarm and Defragment
//	hash.go         HashKV
//	snapshot.go     Snapshot
//	members.go      MemberList
//	http.go         the HTTP server: the limits on bodies, /version and the probes
//	jsonerrors.go   the JSON of errors
//	jsonwriter.go   sending a JSON response
//	gateway.go      the JSON gateway
//	metrics.go      the metrics
//	scrape.go       /metrics, which describes a keyspace under etcd's names
package etcdapi

import (
	"context"
	"log/slog"
	"math"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/budget"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/node/internal/call/inproc"
	"github.com/shardd/shardd/node/internal/port/authz"
	"github.com/shardd/shardd/node/internal/traffic"
)

// Version is the release of etcd whose API the port serves.
const Version = "3.7.0"

// Config holds the dependencies and limits of a Server. All fields but TLS are required.
type Config struct {
	// Listener is the bound port. The Server closes it.
	Listener net.Listener
	// Listen is the host:port that Listener was bound to, as the operator has written it. It may be empty.
	Listen string
	// Port says how clients reach the port, and which keyspace it is bound to.
	Port *pb.EtcdPort
	// Member returns the parts of the node, or an Unavailable status while the node does not serve.
	Member func() (Member, error)
	// Enrolled is closed once the node belongs to a cluster, and Serving once Member first succeeds.
	Enrolled, Serving <-chan struct{}

	TLS        *nodetls.TLS
	Authorizer *authz.Authorizer
	Limits     Limits
	Traffic    *traffic.Meter // counts reads and writes for the web console

	// Health, Livez and Readyz report the state of the node.
	Health        healthpb.HealthServer
	Livez, Readyz nodetls.Probe

	Logger     *slog.Logger
	Registerer prometheus.Registerer
	Gatherer   prometheus.Gatherer // has the metrics of the node
}

// Member holds the parts of a node that belongs to a cluster.
type Member struct {
	Node      base.StoreID
	Address   string // at which other nodes reach this node
	Keyspaces *keyspace.Service
	Peers     Peers
}

// Limits bounds what all clients of the port use together.
type Limits struct {
	Connections int
	// MoreConnections tells an operator how to raise Connections.
	MoreConnections string
	// Calls is the number of concurrent calls on one connection. Further calls wait at the client.
	Calls uint32
	// MessageBytes bounds the large gRPC requests that are being received or served. BodyBytes does that for JSON requests.
	MessageBytes, BodyBytes int64
	// DecodedBytes bounds what requests with many elements take once they are decoded.
	DecodedBytes int64
	// UnreadBytes bounds the large messages of streams that clients have not read yet.
	UnreadBytes int64
}

const (
	// maxHeaderBytes bounds the headers of a call.
	maxHeaderBytes = 64 << 10
	// streamWindow is how much of a stream may arrive before its handler reads it. gRPC widens it for a larger message.
	streamWindow = 128 << 10
	// ioBuffer is the size of the read and the write buffer of a connection. One API server opens about 60 connections.
	ioBuffer = 32 << 10
)

// Server serves one port.
type Server struct {
	etcdpb.UnsafeKVServer
	etcdpb.UnsafeWatchServer
	etcdpb.UnsafeLeaseServer
	etcdpb.UnsafeAuthServer
	// The interceptors refuse the RPCs that Server does not implement.
	etcdpb.UnimplementedMaintenanceServer
	etcdpb.UnimplementedClusterServer

	cfg    Config
	intake *intake.Listener
	grpc   *grpc.Server
	web    *http.Server
	// mixed serves the gRPC calls that web receives. It is a server of its own, because GracefulStop would cut those calls off.
	mixed   *grpc.Server
	bridge  *inproc.Bridge     // serves the calls of the JSON gateway
	methods map[string]*method // by full name
	unknown *method
	metrics *metrics
	members memberCache
	syncs   syncCache

	unread, bodies, decoded *budget.Pool // see Limits
	renewals                renewalSlots
	sendsLazily             func() bool // see blocks.go

	stopped  context.Context // its end closes all connections
	stop     context.CancelFunc
	draining context.Context // its end closes the listener, and ends all streams
	drain    context.CancelFunc
	webConns sync.WaitGroup
	// receivers are the goroutines that receive the requests of streams. Only handlers start them.
	receivers sync.WaitGroup
}

// New returns a Server that serves nothing before Serve. The caller must call Stop.
func New(cfg Config) (*Server, error) {
	s := &Server{cfg: cfg, metrics: newMetrics(cfg.Registerer), unread: budget.New(cfg.Limits.UnreadBytes, 0)}
	s.bodies, s.decoded = budget.New(cfg.Limits.BodyBytes, freeBodyBytes), budget.New(cfg.Limits.DecodedBytes, 0)
	s.renewals = newRenewalSlots()
	s.sendsLazily = sync.OnceValue(func() bool { return probeBlocks(lazyBlocks) })
	s.stopped, s.stop = context.WithCancel(context.Background())
	s.draining, s.drain = context.WithCancel(s.stopped)
	s.intake = intake.Listen(cfg.Listener, intake.Config{
		Conns: cfg.Limits.Connections, Remedy: cfg.Limits.MoreConnections, Accounts: accounts{cfg.Authorizer.Quotas}, Opened: true,
		MessageBytes: cfg.Limits.MessageBytes, MaxMessage: maxMessageBytes, UserTimeout: rpcserver.ClientUserTimeout,
		Node: func(string) bool { return false }, Logger: cfg.Logger, Registerer: cfg.Registerer, Subsystem: "etcd",
		Overload: etcdpb.Text(etcdpb.ErrTooManyRequests),
	})
	options := slices.Clip(append(rpcserver.Options(),
		grpc.Creds(opened{}), grpc.UnaryInterceptor(s.unary), grpc.StreamInterceptor(s.stream),
		grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return errUnknownMethod }),
		grpc.MaxRecvMsgSize(maxMessageBytes), grpc.MaxSendMsgSize(math.MaxInt32), grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.MaxConcurrentStreams(cfg.Limits.Calls), grpc.InitialWindowSize(streamWindow),
		grpc.ReadBufferSize(ioBuffer), grpc.WriteBufferSize(ioBuffer), grpc.WaitForHandlers(true),
		grpc.ForceServerCodecV2(portCodec{rpc.NewCodec()}),
	))
	s.grpc, s.mixed = grpc.NewServer(append(options, grpc.NumStreamWorkers(rpc.Workers))...), grpc.NewServer(options...)
	err := s.register()
	if err == nil {
		s.web, err = s.newHTTP()
	}
	if err != nil {
		s.stop()
		s.grpc.Stop()
		s.mixed.Stop()
		return nil, err
	}
	s.serveMixed(s.web)
	return s, nil
}

// Serve serves the port until Drain or Stop is called.
func (s *Server) Serve() error {
	toGRPC, toWeb := newHandover(s.intake.Addr()), newHandover(s.intake.Addr())
	var wg sync.WaitGroup
	defer wg.Wait()
	// A server returns an error only once it has closed its listener itself.
	wg.Go(func() { _ = s.grpc.Serve(toGRPC) })
	wg.Go(func() { _ = s.web.Serve(toWeb) })
	err := s.accept(func(raw net.Conn) { wg.Go(func() { s.open(raw, toGRPC, toWeb) }) })
	if err != nil {
		toGRPC.Close()
		toWeb.Close()
	}
	return err
}

// Drain stops gracefully. It accepts no more calls, ends all streams with Unavailable, and waits for the other calls. After limit,
// it closes the connections that are still open.
func (s *Server) Drain(limit time.Duration) {
	s.drain()
	_ = s.intake.Close() // Stop may have closed it
	defer time.AfterFunc(limit, s.stop).Stop()
	var wg sync.WaitGroup
	wg.Go(s.grpc.GracefulStop)
	_ = s.web.Shutdown(s.stopped) // it fails only after the limit
	wg.Wait()
}

// Stop closes all connections, and waits until their handlers have returned.
func (s *Server) Stop() {
	s.stop()
	_ = s.intake.Close() // Drain may have closed it
	s.grpc.Stop()
	_ = s.web.Close() // closing a handover cannot fail
	s.mixed.Stop()
	s.webConns.Wait()
	s.receivers.Wait()
}

// LastRefusal returns when the port last refused a connection because it had too many, or the zero time.
func (s *Server) LastRefusal() time.Time { return s.intake.Refused() }
