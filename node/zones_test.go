package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/placement"
)

// labelledCluster starts a balanced cluster with one node for each letter of values.
func labelledCluster(t *testing.T, label, values string, shards int) (ps []*proc) {
	for i, value := range values {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.tune = func(cfg *Config) {
			balanced(cfg)
			cfg.Labels[label] = string(value)
			cfg.Settings.SnapshotReceiveBytes = 64 << 10
		}
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, shards)
	settled(t, ps[0], shards)
	return ps
}

// awaitZoneCheck waits until the check passes with a text.
func awaitZoneCheck(t *testing.T, p *proc, text string) {
	t.Helper()
	eventually(t, "the check says "+text, func(ctx context.Context) error {
		st, err := p.admin().ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if !slices.ContainsFunc(st.GetFindings(), func(c *pb.HealthCheck) bool {
			return c.Name == verdict.ZoneToSpare && c.Ok && strings.Contains(c.Detail, text)
		}) {
			return fmt.Errorf("%v, %v", st.GetFindings(), err)
		}
		return nil
	})
}

func TestJobsHealthAndWhyAgreeOnTheLossOfARegion(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := labelledCluster(t, "region", "aabc", 1)[0]
		awaitZoneCheck(t, p, "any one region may be lost")
		atRest(t, p)
		_, err := p.admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Pause: []string{"all"}})
		testutil.Must(t, err)
		sets, err := setsOfUserShards(testContext(t), p)
		testutil.Must(t, err)
		free := uint64(1 + sets["[1 3 4]"])

		job := p.job(&pb.JobSpec{Kind: "move", ShardId: 2, FromNode: 4, ToNode: free})
		if !strings.Contains(job.Spec.Reason, "spread less widely") {
			t.Errorf("the move has no warning: %v", job.Spec)
		}
		awaitZoneCheck(t, p, "s2 (region a)")
		why, err := p.admin().Why(testContext(t), &pb.WhyRequest{Subject: &pb.WhyRequest_ShardId{ShardId: 2}})
		if !strings.Contains(fmt.Sprint(why), "would stop if region a were lost") {
			t.Errorf("why: %v, %v", why, err)
		}

		// A file that does not mention the spread keeps the built-in one.
		_, err = p.admin().ApplyZones(testContext(t), &pb.ApplyZonesRequest{Yaml: "defaults: {merge: never}"})
		testutil.Must(t, err)
		_, err = p.admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Resume: []string{"all"}})
		testutil.Must(t, err)
		awaitZoneCheck(t, p, "any one region may be lost")
	})
}

func TestShardsThatAreYetToSpreadAlertButStopNoRollingRestart(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := labelledCluster(t, "zone", "aabc", 1)
		p := ps[0]
		atRest(t, p)
		testutil.Result(p.admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Pause: []string{"all"}}))(t)
		sets := testutil.Result(setsOfUserShards(testContext(t), p))(t)
		p.job(&pb.JobSpec{Kind: "move", ShardId: 2, FromNode: 4, ToNode: uint64(1 + sets["[1 3 4]"])})
		awaitZoneCheck(t, p, verdict.SpreadingPrefix+"1 shard would stop if one failure domain were lost: s2 (zone a)")
		why, err := p.admin().Why(testContext(t), &pb.WhyRequest{Subject: &pb.WhyRequest_ShardId{ShardId: 2}})
		if !strings.Contains(fmt.Sprint(why), "part replicas is paused") {
			t.Errorf("why does not name the pause: %v, %v", why, err)
		}

		time.Sleep(35 * time.Second) // the metric has an interval of 30 s
		leader := ps[slices.IndexFunc(ps, func(p *proc) bool { return p.member().leadsMeta() })]
		if checks := testutil.Series(t, leader.n.reg, "shardd_driver_failed_check"); checks[verdict.ZoneToSpare] != 1 {
			t.Errorf("the alert would not fire: %v", checks)
		}

		testutil.Result(p.admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Resume: []string{"all"}}))(t)
		awaitZoneCheck(t, p, "any one zone may be lost")
	})
}

func TestAFourthVoterThatCostsAZoneIsRemovedAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := labelledCluster(t, "zone", "abca", 1)
		p := ps[1]
		atRest(t, p)
		testutil.Result(p.admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Pause: []string{"all"}}))(t)
		testutil.Result(p.admin().ApplyZones(testContext(t), &pb.ApplyZonesRequest{Yaml: "defaults: {replicas: 5}"}))(t)
		free := uint64(1)
		if _, taken := awaitMetaVoters(t, p, 3).ReplicaOn(1); taken {
			free = 4
		}
		p.job(&pb.JobSpec{Kind: placement.JobAddReplica.String(), ShardId: 1, ToNode: free}) // as release 0.5.0 does
		awaitMetaVoters(t, p, 4)

		testutil.Result(p.admin().SetBalance(testContext(t), &pb.SetBalanceRequest{Resume: []string{"all"}}))(t)
		awaitMetaVoters(t, p, 3)
		atRest(t, p)
		awaitZoneCheck(t, p, "any one zone may be lost")
		st := testutil.Result(p.admin().ClusterStatus(testContext(t), &pb.ClusterStatusRequest{}))(t)
		if checks := verdict.OfCluster(st); verdict.Failed(checks) > 0 {
			t.Errorf("the cluster is as sound as it can be, but health says %v", checks)
		}
	})
}

func TestASimulationNamesTheRuleThatNoNodeSatisfies(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := labelledCluster(t, "zone", "abc", 1)[0]
		req := &pb.SimulateRequest{RulesYaml: "rules: [{name: eu, prefix: eu/, constraints: {required: [region=eu]}}]"}
		if problems := testutil.Result(p.admin().Simulate(testContext(t), req))(t).Problems; !strings.Contains(fmt.Sprint(problems), "region=eu") {
			t.Errorf("the problems do not name the label: %q", problems)
		}
		req.AddNodes = slices.Repeat([]string{"region=eu"}, 3)
		if problems := testutil.Result(p.admin().Simulate(testContext(t), req))(t).Problems; len(problems) > 0 {
			t.Errorf("with nodes in the region: %q", problems)
		}
	})
}

func TestADecommissionBesideTheDriverReportsNoObstacle(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const shards = 8
		p := labelledCluster(t, "zone", "abcc", shards)[0]
		newLedger(startSeed(t)).put(t, p, 40, shards)
		awaitZoneCheck(t, p, "any one zone may be lost")
		atRest(t, p)
		for node, warns := range map[uint64]bool{1: true, 3: false} {
			plan, err := p.admin().DecommissionNode(testContext(t), &pb.DecommissionNodeRequest{NodeId: node, DryRun: true})
			if err != nil || strings.Contains(plan.Job.Spec.Reason, "spread less widely") != warns {
				t.Errorf("the plan for n%d: %v, %v", node, plan, err)
			}
		}
		id := p.startJob(&pb.JobSpec{Kind: placement.JobDecommission.String(), FromNode: 3})
		eventually(t, "the job is done", func(ctx context.Context) error {
			resp, err := p.admin().GetJob(ctx, &pb.GetJobRequest{JobId: id})
			for _, step := range resp.GetJob().GetSteps() {
				if strings.Contains(step.Detail, "blocked") || strings.Contains(step.Detail, "cannot be moved") {
					t.Fatal(step.Detail)
				}
			}
			if resp.GetJob().GetState() != placement.JobDone.String() {
				return fmt.Errorf("%v, %v", resp, err)
			}
			return nil
		})
	})
}
