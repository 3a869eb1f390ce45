package views

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"sort"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// maxUndivided is the most nodes that all get the whole plan. Their parts would hardly be smaller.
	maxUndivided = 3
	// maxListedNodes is the most nodes that a part lists. A view on more nodes is renewed and closed at all nodes.
	maxListedNodes = 32
	// locateAhead is how many shards of a range a node fetches from another's part at a time.
	locateAhead = 16
	// maxLocatedBytes bounds the shards of other parts that a node keeps for one view. Each takes shardOverhead beyond its encoding.
	maxLocatedBytes = 256 << 10
	shardOverhead   = 200
	// routeTimeout is how long a search for a shard waits for the meta shard, and for the replicas, before it asks all nodes (L3).
	routeTimeout = 250 * time.Millisecond
	// gatherAtOnce bounds the parts that are in flight while a node puts a plan together.
	gatherAtOnce = 100
)

// plan is a whole ViewPlan or a part of one, with what follows from it.
//
// A node's part has the shards of its copy. So a shard's entry lasts exactly as long as some copy of the shard, and the view depends
// on no other node. To read any other shard, a node fetches the entry from the shard's present replicas, or from all nodes if the
// shard has moved. A node without a copy has a part without shards. The coordinator keeps the whole plan, but only as a cache.
type plan struct {
	*pb.ViewPlan
	spans wire.Spans
	nodes []base.StoreID // with a copy; empty in a part that does not list them

	mu struct {
		sync.Mutex
		located []*pb.ViewShard // from the parts of other nodes, in key order
		bytes   int
	}
}

func newPlan(p *pb.ViewPlan) *plan {
	nodes := make(map[base.StoreID]bool)
	add := func(some []uint64) {
		for _, n := range some {
			nodes[base.StoreID(n)] = true
		}
	}
	add(p.Nodes)
	if p.TotalShards == 0 {
		for _, sh := range p.Shards {
			add(sh.Nodes)
		}
	}
	return &plan{ViewPlan: p, spans: spansOf(p.Ranges), nodes: slices.Sorted(maps.Keys(nodes))}
}

func (p *plan) isPart() bool { return p.TotalShards > 0 }

// size returns the number of shards in the view.
func (p *plan) size() uint32 { return cmp.Or(p.TotalShards, uint32(len(p.Shards))) }

// header returns a part without shards.
func (p *plan) header() *pb.ViewPlan {
	h := &pb.ViewPlan{ViewId: p.ViewId, Owner: p.Owner, Principal: p.Principal, TtlMs: p.TtlMs, Ranges: p.Ranges, Due: p.Due, TotalShards: p.size()}
	if len(p.nodes) <= maxListedNodes {
		for _, n := range p.nodes {
			h.Nodes = append(h.Nodes, uint64(n))
		}
	}
	return h
}

// divide returns the part of each node, given the number of its copies. It encodes each shard only once, which saves most of the
// time of a large plan (BenchmarkPlanOfAMillionShards).
func divide(header *pb.ViewPlan, shards []*pb.ViewShard, copies map[base.StoreID]int) (map[base.StoreID]*pb.PublishPlanRequest, error) {
	const usualBytes = 64
	reqs := make(map[base.StoreID]*pb.PublishPlanRequest)
	for node, n := range copies {
		reqs[node] = &pb.PublishPlanRequest{Plan: header, EncodedShards: make([]byte, 0, n*usualBytes)}
	}
	var one pb.ViewPlan
	var encoded []byte
	for i, sh := range shards {
		var err error
		one.Shards = shards[i : i+1]
		encoded, err = proto.MarshalOptions{}.MarshalAppend(encoded[:0], &one)
		if err != nil {
			return nil, err
		}
		for _, node := range sh.Nodes {
			req := reqs[base.StoreID(node)]
			req.EncodedShards = append(req.EncodedShards, encoded...)
		}
	}
	return reqs, nil
}

