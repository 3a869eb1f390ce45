package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// Goodput under overload. A search finds the capacity of three nodes. An open loop then starts puts on a fixed schedule,
// however many are still in flight, at multiples of that capacity. The nodes have CPU limits, so that the load generator has the
// CPU time to outrun them.

// overloadConfig is what such a run covers.
type overloadConfig struct {
	scaleConfig
	Loads    []float64
	Capacity float64
	Deadline time.Duration
	DBs      int
}

func overloadCommand() *cobra.Command {
	cfg := overloadConfig{scaleConfig: scaleConfig{Clients: 64, Records: 500}}
	c := &cobra.Command{Use: "overload", Short: "Goodput of puts as the offered load rises above the capacity", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runOverload(cmd.Context(), cfg) }}
	f := c.Flags()
	f.Float64SliceVar(&cfg.Loads, "loads", []float64{0.5, 1, 2, 3}, "offered loads, as multiples of the capacity")
	f.Float64Var(&cfg.Capacity, "capacity", 0, "puts per second that count as the capacity (default: search for it)")
	f.DurationVar(&cfg.Deadline, "deadline", time.Second, "deadline of each put in the open loop")
	f.IntVar(&cfg.DBs, "connections", 1, "Go clients that share the load")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats of each load")
	f.DurationVar(&cfg.Duration, "duration", 3*time.Second, "measured time of a repeat")
	f.DurationVar(&cfg.Warmup, "warmup", 1500*time.Millisecond, "warm-up time before each measurement; keep it above the deadline")
	f.DurationVar(&cfg.Quota, "quota", 1200*time.Microsecond, "CPU time that a node may use in each period")
	f.DurationVar(&cfg.Period, "period", 10*time.Millisecond, "period of the CPU limit")
	f.IntVar(&cfg.Shards, "shards", 4, "shards per node")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", []string{"--balance=false"}, "a flag of shardd start; repeatable")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

// putLoad is a load of puts on random keys.
type putLoad struct {
	dbs      []*client.DB
	prefixes [][]byte // one in each shard
	value    []byte
	deadline time.Duration
}

// putTurn is the outcome of the puts that were due within the measured time.
type putTurn struct {
	seconds            float64
	latencies          []time.Duration // of the puts that were acknowledged within their deadline, sorted
	refused, ambiguous float64         // an acknowledgement after the deadline counts as ambiguous
	lapses, terms      float64
	generator          float64 // cores that this process used
}

func (t putTurn) goodput() float64 { return float64(len(t.latencies)) / t.seconds }

// percentile returns a latency in milliseconds.
func (t putTurn) percentile(p float64) float64 {
	if len(t.latencies) == 0 {
		return 0
	}
	return t.latencies[int(p/100*float64(len(t.latencies)-1))].Seconds() * 1000
}

// putRecorder collects a putTurn. It is safe for concurrent use.
type putRecorder struct {
	from time.Time // puts that are due earlier only warm up
	mu   sync.Mutex
	turn putTurn
}

// put runs one put. Its latency and its deadline count from the time at which it was due.
func (l *putLoad) put(ctx context.Context, due time.Time, rec *putRecorder) {
	ctx, cancel := context.WithDeadline(context.WithoutCancel(ctx), due.Add(l.deadline)) // or all puts would share one lock
	defer cancel()
	key := fmt.Appendf(slices.Clip(l.prefixes[rand.IntN(len(l.prefixes))]), "/%d", rand.IntN(500))
	_, err := l.dbs[rand.IntN(len(l.dbs))].All().Put(ctx, key, l.value)
	took := time.Since(due)
	if due.Before(rec.from) {
		return
	}
	rec.mu.Lock()
	defer rec.mu.Unlock()
	switch {
	case err == nil && took <= l.deadline:
		rec.turn.latencies = append(rec.turn.latencies, took)
	case err == nil, errors.Is(err, client.ErrAmbiguous):
		rec.turn.ambiguous++
	default:
		rec.turn.refused++
	}
}

func (rec *putRecorder) result(measured time.Duration) putTurn {
	slices.Sort(rec.turn.latencies)
	rec.turn.seconds = measured.Seconds()
	return rec.turn
}

// openLoop starts puts at a fixed rate per second.
func (l *putLoad) openLoop(ctx context.Context, rate float64, warmup, measured time.Duration) putTurn {
	began := time.Now()
	rec := &putRecorder{from: began.Add(warmup)}
	atRate(ctx, began, rate, warmup+measured, func(due time.Time) { l.put(ctx, due, rec) })
	return rec.result(measured)
}

// atRate starts op at a fixed rate per second, for the time d after began, however many calls are still in flight. It returns when
// all of them have ended.
func atRate(ctx context.Context, began time.Time, rate float64, d time.Duration, op func(due time.Time)) {
	var running sync.WaitGroup
	for i := 0.0; i < rate*d.Seconds() && ctx.Err() == nil; i++ {
		due := began.Add(time.Duration(i / rate * float64(time.Second)))
		if wait := time.Until(due); wait > 0 {
			ctxutil.Sleep(ctx, wait)
		}
		running.Go(func() { op(due) })
	}
	running.Wait()
}

// closedLoop runs clients that each start a put when their last one has ended.
func (l *putLoad) closedLoop(ctx context.Context, clients int, warmup, measured time.Duration) putTurn {
	rec := &putRecorder{from: time.Now().Add(warmup)}
	var running sync.WaitGroup
	for range clients {
		running.Go(func() {
			for now := time.Now(); now.Sub(rec.from) < measured && ctx.Err() == nil; now = time.Now() {
				l.put(ctx, now, rec)
			}
		})
	}
	running.Wait()
	return rec.result(measured)
}

