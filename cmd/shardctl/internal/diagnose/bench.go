package diagnose

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

// benchFlags are YCSB's own flags and short forms of its commonest properties.
type benchFlags struct {
	workload   string
	files      []string
	properties []string
	threads    int
	target     float64
	duration   time.Duration
	records    int64
	quiet      bool
	shards     int
}

func newBench(o *env.Conn) *cobra.Command {
	c := &cobra.Command{Use: "bench", Short: "Benchmark a cluster"}
	y := &cobra.Command{
		Use:   "ycsb",
		Short: "Run the YCSB core workloads A to F",
		Long: `Run the YCSB core workloads A to F, with the request distributions, key names, record sizes and property names of the
published benchmark. "load" inserts the records, and "run" runs the workload's operations on them. "splits" prints the
keys that divide the records evenly into shards.

The records overwrite keys that consist of "user" and digits, and stay afterwards. In a cluster with other data, pass
-p table=bench, which puts them below the prefix "bench:".`,
		Example: `  shardctl bench ycsb splits --shards 16 | shardctl init a:7400 b:7400 c:7400 --splits-file -
  shardctl bench ycsb load --workload a --records 100000 --threads 64
  shardctl bench ycsb run --workload a --records 100000 --threads 64 --duration 1m
  shardctl bench ycsb run -P workloada -p requestdistribution=uniform --target 5000 --duration 30s`,
	}
	y.AddCommand(newBenchPhase(o, "load", "Insert the records of a workload", ycsb.Load),
		newBenchPhase(o, "run", "Run the operations of a workload on loaded records", ycsb.Run), newBenchSplits(o))
	c.AddCommand(y)
	return c
}

func (f *benchFlags) add(c *cobra.Command) {
	fl := c.Flags()
	fl.StringVar(&f.workload, "workload", "a", "built-in workload, a to f; -P and -p override its properties")
	fl.StringArrayVarP(&f.files, "property-file", "P", nil, "YCSB property file; may be repeated, later ones win")
	fl.StringArrayVarP(&f.properties, "property", "p", nil, "property as name=value; may be repeated, wins over files")
	fl.Int64Var(&f.records, "records", 0, "number of records in the store (recordcount); 0 uses the workload's value (1000)")
}

// set gathers the properties: workload < files < -p < the short forms.
func (f *benchFlags) set(c *cobra.Command) (ycsb.Properties, error) {
	p, err := ycsb.Workload(f.workload)
	if err != nil {
		return nil, cli.Usagef("%w", err)
	}
	for _, file := range f.files {
		if err := p.Load(file); err != nil {
			return nil, cli.Usagef("%w", err)
		}
	}
	for _, one := range f.properties {
		if err := p.Override(one); err != nil {
			return nil, cli.Usagef("-p: %w", err)
		}
	}
	for flag, set := range map[string]struct{ key, value string }{
		"threads": {"threadcount", strconv.Itoa(f.threads)},
		"target":  {"target", strconv.FormatFloat(f.target, 'f', -1, 64)},
		"records": {"recordcount", strconv.FormatInt(f.records, 10)},
	} {
		if fl := c.Flags().Lookup(flag); fl != nil && fl.Changed {
			p[set.key] = set.value
		}
	}
	if c.Flags().Lookup("duration") != nil && c.Flags().Changed("duration") {
		p["maxexecutiontime"] = f.duration.String()
		if !slices.ContainsFunc(f.properties, func(p string) bool { return strings.HasPrefix(p, "operationcount=") }) {
			p["operationcount"] = "0" // the time alone ends it
		}
	}
	if err := p.Validate(); err != nil {
		return nil, cli.Usagef("%w", err)
	}
	return p, nil
}

