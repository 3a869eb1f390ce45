package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// Gets beside full scans. Each repeat measures each number of scans alone and beside each rate of gets, and then the gets alone.
// The scans run in a process of their own, so that their garbage and their goroutines do not delay the client that gets.

// scansConfig is what such a run covers.
type scansConfig struct {
	Baseline string
	Records  int
	Scans    []int
	GetRates []float64
}

// scannerCommand is the process that scans. For each line of its input, it prints how many bytes it has read so far.
func scannerCommand() *cobra.Command {
	var n int
	c := &cobra.Command{Use: "scanner ENDPOINT...", Hidden: true, RunE: func(cmd *cobra.Command, endpoints []string) error {
		ctx, stop := context.WithCancel(cmd.Context())
		defer stop()
		db, err := client.Open(ctx, endpoints)
		if err != nil {
			return err
		}
		defer db.Close()
		var bytes atomic.Int64
		var scans errgroup.Group
		for range n {
			scans.Go(func() error { return scanAll(ctx, db, &bytes) })
		}
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			fmt.Println(bytes.Load())
		}
		stop()
		return scans.Wait()
	}}
	c.Flags().IntVar(&n, "scans", 1, "number of concurrent full scans")
	return c
}

// scanAll scans all rows again and again, until that fails or ctx ends.
func scanAll(ctx context.Context, db *client.DB, bytes *atomic.Int64) error {
	for ctx.Err() == nil {
		for row, err := range db.All().Scan(ctx) {
			if err != nil && ctx.Err() == nil {
				return err
			}
			bytes.Add(int64(len(row.Key) + len(row.Value)))
		}
	}
	return nil
}

// startScans starts n scans in a new process. read returns the bytes so far, and stop returns the first error of any scan.
func startScans(ctx context.Context, n int, endpoints []string) (read func() int64, stop func() error, err error) {
	self, err := os.Executable()
	if err != nil {
		return nil, nil, err
	}
	cmd := exec.CommandContext(ctx, self, append([]string{"priority", "scanner", "--scans", strconv.Itoa(n)}, endpoints...)...)
	cmd.Stderr = os.Stderr
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, nil, err
	}
	var failure error
	read = func() (bytes int64) {
		_, asked := fmt.Fprintln(in)
		_, answered := fmt.Fscanln(out, &bytes)
		failure = errors.Join(failure, asked, answered)
		return bytes
	}
	return read, func() error { return errors.Join(failure, in.Close(), cmd.Wait()) }, cmd.Start()
}

// scansSide is the cluster of one build and what has been measured on it.
type scansSide struct {
	*system
	name string
	keys [][]byte

	cells map[scansLoad]*scansCell
}

// scansLoad is a number of scans and a rate of gets.
type scansLoad struct {
	scans int
	rate  float64
}

// noGets is the rate of a load that has only scans.
const noGets = -1

// scansCell holds the repeats of one load.
type scansCell struct {
	gets    putRow
	scanned []float64 // MiB/s
}

func runScans(ctx context.Context, cfg priorityConfig, binary, work string) error {
	sides, binaries := []*scansSide{{name: "this build"}}, []string{binary}
	if cfg.Baseline != "" {
		sides, binaries = append(sides, &scansSide{name: "baseline"}), append(binaries, cfg.Baseline)
	}
	load, err := properties(cellSpec{"a", 64}, config{Records: cfg.Records, Duration: cfg.Duration})
	if err != nil {
		return err
	}
	for i, s := range sides {
		dir, err := os.MkdirTemp(work, "scans")
		if err != nil {
			return err
		}
		cluster := sharddCluster{binary: binaries[i], dir: dir, flags: cfg.Flags}
		if s.system, err = cluster.startLoaded(ctx, cfg.Shards, load); err != nil {
			return err
		}
		defer s.close()
		s.cells = map[scansLoad]*scansCell{}
		for row, err := range s.shardd.All().Scan(ctx, client.KeysOnly()) {
			if err != nil {
				return err
			}
			s.keys = append(s.keys, slices.Clone(row.Key))
		}
	}
	for _, s := range sides {
		if _, err := s.settle(ctx); err != nil {
			return err
		}
	}
	for range cfg.Repeats {
		for _, s := range sides {
			if err := s.repeat(ctx, cfg); err != nil {
				return fmt.Errorf("%s: %w", s.name, err)
			}
		}
	}
	reportScans(cfg, sides)
	return nil
}

