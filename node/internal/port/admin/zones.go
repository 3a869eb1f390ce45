package admin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
)

// Zones handles the RPCs about placement rules.
type Zones struct {
	Receiver *control.Receiver
	Dir      *placement.Directory
	Meta     *cluster.Meta
	Policy   *control.PolicyCache
	View     *control.DriverView
	PlanNow  cluster.Wakeup // wakes the placement driver
	Routes   *cluster.Routes
	Clock    clock.Clock
	Logger   *slog.Logger
}

func (s *Zones) GetZones(ctx context.Context, req *pb.GetZonesRequest) (*pb.GetZonesResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.GetZones); !local {
		return resp, err
	}
	p, err := s.Policy.Reload(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	yaml := p.YAML
	if p.Revision == 0 {
		yaml = string(p.Set.Marshal())
	}
	return &pb.GetZonesResponse{Yaml: yaml, Revision: p.Revision}, nil
}

func (s *Zones) ApplyZones(ctx context.Context, req *pb.ApplyZonesRequest) (*pb.ApplyZonesResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.ApplyZones); !local {
		return resp, err
	}
	if len(req.Yaml) > placement.MaxRules {
		return nil, status.Errorf(codes.InvalidArgument, "the rules have %d bytes; the limit is %d", len(req.Yaml), placement.MaxRules)
	}
	next, err := rules.Parse("rules", []byte(req.Yaml))
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	old, err := s.Policy.Reload(ctx)
	if term, _ := s.Meta.Leads(); err == nil {
		err = s.Receiver.UpdateMembers(ctx, term)
	}
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if req.Revision != 0 && req.Revision != old.Revision {
		return nil, status.Errorf(codes.FailedPrecondition,
			"the rules have revision %d, not %d: get the current rules and make your change in them", old.Revision, req.Revision)
	}
	next.ByRegion = old.Set.ByRegion
	var stores []rules.Store
	counts := make(map[[2]string]int)
	ranges := append(old.Set.Ranges(), next.Ranges()...)
	s.View.Read(func(v *plan.ClusterView) {
		stores = activeStores(v)
		for _, r := range ranges {
			counts[[2]string{string(r.Start), string(r.End)}] = shardsIn(v, string(r.Start), string(r.End))
		}
	})
	resp := &pb.ApplyZonesResponse{Revision: old.Revision}
	resp.Diff = rules.Diff(old.Set, next, func(start, end []byte) int { return counts[[2]string{string(start), string(end)}] })
	var fatal []string
	for _, p := range append(next.Check(stores), next.FewerReplicas(old.Set)...) {
		if p.Fatal {
			fatal = append(fatal, p.String())
		}
		resp.Warnings = append(resp.Warnings, p.String())
	}
	if req.DryRun {
		return resp, nil
	}
	if len(fatal) > 0 {
		return nil, status.Errorf(codes.FailedPrecondition, "the existing nodes can never satisfy the rules:\n%s",
			strings.Join(fatal, "\n"))
	}
	rec, err := s.Dir.SetRules(ctx, req.Yaml, req.Revision)
	switch {
	case errors.Is(err, placement.ErrStale):
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	case err != nil:
		return nil, cluster.WriteStatus(err)
	}
	resp.Revision = rec.Revision
	s.Logger.Info("placement rules applied", "revision", rec.Revision, "was", old.Revision, "changes", len(resp.Diff))
	if _, err := s.Policy.Reload(ctx); err != nil {
		s.Logger.Warn("cannot read the placement rules back", "err", err)
	}
	s.PlanNow.Poke()
	return resp, nil
}

// shardsIn counts the shards that lie in [start, end) or reach into it.
func shardsIn(v *plan.ClusterView, start, end string) (n int) {
	from := start
	if sh := v.Find(start); sh != nil {
		from = sh.Start
	}
	for sh := range v.Shards(from) {
		if sh.Start >= end {
			break
		}
		n++
	}
	return n
}

func (s *Zones) ExplainZones(ctx context.Context, req *pb.ExplainZonesRequest) (*pb.ExplainZonesResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.ExplainZones); !local {
		return resp, err
	}
	p, err := s.Policy.Current(ctx)
	if term, _ := s.Meta.Leads(); err == nil {
		err = s.Receiver.UpdateMembers(ctx, term)
	}
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	d, err := s.Routes.Find(ctx, base.ShardID(req.ShardId))
	if err != nil {
		return nil, err
	}
	cfg := p.PlanConfig()
	labels := make(map[base.StoreID]map[string]string)
	wrong := make(map[base.StoreID]string)
	var others []rules.Candidate
	now := s.Clock.Boot()
	s.View.Read(func(v *plan.ClusterView) {
		for _, s := range v.Stores() {
			labels[s.ID], wrong[s.ID] = maps.Clone(s.Labels), storeUnfit(s, &cfg, now)
			if _, has := d.ReplicaOn(s.ID); !has && s.Listed && s.Commission != plan.Removed {
				others = append(others, rules.Candidate{
					Store: rules.Store{ID: s.ID, Labels: labels[s.ID]}, Unfit: wrong[s.ID],
				})
			}
		}
	})
	var placed []rules.Placed
	for _, r := range d.Replicas {
		placed = append(placed, rules.Placed{
			Store: rules.Store{ID: r.Store, Labels: labels[r.Store]}, Learner: r.Role == base.RoleLearner,
		})
	}
	x := rules.NewFitter(p.Effective(d.Start)).Explain(placed, others, func(id base.StoreID) string { return wrong[id] })
	resp := &pb.ExplainZonesResponse{Rule: x.Rule, Problems: x.Problems, Spread: x.Spread}
	for i, r := range x.Replicas {
		resp.Replicas = append(resp.Replicas, &pb.ExplainedReplica{
			NodeId: uint64(r.Store), Role: d.Replicas[i].Role.String(), Labels: labelText(labels[r.Store]), Why: r.Why, Fits: r.Fits,
		})
	}
	for _, o := range x.Others {
		resp.Others = append(resp.Others, &pb.Candidate{What: o.Store.String(), Verdict: o.Verdict, Detail: o.Why})
	}
	return resp, nil
}

// storeUnfit returns why a node cannot receive replicas, apart from placement rules, or "" if it can.
func storeUnfit(s *plan.Store, cfg *plan.Config, now time.Duration) string {
	switch {
	case s.Commission != plan.Active:
		return s.Commission.String()
	case s.Drain == plan.DrainReplicas:
		return "being drained"
	case !s.Known:
		return "silent: it has not reported to this meta leader"
	case now-s.Seen > cfg.DownAfter:
		return "down"
	case now-s.Seen > cfg.AliveFor:
		return fmt.Sprintf("silent for %s", (now - s.Seen).Round(time.Second))
	case s.Disk != plan.DiskOK:
		return "low on disk"
	case s.Unhealthy != "":
		return "unhealthy: " + s.Unhealthy
	}
	return ""
}

func labelText(labels map[string]string) string {
	var out []string
	for _, k := range slices.Sorted(maps.Keys(labels)) {
		out = append(out, k+"="+labels[k])
	}
	return strings.Join(out, ",")
}

func activeStores(v *plan.ClusterView) (stores []rules.Store) {
	for _, s := range v.Stores() {
		if s.Listed && s.Commission == plan.Active {
			stores = append(stores, rules.Store{ID: s.ID, Labels: s.Labels})
		}
	}
	return stores
}
