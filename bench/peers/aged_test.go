package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
)

func TestAgedReportsSavedRunsOfTheSameLoad(t *testing.T) {
	cfg := agedConfig{Dir: t.TempDir(), Systems: []string{"shardd"}, ValueBytes: []int{977}, Repeats: 1,
		agedLoad: agedLoad{GB: 1, MostRows: 1000, Nodes: 3, Clients: 1, Interval: time.Second}}
	run := agedRun{System: "shardd", Version: "v", ValueBytes: 977, Load: cfg.agedLoad, Slow: []string{"n0.log"}}
	for _, ops := range []float64{1000, 500, 1200} {
		run.Samples = append(run.Samples, agedSample{Phase: agedUpdates, Seconds: 1, Ops: ops, Disk: 1500 * ops})
	}
	if err := harness.WriteJSON(filepath.Join(cfg.Dir, "shardd-977-1.json"), run); err != nil {
		t.Fatal(err)
	}
	if err := runAged(t.Context(), cfg); err != nil {
		t.Fatal(err)
	}
	table, err := os.ReadFile(filepath.Join(cfg.Dir, "table.md"))
	for _, want := range []string{"| shardd | updates | 900 |", "| shardd v | 1.80 | 1200 | 0.50 | 0 | 1 |"} {
		if !strings.Contains(string(table), want) {
			t.Errorf("no %q in\n%s%v", want, table, err)
		}
	}
	cfg.Clients++
	if err := runAged(t.Context(), cfg); err == nil {
		t.Error("a run of another load was used")
	}
}
