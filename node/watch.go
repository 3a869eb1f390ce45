package node

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/node/watch"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/transport"
)

func newWatches(m *member) *watch.Service {
	return watch.New(watch.Config{
		Cluster: m.cluster, Node: m.self, Store: m.store, Router: m.router, Gate: m.gate, Clock: m.clock, CreatedMS: m.createdMS,
		Peers: m.peers.IDs, Dial: m.peers.Dial,
		// A watch keeps a call open on the connection to each peer, and other calls need room there.
		MaxWatches: int(min(m.n.memory.calls/2, 10_000)), MaxUnsentBytes: m.n.memory.answers / 4,
		Gone: m.n.intake.Gone, Logger: m.log, Registerer: m.n.reg,
	})
}

// createdMS returns the time of the cluster's init. The record never changes, so a local replica of the meta shard may answer
// without a quorum.
func (m *member) createdMS(ctx context.Context) (uint64, error) {
	if _, v, ok, err := m.n.eng.Get(placement.ClusterKey(), nil); err == nil && ok {
		c, err := placement.DecodeCluster(v)
		return c.CreatedMS, err
	}
	c, err := m.dir.Cluster(ctx)
	return c.CreatedMS, err
}

// watchService passes the calls of watches on to the member.
type watchService struct {
	pb.UnimplementedWatchServiceServer
	n *Node
}

// Watch implements WatchService.
func (s watchService) Watch(req *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.WatchResponse]) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	g := &streamGuard{n: s.n, ctx: stream.Context()}
	allowed := func() error { return g.mayWatch(req) }
	if err := allowed(); err != nil {
		return err
	}
	who := g.rights().pass.who
	done, err := s.n.quotas.call(who, req)
	if err != nil {
		return err
	}
	defer done()
	return m.watches.Watch(req, stream, watch.Caller{Name: who.Name(), Principal: who.Principal, Allowed: allowed})
}

// mayWatch decides by the access document and the token as they are now.
func (g *streamGuard) mayWatch(req *pb.WatchRequest) (err error) {
	r := g.rights()
	p := r.pass
	if r.err != nil {
		err = endOfRights(r.err)
		g.n.audit.refused(p.who, pb.WatchService_Watch_FullMethodName, err)
		return err
	}
	if p.free() {
		return nil
	}
	if d := deniedRange(p.rights, access.Watch, req.Start, req.End); d.verb != 0 {
		err = &keyError{transport.WithOutcome(codes.PermissionDenied, transport.NotDone, p.set.Denied(p.who.Principal, d.verb, d.on)), d}
		g.n.audit.called(g.ctx, p, pb.WatchService_Watch_FullMethodName, req, nil, err, 0)
	}
	return err
}

// ListWatches implements WatchService.
func (s watchService) ListWatches(ctx context.Context, req *pb.ListWatchesRequest) (*pb.ListWatchesResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return m.watches.ListWatches(ctx, req), nil
}

// registerWatches adds both services. The generated handler of PollChanges would want the events copied into a message.
func registerWatches(n *Node) {
	pb.RegisterWatchServiceServer(n.server, watchService{n: n})
	poll := func(ctx context.Context, req any) (any, error) {
		m, err := n.needMember()
		if err != nil {
			return nil, err
		}
		return m.watches.PollChanges(ctx, req.(*pb.PollChangesRequest))
	}
	desc := pb.WatchPeerService_ServiceDesc
	desc.Methods = []grpc.MethodDesc{{
		MethodName: "PollChanges",
		Handler: func(_ any, ctx context.Context, decode func(any) error, chain grpc.UnaryServerInterceptor) (any, error) {
			req := &pb.PollChangesRequest{}
			if err := decode(req); err != nil {
				return nil, err
			}
			return chain(ctx, req, &grpc.UnaryServerInfo{FullMethod: pb.WatchPeerService_PollChanges_FullMethodName}, poll)
		},
	}}
	n.server.RegisterService(&desc, nil)
}
