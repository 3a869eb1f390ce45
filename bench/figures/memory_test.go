package figures

import (
	"context"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
)

// memoryCell is YCSB A on a fresh cluster whose nodes have so much memory each.
type memoryCell struct {
	LimitMiB  int64   `json:"limit_mib"` // 0: none
	LoadPerS  float64 `json:"load_ops_per_sec"`
	OpsPerSec float64 `json:"ops_per_sec"`
	P99       float64 `json:"p99_us"`
	Errors    int64   `json:"errors"`
	MostMiB   int64   `json:"most_anonymous_mib"` // of any node, looked at once a second
	Killed    int     `json:"killed"`
}

type memoryFigures struct {
	Command string       `json:"command"`
	Machine ycsb.Machine `json:"machine"`
	Records int          `json:"records"`
	Clients int          `json:"clients"`
	Cells   []memoryCell `json:"cells"`
}

// YCSB A on three nodes, each in a memory cgroup of its own, without a limit and with small ones in turn. The records do not
// fit into the caches of the small ones.
func TestFiguresOfLittleMemory(t *testing.T) {
	begin(t)
	dir := resultsDir(t, "memory")
	f := &memoryFigures{Command: figuresCommand(t), Machine: ycsb.DescribeMachine(), Records: 500, Clients: 64}
	const length = 20 * time.Second
	limits, repeats := []int64{0, 256}, 1
	if fullSize() {
		f.Records, limits, repeats = 200_000, []int64{0, 512, 256}, 3
	}
	path := filepath.Join(dir, "memory.json")
	harness.ReadResult(t, path, f)
	for len(f.Cells) < repeats*len(limits) {
		cell, ok := f.measure(t, limits[len(f.Cells)%len(limits)], length)
		if !ok {
			t.Skip("nothing was measured; see above")
		}
		t.Logf("%+v", cell)
		if cell.Killed > 0 || cell.OpsPerSec == 0 {
			t.Errorf("nodes with %d MiB were killed %d times and did %.0f operations a second", cell.LimitMiB, cell.Killed, cell.OpsPerSec)
		}
		f.Cells = append(f.Cells, cell)
		harness.PutResult(t, path, f)
	}
	putText(t, filepath.Join(dir, "memory.md"), f.table(limits))
}

func (f *memoryFigures) measure(t *testing.T, mib int64, length time.Duration) (cell memoryCell, ok bool) {
	cell.LimitMiB = mib
	t.Run(fmt.Sprintf("%dMiB", mib), func(t *testing.T) {
		c := newCluster(t, 3)
		var groups []*harness.MemoryGroup
		for i := range c.Nodes {
			groups = append(groups, c.LimitMemory(i, mib<<20))
		}
		c.StartAll()
		c.Init(ycsbSplits(t, sized(2, 16), f.Records))
		stop, done := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(done)
			for tick := time.NewTicker(time.Second); ; {
				for _, g := range groups {
					cell.MostMiB = max(cell.MostMiB, g.Anonymous()>>20)
				}
				select {
				case <-tick.C:
				case <-stop:
					tick.Stop()
					return
				}
			}
		}()
		db := c.DB(client.WithTimeout(30 * time.Second))
		load := f.run(t, db, ycsb.Load, 0)
		run := f.run(t, db, ycsb.Run, length)
		close(stop)
		<-done
		cell.LoadPerS, cell.OpsPerSec, cell.P99 = load.Total.OpsPerSec, run.Total.OpsPerSec, run.Total.Latency.P99
		cell.Errors = load.Total.ErrorCount + run.Total.ErrorCount
		for _, g := range groups {
			cell.Killed += g.Killed()
		}
		ok = true
	})
	return cell, ok
}

func (f *memoryFigures) run(t *testing.T, db *client.DB, do func(context.Context, ycsb.Config) (*ycsb.Report, error),
	length time.Duration) *ycsb.Report {
	t.Helper()
	p, err := ycsb.Workload("a")
	if err != nil {
		t.Fatal(err)
	}
	p["recordcount"], p["threadcount"] = strconv.Itoa(f.Records), strconv.Itoa(f.Clients)
	if length > 0 {
		boundYCSB(p, length)
	}
	to, err := ycsb.NewClient(db, p)
	if err != nil {
		t.Fatal(err)
	}
	r, err := do(t.Context(), ycsb.Config{DB: to, Name: "a", Properties: p})
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// table compares medians; ratios are within one round.
func (f *memoryFigures) table(limits []int64) string {
	var b strings.Builder
	fmt.Fprintf(&b, "YCSB A, %d records of 1 KiB, %d clients, three nodes with so much memory each (%s)\n\n", f.Records, f.Clients, f.Command)
	b.WriteString("| memory of a node | loaded/s | operations/s | of those without a limit | p99 | most taken by a process |\n|---|--:|--:|--:|--:|--:|\n")
	for i, mib := range limits {
		of := func(get func(c, free memoryCell) float64) float64 {
			var all []float64
			for at := i; at < len(f.Cells); at += len(limits) {
				all = append(all, get(f.Cells[at], f.Cells[at-i]))
			}
			return median(all)
		}
		name := "no limit"
		if mib > 0 {
			name = fmt.Sprintf("%d MiB", mib)
		}
		fmt.Fprintf(&b, "| %s | %.0f | %.0f | %.2f | %.1f ms | %.0f MiB |\n", name,
			of(func(c, _ memoryCell) float64 { return c.LoadPerS }), of(func(c, _ memoryCell) float64 { return c.OpsPerSec }),
			of(func(c, free memoryCell) float64 { return c.OpsPerSec / free.OpsPerSec }),
			of(func(c, _ memoryCell) float64 { return c.P99 / 1000 }), of(func(c, _ memoryCell) float64 { return float64(c.MostMiB) }))
	}
	return b.String()
}
