package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// agedUpdates is the phase of uniform updates at full load.
const agedUpdates = "updates"

// agedRun is one cluster's way through the phases: the load, the updates, reads right after them, workloads beside updates at half
// their peak rate, and reads after a rest.
type agedRun struct {
	System     string          `json:"system"`
	Version    string          `json:"version"`
	ValueBytes int             `json:"value_bytes"`
	Load       agedLoad        `json:"load"`
	Machine    sysinfo.Machine `json:"machine"`
	LoadRate   float64         `json:"loaded_rows_per_s"`
	Samples    []agedSample    `json:"samples"`
	Slow       []string        `json:"slow"` // the lines with which nodes have logged that they are slow

	cluster        *system
	data, profiles string // directories
}

// agedSample is one interval of a phase.
type agedSample struct {
	Phase   string  `json:"phase"`
	Seconds float64 `json:"seconds"`
	Ops     float64 `json:"ops"`
	Beside  float64 `json:"updates_beside"`
	Errors  float64 `json:"errors"`
	P99     float64 `json:"p99_ms"`
	Longest float64 `json:"longest_ms"`
	// These are sums over the servers.
	CPU     float64 `json:"cpu_seconds"`
	Read    float64 `json:"disk_bytes_read"`
	Written float64 `json:"disk_bytes_written"`

	Disk   float64 `json:"largest_directory_bytes"`
	Memory float64 `json:"mean_resident_bytes"`
}

func (s agedSample) rate() float64 { return s.Ops / s.Seconds }

// mergeSamples adds up the counts, and takes the largest of the latencies and sizes.
func mergeSamples(samples []agedSample) (m agedSample) {
	for _, s := range samples {
		m.Seconds, m.Ops, m.Beside, m.Errors = m.Seconds+s.Seconds, m.Ops+s.Ops, m.Beside+s.Beside, m.Errors+s.Errors
		m.CPU, m.Read, m.Written = m.CPU+s.CPU, m.Read+s.Read, m.Written+s.Written
		m.P99, m.Longest, m.Disk, m.Memory = max(m.P99, s.P99), max(m.Longest, s.Longest), max(m.Disk, s.Disk), max(m.Memory, s.Memory)
	}
	return m
}

func (r *agedRun) rows() int { return min(int(r.Load.GB*1e9)/r.ValueBytes, r.Load.MostRows) }

func (r *agedRun) liveBytes() float64 {
	const keyBytes = 23
	return float64(r.rows() * (keyBytes + r.ValueBytes))
}

func (r *agedRun) phases() (names []string) {
	for _, s := range r.Samples {
		names = append(names, s.Phase)
	}
	return slices.Compact(names)
}

func (r *agedRun) samplesOf(phase string) []agedSample {
	return slices.DeleteFunc(slices.Clone(r.Samples), func(s agedSample) bool { return s.Phase != phase })
}

// records describes the rows in the terms of the command big, whose loader and workloads a run uses.
func (r *agedRun) records() bigConfig {
	return bigConfig{GiB: float64(r.rows()*r.ValueBytes-1) / (1 << 30), RecordBytes: r.ValueBytes, Shards: r.Load.Shards}
}

func (r *agedRun) measure(ctx context.Context, cfg agedConfig, dir string) (err error) {
	r.data, r.profiles = filepath.Join(dir, "data"), cfg.Profiles
	data, nodes := &bigData{system: r.System, dir: r.data}, cfg.Nodes
	switch r.System {
	case "baseline":
		data.system, cfg.Programs.Shardd = "shardd", cfg.Baseline
	case "etcd":
		nodes = 3
	}
	binary, err := cfg.Programs.find(ctx, data.system, dir)
	if err != nil {
		return err
	}
	r.Version = cfg.Programs.version(ctx, data.system, binary)
	data.Ports, err = freePorts(2 * nodes)
	if err := errors.Join(err, os.Mkdir(r.data, 0o755)); err != nil {
		return err
	}
	servers := r.records()
	servers.Flags = append([]string{"--pprof"}, cfg.Flags...)
	r.cluster, err = data.start(ctx, servers, binary)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.cluster.close()) }()
	began := time.Now()
	if err := data.load(ctx, r.records(), r.cluster); err != nil {
		return fmt.Errorf("load: %w", err)
	}
	r.LoadRate = float64(r.rows()) / time.Since(began).Seconds()
	return errors.Join(r.runPhases(ctx), r.findSlowNodes())
}

func (r *agedRun) runPhases(ctx context.Context) error {
	for done := false; !done; {
		if err := r.sample(ctx, agedUpdates, uniformUpdates, 0); err != nil {
			return err
		}
		if r.Samples[len(r.Samples)-1].Ops == 0 {
			return errors.New("no update has succeeded for a whole interval")
		}
		sum := mergeSamples(r.Samples)
		done = sum.Ops >= r.Load.Overwrites*float64(r.rows()) && sum.Seconds >= r.Load.Updates.Seconds()
	}
	peak, reads := slices.Max(values(r.Samples, agedSample.rate)), []string{"c", "c-uniform", "e"}
	each := func(when string, workloads []string, length time.Duration, beside float64) error {
		for _, w := range workloads {
			for left := length; left > 0; left -= r.Load.Interval {
				if err := r.sample(ctx, w+" "+when, w, beside); err != nil {
					return err
				}
			}
		}
		return nil
	}
	if err := each("right after", reads, r.Load.Interval, 0); err != nil {
		return err
	}
	if err := each("beside updates", append([]string{"a"}, reads...), r.Load.Mixed, peak/2); err != nil || r.Load.Rest <= 0 {
		return err
	}
	ctxutil.Sleep(ctx, r.Load.Rest)
	return each("after a rest", reads, r.Load.Interval, 0)
}

