package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// A store that has been overwritten for a long time. A run loads a new cluster, makes uniform updates at full load, and measures
// reads right after them. bench/publish/pages.tmpl describes this load.

const (
	agedValueBytes = 1000
	agedShards     = 16
	agedClients    = 256
)

// agedRun is one cluster's way through the phases.
type agedRun struct {
	Version  string          `json:"version"`
	GB       float64         `json:"gb"`
	Updates  time.Duration   `json:"updates_ns"`
	Interval time.Duration   `json:"interval_ns"`
	Machine  sysinfo.Machine `json:"machine"`
	Samples  []agedSample    `json:"samples"`

	cluster *system
	data    string // the directory of the servers' data directories
}

// agedSample is one interval of a phase.
type agedSample struct {
	Phase   string  `json:"phase"`
	Seconds float64 `json:"seconds"`
	Ops     float64 `json:"ops"`
	Errors  float64 `json:"errors"`
	P99     float64 `json:"p99_ms"`
	CPU     float64 `json:"cpu_seconds"` // summed over the servers
	Disk    float64 `json:"largest_directory_bytes"`
}

func agedCommand() *cobra.Command {
	var run agedRun
	var servers programs
	var dir string
	c := &cobra.Command{Use: "aged", Short: "A store that is overwritten again and again", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if run.GB <= 0 || run.Updates <= 0 || run.Interval <= 0 {
				return errors.New("--gb, --updates and --interval must be above 0")
			}
			if err := os.MkdirAll(dir, 0o755); err != nil {
				return err
			}
			return servers.withShardd(cmd.Context(), dir, func(binary, work string) error {
				run.Version, run.Machine = servers.revision(cmd.Context(), binary), sysinfo.DescribeMachine()
				if err := run.measure(cmd.Context(), binary, work); err != nil {
					return err
				}
				return writeFigures(dir, []agedRun{run})
			})
		}}
	f := c.Flags()
	f.StringVar(&dir, "dir", "../../build/aged", "directory for the results and the servers' data")
	f.Float64Var(&run.GB, "gb", 2, "GB of values")
	f.DurationVar(&run.Updates, "updates", 10*time.Minute, "time of the updates")
	f.DurationVar(&run.Interval, "interval", 10*time.Second, "time of one sample of the updates, and of each read load")
	servers.sharddFlag(c)
	return c
}

// records describes the rows in the terms of the command big, whose loader and workloads a run uses.
func (r *agedRun) records() bigConfig {
	rows := int(r.GB*1e9) / agedValueBytes
	return bigConfig{GiB: float64(rows*agedValueBytes-1) / (1 << 30), RecordBytes: agedValueBytes, Shards: agedShards}
}

func (r *agedRun) measure(ctx context.Context, binary, dir string) (err error) {
	r.data = filepath.Join(dir, "data")
	data := &bigData{system: "shardd", dir: r.data}
	if r.cluster, err = data.start(ctx, r.records(), binary); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.cluster.close()) }()
	if err := data.load(ctx, r.records(), r.cluster); err != nil {
		return fmt.Errorf("load: %w", err)
	}
	for seconds := 0.0; seconds < r.Updates.Seconds(); {
		s, err := r.sample(ctx, "updates", uniformUpdates)
		if err != nil {
			return err
		}
		if s.Ops == 0 {
			return errors.New("no update has succeeded for a whole interval")
		}
		seconds += s.Seconds
	}
	for _, reads := range []string{"c", "c-uniform", "e"} {
		if _, err := r.sample(ctx, reads+" right after", reads); err != nil {
			return err
		}
	}
	return nil
}

// sample runs a workload for one interval, and records the result.
func (r *agedRun) sample(ctx context.Context, phase, workload string) (s agedSample, err error) {
	before, _, err := r.cluster.use()
	if err != nil {
		return s, err
	}
	var monitor sync.WaitGroup
	running, stop := context.WithCancel(ctx)
	monitor.Go(func() {
		for more := true; more; more = ctxutil.Sleep(running, r.Interval/10) {
			s.Disk = max(s.Disk, largestDirectory(r.data))
		}
	})
	report, err := r.drive(ctx, workload)
	stop()
	monitor.Wait()
	after, _, useErr := r.cluster.use()
	if err := errors.Join(err, useErr); err != nil {
		return s, fmt.Errorf("%s: %w", phase, err)
	}
	s.Phase, s.Seconds, s.CPU = phase, report.Seconds, (after - before).Seconds()
	s.Ops, s.Errors, s.P99 = float64(report.Total.Count), float64(report.Total.ErrorCount), report.Total.Latency.P99/1000
	r.Samples = append(r.Samples, s)
	fmt.Printf("%-24s %6.0f/s, p99 %4.0f ms, CPU %4.1f s, disk %.2f GB\n", phase, s.Ops/s.Seconds, s.P99, s.CPU, s.Disk/1e9)
	return s, nil
}

// drive runs a workload at full load for one interval.
func (r *agedRun) drive(ctx context.Context, workload string) (*ycsb.Report, error) {
	p, err := r.records().properties(workload, agedClients, r.Interval)
	if err != nil {
		return nil, err
	}
	p["seed"] = strconv.FormatInt(time.Now().UnixNano(), 10)
	db, err := r.cluster.db(p)
	if err != nil {
		return nil, err
	}
	return ycsb.Run(ctx, ycsb.Config{DB: db, Name: workload, Properties: p})
}

// largestDirectory returns the size of the largest directory in dir. It ignores errors, because files come and go.
func largestDirectory(dir string) (largest float64) {
	entries, _ := os.ReadDir(dir)
	for _, server := range entries {
		var size float64
		_ = filepath.Walk(filepath.Join(dir, server.Name()), func(_ string, info fs.FileInfo, err error) error {
			if err == nil {
				size += float64(info.Size())
			}
			return nil
		})
		largest = max(largest, size)
	}
	return largest
}
