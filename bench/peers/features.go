package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/sysinfo"
)

// Every feature through every interface, beside etcd. A row is one feature through one interface. It exists if both the interface and
// etcd's counterpart have the methods that the feature needs, so a new interface gets its rows by implementing them.
//
//	features.go           the command, the turns and the table
//	features_list.go      the features, and the methods that each needs
//	features_clusters.go  the interfaces, the clusters behind them, and their data
//	features_contention.go  the features of hot keys and queues
//	features_counts.go    counts and estimates, through all interfaces
//	features_go.go        Shardd's Go client
//	features_grpc.go      Shardd's gRPC API
//	features_http.go      Shardd's HTTP API, and etcd's gateway
//	features_etcd.go      etcd's Go client, for etcd and for a keyspace
//	features_tools.go     shardctl, and etcdctl with etcdutl
//	features_packages.go  the packages for Node.js and Python, and the package etcd3

type featuresConfig struct {
	Programs programs
	Shardctl string
	Only     string
	Seed     uint64
	Repeats  int
	Turn     time.Duration
	Smoke    bool
	List     bool
	Resume   bool
	Profiles string
	Dir      string
	Work     string
}

func featuresCommand() *cobra.Command {
	cfg := featuresConfig{}
	c := &cobra.Command{Use: "features", Short: "Every feature through every interface, beside etcd", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runFeatures(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Only, "only", "", "measure only the rows whose names match this regular expression, such as '^go/scan|/put/many'")
	f.BoolVar(&cfg.List, "list", false, "print the names of the rows, and measure nothing")
	f.Uint64Var(&cfg.Seed, "seed", 0, "draws all sizes; a row gets the same ones whichever others are measured (default: a new seed)")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating turns of each side, after one that warms it up")
	f.DurationVar(&cfg.Turn, "turn", 500*time.Millisecond, "duration of a turn; each caller completes at least one operation")
	f.BoolVar(&cfg.Smoke, "smoke", false, "only check that the rows work, with one operation of each caller on little data")
	f.BoolVar(&cfg.Resume, "resume", false, "keep the results in --dir, and measure only the rows that they lack, such as failed ones")
	f.StringVar(&cfg.Profiles, "profiles", "", "directory for CPU profiles of the Shardd nodes, taken in one further turn of each row")
	f.StringVar(&cfg.Dir, "dir", "../../build/features", "directory for the results")
	f.StringVar(&cfg.Shardctl, "shardctl", "shardctl", "path of a shardctl binary; its rows also need etcdctl and etcdutl on PATH")
	f.StringVar(&cfg.Programs.Bin, "bin", "", "directory that `peers servers` has filled (default: build etcd)")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

// featureRow is one feature through one interface.
type featureRow struct {
	feature
	through userInterface
}

func (r featureRow) String() string { return r.through.name + "/" + r.name }

// featureRows returns the rows whose names match.
func featureRows(only *regexp.Regexp) (rows []featureRow) {
	for _, f := range append(features(), contentionFeatures()...) {
		for _, through := range userInterfaces() {
			row := featureRow{f, through}
			if f.existsIn(through) && only.MatchString(row.String()) {
				rows = append(rows, row)
			}
		}
	}
	return rows
}

// featureResult is the result of a row. Rates are operations a second.
type featureResult struct {
	Name     string `json:"name"`
	Sizes    string `json:"sizes"`
	Baseline string `json:"baseline"`
	// BesideEtcd is false if the baseline is another feature or interface of Shardd.
	BesideEtcd bool `json:"beside_etcd"`
	Theirs     stat `json:"baseline_rate"`
	Ours       stat `json:"shardd_rate"`
	// Ratio is over the pairs of adjacent turns, which share the state of the machine.
	Ratio stat `json:"ratio"`
	// The CPU time of the servers for one operation, in microseconds.
	TheirCPU float64 `json:"baseline_cpu_us"`
	OurCPU   float64 `json:"shardd_cpu_us"`
}

const featuresHeader = "| row | sizes | baseline | its rate | Shardd's rate | ratio (least and largest of a turn) | server CPU us/op |\n" +
	"|---|---|---|--:|--:|--:|--:|\n"

func (r featureResult) String() string {
	return fmt.Sprintf("| %s | %s | %s | %.1f | %.1f | %s | %.0f / %.0f |\n", r.Name, r.Sizes, r.Baseline, r.Theirs.Median, r.Ours.Median,
		r.Ratio.spread(), r.TheirCPU, r.OurCPU)
}

// featuresSummary returns the geometric mean and the worst of the ratios to etcd.
func featuresSummary(results []featureResult) string {
	results = slices.DeleteFunc(slices.Clone(results), func(r featureResult) bool { return !r.BesideEtcd })
	if len(results) == 0 {
		return ""
	}
	slices.SortStableFunc(results, func(a, b featureResult) int { return cmp.Compare(a.Ratio.Median, b.Ratio.Median) })
	logs := total(results, func(r featureResult) float64 { return math.Log(r.Ratio.Median) })
	text := fmt.Sprintf("\nOf %d ratios to etcd, the geometric mean is %.2f, and the worst is %.2f (%s).\n", len(results),
		math.Exp(logs/float64(len(results))), results[0].Ratio.Median, results[0].Name)
	var slower []string
	for _, r := range results {
		if r.Ratio.Median < 1 {
			slower = append(slower, fmt.Sprintf("%s %.2f", r.Name, r.Ratio.Median))
		}
	}
	if len(slower) > 0 {
		text += "Slower than etcd: " + strings.Join(slower, ", ") + ".\n"
	}
	return text
}

// featuresRun is one run of the command.
type featuresRun struct {
	featuresConfig
	etcd, shardd string          // binaries
	earlier      []featureResult // see Resume
	results      []featureResult
	failures     []error
}

func runFeatures(ctx context.Context, cfg featuresConfig) error {
	only, err := regexp.Compile(cfg.Only)
	if err != nil {
		return fmt.Errorf("--only: %w", err)
	}
	rows := featureRows(only)
	switch {
	case len(rows) == 0:
		return fmt.Errorf("--only: no row matches %q; --list prints all", cfg.Only)
	case cfg.Repeats < 1 || cfg.Turn <= 0:
		return errors.New("--repeats and --turn must be positive")
	case cfg.List:
		for _, row := range rows {
			fmt.Println(row)
		}
		return nil
	case cfg.Smoke:
		cfg.Repeats, cfg.Turn = 1, 0
	}
	cfg.Seed = cmp.Or(cfg.Seed, 1+rand.Uint64N(1_000_000))
	if err := findTools(cfg, rows); err != nil {
		return err
	}
	return inScratch(cfg.Work, func(work string) error {
		r := &featuresRun{featuresConfig: cfg}
		return r.run(ctx, work, rows)
	})
}

func (r *featuresRun) run(ctx context.Context, work string, rows []featureRow) (err error) {
	if r.etcd, err = r.Programs.find(ctx, "etcd", work); err != nil {
		return err
	}
	if r.shardd, err = r.Programs.find(ctx, "shardd", work); err != nil {
		return err
	}
	if r.Resume {
		if _, err := harness.ReadJSON(filepath.Join(r.Dir, "results.json"), &r.earlier); err != nil {
			return err
		}
	}
	table := fmt.Sprintf("%s; Shardd %s; etcd %s; --seed %d; medians of %d alternating turns of %s. Rates are operations a second.\n\n%s",
		sysinfo.DescribeMachine(), r.Programs.revision(ctx, r.shardd), r.Programs.version(ctx, "etcd", r.etcd), r.Seed, r.Repeats, r.Turn,
		featuresHeader)
	fmt.Print(table)
	for _, setup := range setups() {
		own := slices.DeleteFunc(slices.Clone(rows), func(row featureRow) bool { return !slices.Contains(setup.tables, row.table) })
		if len(own) == 0 {
			continue
		}
		if err := inScratch(work, func(dir string) error { return r.measureAll(ctx, dir, setup, own) }); err != nil {
			return err
		}
	}
	if r.Smoke { // its figures mean nothing
		return errors.Join(r.failures...)
	}
	for _, result := range r.results {
		table += result.String()
	}
	summary := featuresSummary(r.results)
	fmt.Print(summary)
	return errors.Join(append(r.failures, saveResults(r.Dir, r.results, table+summary))...)
}

// measureAll measures rows on new clusters. It goes on after a row that fails.
func (r *featuresRun) measureAll(ctx context.Context, dir string, s setup, rows []featureRow) (err error) {
	var clusters *featureClusters
	for _, row := range rows {
		if i := slices.IndexFunc(r.earlier, func(e featureResult) bool { return e.Name == row.String() }); i >= 0 {
			r.results = append(r.results, r.earlier[i])
			continue
		}
		if clusters == nil {
			if clusters, err = r.startClusters(ctx, dir, s); err != nil {
				return err
			}
			defer clusters.close()
		}
		result, err := r.measure(ctx, clusters, row)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil:
			note("%s has failed: %v", row, err)
			r.failures = append(r.failures, fmt.Errorf("%s: %w", row, err))
		default:
			fmt.Print(result)
			r.results = append(r.results, result)
		}
	}
	return nil
}

// rowTimeout ends a row in which a response or an event never comes. It is in addition to the time of the turns.
const rowTimeout = 3 * time.Minute

// measure prepares both sides of a row, and gives them turns in alternating order.
func (r *featuresRun) measure(ctx context.Context, c *featureClusters, row featureRow) (featureResult, error) {
	ctx, cancel := context.WithTimeout(ctx, rowTimeout+time.Duration(2*r.Repeats)*r.Turn)
	defer cancel() // closes the row's connections and watches
	result := featureResult{Name: row.String(), Baseline: row.through.baseline}
	doors, loads := [2]door{row.through.theirs, row.through.ours}, [2]load{row.load, row.load}
	if row.instead != nil {
		doors[0], loads[0] = row.through.ours, *row.instead
	}
	result.BesideEtcd = doors[0].store(c) == c.etcd
	if result.BesideEtcd || row.instead != nil {
		result.Baseline = cmp.Or(row.baseline, result.Baseline)
	}
	var sides [2]*rowSide
	for i := range sides {
		sides[i] = &rowSide{sizes: r.sizesOf(row.name), store: doors[i].store(c), callers: 1}
		if err := sides[i].prepare(ctx, doors[i], row.table, loads[i]); err != nil {
			return result, fmt.Errorf("prepare %s: %w", sides[i].store.name, err)
		}
		sides[i].callers = min(sides[i].callers, cmp.Or(row.through.mostCallers, math.MaxInt))
	}
	ours := sides[1]
	result.Sizes = strings.Join(append(ours.drawn, fmt.Sprintf("callers %d", ours.callers)), ", ")

	var rates [2][]float64
	var ratios []float64
	for repeat := range r.Repeats + 1 {
		if repeat == 0 && r.Smoke {
			continue
		}
		var rate [2]float64
		for _, i := range []int{repeat % 2, 1 - repeat%2} {
			var err error
			if rate[i], err = sides[i].turn(ctx, r.Turn, !r.Smoke); err != nil {
				return result, fmt.Errorf("%s: %w", sides[i].store.name, err)
			}
			if repeat == 0 { // it only warms up
				sides[i].cpu, sides[i].operations, sides[i].entries = 0, 0, 0
			}
		}
		if repeat > 0 {
			rates[0], rates[1], ratios = append(rates[0], rate[0]), append(rates[1], rate[1]), append(ratios, rate[1]/rate[0])
		}
	}
	result.Theirs, result.Ours, result.Ratio = statOf(rates[0]), statOf(rates[1]), statOf(ratios)
	result.TheirCPU, result.OurCPU = sides[0].cpuPerOperation(), ours.cpuPerOperation()
	if ours.countsEntries {
		result.Sizes += fmt.Sprintf(", Raft entries %.2f", ours.entries/float64(ours.operations))
	}
	if r.Profiles == "" {
		return result, nil
	}
	const d = 2 * time.Second
	profiled := make(chan error)
	go func() { profiled <- ours.store.profile(ctx, r.Profiles, strings.ReplaceAll(row.String(), "/", "-"), d) }()
	_, err := ours.turn(ctx, d, false)
	return result, errors.Join(err, <-profiled)
}

// operation is what a caller repeats during a turn. It fails if the response is not what it should be.
type operation func(caller int) error

// rowSide is Shardd or the baseline in one row.
type rowSide struct {
	sizes
	store   *store
	table   *table
	callers int
	// watching says that watches stay open between the turns, so that the servers may never be idle.
	watching bool
	// background, if set, is repeated during each turn. It is not timed.
	background func() error
	// beforeTurn, if set, prepares each turn. It is not timed either.
	beforeTurn func() error
	// countsEntries has the results name the Raft entries of an operation.
	countsEntries bool
	entries       float64

	op         operation
	cpu        time.Duration // of the servers
	operations int
}

func (s *rowSide) prepare(ctx context.Context, d door, name tableName, l load) (err error) {
	if s.table, err = s.store.table(ctx, name); err != nil {
		return err
	}
	s.drawn = append(s.drawn, s.table.sizes...)
	api, err := d.open(ctx, s.store)
	if err != nil {
		return err
	}
	s.op, err = l.begin(ctx, api, s)
	return err
}

// turn returns the rate of one turn. With settle, it then waits for the work that the servers have left for afterwards, and counts it.
func (s *rowSide) turn(ctx context.Context, d time.Duration, settle bool) (float64, error) {
	if s.beforeTurn != nil {
		if err := s.beforeTurn(); err != nil {
			return 0, err
		}
	}
	entriesBefore, errEntries := s.proposed(ctx)
	before, _, err := s.store.use()
	if err := errors.Join(err, errEntries); err != nil {
		return 0, err
	}
	var ops samples
	var background errgroup.Group
	if s.background != nil {
		background.Go(func() error {
			_, err := new(samples).turn(1, d, func(int) error { return s.background() })
			return err
		})
	}
	rate, err := ops.turn(s.callers, d, s.op)
	err = errors.Join(err, background.Wait())
	if err == nil && settle && !s.watching {
		_, err = s.store.settle(ctx)
	}
	after, _, errAfter := s.store.use()
	s.cpu, s.operations = s.cpu+after-before, s.operations+len(ops.latencies)
	entriesAfter, errEntries := s.proposed(ctx)
	s.entries += entriesAfter - entriesBefore
	return rate, errors.Join(err, errAfter, errEntries)
}

// proposed returns the Raft entries of the cluster so far, if the row counts them.
func (s *rowSide) proposed(ctx context.Context) (float64, error) {
	if !s.countsEntries {
		return 0, nil
	}
	return s.store.metric(ctx, "shardd_shard_proposals_total")
}

func (s *rowSide) cpuPerOperation() float64 {
	return float64(s.cpu.Microseconds()) / float64(s.operations)
}
