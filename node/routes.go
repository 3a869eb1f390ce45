package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/router"
)

// routes finds shards and who leads them. It is the Directory of the node's router. It never looks up the meta shard in the
// index, which lies there itself; see metaShard.
type routes struct {
	m            *member
	unresponsive unresponsiveMeta
}

// find returns the newest descriptor of a shard that this node can find. It looks at the local replica and, on the meta
// leader, at the reports. Otherwise it walks the index, which is ordered by keys and not by ids.
func (rt *routes) find(ctx context.Context, id base.ShardID) (*base.Descriptor, error) {
	m := rt.m
	if id == base.MetaShard {
		return m.meta.desc(), nil
	}
	var best *base.Descriptor
	if d, ok := m.store.Descriptor(id); ok && d != nil {
		best = d
	}
	if _, leads := m.meta.leads(); leads {
		if d, ok := m.reports.view.Descriptor(id); ok && (best == nil || d.Epoch.Newer(best.Epoch)) {
			best = d
		}
	}
	if best != nil {
		return best, nil
	}
	return rt.findInIndex(ctx, id)
}

// findInIndex finds a shard in the index.
func (rt *routes) findInIndex(ctx context.Context, id base.ShardID) (*base.Descriptor, error) {
	for after := []byte(nil); ; {
		page, next, err := rt.m.dir.ListShards(ctx, after, maxListPage)
		if err != nil {
			return nil, directoryStatus(err)
		}
		for _, s := range page {
			if s.Desc.Shard == id {
				return s.Desc, nil
			}
		}
		if after = next; next == nil {
			return nil, status.Errorf(codes.NotFound, "no shard %s", id)
		}
	}
}

func (rt *routes) findRecorded(ctx context.Context, id base.ShardID) (*base.Descriptor, error) {
	if id == base.MetaShard {
		return rt.m.meta.desc(), nil
	}
	read, cancel := context.WithTimeout(ctx, forwardTimeout)
	defer cancel()
	return rt.findInIndex(read, id)
}

// leaderOf returns the node that is thought to lead a shard, 0 if nothing is known.
func (rt *routes) leaderOf(d *base.Descriptor) base.StoreID {
	if d.Shard == base.MetaShard {
		return rt.m.meta.leader()
	}
	return rt.withLeaders([]*base.Descriptor{d})[0].Leader
}

const (
	lookupLimit    = 16
	maxLookupLimit = 1024
	// forwardTimeout bounds one question to the meta leader before the node answers from what it knows.
	forwardTimeout = time.Second
)

type routeService struct {
	pb.UnimplementedRouteServiceServer
	n *Node
}

// Lookup implements RouteService.
func (s *routeService) Lookup(ctx context.Context, req *pb.LookupRequest) (*pb.LookupResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	if len(req.Key) == 0 || len(req.Key) > base.MaxKeySize+1 {
		return nil, status.Errorf(codes.InvalidArgument, "look up: routing key of %d bytes, want 1 to %d",
			len(req.Key), base.MaxKeySize+1)
	}
	limit := int(req.Limit)
	if limit == 0 {
		limit = lookupLimit
	}
	routes, err := m.routes.lookup(ctx, req.Key, min(limit, maxLookupLimit), req.Reverse, caller.IsForwarded(ctx))
	if err != nil {
		return nil, directoryStatus(err)
	}
	m.labels.refresh(ctx)
	resp := &pb.LookupResponse{Addresses: map[uint64]string{uint64(m.self): m.n.addr}, Labels: m.labels.all()}
	for _, r := range routes {
		resp.Routes = append(resp.Routes, &pb.Route{Descriptor_: r.Desc.Append(nil), Leader: uint64(r.Leader)})
	}
	for id, addr := range m.addresses.all() {
		resp.Addresses[uint64(id)] = addr
	}
	return resp, nil
}

// Lookup implements router.Directory.
func (rt *routes) Lookup(ctx context.Context, key []byte, reverse bool) ([]router.Route, error) {
	return rt.lookup(ctx, key, lookupLimit, reverse, false)
}

// lookup finds shards. The leader of the meta shard reads the index. Other nodes ask that leader, who also knows from the
// reports who leads which shard. If it does not answer, they read the index through the router. If the meta shard is
// down, they use the descriptors of their own replicas.
func (rt *routes) lookup(ctx context.Context, key []byte, limit int, reverse, hop bool) ([]router.Route, error) {
	m := rt.m
	if meta := m.meta.desc(); meta.Contains(key) && !reverse ||
		reverse && bytes.Compare(key, meta.Start) > 0 && bytes.Compare(key, meta.End) <= 0 {
		return []router.Route{{Desc: meta, Leader: m.meta.leader()}}, nil
	}
	if _, leads := m.meta.leads(); !leads && !hop {
		lead, asked := m.meta.leader(), m.clock.Boot()
		if rt.unresponsive.is(lead, asked) {
			if local := rt.localDescs(key, limit, reverse); len(local) > 0 {
				return rt.withLeaders(local), nil
			}
		}
		routes, err := rt.forwardLookup(ctx, lead, key, limit, reverse)
		if err == nil && len(routes) > 0 {
			return routes, nil
		}
		rt.unresponsive.learn(lead, asked, m.clock.Boot(), err)
	}
	read, cancel := shareOfDeadline(ctx, 2)
	defer cancel()
	shards, err := m.dir.Lookup(read, key, limit, reverse)
	if err == nil {
		descs := make([]*base.Descriptor, len(shards))
		for i := range shards {
			descs[i] = shards[i].Desc
		}
		return rt.withLeaders(descs), nil
	}
	if local := rt.localDescs(key, limit, reverse); len(local) > 0 {
		return rt.withLeaders(local), nil
	}
	return nil, err
}