func (s *scansSide) repeat(ctx context.Context, cfg priorityConfig) error {
	for _, n := range cfg.Scans {
		read, stop, err := startScans(ctx, n, s.endpoints)
		if err != nil {
			return err
		}
		for _, rate := range append([]float64{noGets}, cfg.GetRates...) {
			s.measure(ctx, cfg, scansLoad{n, rate}, read)
		}
		if err := stop(); err != nil {
			return fmt.Errorf("scan: %w", err)
		}
		for _, rate := range cfg.GetRates {
			if n == slices.Max(cfg.Scans) && hasTail(rate, cfg.Duration) {
				s.measure(ctx, cfg, scansLoad{0, rate}, func() int64 { return 0 })
			}
		}
	}
	return nil
}

// hasTail reports whether a measurement has enough gets for a 99th percentile.
func hasTail(rate float64, measured time.Duration) bool {
	return rate == 0 || rate*measured.Seconds() >= 100
}

// measure makes the gets of a load whose scans are running. read returns the bytes that those have read.
func (s *scansSide) measure(ctx context.Context, cfg priorityConfig, load scansLoad, read func() int64) {
	if s.cells[load] == nil {
		s.cells[load] = &scansCell{}
	}
	c := s.cells[load]
	s.gets(ctx, load.rate, cfg.Warmup)
	before, began := read(), time.Now()
	c.gets.turns = append(c.gets.turns, s.gets(ctx, load.rate, cfg.Duration))
	c.scanned = append(c.scanned, float64(read()-before)/(1<<20)/time.Since(began).Seconds())
}

// gets starts gets of random keys at a fixed rate, however many are in flight. With a rate of 0, it starts each when the last one has
// ended. A latency counts from the call, because the error of the timer is larger than a whole get, and would hide a slowdown.
func (s *scansSide) gets(ctx context.Context, rate float64, measured time.Duration) putTurn {
	if rate == noGets {
		ctxutil.Sleep(ctx, measured)
		return putTurn{}
	}
	var rec putRecorder
	get := func() {
		began := time.Now()
		_, err := s.shardd.All().Get(ctx, s.keys[rand.IntN(len(s.keys))])
		took := time.Since(began)
		rec.mu.Lock()
		defer rec.mu.Unlock()
		rec.turn.latencies = append(rec.turn.latencies, took)
		if err != nil {
			rec.turn.refused++
		}
	}
	if rate > 0 {
		atRate(ctx, time.Now(), rate, measured, func(time.Time) { get() })
		return rec.result(measured)
	}
	for began := time.Now(); time.Since(began) < measured && ctx.Err() == nil; {
		get()
	}
	return rec.result(measured)
}

func reportScans(cfg priorityConfig, sides []*scansSide) {
	fmt.Printf("%s. Three nodes, %d shards and %d records of 1 KiB. Gets and full scans, alone and together. Medians of %d alternating "+
		"repeats of %s, and the range of single repeats. A repeat with fewer than 100 gets has no p99.\n\n",
		sysinfo.DescribeMachine(), cfg.Shards, cfg.Records, cfg.Repeats, cfg.Duration)
	fmt.Println("| build | scans | gets/s | p50 ms | p99 ms | p99 of that alone | failed gets | scans MiB/s | of those alone |")
	fmt.Println("|---|--:|--:|--:|--:|--:|--:|--:|--:|")
	for _, s := range sides {
		for _, n := range append([]int{0}, cfg.Scans...) {
			for _, rate := range append([]float64{noGets}, cfg.GetRates...) {
				c := s.cells[scansLoad{n, rate}]
				if c == nil {
					continue
				}
				scans := " | "
				if n > 0 {
					scans = fmt.Sprintf("%.0f | %s", median(c.scanned), ratioOf(c.scanned, s.cells[scansLoad{n, noGets}].scanned).inWords())
				}
				fmt.Printf("| %s | %d | %s | %s |\n", s.name, n, c.getColumns(s.cells[scansLoad{0, rate}]), scans)
			}
		}
	}
}

// getColumns describes the gets of a cell. alone is nil if they have no p99.
func (c *scansCell) getColumns(alone *scansCell) string {
	if len(c.gets.turns[0].latencies) == 0 {
		return "0 | | | | "
	}
	failed, tail := total(c.gets.turns, func(t putTurn) float64 { return t.refused }), " | "
	if alone != nil {
		p99 := func(t putTurn) float64 { return t.percentile(99) }
		tail = fmt.Sprintf("%.2f | %s", c.gets.median(p99), ratioOf(values(c.gets.turns, p99), values(alone.gets.turns, p99)).inWords())
	}
	return fmt.Sprintf("%.0f | %.2f | %s | %.0f", c.gets.median(putTurn.goodput), c.gets.percentile(50), tail, failed)
}
