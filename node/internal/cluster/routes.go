package cluster

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/members"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/stores"
	"github.com/shardd/shardd/router"
)

// ShardReports is what the nodes have reported about their replicas. Its methods must not wait for the placement driver.
type ShardReports interface {
	// Descriptor returns the newest reported descriptor of a shard.
	Descriptor(base.ShardID) (*base.Descriptor, bool)
	// Shards returns the state of each descriptor's shard.
	Shards([]*base.Descriptor) []stores.ShardState
}

// routedStore is the part of shard.Store that Routes uses.
type routedStore interface {
	localReplicas
	DescriptorsFrom(key []byte, limit int, reverse bool) (out []*base.Descriptor)
	Read(op *wire.Op, buf []byte) []byte
}

// RoutesConfig holds the dependencies of [Routes].
type RoutesConfig struct {
	Peers   *Peers
	Meta    *Meta
	Store   routedStore
	Dir     *placement.Directory
	Reports ShardReports      // filled only on the meta leader
	Labels  map[string]string // of this node
}

// Routes finds the shard of a key and the leader of a shard. It implements router.Directory. Routes never looks up the meta
// shard in the shard index, because the index is stored in the meta shard; it asks [Meta] instead.
type Routes struct {
	Self         Self
	cfg          RoutesConfig
	labels       labelCache
	unresponsive unresponsiveMeta
	heard        members.List // from the responses to forwarded lookups
	told         struct {     // to the callers of Lookup
		sync.Mutex
		list    members.List
		changes uint64 // of the addresses and the labels, when list was built
	}
}

// NewRoutes returns the Routes of a node.
func NewRoutes(cfg RoutesConfig) *Routes {
	return &Routes{Self: cfg.Peers.Self, cfg: cfg, labels: labelCache{of: make(map[base.StoreID]map[string]string)}}
}

// Find returns the newest descriptor of a shard that this node can find. It tries the local replica and, on the meta leader,
// the reports of the nodes. If neither has the shard, it falls back on FindInIndex.
func (rt *Routes) Find(ctx context.Context, id base.ShardID) (*base.Descriptor, error) {
	if id == base.MetaShard {
		return rt.cfg.Meta.Desc(), nil
	}
	var best *base.Descriptor
	if d, ok := rt.cfg.Store.Descriptor(id); ok && d != nil {
		best = d
	}
	if _, leads := rt.cfg.Meta.Leads(); leads {
		if d, ok := rt.cfg.Reports.Descriptor(id); ok && (best == nil || d.Epoch.Newer(best.Epoch)) {
			best = d
		}
	}
	if best != nil {
		return best, nil
	}
	return rt.FindInIndex(ctx, id)
}

// FindInIndex searches the shard index for a shard. The index is ordered by key, so beyond its first page the search asks the meta
// leader for the key. It scans the rest only if that fails.
func (rt *Routes) FindInIndex(ctx context.Context, id base.ShardID) (*base.Descriptor, error) {
	for after, size := []byte(nil), firstIndexPage; ; size = indexPage {
		page, next, err := rt.cfg.Dir.ListShards(ctx, after, size)
		if err != nil {
			return nil, DirectoryStatus(err)
		}
		for _, s := range page {
			if s.Desc.Shard == id {
				return s.Desc, nil
			}
		}
		if next == nil {
			return nil, status.Errorf(codes.NotFound, "no shard %s", id)
		}
		if after == nil {
			if start := rt.reportedStart(ctx, id); start != nil {
				return rt.findAt(ctx, id, start)
			}
		}
		after = next
	}
}

// reportedStart returns the start key of a shard according to the meta leader, or nil.
func (rt *Routes) reportedStart(ctx context.Context, id base.ShardID) []byte {
	if d, ok := rt.cfg.Reports.Descriptor(id); ok {
		return d.Start
	}
	routes, _ := rt.forwardLookup(ctx, rt.cfg.Meta.Leader(), 3, &pb.LookupRequest{Key: base.SystemStart(), ShardId: uint64(id)})
	if len(routes) == 0 || routes[0].Desc.Shard != id {
		return nil
	}
	return routes[0].Desc.Start
}

