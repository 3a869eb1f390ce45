package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/internal/sysinfo"
)

// The same updates on more and more shards. For each number of shards, a new cluster gets the load in turns with one etcd
// cluster, and with a cluster of another build if one is given.

// uniformUpdates is a workload that spreads its updates over all shards. Zipfian updates would leave most shards idle.
const uniformUpdates = "uniform-update"

// shardsConfig is what such a run covers.
type shardsConfig struct {
	Dir      string
	Work     string
	Programs programs
	Baseline string
	Turns    int
	Turn     time.Duration
	Records  int
	Clients  int
	Counts   []int
	Flags    []string
}

// shardsRow is the result for one number of shards.
type shardsRow struct {
	Shards int     `json:"shards"`
	Etcd   figures `json:"etcd"`
	Shardd figures `json:"shardd"`
	Ratio  stat    `json:"throughput_ratio"`
}

func shardsCommand() *cobra.Command {
	cfg := shardsConfig{}
	c := &cobra.Command{Use: "shards", Short: "Updates per second with more and more shards, beside etcd", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runShards(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Dir, "dir", "../../build/shards", "directory for the results")
	f.IntVar(&cfg.Turns, "turns", 5, "turns of each cluster with each number of shards")
	f.DurationVar(&cfg.Turn, "turn", 5*time.Second, "measured time of a turn; the warm-up takes half as long")
	f.IntVar(&cfg.Records, "records", 50_000, "records of 1 KiB")
	f.IntVar(&cfg.Clients, "clients", 256, "concurrent clients")
	f.IntSliceVar(&cfg.Counts, "shards", []int{16, 1024, 8192}, "numbers of shards")
	f.StringVar(&cfg.Baseline, "baseline", "", "another shardd binary to compare with")
	f.StringVar(&cfg.Programs.Bin, "bin", "", "a directory that the command servers has filled (default: build etcd)")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "a flag of shardd start; repeatable")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

func runShards(ctx context.Context, cfg shardsConfig) error {
	if len(cfg.Counts) == 0 || cfg.Turns < 1 {
		return errors.New("--shards needs at least one number, and --turns must be at least 1")
	}
	return cfg.Programs.withShardd(ctx, cfg.Work, func(shardd, work string) error { return measureShards(ctx, cfg, shardd, work) })
}

func measureShards(ctx context.Context, cfg shardsConfig, shardd, work string) (err error) {
	etcdnode, err := cfg.Programs.find(ctx, "etcd", work)
	if err != nil {
		return err
	}
	load, err := properties(cellSpec{"a", 64}, cfg.sizes())
	if err != nil {
		return err
	}
	etcd, err := startEtcd(ctx, etcdnode, work)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.close()) }()
	if err := etcd.load(ctx, load); err != nil {
		return err
	}
	binaries := []string{shardd}
	if cfg.Baseline != "" {
		binaries = append(binaries, cfg.Baseline)
	}
	fmt.Printf("%s; build %s; uniform updates by %d clients, %d records of 1 KiB, %d turns of %s each\n\n", sysinfo.DescribeMachine(),
		cfg.Programs.revision(ctx, shardd), cfg.Clients, cfg.Records, cfg.Turns, cfg.Turn)
	fmt.Println("| shards | system | updates/s | of etcd | p50 | p99 | server CPU us/op | Shardd's CPU time, of this | memory MiB |")
	fmt.Println("|--:|---|--:|--:|--:|--:|--:|--:|--:|")
	rows := make([]shardsRow, len(cfg.Counts))
	for i, n := range cfg.Counts {
		err := inScratch(work, func(dir string) (err error) {
			rows[i], err = cfg.measure(ctx, etcd, binaries, dir, n, load)
			return err
		})
		if err != nil {
			return fmt.Errorf("%d shards: %w", n, err)
		}
	}
	return writeFigures(cfg.Dir, rows)
}

// sizes gives each turn a long warm-up. Busy followers apply entries up to 2 s late, so a turn that began sooner would not count all
// the work of its updates.
func (cfg shardsConfig) sizes() config {
	return config{Records: cfg.Records, Duration: cfg.Turn, Warmup: cfg.Turn / 2}
}

// measure prints the rows of one number of shards.
func (cfg shardsConfig) measure(ctx context.Context, etcd *system, binaries []string, dir string, shards int, load ycsb.Properties) (
	row shardsRow, err error) {
	systems := []*system{etcd}
	for i, binary := range binaries {
		cluster := sharddCluster{binary: binary, dir: filepath.Join(dir, fmt.Sprint(i)), flags: cfg.Flags}
		var s *system
		if s, err = cluster.startLoaded(ctx, shards, load); err != nil {
			return row, err
		}
		defer func() { err = errors.Join(err, s.close()) }()
		systems = append(systems, s)
	}
	cells, err := inTurns(ctx, systems, cellSpec{uniformUpdates, cfg.Clients}, cfg.sizes(), cfg.Turns)
	if err != nil {
		return row, err
	}
	for i, name := range []string{"etcd", "Shardd", "baseline"}[:len(systems)] {
		all, rate := sum(cells[i]), ratio(cells[0], cells[i], throughput)
		cpu := ratio(cells[i], cells[1], func(c cell) float64 { return c.ServerCPU })
		fmt.Printf("| %d | %s | %.0f | %.2f (%.2f-%.2f) | %.1f ms | %.1f ms | %.0f | %.2f (%.2f-%.2f) | %.0f |\n", shards, name,
			all.OpsPerSec.Median, rate.Median, rate.Min, rate.Max, all.P50.Median/1000, all.P99.Median/1000, all.ServerCPU.Median,
			cpu.Median, cpu.Min, cpu.Max, all.RSSMiB.Median)
	}
	status, err := systems[1].admin.ClusterStatus(ctx)
	if err != nil {
		return row, err
	}
	if now := int(status.GetShards()) - 1; now != shards { // without the meta shard
		note("the placement driver has made %d shards of %d", now, shards)
	}
	return shardsRow{Shards: shards, Etcd: sum(cells[0]), Shardd: sum(cells[1]), Ratio: ratio(cells[0], cells[1], throughput)}, nil
}

// inTurns gives the load of a cell to one system after the other, in an order that rotates. It returns the turns of each system.
func inTurns(ctx context.Context, systems []*system, spec cellSpec, sizes config, turns int) ([][]cell, error) {
	p, err := properties(spec, sizes)
	if err != nil {
		return nil, err
	}
	cells := make([][]cell, len(systems))
	for turn := range turns + 1 {
		for place := range systems {
			i := (turn + place) % len(systems)
			c, err := measureTurn(ctx, systems[i], spec, p)
			if err != nil {
				return nil, err
			}
			if n := c.Report.Total.ErrorCount; n > 0 {
				return nil, fmt.Errorf("%s: %d operations failed", systems[i].name, n)
			}
			c.Repeat = turn
			if turn > 0 { // the first turn warms the system up
				cells[i] = append(cells[i], *c)
			}
		}
	}
	return cells, nil
}
