package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/sysinfo"
)

// Keyspaces beside etcd. The same code drives both through etcd's own client, whose calls are spread over all three nodes. Both
// systems run all the time, and the load goes to one and the other in turns.
//
//	keyspaces.go          the command, the turns and the table
//	keyspaces_sides.go    starts the two systems
//	keyspaces_cells.go    the loads, and the checks of their responses
//	keyspaces_million.go  a keyspace that has split by itself
//	keyspaces_many.go     the load of many small keyspaces
//	keyspaces_tool.go     the loads of etcd's own benchmark

type keyspacesConfig struct {
	Programs  programs
	Baseline  string
	Only      []string
	Repeats   int
	Duration  time.Duration
	Keys      int
	Keyspaces int
	Clusters  int
	Flags     []string
	Profiles  string
	Dir       string
	Work      string
}

// keyspacesPart is the cells that share one start of both systems.
type keyspacesPart struct {
	cells   []string
	measure func(r *keyspacesRun, ctx context.Context, dir string) error
}

func keyspacesParts() []keyspacesPart {
	return []keyspacesPart{
		{[]string{"list", "get", "put", "watch", "puts"}, (*keyspacesRun).measureSmall},
		{millionCellNames(), (*keyspacesRun).measureMillion},
		{toolCellNames(), (*keyspacesRun).measureTool},
		{[]string{"many"}, (*keyspacesRun).measureMany},
	}
}

func keyspacesCells() (cells []string) {
	for _, part := range keyspacesParts() {
		cells = append(cells, part.cells...)
	}
	return cells
}

func keyspacesCommand() *cobra.Command {
	cfg := keyspacesConfig{}
	c := &cobra.Command{Use: "keyspaces", Short: "Keyspaces beside etcd, both through etcd's own client", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runKeyspaces(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Dir, "dir", "../../build/keyspaces", "directory for the results")
	f.StringSliceVar(&cfg.Only, "only", keyspacesCells(), "the cells to measure; million and tool stand for all whose names begin with them")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats of each cell")
	f.DurationVar(&cfg.Duration, "duration", 0,
		"measured time of a repeat (default: 1s for the tool cells, 1.5s for put and watch, 10s for many, 3s for the others)")
	f.IntVar(&cfg.Keys, "keys", 100_000, "keys of 1 KiB in the cells from list to puts; the million cells have ten times as many")
	f.IntVar(&cfg.Keyspaces, "keyspaces", 30, "keyspaces in the cell many")
	f.IntVar(&cfg.Clusters, "clusters", 5, "etcd clusters that run in the cell many; their figures are scaled up to --keyspaces. "+
		"Two cores cannot run 30")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "a flag of shardd start; repeatable")
	f.StringVar(&cfg.Baseline, "baseline", "", "compare with this shardd binary instead of etcd")
	f.StringVar(&cfg.Profiles, "profiles", "", "directory for CPU profiles of the Shardd nodes, taken in one further turn of each cell")
	f.StringVar(&cfg.Programs.Bin, "bin", "", "directory that `peers servers` has filled (default: build etcd)")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

// keyspacesRun is one run of the command.
type keyspacesRun struct {
	keyspacesConfig
	binaries [2]string               // of the baseline and of Shardd
	rows     map[string]keyspacesRow // by cell
}

// keyspacesRow is the result of a cell. Ratios are Shardd's figure divided by the baseline's.
type keyspacesRow struct {
	Baseline stat `json:"baseline"`
	Shardd   stat `json:"shardd"`
	Ratio    stat `json:"ratio"`
	Repeats  int  `json:"repeats"`
}

func runKeyspaces(ctx context.Context, cfg keyspacesConfig) error {
	for group, cells := range map[string][]string{"million": millionCellNames(), "tool": toolCellNames()} {
		if i := slices.Index(cfg.Only, group); i >= 0 {
			cfg.Only = slices.Replace(cfg.Only, i, i+1, cells...)
		}
	}
	if err := checkNames("--only", cfg.Only, keyspacesCells()); err != nil {
		return err
	}
	if cfg.Repeats < 1 || min(cfg.Keyspaces, cfg.Clusters) < 1 || cfg.Duration < 0 || cfg.Keys < manyClients {
		return fmt.Errorf("--repeats, --keyspaces, --clusters and --duration must be positive, and --keys at least %d", manyClients)
	}
	return inScratch(cfg.Work, func(work string) (err error) {
		r := &keyspacesRun{keyspacesConfig: cfg, binaries: [2]string{cfg.Baseline}, rows: map[string]keyspacesRow{}}
		if err := r.checkSpace(work); err != nil {
			return err
		}
		baseline := "the baseline"
		if cfg.Baseline == "" {
			if r.binaries[0], err = cfg.Programs.find(ctx, "etcd", work); err != nil {
				return err
			}
			baseline = "etcd " + dependency(r.binaries[0], contenderOf("etcd").module)
		}
		if r.binaries[1], err = cfg.Programs.find(ctx, "shardd", work); err != nil {
			return err
		}
		fmt.Printf("%s; Shardd %s; medians of %d alternating repeats. Pairs of figures are %s / Shardd.\n\n", sysinfo.DescribeMachine(),
			cfg.Programs.revision(ctx, r.binaries[1]), cfg.Repeats, baseline)
		fmt.Printf("| cell | %s | Shardd | ratio (least and largest of a repeat) | p99 ms | server CPU us/op | ratio of server CPU | "+
			"client CPU us/op |\n", baseline)
		fmt.Println("|---|--:|--:|--:|--:|--:|--:|--:|")
		for _, part := range keyspacesParts() {
			if slices.ContainsFunc(part.cells, r.wants) {
				if err := inScratch(work, func(dir string) error { return part.measure(r, ctx, dir) }); err != nil {
					return err
				}
			}
		}
		return writeFigures(cfg.Dir, r.rows)
	})
}

func (r *keyspacesRun) wants(cell string) bool { return slices.Contains(r.Only, cell) }

// checkSpace fails before a run that would fill the disk.
func (r *keyspacesRun) checkSpace(dir string) error {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return err
	}
	free := float64(fs.Bavail) * float64(fs.Bsize) / (1 << 30)
	// Each member of etcd allocates two log files of 64 MiB.
	if need := 0.4*float64(min(r.Clusters, r.Keyspaces)) + 1; r.wants("many") && need > free {
		return fmt.Errorf("the cell many needs about %.0f GiB in %s, which has %.0f: lower --clusters, or name another --work", need,
			r.Work, free)
	}
	return nil
}

