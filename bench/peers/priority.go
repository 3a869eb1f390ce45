package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os/exec"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// Small puts beside a bulk import. The import is a real `shardctl import`, which reads an endless file from its standard input.
// Each repeat measures the puts alone, the puts beside the import, and the import alone.

// priorityConfig is what such a run covers.
type priorityConfig struct {
	Programs           programs
	Shardctl, Work     string
	Dir                string
	Repeats, Shards    int
	Rate               float64
	Clients            int
	Duration, Warmup   time.Duration
	Admission          bool
	Flags, ImportFlags []string
}

func priorityCommand() *cobra.Command {
	cfg := priorityConfig{}
	c := &cobra.Command{Use: "priority", Short: "Small puts beside a bulk import", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runPriority(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Shardctl, "shardctl", "shardctl", "path of the shardctl binary that imports")
	f.StringVar(&cfg.Dir, "dir", "", "directory for the import's results.json (default: only print the results)")
	f.IntVar(&cfg.Repeats, "repeats", 5, "alternating repeats")
	f.IntVar(&cfg.Shards, "shards", 12, "number of shards")
	f.Float64Var(&cfg.Rate, "rate", 500, "small puts per second")
	f.IntVar(&cfg.Clients, "clients", 0, "put from this many clients that never pause, instead of at --rate")
	f.DurationVar(&cfg.Duration, "duration", 8*time.Second, "measured time of the puts, and of the import alone")
	f.DurationVar(&cfg.Warmup, "warmup", time.Second, "warm-up time before each measurement")
	f.BoolVar(&cfg.Admission, "admission", false,
		"use small memtables, and import until admission control limits writes before each measurement beside the import")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", []string{"--balance=false"}, "a flag of shardd start; repeatable")
	f.StringArrayVar(&cfg.ImportFlags, "import-flag", nil, "a flag of shardctl import, such as --priority=normal; repeatable")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

// priorityRun is a cluster and what has been measured on it.
type priorityRun struct {
	*system
	cfg  priorityConfig
	puts putLoad

	alone, beside           putRow
	importAlone, importSlow []float64 // MiB/s
	limited                 int       // measurements beside the import that began under a write rate limit
}

func runPriority(ctx context.Context, cfg priorityConfig) error {
	if min(cfg.Repeats, cfg.Shards) < 1 || cfg.Rate <= 0 || cfg.Duration <= 0 {
		return errors.New("--repeats, --shards, --rate and --duration must be above 0")
	}
	return cfg.Programs.withShardd(ctx, cfg.Work, func(binary, work string) error { return runImport(ctx, cfg, binary, work) })
}

func runImport(ctx context.Context, cfg priorityConfig, binary, work string) (err error) {
	if _, err := exec.LookPath(cfg.Shardctl); err != nil {
		return fmt.Errorf("%w; name the binary with --shardctl", err)
	}
	if cfg.Admission {
		cfg.Flags = append(cfg.Flags, "--memtable=1MiB")
	}
	r := &priorityRun{cfg: cfg, puts: putLoad{value: randomText(100), deadline: 10 * time.Second}}
	for i := range cfg.Shards {
		r.puts.prefixes = append(r.puts.prefixes, fmt.Appendf(nil, "%04d", i))
	}
	cluster := sharddCluster{binary: binary, dir: work, splits: r.puts.prefixes[1:], flags: cfg.Flags}
	if r.system, err = cluster.start(ctx); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	r.puts.dbs = []*client.DB{r.shardd}
	for range cfg.Repeats {
		r.alone.turns = append(r.alone.turns, r.put(ctx, cfg.Warmup, cfg.Duration))
		if err := r.withImport(ctx, r.measureImport); err != nil {
			return err
		}
		if _, err := r.settle(ctx); err != nil {
			return err
		}
	}
	r.report()
	if cfg.Dir == "" {
		return nil
	}
	return writeFigures(cfg.Dir, []importFigures{{Machine: sysinfo.DescribeMachine(), Repeats: cfg.Repeats, Alone: figuresOfPuts(&r.alone),
		Beside: figuresOfPuts(&r.beside), Rate: median(r.importAlone), Kept: ratioOf(r.importSlow, r.importAlone)}})
}

// put makes the small puts.
func (r *priorityRun) put(ctx context.Context, warmup, measured time.Duration) putTurn {
	if r.cfg.Clients > 0 {
		return r.puts.closedLoop(ctx, r.cfg.Clients, warmup, measured)
	}
	return r.puts.openLoop(ctx, r.cfg.Rate, warmup, measured)
}

// measureImport measures the running import alone, beside the puts, and alone again. Its rate drifts as the store
// grows, so the rate alone is the mean of both times.
func (r *priorityRun) measureImport(ctx context.Context) error {
	alone := func() (float64, error) {
		ctxutil.Sleep(ctx, r.cfg.Warmup)
		return r.writeRate(ctx, func() { ctxutil.Sleep(ctx, r.cfg.Duration) })
	}
	before, err := alone()
	if err != nil {
		return err
	}
	for end := time.Now().Add(15 * time.Second); ; ctxutil.Sleep(ctx, 100*time.Millisecond) {
		limit, err := r.metric(ctx, "shardd_admission_limit_bytes_per_second")
		if err != nil {
			return err
		}
		if limit > 0 {
			r.limited++
		}
		if limit > 0 || !r.cfg.Admission || time.Now().After(end) {
			break
		}
	}
	r.put(ctx, r.cfg.Warmup, 0)
	rate, err := r.writeRate(ctx, func() { r.beside.turns = append(r.beside.turns, r.put(ctx, 0, r.cfg.Duration)) })
	if err != nil {
		return err
	}
	after, err := alone()
	note("import in MiB/s: %.1f alone, %.1f beside the puts, %.1f alone", before, rate, after)
	r.importAlone, r.importSlow = append(r.importAlone, (before+after)/2), append(r.importSlow, rate)
	return err
}

// writeRate returns the MiB per second that a node adds to its Raft logs while f runs. The small puts are a negligible part.
func (r *priorityRun) writeRate(ctx context.Context, f func()) (float64, error) {
	const name = "shardd_shard_commit_bytes_total"
	before, err := r.metric(ctx, name)
	if err != nil {
		return 0, err
	}
	began := time.Now()
	f()
	after, err := r.metric(ctx, name)
	return (after - before) / float64(len(r.procs)) / (1 << 20) / time.Since(began).Seconds(), err
}

// withImport calls f while an import runs. It fails if the import ends first.
func (r *priorityRun) withImport(ctx context.Context, f func(context.Context) error) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	args := append([]string{"--endpoints", strings.Join(r.endpoints, ","), "import", "-", "--format", "csv", "--overwrite"}, r.cfg.ImportFlags...)
	cmd := exec.CommandContext(running, r.cfg.Shardctl, args...)
	var said strings.Builder
	cmd.Stderr = &said
	file, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	endedEarly := make(chan bool)
	go func() {
		r.writeRows(file)
		endedEarly <- running.Err() == nil
	}()
	err = f(ctx)
	stop()
	early := <-endedEarly
	if exit := cmd.Wait(); early {
		return errors.Join(err, fmt.Errorf("the import ended: %w: %s", exit, said.String()))
	}
	return err
}

// writeRows writes rows of 1 KiB with random keys in all shards, until the reader is gone.
func (r *priorityRun) writeRows(file io.Writer) {
	w, text := bufio.NewWriterSize(file, 64<<10), randomText(4<<20)
	_, err := w.WriteString("key,value\n")
	for err == nil {
		at := rand.IntN(len(text) - 1024)
		_, err = fmt.Fprintf(w, "%04d/row/%06d,%s\n", rand.IntN(r.cfg.Shards), rand.IntN(500_000/r.cfg.Shards), text[at:at+1024])
	}
}

// importFigures is what an import and small puts cost each other.
type importFigures struct {
	Machine sysinfo.Machine `json:"machine"`
	Repeats int             `json:"repeats"`
	Alone   putFigures      `json:"puts_alone"`
	Beside  putFigures      `json:"puts_beside"`
	Rate    float64         `json:"import_alone_mib_per_s"`
	Kept    stat            `json:"import_ratio"`
}

type putFigures struct {
	P50    float64 `json:"p50_ms"`
	P99    float64 `json:"p99_ms"`
	Failed float64 `json:"failed"`
}

func figuresOfPuts(puts *putRow) putFigures {
	failed := total(puts.turns, func(t putTurn) float64 { return t.refused + t.ambiguous })
	return putFigures{P50: puts.percentile(50), P99: puts.percentile(99), Failed: failed}
}

func (r *priorityRun) report() {
	fmt.Printf("%s. Three nodes and %d shards. Puts of 100 bytes, and an import of rows of 1 KiB. Medians of %d "+
		"alternating repeats of %s. %d of the repeats beside the import began under a write rate limit.\n\n",
		sysinfo.DescribeMachine(), r.cfg.Shards, r.cfg.Repeats, r.cfg.Duration, r.limited)
	fmt.Println("| load | puts/s | p50 ms | p90 ms | p99 ms | p99 of that alone | failed puts | import MiB/s |")
	fmt.Println("|---|--:|--:|--:|--:|--:|--:|--:|")
	row := func(name string, puts *putRow, imported float64) {
		f := figuresOfPuts(puts)
		fmt.Printf("| %s | %.0f | %.2f | %.2f | %.2f | %.2f | %.0f | %.1f |\n", name, puts.median(putTurn.goodput), f.P50,
			puts.percentile(90), f.P99, f.P99/r.alone.percentile(99), f.Failed, imported)
	}
	row("puts alone", &r.alone, 0)
	row("puts beside the import", &r.beside, median(r.importSlow))
	fmt.Printf("| import alone | | | | | | | %.1f |\n", median(r.importAlone))
}
