package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/bench/ycsb"
)

// config is what a run covers. Its JSON is part of results.json.
type config struct {
	Dir             string        `json:"-"`
	Work            string        `json:"-"`
	Programs        programs      `json:"-"`
	Systems         []string      `json:"-"`
	PeerRepeats     int           `json:"-"`
	Repeats         int           `json:"repeats"`
	Records         int           `json:"records"`
	Updates         int64         `json:"updates"`
	Shards          int           `json:"shards"`
	Duration        time.Duration `json:"duration_ns"`
	Warmup          time.Duration `json:"warmup_ns"`
	Flags           []string      `json:"shardd_flags,omitempty"`
	DragonboatFlags []string      `json:"dragonboat_flags,omitempty"`
	Only            []string      `json:"only,omitempty"`
	PeerOnly        []string      `json:"peer_only,omitempty"`
}

// cellSpec is one workload with a number of clients.
type cellSpec struct {
	Workload string
	Clients  int
}

func (c cellSpec) String() string { return fmt.Sprintf("%s-c%d", c.Workload, c.Clients) }

// specs is every cell of a repeat, in order: those that insert come last.
func specs() (out []cellSpec) {
	for _, w := range []string{"update", "a", "b", "c", "f", "e"} {
		out = append(out, cellSpec{w, 256}, cellSpec{w, 64})
	}
	return append(out, cellSpec{"update", 1}, cellSpec{"c", 1})
}

// cell is one measurement.
type cell struct {
	System    string       `json:"system"`
	Repeat    int          `json:"repeat"`
	Workload  string       `json:"workload"`
	Clients   int          `json:"clients"`
	ServerCPU float64      `json:"server_cpu_us_per_op"`
	ClientCPU float64      `json:"client_cpu_us_per_op"`
	RSS       uint64       `json:"server_rss_bytes"`
	Report    *ycsb.Report `json:"report"`
}

// repeatResult is one load of one system, and its cells.
type repeatResult struct {
	Config  config
	System  string
	Repeat  int
	Version string
	Started time.Time
	Memory  memory
	Cells   []cell
}

// memory is the resident sets of a system's servers after the load, after the fixed number of updates, and after the last cell.
type memory struct {
	Loaded, Updated uint64
	// Anonymous is Updated without mapped files: the share of etcd's database that is resident falls whenever it is mapped again.
	Anonymous uint64
	End       uint64
}

func systemNames() (names []string) {
	for _, c := range contenders() {
		names = append(names, c.name)
	}
	return names
}

func runCommand() *cobra.Command {
	cfg := config{}
	c := &cobra.Command{Use: "run", Short: "Compare Shardd with other stores", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return inScratch(cfg.Work, func(work string) error { return run(cmd.Context(), cfg, work) })
		}}
	f := c.Flags()
	f.StringVar(&cfg.Dir, "dir", "../../build/peers", "directory for the results")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats of each system")
	f.IntVar(&cfg.Records, "records", 100_000, "records of 1 KiB")
	f.IntVar(&cfg.Shards, "shards", 16, "shards of Shardd and dragonboat, buckets of NATS")
	f.Int64Var(&cfg.Updates, "updates", 20_000, "number of updates to run after the load, before memory use is compared")
	f.DurationVar(&cfg.Duration, "duration", 3*time.Second, "measured time of a cell")
	f.DurationVar(&cfg.Warmup, "warmup", 500*time.Millisecond, "warm-up time before each measurement")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start, to try a setting; repeatable")
	f.StringSliceVar(&cfg.Only, "only", nil, "only these cells, such as update-c256,a-c64 (default: all)")
	f.StringSliceVar(&cfg.Systems, "systems", systemNames(), "the systems to measure, in this order")
	f.StringSliceVar(&cfg.PeerOnly, "peer-only", nil, "the cells of NATS and dragonboat (default: as --only)")
	f.IntVar(&cfg.PeerRepeats, "peer-repeats", 0, "number of repeats for NATS and dragonboat (default: --repeats)")
	f.StringArrayVar(&cfg.DragonboatFlags, "dragonboat-flag", nil, "an extra flag of dragonboatnode, such as --log=tan; repeatable")
	f.StringVar(&cfg.Programs.Bin, "bin", "", "directory with the other systems' server binaries (default: build them)")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