// decodePlan returns the plan or the part in a request.
func decodePlan(req *pb.PublishPlanRequest) (*plan, error) {
	if req.Plan.TotalShards == 0 {
		return newPlan(req.Plan), nil
	}
	part := &pb.ViewPlan{}
	if err := proto.Unmarshal(req.EncodedShards, part); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "shards of the plan: %v", err)
	}
	proto.Merge(part, req.Plan)
	slices.SortFunc(part.Shards, func(a, b *pb.ViewShard) int { return byPosition(a, b.Position) })
	return newPlan(part), nil
}

// at returns the shard at a position of the whole plan, or nil if p does not have it.
func (p *plan) at(position uint32) *pb.ViewShard {
	i, ok := int(position), position < p.size()
	if p.isPart() {
		i, ok = slices.BinarySearchFunc(p.Shards, position, byPosition)
	}
	if !ok {
		return nil
	}
	return p.Shards[i]
}

func byPosition(sh *pb.ViewShard, position uint32) int { return cmp.Compare(sh.Position, position) }

// first returns the shard in which a scan of span begins. It is nil if p lacks that shard, or the view does not have all of span.
func (p *plan) first(span wire.Span, reverse bool) *pb.ViewShard {
	if !p.spans.Covers(span) {
		return nil
	}
	return firstOf(p.Shards, span, reverse)
}

func firstOf(shards []*pb.ViewShard, span wire.Span, reverse bool) *pb.ViewShard {
	shards = overlapping(shards, span)
	switch last := len(shards) - 1; {
	case last < 0:
	case reverse && bytes.Compare(shards[last].End, span.End) >= 0:
		return shards[last]
	case !reverse && bytes.Compare(shards[0].Start, span.Start) <= 0:
		return shards[0]
	}
	return nil
}

// overlapping returns those of some shards in key order that have keys of span.
func overlapping(shards []*pb.ViewShard, span wire.Span) []*pb.ViewShard {
	shards = shards[sort.Search(len(shards), func(i int) bool { return bytes.Compare(shards[i].End, span.Start) > 0 }):]
	return shards[:sort.Search(len(shards), func(i int) bool { return bytes.Compare(shards[i].Start, span.End) >= 0 })]
}

// firstLocated is first for the shards of other parts.
func (p *plan) firstLocated(span wire.Span, reverse bool) *pb.ViewShard {
	p.mu.Lock()
	defer p.mu.Unlock()
	return firstOf(p.mu.located, span, reverse)
}

func (p *plan) addLocated(shards []*pb.ViewShard) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.bytes > maxLocatedBytes {
		p.mu.located, p.mu.bytes = nil, 0
	}
	for _, sh := range shards {
		if i, known := slices.BinarySearchFunc(p.mu.located, sh.Position, byPosition); !known {
			p.mu.located = slices.Insert(p.mu.located, i, sh)
			p.mu.bytes += shardOverhead + proto.Size(sh)
		}
	}
}

// holders returns the nodes that may have a copy of a view.
func (s *Service) holders(p *plan) []base.StoreID {
	if len(p.nodes) == 0 {
		return s.allNodes()
	}
	return slices.Clone(p.nodes)
}

// locate returns the shard in which a scan of span begins, from whichever part has it.
func (s *Service) locate(ctx context.Context, p *plan, span wire.Span, reverse bool) (*pb.ViewShard, error) {
	if !p.spans.Covers(span) {
		return nil, status.Error(codeNoCopy, notCopied)
	}
	sh := cmp.Or(firstOf(p.Shards, span, reverse), p.firstLocated(span, reverse))
	if sh != nil {
		return sh, nil
	}
	req := &pb.FetchPlanRequest{ViewId: p.ViewId, Start: span.Start, End: span.End, Reverse: reverse, Limit: locateAhead}
	take := func(part *pb.ViewPlan) bool {
		sh = firstOf(part.GetShards(), span, reverse)
		if sh != nil {
			p.addLocated(part.Shards)
		}
		return sh != nil
	}
	routed := s.routedNodes(ctx, span, reverse)
	brief, cancel := context.WithTimeout(ctx, routeTimeout)
	defer cancel()
	err := s.fetch(brief, routed, req, take)
	if err != nil {
		err = s.fetch(ctx, s.holders(p), req, take)
	}
	return sh, err
}

