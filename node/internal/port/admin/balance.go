package admin

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/snapshotter"
)

// Balance handles the RPCs that show, configure and simulate the placement driver.
type Balance struct {
	Receiver  *control.Receiver
	Dir       *placement.Directory
	Meta      *cluster.Meta
	Jobs      *jobs.Runner
	Policy    *control.PolicyCache
	View      *control.DriverView
	Driver    *control.Driver
	Snapshots *snapshotter.Service
	Peers     *cluster.Peers
	Logger    *slog.Logger
}

func (s *Balance) BalanceStatus(ctx context.Context, req *pb.BalanceStatusRequest) (*pb.BalanceStatusResponse, error) {
	return cluster.CallMetaLeader(ctx, s.Meta, req, s.Driver.Status, pb.AdminServiceClient.BalanceStatus)
}

func (s *Balance) SetBalance(ctx context.Context, req *pb.SetBalanceRequest) (*pb.SetBalanceResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.SetBalance); !local {
		return resp, err
	}
	if !rpcpolicy.Changes(req) {
		p, err := s.Policy.Reload(ctx)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		paused, _ := s.Policy.Recorded()
		return &pb.SetBalanceResponse{Limits: p.Limits(), Paused: paused.Names()}, nil
	}
	var pause, resume placement.Part
	for _, set := range []struct {
		names []string
		to    *placement.Part
	}{{req.Pause, &pause}, {req.Resume, &resume}} {
		for _, name := range set.names {
			part, err := placement.ParsePart(name)
			if err != nil {
				return nil, cluster.DirectoryStatus(err)
			}
			*set.to |= part
		}
	}
	if pause&resume != 0 {
		return nil, status.Errorf(codes.InvalidArgument, "pause and resume both name %s",
			strings.Join((pause&resume).Names(), ", "))
	}
	const most = 365 * 24 * time.Hour
	l := req.GetLimits()
	if max(l.GetDownAfterMs(), l.GetMergeAgeMs()) > uint64(most.Milliseconds()) {
		return nil, status.Errorf(codes.InvalidArgument, "a duration must not be above %s", most)
	}
	set, err := s.Dir.UpdateBalance(ctx, func(b *placement.Balance) error {
		if resume&placement.PartAll != 0 {
			b.Paused = 0
		}
		b.Paused = b.Paused&^resume | pause
		if req.ResetSplitBytes {
			b.SplitBytes = 0
		}
		b.BalanceLimits = placement.BalanceLimits{
			Operators: l.GetOperators(), NodeSnapshots: l.GetNodeSnapshots(), NodeTransfers: l.GetNodeTransfers(),
			DownAfter: millis(l.GetDownAfterMs()), SplitBytes: l.GetSplitBytes(), MergeBytes: l.GetMergeBytes(),
			MergeAge: millis(l.GetMergeAgeMs()), SplitRequests: l.GetSplitRequests(),
		}.Or(b.BalanceLimits)
		return nil
	})
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	p, err := s.Policy.Reload(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	s.Driver.Poke()
	s.Logger.Info("placement driver settings changed", "pause", pause.Names(), "resume", resume.Names(), "paused", set.Paused.Names(),
		"limits", p.Limits().String())
	return &pb.SetBalanceResponse{Limits: p.Limits(), Paused: set.Paused.Names()}, nil
}

func millis(ms uint64) time.Duration { return time.Duration(ms) * time.Millisecond }

func (s *Balance) Why(ctx context.Context, req *pb.WhyRequest) (*pb.WhyResponse, error) {
	return cluster.CallMetaLeader(ctx, s.Meta, req, s.Driver.Why, pb.AdminServiceClient.Why)
}

// maxAdded bounds the nodes of one simulation.
const maxAdded = 1000

