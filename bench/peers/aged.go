package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/sysinfo"
)

// A store that has been overwritten for a long time. One run (aged_run.go) takes a new cluster through all phases. The systems take
// turns, and only one runs at a time. Each finished run is saved in --dir, and is not repeated by a later call.

// agedLoad is what a run does. Only runs of the same load are compared.
type agedLoad struct {
	GB         float64       `json:"gb"`
	MostRows   int           `json:"most_rows"`
	Nodes      int           `json:"nodes"`
	Shards     int           `json:"shards"`
	Clients    int           `json:"clients"`
	Overwrites float64       `json:"overwrites"`
	Updates    time.Duration `json:"updates_ns"`
	Interval   time.Duration `json:"interval_ns"`
	Mixed      time.Duration `json:"mixed_ns"`
	Rest       time.Duration `json:"rest_ns"`
	Flags      []string      `json:"shardd_flags"`
}

type agedConfig struct {
	agedLoad
	Programs                programs
	Dir, Baseline, Profiles string
	Systems                 []string
	ValueBytes              []int
	Repeats                 int
}

func agedSystems() []string { return []string{"shardd", "baseline", "etcd"} }

func agedCommand() *cobra.Command {
	cfg := agedConfig{}
	c := &cobra.Command{Use: "aged", Short: "A store that is overwritten again and again, beside another build and etcd", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runAged(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Dir, "dir", "../../build/aged", "directory for the results and the servers' data; finished runs in it are not repeated")
	f.StringSliceVar(&cfg.Systems, "systems", agedSystems(), "the systems to measure")
	f.StringVar(&cfg.Baseline, "baseline", "", "the shardd binary of the system baseline")
	f.IntSliceVar(&cfg.ValueBytes, "value-bytes", []int{1000, 100, 16000}, "sizes of values")
	f.IntVar(&cfg.Repeats, "repeats", 3, "runs of each system with each size")
	f.Float64Var(&cfg.GB, "gb", 2, "GB of values")
	f.IntVar(&cfg.MostRows, "most-rows", 8_000_000, "limit on the number of rows, which --gb would exceed with small values")
	f.IntVar(&cfg.Nodes, "nodes", 3, "nodes of Shardd; etcd always has three")
	f.IntVar(&cfg.Shards, "shards", 16, "shards at the start")
	f.IntVar(&cfg.Clients, "clients", 256, "concurrent clients")
	f.Float64Var(&cfg.Overwrites, "overwrites", 3, "least number of uniform updates for each row")
	f.DurationVar(&cfg.Updates, "updates", 0, "least time of the updates at full load, such as 1h")
	f.DurationVar(&cfg.Interval, "interval", 10*time.Second, "time of one sample, and of each read load without updates")
	f.DurationVar(&cfg.Mixed, "mixed", 30*time.Second, "time of each workload beside updates at half their peak rate; 0 skips them")
	f.DurationVar(&cfg.Rest, "rest", 100*time.Second, "idle time before the last read loads; 0 skips them")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start, for both builds; repeatable")
	f.StringVar(&cfg.Profiles, "profiles", "", "directory for CPU profiles of the last sample of each phase")
	f.StringVar(&cfg.Programs.Bin, "bin", "", "directory with etcd's server binary (default: build it)")
	cfg.Programs.sharddFlag(c)
	return c
}

func runAged(ctx context.Context, cfg agedConfig) error {
	if err := checkNames("--systems", cfg.Systems, agedSystems()); err != nil {
		return err
	}
	switch {
	case slices.Contains(cfg.Systems, "baseline") && cfg.Baseline == "":
		return errors.New("name the other build with --baseline, or leave baseline out of --systems")
	case min(cfg.Repeats, cfg.MostRows, cfg.Nodes, cfg.Clients) < 1 || cfg.GB <= 0 || cfg.Interval <= 0 || slices.Min(cfg.ValueBytes) < 100:
		return errors.New("--repeats, --most-rows, --nodes, --clients, --gb and --interval must be above 0, and --value-bytes at least 100")
	}
	if err := os.MkdirAll(cfg.Dir, 0o755); err != nil {
		return err
	}
	var runs []*agedRun
	for _, size := range cfg.ValueBytes {
		for repeat := range cfg.Repeats {
			for _, name := range cfg.Systems {
				path := filepath.Join(cfg.Dir, fmt.Sprintf("%s-%d-%d.json", name, size, repeat+1))
				run, err := cfg.loadOrMeasure(ctx, path, name, size)
				if err != nil {
					return fmt.Errorf("%s with values of %d bytes: %w", name, size, err)
				}
				runs = append(runs, run)
			}
		}
	}
	return writeResults(cfg.Dir, runs, agedTable(cfg, runs))
}

// loadOrMeasure returns the run that is saved at path, and makes it first if there is none.
func (c agedConfig) loadOrMeasure(ctx context.Context, path, name string, valueBytes int) (*agedRun, error) {
	run := &agedRun{}
	switch found, err := harness.ReadJSON(path, run); {
	case err != nil:
		return nil, err
	case found && !reflect.DeepEqual(run.Load, c.agedLoad):
		return nil, fmt.Errorf("%s is a run of another load: choose another --dir", path)
	case found:
		return run, nil
	}
	run = &agedRun{System: name, ValueBytes: valueBytes, Load: c.agedLoad, Machine: sysinfo.DescribeMachine()}
	if err := inScratch(c.Dir, func(dir string) error { return run.measure(ctx, c, dir) }); err != nil {
		return nil, err
	}
	return run, harness.WriteJSON(path, run)
}

func agedTable(cfg agedConfig, all []*agedRun) string {
	var phases, whole strings.Builder
	phases.WriteString("| values | system | phase | ops/s | updates/s beside | p99 ms | longest ms | CPU us/op | " +
		"disk KiB read/op | written/op | errors |\n|--:|---|---|--:|--:|--:|--:|--:|--:|--:|--:|\n")
	whole.WriteString("| values | system | largest directory, of the live rows | updates/s in their last sixth | " +
		"slowest sample of updates, of the median | largest memory MiB | times a node was taken for slow |\n|--:|---|--:|--:|--:|--:|--:|\n")
	for _, size := range cfg.ValueBytes {
		for _, name := range cfg.Systems {
			runs := slices.DeleteFunc(slices.Clone(all), func(r *agedRun) bool { return r.System != name || r.ValueBytes != size })
			over := func(figure func(*agedRun) float64) float64 { return median(values(runs, figure)) }
			for _, phase := range runs[0].phases() {
				of := func(figure func(agedSample) float64) float64 {
					return over(func(r *agedRun) float64 { return figure(mergeSamples(r.samplesOf(phase))) })
				}
				perOp := func(figure func(agedSample) float64) float64 {
					return of(func(s agedSample) float64 { return figure(s) / max(s.Ops+s.Beside, 1) })
				}
				fmt.Fprintf(&phases, "| %d | %s | %s | %.0f | %.0f | %.1f | %.0f | %.0f | %.1f | %.1f | %.0f |\n", size, name, phase,
					of(agedSample.rate), of(func(s agedSample) float64 { return s.Beside / s.Seconds }),
					of(func(s agedSample) float64 { return s.P99 }), of(func(s agedSample) float64 { return s.Longest }),
					perOp(func(s agedSample) float64 { return s.CPU * 1e6 }), perOp(func(s agedSample) float64 { return s.Read / 1024 }),
					perOp(func(s agedSample) float64 { return s.Written / 1024 }),
					total(runs, func(r *agedRun) float64 { return mergeSamples(r.samplesOf(phase)).Errors }))
			}
			fmt.Fprintf(&whole, "| %d | %s %s | %.2f | %.0f | %.2f | %.0f | %.0f |\n", size, name, runs[0].Version,
				over(func(r *agedRun) float64 { return mergeSamples(r.Samples).Disk / r.liveBytes() }),
				over(func(r *agedRun) float64 { s := r.samplesOf(agedUpdates); return mergeSamples(s[len(s)*5/6:]).rate() }),
				over(func(r *agedRun) float64 {
					s := statOf(values(r.samplesOf(agedUpdates), agedSample.rate))
					return s.Min / s.Median
				}),
				over(func(r *agedRun) float64 { return mergeSamples(r.Samples).Memory / (1 << 20) }),
				total(runs, func(r *agedRun) float64 { return float64(len(r.Slow)) }))
		}
	}
	return fmt.Sprintf("Medians of %d runs; errors and slow nodes are totals. The p99 is that of the worst sample of %s. Costs are summed "+
		"over the servers, and sizes are of one server.\n\n%s\n%s", cfg.Repeats, cfg.Interval, &phases, &whole)
}
