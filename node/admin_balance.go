package node

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
)

// The leader of the meta shard answers these calls about the driver.

// BalanceStatus implements AdminService.
func (s *adminService) BalanceStatus(ctx context.Context, req *pb.BalanceStatusRequest) (
	*pb.BalanceStatusResponse, error) {
	return callMetaLeader(ctx, s.n, req, balanceStatus, pb.AdminServiceClient.BalanceStatus)
}

func balanceStatus(ctx context.Context, m *member, _ *pb.BalanceStatusRequest) (*pb.BalanceStatusResponse, error) {
	p, err := m.rules.refresh(ctx, m.dir, m.clock.Boot(), true)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	term, leads := m.meta.Leads()
	if !leads {
		return nil, status.Errorf(codes.Unavailable, "%s does not lead the meta shard any more", m.self)
	}
	jobs := m.jobs.All()
	cfg := p.planConfig()
	now := m.clock.Boot()
	c := &m.plan
	c.mu.Lock()
	defer c.mu.Unlock()
	c.enterLocked(term)
	st := c.driverState
	resp := &pb.BalanceStatusResponse{
		Term: term, Rounds: st.rounds, LastRoundMicros: uint64(st.took.Microseconds()), Limits: limitsProto(&cfg),
		ReplicaSpread: uint32(max(st.last.ReplicaSpread, 0)), LeaderSpread: uint32(max(st.last.LeaderSpread, 0)),
		QuietRounds: st.quiet, Paused: p.balance.Paused.Names(),
	}
	if st.planner != nil {
		resp.QuietMs = uint64((now - st.active).Milliseconds())
	}
	resp.State, resp.Detail = "running", ""
	switch {
	case m.n.cfg.Settings.NoBalance:
		resp.State, resp.Detail = "paused", fmt.Sprintf("%s runs with --balance=false: nothing is started while it leads", m.self)
	case cfg.Off == plan.PartAll:
		resp.State, resp.Detail = "paused", "shardctl balance resume lets it go on"
	case st.trouble != "":
		resp.State, resp.Detail = "waiting", st.trouble
	case st.planner == nil:
		resp.State, resp.Detail = "waiting", "the first round has not been planned yet"
	case st.last.Waiting != "":
		resp.State, resp.Detail = "waiting", st.last.Waiting
	case cfg.Off != 0:
		resp.Detail = "paused: " + strings.Join(cfg.Off.Names(), ", ")
	}
	for _, f := range st.runningOperators() {
		resp.Running = append(resp.Running, f.proto(jobs, now))
	}
	for _, e := range slices.Backward(st.recent) {
		resp.Recent = append(resp.Recent, e.proto(now))
	}
	needs := c.view.Needs()
	for _, what := range slices.Sorted(maps.Keys(needs)) {
		resp.Problems = append(resp.Problems, &pb.Count{What: what, Count: uint64(needs[what])})
	}
	if n := st.last.NoRoom; n > 0 {
		resp.Problems = append(resp.Problems, &pb.Count{What: "nodes without room for more", Count: uint64(n)})
	}
	return resp, nil
}

// runningOperators returns the operators of the driver by their ids. Those that are just starting come last.
func (d *driverState) runningOperators() []*runningOperator {
	out := slices.Collect(maps.Values(d.running))
	slices.SortFunc(out, func(a, b *runningOperator) int { return cmp.Compare(a.ID, b.ID) })
	starting := slices.Collect(maps.Keys(d.starting))
	slices.SortFunc(starting, func(a, b *runningOperator) int { return cmp.Compare(a.Shard, b.Shard) })
	return append(out, starting...)
}

func (f *runningOperator) proto(jobs []*placement.Job, now time.Duration) *pb.Operator {
	out := operatorProto(&f.Operator)
	out.AgeMs, out.State, out.Step = uint64(max(now-f.Created, 0).Milliseconds()), "running", f.step
	if f.late {
		out.Error = "it takes too long and is being cancelled"
	}
	for _, j := range jobs {
		if uint64(j.ID) == f.ID {
			out.Step = runningStep(j)
		}
	}
	return out
}

// runningStep returns the step that a job is at.
func runningStep(j *placement.Job) string {
	for _, s := range j.Steps {
		if s.State == placement.StepRunning {
			if s.Detail != "" {
				return s.Name + ": " + s.Detail
			}
			return s.Name
		}
	}
	return ""
}

func (e *endedOperator) proto(now time.Duration) *pb.Operator {
	out := operatorProto(&e.Operator)
	out.State, out.Error, out.AgeMs = e.state, e.err, uint64(max(now-e.at, 0).Milliseconds())
	return out
}

