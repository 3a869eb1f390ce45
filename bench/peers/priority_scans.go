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
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Gets beside full scans. Each repeat measures the scans alone, both together, and the gets alone, on one build after the other.
// The scans run in a process of their own, so that their garbage and their goroutines do not delay the client that gets.

// scansConfig is what such a run covers.
type scansConfig struct {
	Baseline       string
	Records, Scans int
	GetRate        float64
	Unary, Low     bool
	SameClient     bool
}

func (cfg *scansConfig) addFlags(c *cobra.Command) {
	f := c.Flags()
	f.IntVar(&cfg.Scans, "scans", 64, "concurrent full scans")
	f.BoolVar(&cfg.Unary, "unary-scans", false, "scan with the unary RPC instead of the Go client")
	f.BoolVar(&cfg.Low, "low-scans", false, "give the scans low priority")
}

// scannerCommand is the process that scans. For each line of its input, it prints how many bytes it has read so far.
func scannerCommand() *cobra.Command {
	var cfg scansConfig
	c := &cobra.Command{Use: "scanner ENDPOINT...", Hidden: true, RunE: func(cmd *cobra.Command, endpoints []string) error {
		db, err := client.Open(cmd.Context(), endpoints)
		if err != nil {
			return err
		}
		defer db.Close()
		read, stop := cfg.scan(cmd.Context(), db, endpoints)
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			fmt.Println(read())
		}
		return stop()
	}}
	cfg.addFlags(c)
	return c
}

// scan starts the scans in this process. read returns the bytes so far, and stop returns the first error of any scan.
func (cfg *scansConfig) scan(ctx context.Context, db *client.DB, endpoints []string) (read func() int64, stop func() error) {
	ctx, cancel := context.WithCancel(ctx)
	if cfg.Low {
		ctx = client.LowPriority(ctx)
	}
	var bytes atomic.Int64
	var scans errgroup.Group
	for i := range cfg.Scans {
		scans.Go(func() (err error) {
			if cfg.Unary {
				err = scanUnary(ctx, endpoints[i%len(endpoints)], &bytes)
			} else {
				err = scanStream(ctx, db, &bytes)
			}
			if ctx.Err() != nil {
				return nil
			}
			return err
		})
	}
	return bytes.Load, func() error {
		cancel()
		return scans.Wait()
	}
}

// scanStream scans all rows again and again, until that fails.
func scanStream(ctx context.Context, db *client.DB, bytes *atomic.Int64) error {
	for {
		for row, err := range db.All().Scan(ctx) {
			if err != nil {
				return err
			}
			bytes.Add(int64(len(row.Key) + len(row.Value)))
		}
	}
}

// scanUnary is scanStream with the unary RPC.
func scanUnary(ctx context.Context, endpoint string, bytes *atomic.Int64) error {
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	for req := (&pb.ScanRequest{Limit: 200}); ; {
		page, err := pb.NewKVServiceClient(conn).Scan(ctx, req)
		if err != nil {
			return err
		}
		for _, row := range page.Rows {
			bytes.Add(int64(len(row.Key) + len(row.Value)))
		}
		req.Start = page.Next
	}
}