// Simulate implements AdminService. The planner runs on a copy of the view, outside its lock.
func (s *Balance) Simulate(ctx context.Context, req *pb.SimulateRequest) (*pb.SimulateResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.Simulate); !local {
		return resp, err
	}
	p, err := s.Policy.Current(ctx)
	if err == nil {
		// A new leader of the meta shard would simulate a cluster without shards, and find that nothing has to move.
		_, err = s.Jobs.AwaitReports(ctx, 0, append(s.Peers.IDs(), s.Peers.Self.Store))
	}
	if term, _ := s.Meta.Leads(); err == nil {
		err = s.Receiver.UpdateMembers(ctx, term)
	}
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if len(req.AddNodes) > maxAdded {
		return nil, status.Errorf(codes.InvalidArgument,
			"cannot simulate %d added nodes; the limit is %d", len(req.AddNodes), maxAdded)
	}
	cfg := p.PlanConfig()
	cfg.Off = 0 // simulate as if nothing were paused
	trial := plan.Trial{Rate: max(s.Snapshots.MoveRate()/uint64(cfg.StoreSnapshots), 1)}
	for _, text := range req.AddNodes {
		labels, err := parseLabels(text)
		if err != nil {
			return nil, err
		}
		trial.Add = append(trial.Add, labels)
	}
	set := p.Set
	if req.RulesYaml != "" {
		set, err = rules.Parse("rules", []byte(req.RulesYaml))
		if err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
		set.ByRegion = p.Set.ByRegion
	}
	var v *plan.ClusterView
	s.View.Read(func(live *plan.ClusterView) { v = live.Clone() })
	if v == nil {
		return nil, status.Error(codes.Unavailable, "the leader of the meta shard has no reports yet: try again")
	}
	for _, id := range req.RemoveNodes {
		if v.Store(base.StoreID(id)) == nil {
			return nil, status.Errorf(codes.NotFound, "there is no node n%d", id)
		}
		trial.Remove = append(trial.Remove, base.StoreID(id))
	}
	if req.Lose != "" {
		key, value, ok := strings.Cut(req.Lose, "=")
		if !ok {
			return nil, status.Errorf(codes.InvalidArgument, "nodes to lose: %.64q is not key=value", req.Lose)
		}
		for _, s := range v.Stores() {
			if have, ok := s.Labels[key]; ok && have == value {
				trial.Lose = append(trial.Lose, s.ID)
			}
		}
		if len(trial.Lose) == 0 {
			return nil, status.Errorf(codes.NotFound, "no node has the label %s", req.Lose)
		}
	}
	cfg.Rules = rules.NewPlanner(p.Placing(set, trial)) // a planner has state, so do not share the driver's
	resp := simulationProto(plan.Simulate(v, cfg, trial))
	if req.RulesYaml != "" {
		resp.Problems = append(resp.Problems, unmetRules(set, v, trial)...)
	}
	return resp, nil
}

// unmetRules returns the reasons for which ApplyZones would refuse the rules on the nodes of a trial.
func unmetRules(set *rules.Set, v *plan.ClusterView, trial plan.Trial) (reasons []string) {
	stores := slices.DeleteFunc(activeStores(v), func(s rules.Store) bool { return slices.Contains(trial.Remove, s.ID) })
	for i, labels := range trial.Add {
		stores = append(stores, rules.Store{ID: ^base.StoreID(i), Labels: labels})
	}
	for _, p := range set.Check(stores) {
		if p.Fatal {
			reasons = append(reasons, p.String())
		}
	}
	return reasons
}

func simulationProto(t *plan.TrialResult) *pb.SimulateResponse {
	resp := &pb.SimulateResponse{
		Bytes: t.Bytes, TookMs: uint64(t.Took.Milliseconds()), Problems: t.Problems, MovesTotal: uint64(t.Total),
		Unfinished: t.Unfinished,
	}
	for _, mv := range t.Moves {
		resp.Moves = append(resp.Moves, &pb.SimulatedMove{
			AtMs: uint64(mv.At.Milliseconds()), Kind: mv.Kind.String(), ShardId: uint64(mv.Shard), FromNode: uint64(mv.From),
			ToNode: uint64(mv.To), Bytes: mv.Bytes, Reason: mv.Reason,
		})
	}
	for _, n := range t.Nodes {
		resp.Nodes = append(resp.Nodes, &pb.SimulatedNode{
			NodeId: uint64(n.ID), Labels: labelText(n.Labels), Note: n.Note,
			ReplicasBefore: uint32(n.Before.Replicas), ReplicasAfter: uint32(n.After.Replicas),
			LeadersBefore: uint32(n.Before.Leaders), LeadersAfter: uint32(n.After.Leaders),
			BytesBefore: n.Before.Bytes, BytesAfter: n.After.Bytes,
		})
	}
	return resp
}

// parseLabels reads key=value,...; empty is no labels.
func parseLabels(text string) (map[string]string, error) {
	out := make(map[string]string)
	for _, part := range strings.Split(text, ",") {
		if part = strings.TrimSpace(part); part == "" {
			continue
		}
		k, v, ok := strings.Cut(part, "=")
		if !ok || k == "" || v == "" {
			return nil, status.Errorf(codes.InvalidArgument, "label %.64q is not key=value", part)
		}
		out[k] = v
	}
	return out, nil
}
