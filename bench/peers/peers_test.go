package main

import (
	"errors"
	"flag"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/bench/ycsb"
)

var bin = flag.String("bin", "", "a folder that `peers servers` has filled, for the test that starts the other systems")

// A system that drops or mixes up what it is given would be fast for nothing.
func TestEverySystemReturnsWhatItWasGiven(t *testing.T) {
	if *bin == "" {
		t.Skip("needs -bin")
	}
	for _, c := range contenders() {
		if c.pkg == "" {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			ctx, cfg := t.Context(), config{Records: 200, Shards: 4}
			must := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			p, err := properties(cellSpec{"a", 16}, cfg)
			must(err)
			p["dataintegrity"] = "true"
			binary, err := programs{Bin: *bin}.find(ctx, c.name, "")
			must(err)
			s, err := c.start(ctx, binary, t.TempDir(), cfg, p)
			must(err)
			defer s.close()
			must(s.load(ctx, p))
			db, err := s.db(p)
			must(err)
			p.Bound(500, 0)
			r, err := ycsb.Run(ctx, ycsb.Config{DB: db, Properties: p})
			must(err)
			if r.Total.Count != 500 {
				t.Errorf("%d of 500 operations succeeded: %v", r.Total.Count, r.ErrorExamples)
			}
			if _, err := db.Read(ctx, []byte("absent")); err == nil {
				t.Error("a key that was never put is there")
			}
			var keys []string
			err = db.Scan(ctx, []byte("user"), 170, func(key, _ []byte) { keys = append(keys, string(key)) })
			if c.scans == "" && errors.Is(err, errors.ErrUnsupported) {
				return
			}
			must(err)
			if !slices.IsSorted(keys) || len(slices.Compact(keys)) != 170 {
				t.Errorf("a scan of 170 over all shards gave %q", keys)
			}
		})
	}
}

func TestTheTableRelatesEachSystemToEtcd(t *testing.T) {
	repeat := func(system string, n int, rate, cpu float64, mib uint64) repeatResult {
		return repeatResult{System: system, Repeat: n, Memory: memory{Loaded: mib << 20, End: 3 * mib << 20}, Cells: []cell{{System: system,
			Repeat: n, Workload: "update", Clients: 256, ServerCPU: cpu, Report: &ycsb.Report{Total: ycsb.OpReport{OpsPerSec: rate}}}}}
	}
	table := summarise([]repeatResult{repeat("etcd", 1, 1000, 400, 100), repeat("etcd", 2, 1000, 400, 100),
		repeat("shardd", 1, 4000, 100, 150), repeat("shardd", 2, 6000, 100, 250), repeat("nats", 1, 2000, 200, 50)}).table()
	for _, want := range []string{
		"2 alternating repeats",
		"| Shardd | - | 100 us (0.25) | 200 MiB (2.00) | - | - | 600 MiB (2.00) |",
		"| NATS KV | update only | 256 | 2000 | 2.00 (2.00-2.00) | 2.50 (2.00-2.00) |",
		"not linearizable",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("no %q in\n%s", want, table)
		}
	}
	if strings.Contains(table, "dragonboat") {
		t.Errorf("a system that was not measured is in\n%s", table)
	}
}
