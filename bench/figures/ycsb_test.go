package figures

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
)

// steadyLoad is YCSB A at a fixed rate that leaves most of the machine to the work whose effect is measured.
type steadyLoad struct {
	t          *testing.T
	properties ycsb.Properties
}

// copyRates is the result of work that copies data, on idle nodes and beside a steadyLoad.
type copyRates struct {
	Idle      float64 `json:"idle_mib_per_s"`
	Loaded    float64 `json:"loaded_mib_per_s"`
	P99Before float64 `json:"p99_before_ms"`
	P99During float64 `json:"p99_during_ms"`
}

func newSteadyLoad(t *testing.T, records int) steadyLoad {
	t.Helper()
	p, err := ycsb.Workload("a")
	if err != nil {
		t.Fatal(err)
	}
	p["recordcount"] = strconv.Itoa(records)
	return steadyLoad{t, p}
}

// during runs the load for as long as work takes, and returns its 99th percentile in ms. A latency counts from the time at
// which the operation was due.
func (l steadyLoad) during(db *client.DB, what string, work func()) (p99 float64) {
	l.t.Helper()
	p := l.properties.Clone()
	p["threadcount"], p["target"] = "64", sized("200", "2000")
	p.Bound(0, time.Hour)
	target, err := ycsb.NewClient(db, p)
	if err != nil {
		l.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(l.t.Context())
	defer cancel()
	var report *ycsb.Report
	var wg sync.WaitGroup
	wg.Go(func() { report, err = ycsb.Run(ctx, ycsb.Config{DB: target, Name: "a", Properties: p}) })
	work()
	cancel()
	wg.Wait()
	if report == nil {
		l.t.Fatal(err)
	}
	total := report.Total
	l.t.Logf("YCSB A %s: %.0f a second, p50 %.1f ms, p99 %.1f ms; failed or cut off at the end: %v", what, total.OpsPerSec,
		total.Latency.P50/1000, total.Latency.P99/1000, total.Errors)
	return total.Latency.P99 / 1000
}

// alone is during, without other work.
func (l steadyLoad) alone(db *client.DB, what string) (p99 float64) {
	l.t.Helper()
	return l.during(db, what, func() { time.Sleep(sized(100*time.Millisecond, 3*time.Second)) })
}