// sample runs a workload for one interval, beside so many uniform updates a second.
func (r *agedRun) sample(ctx context.Context, phase, workload string, beside float64) error {
	before, err := r.usage()
	if err != nil {
		return err
	}
	var disk float64
	var others errgroup.Group
	running, stop := context.WithCancel(ctx)
	others.Go(func() error {
		for more := true; more; more = ctxutil.Sleep(running, r.Load.Interval/10) {
			disk = max(disk, largestDirectory(r.data))
		}
		return nil
	})
	updates := &ycsb.Report{}
	if beside > 0 {
		others.Go(func() (err error) {
			updates, err = r.drive(ctx, uniformUpdates, beside)
			return err
		})
	}
	if r.profiles != "" {
		others.Go(func() error {
			return r.cluster.profile(ctx, r.profiles, r.System+"-"+strings.ReplaceAll(phase, " ", "-"), r.Load.Interval-time.Second)
		})
	}
	if r.cluster.etcd != nil && (workload == uniformUpdates || beside > 0) {
		others.Go(func() error { return r.compactEtcd(ctx) })
	}
	report, err := r.drive(ctx, workload, 0)
	stop()
	err = errors.Join(err, others.Wait())
	s, usageErr := r.usage()
	if err := errors.Join(err, usageErr); err != nil {
		return fmt.Errorf("%s: %w", phase, err)
	}
	s.Phase, s.Seconds, s.Ops, s.Beside = phase, report.Seconds, float64(report.Total.Count), float64(updates.Total.Count)
	s.Errors = float64(report.Total.ErrorCount + updates.Total.ErrorCount)
	s.P99, s.Longest = report.Total.Latency.P99/1000, report.Total.Latency.Max/1000
	s.CPU, s.Read, s.Written, s.Disk = s.CPU-before.CPU, s.Read-before.Read, s.Written-before.Written, disk
	r.Samples = append(r.Samples, s)
	fmt.Printf("%-8s %-24s %6.0f/s, p99 %4.0f ms, longest %4.0f ms, CPU %4.1f s, read %4.0f MB, written %4.0f MB, disk %.2f of live\n",
		r.System, phase, s.rate(), s.P99, s.Longest, s.CPU, s.Read/1e6, s.Written/1e6, s.Disk/r.liveBytes())
	return nil
}

// drive runs a workload for one interval at a rate, or at full load if that is 0.
func (r *agedRun) drive(ctx context.Context, workload string, rate float64) (*ycsb.Report, error) {
	p, err := r.records().properties(workload, r.Load.Clients, r.Load.Interval)
	if err != nil {
		return nil, err
	}
	p["seed"], p["target"] = strconv.FormatInt(time.Now().UnixNano(), 10), strconv.Itoa(int(rate))
	db, err := r.cluster.db(p)
	if err != nil {
		return nil, err
	}
	return ycsb.Run(ctx, ycsb.Config{DB: db, Name: workload, Properties: p})
}

// compactEtcd drops etcd's old revisions once a minute. By default it keeps all, and would exceed its quota.
func (r *agedRun) compactEtcd(ctx context.Context) error {
	if (len(r.Samples)+1)%int(max(time.Minute/r.Load.Interval, 1)) != 0 {
		return nil
	}
	put, err := r.cluster.etcd[0].Put(ctx, "ready", "yes")
	if err == nil {
		_, err = r.cluster.etcd[0].Compact(ctx, put.Header.Revision)
	}
	return err
}

// usage returns what the servers have used since their start.
func (r *agedRun) usage() (agedSample, error) {
	cpu, rss, useErr := r.cluster.use()
	read, readErr := r.cluster.diskRead()
	written, err := sumOver(r.cluster, procfs.Proc.IO, func(io procfs.ProcIO) uint64 { return io.WriteBytes })
	return agedSample{CPU: cpu.Seconds(), Read: float64(read), Written: float64(written), Memory: float64(rss) / float64(len(r.cluster.procs))},
		errors.Join(useErr, readErr, err)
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

// findSlowNodes searches the process logs, which unlike a health check also cover the load and the times between samples.
func (r *agedRun) findSlowNodes() error {
	logs, err := filepath.Glob(filepath.Join(r.data, "*.log"))
	for _, path := range logs {
		text, readErr := os.ReadFile(path)
		err = errors.Join(err, readErr)
		for line := range strings.Lines(string(text)) {
			if strings.Contains(line, "this node is slow") {
				r.Slow = append(r.Slow, filepath.Base(path)+": "+strings.TrimSpace(line))
			}
		}
	}
	return err
}
