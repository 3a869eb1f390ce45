package serve

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
)

// CallsConfig says how the calls on the streams of CallService are served. All fields are required.
type CallsConfig struct {
	// KV describes KVService as the gRPC server has registered it, with the limits on decoding.
	KV *grpc.ServiceDesc
	// Unary has the gRPC server's interceptors, the outermost first.
	Unary   []grpc.UnaryServerInterceptor
	Callers Callers
	// MaxCalls bounds the open calls of one stream.
	MaxCalls int
}

// Callers knows who the client of a stream is. A stream outlives tokens and versions of the access document.
type Callers interface {
	// RememberToken returns a context for calls that all have one token, which then need not be verified for each of them.
	RememberToken(context.Context) context.Context
	// MayCall reports whether the caller could open a stream now.
	MayCall(context.Context) bool
}

// CallService implements the gRPC service of that name: it runs the handlers of KVService for calls that share a stream.
type CallService struct {
	pb.UnimplementedCallServiceServer
	cfg      CallsConfig
	srv      *Server
	kv       *kvService
	handlers map[pb.Call_Method]grpc.MethodHandler
	clients  atomic.Int32
	nodes    atomic.Pointer[liveNodes]
	work     chan func()  // to a worker that waits; unbuffered
	workers  atomic.Int32 // that wait for more work when they have finished
}

// liveNodes is an immutable list of nodes.
type liveNodes struct {
	list     []*pb.LiveNode
	replaced chan struct{} // closed when there is a newer list
}

// NewCallService returns the service. Its streams end as the Server stops.
func (s *Server) NewCallService(cfg CallsConfig) *CallService {
	c := &CallService{cfg: cfg, srv: s, kv: &kvService{s: s}, handlers: make(map[pb.Call_Method]grpc.MethodHandler)}
	c.work = make(chan func())
	c.nodes.Store(&liveNodes{replaced: make(chan struct{})})
	for number, name := range pb.Call_Method_name {
		name = strings.ReplaceAll(strings.TrimPrefix(name, "METHOD_"), "_", "")
		for _, m := range cfg.KV.Methods {
			if strings.EqualFold(m.MethodName, name) {
				c.handlers[pb.Call_Method(number)] = m.Handler
			}
		}
	}
	return c
}

// SetLiveNodes tells the clients of all streams about the live nodes, if they have changed. It takes over the list, and must not be
// called concurrently.
func (c *CallService) SetLiveNodes(list []*pb.LiveNode) {
	slices.SortFunc(list, func(a, b *pb.LiveNode) int { return cmp.Compare(a.Id, b.Id) })
	old := c.nodes.Load()
	if slices.EqualFunc(list, old.list, func(a, b *pb.LiveNode) bool { return a.Id == b.Id && a.Address == b.Address }) {
		return
	}
	c.nodes.Store(&liveNodes{list: list, replaced: make(chan struct{})})
	close(old.replaced)
}

func (c *CallService) describe(m *Member, nodes *liveNodes) *pb.ClusterNodes {
	return &pb.ClusterNodes{ClusterId: m.Cluster.String(), NodeId: uint64(m.Node), Nodes: nodes.list, Clients: uint32(c.clients.Load())}
}

// run starts a call on a goroutine that has no other. As in gRPC, up to rpc.Workers of them stay until the Server stops, because a new
// goroutine and its stack take about a seventh of the CPU time of a get. Only a stream that counts among Server.readers may call it.
func (c *CallService) run(call func()) {
	select {
	case c.work <- call:
		return
	default:
	}
	stays := c.workers.Load() < rpc.Workers
	if stays {
		c.workers.Add(1)
	}
	c.srv.readers.Go(func() {
		ctxutil.GrowStack()
		call()
		for call = nil; stays; {
			select {
			case next := <-c.work:
				next()
			case <-c.srv.refuse:
				return
			}
		}
	})
}

// intercept passes a call through the interceptors.
func (c *CallService) intercept(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	for _, intercept := range slices.Backward(c.cfg.Unary) {
		inner := next
		next = func(ctx context.Context, req any) (any, error) { return intercept(ctx, req, info, inner) }
	}
	return next(ctx, req)
}

// Calls implements CallService.
func (c *CallService) Calls(stream pb.CallService_CallsServer) error {
	s := c.srv
	m, err := s.cfg.Member()
	if err != nil {
		return err
	}
	s.calls.enter()
	defer s.calls.leave()
	s.readers.Add(1) // for the calls
	defer s.readers.Done()
	c.clients.Add(1)
	defer c.clients.Add(-1)

	ctx, cancel := context.WithCancel(stream.Context())
	st := newCallStream(ctx, c, m, stream)
	defer st.abandon()
	defer cancel()
	// The reader ends when this handler has returned, or before; Wait joins it.
	s.readers.Go(func() {
		err := st.read()
		st.mu.Lock()
		st.mu.readErr = err
		st.mu.Unlock()
		ctxutil.Poke(st.wake)
	})
	return st.write()
}
