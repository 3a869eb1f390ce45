package node

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/placement/plan"
)

// balanced makes the placement driver of a node work.
func balanced(cfg *Config) { cfg.Settings.NoBalance = false }

// balancedProcs makes a cluster of one node whose driver works, and n-1 nodes that have joined it.
func balancedProcs(t *testing.T, n, shards int) []*proc {
	t.Helper()
	p := newProc(t, "p0")
	p.tune = balanced
	ps := []*proc{p.start()}
	if _, err := p.admin().Init(testContext(t), &pb.InitRequest{Splits: splitKeys(shards)}); err != nil {
		t.Fatal(err)
	}
	for i := 1; i < n; i++ {
		ps = append(ps, joinBalanced(t, fmt.Sprintf("p%d", i), ps...))
	}
	return ps
}

// joinBalanced starts a node that is tuned like the first of by.
func joinBalanced(t *testing.T, name string, by ...*proc) *proc {
	t.Helper()
	p := newProc(t, name)
	p.join, p.tune = addrs(by), by[0].tune
	p.start()
	p.ready()
	return p
}

// counts returns how many voters and leaders each node has, as the index and the reports say.
func counts(ctx context.Context, p *proc) (voters, leaders map[uint64]int, err error) {
	list, err := p.admin().ListShards(ctx, &pb.ListShardsRequest{})
	if err != nil {
		return nil, nil, err
	}
	voters, leaders = map[uint64]int{}, map[uint64]int{}
	for _, s := range list.Shards {
		for _, r := range s.Replicas {
			if r.Role != base.RoleVoter.String() {
				return nil, nil, fmt.Errorf("s%d has a %s", s.ShardId, r.Role)
			}
			voters[r.NodeId]++
		}
		leaders[s.Leader]++
	}
	return voters, leaders, nil
}

func TestAClusterThatGrowsFromOneNodeSpreadsByItself(t *testing.T) {
	inVirtualTime(t, testAClusterThatGrowsFromOneNodeSpreadsByItself)
}

func testAClusterThatGrowsFromOneNodeSpreadsByItself(t *testing.T) {
	const shards = 8
	ps := balancedProcs(t, 1, shards)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 20, shards)
	for i := 1; i < 3; i++ {
		ps = append(ps, joinBalanced(t, fmt.Sprintf("p%d", i), ps...))
	}
	eventually(t, "every shard has three voters, and the leaders are spread", func(ctx context.Context) error {
		voters, leaders, err := counts(ctx, ps[1])
		if err != nil {
			return err
		}
		for _, p := range ps {
			id := uint64(p.store())
			if voters[id] != shards+1 || leaders[id] < 2 || leaders[id] > 4 {
				return fmt.Errorf("voters %v, leaders %v", voters, leaders)
			}
		}
		return nil
	})
	l.check(t, ps[2])
}

// status asks p for the state of the driver.
func (p *proc) balance(ctx context.Context) (*pb.BalanceStatusResponse, error) {
	return p.admin().BalanceStatus(ctx, &pb.BalanceStatusRequest{})
}

// atRest waits until the driver has had nothing to do for some rounds.
func atRest(t *testing.T, p *proc) *pb.BalanceStatusResponse {
	t.Helper()
	var out *pb.BalanceStatusResponse
	eventually(t, "the driver has nothing to do", func(ctx context.Context) (err error) {
		now, err := p.balance(ctx)
		if err == nil {
			out = now
			if out.State != "running" || out.QuietRounds < 10 {
				err = errPending
			}
		}
		if err != nil && ctx.Err() != nil {
			err = fmt.Errorf("%w; last seen %v", err, out)
		}
		return err
	})
	return out
}

func TestAPausedDriverDoesNothingAndResumes(t *testing.T) {
	inVirtualTime(t, testAPausedDriverDoesNothingAndResumes)
}

