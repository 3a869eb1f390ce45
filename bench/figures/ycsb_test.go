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
	bin := harness.Built()
	dir, full := figures(t, "ycsb")
	cfg := bench.MatrixConfig{Dir: dir, AnyCluster: true, Progress: func(s string) { t.Log(s) }}
	if !full {
		cfg.Records, cfg.Duration, cfg.Warmup, cfg.Clients = 2000, 2*time.Second, 500*time.Millisecond, []int{64}
	}
	c := harness.New(t, bin, 3)
	c.StartAll()
	c.Init(ycsbSplits(t, 16, 100_000))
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
