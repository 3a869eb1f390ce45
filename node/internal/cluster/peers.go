package cluster

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/router/mux"
)

// IdleTimeout is the time after which a node closes a connection or a stream to another node that it has not used.
const IdleTimeout = 2 * time.Minute

// ConnPool keeps one gRPC connection per address. A broken or idle connection reconnects automatically.
type ConnPool struct {
	Options []grpc.DialOption // must not change after the first call of To
	failed  failedAddrs

	mu     sync.Mutex
	open   map[string]*rpc.Conn
	closed bool
}

// NewConnPool returns an empty pool.
func NewConnPool(options []grpc.DialOption) *ConnPool {
	return &ConnPool{Options: options, open: make(map[string]*rpc.Conn)}
}

// To returns the connection to an address, without waiting until it is established.
func (c *ConnPool) To(addr string) (*rpc.Conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, fmt.Errorf("connect to %s: the node is stopping", addr)
	}
	if cc, ok := c.open[addr]; ok {
		return cc, nil
	}
	noteFailure := grpc.OnFinish(func(err error) {
		if gotNoResponse(err) {
			c.failed.add(addr)
		}
	})
	options := append(slices.Clip(c.Options), grpc.WithIdleTimeout(IdleTimeout), grpc.WithDefaultCallOptions(noteFailure))
	cc, err := grpc.NewClient("passthrough:///"+addr, options...)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", addr, err)
	}
	c.open[addr] = rpc.NewConn(addr, cc)
	return c.open[addr], nil
}

// Connected reports whether the pool has an established connection to an address.
func (c *ConnPool) Connected(addr string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	cc, ok := c.open[addr]
	return ok && cc.GetState() == connectivity.Ready
}

// NodeStatus asks the node at an address for its status, whatever cluster that node belongs to.
func (c *ConnPool) NodeStatus(ctx context.Context, addr string) (*pb.NodeStatusResponse, error) {
	cc, err := c.To(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, CallTimeout)
	defer cancel()
	return pb.NewAdminServiceClient(cc).NodeStatus(ctx, &pb.NodeStatusRequest{})
}

// redial makes the connection to an address, if there is one, reconnect without waiting for its backoff.
func (c *ConnPool) redial(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cc, ok := c.open[addr]; ok {
		cc.Redial()
	}
}

// Close closes all connections. Later calls of To fail.
func (c *ConnPool) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, cc := range c.open {
		cc.Close() // fails only on a second close
	}
	clear(c.open)
}

// PeersConfig holds the dependencies of [Peers].
type PeersConfig struct {
	Self          Self
	Book          *AddressBook
	Conns         *ConnPool     // for RPCs and for streams of operations
	SnapshotConns *ConnPool     // for Raft snapshots, so that bulk data delays nothing else (L1)
	Join          []string      // the addresses of --join
	Started       time.Duration // the time of the boot clock at which the process started
	Background    *Background

	// Sharing returns the nodes that share a shard with this node.
	Sharing func() []base.StoreID
	// Silent returns the nodes that do not respond to the operations on their open streams.
	Silent func() []base.StoreID
	// IsDown reports whether the meta leader has said that a node is down.
	IsDown func(base.StoreID) bool
	// OnRetired is called once the address book has a node as retired. It closes the connections of that node.
	OnRetired func(base.StoreID)
	// CheckServing returns an Unavailable status unless this node serves as a member. An RPC that this node sends to itself
	// skips the gRPC server, so it is checked here.
	CheckServing func() error
	// Exit stops the node with an exit code.
	Exit func(code int, err error)

	Clock       clock.Clock
	Logger      *slog.Logger
	Misdirected prometheus.Counter // counts the RPCs that reached the wrong node
}

// Peers calls the other nodes of the cluster by their id.
//
// Another node may have taken over an address. Every RPC therefore names the cluster and the node that it is meant for,
// and any other node rejects it (see rpcserver.Doorman). The rejection says which node is at the address, and Peers
// corrects the address book from it.
type Peers struct {
	PeersConfig
	caller      *rpc.Caller
	identifying sync.Map // the addresses for which Identify has a request in flight
	lastReport  atomic.Int64
}

// Contact identifies a period in which this node has heard a peer without a break.
type Contact struct {
	Incarnation uint64 // of the peer
	Epoch       uint64 // of its support for this node's leases; 0 without leases
}

// NewPeers returns the Peers of a node.
func NewPeers(cfg PeersConfig) *Peers {
	ps := &Peers{PeersConfig: cfg}
	ps.caller = rpc.NewCaller(cfg.Self.Cluster, func(e *rpc.MisdirectedError) {
		ps.Misdirected.Inc()
		if e.Got.Cluster == ps.Self.Cluster {
			ps.Identify(e.Addr)
		}
	})
	return ps
}

// IDs returns the nodes in the address book.
func (ps *Peers) IDs() []base.StoreID { return slices.Collect(maps.Keys(ps.Book.All())) }

// Others returns the addresses of the other nodes that are not fenced. The caller owns the map.
func (ps *Peers) Others() map[base.StoreID]string {
	others := ps.Book.All()
	delete(others, ps.Self.Store)
	return others
}

// Addresses returns the addresses of this node and of the others, in their form in protobuf messages.
func (ps *Peers) Addresses() map[uint64]string {
	out := map[uint64]string{uint64(ps.Self.Store): ps.Self.Addr}
	for id, addr := range ps.Others() {
		out[uint64(id)] = addr
	}
	return out
}

