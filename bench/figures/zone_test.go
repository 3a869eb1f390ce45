package figures

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// zoneLoss is the loss of one of three zones, and a decommission, under load.
type zoneLoss struct {
	Command string       `json:"command"`
	Machine ycsb.Machine `json:"machine"`
	Nodes   int          `json:"nodes"`
	Shards  int          `json:"shards"`
	Clients int          `json:"clients"`
	// Longest time without an acknowledged write after the zone was killed: median and worst of the shards.
	GapMedianMS float64 `json:"gap_median_ms"`
	GapWorstMS  float64 `json:"gap_worst_ms"`
	// From the start of two new nodes in the lost zone to every shard with three live voters, one in each zone.
	HealedSec float64 `json:"healed_seconds"`
	// The decommission of one node under the same load.
	DecommissionSec      float64        `json:"decommission_seconds"`
	DecommissionReplicas uint32         `json:"decommission_replicas"`
	DecommissionErrors   map[string]int `json:"decommission_errors"`
	DecommissionPlanMS   uint64         `json:"decommission_planned_ms"`
	Acked                int            `json:"acknowledged_writes"`
}

// Six nodes in three zones; a zone dies under load and all shards serve; two new nodes take its place and the shards are
// spread over three zones again; then a node is decommissioned under load and nobody notices.
func TestFiguresOfZoneLossAndDecommission(t *testing.T) {
	beginAtOnce(t) // a node counts as down after 10 s at the earliest
	shards, roamers := sized(2, 24), sized(0, 24)
	dir := resultsDir(t, "zones")
	path := filepath.Join(dir, "zoneloss.json")
	z := &zoneLoss{Machine: ycsb.DescribeMachine(), Command: figuresCommand(t), Nodes: 6, Shards: shards,
		Clients: shards + roamers}
	if harness.ReadResult(t, path, z) {
		t.Logf("%s is there: not measured again: %+v", path, z)
		return
	}
	fillEach := sized(mib/16, 8*mib)
	c := newCluster(t, 8)
	zone := []string{"a", "a", "b", "b", "c", "c", "a", "a"}
	for i, n := range c.Nodes {
		n.Balance = true
		n.Args = append(n.Args, "--labels", "zone="+zone[i], "--down-after", sized("10s", "20s"), "--memtable", "16MiB",
			"--cache", "32MiB", "--entry-cache", "32MiB")
	}
	for _, i := range []int{0, 2, 4} {
		c.Start(i)
	}
	c.InitOn(workload.Splits(shards), 0, 2, 4)
	for _, i := range []int{1, 3, 5} {
		c.Join(i)
	}
	db := c.DB(client.WithTimeout(20 * time.Second))
	for i := range shards {
		workload.Fill(t, db, i, fillEach)
	}
	// The driver is also quiet before it has seen the new nodes. It would then begin to balance after the loss, and could
	// choose a lost node as the target.
	c.Until("the driver begins to spread the shards", func(context.Context) error {
		if c.Info(1).GetReplicas()+c.Info(3).GetReplicas()+c.Info(5).GetReplicas() == 0 {
			return errors.New("the new nodes have no replicas")
		}
		return nil
	})
	if _, err := c.Quiet(sized(time.Second, 5*time.Second), sized[uint64](1, 5), 4*harness.Patience); err != nil {
		t.Fatalf("spread over six nodes: %v", err)
	}
	spreadOverZones(c, zone, nil)
	resume := func() {}
	if !fullSize() {
		// A new meta leader would wait a minute for reports from the lost nodes before it repairs anything.
		resume = holdMetaLeaderOn(c, c.ID(4), c.ID(5))
	}
	l := workload.NewRegisters(t, db, shards, roamers)
	stop := l.Run(1)
	l.WaitWrites("before the loss")
	l.ResetGaps()
	c.Kill(0)
	c.Kill(1)
	l.WaitWrites("after zone a was lost")
	gaps := l.Gaps()
	z.GapMedianMS = float64(workload.Quantile(gaps, 0.5).Microseconds()) / 1000
	z.GapWorstMS = float64(workload.Quantile(gaps, 1).Microseconds()) / 1000
	resume()
	began := time.Now()
	c.Join(6)
	c.Join(7)
	spreadOverZones(c, zone, map[int]bool{0: true, 1: true})
	z.HealedSec = time.Since(began).Seconds()
	stop()
	l.Judge(1)

	// Decommission of a node, under load.
	before := l.Counts()
	stop = l.Run(2)
	l.WaitWrites("before the decommission")
	node := c.ID(2)
	plan, err := c.Admin.Decommission(t.Context(), node, true)
	if err != nil || len(plan.GetBlocked()) > 0 {
		t.Fatalf("plan the decommission of n%d: %v, blocked by %q", node, err, plan.GetBlocked())
	}
	z.DecommissionReplicas, z.DecommissionPlanMS = plan.GetReplicas(), plan.GetTookMs()
	began = time.Now()
	// Zone b keeps one node, which can hold a replica of every shard.
	resp, err := c.Admin.Decommission(t.Context(), node, false)
	if err != nil {
		t.Fatalf("decommission n%d: %v", node, err)
	}
	j, err := c.Await(t.Context(), resp.GetJob().GetJobId(), 10*harness.Patience)
	if err != nil || j.GetState() != admin.JobDone {
		t.Fatalf("decommission of n%d: %v, %s", node, err, harness.Steps(j))
	}
	z.DecommissionSec = time.Since(began).Seconds()
	stop()
	l.Judge(2)
	after := l.Counts()
	z.Acked, z.DecommissionErrors = after.Acked, map[string]int{}
	for class, n := range after.Errors {
		if d := n - before.Errors[class]; d > 0 {
			z.DecommissionErrors[class] = d
			t.Errorf("%d operations failed with %s while n%d was decommissioned", d, class, node)
		}
	}
	c.Until("the node reports that its replicas are gone", func(context.Context) error {
		if n := c.Info(2).GetReplicas(); n != 0 {
			return fmt.Errorf("n%d has %d replicas", node, n)
		}
		return nil
	})
	c.Verify()
	t.Logf("%+v", z)
	if !t.Failed() {
		harness.PutResult(t, path, z)
	}
}