func testAPausedDriverDoesNothingAndResumes(t *testing.T) {
	const shards = 2
	ps := balancedProcs(t, 1, shards)
	ctx := testContext(t)
	got, err := ps[0].admin().SetBalance(ctx, &pb.SetBalanceRequest{
		Pause: []string{"all"}, Limits: &pb.BalanceLimits{Operators: 3, DownAfterMs: 20_000},
	})
	if err != nil || len(got.Paused) != 1 || got.Limits.Operators != 3 || got.Limits.DownAfterMs != 20_000 {
		t.Fatalf("%v %v", got, err)
	}
	ps = append(ps, joinBalanced(t, "p1", ps...))
	var before uint64
	eventually(t, "some rounds pass", func(ctx context.Context) error {
		st, err := ps[1].balance(ctx) // any node answers
		if err != nil {
			return err
		}
		if before == 0 {
			before = st.Rounds
		}
		if st.State != "paused" || st.Rounds < before+10 || st.Limits.Operators != 3 {
			return fmt.Errorf("%v", st)
		}
		if len(st.Running)+len(st.Recent) > 0 {
			t.Fatalf("a paused driver works: %v", st)
		}
		return nil
	})
	if voters, _, err := counts(ctx, ps[0]); err != nil || voters[uint64(ps[1].store())] != 0 {
		t.Fatalf("voters %v, %v", voters, err)
	}
	if _, err := ps[1].admin().SetBalance(ctx, &pb.SetBalanceRequest{Resume: []string{"all"}}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the second node gets its replicas", func(ctx context.Context) error {
		voters, _, err := counts(ctx, ps[0])
		if err == nil && voters[uint64(ps[1].store())] != shards+1 {
			err = fmt.Errorf("voters %v", voters)
		}
		return err
	})
	for _, req := range []*pb.SetBalanceRequest{
		{Pause: []string{"everything"}}, {Pause: []string{"hot"}, Resume: []string{"hot"}},
		{Limits: &pb.BalanceLimits{SplitBytes: 100}},
	} {
		if _, err := ps[0].admin().SetBalance(ctx, req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%v: %v", req, err)
		}
	}
}

func TestADecommissionEmptiesItsNode(t *testing.T) { inVirtualTime(t, testADecommissionEmptiesItsNode) }

func testADecommissionEmptiesItsNode(t *testing.T) {
	const shards = 4
	ps := balancedProcs(t, 3, shards)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 20, shards)
	atRest(t, ps[0])
	ctx := testContext(t)
	out := ps[2]
	dry, err := ps[0].admin().DecommissionNode(ctx, &pb.DecommissionNodeRequest{NodeId: uint64(out.store()), DryRun: true})
	if err != nil || dry.Job.JobId != 0 || dry.Replicas != shards+1 || len(dry.Blocked) == 0 {
		t.Fatalf("without a fourth node: %v %v", dry, err)
	}
	ps = append(ps, joinBalanced(t, "p3", ps...))
	var resp *pb.DecommissionNodeResponse
	eventually(t, "nothing is in its way", func(ctx context.Context) (err error) {
		if dry, err = ps[1].admin().DecommissionNode(ctx, &pb.DecommissionNodeRequest{
			NodeId: uint64(out.store()), DryRun: true,
		}); err == nil && (len(dry.Blocked) > 0 || dry.TookMs == 0) {
			err = fmt.Errorf("%v", dry)
		}
		return err
	})
	if resp, err = ps[1].admin().DecommissionNode(ctx, &pb.DecommissionNodeRequest{NodeId: uint64(out.store())}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the job ends", func(ctx context.Context) error {
		j, err := ps[1].admin().GetJob(ctx, &pb.GetJobRequest{JobId: resp.Job.JobId})
		if err == nil && j.Job.State != "done" {
			err = fmt.Errorf("%v", j.Job)
		}
		return err
	})
	nodes, err := ps[0].admin().ListNodes(ctx, &pb.ListNodesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes.Nodes {
		want := ""
		if n.NodeId == uint64(out.store()) {
			want = "decommissioned"
		}
		if n.Commission != want || want != "" && n.Replicas != 0 {
			t.Errorf("n%d: %q with %d replicas", n.NodeId, n.Commission, n.Replicas)
		}
	}
	if st, err := out.admin().NodeStatus(ctx, &pb.NodeStatusRequest{}); err != nil || st.Replicas != 0 {
		t.Errorf("%d replicas are left, %v", st.GetReplicas(), err)
	}
	l.check(t, ps[0])
	// It can come back.
	if _, err := ps[0].admin().RecommissionNode(ctx, &pb.RecommissionNodeRequest{NodeId: uint64(out.store())}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "it gets replicas again", func(ctx context.Context) error {
		st, err := out.admin().NodeStatus(ctx, &pb.NodeStatusRequest{})
		if err == nil && st.Replicas == 0 {
			err = errPending
		}
		return err
	})
}