// To returns a connection to a node at a given address. If none can be made, its calls fail with Unavailable.
func (ps *Peers) To(p NodeAddr) grpc.ClientConnInterface {
	cc, err := ps.Conns.To(p.Addr)
	if err != nil {
		return noConn{err}
	}
	return ps.caller.To(cc, p.ID)
}

// noConn stands for a connection that could not be made. It is also the error of all its calls.
type noConn struct{ error }

func (c noConn) GRPCStatus() *status.Status { return status.New(codes.Unavailable, c.Error()) }

func (c noConn) Invoke(context.Context, string, any, any, ...grpc.CallOption) error { return c }

func (c noConn) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, c
}

// Dial returns a connection to a node in the address book.
func (ps *Peers) Dial(id base.StoreID) (grpc.ClientConnInterface, error) {
	return ps.dial(ps.Conns, id)
}

// DialSnapshots is like Dial, but it returns the connection for Raft snapshots.
func (ps *Peers) DialSnapshots(id base.StoreID) (grpc.ClientConnInterface, error) {
	return ps.dial(ps.SnapshotConns, id)
}

func (ps *Peers) dial(pool *ConnPool, id base.StoreID) (grpc.ClientConnInterface, error) {
	cc, err := ps.conn(pool, id)
	if err != nil {
		return nil, err
	}
	return ps.caller.To(cc, id), nil
}

func (ps *Peers) conn(pool *ConnPool, id base.StoreID) (*rpc.Conn, error) {
	addr, ok := ps.Book.Addr(id)
	if !ok {
		return nil, fmt.Errorf("address of %s is unknown", id)
	}
	return pool.To(addr)
}

// Internal returns a client for the InternalService of another node. If its address is unknown, the calls fail with Unavailable.
func (ps *Peers) Internal(id base.StoreID) pb.InternalServiceClient {
	cc, err := ps.Dial(id)
	if err != nil {
		cc = noConn{err}
	}
	return pb.NewInternalServiceClient(cc)
}

// InternalAt is like Internal, but it uses the given address.
func (ps *Peers) InternalAt(p NodeAddr) pb.InternalServiceClient {
	return pb.NewInternalServiceClient(ps.To(p))
}

// InternalOf is like Internal, but id may also be this node.
func (ps *Peers) InternalOf(id base.StoreID) pb.InternalServiceClient {
	if id == ps.Self.Store {
		return ps.InternalAt(NodeAddr{id, ps.Self.Addr})
	}
	return ps.Internal(id)
}

// OpenStream opens a batched stream of operations to another node, for the router.
func (ps *Peers) OpenStream(ctx context.Context, to base.StoreID) (mux.FrameStream, error) {
	cc, err := ps.conn(ps.Conns, to)
	if err != nil {
		return nil, err
	}
	if cc.GetState() == connectivity.TransientFailure {
		cc.ResetConnectBackoff() // helps the next attempt; mux.Mux has a backoff of its own
	}
	stream, err := rpc.OpenBatch(ctx, ps.caller.To(cc, to), rpc.ClassNode)
	if err != nil {
		ps.noteFailure(to) // the pool does not see a timeout, because mux.Mux cancels the call
		return nil, err
	}
	return stream, nil
}

// Responds reports whether the expected node of this cluster responds at an address within ProbeTimeout.
func (ps *Peers) Responds(ctx context.Context, p NodeAddr) bool {
	ctx, cancel := context.WithTimeout(ctx, ProbeTimeout)
	defer cancel()
	st, err := ps.Conns.NodeStatus(ctx, p.Addr)
	return err == nil && st.ClusterId == ps.Self.Cluster.String() && base.StoreID(st.NodeId) == p.ID
}

// WhyNoNewConnection opens a connection to a peer and closes it again. It returns the reason if that fails, and otherwise "".
// An existing connection does not show that a new one would work: it survives changes to certificates, firewalls and DNS.
func (ps *Peers) WhyNoNewConnection(ctx context.Context, addr string) string {
	const roundTrips = 3 // TCP, TLS and the RPC
	ctx, cancel := context.WithTimeout(ctx, roundTrips*ProbeTimeout)
	defer cancel()
	pool := NewConnPool(ps.Conns.Options)
	defer pool.Close()
	cc, err := pool.To(addr)
	if err != nil {
		return verdict.NoNewConnection + err.Error()
	}
	// An RPC of InternalService gets one of the connection slots that the peer reserves for nodes.
	_, err = pb.NewInternalServiceClient(cc).Ping(ctx, &pb.PingRequest{ClusterId: ps.Self.Cluster[:]})
	s := status.Convert(err)
	if cause := verdict.TLSCause(s.Message()); cause != "" {
		return verdict.NoNewConnection + cause
	}
	if gotNoResponse(err) {
		return verdict.NoNewConnection + s.Message()
	}
	return "" // any response counts: the peer may be starting, or run a release without Ping
}

// Redial makes the connections to an address reconnect now. Call it when the node at that address has connected to this
// node. The pools would otherwise report that node as down until their backoff ends.
func (ps *Peers) Redial(addr string) {
	ps.Conns.redial(addr)
	ps.SnapshotConns.redial(addr)
}

// LastReport returns the time of the boot clock at which the meta leader last accepted a report of this node, or 0.
func (ps *Peers) LastReport() time.Duration { return time.Duration(ps.lastReport.Load()) }

// NoteReport records that the meta leader has just accepted a report of this node.
func (ps *Peers) NoteReport() { ps.lastReport.Store(int64(max(ps.Clock.Boot(), 1))) }
