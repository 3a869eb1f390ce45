package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// Failover on slow nodes. A fresh cluster is set up at full speed. Its nodes then get a CPU limit, clients update random keys,
// and one node is killed. Every second, a probe of ten puts begins beside that load. Each of them has a new client, which has
// to look its shard up as a command of shardctl does.

const (
	probePuts     = 10
	probeInterval = time.Second
	probeDeadline = 2 * time.Second
)

// failoverConfig is what such a run covers.
type failoverConfig struct {
	scaleConfig // Shards and Clients count for the whole cluster
	Old         string
}

func failoverCommand() *cobra.Command {
	cfg := failoverConfig{}
	c := &cobra.Command{Use: "failover", Short: "Time until puts succeed again after one of three slow nodes is killed", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runFailover(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Old, "old", "", "a baseline shardd binary to measure in turns")
	f.IntVar(&cfg.Shards, "shards", 8192, "number of shards")
	f.IntVar(&cfg.Clients, "clients", 256, "concurrent clients")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats, each with a new cluster; the nodes take turns at being killed")
	f.DurationVar(&cfg.Warmup, "warmup", 3*time.Second, "time under load before the kill")
	f.DurationVar(&cfg.Duration, "duration", 15*time.Second, "time after the kill in which probes begin")
	f.DurationVar(&cfg.Quota, "quota", 20*time.Millisecond, "CPU time that a node may use in each period")
	f.DurationVar(&cfg.Period, "period", 100*time.Millisecond, "period of the CPU limit")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start, to try a setting; repeatable")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

// failoverTurn is the outcome of one kill.
type failoverTurn struct {
	before    float64 // updates per second before the kill
	updates   []int64 // in each probeInterval after the kill
	succeeded []int   // puts of each probe
	lapses    float64 // of store liveness at the survivors; two of them are for the killed node
}

// recovery returns the seconds from the kill to the start of the first probe from which on nine of ten puts succeeded in each
// probe. It is infinite if the last probe failed.
func (t failoverTurn) recovery() float64 {
	first := len(t.succeeded)
	for first > 0 && t.succeeded[first-1] >= probePuts*9/10 {
		first--
	}
	if first == len(t.succeeded) {
		return math.Inf(1)
	}
	return float64(first) * probeInterval.Seconds()
}

// after returns the updates per second after the kill.
func (t failoverTurn) after() (rate float64) {
	for _, n := range t.updates {
		rate += float64(n) / probeInterval.Seconds() / float64(len(t.updates))
	}
	return rate
}

func runFailover(ctx context.Context, cfg failoverConfig) error {
	if min(cfg.Repeats, cfg.Shards, cfg.Clients) < 1 || cfg.Duration < probeInterval || cfg.Warmup <= 0 {
		return fmt.Errorf("--repeats, --shards, --clients and --warmup must be above 0, and --duration at least %s", probeInterval)
	}
	return cfg.Programs.withShardd(ctx, cfg.Work, func(binary, work string) error { return measureFailover(ctx, cfg, binary, work) })
}

func measureFailover(ctx context.Context, cfg failoverConfig, binary, work string) error {
	binaries, names := []string{binary}, []string{"new"}
	if cfg.Old != "" {
		binaries, names = append(binaries, cfg.Old), append(names, "old")
	}
	turns := make([][]failoverTurn, len(binaries))
	for repeat := range cfg.Repeats {
		for i, binary := range binaries {
			t, err := killOne(ctx, cfg, binary, work, repeat%3)
			if err != nil {
				return fmt.Errorf("%s, repeat %d: %w", binary, repeat+1, err)
			}
			turns[i] = append(turns[i], t)
			fmt.Printf("repeat %d, %s: recovered after %.1f s; %.0f updates/s before the kill; %.0f lapses\n"+
				"  successful puts of each probe: %v\n  updates between probes: %v\n",
				repeat+1, names[i], t.recovery(), t.before, t.lapses, t.succeeded, t.updates)
		}
	}
	fmt.Printf("\n%s. Three nodes, each with %s of CPU time in %s, %d shards, and %d clients with uniform updates of 1 KiB. %d "+
		"alternating repeats. Recovery is the time from the kill until nine of ten puts that begin then or later succeed within %s; "+
		"+Inf means not within %s.\n\n", sysinfo.DescribeMachine(), cfg.Quota, cfg.Period, cfg.Shards, cfg.Clients, cfg.Repeats,
		probeDeadline, cfg.Duration)
	fmt.Println("| build | median recovery s | worst recovery s | updates/s before the kill | updates/s after it |")
	fmt.Println("|---|--:|--:|--:|--:|")
	for i, name := range names {
		recovery := statOf(values(turns[i], failoverTurn.recovery))
		fmt.Printf("| %s | %.1f | %.1f | %.0f | %.0f |\n", name, recovery.Median, recovery.Max,
			median(values(turns[i], func(t failoverTurn) float64 { return t.before })), median(values(turns[i], failoverTurn.after)))
	}
	return nil
}

// killOne starts a cluster, loads it, and kills the node with the given index.
func killOne(ctx context.Context, cfg failoverConfig, binary, work string, victim int) (t failoverTurn, err error) {
	dir, err := os.MkdirTemp(work, "cluster")
	if err != nil {
		return t, err
	}
	defer os.RemoveAll(dir)
	p, err := properties(cellSpec{"update", cfg.Clients}, config{Records: 16 * cfg.Shards, Duration: cfg.Duration})
	if err != nil {
		return t, err
	}
	s, err := sharddCluster{binary: binary, dir: dir, flags: cfg.Flags}.startOver(ctx, cfg.Shards, p)
	if err != nil {
		return t, err
	}
	c := &limitedCluster{system: s, cfg: cfg.scaleConfig}
	defer func() { err = errors.Join(err, c.close()) }()
	if _, _, err := c.disruptions(ctx); err != nil {
		return t, err
	}
	prefixes, value := append([][]byte{{'a'}}, c.layout.splits...), randomText(1024)
	put := func(ctx context.Context, db *client.DB) bool {
		_, err := db.All().Put(ctx, fmt.Appendf(slices.Clip(prefixes[rand.IntN(len(prefixes))]), "/%d", rand.IntN(16)), value)
		return err == nil
	}
	for _, key := range prefixes { // the clients of the load know all routes, as they would after running for a while
		if _, err := s.shardd.All().Get(ctx, key); err != nil && !errors.Is(err, client.ErrNotFound) {
			return t, err
		}
	}
	if err := c.limit(ctx, fmt.Sprintf("shardd-peers-%d", os.Getpid())); err != nil {
		return t, err
	}

	var updates atomic.Int64
	var clients, probes sync.WaitGroup
	loading, stop := context.WithCancel(ctx)
	defer clients.Wait()
	defer stop()
	for range cfg.Clients {
		clients.Go(func() {
			for loading.Err() == nil {
				if put(loading, s.shardd) {
					updates.Add(1)
				}
			}
		})
	}
	ctxutil.Sleep(ctx, cfg.Warmup)
	t.before = float64(updates.Swap(0)) / cfg.Warmup.Seconds()
	if err := s.procs[victim].Signal(syscall.SIGKILL); err != nil {
		return t, err
	}
	killed := time.Now()
	t.succeeded = make([]int, cfg.Duration/probeInterval)
	for i := range t.succeeded {
		probes.Go(func() { t.succeeded[i] = probe(ctx, s.endpoints, put) })
		ctxutil.Sleep(ctx, time.Until(killed.Add(time.Duration(i+1)*probeInterval)))
		t.updates = append(t.updates, updates.Swap(0))
	}
	probes.Wait()
	stop()
	s.http = slices.Delete(slices.Clone(s.http), victim, victim+1)
	t.lapses, err = s.metric(ctx, `shardd_liveness_lapses_total{reason="lapsed"}`)
	return t, err
}

// probe runs probePuts puts at once, each with a new client, and returns how many have succeeded within probeDeadline.
func probe(ctx context.Context, endpoints []string, put func(context.Context, *client.DB) bool) int {
	ctx, cancel := context.WithTimeout(ctx, probeDeadline)
	defer cancel()
	var succeeded atomic.Int64
	var puts sync.WaitGroup
	for range probePuts {
		puts.Go(func() {
			db, err := client.Open(ctx, endpoints)
			if err != nil {
				return
			}
			defer db.Close()
			if put(ctx, db) {
				succeeded.Add(1)
			}
		})
	}
	puts.Wait()
	return int(succeeded.Load())
}