// findAt reads the only place where the index can have a shard, because a shard keeps its start key through splits and merges.
func (rt *Routes) findAt(ctx context.Context, id base.ShardID, start []byte) (*base.Descriptor, error) {
	shards, err := rt.cfg.Dir.Lookup(ctx, start, 1, false)
	if err != nil {
		return nil, DirectoryStatus(err)
	}
	if len(shards) == 0 || shards[0].Desc.Shard != id {
		return nil, status.Errorf(codes.NotFound, "no shard %s", id)
	}
	return shards[0].Desc, nil
}

// findRecorded is like Find, but it ignores the local replica and the reports.
func (rt *Routes) findRecorded(ctx context.Context, id base.ShardID) (*base.Descriptor, error) {
	if id == base.MetaShard {
		return rt.cfg.Meta.Desc(), nil
	}
	read, cancel := context.WithTimeout(ctx, ForwardTimeout)
	defer cancel()
	return rt.FindInIndex(read, id)
}

// LeaderOf returns the presumed leader of a shard, or 0.
func (rt *Routes) LeaderOf(d *base.Descriptor) base.StoreID {
	if d.Shard == base.MetaShard {
		return rt.cfg.Meta.Leader()
	}
	return rt.withLeaders([]*base.Descriptor{d})[0].Leader
}

const (
	lookupLimit    = 16 // routes in a response, unless the request names a limit
	maxLookupLimit = 1024
	firstIndexPage = 256
	indexPage      = 10_000 // shards per read of the index
)

// Nearness ranks a node as a target for this node's reads. This node ranks highest. Any other node ranks by the number of
// labels that it shares with this node.
func (rt *Routes) Nearness(id base.StoreID) int {
	if id == rt.Self.Store {
		return len(rt.cfg.Labels) + 1
	}
	n := 0
	for k, v := range rt.labels.get(id) {
		if own, ok := rt.cfg.Labels[k]; ok && own == v {
			n++
		}
	}
	return n
}

// LearnLabels records the labels of another node.
func (rt *Routes) LearnLabels(id base.StoreID, labels map[string]string) { rt.labels.set(id, labels) }

// Members implements router.MemberDirectory.
func (rt *Routes) Members() []base.StoreID {
	return append(slices.Collect(maps.Keys(rt.cfg.Peers.Others())), rt.Self.Store)
}

// members returns the addresses and labels that this node knows.
func (rt *Routes) members() *members.List {
	rt.labels.set(rt.Self.Store, rt.cfg.Labels)
	told := &rt.told
	told.Lock()
	defer told.Unlock()
	if changes := rt.cfg.Peers.Book.changes.Load() + rt.labels.changes.Load(); changes != told.changes {
		list := make(map[uint64]*pb.Member)
		for id, addr := range rt.cfg.Peers.Addresses() {
			list[id] = &pb.Member{Address: addr, Labels: rt.labels.get(base.StoreID(id))}
		}
		told.list.Set(list)
		told.changes = changes
	}
	return &told.list
}

// RouteService implements the gRPC service of that name.
type RouteService struct {
	pb.UnimplementedRouteServiceServer
	Routes *Routes
}

// Lookup returns the routes from a key on, and the addresses and labels that the caller lacks.
func (s RouteService) Lookup(ctx context.Context, req *pb.LookupRequest) (*pb.LookupResponse, error) {
	rt := s.Routes
	if len(req.Key) == 0 || len(req.Key) > base.MaxKeySize+1 {
		return nil, status.Errorf(codes.InvalidArgument, "lookup: the routing key has %d bytes, but must have 1 to %d",
			len(req.Key), base.MaxKeySize+1)
	}
	routes, err := rt.routesFor(ctx, req)
	if err != nil {
		return nil, DirectoryStatus(err)
	}
	resp := &pb.LookupResponse{}
	if req.KnownMembers != nil {
		resp.Members = rt.members().Since(*req.KnownMembers)
	} else {
		resp.Addresses = rt.cfg.Peers.Addresses()
	}
	for _, r := range routes {
		resp.Routes = append(resp.Routes, &pb.Route{Descriptor_: r.Desc.Append(nil), Leader: uint64(r.Leader)})
	}
	return resp, nil
}

