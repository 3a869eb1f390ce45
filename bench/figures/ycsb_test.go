package figures

import (
	"strconv"
	"testing"
	"time"

	"github.com/shardd/shardd/bench"
	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/e2e/harness"
)

// YCSB A to F on three processes, 16 shards, 1 KiB records, fsync on, with 64 and with 256 clients.
func TestFiguresOfYCSB(t *testing.T) {
	begin(t)
	dir := resultsDir(t, "ycsb")
	cfg := bench.MatrixConfig{Dir: dir, AnyCluster: true, Progress: func(s string) { t.Log(s) }}
	if !fullSize() {
		// The cells end by their number of operations, so that each has some on a busy machine too.
		cfg.Records, cfg.Duration, cfg.Warmup, cfg.Clients = 500, harness.Patience, time.Millisecond, []int{64}
		cfg.Overrides = []string{"operationcount=500"}
	}
	c := newCluster(t, 3)
	c.StartAll()
	c.Init(ycsbSplits(t, sized(4, 16), 100_000))
	c.WaitHealthy()
	cfg.Endpoints = c.Addrs()
	cells, err := bench.Matrix(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	for _, cell := range cells {
		if cell.Report.Total.Count == 0 || cell.Report.Total.ErrorCount > 0 {
			t.Errorf("workload %s with %d clients: %d operations, %d errors", cell.Workload, cell.Clients,
				cell.Report.Total.Count, cell.Report.Total.ErrorCount)
		}
		if cell.Workload == "a" && (cell.GroupsPerCommit <= 1 || cell.WritesPerCommit <= 1) {
			t.Errorf("a synced commit carries %.1f groups and %.1f writes: nothing is batched", cell.GroupsPerCommit,
				cell.WritesPerCommit)
		}
	}
	t.Logf("\n%s", bench.Table(cells))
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