func newBenchPhase(o *env.Conn, name, short string,
	run func(context.Context, ycsb.Config) (*ycsb.Report, error)) *cobra.Command {
	var f benchFlags
	c := &cobra.Command{
		Use:         name,
		Annotations: map[string]string{env.ExtraFormat: "go"},
		Short:       short,
		Long: short + `.

While it runs, the command prints a progress line to standard error every second. At the end, it prints one line for
each kind of operation and a TOTAL line, in go-ycsb's format. -o json prints all measurements, and -o go prints the Go
benchmark format for benchstat. The exit code is 1 if any operation failed. --timeout limits each operation, not the
whole run.`,
		Example: "  shardctl bench ycsb " + name + " --workload b --records 100000 --threads 64 -p table=bench",
		RunE: func(c *cobra.Command, _ []string) error {
			p, err := f.set(c)
			if err != nil {
				return err
			}
			return f.run(c, o, p, run)
		},
	}
	f.add(c)
	fl := c.Flags()
	fl.IntVar(&f.threads, "threads", 1, "number of concurrent clients (threadcount), unless the properties set it")
	fl.Float64Var(&f.target, "target", 0, "target operations per second, in an open loop; 0 means as fast as possible")
	if name == "run" {
		fl.DurationVar(&f.duration, "duration", 0, "how long to run (maxexecutiontime)")
	}
	fl.BoolVar(&f.quiet, "quiet", false, "do not print progress every second")
	return c
}

func (f *benchFlags) run(c *cobra.Command, o *env.Conn, p ycsb.Properties,
	run func(context.Context, ycsb.Config) (*ycsb.Report, error)) error {
	ctx := c.Context()
	db, err := o.Open(ctx)
	if err != nil {
		return err
	}
	defer db.Close()
	store, err := ycsb.NewClient(db, p)
	if err != nil {
		return cli.Usagef("%w", err)
	}
	cfg := ycsb.Config{DB: store, Name: f.name(c), Properties: p}
	if !f.quiet {
		cfg.Status = func(s ycsb.Status) { fmt.Fprintln(c.ErrOrStderr(), s) }
	}
	report, err := run(ctx, cfg)
	if report != nil {
		if werr := writeReport(c, o, report); werr != nil {
			return werr
		}
	}
	switch {
	case err != nil && report == nil:
		return cli.Usagef("%w", err)
	case err != nil:
		return o.Explain(ctx, err)
	case report.Total.ErrorCount > 0:
		return cli.Fail(cli.ExitFailed, "", "%d of %d operations failed", report.Total.ErrorCount,
			report.Total.Count+report.Total.ErrorCount)
	}
	return nil
}

func (f *benchFlags) name(c *cobra.Command) string {
	if len(f.files) > 0 && !c.Flags().Changed("workload") {
		return "custom"
	}
	return f.workload
}

func writeReport(c *cobra.Command, o *env.Conn, r *ycsb.Report) error {
	switch o.Output {
	case "json":
		return r.WriteJSON(c.OutOrStdout())
	case "go":
		return r.WriteGoBench(c.OutOrStdout())
	}
	return r.WriteText(c.OutOrStdout())
}

func newBenchSplits(o *env.Conn) *cobra.Command {
	var f benchFlags
	c := &cobra.Command{
		Use:   "splits --shards N",
		Short: "Print the keys that divide the records of a workload evenly",
		Long: `Print the keys that divide the records of a workload evenly into shards, one per line, for "shardctl init
--splits-file -". All YCSB keys begin with "user" followed by hashed digits, so "init --shards" would put them all
into one shard. This command does not contact the cluster.`,
		Example: `  shardctl bench ycsb splits --shards 16 --records 100000 -p table=bench > splits.txt`,
		RunE: func(c *cobra.Command, _ []string) error {
			p, err := f.set(c)
			if err != nil {
				return err
			}
			splits, err := ycsb.Splits(p, f.shards)
			if err != nil {
				return cli.Usagef("%w", err)
			}
			keys := render.ListOf(splits, cli.Quote)
			return render.Print(c, o.JSON(), keys, nil, strings.Join(append(keys, ""), "\n"))
		},
	}
	f.add(c)
	c.Flags().IntVar(&f.shards, "shards", 16, "how many shards")
	return c
}
