package e2e

import (
	"strings"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/engine"
)

// A cluster of the first release is upgraded node by node under load, one of the nodes goes back in between, a shard is
// split and merged while both releases work together, and the upgrade is finalized. The old release refuses its directory
// then.
func TestAClusterIsUpgradedUnderLoad(t *testing.T) {
	today := binaries(t)
	old := harness.FirstRelease(t, today)
	const shards = 6
	c := harness.New(t, today, 3)
	for i := range c.Nodes {
		c.Use(i, old)
	}
	c.StartAll()
	c.Init(workload.Splits(shards))
	l := workload.NewRegisters(t, c.DB(client.WithTimeout(20*time.Second)), shards, 3)
	stop := l.Run(1)
	change := func(i int, bin harness.Binaries, what string) {
		t.Helper()
		if code, err := c.Nodes[i].Proc.Stop(harness.Patience); err != nil || code != 0 {
			t.Fatalf("%s: node %d ended with %d, %v", what, i, code, err)
		}
		c.Use(i, bin)
		c.Start(i)
		c.WaitHealthy()
		l.WaitWrites(what)
	}
	change(0, today, "with one node upgraded")
	if out, _, code := c.Ctl("upgrade", "finalize"); code == 0 {
		t.Errorf("an upgrade is finalized with nodes of the older release: %s", out)
	}
	change(0, old, "with the node back at the older release")
	change(0, today, "with the node upgraded again")
	change(1, today, "with two nodes upgraded")
	var first *sharddv1.ShardInfo
	for _, s := range c.Shards() {
		if s.GetShardId() != 1 && (first == nil || string(s.GetStart()) < string(first.GetStart())) {
			first = s
		}
	}
	c.Do(harness.Split(first.GetShardId(), []byte("00/m")))
	c.WaitTiles() // the merge looks its right shard up in the index
	c.Do(&sharddv1.JobSpec{Kind: admin.KindMerge, ShardId: first.GetShardId()})
	l.WaitWrites("after a split and a merge among nodes of both releases")
	change(2, today, "with all nodes upgraded")
	out, errOut, code := c.Ctl("upgrade", "finalize", "--timeout", "60s")
	if code != 0 || !strings.Contains(out, "version  3") {
		t.Fatalf("finalize: %d\n%s%s", code, out, errOut)
	}
	l.WaitWrites("after the upgrade")
	stop()
	t.Logf("%d operations", l.Judge(1))
	c.Verify()

	if code, err := c.Nodes[0].Proc.Stop(harness.Patience); err != nil || code != 0 {
		t.Fatal(code, err)
	}
	c.Use(0, old)
	c.Launch(0)
	if code, err := c.Nodes[0].Proc.Wait(harness.Patience); err != nil || code != engine.ExitNewerFormat {
		t.Errorf("the older release on a directory of the newer one: exit code %d, %v", code, err)
	}
	c.Use(0, today)
	c.Start(0)
	c.WaitHealthy()
	l.CompareLedger()
}
