package node

import (
	"cmp"
	"container/heap"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/control"
	"github.com/shardd/shardd/node/internal/shardops"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

const (
	listPage    = 1000
	maxListPage = 10_000
)

// ListShards implements AdminService.
func (s *adminService) ListShards(ctx context.Context, req *pb.ListShardsRequest) (*pb.ListShardsResponse, error) {
	return callMetaLeader(ctx, s.n, req, listShards, pb.AdminServiceClient.ListShards)
}

func listShards(ctx context.Context, m *member, req *pb.ListShardsRequest) (*pb.ListShardsResponse, error) {
	limit := int(req.Limit)
	if limit == 0 {
		limit = listPage
	}
	page, next, err := m.dir.ListShards(ctx, req.After, min(limit, maxListPage))
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp := &pb.ListShardsResponse{Next: next}
	for _, info := range m.shardInfos(page) {
		resp.Shards = append(resp.Shards, info.proto())
	}
	m.plan.DescribeShards(resp.Shards, m.clock.Boot())
	return resp, nil
}

func (i *shardInfo) proto() *pb.ShardInfo {
	out := &pb.ShardInfo{
		ShardId: uint64(i.desc.Shard), Start: i.desc.Start, End: i.desc.End, ConfVer: i.desc.Epoch.ConfVer,
		Version: i.desc.Epoch.Version, NextReplicaId: uint64(i.desc.NextReplicaID), Leader: uint64(i.leader),
		Term: i.term, PutBytes: i.putBytes, Creating: i.creating,
	}
	for _, r := range i.desc.Replicas {
		out.Replicas = append(out.Replicas, &pb.ReplicaInfo{
			ReplicaId: uint64(r.Replica), NodeId: uint64(r.Store), Role: r.Role.String(),
		})
	}
	return out
}

// DescribeShard implements AdminService. It returns the descriptor as the leader has applied it, or the newest known one
// if no leader answers, and the state of each member.
func (s *adminService) DescribeShard(ctx context.Context, req *pb.DescribeShardRequest) (
	*pb.DescribeShardResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	d, err := m.routes.Find(ctx, base.ShardID(req.ShardId))
	if err != nil {
		return nil, err
	}
	answers := m.shards.Replicas(ctx, d)
	newer := d
	for _, a := range answers {
		if a.Desc != nil && a.Desc.Epoch.Newer(newer.Epoch) {
			newer = a.Desc
		}
	}
	if newer != d {
		d, answers = newer, m.shards.Replicas(ctx, newer)
	}
	info := shardInfo{desc: d}
	resp := &pb.DescribeShardResponse{}
	for i, r := range d.Replicas {
		st := answers[i].Status
		if st.ReplicaId == 0 {
			st.ReplicaId = uint64(r.Replica)
		}
		st.NodeId, st.Role = uint64(r.Store), r.Role.String()
		info.putBytes = max(info.putBytes, st.PutBytes)
		if st.RaftState == shardops.RaftLeader && st.Term >= info.term {
			info.leader, info.term = r.Store, st.Term
		}
		resp.Replicas = append(resp.Replicas, st)
	}
	if info.leader == 0 {
		info.leader = m.routes.LeaderOf(d)
	}
	resp.Shard = info.proto()
	return resp, nil
}

// TransferLeader implements AdminService: it asks the leader, follows hints while leadership moves, and waits until the
// target leads.
func (s *adminService) TransferLeader(ctx context.Context, req *pb.TransferLeaderRequest) (
	*pb.TransferLeaderResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	sh, to := base.ShardID(req.ShardId), base.StoreID(req.ToNode)
	d, err := m.routes.Find(ctx, sh)
	if err != nil {
		return nil, err
	}
	if r, ok := d.ReplicaOn(to); !ok || r.Role != base.RoleVoter {
		// What is known here may be old.
		if now, nerr := m.shards.Status(ctx, sh); nerr == nil {
			r, ok = now.Desc.ReplicaOn(to)
		}
		if !ok || r.Role != base.RoleVoter {
			return nil, status.Errorf(codes.FailedPrecondition, "%s has no voter on %s", sh, to)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.CallTimeout)
	defer cancel()
	from, term, err := m.shards.TransferLeader(ctx, sh, to)
	if err != nil {
		return nil, err
	}
	m.log.Info("leadership transferred on request", "shard", sh.String(), "from", from.String(), "to", to.String())
	return &pb.TransferLeaderResponse{FromNode: uint64(from), ToNode: uint64(to), Term: term}, nil
}

// ThawShard implements AdminService.
func (s *adminService) ThawShard(ctx context.Context, req *pb.ThawShardRequest) (*pb.ThawShardResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	resp, err := m.merges.Thaw(ctx, base.ShardID(req.ShardId))
	if err != nil {
		return nil, err
	}
	return &pb.ThawShardResponse{Thawed: resp.Thawed, MergeId: resp.MergeId, IntoShardId: resp.IntoShardId}, nil
}

// shardInfo joins an index record with the reports and the state of the local replica.
type shardInfo struct {
	desc     *base.Descriptor
	creating bool
	leader   base.StoreID
	term     uint64
	putBytes uint64
	live     int
	state    placement.ShardState
}

func (m *member) shardInfos(page []placement.Shard) []shardInfo {
	descs := make([]*base.Descriptor, len(page))
	for i := range page {
		descs[i] = page[i].Desc
	}
	states := m.reports.Latest.Shards(descs)
	out := make([]shardInfo, len(page))
	for i, d := range descs {
		st := states[i]
		out[i] = shardInfo{
			desc: d, creating: page[i].Creating, leader: st.Leader, term: st.Term, putBytes: st.PutBytes, live: st.Live,
			state: st,
		}
		// The local replica knows of a new leader before its report comes.
		if lead, term, ok := m.store.Leader(d.Shard); ok && term > st.Term {
			out[i].leader, out[i].term = lead, term
		}
	}
	return out
}

const (
	topShards    = 20
	maxTopShards = 1000
	lifeEvents   = 100
)

// ShardLog implements AdminService.
func (s *adminService) ShardLog(ctx context.Context, req *pb.ShardLogRequest) (*pb.ShardLogResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, req *pb.ShardLogRequest) (
		*pb.ShardLogResponse, error) {
		limit := int(req.Limit)
		if limit == 0 {
			limit = lifeEvents
		}
		id := base.ShardID(req.ShardId)
		events, err := m.dir.Life(ctx, id, limit)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		m.nameAskers(ctx, id, events)
		resp := &pb.ShardLogResponse{}
		for _, e := range events {
			resp.Events = append(resp.Events, &pb.ShardEvent{
				UnixMs: e.UnixMS, Kind: e.Kind.String(), Detail: e.Detail, OtherShardId: uint64(e.Other),
			})
		}
		if len(events) > 0 {
			return resp, nil
		}
		// None that this or an earlier driver has seen; but is there such a shard?
		if _, err := m.routes.Find(ctx, id); err != nil {
			return nil, err
		}
		return resp, nil
	}, pb.AdminServiceClient.ShardLog)
}