func operatorProto(op *plan.Operator) *pb.Operator {
	reason := op.Reason
	if op.Maker != "" {
		reason = op.Maker + ": " + reason
	}
	return &pb.Operator{
		OperatorId: op.ID, Kind: op.Kind.String(), ShardId: uint64(op.Shard), Reason: strings.TrimSuffix(operatorWhat(op)+"; "+reason, "; "),
		Bytes: op.Bytes,
	}
}

// operatorWhat is an operator without its reason.
func operatorWhat(op *plan.Operator) string {
	o := *op
	o.Reason = ""
	return o.String()
}

func limitsProto(c *plan.Config) *pb.BalanceLimits {
	return &pb.BalanceLimits{
		Operators: uint32(c.Operators), NodeSnapshots: uint32(c.StoreSnapshots), NodeTransfers: uint32(c.StoreTransfers),
		DownAfterMs: uint64(c.DownAfter.Milliseconds()), SplitBytes: c.SplitBytes, MergeBytes: c.MergeBytes,
		MergeAgeMs: uint64(c.MergeAge.Milliseconds()), SplitRequests: float64(c.SplitRequests),
	}
}

// SetBalance implements AdminService.
func (s *adminService) SetBalance(ctx context.Context, req *pb.SetBalanceRequest) (*pb.SetBalanceResponse, error) {
	return callMetaLeader(ctx, s.n, req, setBalance, pb.AdminServiceClient.SetBalance)
}

