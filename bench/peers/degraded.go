package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// Service beside one faulty node. Each trial has a new cluster, and finds its peak rate of YCSB A. It offers half of that rate, and the
// fault begins. It then measures the peak rate of updates, kills the faulty node, and measures that rate again.

// healthySeconds is how long the load runs before the fault. It includes flushes and garbage collections, as the time after the fault does.
const healthySeconds = 20

// degradedConfig is what such a run covers.
type degradedConfig struct {
	config        // Duration and Warmup are those of a peak rate
	Sizes         []int
	AlwaysLimit   bool
	Lasts         time.Duration
	Quota, Period time.Duration
}

func degradedCommand() *cobra.Command {
	cfg := degradedConfig{config: config{Records: 20_000, Warmup: time.Second}}
	c := &cobra.Command{Use: "degraded", Short: "Service while one of three nodes is slow or half connected, beside etcd", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return inScratch(cfg.Work, func(work string) error { return runDegraded(cmd.Context(), cfg, work) })
		}}
	f := c.Flags()
	f.StringVar(&cfg.Dir, "dir", "../../build/degraded", "directory for the results; a trial that has a result there is not repeated")
	f.StringSliceVar(&cfg.Only, "only", faultNames(), "the faults to try")
	f.IntSliceVar(&cfg.Sizes, "shards", []int{16, 1024, 0}, "numbers of shards; 0 stands for etcd")
	f.DurationVar(&cfg.Lasts, "lasts", 30*time.Second, "time under load after the fault begins")
	f.DurationVar(&cfg.Duration, "duration", 20*time.Second, "measured time of a peak rate of updates, which should include a compaction")
	f.BoolVar(&cfg.AlwaysLimit, "always-limit", false, "apply the CPU limit from the start, and not only to the peak rates of updates")
	f.DurationVar(&cfg.Quota, "quota", 3*time.Millisecond, "CPU time that a node may use in each period")
	f.DurationVar(&cfg.Period, "period", 10*time.Millisecond, "period of the CPU limit")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start, to try a setting; repeatable")
	f.StringVar(&cfg.Programs.Bin, "bin", "", "directory with etcd's server binary (default: build it)")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

func faultNames() (names []string) {
	for _, f := range faults() {
		names = append(names, f.name)
	}
	return names
}

// trial is the outcome of one fault in one system.
type trial struct {
	Fault   string `json:"fault"`
	Shards  int    `json:"shards"`
	Version string `json:"version"`
	// Recovery is -1 if the service has not recovered. Beside a dead node, it is the time until all shards have taken a write.
	Recovery    float64 `json:"recovery_s"`
	Offered     float64 `json:"offered_per_s,omitempty"`
	HealthyP99  float64 `json:"healthy_p99_ms,omitempty"`
	Updates     float64 `json:"updates_per_s,omitempty"`
	DeadUpdates float64 `json:"updates_per_s_with_the_node_dead,omitempty"`
}

func (t trial) String() string {
	text := fmt.Sprintf("%.0f s", t.Recovery)
	if t.Recovery < 0 {
		text = "no recovery"
	}
	if t.DeadUpdates > 0 {
		text += fmt.Sprintf(", %.2f", t.Updates/t.DeadUpdates)
	}
	return text
}

func runDegraded(ctx context.Context, cfg degradedConfig, work string) (err error) {
	if err := checkNames("--only", cfg.Only, faultNames()); err != nil {
		return err
	}
	binaries := map[string]string{}
	for _, name := range []string{"shardd", "etcd"} {
		if binaries[name], err = cfg.Programs.find(ctx, name, work); err != nil {
			return err
		}
	}
	if os.Getenv(isolatedEnv) == "" { // after the builds, which may need the network
		return runIsolated(ctx, "--shardd", binaries["shardd"], "--bin", filepath.Dir(binaries["etcd"]))
	}
	if err := os.MkdirAll(cfg.Dir, 0o755); err != nil {
		return err
	}
	debug.SetGCPercent(800) // this program's GC would count as latency
	var all []trial
	table := cfg.heading()
	for _, f := range slices.DeleteFunc(faults(), func(f fault) bool { return !slices.Contains(cfg.Only, f.name) }) {
		table += "| " + f.title + " |"
		for _, shards := range cfg.Sizes {
			t, err := cfg.resume(ctx, f, shards, binaries, work)
			if err != nil {
				return fmt.Errorf("%s, %s: %w", f.title, sizeName(shards), err)
			}
			all, table = append(all, t), fmt.Sprint(table, " ", t, " |")
		}
		table += "\n"
	}
	return writeResults(cfg.Dir, all, table)
}

func sizeName(shards int) string {
	if shards == 0 {
		return "etcd"
	}
	return fmt.Sprint(shards, " shards")
}