func workFlag(c *cobra.Command, work *string) {
	c.Flags().StringVar(work, "work", os.TempDir(), "directory for the servers' data, on the disk to measure")
}

// scratch creates a new directory below work.
func scratch(work string) (string, error) {
	if err := os.MkdirAll(work, 0o755); err != nil {
		return "", err
	}
	return os.MkdirTemp(work, "shardd-peers-")
}

// inScratch calls f with a new directory below work, and then removes the directory.
func inScratch(work string, f func(dir string) error) error {
	dir, err := scratch(work)
	if err != nil {
		return err
	}
	return errors.Join(f(dir), os.RemoveAll(dir))
}

// checkCells rejects unknown cell names, which would measure nothing.
func checkCells(flag string, names []string, cells []cellSpec) error {
	var known []string
	for _, s := range cells {
		known = append(known, s.String())
	}
	return checkNames(flag, names, known)
}

func checkNames(flag string, names, known []string) error {
	for _, n := range names {
		if !slices.Contains(known, n) {
			return fmt.Errorf("%s: there is no %q; choose from %s", flag, n, strings.Join(known, ","))
		}
	}
	return nil
}

func run(ctx context.Context, cfg config, work string) (err error) {
	if err := errors.Join(checkCells("--only", cfg.Only, specs()), checkCells("--peer-only", cfg.PeerOnly, specs()),
		checkNames("--systems", cfg.Systems, systemNames())); err != nil {
		return err
	}
	if err := os.MkdirAll(cfg.Dir, 0o755); err != nil {
		return err
	}
	binaries := map[string]string{}
	for _, name := range cfg.Systems {
		if binaries[name], err = cfg.Programs.find(ctx, name, work); err != nil {
			return err
		}
	}
	var all []repeatResult
	for repeat := range cfg.Repeats {
		for _, name := range cfg.Systems {
			if contenderOf(name).further && cfg.PeerRepeats > 0 && repeat >= cfg.PeerRepeats {
				continue
			}
			r := repeatResult{Config: cfg, System: name, Repeat: repeat + 1, Started: time.Now().UTC().Truncate(time.Second)}
			fmt.Printf("repeat %d of %d: %s\n", repeat+1, cfg.Repeats, name)
			err := inScratch(work, func(dir string) error { return r.measure(ctx, contenderOf(name), binaries[name], dir) })
			if err != nil {
				return fmt.Errorf("%s, repeat %d: %w", name, repeat+1, err)
			}
			all = append(all, r)
		}
	}
	res := summarise(all)
	return writeResults(cfg.Dir, res, res.table())
}

func properties(s cellSpec, cfg config) (ycsb.Properties, error) {
	name := s.Workload
	onlyUpdates := name == "update" || name == uniformUpdates
	if onlyUpdates {
		name = "a"
	}
	p, err := ycsb.Workload(name)
	if err != nil {
		return nil, err
	}
	p["recordcount"], p["threadcount"] = strconv.Itoa(cfg.Records), strconv.Itoa(s.Clients)
	if onlyUpdates {
		p["readproportion"], p["updateproportion"] = "0", "1"
	}
	if s.Workload == uniformUpdates {
		p["requestdistribution"] = "uniform"
	}
	p.Bound(0, cfg.Duration)
	return p, p.Override(fmt.Sprintf("warmuptime=%s", cfg.Warmup))
}