func setBalance(ctx context.Context, m *member, req *pb.SetBalanceRequest) (*pb.SetBalanceResponse, error) {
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
		return nil, status.Errorf(codes.InvalidArgument, "a time above %s", most)
	}
	set, err := m.dir.UpdateBalance(ctx, func(b *placement.Balance) error {
		if resume&placement.PartAll != 0 {
			b.Paused = 0
		}
		b.Paused = b.Paused&^resume | pause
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
	p, err := m.rules.refresh(ctx, m.dir, m.clock.Boot(), true)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	m.driver.poke()
	cfg := p.planConfig()
	m.log.Info("placement driver set", "pause", pause.Names(), "resume", resume.Names(), "paused", set.Paused.Names(),
		"limits", limitsProto(&cfg).String())
	return &pb.SetBalanceResponse{Limits: limitsProto(&cfg), Paused: set.Paused.Names()}, nil
}

const (
	whyDecisions    = 20
	maxWhyDecisions = 1000
)

// Why implements AdminService: the journal of the driver, and the planner run again with a trace.
func (s *adminService) Why(ctx context.Context, req *pb.WhyRequest) (*pb.WhyResponse, error) {
	return callMetaLeader(ctx, s.n, req, why, pb.AdminServiceClient.Why)
}

func why(ctx context.Context, m *member, req *pb.WhyRequest) (*pb.WhyResponse, error) {
	limit := int(req.Limit)
	if limit == 0 {
		limit = whyDecisions
	}
	limit = min(limit, maxWhyDecisions)
	p, err := m.rules.refresh(ctx, m.dir, m.clock.Boot(), false)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	var job *placement.Job
	op, isOp := req.Subject.(*pb.WhyRequest_OperatorId)
	if isOp && op.OperatorId < transferIDs {
		if j, err := m.dir.Job(ctx, placement.JobID(op.OperatorId)); err == nil {
			job = m.jobs.Fresh(j)
		}
	}
	cfg := p.planConfig()
	jobs := m.jobs.All()
	now, wall := m.clock.Boot(), m.clock.Wall()
	c := &m.plan
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.view == nil || c.driverState.planner == nil {
		return nil, status.Error(codes.Unavailable, "the placement driver has not planned yet: ask again")
	}
	st := c.driverState
	running := st.withUnreported(st.operators(jobs, now))
	var w *plan.Why
	known := false
	switch s := req.Subject.(type) {
	case *pb.WhyRequest_ShardId:
		w, known = st.planner.WhyShard(c.view, cfg, base.ShardID(s.ShardId), running, limit)
	case *pb.WhyRequest_NodeId:
		w, known = st.planner.WhyNode(c.view, cfg, base.StoreID(s.NodeId), running, limit)
	case *pb.WhyRequest_OperatorId:
		w, known = st.planner.WhyOperator(s.OperatorId, limit)
		if text := st.operatorText(s.OperatorId, job); text != "" {
			w.Summary, known = text, true
		}
		if job != nil {
			w.Summary += "; asked for by " + askedBy(&job.Spec)
		}
	default:
		return nil, status.Error(codes.InvalidArgument, "why: name a shard, a node or an operator")
	}
	if !known && len(w.Past) == 0 {
		return nil, status.Error(codes.NotFound, w.Summary)
	}
	resp := &pb.WhyResponse{Summary: w.Summary}
	if len(w.Lines) > 0 {
		d := &pb.Decision{UnixMs: uint64(wall.UnixMilli()), By: "checks", Outcome: "as of now"}
		for _, l := range w.Lines {
			d.Candidates = append(d.Candidates, &pb.Candidate{What: l.What, Detail: l.Detail})
		}
		resp.Now = append(resp.Now, d)
	}
	for i := range w.Now {
		resp.Now = append(resp.Now, decisionProto(&w.Now[i], now, wall))
	}
	for i := range w.Past {
		resp.Past = append(resp.Past, decisionProto(&w.Past[i], now, wall))
	}
	return resp, nil
}

// operatorText describes an operator beyond what the journal has, "" if there is nothing more.
func (d *driverState) operatorText(id uint64, job *placement.Job) string {
	if f := d.running[id]; f != nil {
		text := "running: " + f.Operator.String()
		if job != nil && runningStep(job) != "" {
			text += "; " + runningStep(job)
		}
		return text
	}
	for _, e := range d.recent {
		if e.ID == id {
			text := e.state + ": " + e.Operator.String()
			if e.err != "" {
				text += ": " + e.err
			}
			return text
		}
	}
	if job == nil {
		return ""
	}
	text := fmt.Sprintf("%s: %s", job.State, job.Spec.Kind)
	if job.Spec.Shard != 0 {
		text += ", " + job.Spec.Shard.String()
	}
	for _, more := range []string{job.Spec.Reason, job.Error} {
		if more != "" {
			text += ": " + more
		}
	}
	return text
}

func decisionProto(d *plan.Decision, now time.Duration, wall time.Time) *pb.Decision {
	out := &pb.Decision{
		UnixMs: uint64(wall.Add(d.At - now).UnixMilli()), By: d.By, Outcome: d.Outcome, OperatorId: d.Operator,
	}
	switch {
	case d.Shard != 0:
		out.Subject = d.Shard.String()
	case d.Stores[0] != 0:
		out.Subject = d.Stores[0].String()
	}
	for _, c := range d.Candidates {
		out.Candidates = append(out.Candidates, &pb.Candidate{
			What: c.What, Verdict: c.Verdict, Detail: c.Detail, Score: c.Score,
		})
	}
	return out
}

// Simulate implements AdminService: the planner runs on a copy of the view, outside its lock.
func (s *adminService) Simulate(ctx context.Context, req *pb.SimulateRequest) (*pb.SimulateResponse, error) {
	return callMetaLeader(ctx, s.n, req, simulate, pb.AdminServiceClient.Simulate)
}

// maxAdded bounds the nodes of one simulation.
const maxAdded = 1000

func simulate(ctx context.Context, m *member, req *pb.SimulateRequest) (*pb.SimulateResponse, error) {
	p, err := m.rules.refresh(ctx, m.dir, m.clock.Boot(), false)
	if err == nil {
		// A new leader of the meta shard would simulate a cluster without shards, and find that nothing has to move.
		_, err = m.jobs.AwaitReports(ctx, 0, append(slices.Collect(maps.Keys(m.addresses.All())), m.self))
	}
	if err == nil {
		term, _ := m.meta.Leads()
		err = m.reports.updateMembers(ctx, term)
	}
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if len(req.AddNodes) > maxAdded {
		return nil, status.Errorf(codes.InvalidArgument, "%d nodes to add, at most %d", len(req.AddNodes), maxAdded)
	}
	cfg := p.planConfig()
	cfg.Off = 0                                          // what it would do if nothing were paused
	cfg.Rules = rules.NewPlanner(p.set)                  // it remembers what it sees: not the driver's own
	send, receive := m.snapshots.service.SetLimits(0, 0) // changes nothing
	trial := plan.Trial{Rate: max(min(send, receive)/uint64(cfg.StoreSnapshots), 1)}
	for _, text := range req.AddNodes {
		labels, err := parseLabels(text)
		if err != nil {
			return nil, err
		}
		trial.Add = append(trial.Add, labels)
	}
	if req.RulesYaml != "" {
		set, err := rules.Parse("rules", []byte(req.RulesYaml))
		if err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
		trial.Rules = rules.NewPlanner(set)
	}
	m.plan.mu.Lock()
	if m.plan.view == nil {
		m.plan.mu.Unlock()
		return nil, status.Error(codes.Unavailable, "nothing is known of the cluster yet: ask again")
	}
	v := m.plan.view.Clone()
	m.plan.mu.Unlock()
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
	return triedProto(plan.Simulate(v, cfg, trial)), nil
}

func triedProto(t *plan.TrialResult) *pb.SimulateResponse {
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