// holdMetaLeaderOn makes one of the nodes lead the meta shard. It pauses the placement driver, which could undo that.
func holdMetaLeaderOn(c *harness.Cluster, nodes ...uint64) (resume func()) {
	c.T().Helper()
	set := func(req *sharddv1.SetBalanceRequest) {
		c.Until("pause or resume the driver", func(ctx context.Context) error {
			_, err := c.Admin.SetBalance(ctx, req)
			return err
		})
	}
	set(&sharddv1.SetBalanceRequest{Pause: []string{"all"}})
	c.WaitSettled()
	c.Until("transfer the meta shard's leadership", func(ctx context.Context) error {
		meta := c.Shards()[0]
		for _, r := range meta.GetReplicas() {
			if slices.Contains(nodes, r.GetNodeId()) {
				_, err := c.Admin.TransferLeader(ctx, meta.GetShardId(), r.GetNodeId())
				return err
			}
		}
		return fmt.Errorf("it has no replica on the nodes %v", nodes)
	})
	return func() { set(&sharddv1.SetBalanceRequest{Resume: []string{"all"}}) }
}

// spreadOverZones waits until every shard has three voters in three zones, none of them on a node that is gone.
func spreadOverZones(c *harness.Cluster, zone []string, gone map[int]bool) {
	c.T().Helper()
	zoneOf := map[uint64]string{}
	for i, n := range c.Nodes {
		if n.Proc != nil && n.Proc.Running() && !gone[i] {
			zoneOf[c.ID(i)] = zone[i]
		}
	}
	err := workload.Until(c.T().Context(), 6*harness.Patience, func(context.Context) error {
		for _, s := range c.Shards() {
			if err := overZones(s, zoneOf); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		c.T().Fatalf("every shard over three zones: %v", err)
	}
}

func overZones(s *sharddv1.ShardInfo, zoneOf map[uint64]string) error {
	seen := map[string]bool{}
	for _, r := range s.GetReplicas() {
		z := zoneOf[r.GetNodeId()]
		if r.GetRole() != "voter" || z == "" || seen[z] {
			return fmt.Errorf("s%d: %v", s.GetShardId(), s.GetReplicas())
		}
		seen[z] = true
	}
	if len(seen) != 3 {
		return fmt.Errorf("s%d is in %d zones: %v", s.GetShardId(), len(seen), s.GetReplicas())
	}
	return nil
}
