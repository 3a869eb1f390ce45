package figures

import (
	"strconv"
	"testing"
	"time"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/e2e/harness"
)

// How many Raft groups and client writes one synced commit carries, with YCSB A and 64 clients on three processes.
func TestFiguresOfGroupCommit(t *testing.T) {
	begin(t)
	p, err := ycsb.Workload("a")
	if err != nil {
		t.Fatal(err)
	}
	records := sized(500, 100_000)
	p["recordcount"], p["threadcount"] = strconv.Itoa(records), "64"
	c := newCluster(t, 3)
	c.StartAll()
	c.Init(ycsbSplits(t, sized(4, 16), records))
	c.WaitHealthy()
	db, err := ycsb.NewClient(c.DB(), p)
	if err != nil {
		t.Fatal(err)
	}
	cfg := ycsb.Config{DB: db, Name: "a", Properties: p}
	if _, err := ycsb.Load(t.Context(), cfg); err != nil {
		t.Fatal(err)
	}
	totals := func() (commits, groups, writes float64) {
		for _, n := range c.Nodes {
			m := harness.Scrape(t, n.HTTP)
			commits += m["shardd_shard_commit_groups_count"]
			groups += m["shardd_shard_commit_groups_sum"]
			writes += m["shardd_shard_commit_writes_sum"]
		}
		return commits, groups, writes
	}
	commitsBefore, groupsBefore, writesBefore := totals()
	p.Bound(sized[int64](2000, 0), sized(harness.Patience, 10*time.Second))
	r, err := ycsb.Run(t.Context(), cfg)
	if err != nil || r.Total.Count == 0 || r.Total.ErrorCount > 0 {
		t.Fatalf("YCSB A: %+v, %v", r, err)
	}
	commits, groups, writes := totals()
	groups, writes = (groups-groupsBefore)/(commits-commitsBefore), (writes-writesBefore)/(commits-commitsBefore)
	t.Logf("a synced commit carries %.1f groups and %.1f writes", groups, writes)
	if !(groups > 1 && writes > 1) {
		t.Error("nothing is batched")
	}
}

// boundYCSB ends a run at full size after length. A smoke run ends after a few operations, however long they take.
func boundYCSB(p ycsb.Properties, length time.Duration) {
	p.Bound(sized[int64](200, 0), sized(harness.Patience, length))
}

// ycsbSplits divides the keys of that many YCSB records evenly.
func ycsbSplits(t *testing.T, shards int, records int) [][]byte {
	t.Helper()
	p := ycsb.Properties{"recordcount": strconv.Itoa(records)}
	splits, err := ycsb.Splits(p, shards)
	if err != nil {
		t.Fatal(err)
	}
	return splits
}