// scanElsewhere is scan in a new process.
func (cfg *scansConfig) scanElsewhere(ctx context.Context, endpoints []string) (read func() int64, stop func() error, err error) {
	self, err := os.Executable()
	if err != nil {
		return nil, nil, err
	}
	args := fmt.Sprintf("priority scanner --scans=%d --unary-scans=%t --low-scans=%t", cfg.Scans, cfg.Unary, cfg.Low)
	cmd := exec.CommandContext(ctx, self, append(strings.Fields(args), endpoints...)...)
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

	alone, beside         putRow    // the latencies of gets
	scanAlone, scanBeside []float64 // MiB/s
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
		if s.system, err = startShardd(ctx, binaries[i], dir, cfg.Shards, load, cfg.Flags, nil); err != nil {
			return err
		}
		defer s.close()
		if err := s.load(ctx, load); err != nil {
			return err
		}
		for row, err := range s.shardd.All().Scan(ctx, client.KeysOnly()) {
			if err != nil {
				return err
			}
			s.keys = append(s.keys, slices.Clone(row.Key))
		}
	}
	for _, s := range sides {
		if err := s.awaitRest(ctx); err != nil {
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

func (s *scansSide) repeat(ctx context.Context, cfg priorityConfig) (err error) {
	var read func() int64
	var stop func() error
	if cfg.SameClient {
		read, stop = cfg.scan(ctx, s.shardd, s.endpoints)
	} else if read, stop, err = cfg.scanElsewhere(ctx, s.endpoints); err != nil {
		return err
	}
	rate := func(during func()) float64 {
		before, began := read(), time.Now()
		during()
		return float64(read()-before) / (1 << 20) / time.Since(began).Seconds()
	}
	ctxutil.Sleep(ctx, cfg.Warmup)
	s.scanAlone = append(s.scanAlone, rate(func() { ctxutil.Sleep(ctx, cfg.Duration/2) }))
	s.gets(ctx, cfg.GetRate, cfg.Warmup)
	s.scanBeside = append(s.scanBeside, rate(func() {
		s.beside.turns = append(s.beside.turns, s.gets(ctx, cfg.GetRate, cfg.Duration))
	}))
	if err := stop(); err != nil {
		return fmt.Errorf("scan: %w", err)
	}
	s.gets(ctx, cfg.GetRate, cfg.Warmup)
	s.alone.turns = append(s.alone.turns, s.gets(ctx, cfg.GetRate, cfg.Duration))
	return nil
}

// gets starts gets of random keys at a fixed rate, however many are in flight. With a rate of 0, it starts each when the last one has
// ended. A latency counts from the call, because the error of the timer is larger than a whole get, and would hide a slowdown.
func (s *scansSide) gets(ctx context.Context, rate float64, measured time.Duration) putTurn {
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
	var running sync.WaitGroup
	for i, began := 0.0, time.Now(); time.Since(began) < measured && ctx.Err() == nil; i++ {
		if rate == 0 {
			get()
			continue
		}
		ctxutil.Sleep(ctx, time.Until(began.Add(time.Duration(i/rate*float64(time.Second)))))
		running.Go(get)
	}
	running.Wait()
	return rec.result(measured)
}

func reportScans(cfg priorityConfig, sides []*scansSide) {
	fmt.Printf("%s. Three nodes, %d shards and %d records of 1 KiB. Gets alone and beside %d full scans. Medians of %d alternating "+
		"repeats of %s, and the range of single repeats.\n\n",
		ycsb.DescribeMachine(), cfg.Shards, cfg.Records, cfg.Scans, cfg.Repeats, cfg.Duration)
	fmt.Println("| build | load | gets/s | p50 ms | p90 ms | p99 ms | p99 of that alone | failed gets | scans MiB/s |")
	fmt.Println("|---|---|--:|--:|--:|--:|--:|--:|--:|")
	for _, s := range sides {
		row := func(load string, gets *putRow, scanned float64) {
			failed := 0.0
			var ratios []float64
			for i, t := range gets.turns {
				failed, ratios = failed+t.refused, append(ratios, t.percentile(99)/s.alone.turns[i].percentile(99))
			}
			fmt.Printf("| %s | %s | %.0f | %.2f | %.2f | %.2f | %.2f (%.2f to %.2f) | %.0f | %.0f |\n", s.name, load,
				gets.median(putTurn.goodput), gets.percentile(50), gets.percentile(90), gets.percentile(99),
				gets.percentile(99)/s.alone.percentile(99), slices.Min(ratios), slices.Max(ratios), failed, scanned)
		}
		row("gets alone", &s.alone, 0)
		row("gets beside the scans", &s.beside, statOf(s.scanBeside).Median)
		fmt.Printf("| %s | scans alone | | | | | | | %.0f |\n", s.name, statOf(s.scanAlone).Median)
	}
}