func (rt *Routes) routesFor(ctx context.Context, req *pb.LookupRequest) ([]router.Route, error) {
	limit := min(cmp.Or(int(req.Limit), lookupLimit), maxLookupLimit)
	if req.OwnReplica {
		return rt.readOwnReplica(ctx, req.Key, limit, req.Reverse)
	}
	if req.ShardId != 0 {
		if d, ok := rt.cfg.Reports.Descriptor(base.ShardID(req.ShardId)); ok {
			return []router.Route{{Desc: d}}, nil
		}
	}
	return rt.lookup(ctx, req.Key, limit, req.Reverse, caller.IsForwarded(ctx))
}

// Lookup implements router.Directory.
func (rt *Routes) Lookup(ctx context.Context, key []byte, reverse bool) ([]router.Route, error) {
	return rt.lookup(ctx, key, lookupLimit, reverse, false)
}

// lookup returns the routes from a key on. The meta leader reads the shard index. Any other node asks the meta leader, which
// also knows the leader of each shard from the reports. If the meta leader does not respond, the node reads the index through
// the router. If the meta shard is down, the node uses the descriptors of its own replicas, or else asks the survivors.
func (rt *Routes) lookup(ctx context.Context, key []byte, limit int, reverse, forwarded bool) ([]router.Route, error) {
	if meta := rt.cfg.Meta.Desc(); meta.Contains(key) && !reverse ||
		reverse && bytes.Compare(key, meta.Start) > 0 && bytes.Compare(key, meta.End) <= 0 {
		return []router.Route{{Desc: meta, Leader: rt.cfg.Meta.Leader()}}, nil
	}
	if _, leads := rt.cfg.Meta.Leads(); !leads && !forwarded {
		lead, asked := rt.cfg.Meta.Leader(), rt.cfg.Peers.Clock.Boot()
		if rt.unresponsive.is(lead, asked) {
			if local := rt.cfg.Store.DescriptorsFrom(key, limit, reverse); len(local) > 0 {
				return rt.withLeaders(local), nil
			}
		}
		routes, err := rt.forwardLookup(ctx, lead, 3, &pb.LookupRequest{Key: key, Limit: uint32(limit), Reverse: reverse})
		if err == nil && len(routes) > 0 {
			return routes, nil
		}
		rt.unresponsive.learn(lead, asked, rt.cfg.Peers.Clock.Boot(), err)
	}
	read, cancel := shareOfDeadline(ctx, 2)
	defer cancel()
	if rt.cfg.Meta.Leader() == 0 {
		read, cancel = context.WithTimeout(read, leaderlessWait)
		defer cancel()
	}
	routes, err := rt.readIndex(read, rt.cfg.Dir, key, limit, reverse)
	if err == nil {
		return routes, nil
	}
	if local := rt.cfg.Store.DescriptorsFrom(key, limit, reverse); len(local) > 0 {
		return rt.withLeaders(local), nil
	}
	if routes := rt.askSurvivors(ctx, key, limit, reverse); len(routes) > 0 {
		return routes, nil
	}
	return nil, err
}

func (rt *Routes) readIndex(ctx context.Context, dir *placement.Directory, key []byte, limit int, reverse bool) ([]router.Route, error) {
	shards, err := dir.Lookup(ctx, key, limit, reverse)
	if err != nil {
		return nil, err
	}
	descs := make([]*base.Descriptor, len(shards))
	for i := range shards {
		descs[i] = shards[i].Desc
	}
	return rt.withLeaders(descs), nil
}

