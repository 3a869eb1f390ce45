package admin

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/placement/plan"
)

// Load handles the RPCs that show where the load is: the busiest shards, hot keys and the heat map.
type Load struct {
	Meta   *cluster.Meta
	Roster *control.Roster
	View   *control.DriverView
	Ops    *shardops.Client
	Clock  clock.Clock
}

// The default and the maximum number of shards that Top lists.
const (
	topShards    = 20
	maxTopShards = 1000
)

func (s *Load) Top(ctx context.Context, req *pb.TopRequest) (*pb.TopResponse, error) {
	return readReports(ctx, s.Meta, req, s.top, pb.AdminServiceClient.Top)
}

func (s *Load) top(ctx context.Context, req *pb.TopRequest) (*pb.TopResponse, error) {
	measure, err := measureOf(req.By)
	if err != nil {
		return nil, err
	}
	most := min(cmp.Or(int(req.Shards), topShards), maxTopShards)
	nodes, err := s.Roster.List(ctx)
	if err != nil {
		return nil, err
	}
	resp := &pb.TopResponse{Nodes: nodes, Total: &pb.Load{}}
	now := s.Clock.Boot()
	type measured struct {
		*plan.Shard
		value uint64
	}
	busierFirst := func(a, b measured) int {
		return cmp.Or(cmp.Compare(b.value, a.value), cmp.Compare(a.ID, b.ID))
	}
	s.View.Read(func(v *plan.ClusterView) {
		resp.ShardCount = uint64(v.Len())
		var top []measured
		for sh := range v.Shards("") {
			load, _ := v.CurrentLoad(sh) // an unknown load adds nothing, and sorts last
			control.AddLoad(resp.Total, load)
			top = insertBounded(top, measured{sh, measure(load, sh.Size)}, most, busierFirst)
		}
		for _, sh := range top {
			info := shardInfo{desc: sh.Desc(), leader: v.CurrentLeader(sh.Shard), term: sh.Term, putBytes: sh.Put}
			out := info.proto()
			s.View.DescribeLocked(out, now)
			resp.Shards = append(resp.Shards, out)
		}
	})
	return resp, nil
}

// insertBounded inserts v into a sorted list, of which it keeps the first most elements.
func insertBounded[T any](list []T, v T, most int, order func(a, b T) int) []T {
	if at, _ := slices.BinarySearchFunc(list, v, order); at < most {
		return slices.Insert(list[:min(len(list), most-1)], at, v)
	}
	return list
}

// measureOf returns the measure by which shards are compared.
func measureOf(by string) (func(load plan.Load, size uint64) uint64, error) {
	switch by {
	case "", "requests":
		return func(l plan.Load, _ uint64) uint64 { return l.Requests() }, nil
	case "bytes":
		return func(l plan.Load, _ uint64) uint64 { return l.Bytes() }, nil
	case "cpu":
		return func(l plan.Load, _ uint64) uint64 { return uint64(l.CPUMicros) }, nil
	case "size":
		return func(_ plan.Load, size uint64) uint64 { return size }, nil
	}
	return nil, status.Errorf(codes.InvalidArgument, "by %.32q: want requests, bytes, cpu or size", by)
}

// HotKeys implements AdminService. The leader of the shard answers from its samples.
func (s *Load) HotKeys(ctx context.Context, req *pb.HotKeysRequest) (*pb.HotKeysResponse, error) {
	resp, at, err := s.Ops.HotKeys(ctx, base.ShardID(req.ShardId), req.Limit)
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

func (s *Load) HotMap(ctx context.Context, req *pb.HotMapRequest) (*pb.HotMapResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.HotMap); !local {
		return resp, err
	}
	unit, ok := map[string]string{
		"": "requests per second", "requests": "requests per second", "bytes": "bytes per second",
		"cpu": "microseconds of processor per second",
	}[req.By]
	if !ok {
		return nil, status.Errorf(codes.InvalidArgument, "by %.32q: want requests, bytes or cpu", req.By)
	}
	back := heatBack
	if req.BackMs > 0 {
		back = time.Duration(min(req.BackMs, uint64(maxHeatBack.Milliseconds()))) * time.Millisecond
	}
	columns := int(min(cmp.Or(req.Columns, heatMapColumns), maxHeatColumns))
	rows := int(min(cmp.Or(req.Rows, heatMapRows), maxHeatRows))
	now, wall := s.Clock.Boot(), s.Clock.Wall()
	resp := &pb.HotMapResponse{Unit: unit}
	s.View.Read(func(v *plan.ClusterView) {
		heat := s.View.HeatLocked().Map(now, back, columns, rows, req.By)
		for _, b := range heat.Bounds {
			resp.Bounds = append(resp.Bounds, []byte(b))
		}
		for _, start := range heat.Bounds[:max(len(heat.Bounds)-1, 0)] {
			var id base.ShardID
			if sh := v.Find(start); sh != nil {
				id = sh.ID
			}
			resp.ShardIds = append(resp.ShardIds, uint64(id))
		}
		for _, e := range heat.Times {
			resp.Times = append(resp.Times, uint64(wall.Add(e-now).UnixMilli()))
		}
		resp.Cells = heat.Cells
	})
	return resp, nil
}