// comparison is one row of the table.
type comparison struct {
	cell     string
	title    string
	format   string // of a figure
	duration time.Duration
	// turn loads one side for a time. It returns the figure of that turn, and adds the latencies of its operations to t.
	turn func(side int, d time.Duration, t *samples) (float64, error)
}

// turnResults holds the results of one side, with an element for each repeat.
type turnResults struct{ figure, p99, serverCPU, clientCPU []float64 }

// compare warms both sides up, gives them turns in alternating order, and prints the row.
func (r *keyspacesRun) compare(ctx context.Context, sides pair, c comparison) error {
	if !r.wants(c.cell) {
		return nil
	}
	d := cmp.Or(r.Duration, c.duration)
	var warmUp, results [2]turnResults
	for repeat := range r.Repeats + 1 {
		for _, i := range []int{repeat % 2, 1 - repeat%2} {
			into, d := &results[i], d
			if repeat == 0 {
				into, d = &warmUp[i], d/4
			}
			if err := into.add(ctx, sides[i], func(t *samples) (float64, error) { return c.turn(i, d, t) }); err != nil {
				return fmt.Errorf("cell %s, %s: %w", c.cell, sides[i].name, err)
			}
		}
	}
	r.printRow(c, results)
	if r.Profiles == "" {
		return nil
	}
	profiled := make(chan error)
	go func() { profiled <- sides[1].profile(ctx, r.Profiles, c.cell, d) }()
	_, err := c.turn(1, d, new(samples))
	return errors.Join(err, <-profiled)
}

// printRow prints and records the results of a cell.
func (r *keyspacesRun) printRow(c comparison, results [2]turnResults) {
	both := func(format string, a, b []float64) string {
		return fmt.Sprintf(format+" / "+format, median(a), median(b))
	}
	a, b := results[0], results[1]
	r.record(c.cell, a.figure, b.figure)
	r.record(c.cell+"-cpu", a.serverCPU, b.serverCPU)
	p99 := both("%.1f", a.p99, b.p99)
	if median(a.p99) == 0 { // the cell only counts its operations
		p99 = ""
	}
	fmt.Printf("%s %s | %s | %s | %s |\n", figureColumns(c.title, c.format, a.figure, b.figure), p99,
		both("%.1f", a.serverCPU, b.serverCPU), ratioOf(b.serverCPU, a.serverCPU).spread(), both("%.0f", a.clientCPU, b.clientCPU))
}

// record keeps a figure for results.json. A very short turn may use no measurable CPU time, and then has no ratio.
func (r *keyspacesRun) record(name string, baseline, own []float64) {
	if median(baseline) > 0 {
		r.rows[name] = keyspacesRow{Baseline: statOf(baseline), Shardd: statOf(own), Ratio: ratioOf(own, baseline), Repeats: len(own)}
	}
}

// figureColumns returns the first columns of a row: the medians of both sides, and their ratio.
func figureColumns(title, format string, baseline, own []float64) string {
	return fmt.Sprintf("| %s | "+format+" | "+format+" | %s |", title, median(baseline), median(own), ratioOf(own, baseline).spread())
}

// add runs one turn. The CPU time of the servers includes the work that they leave for afterwards.
func (t *turnResults) add(ctx context.Context, s *side, turn func(*samples) (float64, error)) error {
	servers, _, err := s.use()
	if err != nil {
		return err
	}
	var ops samples
	clients := ownCPU()
	figure, err := turn(&ops)
	if err != nil {
		return err
	}
	clients = ownCPU() - clients
	s.awaitIndex(ctx)
	after, err := s.settle(ctx)
	perOp := func(d time.Duration) float64 { return float64(d.Microseconds()) / float64(len(ops.latencies)) }
	t.figure, t.p99 = append(t.figure, figure), append(t.p99, milliseconds(ops.percentile(99)))
	t.serverCPU, t.clientCPU = append(t.serverCPU, perOp(after-servers)), append(t.clientCPU, perOp(clients))
	return err
}

func milliseconds(d time.Duration) float64 { return 1000 * d.Seconds() }

// note reports what is not part of the table.
func note(format string, args ...any) { fmt.Fprintf(os.Stderr, format+"\n", args...) }
