package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/sysinfo"
)

// More data than memory. Each server runs in a cgroup whose limit includes the page cache. Both clusters run all the time, and get
// the load in turns. The records are loaded once, without the limit, and stay in --dir for later runs (big_data.go).
//
// Records have 4,000 bytes by default, because etcd keeps an index of all keys in memory. With records of 1,000 bytes, that index
// alone takes more than an eighth of the data.
//
// Both systems have a Go memory limit of three quarters of the cgroup, and no swap. etcd never compacts its history, and is limited
// only after its start, which reads the whole database.

// bigConfig is what such a run covers.
type bigConfig struct {
	Dir         string        `json:"-"`
	Baseline    string        `json:"-"`
	Programs    programs      `json:"-"`
	Systems     []string      `json:"-"`
	Only        []string      `json:"-"`
	MemoryMiB   int64         `json:"memory_mib"`
	GiB         float64       `json:"gib"`
	RecordBytes int           `json:"record_bytes"`
	Shards      int           `json:"shards"`
	Clients     int           `json:"clients"`
	Repeats     int           `json:"repeats"`
	Duration    time.Duration `json:"duration_ns"`
	Warmup      time.Duration `json:"warmup_ns"`
	Flags       []string      `json:"shardd_flags,omitempty"`
}

func (c bigConfig) records() int { return int(c.GiB*(1<<30))/c.RecordBytes + 1 }

// rival names the side that Shardd is compared with.
func (c bigConfig) rival() string {
	if c.Baseline != "" {
		return "baseline"
	}
	return "etcd"
}

