package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/procfs"
	"github.com/spf13/cobra"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/sysinfo"
)

// Scale-out on one machine. Each node has a CPU cgroup of its own, so that more nodes bring more CPU time, as more machines
// would. The nodes still share the disk, the CPU caches and the kernel. The largest cluster is therefore compared with as many
// nodes in independent clusters of three, which are loaded at the same time and suffer from that sharing equally.
//
// Each cluster grows to its size before the measurement (scale_growth.go). Then all clusters run all the time, and the load goes to
// one setup after the other. The quota is so small that the largest setup leaves the machine idle for a good part of the time.

// scaleConfig is what such a run covers.
type scaleConfig struct {
	Programs         programs
	Work             string
	Nodes            []int
	Independent      bool
	Settle           time.Duration
	Repeats          int
	Duration, Warmup time.Duration
	Quota, Period    time.Duration
	Flags            []string

	Shards, Clients, Records int // per node
}

func scaleCommand() *cobra.Command {
	cfg := scaleConfig{}
	c := &cobra.Command{Use: "scale", Short: "Updates per second with more and more nodes, each with a CPU limit", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runScale(cmd.Context(), cfg) }}
	f := c.Flags()
	f.IntSliceVar(&cfg.Nodes, "nodes", []int{3, 6, 9, 12}, "cluster sizes")
	f.BoolVar(&cfg.Independent, "independent", true, "compare the largest cluster with as many nodes in independent clusters of three")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats of each setup")
	f.DurationVar(&cfg.Duration, "duration", 3*time.Second, "measured time of a repeat")
	f.DurationVar(&cfg.Warmup, "warmup", time.Second, "warm-up time before each measurement")
	f.DurationVar(&cfg.Quota, "quota", time.Millisecond, "CPU time that a node may use in each period")
	f.DurationVar(&cfg.Period, "period", 11*time.Millisecond, "period of the CPU limit")
	f.IntVar(&cfg.Shards, "shards", 3, "shards per node, roughly: it sets the split size, which is at least 1 MiB")
	f.DurationVar(&cfg.Settle, "settle", 5*time.Second, "time without a split or move after which a step of growth is over")
	f.IntVar(&cfg.Clients, "clients", 64, "concurrent clients per node")
	f.IntVar(&cfg.Records, "records", 2000, "records of 1 KiB per node")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start, to try a setting; repeatable")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

func (c *scaleConfig) validate() error {
	switch {
	case len(c.Nodes) == 0 || slices.Min(c.Nodes) < 3:
		return errors.New("--nodes: give at least one cluster size, and none below 3")
	case c.Independent && slices.Max(c.Nodes)%3 != 0:
		return errors.New("--nodes: the largest size must be a multiple of 3, unless you pass --independent=false")
	case min(c.Repeats, c.Shards, c.Clients, c.Records) < 1 || c.Duration <= 0:
		return errors.New("--repeats, --shards, --clients, --records and --duration must be above 0")
	}
	return nil
}

// scaleSetup is one row of the table: clusters that are loaded at the same time.
type scaleSetup struct {
	name     string
	clusters []*limitedCluster
	turns    []scaleTurn
}

// scaleTurn is one repeat of a setup.
type scaleTurn struct {
	rate          float64    // updates per second of all clusters
	p50, p99      float64    // in microseconds; the mean of the clusters
	cpu           float64    // microseconds of all nodes per update
	machine       float64    // the share of the time of all cores in which the machine was busy
	busy          [2]float64 // the least and the largest share of its quota that a node has used
	lapses, terms float64
	errors        int64
}