// Top implements AdminService.
func (s *adminService) Top(ctx context.Context, req *pb.TopRequest) (*pb.TopResponse, error) {
	return callMetaLeader(ctx, s.n, req, top, pb.AdminServiceClient.Top)
}

func top(ctx context.Context, m *member, req *pb.TopRequest) (*pb.TopResponse, error) {
	measure, err := measureOf(req.By)
	if err != nil {
		return nil, err
	}
	most := int(req.Shards)
	if most == 0 {
		most = topShards
	}
	most = min(most, maxTopShards)
	nodes, err := m.nodeInfos(ctx)
	if err != nil {
		return nil, err
	}
	resp := &pb.TopResponse{Nodes: nodes, Total: &pb.Load{}}
	now := m.clock.Boot()
	m.plan.Read(func(v *plan.View) {
		resp.ShardCount = uint64(v.Len())
		h := &shardHeap{measure: measure}
		for sh := range v.Shards("") {
			control.AddLoad(resp.Total, sh.Load)
			if h.Len() == most && !h.less(h.all[0], sh) {
				continue
			}
			heap.Push(h, sh)
			if h.Len() > most {
				heap.Pop(h)
			}
		}
		slices.SortFunc(h.all, func(a, b *plan.Shard) int {
			return cmp.Or(cmp.Compare(measure(b), measure(a)), cmp.Compare(a.ID, b.ID))
		})
		for _, sh := range h.all {
			info := shardInfo{desc: sh.Desc(), leader: sh.Leader, term: sh.Term, putBytes: sh.Put}
			out := info.proto()
			m.plan.DescribeLocked(out, now)
			resp.Shards = append(resp.Shards, out)
		}
	})
	return resp, nil
}

