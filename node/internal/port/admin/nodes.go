package admin

import (
	"context"
	"errors"
	"log/slog"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/snapshotter"
)

// Nodes handles the RPCs that list nodes and take them out of the cluster.
type Nodes struct {
	Dir       *placement.Directory
	Meta      *cluster.Meta
	Roster    *control.Roster
	DryRun    *control.DryRun
	Jobs      *jobs.Runner
	Policy    *control.PolicyCache
	View      *control.DriverView
	PlanNow   cluster.Wakeup // wakes the placement driver
	Snapshots *snapshotter.Service
	Logger    *slog.Logger
}

func (s *Nodes) ListNodes(ctx context.Context, req *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	return readReports(ctx, s.Meta, req, s.listNodes, pb.AdminServiceClient.ListNodes)
}

func (s *Nodes) listNodes(ctx context.Context, _ *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	nodes, err := s.Roster.List(ctx)
	if err != nil {
		return nil, err
	}
	retired, err := s.Roster.Retired(ctx)
	return &pb.ListNodesResponse{Nodes: nodes, RetiredNodes: retired}, err
}

// DecommissionNode implements AdminService. The response lists the obstacles, for all shards of the node.
func (s *Nodes) DecommissionNode(ctx context.Context, req *pb.DecommissionNodeRequest) (*pb.DecommissionNodeResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.DecommissionNode); !local {
		return resp, err
	}
	resp, err := s.decommission(ctx, base.StoreID(req.NodeId), req.DryRun)
	if err != nil {
		return nil, cluster.NotBegun(jobStatus(err)) // as in StartJob
	}
	return resp, nil
}

func (s *Nodes) decommission(ctx context.Context, node base.StoreID, dry bool) (*pb.DecommissionNodeResponse, error) {
	drains, err := jobs.ReadDrains(ctx, s.Dir)
	if err != nil {
		return nil, err
	}
	if c := drains.Commissions[node]; c == placement.Decommissioned || c == placement.Removed {
		return nil, jobs.Refusal("shardctl nodes list shows the nodes", "%s is already %s", node, c)
	}
	policy, err := s.Policy.Current(ctx)
	if err != nil {
		return nil, err
	}
	nodes, err := s.DryRun.ReportedNodes(ctx)
	if err != nil {
		return nil, err
	}
	if _, ok := nodes[node]; !ok {
		return nil, jobs.Refusal("shardctl nodes list shows the nodes", "there is no node %s", node)
	}
	shards, err := s.Jobs.Holding(ctx, node)
	if err != nil {
		return nil, err
	}
	resp := &pb.DecommissionNodeResponse{Replicas: uint32(len(shards))}
	resp.Blocked = s.DryRun.Blockers(node, nodes, shards)
	s.View.Read(func(v *plan.ClusterView) {
		if st := v.Store(node); st != nil {
			resp.Leaders, resp.Bytes = uint32(st.Leaders), st.Bytes
			if st.Silent() {
				resp.Leaders = 0
			}
		}
	})
	resp.TookMs = s.moveTime(resp.Bytes, resp.Replicas, policy.PlanConfig().StoreSnapshots)
	spec := placement.JobSpec{Kind: placement.JobDecommission, From: node, Asker: caller.Requester(ctx).Name()}
	j, err := s.Jobs.Start(ctx, spec, dry)
	if busy := new(placement.BusyError); dry && errors.As(err, &busy) { // a dry run lists the obstacle, and still shows the plan
		resp.Blocked = append(resp.Blocked, err.Error())
		j, err = s.Jobs.Plan(ctx, spec, dry)
	}
	if err != nil {
		return nil, err
	}
	resp.Job = jobProto(j)
	if !dry {
		s.Logger.Info("decommission started", "decommissioned", node.String(), "job", j.ID.String(), "replicas", len(shards),
			"bytes", resp.Bytes, "blocked", len(resp.Blocked))
		s.PlanNow.Poke()
	}
	return resp, nil
}

// moveTime estimates how many milliseconds replicas take to leave one node of an idle cluster, if atOnce moves run at a time.
func (s *Nodes) moveTime(bytes uint64, replicas uint32, atOnce int) uint64 {
	const moveMs = 2000 // for the configuration changes of one move
	return bytes*1000/s.Snapshots.MoveRate() + uint64(replicas)*moveMs/uint64(atOnce)
}

func (s *Nodes) RecommissionNode(ctx context.Context, req *pb.RecommissionNodeRequest) (*pb.RecommissionNodeResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.RecommissionNode); !local {
		return resp, err
	}
	node := base.StoreID(req.NodeId)
	if err := s.Jobs.Recommission(ctx, node); err != nil {
		return nil, jobStatus(err)
	}
	s.Logger.Info("node recommissioned", "recommissioned", node.String())
	s.PlanNow.Poke()
	return &pb.RecommissionNodeResponse{}, nil
}

func (s *Nodes) RemoveNode(ctx context.Context, req *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.RemoveNode); !local {
		return resp, err
	}
	shards, err := s.Roster.Remove(ctx, base.StoreID(req.NodeId), req.Dead)
	if err != nil {
		return nil, err
	}
	return &pb.RemoveNodeResponse{Shards: uint32(shards)}, nil
}
