package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/sysinfo"
)

// Two builds of shardd beside each other. Both clusters run all the time, and the load goes to one and the other in short
// turns: what the machine does from minute to minute hits both alike, so that differences of a few per cent show. The one
// that waits costs nothing, since its shards sleep.

// buildsConfig is what such a run covers.
type buildsConfig struct {
	Old, New string
	Both     string
	Records  int
	Shards   int
	Turns    int
	Turn     time.Duration
	Only     []string
	Flags    []string
	Own      [2][]string // flags of the old and of the new side alone
	Profiles string
	Work     string
}

func buildsCommand() *cobra.Command {
	cfg := buildsConfig{}
	c := &cobra.Command{Use: "builds", Short: "Updates and gets of two builds of shardd, in turns", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return inScratch(cfg.Work, func(work string) error { return runBuilds(cmd.Context(), cfg, work) })
		}}
	f := c.Flags()
	f.StringVar(&cfg.Old, "old", "", "the baseline shardd binary")
	f.StringVar(&cfg.New, "new", "", "the shardd binary to compare with the baseline")
	f.StringVar(&cfg.Both, "shardd", "", "the default of --old and --new, to compare two settings")
	f.IntVar(&cfg.Records, "records", 100_000, "records of 1 KiB")
	f.IntVar(&cfg.Shards, "shards", 16, "number of shards")
	f.IntVar(&cfg.Turns, "turns", 20, "turns of each build in each cell")
	f.DurationVar(&cfg.Turn, "turn", 3*time.Second, "measured time of a turn")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", []string{"--balance=false"}, "a flag of shardd start for both; repeatable")
	f.StringArrayVar(&cfg.Own[0], "old-flag", nil, "a further flag of shardd start for --old alone; repeatable")
	f.StringArrayVar(&cfg.Own[1], "new-flag", nil, "a further flag of shardd start for --new alone; repeatable")
	f.StringVar(&cfg.Profiles, "profiles", "", "directory for CPU profiles of the --new nodes, taken in one further turn of each cell")
	f.StringSliceVar(&cfg.Only, "only", []string{"update-c256", "c-c256", "update-c64", "c-c64", "update-c1", "c-c1"},
		"the cells to measure")
	workFlag(c, &cfg.Work)
	return c
}

func runBuilds(ctx context.Context, cfg buildsConfig, work string) (err error) {
	cfg.Old, cfg.New = cmp.Or(cfg.Old, cfg.Both), cmp.Or(cfg.New, cfg.Both)
	if cfg.Old == "" || cfg.New == "" || cfg.Turns < 1 {
		return errors.New("either --shardd or both --old and --new are required, and --turns must be at least 1")
	}
	cells := append(specs(), cellSpec{uniformUpdates, 256})
	if err := checkCells("--only", cfg.Only, cells); err != nil {
		return err
	}
	if cfg.Profiles != "" {
		cfg.Own[1] = append(cfg.Own[1], "--pprof")
	}
	sizes := config{Records: cfg.Records, Duration: cfg.Turn, Warmup: cfg.Turn / 6, Only: cfg.Only}
	load, err := properties(cellSpec{"a", 64}, sizes)
	if err != nil {
		return err
	}
	var pair [2]*system
	for i, binary := range []string{cfg.Old, cfg.New} {
		cluster := sharddCluster{binary: binary, dir: filepath.Join(work, fmt.Sprint(i)), flags: slices.Concat(cfg.Flags, cfg.Own[i])}
		if pair[i], err = cluster.startLoaded(ctx, cfg.Shards, load); err != nil {
			return fmt.Errorf("%s: %w", binary, err)
		}
		defer func() { err = errors.Join(err, pair[i].close()) }()
	}
	fmt.Printf("%s; %d records of 1 KiB, %d turns of %s each\n\n", sysinfo.DescribeMachine(), cfg.Records, cfg.Turns, cfg.Turn)
	fmt.Println("| cell | old ops/s | new ops/s | ratio (half of the pairs lie within) | server CPU us/op old / new | " +
		"p50 ms old / new | p99 ms old / new | memory MiB old / new |")
	fmt.Println("|---|--:|--:|--:|--:|--:|--:|--:|")
	for _, spec := range cells {
		if !sizes.wants(spec) {
			continue
		}
		if err := compareBuilds(ctx, pair, spec, sizes, cfg.Turns); err != nil {
			return fmt.Errorf("cell %s: %w", spec, err)
		}
		if cfg.Profiles == "" {
			continue
		}
		if err := profileCell(ctx, pair[1], spec, sizes, cfg.Profiles); err != nil {
			return fmt.Errorf("profile of cell %s: %w", spec, err)
		}
	}
	return nil
}

// profileCell runs one turn of a cell, and writes a CPU profile of each node to dir.
func profileCell(ctx context.Context, s *system, spec cellSpec, sizes config, dir string) error {
	p, err := properties(spec, sizes)
	if err != nil {
		return err
	}
	profiled := make(chan error)
	go func() { profiled <- s.profile(ctx, dir, spec.String(), sizes.Duration) }()
	_, err = measureCell(ctx, s, spec, p)
	return errors.Join(err, <-profiled)
}

// compareBuilds measures one cell of both builds in turns, and prints its row.
func compareBuilds(ctx context.Context, pair [2]*system, spec cellSpec, sizes config, turns int) error {
	cells, err := inTurns(ctx, pair[:], spec, sizes, turns)
	if err != nil {
		return err
	}
	ratios := make([]float64, turns)
	for i := range ratios {
		ratios[i] = throughput(cells[1][i]) / throughput(cells[0][i])
	}
	slices.Sort(ratios)
	a, b := sum(cells[0]), sum(cells[1])
	fmt.Printf("| %s | %.0f | %.0f | %.3f (%.3f-%.3f) | %.1f / %.1f | %.2f / %.2f | %.2f / %.2f | %.0f / %.0f |\n", spec,
		a.OpsPerSec.Median, b.OpsPerSec.Median, statOf(ratios).Median, ratios[len(ratios)/4], ratios[len(ratios)*3/4],
		a.ServerCPU.Median, b.ServerCPU.Median, a.P50.Median/1000, b.P50.Median/1000, a.P99.Median/1000, b.P99.Median/1000,
		a.RSSMiB.Median, b.RSSMiB.Median)
	return nil
}
