package node

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/budget"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/node/internal/call/decoding"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/kv/serve"
)

// newServer builds the gRPC server with all services. A service that needs a member returns Unavailable until the node has
// joined.
func (n *Node) newServer() {
	n.late = &lateServices{}
	unary, stream := n.interceptors()
	options := slices.Concat(rpcserver.Options(), n.secure.tls.ServerOptions(), n.memory.serverOptions())
	n.server = newGRPCServer(n.memory.poolSizes, append(options,
		grpc.NumStreamWorkers(rpc.Workers),
		grpc.UnknownServiceHandler(n.late.serve),
		grpc.ChainUnaryInterceptor(unary...),
		grpc.ChainStreamInterceptor(stream...),
	))
	n.health, n.etcdHealth = health.NewServer(), health.NewServer()
	n.setHealth(false)
	n.setLiveness()
	healthpb.RegisterHealthServer(n.server, n.health)
	n.server.RegisterService(n.adminService(), nil)
	n.server.RegisterService(n.internalService(), nil)
	n.server.RegisterService(n.routeService(), nil)
	n.server.RegisterService(n.tunnelService(), nil)
	n.requests.Register(n.server)
	n.calls = n.requests.NewCallService(serve.CallsConfig{
		KV: n.server.bounded(&pb.KVService_ServiceDesc), Unary: unary, Callers: n.auth,
		MaxCalls: int(n.memory.calls / 2), // the stream itself and the client's watches count against the same quota
	})
	pb.RegisterCallServiceServer(n.server, n.calls)
	registerServices(n)
	registerReflection(n.server.Server)
}

// interceptors returns what every call passes, the outermost first. The HTTP API for data uses them too.
func (n *Node) interceptors() ([]grpc.UnaryServerInterceptor, []grpc.StreamServerInterceptor) {
	door := &rpcserver.Doorman{
		Addr: n.addr, Self: n.identity, Refused: n.metrics.misdirected.WithLabelValues("server").Inc,
	}
	doorUnary := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		n.enroller.NoteCall(info.FullMethod)
		return door.Unary(ctx, req, info, next)
	}
	doorStream := func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		n.enroller.NoteCall(info.FullMethod)
		if isForwarded(ss.Context(), info.FullMethod) && !n.rollback.Witnessed() {
			// On a copy from the time when it was alone, this node would acknowledge the write by itself.
			return rpc.WithOutcome(codes.Unavailable, rpc.NotDone, "no other node has checked the data directory of "+n.addr+" yet")
		}
		return door.Stream(srv, ss, info, next)
	}
	unary := []grpc.UnaryServerInterceptor{serve.RepeatOutcomes, n.auth.CertificateUnary, doorUnary}
	if e := n.cfg.Embedding; e != nil && e.IsProgram != nil {
		unary = append(unary, n.admitProgram)
	}
	return append(unary, n.auth.Unary, n.requests.Unary), []grpc.StreamServerInterceptor{n.auth.CertificateStream, doorStream, n.auth.Stream}
}

// isForwarded reports whether another member opens a stream to forward operations to this node.
func isForwarded(ctx context.Context, method string) bool {
	return method == "/"+rpc.OpsService+"/Node" && len(metadata.ValueFromIncomingContext(ctx, rpc.NodeKey)) > 0
}

// grpcServer is a gRPC server that bounds the memory of decoded requests, for every service that is registered with it.
type grpcServer struct {
	*grpc.Server
	// The RPCs between nodes have their own budget, because the requests of clients may wait for them.
	clients, nodes *budget.Pool
}

// maxDecodedBytes bounds the memory of one decoded request beside its keys and values. The largest valid batch needs 48 MiB.
const maxDecodedBytes = 64 << 20

// maxDecodedCalls is maxDecodedBytes for a message of CallService, which no budget counts. It is enough for 10,000 calls.
const maxDecodedCalls = 2 << 20

func newGRPCServer(sizes poolSizes, options []grpc.ServerOption) *grpcServer {
	return &grpcServer{grpc.NewServer(options...), budget.New(sizes.decoded, 0), budget.New(sizes.decodedOfNodes, 0)}
}

// RegisterService implements grpc.ServiceRegistrar.
func (s *grpcServer) RegisterService(desc *grpc.ServiceDesc, impl any) {
	s.Server.RegisterService(s.bounded(desc), impl)
}

func (s *grpcServer) bounded(desc *grpc.ServiceDesc) *grpc.ServiceDesc {
	return decoding.Bound(desc, decoding.Registered, s.limitOf)
}