func runScale(ctx context.Context, cfg scaleConfig) error {
	if err := cfg.validate(); err != nil {
		return err
	}
	cfg.Flags = append([]string{"--disk-reserve=-1"}, cfg.Flags...) // the placeholder files of all nodes would take up to 10 GiB
	cfg.Nodes = slices.Compact(slices.Sorted(slices.Values(cfg.Nodes)))
	probe, err := harness.NewCPUCgroup(fmt.Sprintf("shardd-peers-%d", os.Getpid()), cfg.Quota, cfg.Period) // fails before anything is built
	if err != nil {
		return err
	}
	if err := probe.Remove(); err != nil {
		return err
	}
	return cfg.Programs.withShardd(ctx, cfg.Work, func(binary, work string) error { return measureScale(ctx, cfg, binary, work) })
}

func measureScale(ctx context.Context, cfg scaleConfig, binary, work string) (err error) {
	var all []*limitedCluster
	defer func() {
		for _, c := range all {
			err = errors.Join(err, c.close())
		}
	}()
	var setups []*scaleSetup
	add := func(name string, sizes ...int) {
		s := &scaleSetup{name: name}
		for _, n := range sizes {
			c := &limitedCluster{system: &system{}, cfg: cfg, nodes: n}
			all, s.clusters = append(all, c), append(s.clusters, c)
		}
		setups = append(setups, s)
	}
	for _, n := range cfg.Nodes {
		add(strconv.Itoa(n), n)
	}
	if n := slices.Max(cfg.Nodes) / 3; cfg.Independent {
		add(fmt.Sprintf("%d x 3", n), slices.Repeat([]int{3}, n)...)
	}
	if err := growAll(ctx, all, binary, work); err != nil {
		return err
	}
	for i, c := range all {
		if err := c.limit(ctx, fmt.Sprintf("shardd-peers-%d-%d", os.Getpid(), i)); err != nil {
			return err
		}
	}
	for repeat := range cfg.Repeats {
		order := slices.Clone(setups)
		if repeat%2 == 1 {
			slices.Reverse(order)
		}
		for _, s := range order {
			t, err := s.measure(ctx)
			if err != nil {
				return fmt.Errorf("%s nodes, repeat %d: %w", s.name, repeat+1, err)
			}
			fmt.Printf("repeat %d, %6s nodes: %6.0f updates/s  p50 %4.0f ms  p99 %4.0f ms  %4.0f us/update  %.0f lapses  %.0f leader changes\n",
				repeat+1, s.name, t.rate, t.p50/1000, t.p99/1000, t.cpu, t.lapses, t.terms)
		}
	}
	reportScale(cfg, setups)
	return nil
}

// measure loads all clusters of the setup at the same time, and records the turn.
func (s *scaleSetup) measure(ctx context.Context) (scaleTurn, error) {
	turns, errs := make([]scaleTurn, len(s.clusters)), make([]error, len(s.clusters))
	busyBefore, allBefore, err := machineTimes()
	if err != nil {
		return scaleTurn{}, err
	}
	var wg sync.WaitGroup
	for i, c := range s.clusters {
		wg.Go(func() { turns[i], errs[i] = c.measure(ctx) })
	}
	wg.Wait()
	busy, all, err := machineTimes()
	if err := errors.Join(append(errs, err)...); err != nil {
		return scaleTurn{}, err
	}
	sum, n := scaleTurn{busy: turns[0].busy}, float64(len(turns))
	sum.machine = (busy - busyBefore) / (all - allBefore)
	for i, t := range turns {
		lapses, terms, err := s.clusters[i].disruptions(ctx)
		if err != nil {
			return sum, err
		}
		sum.rate, sum.cpu, sum.errors = sum.rate+t.rate, sum.cpu+t.cpu*t.rate, sum.errors+t.errors
		sum.p50, sum.p99 = sum.p50+t.p50/n, sum.p99+t.p99/n
		sum.lapses, sum.terms = sum.lapses+lapses, sum.terms+terms
		sum.busy = [2]float64{min(sum.busy[0], t.busy[0]), max(sum.busy[1], t.busy[1])}
	}
	sum.cpu /= max(sum.rate, 1)
	s.turns = append(s.turns, sum)
	return sum, nil
}