func bigCommand() *cobra.Command {
	cfg := bigConfig{}
	c := &cobra.Command{Use: "big", Short: "YCSB A and C on more data than memory, beside etcd", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runBig(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Dir, "dir", filepath.Join(os.TempDir(), "shardd-big"),
		"directory for the results and for the servers' data, which the next run reuses; it must be on a disk")
	f.StringSliceVar(&cfg.Systems, "systems", []string{"shardd", "etcd"}, "the systems to measure, in the order in which they start")
	f.StringSliceVar(&cfg.Only, "only", bigWorkloads(), "the workloads to measure, in this order; a and c are Zipfian")
	f.Int64Var(&cfg.MemoryMiB, "memory", 256, "MiB of memory for each server, with its page cache")
	f.Float64Var(&cfg.GiB, "gib", 2, "GiB of records, of which each server has a copy")
	f.IntVar(&cfg.RecordBytes, "record-bytes", 4000, "size of a record")
	f.IntVar(&cfg.Shards, "shards", 16, "shards at the start")
	f.IntVar(&cfg.Clients, "clients", 256, "concurrent clients")
	f.IntVar(&cfg.Repeats, "repeats", 5, "turns of each system in each workload")
	f.DurationVar(&cfg.Duration, "duration", 10*time.Second, "length of a turn")
	f.DurationVar(&cfg.Warmup, "warmup", 10*time.Second, "length of the first turn of each workload, which is not counted")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start; repeatable")
	f.StringVar(&cfg.Programs.Bin, "bin", "", "directory with etcd's server binary (default: build it)")
	f.StringVar(&cfg.Baseline, "baseline", "", "compare with this shardd binary instead of etcd")
	cfg.Programs.sharddFlag(c)
	return c
}

func bigWorkloads() []string { return []string{"c", "c-uniform", "a", "a-uniform"} }

// bigResults is what a run has measured.
type bigResults struct {
	Config  bigConfig       `json:"config"`
	Machine sysinfo.Machine `json:"machine"`
	Sides   []*bigSide      `json:"systems"`
}

// bigSide is one system under the limit.
type bigSide struct {
	Name    string              `json:"name"`
	Version string              `json:"version"`
	Memory  harness.MemoryUsage `json:"memory"` // the highest figures of any server at its start or after any turn
	Turns   []bigTurn           `json:"turns"`

	*system `json:"-"`
	groups  []*harness.MemoryCgroup
}

func (s *bigSide) title() string {
	if s.Name == "baseline" {
		return s.Name
	}
	return contenderOf(s.Name).title
}

// bigTurn is one measurement.
type bigTurn struct {
	cell
	DiskRead float64 `json:"disk_bytes_read_per_op"`
}

func runBig(ctx context.Context, cfg bigConfig) error {
	if err := errors.Join(checkNames("--only", cfg.Only, bigWorkloads()),
		checkNames("--systems", cfg.Systems, []string{"etcd", "shardd"})); err != nil {
		return err
	}
	if cfg.MemoryMiB < 1 || cfg.GiB <= 0 || cfg.Repeats < 1 || cfg.Duration <= 0 || cfg.Warmup <= 0 || cfg.RecordBytes < 100 {
		return errors.New("--memory, --gib, --repeats, --duration and --warmup must be above 0, and --record-bytes at least 100")
	}
	res := &bigResults{Config: cfg, Machine: sysinfo.DescribeMachine()}
	if err := inScratch(cfg.Dir, func(scratch string) error { return res.measure(ctx, scratch) }); err != nil {
		return err
	}
	return writeResults(cfg.Dir, res, res.table())
}

func (r *bigResults) measure(ctx context.Context, scratch string) (err error) {
	cfg := r.Config
	for _, name := range cfg.Systems {
		if name == "etcd" {
			name = cfg.rival()
		}
		side := &bigSide{Name: name}
		r.Sides = append(r.Sides, side)
		defer func() { err = errors.Join(err, side.stop()) }()
		if err := side.startLimited(ctx, cfg, scratch); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	for _, workload := range cfg.Only {
		for repeat := range cfg.Repeats + 1 {
			for _, side := range r.Sides {
				if err := side.turn(ctx, cfg, workload, repeat); err != nil {
					return fmt.Errorf("%s, workload %s: %w", side.Name, workload, err)
				}
			}
		}
	}
	return nil
}

// startLimited loads the records unless they are there, and starts the servers in their cgroups with none of their files cached.
func (s *bigSide) startLimited(ctx context.Context, cfg bigConfig, scratch string) error {
	for i := range 3 {
		g, err := harness.NewMemoryCgroup(fmt.Sprintf("shardd-peers-%d-%s-%d", os.Getpid(), s.Name, i))
		if err != nil {
			return err
		}
		s.groups = append(s.groups, g)
	}
	program := s.Name
	if s.Name == "baseline" {
		program, cfg.Programs.Shardd = "shardd", cfg.Baseline
	}
	binary, err := cfg.Programs.find(ctx, program, scratch)
	if err != nil {
		return err
	}
	s.Version = cfg.Programs.version(ctx, program, binary)
	data, err := loadedData(ctx, cfg, s.Name, binary)
	if err != nil {
		return err
	}
	if err := evict(data.dir); err != nil {
		return err
	}
	// The script finds a server's cgroup by the address that the server listens on.
	script := "#!/bin/sh -e\ncase \"$* \" in\n"
	for i, g := range s.groups {
		script += fmt.Sprintf("*'%s '*) %s;;\n", data.Ports[i], g.Enter())
	}
	script += "esac\nunset GOGC GOMEMLIMIT\n"
	limit := func() (err error) {
		for _, g := range s.groups {
			err = errors.Join(err, g.Limit(cfg.MemoryMiB<<20))
		}
		return err
	}
	// Shardd reads its limit when it starts, and gives three quarters of a small one to the Go runtime. etcd has to be told the
	// same. It gets its limit once it runs, because it reads its whole database at startup, page by page if that does not fit.
	if s.Name == "etcd" {
		script += fmt.Sprintf("export GOMEMLIMIT=%dMiB\n", cfg.MemoryMiB*3/4)
	} else if err := limit(); err != nil {
		return err
	}
	script += fmt.Sprintf("exec '%s' \"$@\"\n", strings.ReplaceAll(binary, "'", `'\''`))
	wrapper := filepath.Join(scratch, s.Name+".sh")
	if err := os.WriteFile(wrapper, []byte(script), 0o755); err != nil {
		return err
	}
	if s.system, err = data.start(ctx, cfg, wrapper); err != nil || s.Name != "etcd" {
		return errors.Join(err, s.checkMemory())
	}
	return limit()
}

func (s *bigSide) stop() (err error) {
	if s.system != nil {
		err = s.close()
	}
	for _, g := range s.groups {
		err = errors.Join(err, g.Remove())
	}
	return err
}

// checkMemory notes the highest memory use so far. It fails if a server was killed for lack of memory, because the two others would go on.
func (s *bigSide) checkMemory() error {
	for i, g := range s.groups {
		u, err := g.Usage()
		if err != nil {
			return err
		}
		if u.Kills > 0 {
			return fmt.Errorf("the kernel killed server %d for lack of memory: raise --memory or --record-bytes", i)
		}
		s.Memory.Peak, s.Memory.Anonymous = max(s.Memory.Peak, u.Peak), max(s.Memory.Anonymous, u.Anonymous)
	}
	return nil
}

// turn measures one repeat of a workload. Repeat 0 is the warm-up.
func (s *bigSide) turn(ctx context.Context, cfg bigConfig, workload string, repeat int) error {
	length := cfg.Duration
	if repeat == 0 {
		length = cfg.Warmup
	}
	p, err := cfg.properties(workload, cfg.Clients, length)
	if err != nil {
		return err
	}
	p["seed"] = strconv.FormatInt(time.Now().UnixNano(), 10) // a turn that repeated the keys of the last would find them cached
	before, beforeErr := s.diskRead()
	c, err := measureTurn(ctx, s.system, cellSpec{workload, cfg.Clients}, p)
	after, afterErr := s.diskRead()
	if err := errors.Join(s.checkMemory(), beforeErr, err, afterErr); err != nil {
		return err
	}
	c.Repeat = repeat
	t := bigTurn{*c, float64(after-before) / float64(max(c.Report.Total.Count, 1))}
	fmt.Printf("%-6s %d %6.1f KiB read/op", s.Name, repeat, t.DiskRead/1024)
	c.print()
	if repeat > 0 {
		s.Turns = append(s.Turns, t)
	}
	return nil
}

func (c bigConfig) properties(workload string, clients int, length time.Duration) (ycsb.Properties, error) {
	name, uniform := strings.CutSuffix(workload, "-uniform")
	p, err := properties(cellSpec{name, clients}, config{Records: c.records(), Duration: length})
	if err != nil {
		return nil, err
	}
	p["fieldlength"] = strconv.Itoa(c.RecordBytes/10 - 2) // a record has ten fields, each with up to two bytes for its length
	if uniform {
		p["requestdistribution"] = "uniform"
	}
	return p, nil
}

func (r *bigResults) table() string {
	var b strings.Builder
	cfg := r.Config
	fmt.Fprintf(&b, "%d records of %d bytes (%g GiB) on each of three servers with %d MiB of memory, so the data is %.1f times the memory. "+
		"%d clients; medians of %d turns of %s; %s.\n\n", cfg.records(), cfg.RecordBytes, cfg.GiB, cfg.MemoryMiB,
		cfg.GiB*1024/float64(cfg.MemoryMiB), cfg.Clients, cfg.Repeats, cfg.Duration, r.Machine)
	fmt.Fprintf(&b, "| workload | system | ops/s | of %s | p50 | p99 | server CPU us/op | KiB read from disk/op | errors |\n", cfg.rival())
	b.WriteString("|---|---|--:|--:|--:|--:|--:|--:|--:|\n")
	for _, workload := range cfg.Only {
		cells, reads := map[string][]cell{}, map[string][]float64{}
		for _, s := range r.Sides {
			for _, t := range s.Turns {
				if t.Workload == workload {
					cells[s.Name], reads[s.Name] = append(cells[s.Name], t.cell), append(reads[s.Name], t.DiskRead)
				}
			}
		}
		for _, s := range r.Sides {
			f := sum(cells[s.Name])
			fmt.Fprintf(&b, "| %s | %s | %.0f | %s | %.1f ms | %.1f ms | %.0f | %.1f | %d |\n", workload, s.title(),
				f.OpsPerSec.Median, ratio(cells[cfg.rival()], cells[s.Name], throughput).spread(), f.P50.Median/1000, f.P99.Median/1000,
				f.ServerCPU.Median, median(reads[s.Name])/1024, f.Errors)
		}
	}
	b.WriteString("\nNo server was killed. The highest memory use of any server:\n\n")
	b.WriteString("| system | peak with the page cache | without the page cache, after a turn |\n|---|--:|--:|\n")
	for _, s := range r.Sides {
		fmt.Fprintf(&b, "| %s %s | %d MiB | %d MiB |\n", s.title(), s.Version, s.Memory.Peak>>20, s.Memory.Anonymous>>20)
	}
	return b.String()
}
