package control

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
)

// Status implements AdminService.BalanceStatus on the meta leader.
func (d *Driver) Status(ctx context.Context, _ *pb.BalanceStatusRequest) (*pb.BalanceStatusResponse, error) {
	p, err := d.cfg.Policy.Reload(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	term, leads := d.cfg.Meta.Leads()
	if !leads {
		return nil, status.Errorf(codes.Unavailable, "%s does not lead the meta shard any more", d.cfg.Shards.Peers.Self.Store)
	}
	jobs := d.cfg.Jobs.All()
	cfg := p.PlanConfig()
	now := d.cfg.Clock.Boot()
	c := d.cfg.View
	c.mu.Lock()
	defer c.mu.Unlock()
	c.enterLocked(term)
	st := c.driverState
	resp := &pb.BalanceStatusResponse{
		Term: term, Rounds: st.rounds, LastRoundMicros: uint64(st.took.Microseconds()), Limits: p.Limits(),
		ReplicaSpread: uint32(max(st.last.ReplicaSpread, 0)), LeaderSpread: uint32(max(st.last.LeaderSpread, 0)),
		QuietRounds: st.quiet, Paused: p.balance.Paused.Names(),
	}
	if st.planner != nil {
		resp.QuietMs = uint64((now - st.active).Milliseconds())
	}
	copysets, scattered := c.view.CopysetCounts()
	resp.Copysets, resp.ScatteredShards = uint32(copysets), uint64(scattered)
	resp.State = "running"
	switch {
	case p.node.NoBalance:
		resp.State, resp.Detail = "paused", fmt.Sprintf("%s runs with --balance=false: "+
			"the driver starts nothing while that node is the meta leader", d.cfg.Shards.Peers.Self.Store)
	case cfg.Off == plan.PartAll:
		resp.State, resp.Detail = "paused", "run shardctl balance resume to continue"
	case st.blocked != "":
		resp.State, resp.Detail = "waiting", st.blocked
	case st.planner == nil:
		resp.State, resp.Detail = "waiting", "the first planning round has not run yet"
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
	needs := c.view.Problems(st.withUnreported(st.operators(jobs, now)))
	for _, what := range slices.Sorted(maps.Keys(needs)) {
		resp.Problems = append(resp.Problems, &pb.Count{What: what, Count: uint64(needs[what])})
	}
	if n := st.last.NoRoom; n > 0 {
		resp.Problems = append(resp.Problems, &pb.Count{What: "nodes without room for more", Count: uint64(n)})
	}
	return resp, nil
}

// runningOperators returns the running operators in the order of their ids, followed by those that are starting.
func (d *driverState) runningOperators() []*runningOperator {
	out := slices.SortedFunc(maps.Values(d.running), func(a, b *runningOperator) int { return cmp.Compare(a.ID, b.ID) })
	starting := slices.SortedFunc(maps.Keys(d.starting), func(a, b *runningOperator) int { return cmp.Compare(a.Shard, b.Shard) })
	return append(out, starting...)
}

func (f *runningOperator) proto(jobs []*placement.Job, now time.Duration) *pb.Operator {
	out := operatorProto(&f.Operator)
	out.AgeMs, out.State, out.Step = uint64(max(now-f.Created, 0).Milliseconds()), "running", f.step
	if f.cancelled != "" {
		out.Error = f.cancelled + ", so the job is being cancelled"
	}
	for _, j := range jobs {
		if uint64(j.ID) == f.ID {
			out.Step = runningStep(j)
		}
	}
	return out
}

// runningStep describes the current step of a job.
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
	bare := *op
	bare.Reason = ""
	return &pb.Operator{
		OperatorId: op.ID, Kind: op.Kind.String(), ShardId: uint64(op.Shard), Bytes: op.Bytes,
		Reason: strings.TrimSuffix(bare.String()+"; "+reason, "; "),
	}
}

// Limits returns the limits in force as a message.
func (p *Policy) Limits() *pb.BalanceLimits {
	c := p.PlanConfig()
	return &pb.BalanceLimits{
		Operators: uint32(c.Operators), NodeSnapshots: uint32(c.StoreSnapshots), NodeTransfers: uint32(c.StoreTransfers),
		DownAfterMs: uint64(c.DownAfter.Milliseconds()), SplitBytes: c.SplitBytes, MergeBytes: c.MergeBytes,
		MergeAgeMs: uint64(c.MergeAge.Milliseconds()), SplitRequests: float64(c.SplitRequests), SplitBytesReason: p.splitReason(),
	}
}

// The default and the maximum number of past decisions that Why returns.
const (
	whyDecisions    = 20
	maxWhyDecisions = 1000
)

// Why implements AdminService.Why on the meta leader. It returns the past decisions from the planner's journal, and runs the
// planner again with tracing to show what it would decide now.
func (d *Driver) Why(ctx context.Context, req *pb.WhyRequest) (*pb.WhyResponse, error) {
	limit := min(cmp.Or(int(req.Limit), whyDecisions), maxWhyDecisions)
	p, err := d.cfg.Policy.Current(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	var job *placement.Job
	op, isOp := req.Subject.(*pb.WhyRequest_OperatorId)
	if isOp && op.OperatorId < transferIDs {
		if j, err := d.cfg.Dir.Job(ctx, placement.JobID(op.OperatorId)); err == nil {
			job = d.cfg.Jobs.Fresh(j)
		}
	}
	cfg := p.PlanConfig()
	jobs := d.cfg.Jobs.All()
	now, wall := d.cfg.Clock.Boot(), d.cfg.Clock.Wall()
	c := d.cfg.View
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.view == nil || c.driverState.planner == nil {
		return nil, status.Error(codes.Unavailable, "the placement driver has not completed its first round yet: try again")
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
			w.Summary += "; asked for by " + AskedBy(&job.Spec)
		}
	default:
		return nil, status.Error(codes.InvalidArgument, "the request must name a shard, a node or an operator")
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

// AskedBy returns who requested a job: the placement driver, the recorded requester, or else only "user".
func AskedBy(s *placement.JobSpec) string {
	switch {
	case s.Origin == placement.OriginDriver:
		return "placement"
	case s.Asker != "":
		return s.Asker
	}
	return s.Origin.String()
}

// operatorText describes a running or ended operator. It returns "" if only the planner's journal may know the operator.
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