func TestOperatorsGoOnWhenTheMetaLeaderChanges(t *testing.T) {
	inVirtualTime(t, testOperatorsGoOnWhenTheMetaLeaderChanges)
}

func testOperatorsGoOnWhenTheMetaLeaderChanges(t *testing.T) {
	if testing.Short() {
		t.Skip("balances five nodes, which is slow under the race detector; not with -short")
	}
	const shards = 6
	ps := balancedProcs(t, 3, shards)
	atRest(t, ps[0])
	ps = append(ps, joinBalanced(t, "p3", ps...), joinBalanced(t, "p4", ps...))
	network := clusterOf(t).Net
	for _, from := range ps[:3] { // moves to the new nodes take long enough to be interrupted
		for _, to := range ps[3:] {
			network.ChangeLink(from.Host, to.Host, func(l *memnet.Link) { l.Latency = 200 * time.Millisecond })
		}
	}
	eventually(t, "operators run", func(ctx context.Context) error {
		st, err := ps[0].balance(ctx)
		if err == nil && len(st.Running) == 0 {
			err = errPending
		}
		return err
	})
	for range 3 {
		now, err := ps[3].member().shards.Status(testContext(t), base.MetaShard)
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range now.Desc.Replicas {
			if r.Store != now.Leader && r.Role == base.RoleVoter {
				ps[3].admin().TransferLeader(testContext(t), &pb.TransferLeaderRequest{ // any outcome will do
					ShardId: uint64(base.MetaShard), ToNode: uint64(r.Store),
				})
				break
			}
		}
		ctxutil.Sleep(testContext(t), 300*time.Millisecond)
	}
	network.Heal()
	atRest(t, ps[4])
	eventually(t, "replicas are spread over five nodes", func(ctx context.Context) error {
		voters, _, err := counts(ctx, ps[1])
		if err != nil {
			return err
		}
		for _, p := range ps {
			// 21 replicas on five nodes.
			if n := voters[uint64(p.store())]; n < 3 || n > 6 {
				return fmt.Errorf("voters %v", voters)
			}
		}
		return nil
	})
	jobs, err := ps[2].admin().ListJobs(testContext(t), &pb.ListJobsRequest{Running: true})
	if err != nil || len(jobs.Jobs) > 0 {
		t.Errorf("jobs are left: %v %v", jobs, err)
	}
}

func TestRulesThatAreAppliedMoveReplicas(t *testing.T) {
	inVirtualTime(t, testRulesThatAreAppliedMoveReplicas)
}

func testRulesThatAreAppliedMoveReplicas(t *testing.T) {
	const shards = 2
	ps := balancedProcs(t, 4, shards)
	atRest(t, ps[0])
	ctx := testContext(t)
	yaml := "defaults:\n  replicas: 3\n  constraints:\n    prohibited: [name=p1]\n"
	dry, err := ps[2].admin().ApplyZones(ctx, &pb.ApplyZonesRequest{Yaml: yaml, DryRun: true})
	if err != nil || len(dry.Diff) == 0 || dry.Revision != 0 {
		t.Fatalf("dry run: %v %v", dry, err)
	}
	got, err := ps[2].admin().ApplyZones(ctx, &pb.ApplyZonesRequest{Yaml: yaml})
	if err != nil || got.Revision != 1 {
		t.Fatalf("apply: %v %v", got, err)
	}
	eventually(t, "p1 has no replica", func(ctx context.Context) error {
		voters, _, err := counts(ctx, ps[0])
		if err == nil && (voters[uint64(ps[1].store())] != 0 || voters[uint64(ps[3].store())] != shards+1) {
			err = fmt.Errorf("voters %v", voters)
		}
		return err
	})
	x, err := ps[3].admin().ExplainZones(ctx, &pb.ExplainZonesRequest{ShardId: 2})
	if err != nil || len(x.Replicas) != 3 || len(x.Others) != 1 || x.Others[0].Verdict != "rule" {
		t.Errorf("explained: %v %v", x, err)
	}
	zones, err := ps[1].admin().GetZones(ctx, &pb.GetZonesRequest{})
	if err != nil || zones.Yaml != yaml || zones.Revision != 1 {
		t.Errorf("rules: %v %v", zones, err)
	}
	for name, req := range map[string]*pb.ApplyZonesRequest{
		"nonsense":        {Yaml: "colour: blue\n"},
		"another writer":  {Yaml: "defaults: {replicas: 1}\n", Revision: 7},
		"never satisfied": {Yaml: "defaults: {replicas: 3, constraints: {required: [name=p0]}}\n"},
	} {
		if _, err := ps[0].admin().ApplyZones(ctx, req); err == nil {
			t.Errorf("%s: applied", name)
		}
	}
}