// measureOf returns the measure by which shards are compared.
func measureOf(by string) (func(*plan.Shard) uint64, error) {
	switch by {
	case "", "requests":
		return func(s *plan.Shard) uint64 { return s.Load.Requests() }, nil
	case "bytes":
		return func(s *plan.Shard) uint64 { return s.Load.Bytes() }, nil
	case "cpu":
		return func(s *plan.Shard) uint64 { return uint64(s.Load.CPUMicros) }, nil
	case "size":
		return func(s *plan.Shard) uint64 { return s.Size }, nil
	}
	return nil, status.Errorf(codes.InvalidArgument, "by %.32q: want requests, bytes, cpu or size", by)
}

// shardHeap keeps the largest shards, with the smallest of them on top.
type shardHeap struct {
	measure func(*plan.Shard) uint64
	all     []*plan.Shard
}

func (h *shardHeap) less(a, b *plan.Shard) bool {
	if x, y := h.measure(a), h.measure(b); x != y {
		return x < y
	}
	return a.ID > b.ID
}
func (h *shardHeap) Len() int           { return len(h.all) }
func (h *shardHeap) Less(i, j int) bool { return h.less(h.all[i], h.all[j]) }
func (h *shardHeap) Swap(i, j int)      { h.all[i], h.all[j] = h.all[j], h.all[i] }
func (h *shardHeap) Push(x any)         { h.all = append(h.all, x.(*plan.Shard)) }
func (h *shardHeap) Pop() any {
	x := h.all[len(h.all)-1]
	h.all = h.all[:len(h.all)-1]
	return x
}

// HotKeys implements AdminService: the leader of the shard answers from its samples.
func (s *adminService) HotKeys(ctx context.Context, req *pb.HotKeysRequest) (*pb.HotKeysResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	resp, at, err := m.shards.HotKeys(ctx, base.ShardID(req.ShardId), req.Limit)
	if err != nil {
		return nil, err
	}
	return &pb.HotKeysResponse{Keys: resp.Keys, Sampled: resp.Sampled, NodeId: uint64(at)}, nil
}

// Size of a heat map.
const (
	heatBack       = time.Hour
	maxHeatBack    = 7 * 24 * time.Hour
	heatMapColumns = 60
	heatMapRows    = 32
	maxHeatColumns = 1000
	maxHeatRows    = 512
)

// HotMap implements AdminService.
func (s *adminService) HotMap(ctx context.Context, req *pb.HotMapRequest) (*pb.HotMapResponse, error) {
	return callMetaLeader(ctx, s.n, req, hotMap, pb.AdminServiceClient.HotMap)
}

func hotMap(_ context.Context, m *member, req *pb.HotMapRequest) (*pb.HotMapResponse, error) {
	unit, ok := map[string]string{
		"": "requests per second", "requests": "requests per second", "bytes": "bytes per second",
		"cpu": "microseconds of processor per second",
	}[req.By]
	if !ok {
		return nil, status.Errorf(codes.InvalidArgument, "by %.32q: want requests, bytes or cpu", req.By)
	}
	orElse := func(v, def, most uint32) int {
		if v == 0 {
			v = def
		}
		return int(min(v, most))
	}
	back := heatBack
	if req.BackMs > 0 {
		back = time.Duration(min(req.BackMs, uint64(maxHeatBack.Milliseconds()))) * time.Millisecond
	}
	columns, rows := orElse(req.Columns, heatMapColumns, maxHeatColumns), orElse(req.Rows, heatMapRows, maxHeatRows)
	now, wall := m.clock.Boot(), m.clock.Wall()
	resp := &pb.HotMapResponse{Unit: unit}
	m.plan.Read(func(*plan.View) {
		heat := m.plan.HeatLocked().Map(now, back, columns, rows, req.By)
		for _, b := range heat.Bounds {
			resp.Bounds = append(resp.Bounds, []byte(b))
		}
		for _, e := range heat.Times {
			resp.Times = append(resp.Times, uint64(wall.Add(e-now).UnixMilli()))
		}
		resp.Cells = heat.Cells
	})
	return resp, nil
}