// withLeaders makes routes of descriptors, with the leaders that this node knows.
func (rt *routes) withLeaders(descs []*base.Descriptor) []router.Route {
	states := rt.m.reports.view.Shards(descs)
	out := make([]router.Route, len(descs))
	for i, d := range descs {
		out[i] = router.Route{Desc: d, Leader: states[i].Leader}
		if lead, term, ok := rt.m.store.Leader(d.Shard); ok && (out[i].Leader == 0 || term > states[i].Term) {
			out[i].Leader = lead
		}
	}
	return out
}

func (rt *routes) forwardLookup(ctx context.Context, lead base.StoreID, key []byte, limit int, reverse bool) (
	[]router.Route, error) {
	m := rt.m
	if lead == 0 || lead == m.self {
		return nil, errors.New("leader of the meta shard is unknown")
	}
	addr, ok := m.addresses.Addr(lead)
	if !ok {
		return nil, fmt.Errorf("address of %s is unknown", lead)
	}
	cc, err := m.peers.to(nodeAddr{lead, addr})
	if err != nil {
		return nil, err
	}
	ctx, cancel := shareOfDeadline(caller.Forward(ctx), 3)
	defer cancel()
	resp, err := pb.NewRouteServiceClient(cc).Lookup(ctx, &pb.LookupRequest{
		Key: key, Limit: uint32(limit), Reverse: reverse,
	})
	if err != nil {
		return nil, err
	}
	m.peers.learnAddresses(addressMap(resp.Addresses))
	for id, l := range resp.Labels {
		m.labels.learn(base.StoreID(id), l.GetLabels())
	}
	out := make([]router.Route, 0, len(resp.Routes))
	for _, r := range resp.Routes {
		d, _, err := base.DecodeDescriptor(r.Descriptor_)
		if err != nil {
			return nil, fmt.Errorf("route from %s: %w", lead, err)
		}
		out = append(out, router.Route{Desc: d, Leader: base.StoreID(r.Leader)})
	}
	return out, nil
}

// localDescs returns the descriptors of local replicas that follow the key without a gap.
func (rt *routes) localDescs(key []byte, limit int, reverse bool) []*base.Descriptor {
	var all []*base.Descriptor
	for _, s := range rt.m.store.Summaries() {
		if s.Desc != nil {
			all = append(all, s.Desc)
		}
	}
	slices.SortFunc(all, func(a, b *base.Descriptor) int { return bytes.Compare(a.Start, b.Start) })
	if reverse {
		slices.Reverse(all)
	}
	var out []*base.Descriptor
	for _, d := range all {
		var follows bool
		switch {
		case len(out) == 0 && !reverse:
			follows = d.Contains(key)
		case len(out) == 0:
			follows = bytes.Compare(d.Start, key) < 0 && bytes.Compare(key, d.End) <= 0
		case !reverse:
			follows = bytes.Equal(out[len(out)-1].End, d.Start)
		default:
			follows = bytes.Equal(out[len(out)-1].Start, d.End)
		}
		if follows && len(out) < limit {
			out = append(out, d)
		} else if len(out) > 0 {
			break
		}
	}
	return out
}

// unresponsiveMeta remembers for a short time that the leader of the meta shard has let a look-up time out. Meanwhile
// look-ups are answered from local replicas that hold the key. Without this, each look-up would wait for the hanging
// node, and operations with short deadlines would fail on healthy shards.
type unresponsiveMeta struct {
	leader atomic.Uint64
	until  atomic.Int64 // on the boot clock
}

const (
	// unresponsiveFor is how long that is remembered. The next look-up afterwards asks the leader again.
	unresponsiveFor = time.Second
	// unresponsiveAfter is the least time that the leader must have had. A shorter deadline proves nothing.
	unresponsiveAfter = 50 * time.Millisecond
)

func (s *unresponsiveMeta) is(leader base.StoreID, now time.Duration) bool {
	return leader != 0 && s.leader.Load() == uint64(leader) && time.Duration(s.until.Load()) > now
}

// learn takes the outcome of a look-up at the leader. asked is when it began.
func (s *unresponsiveMeta) learn(leader base.StoreID, asked, now time.Duration, err error) {
	if now-asked < unresponsiveAfter {
		return
	}
	if status.Code(err) == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded) {
		s.leader.Store(uint64(leader))
		s.until.Store(int64(now + unresponsiveFor))
	}
}

// shareOfDeadline bounds one of several attempts, of which n are left, so that each gets its part of the deadline.
func shareOfDeadline(ctx context.Context, n int) (context.Context, context.CancelFunc) {
	limit := forwardTimeout
	if d, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(d)/time.Duration(n))
	}
	return context.WithTimeout(ctx, limit)
}