// withLeaders turns descriptors into routes by adding the leaders that this node knows.
func (rt *Routes) withLeaders(descs []*base.Descriptor) []router.Route {
	states := rt.cfg.Reports.Shards(descs)
	out := make([]router.Route, len(descs))
	for i, d := range descs {
		out[i] = router.Route{Desc: d, Leader: states[i].Leader}
		if lead, term, ok := rt.cfg.Store.Leader(d.Shard); ok && (out[i].Leader == 0 || term > states[i].Term) {
			out[i].Leader = lead
		}
	}
	return out
}

// forwardLookup sends a lookup to another node, as the first of so many attempts that share the deadline.
func (rt *Routes) forwardLookup(ctx context.Context, to base.StoreID, attempts int, req *pb.LookupRequest) ([]router.Route, error) {
	if to == 0 || to == rt.Self.Store {
		return nil, errors.New("leader of the meta shard is unknown")
	}
	cc, err := rt.cfg.Peers.Dial(to)
	if err != nil {
		return nil, err
	}
	ctx, cancel := shareOfDeadline(caller.Forward(ctx), attempts)
	defer cancel()
	req.KnownMembers = new(rt.heard.Digest())
	resp, err := pb.NewRouteServiceClient(cc).Lookup(ctx, req)
	if err != nil {
		return nil, err
	}
	for _, m := range resp.Members.GetChanged() {
		rt.cfg.Peers.LearnAddresses(map[uint64]string{m.NodeId: m.Address})
		if len(m.Labels) > 0 { // the other node may not know them yet
			rt.labels.set(base.StoreID(m.NodeId), m.Labels)
		}
	}
	rt.heard.Apply(resp.Members)
	out := make([]router.Route, 0, len(resp.Routes))
	for _, r := range resp.Routes {
		d, _, err := base.DecodeDescriptor(r.Descriptor_)
		if err != nil {
			return nil, fmt.Errorf("route from %s: %w", to, err)
		}
		out = append(out, router.Route{Desc: d, Leader: base.StoreID(r.Leader)})
	}
	return out, nil
}

// unresponsiveMeta remembers briefly that a lookup at the meta leader has timed out. During that time, lookups are served from
// local replicas where possible. Otherwise each lookup would wait for the hanging node, and operations with short deadlines
// would fail on healthy shards.
type unresponsiveMeta struct {
	leader atomic.Uint64
	until  atomic.Int64 // on the boot clock
}

const (
	// unresponsiveFor is how long a timeout is remembered.
	unresponsiveFor = time.Second
	// unresponsiveAfter is the shortest wait that counts as a timeout. A shorter deadline says nothing about the leader.
	unresponsiveAfter = 50 * time.Millisecond
)

func (s *unresponsiveMeta) is(leader base.StoreID, now time.Duration) bool {
	return leader != 0 && s.leader.Load() == uint64(leader) && time.Duration(s.until.Load()) > now
}

// learn records the result of a lookup at the leader that began at time asked.
func (s *unresponsiveMeta) learn(leader base.StoreID, asked, now time.Duration, err error) {
	if now-asked < unresponsiveAfter {
		return
	}
	if status.Code(err) == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded) {
		s.leader.Store(uint64(leader))
		s.until.Store(int64(now + unresponsiveFor))
	}
}

// shareOfDeadline returns a context for the first of n remaining attempts, with an equal share of the time that is left.
func shareOfDeadline(ctx context.Context, n int) (context.Context, context.CancelFunc) {
	limit := ForwardTimeout
	if d, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(d)/time.Duration(n))
	}
	return context.WithTimeout(ctx, limit)
}

// labelCache holds the labels of all nodes, which clients use to find nearby replicas. It is filled from the meta leader's responses,
// and may be stale.
type labelCache struct {
	changes atomic.Uint64
	mu      sync.Mutex
	of      map[base.StoreID]map[string]string // the inner maps are replaced, never modified
}

func (c *labelCache) set(id base.StoreID, labels map[string]string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !maps.Equal(c.of[id], labels) {
		c.of[id] = maps.Clone(labels)
		c.changes.Add(1)
	}
}

func (c *labelCache) get(id base.StoreID) map[string]string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.of[id]
}