// putRow is one load and its repeats.
type putRow struct {
	name  string
	run   func() putTurn
	turns []putTurn
}

func (r *putRow) median(get func(putTurn) float64) float64 { return median(values(r.turns, get)) }

func (r *putRow) percentile(p float64) float64 {
	return r.median(func(t putTurn) float64 { return t.percentile(p) })
}

func runOverload(ctx context.Context, cfg overloadConfig) error {
	if cfg.Repeats < 1 || cfg.DBs < 1 || cfg.Duration <= 0 || cfg.Deadline <= 0 || len(cfg.Loads) == 0 || slices.Min(cfg.Loads) <= 0 {
		return errors.New("--repeats, --connections, --duration, --deadline and --loads must be above 0")
	}
	debug.SetGCPercent(800) // each GC cycle visits the stacks of tens of thousands of waiting puts
	return cfg.Programs.withShardd(ctx, cfg.Work, func(binary, work string) error { return measureOverload(ctx, cfg, binary, work) })
}

func measureOverload(ctx context.Context, cfg overloadConfig, binary, work string) (err error) {
	c, err := startLimited(ctx, cfg.scaleConfig, binary, filepath.Join(work, "cluster"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	if err := c.limit(ctx, fmt.Sprintf("shardd-peers-%d", os.Getpid())); err != nil {
		return err
	}
	open := putLoad{prefixes: append([][]byte{{'a'}}, c.layout.splits...), value: randomText(1024), deadline: cfg.Deadline}
	for range cfg.DBs {
		db, err := client.Open(ctx, c.endpoints)
		if err != nil {
			return err
		}
		c.closers, open.dbs = append(c.closers, db.Close), append(open.dbs, db)
	}
	closed := open
	closed.deadline = 10 * time.Second // the client's default

	measure := func(r *putRow) (err error) {
		began, cpu := time.Now(), ownCPU()
		t := r.run()
		t.generator = (ownCPU() - cpu).Seconds() / time.Since(began).Seconds()
		t.lapses, t.terms, err = c.disruptions(ctx)
		r.turns = append(r.turns, t)
		return err
	}
	var rows []*putRow
	capacity, closedLoops := cfg.Capacity, []int{256, 2048}
	if capacity > 0 {
		closedLoops = nil
	}
	for _, clients := range closedLoops {
		r := &putRow{name: fmt.Sprintf("closed loop, %d clients", clients), run: func() putTurn {
			return closed.closedLoop(ctx, clients, cfg.Warmup/2, cfg.Duration)
		}}
		for range min(cfg.Repeats, 3) {
			if err := measure(r); err != nil {
				return err
			}
		}
		rows, capacity = append(rows, r), max(capacity, r.median(putTurn.goodput))
	}
	// Batches grow with the load, so an open loop may get more through than any closed one.
	for rising := cfg.Capacity <= 0; rising && ctx.Err() == nil; {
		goodput := open.openLoop(ctx, 1.5*capacity, cfg.Warmup, cfg.Duration).goodput()
		rising, capacity = goodput > 1.4*capacity, max(capacity, goodput)
	}
	if _, _, err := c.disruptions(ctx); err != nil {
		return err
	}
	for _, load := range cfg.Loads {
		rows = append(rows, &putRow{name: fmt.Sprintf("%g x capacity: %.0f/s", load, load*capacity), run: func() putTurn {
			return open.openLoop(ctx, load*capacity, cfg.Warmup, cfg.Duration)
		}})
	}
	for range cfg.Repeats {
		for _, r := range rows[len(closedLoops):] {
			if err := measure(r); err != nil {
				return err
			}
		}
	}
	reportOverload(cfg, rows)
	return nil
}

// randomText returns letters that do not compress well.
func randomText(n int) []byte {
	const letters = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_"
	text := make([]byte, n)
	for i := range text {
		text[i] = letters[rand.IntN(len(letters))]
	}
	return text
}

func reportOverload(cfg overloadConfig, rows []*putRow) {
	fmt.Printf("%s. Three nodes, each with %s of CPU time in %s. Puts of 1 KiB with a deadline of %s, %d alternating repeats of %s "+
		"after %s. The capacity is the highest goodput in a search before the repeats, and the peak is the highest in the table. "+
		"Lapses of store liveness and leader changes are totals, and the other figures are medians.\n\n",
		sysinfo.DescribeMachine(), cfg.Quota, cfg.Period, cfg.Deadline, cfg.Repeats, cfg.Duration, cfg.Warmup)
	fmt.Println("| load | goodput/s | of the peak | refused/s | ambiguous/s | p50 ms | p99 ms | lapses | leader changes | " +
		"generator cores |")
	fmt.Println("|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|")
	peak := 0.0
	for _, r := range rows {
		peak = max(peak, r.median(putTurn.goodput))
	}
	for _, r := range rows {
		lapses, terms := total(r.turns, func(t putTurn) float64 { return t.lapses }), total(r.turns, func(t putTurn) float64 { return t.terms })
		fmt.Printf("| %s | %.0f | %.2f | %.0f | %.0f | %.0f | %.0f | %.0f | %.0f | %.1f |\n", r.name, r.median(putTurn.goodput),
			r.median(putTurn.goodput)/peak, r.median(func(t putTurn) float64 { return t.refused / t.seconds }),
			r.median(func(t putTurn) float64 { return t.ambiguous / t.seconds }), r.percentile(50), r.percentile(99), lapses, terms,
			r.median(func(t putTurn) float64 { return t.generator }))
	}
}