func TestTheDriverSaysWhy(t *testing.T) { inVirtualTime(t, testTheDriverSaysWhy) }

func testTheDriverSaysWhy(t *testing.T) {
	const shards = 3
	ps := balancedProcs(t, 3, shards)
	st := atRest(t, ps[0])
	if len(st.Recent) == 0 || st.Term == 0 || st.Rounds == 0 {
		t.Errorf("%v", st)
	}
	ctx := testContext(t)
	for name, req := range map[string]*pb.WhyRequest{
		"shard": {Subject: &pb.WhyRequest_ShardId{ShardId: 2}},
		"node":  {Subject: &pb.WhyRequest_NodeId{NodeId: uint64(ps[1].store())}},
	} {
		why, err := ps[2].admin().Why(ctx, req)
		if err != nil || why.Summary == "" || len(why.Now) == 0 || len(why.Past) == 0 {
			t.Errorf("%s: %v %v", name, why, err)
		}
	}
	for _, op := range st.Recent {
		why, err := ps[1].admin().Why(ctx, &pb.WhyRequest{Subject: &pb.WhyRequest_OperatorId{OperatorId: op.OperatorId}})
		if err != nil || why.Summary == "" || len(why.Past) == 0 {
			t.Errorf("operator %v: %v %v", op, why, err)
		}
	}
	for _, req := range []*pb.WhyRequest{
		{Subject: &pb.WhyRequest_ShardId{ShardId: 999}}, {Subject: &pb.WhyRequest_NodeId{NodeId: 999}},
		{Subject: &pb.WhyRequest_OperatorId{OperatorId: 99999}},
	} {
		if _, err := ps[0].admin().Why(ctx, req); status.Code(err) != codes.NotFound {
			t.Errorf("%v: %v", req, err)
		}
	}
	eventually(t, "the life of a shard", func(ctx context.Context) error {
		log, err := ps[0].admin().ShardLog(ctx, &pb.ShardLogRequest{ShardId: 2})
		if err == nil && len(log.Events) == 0 {
			err = errPending
		}
		return err
	})
	top, err := ps[1].admin().Top(ctx, &pb.TopRequest{By: "size"})
	if err != nil || len(top.Nodes) != 3 || len(top.Shards) != shards+1 || top.ShardCount != shards+1 {
		t.Errorf("top: %v %v", top, err)
	}
	if heat, err := ps[1].admin().HotMap(ctx, &pb.HotMapRequest{}); err != nil || len(heat.Bounds) != shards+1 ||
		len(heat.Cells) != shards*len(heat.Times) {
		t.Errorf("heat: %v %v", heat, err)
	}
	tried, err := ps[2].admin().Simulate(ctx, &pb.SimulateRequest{AddNodes: []string{"zone=b", "zone=c"}})
	if err != nil || len(tried.Nodes) != 5 || tried.MovesTotal == 0 || tried.Unfinished {
		t.Errorf("simulated: %v %v", tried, err)
	}
	if _, err := ps[2].admin().Simulate(ctx, &pb.SimulateRequest{Lose: "zone=x"}); status.Code(err) != codes.NotFound {
		t.Errorf("a zone that is none: %v", err)
	}
}

func TestANewMetaLeaderSimulatesTheWholeCluster(t *testing.T) {
	inVirtualTime(t, testANewMetaLeaderSimulatesTheWholeCluster)
}