// machineTimes returns the seconds that all cores together have spent on work or have lost to other guests, and their whole time.
func machineTimes() (busy, all float64, err error) {
	fs, err := procfs.NewDefaultFS()
	if err != nil {
		return 0, 0, err
	}
	stat, err := fs.Stat()
	t := stat.CPUTotal
	busy = t.User + t.Nice + t.System + t.IRQ + t.SoftIRQ + t.Steal
	return busy, busy + t.Idle + t.Iowait, err
}

// limitedCluster is a cluster whose nodes each have a CPU cgroup.
type limitedCluster struct {
	*system
	cfg     scaleConfig
	nodes   int // to which it grows
	groups  []*harness.Cgroup
	updates ycsb.Properties

	layout        shardLayout
	lapses, terms float64 // totals at the last call of disruptions
}

// shardLayout is where the shards of user data are, in the order of their keys.
type shardLayout struct {
	splits [][]byte
	shards int
	sets   int     // distinct sets of nodes that hold a shard
	terms  float64 // sum of the Raft terms, including the meta shard's
}

// updatesOf returns the workload of a cluster with so many nodes.
func (c *scaleConfig) updatesOf(nodes int) (ycsb.Properties, error) {
	return properties(cellSpec{uniformUpdates, nodes * c.Clients}, config{Records: nodes * c.Records, Duration: c.Duration, Warmup: c.Warmup})
}

// limit moves each node into a cgroup of its own. Lapses and leader changes count from here on.
func (c *limitedCluster) limit(ctx context.Context, name string) error {
	if _, _, err := c.disruptions(ctx); err != nil {
		return err
	}
	for i, p := range c.procs {
		g, err := harness.NewCPUCgroup(fmt.Sprintf("%s-%d", name, i), c.cfg.Quota, c.cfg.Period)
		if err != nil {
			return err
		}
		c.groups = append(c.groups, g)
		if err := g.Add(p); err != nil {
			return err
		}
	}
	return nil
}

func (c *limitedCluster) close() error {
	errs := []error{c.system.close()}
	for _, g := range c.groups {
		errs = append(errs, g.Remove())
	}
	return errors.Join(errs...)
}

// disruptions returns the lapses of store liveness and the leader changes since its last call, and updates the layout.
func (c *limitedCluster) disruptions(ctx context.Context) (lapses, terms float64, err error) {
	total, err := c.metric(ctx, `shardd_liveness_lapses_total{reason="lapsed"}`)
	if err != nil {
		return 0, 0, err
	}
	var l shardLayout
	sets := map[string]bool{}
	for s, err := range c.admin.ListShards(ctx) {
		if err != nil {
			return 0, 0, err
		}
		l.terms += float64(s.GetTerm())
		if s.GetStart()[0] != base.SpaceUser {
			continue
		}
		if l.shards > 0 {
			l.splits = append(l.splits, s.GetStart()[1:])
		}
		var nodes []uint64
		for _, r := range s.GetReplicas() {
			nodes = append(nodes, r.GetNodeId())
		}
		slices.Sort(nodes)
		l.shards, sets[fmt.Sprint(nodes)] = l.shards+1, true
	}
	l.sets = len(sets)
	lapses, terms = total-c.lapses, l.terms-c.terms
	c.layout, c.lapses, c.terms = l, total, l.terms
	return lapses, terms, nil
}

// measure runs the updates once.
func (c *limitedCluster) measure(ctx context.Context) (t scaleTurn, err error) {
	db, err := c.db(c.updates)
	if err != nil {
		return t, err
	}
	counted := &countingDB{DB: db}
	before, err := c.cpuTimes()
	if err != nil {
		return t, err
	}
	began := time.Now()
	rep, err := ycsb.Run(ctx, ycsb.Config{DB: counted, Name: "update", Properties: c.updates})
	if err != nil {
		return t, err
	}
	took := time.Since(began).Seconds()
	after, err := c.cpuTimes()
	if err != nil {
		return t, err
	}
	t = scaleTurn{rate: rep.Total.OpsPerSec, p50: rep.Total.Latency.P50, p99: rep.Total.Latency.P99, errors: rep.Total.ErrorCount}
	busy := make([]float64, len(after))
	for i := range after {
		used := after[i] - before[i]
		t.cpu += float64(used.Microseconds()) / float64(max(counted.updates.Load(), 1))
		busy[i] = used.Seconds() / took * float64(c.cfg.Period) / float64(c.cfg.Quota)
	}
	t.busy = [2]float64{slices.Min(busy), slices.Max(busy)}
	return t, nil
}