func (r *repeatResult) measure(ctx context.Context, of contender, binary, dir string) error {
	load, err := properties(cellSpec{"a", 64}, r.Config)
	if err != nil {
		return err
	}
	r.Version = r.Config.Programs.version(ctx, of.name, binary)
	s, err := of.start(ctx, binary, dir, r.Config, load)
	if err != nil {
		return err
	}
	defer s.close()
	if err := r.prepare(ctx, s, load); err != nil {
		return err
	}
	cells := r.Config
	if of.further && len(cells.PeerOnly) > 0 {
		cells.Only = cells.PeerOnly
	}
	for _, spec := range specs() {
		if !cells.wants(spec) || spec.Workload == "e" && of.scans == "" {
			continue
		}
		p, err := properties(spec, r.Config)
		if err != nil {
			return err
		}
		c, err := measureCell(ctx, s, spec, p)
		if err != nil {
			return fmt.Errorf("cell %s: %w", spec, err)
		}
		c.Repeat, r.Memory.End = r.Repeat, c.RSS
		c.print()
		r.Cells = append(r.Cells, *c)
	}
	return nil
}

// prepare gives every system the same work, and notes what memory it holds then.
func (r *repeatResult) prepare(ctx context.Context, s *system, load ycsb.Properties) (err error) {
	began := time.Now()
	if err := s.load(ctx, load); err != nil {
		return err
	}
	if _, r.Memory.Loaded, err = s.use(); err != nil {
		return err
	}
	fmt.Printf("  loaded in %.1f s, %d MiB\n", time.Since(began).Seconds(), r.Memory.Loaded>>20)
	if r.Config.Updates <= 0 {
		return nil
	}
	spec := cellSpec{"update", 256}
	p, err := properties(spec, config{Records: r.Config.Records})
	if err != nil {
		return err
	}
	p.Bound(r.Config.Updates, 0)
	c, err := measureCell(ctx, s, spec, p)
	if err != nil {
		return fmt.Errorf("updates after the load: %w", err)
	}
	r.Memory.Updated = c.RSS
	if r.Memory.Anonymous, err = s.anonymous(); err != nil {
		return err
	}
	fmt.Printf("  %d updates in %.1f s, %d MiB, %d errors\n", c.Report.Total.Count, c.Report.Seconds, c.RSS>>20, c.Report.Total.ErrorCount)
	return nil
}

func (c config) wants(s cellSpec) bool {
	return len(c.Only) == 0 || slices.Contains(c.Only, s.String())
}

func (c *cell) print() {
	t := c.Report.Total
	fmt.Printf("  %-12s %9.0f ops/s  p50 %7.2f ms  p99 %7.2f ms  %6.1f us/op  %d errors\n", cellSpec{c.Workload, c.Clients},
		t.OpsPerSec, t.Latency.P50/1000, t.Latency.P99/1000, c.ServerCPU, t.ErrorCount)
}

func measureCell(ctx context.Context, s *system, spec cellSpec, p ycsb.Properties) (*cell, error) {
	db, err := s.db(p)
	if err != nil {
		return nil, err
	}
	cpu, _, err := s.use()
	if err != nil {
		return nil, err
	}
	own := ownCPU()
	rep, err := ycsb.Run(ctx, ycsb.Config{DB: db, Name: spec.Workload, Properties: p})
	if err != nil {
		return nil, err
	}
	after, rss, err := s.use()
	if err != nil {
		return nil, err
	}
	ops := operations(rep)
	return &cell{System: s.name, Workload: spec.Workload, Clients: spec.Clients, Report: rep, RSS: rss,
		ServerCPU: float64((after - cpu).Microseconds()) / ops, ClientCPU: float64((ownCPU() - own).Microseconds()) / ops}, nil
}

// operations returns how many operations have cost CPU time. Those of the warm-up are taken to have come at the measured rate.
func operations(rep *ycsb.Report) float64 {
	return max(1, float64(rep.Total.Count+rep.Total.ErrorCount)*(rep.Warmup+rep.Seconds)/max(rep.Seconds, 1e-9))
}

// measureTurn is measureCell for a system that takes turns with others. It also waits for the work that the servers leave for
// afterwards, and counts its CPU time.
func measureTurn(ctx context.Context, s *system, spec cellSpec, p ycsb.Properties) (*cell, error) {
	before, _, err := s.use()
	if err != nil {
		return nil, err
	}
	c, err := measureCell(ctx, s, spec, p)
	if err != nil {
		return nil, err
	}
	after, err := s.settle(ctx)
	c.ServerCPU = float64((after - before).Microseconds()) / operations(c.Report)
	return c, err
}