func testANewMetaLeaderSimulatesTheWholeCluster(t *testing.T) {
	ps := startSettled(t, 3, 8)
	var next *proc
	eventually(t, "another node leads", func(ctx context.Context) error {
		old := driving(t, ps...)
		next = ps[slices.IndexFunc(ps, func(p *proc) bool { return p != old })]
		_, err := next.admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: uint64(base.MetaShard), ToNode: uint64(next.store())})
		return err
	})
	eventually(t, "it answers", func(ctx context.Context) error {
		tried, err := next.admin().Simulate(ctx, &pb.SimulateRequest{AddNodes: []string{"zone=b"}})
		if err == nil && tried.MovesTotal == 0 {
			t.Errorf("a fourth node would get nothing: %v", tried)
		}
		return err
	})
}

// driving waits until a node leads the meta shard and drives, and returns it.
func driving(t *testing.T, ps ...*proc) *proc {
	t.Helper()
	var out *proc
	eventually(t, "a node drives", func(context.Context) error {
		for _, p := range ps {
			if _, leads := p.member().meta.Leads(); leads {
				out = p
				return nil
			}
		}
		return errPending
	})
	return out
}

func TestANewMetaLeaderMovesNothingBeforeAllNodesReport(t *testing.T) {
	inVirtualTime(t, testANewMetaLeaderMovesNothingBeforeAllNodesReport)
}

func testANewMetaLeaderMovesNothingBeforeAllNodesReport(t *testing.T) {
	if testing.Short() {
		t.Skip("balances four nodes, which is slow under the race detector; not with -short")
	}
	const shards = 3
	ps := balancedProcs(t, 0, shards)
	for i := 1; i < 4; i++ {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.join = addrs(ps)
		p.tune = func(cfg *Config) {
			ps[0].tune(cfg)
			cfg.Settings.DownAfter = 3 * time.Second
		}
		p.start().ready()
		ps = append(ps, p)
		if i == 2 {
			atRest(t, ps[0])
		}
	}
	// The driver also is at rest before it knows of the node that joined.
	eventually(t, "the last node has its share", func(ctx context.Context) error {
		voters, _, err := counts(ctx, ps[3])
		if err == nil && voters[uint64(ps[3].store())] < 2 {
			err = fmt.Errorf("voters %v", voters)
		}
		return err
	})
	atRest(t, ps[3])
	old := driving(t, ps...)
	var next, away *proc
	for _, p := range ps[1:] { // whose time-out is short
		switch {
		case p == old:
		case next == nil && p.member().meta.IsHere():
			next = p
		default:
			away = p
		}
	}
	if err := away.term(); err != nil {
		t.Fatal(err)
	}
	if _, err := next.admin().TransferLeader(testContext(t), &pb.TransferLeaderRequest{
		ShardId: uint64(base.MetaShard), ToNode: uint64(next.store()),
	}); err != nil {
		t.Fatal(err)
	}
	missing := away.store()
	began := time.Now()
	eventually(t, "it has waited for twice the time after which a node is down", func(ctx context.Context) error {
		st, err := next.balance(ctx)
		if err != nil {
			return err
		}
		if st.State != "waiting" || len(st.Running)+len(st.Recent) > 0 {
			if time.Since(began) > time.Second {
				t.Fatalf("it does not wait for %s: %v", missing, st)
			}
			return fmt.Errorf("%v", st)
		}
		if !strings.Contains(st.Detail, missing.String()) && !strings.Contains(st.Detail, "round") {
			return fmt.Errorf("it waits for something else: %s", st.Detail)
		}
		if time.Since(began) < 6*time.Second {
			return errPending
		}
		return nil
	})
	away.start()
	away.ready()
	st := atRest(t, next)
	for _, op := range st.Recent {
		if strings.Contains(op.Reason, "lost") {
			t.Errorf("nothing was lost, and yet: %v", op)
		}
	}
}

func TestReplicasOfADeadNodeAreReplaced(t *testing.T) {
	inVirtualTime(t, testReplicasOfADeadNodeAreReplaced)
}