func (c *limitedCluster) cpuTimes() ([]time.Duration, error) {
	out := make([]time.Duration, len(c.procs))
	for i, p := range c.procs {
		var err error
		if out[i], _, err = processUse(p.Pid()); err != nil {
			return nil, fmt.Errorf("a node has ended: %w", err)
		}
	}
	return out, nil
}

// countingDB counts the updates, including those of the warm-up.
type countingDB struct {
	ycsb.DB
	updates atomic.Int64
}

func (d *countingDB) Update(ctx context.Context, key, record []byte) error {
	defer d.updates.Add(1)
	return d.DB.Update(ctx, key, record)
}

func (s *scaleSetup) median(get func(scaleTurn) float64) float64 { return median(values(s.turns, get)) }

func reportScale(cfg scaleConfig, setups []*scaleSetup) {
	fmt.Printf("\n%s. Each cluster has grown from three nodes. Each node has %s of CPU time in %s, GOMAXPROCS=1, %d records and %d "+
		"clients. Uniform updates of 1 KiB, %d alternating repeats of %s after %s. Lapses of store liveness, leader changes and errors are "+
		"totals, and the other figures are medians. The last column gives the least and the most of its CPU quota that any node used.\n\n",
		sysinfo.DescribeMachine(), cfg.Quota, cfg.Period, cfg.Records, cfg.Clients, cfg.Repeats, cfg.Duration, cfg.Warmup)
	fmt.Println("| nodes | shards | copysets | updates/s | of the first row | CPU us/update | p50 ms | p99 ms | p99/p50 | lapses | " +
		"leader changes | errors | machine busy | quota used |")
	fmt.Println("|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|")
	rate := func(t scaleTurn) float64 { return t.rate }
	for _, s := range setups {
		shards, sets := 0, 0
		for _, c := range s.clusters {
			shards, sets = shards+c.layout.shards, sets+c.layout.sets
		}
		p50, p99 := s.median(func(t scaleTurn) float64 { return t.p50 }), s.median(func(t scaleTurn) float64 { return t.p99 })
		fmt.Printf("| %s | %d | %d | %.0f | %.2f | %.0f | %.0f | %.0f | %.1f | %.0f | %.0f | %.0f | %.2f | %.2f-%.2f |\n",
			s.name, shards, sets, s.median(rate), s.median(rate)/setups[0].median(rate), s.median(func(t scaleTurn) float64 { return t.cpu }),
			p50/1000, p99/1000, p99/p50,
			total(s.turns, func(t scaleTurn) float64 { return t.lapses }), total(s.turns, func(t scaleTurn) float64 { return t.terms }),
			total(s.turns, func(t scaleTurn) float64 { return float64(t.errors) }), s.median(func(t scaleTurn) float64 { return t.machine }),
			s.median(func(t scaleTurn) float64 { return t.busy[0] }), s.median(func(t scaleTurn) float64 { return t.busy[1] }))
	}
	if !cfg.Independent {
		return
	}
	largest, independent := setups[len(setups)-2], setups[len(setups)-1]
	r := ratioOf(values(largest.turns, rate), values(independent.turns, rate))
	fmt.Printf("\n%s nodes make %.2f of the updates of %s independent nodes (%.2f to %.2f in single repeats).\n", largest.name,
		r.Median, independent.name, r.Min, r.Max)
}