func (cfg degradedConfig) heading() string {
	when := " for the rates of updates"
	if cfg.AlwaysLimit {
		when = ""
	}
	text := fmt.Sprintf("%s. Three nodes, each with %s of CPU time in %s%s. YCSB A at half the healthy peak rate for %s, one run each. "+
		"A cell has the time until no request fails and p99 is within twice the healthy one, and the peak rate of updates as a share of "+
		"that with the node dead. Beside a dead node, it has the time until all shards have taken a write.\n\n| one node has |",
		sysinfo.DescribeMachine(), cfg.Quota, cfg.Period, when, cfg.Lasts)
	for _, shards := range cfg.Sizes {
		text += " " + sizeName(shards) + " |"
	}
	return text + "\n|---|" + strings.Repeat("--:|", len(cfg.Sizes)) + "\n"
}

// resume returns the stored result of a trial, or runs it.
func (cfg degradedConfig) resume(ctx context.Context, f fault, shards int, binaries map[string]string, work string) (trial, error) {
	name := "shardd"
	if shards == 0 {
		name = "etcd"
	}
	t := trial{Fault: f.name, Shards: shards, Version: cfg.Programs.version(ctx, name, binaries[name])}
	path := filepath.Join(cfg.Dir, fmt.Sprintf("%s-%d-%s.json", f.name, shards, t.Version))
	if text, err := os.ReadFile(path); !errors.Is(err, fs.ErrNotExist) {
		err = errors.Join(err, json.Unmarshal(text, &t))
		return t, err
	}
	load, err := properties(cellSpec{"a", 1}, cfg.config)
	if err != nil {
		return t, err
	}
	err = inScratch(work, func(dir string) (err error) {
		c := &faultyCluster{cfg: cfg}
		defer func() { err = errors.Join(err, c.close()) }()
		if err := c.start(ctx, binaries[name], dir, shards, f, load); err != nil {
			return err
		}
		if f.besideDead {
			return t.measureOutage(ctx, c, f, load)
		}
		return t.measureService(ctx, c, f, load)
	})
	if err != nil {
		return t, err
	}
	note("%s, %s: %s", f.title, sizeName(shards), t)
	return t, harness.WriteJSON(path, t)
}

func (t *trial) measureOutage(ctx context.Context, c *faultyCluster, f fault, load ycsb.Properties) error {
	if err := c.inject(f); err != nil {
		return err
	}
	began := time.Now()
	all, err := c.writeToAll(ctx, t.Shards, load)
	t.Recovery = -1
	if all {
		t.Recovery = time.Since(began).Seconds()
	}
	return err
}

func (t *trial) measureService(ctx context.Context, c *faultyCluster, f fault, load ycsb.Properties) error {
	brief := c.cfg.config
	brief.Duration = min(brief.Duration, 4*time.Second)
	peak, err := peakRate(ctx, c.system, "a", brief)
	if err != nil {
		return err
	}
	t.Offered = peak / 2
	const before = 1 + healthySeconds + 1 // the first second warms up, and requests of the last one can meet the fault
	var injection errgroup.Group
	injection.Go(func() error {
		ctxutil.Sleep(ctx, before*time.Second)
		if err := c.inject(f); err != nil || !f.bursts || t.Shards == 0 {
			return err
		}
		return c.deprioritizeFollower(ctx)
	})
	seconds, err := offerRate(ctx, c.system, c.cfg.Records, t.Offered, before*time.Second+c.cfg.Lasts)
	if err := errors.Join(err, injection.Wait()); err != nil {
		return err
	}
	healthy := p99(seconds[1 : 1+healthySeconds]...)
	t.HealthyP99, t.Recovery = healthy.Seconds()*1000, float64(recoveredAt(seconds[before:], 2*healthy))
	note("p99 of each second in ms, with ! for a failure, at %.0f requests a second: %v, and with the fault %v",
		t.Offered, seconds[:before], seconds[before:])

	if err := c.limitAll(); err != nil {
		return err
	}
	if t.Updates, err = peakRate(ctx, c.system, "update", c.cfg.config); err != nil {
		return err
	}
	c.procs[victim].Kill()
	if all, err := c.writeToAll(ctx, t.Shards, load); !all {
		return errors.Join(errors.New("the other two nodes do not take over"), err)
	}
	t.DeadUpdates, err = peakRate(ctx, c.system, "update", c.cfg.config)
	return err
}

// writeToAll writes to all shards at once, and reports whether each has taken a write within the time that a fault lasts.
func (c *faultyCluster) writeToAll(ctx context.Context, shards int, load ycsb.Properties) (bool, error) {
	splits, splitErr := ycsb.Splits(load, max(shards, 1))
	db, err := c.db(load)
	if err := errors.Join(splitErr, err); err != nil {
		return false, err
	}
	limited, cancel := context.WithTimeout(ctx, c.cfg.Lasts)
	defer cancel()
	done := ctxutil.Gather(append(splits, []byte("user")), func(key []byte) bool {
		for ; limited.Err() == nil; ctxutil.Sleep(limited, 100*time.Millisecond) {
			if db.Update(limited, append(slices.Clip(key), 0), key) == nil {
				return true
			}
		}
		return false
	})
	return !slices.Contains(done, false), ctx.Err()
}
