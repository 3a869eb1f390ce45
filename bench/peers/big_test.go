package main

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/e2e/harness"
)

func TestTheTableOfBigKeepsWorkloadsAndSystemsApart(t *testing.T) {
	turn := func(workload string, rate, kib float64) bigTurn {
		report := &ycsb.Report{Total: ycsb.OpReport{OpsPerSec: rate}}
		return bigTurn{cell{Repeat: 1, Workload: workload, ServerCPU: 50, Report: report}, kib * 1024}
	}
	res := bigResults{Config: bigConfig{Only: []string{"c", "a"}, MemoryMiB: 256, GiB: 2, RecordBytes: 4000}, Sides: []*bigSide{
		{Name: "etcd", Turns: []bigTurn{turn("c", 1000, 9), turn("a", 500, 5)}},
		{Name: "shardd", Version: "v", Turns: []bigTurn{turn("c", 4000, 7), turn("a", 1500, 4)},
			Memory: harness.MemoryUsage{Peak: 256 << 20, Anonymous: 140 << 20}},
	}}
	table := res.table()
	for _, want := range []string{
		"8.0 times the memory",
		"| c | Shardd | 4000 | 4.00 (4.00-4.00) | 0.0 ms | 0.0 ms | 50 | 7.0 | 0 |",
		"| a | Shardd | 1500 | 3.00 (3.00-3.00) | 0.0 ms | 0.0 ms | 50 | 4.0 | 0 |",
		"| Shardd v | 256 MiB | 140 MiB |",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("no %q in\n%s", want, table)
		}
	}
}