// routedNodes returns the nodes that probably have the shard in which a scan of span begins.
func (s *Service) routedNodes(ctx context.Context, span wire.Span, reverse bool) (nodes []base.StoreID) {
	ctx, cancel := context.WithTimeout(ctx, routeTimeout)
	defer cancel()
	key := span.Start
	if reverse {
		key = keyBelow(span.End)
	}
	rt, err := s.cfg.Router.Locate(ctx, key)
	if err != nil {
		return nil
	}
	for _, rep := range rt.Desc.Replicas {
		nodes = append(nodes, rep.Store)
	}
	return nodes
}

// keyBelow returns a key so close below a bound that a shard hardly ever begins between the two.
func keyBelow(bound []byte) []byte {
	last := len(bound) - 1
	if bound[last] == 0 {
		return bound[:last]
	}
	return slices.Concat(bound[:last], []byte{bound[last] - 1, 0xff, 0xff, 0xff, 0xff})
}

// fetch passes the responses of nodes to take, until that returns true. Otherwise it returns the status for the reader.
func (s *Service) fetch(ctx context.Context, nodes []base.StoreID, req *pb.FetchPlanRequest, take func(*pb.ViewPlan) bool) error {
	var failed failures
	found, responses := false, 0
	callAll(s, bind(s, s.FetchPlan, peerClient.FetchPlan), toEach(nodes, req)).Until(ctx, func(r longjob.Reply[pb.FetchPlanResponse]) bool {
		if r.Err != nil {
			failed = append(failed, r.Err)
			return status.Code(r.Err) == codeClosed
		}
		responses++
		found = take(r.Resp.Plan)
		return found
	})
	if found {
		return nil
	}
	return failed.status(req.ViewId, len(nodes)-responses)
}

// Plan returns the whole plan of a view, which must not be changed. Unless this node has opened the view, it may have to fetch the
// parts of all nodes. Shards costs less.
func (s *Service) Plan(ctx context.Context, id string) (*pb.ViewPlan, error) {
	p, err := s.find(ctx, id)
	if err != nil {
		return nil, err
	}
	if !p.isPart() {
		return p.ViewPlan, nil
	}
	whole, missing := p.header(), p.TotalShards
	whole.TotalShards = 0
	whole.Shards = make([]*pb.ViewShard, missing)
	req := &pb.FetchPlanRequest{ViewId: id, Start: base.UserStart(), End: base.UserEnd(), Limit: missing}
	for nodes := range slices.Chunk(s.holders(p), gatherAtOnce) {
		failure := s.fetch(ctx, nodes, req, func(part *pb.ViewPlan) bool {
			for _, sh := range part.GetShards() {
				if sh.Position < p.TotalShards && whole.Shards[sh.Position] == nil {
					whole.Shards[sh.Position] = sh
					missing--
				}
			}
			return missing == 0
		})
		if failure == nil {
			s.table.cachePlan(newPlan(whole))
			return whole, nil
		}
		if status.Code(err) != codes.Unavailable { // the view is lost only if all nodes say so
			err = failure
		}
	}
	return nil, err
}

// Shards returns the shards of a view's plan that have a range of user keys. They must not be changed.
func (s *Service) Shards(ctx context.Context, id string, start, end []byte) (shards []*pb.ViewShard, _ error) {
	p, err := s.find(ctx, id)
	if err != nil {
		return nil, err
	}
	for left := wire.UserSpan(start, end); bytes.Compare(left.Start, left.End) < 0; {
		sh, err := s.locate(ctx, p, left, false)
		if err != nil {
			return nil, err
		}
		shards = append(shards, sh)
		left.Start = sh.End
	}
	return shards, nil
}