func testReplicasOfADeadNodeAreReplaced(t *testing.T) {
	const shards = 3
	ps := balancedProcs(t, 0, shards)
	for i := 0; i < 3; i++ {
		ps = append(ps, joinBalanced(t, fmt.Sprintf("p%d", i+1), ps...))
	}
	atRest(t, ps[0])
	if _, err := ps[0].admin().SetBalance(testContext(t), &pb.SetBalanceRequest{
		Limits: &pb.BalanceLimits{DownAfterMs: 10_000},
	}); err != nil {
		t.Fatal(err)
	}
	l := newLedger(startSeed(t))
	l.put(t, ps[1], 20, shards)
	lead := driving(t, ps...)
	var lost *proc
	for _, p := range ps {
		if p != lead {
			lost = p
		}
	}
	gone := uint64(lost.store())
	lost.halt()
	eventually(t, "its replicas are elsewhere", func(ctx context.Context) error {
		voters, _, err := counts(ctx, lead)
		if err == nil && voters[gone] > 0 {
			err = fmt.Errorf("voters %v", voters)
		}
		return err
	})
	l.check(t, lead)
}

func TestTheDigestCorrectsTheViewOfTheMetaLeader(t *testing.T) {
	inVirtualTime(t, testTheDigestCorrectsTheViewOfTheMetaLeader)
}