func (s *grpcServer) limitOf(method string) decoding.Limit {
	limit := decoding.Limit{MaxBytes: maxDecodedBytes, Budget: s.clients, Refuse: func(why error) error {
		switch {
		case why != decoding.ErrBusy:
			return rpc.WithOutcome(codes.InvalidArgument, rpc.NotDone, why.Error())
		case method == pb.KVService_Batch_FullMethodName, method == pb.KVService_Commit_FullMethodName:
			// The request is not decoded, so it may have a request id. An earlier attempt may then have been written (A8).
			return rpc.WithOutcome(codes.ResourceExhausted, rpc.OutcomeUnknown, why.Error()+" (this attempt wrote nothing)")
		}
		return rpc.WithOutcome(codes.ResourceExhausted, rpc.NotDone, why.Error())
	}}
	switch {
	case method == pb.CallService_Calls_FullMethodName:
		limit.MaxBytes = maxDecodedCalls
	case rpcpolicy.Of(method).Allow == rpcpolicy.Nodes:
		limit.Budget = s.nodes
	}
	return limit
}

// methodsOf returns the full names of the methods of a server.
func methodsOf(services map[string]grpc.ServiceInfo) (out []string) {
	for service, info := range services {
		for _, m := range info.Methods {
			out = append(out, "/"+service+"/"+m.Name)
		}
	}
	return out
}

// registerOfMember registers services that a part of the member implements.
func registerOfMember(n *Node, part func(*member) any, services ...grpc.ServiceDesc) {
	for _, desc := range services {
		n.server.RegisterService(n.servedByMember(desc, part, nil, nil), nil)
	}
}

// servedByMember returns a copy of desc whose handlers call a part of the member. While the node is not a serving member, they
// run the interceptors and then reject the call. The exception are the RPCs that package rpcpolicy marks as BeforeJoin, which
// early serves at all times. If check is not nil, it may reject the other unary requests after the interceptors.
func (n *Node) servedByMember(desc grpc.ServiceDesc, part func(*member) any, early any, check func(req any) error) *grpc.ServiceDesc {
	desc.Methods, desc.Streams = slices.Clone(desc.Methods), slices.Clone(desc.Streams)
	for i, method := range desc.Methods {
		beforeJoin := rpcpolicy.Of("/" + desc.ServiceName + "/" + method.MethodName).BeforeJoin
		desc.Methods[i].Handler = func(_ any, ctx context.Context, decode func(any) error,
			chain grpc.UnaryServerInterceptor) (any, error) {
			if beforeJoin {
				return method.Handler(early, ctx, decode, chain)
			}
			var impl any
			m, notServing := n.needMember()
			if notServing == nil {
				if impl = part(m); check == nil {
					return method.Handler(impl, ctx, decode, chain)
				}
			}
			checked := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				return chain(ctx, req, info, func(ctx context.Context, req any) (any, error) {
					var rejected error
					if check != nil {
						rejected = check(req)
					}
					if err := cmp.Or(rejected, notServing); err != nil {
						return nil, err
					}
					return next(ctx, req)
				})
			}
			return method.Handler(impl, ctx, decode, checked)
		}
	}
	for i, stream := range desc.Streams {
		desc.Streams[i].Handler = func(_ any, ss grpc.ServerStream) error {
			m, err := n.needMember()
			if err != nil {
				return err
			}
			return stream.Handler(part(m), ss)
		}
	}
	return &desc
}

// lateServices registers streaming services after the server has started. gRPC requires all services before the start, but the
// transport needs the node ID, which is known only later.
type lateServices struct {
	mu      sync.RWMutex
	streams map[string]lateStream
}

type lateStream struct {
	handler grpc.StreamHandler
	impl    any
}

// RegisterService implements grpc.ServiceRegistrar for services that have streams only.
func (l *lateServices) RegisterService(desc *grpc.ServiceDesc, impl any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.streams == nil {
		l.streams = make(map[string]lateStream)
	}
	for _, s := range desc.Streams {
		l.streams["/"+desc.ServiceName+"/"+s.StreamName] = lateStream{s.Handler, impl}
	}
}

// methods returns the full names of the registered streams.
func (l *lateServices) methods() []string {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return slices.Sorted(maps.Keys(l.streams))
}

func (l *lateServices) serve(_ any, ss grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(ss)
	l.mu.RLock()
	ready := l.streams != nil
	s, ok := l.streams[method]
	l.mu.RUnlock()
	switch {
	case ok:
		return s.handler(s.impl, ss)
	case !ready:
		return rpc.WithOutcome(codes.Unavailable, rpc.NotDone, method+": "+membership.WaitingText)
	}
	return status.Errorf(codes.Unimplemented, "unknown method %s", method)
}

// needMember returns the running member, or an Unavailable status that says why the node does not serve.
func (n *Node) needMember() (*member, error) {
	m := n.member.Load()
	switch {
	case n.stopping.Load():
		return nil, rpc.WithOutcome(codes.Unavailable, rpc.NotDone, "node "+n.addr+" is stopping")
	case m == nil:
		return nil, rpc.WithOutcome(codes.Unavailable, rpc.NotDone, "node "+n.addr+": "+n.waiting())
	}
	return m, nil
}

// checkServing is needMember for callers that already have their part of the member.
func (n *Node) checkServing() error {
	_, err := n.needMember()
	return err
}

// waiting returns what the node is waiting for, or "" once it is a member.
func (n *Node) waiting() string {
	if n.member.Load() != nil {
		return ""
	}
	return n.enroller.Waiting()
}