func testTheDigestCorrectsTheViewOfTheMetaLeader(t *testing.T) {
	const shards = 2
	ps := balancedProcs(t, 2, shards)
	atRest(t, ps[0])
	lead := driving(t, ps...)
	other := ps[0]
	if other == lead {
		other = ps[1]
	}
	c := lead.member().plan
	held := func() (reported bool) {
		c.Read(func(v *plan.ClusterView) {
			p := v.Shard(2).On(other.store())
			reported = p != nil && p.Reported()
		})
		return reported
	}
	if !held() {
		t.Fatal("s2 is not reported by the other node")
	}
	var err error
	c.Read(func(v *plan.ClusterView) {
		s := v.Store(other.store())
		_, err = v.Report(&plan.StoreReport{
			Store: s.ID, Incarnation: s.Incarnation, Number: s.Number, At: lead.member().clock.Boot(), Removed: []base.ShardID{2},
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	if held() {
		t.Fatal("the mistake was not made")
	}
	eventually(t, "the view is right again", func(context.Context) error {
		if !held() {
			return errPending
		}
		return nil
	})
}

func TestShardsSplitBySizeAndAtKeysAndSpread(t *testing.T) {
	inVirtualTime(t, testShardsSplitBySizeAndAtKeysAndSpread)
}

func testShardsSplitBySizeAndAtKeysAndSpread(t *testing.T) {
	p := newProc(t, "p0")
	p.tune = func(cfg *Config) {
		balanced(cfg)
		cfg.Settings.SplitBytes = 256 << 10
	}
	p.start()
	ctx := testContext(t)
	if _, err := p.admin().Init(ctx, &pb.InitRequest{}); err != nil {
		t.Fatal(err)
	}
	rng := rand.New(rand.NewPCG(uint64(startSeed(t)), 1))
	value := make([]byte, 4<<10)
	for i := range 300 {
		for j := range value {
			value[j] = byte(rng.Uint32())
		}
		eventually(t, "put", func(ctx context.Context) error {
			_, err := p.kv().Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "u%04d", i), Value: value})
			return err
		})
	}
	shards := func(ctx context.Context) int {
		st, err := p.admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err != nil {
			return 0
		}
		return int(st.Shards)
	}
	eventually(t, "it has split by size", func(ctx context.Context) error {
		if n := shards(ctx); n < 5 {
			return fmt.Errorf("%d shards", n)
		}
		return nil
	})
	st := atRest(t, p)
	before := shards(ctx)
	resp, err := p.admin().StartJob(ctx, &pb.StartJobRequest{Spec: &pb.JobSpec{
		Kind: "split", Keys: [][]byte{base.UserKey([]byte("a")), base.UserKey([]byte("b")), base.UserKey([]byte("u0150x"))},
	}})
	if err != nil {
		t.Fatal(err)
	}
	eventually(t, "it is split at keys", func(ctx context.Context) error {
		j, err := p.admin().GetJob(ctx, &pb.GetJobRequest{JobId: resp.Job.JobId})
		if err == nil && j.Job.State != "done" {
			err = fmt.Errorf("%v", j.Job)
		}
		return err
	})
	// The index of shards follows with the next reports.
	eventually(t, "the index has the new shards", func(ctx context.Context) error {
		if n := shards(ctx); n != before+3 {
			return fmt.Errorf("%d shards, were %d; %v", n, before, st)
		}
		return nil
	})
	eventually(t, "the life of a shard tells of its splits", func(ctx context.Context) error {
		log, err := p.admin().ShardLog(ctx, &pb.ShardLogRequest{ShardId: 2})
		if err == nil && !strings.Contains(fmt.Sprint(log.Events), "was split off") {
			err = fmt.Errorf("%v", log.Events)
		}
		return err
	})
}

func TestNoMoveIsTakenBackBeforeItIsReported(t *testing.T) {
	inVirtualTime(t, testNoMoveIsTakenBackBeforeItIsReported)
}

func testNoMoveIsTakenBackBeforeItIsReported(t *testing.T) {
	// A small shard moves in less time than lies between two reports, and the driver plans many times before the next one.
	var ps []*proc
	for i := range 4 {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.join = addrs(ps)
		p.tune = func(cfg *Config) {
			balanced(cfg)
			cfg.Settings.PlanInterval = 50 * time.Millisecond
		}
		p.start()
		if i > 0 {
			p.ready()
		} else if _, err := p.admin().Init(testContext(t), &pb.InitRequest{Splits: splitKeys(6)}); err != nil {
			t.Fatal(err)
		}
		ps = append(ps, p)
	}
	eventually(t, "the last node has its part", func(ctx context.Context) error {
		voters, _, err := counts(ctx, ps[0])
		if err == nil && voters[uint64(ps[3].store())] < 4 {
			err = fmt.Errorf("%v", voters)
		}
		return err
	})
	for _, op := range atRest(t, ps[0]).Recent {
		if op.Kind == plan.OpRemove.String() || op.Error != "" {
			t.Errorf("%v", op)
		}
	}
}

// The free space that a node reports is above its limit, and the shard does not fit into what is between them.
func TestAReplicaGoesToANodeWithRoomForIt(t *testing.T) {
	inVirtualTime(t, testAReplicaGoesToANodeWithRoomForIt)
}

func testAReplicaGoesToANodeWithRoomForIt(t *testing.T) {
	if testing.Short() {
		t.Skip("copies a shard of 3 MiB, which is slow under the race detector; not with -short")
	}
	ps := balancedProcs(t, 1, 1)
	value, rng := make([]byte, 64<<10), rand.NewChaCha8([32]byte{1}) // which cannot be compressed
	for i := range 48 {                                              // 3 MiB
		_, _ = rng.Read(value) // it never fails
		eventually(t, "put", func(ctx context.Context) error {
			_, err := ps[0].kv().Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "k%03d", i), Value: value})
			return err
		})
	}
	full := newProc(t, "full")
	full.join, full.tune = addrs(ps), balanced
	_, _, low, _ := ps[0].n.eng.Space()
	full.Disk().SetFree(low + 300_000)
	full.start().ready()

	var tried bool
	eventually(t, "the snapshot is declined, and the job ends", func(ctx context.Context) error {
		jobs, err := ps[0].balance(ctx)
		if err != nil {
			return err
		}
		for _, op := range jobs.Recent {
			tried = tried || op.ShardId == 2 && strings.Contains(op.Error, "has too little disk space")
		}
		if !tried {
			return fmt.Errorf("ended: %v", jobs.Recent)
		}
		return nil
	})
	want := []uint64{uint64(ps[0].store())}
	for i := range 2 {
		want = append(want, uint64(joinBalanced(t, fmt.Sprint("roomy", i), ps...).store()))
	}
	eventually(t, "the other nodes have it", func(ctx context.Context) error {
		list, err := ps[0].admin().ListShards(ctx, &pb.ListShardsRequest{})
		if err != nil {
			return err
		}
		for _, s := range list.Shards {
			var on []uint64
			for _, r := range s.Replicas {
				on = append(on, r.NodeId)
			}
			if slices.Sort(on); s.ShardId == 2 && !slices.Equal(on, want) {
				return fmt.Errorf("it is on %v, want %v", on, want)
			}
		}
		return nil
	})
}
