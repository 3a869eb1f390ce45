package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/internal/ctxutil"
)

// More data than the memory holds, for long enough that compaction has to keep up. Load: in batches of about 32 records and in
// parts, each of which is noted, so that an interrupted load goes on; with --no-wait in one part. Run: A, then C, on what was
// loaded; each is a file with the rate of every second and the p99 of every minute. The data stays in --work until --clean.

// bigConfig is what such a run covers.
type bigConfig struct {
	Dir         string        `json:"-"`
	Work        string        `json:"-"`
	Programs    programs      `json:"-"`
	Clean       bool          `json:"-"`
	Workloads   []string      `json:"-"`
	Report      bool          `json:"-"`
	GiB         float64       `json:"gib"`
	Shards      int           `json:"shards"`
	Clients     int           `json:"clients"`
	Duration    time.Duration `json:"duration_ns"`
	Interval    time.Duration `json:"interval_ns"`
	LoadClients int           `json:"load_clients"`
	NoWait      bool          `json:"no_wait"`
	Flags       []string      `json:"shardd_flags,omitempty"`
}

// bigState is where a run stands; it lies beside the data.
type bigState struct {
	Config    bigConfig  `json:"config"`
	Ports     []string   `json:"ports"` // nodes know each other by them
	Records   int64      `json:"records"`
	Loaded    int64      `json:"loaded"`
	Seconds   float64    `json:"load_seconds"`
	Waited    float64    `json:"load_waited_seconds"` // for compactions, between parts; not in Seconds
	Load      engineUse  `json:"load"`
	Intervals []interval `json:"load_intervals,omitempty"`
	Note      string     `json:"note,omitempty"`
}

// engineUse is what the nodes' storage engines have written, in sum.
type engineUse struct {
	WAL       float64 `json:"wal_bytes"`
	Flushed   float64 `json:"flushed_bytes"`
	Compacted float64 `json:"compacted_bytes"`
	Stalls    float64 `json:"write_stalls"`
	Stalled   float64 `json:"write_stall_seconds"`
}

func (u engineUse) minus(o engineUse) engineUse {
	return engineUse{u.WAL - o.WAL, u.Flushed - o.Flushed, u.Compacted - o.Compacted, u.Stalls - o.Stalls, u.Stalled - o.Stalled}
}

func (u engineUse) plus(o engineUse) engineUse { return u.minus(engineUse{}.minus(o)) }

// bigFile is one workload.
type bigFile struct {
	State   bigState  `json:"state"`
	Version string    `json:"version"`
	Started time.Time `json:"started"`
	Cell    cell      `json:"cell"`
	// Rates is the operations that succeeded in each second, Errors those that failed.
	Rates     []float64  `json:"ops_per_second"`
	Errors    []int64    `json:"errors_per_second,omitempty"`
	Intervals []interval `json:"intervals,omitempty"`
	// Written is what the engines wrote during the run. Amplification is that over three copies of what the clients wrote,
	// keys and values; 0 if they wrote nothing.
	Written       engineUse `json:"written"`
	UserBytes     float64   `json:"user_bytes"`
	Amplification float64   `json:"write_amplification"`
	// Longest is how many seconds in a row passed without an operation.
	Longest int     `json:"longest_seconds_without_operation"`
	Least   float64 `json:"least_ops_in_a_second"`
	Disk    float64 `json:"disk_used_bytes"`
}

func bigCommand() *cobra.Command {
	cfg := bigConfig{}
	c := &cobra.Command{Use: "big", Short: "YCSB A and C on more data than memory, second by second", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runBig(cmd.Context(), cfg) }}
	f := c.Flags()
	f.StringVar(&cfg.Dir, "dir", "../results/big", "directory for the results")
	f.StringVar(&cfg.Work, "work", filepath.Join(os.TempDir(), "shardd-big"), "directory for the nodes' data, which the next run reuses")
	f.BoolVar(&cfg.Report, "report", false, "print the existing results without measuring")
	f.BoolVar(&cfg.Clean, "clean", false, "remove the --work directory after the last measurement")
	f.Float64Var(&cfg.GiB, "gib", 10, "GiB of data before replication; reduced unless the disk has 3.75 times as much plus 13 GiB")
	f.IntVar(&cfg.Shards, "shards", 64, "shards at the start")
	f.IntVar(&cfg.Clients, "clients", 256, "concurrent clients")
	f.DurationVar(&cfg.Duration, "duration", 10*time.Minute, "measured time of a workload")
	f.StringSliceVar(&cfg.Workloads, "workloads", []string{"a", "c"}, "the workloads after the load")
	f.DurationVar(&cfg.Interval, "interval", time.Minute, "length of the intervals for which throughput and p99 are reported")
	f.IntVar(&cfg.LoadClients, "load-clients", 2048, "concurrent inserts during the load, batched per shard")
	f.BoolVar(&cfg.NoWait, "no-wait", false, "do not pause the load to wait for compactions")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start; repeatable")
	cfg.Programs.sharddFlag(c)
	return c
}

func runBig(ctx context.Context, cfg bigConfig) error {
	if cfg.Report {
		return reportBig(cfg.Dir)
	}
	if err := checkNames("--workloads", cfg.Workloads, []string{"a", "c"}); err != nil {
		return err
	}
	if len(cfg.Workloads) == 0 || cfg.Interval <= 0 {
		return errors.New("give at least one of --workloads, and an --interval above 0")
	}
	for _, dir := range []string{cfg.Dir, cfg.Work} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
	}
	st, err := bigStateOf(cfg)
	if err != nil {
		return err
	}
	bin, err := os.MkdirTemp("", "shardd-big-bin-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(bin)
	var missing []string
	for _, w := range cfg.Workloads {
		var f bigFile
		if ok, err := readJSON(filepath.Join(cfg.Dir, w+".json"), &f); err != nil {
			return err
		} else if !ok {
			missing = append(missing, w)
		}
	}
	if len(missing) > 0 {
		binary, err := cfg.Programs.find(ctx, "shardd", bin)
		if err != nil {
			return err
		}
		if err := st.measure(ctx, binary, cfg, missing); err != nil {
			return err
		}
	}
	if cfg.Clean {
		if err := os.RemoveAll(cfg.Work); err != nil {
			return err
		}
	}
	return reportBig(cfg.Dir)
}

// bigStateOf reads where the run stands, or begins one with as much data as the disk holds.
func bigStateOf(cfg bigConfig) (*bigState, error) {
	st := &bigState{Config: cfg}
	path := filepath.Join(cfg.Work, "state.json")
	if ok, err := readJSON(path, st); err != nil {
		return nil, err
	} else if ok {
		if st.Config.GiB != cfg.GiB || st.Config.Shards != cfg.Shards {
			return nil, fmt.Errorf("%s has %g GiB in %d shards, not %g in %d: remove it or choose another --work", cfg.Work,
				st.Config.GiB, st.Config.Shards, cfg.GiB, cfg.Shards)
		}
		if st.Loaded < st.Records && (st.Config.NoWait != cfg.NoWait || st.Config.LoadClients != cfg.LoadClients) {
			return nil, fmt.Errorf("the load in %s was begun with --no-wait=%t --load-clients=%d: give those, remove it or choose another --work",
				cfg.Work, st.Config.NoWait, st.Config.LoadClients)
		}
		return st, nil
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(cfg.Work, &fs); err != nil {
		return nil, err
	}
	const gib = 1 << 30
	free := float64(fs.Bavail) * float64(fs.Bsize) / gib
	// Compactions keep old and new tables for a while, each node has its logs, and refuses writes before the disk is full.
	fits := (free - 13) / (3 * 1.25)
	gb := min(cfg.GiB, fits)
	if gb < cfg.GiB {
		if gb < 0.01 {
			return nil, fmt.Errorf("%s has only %.1f GiB free: choose another --work", cfg.Work, free)
		}
		st.Note = fmt.Sprintf("Only %.1f of %g GiB are loaded, because the disk had %.1f GiB free for three copies", gb, cfg.GiB, free)
		fmt.Println(st.Note)
	}
	st.Records = int64(gb * gib / recordBytes)
	var err error
	if st.Ports, err = freePorts(6); err != nil {
		return nil, err
	}
	return st, writeJSON(path, st)
}

// recordBytes is about what a record of YCSB's default shape takes, key and value.
const recordBytes = 1 << 10

func (st *bigState) properties(workload string, clients int, duration time.Duration) (ycsb.Properties, error) {
	return properties(cellSpec{workload, clients}, config{Records: int(st.Records), Duration: duration})
}

func (st *bigState) measure(ctx context.Context, binary string, cfg bigConfig, missing []string) error {
	load, err := st.properties("a", cfg.LoadClients, 0)
	if err != nil {
		return err
	}
	splits, err := ycsb.Splits(load, cfg.Shards)
	if err != nil {
		return err
	}
	s, err := startSharddAt(ctx, binary, cfg.Work, st.Ports, splits, cfg.Flags, nil)
	if err != nil {
		return err
	}
	defer s.close()
	if st.Loaded < st.Records {
		intervals, err := s.follow(ctx, cfg.Interval, func(t *timeline) error { return st.load(ctx, s, t, cfg.Work, load, splits) })
		st.Intervals = append(st.Intervals, intervals...)
		if err := errors.Join(err, writeJSON(filepath.Join(cfg.Work, "state.json"), st)); err != nil {
			return err
		}
	}
	for _, w := range missing {
		f := &bigFile{State: *st, Version: cfg.Programs.revision(ctx, binary), Started: time.Now().UTC().Truncate(time.Second)}
		if err := f.measure(ctx, s, w, cfg); err != nil {
			return fmt.Errorf("workload %s: %w", w, err)
		}
		if err := writeJSON(filepath.Join(cfg.Dir, w+".json"), f); err != nil {
			return err
		}
	}
	return nil
}

// loadParts is how many parts a load has that waits for compactions.
const loadParts = 50

func (st *bigState) load(ctx context.Context, s *system, t *timeline, work string, p ycsb.Properties, splits [][]byte) error {
	part := (st.Records + loadParts - 1) / loadParts
	if st.Config.NoWait {
		part = st.Records // the end of a part is a pause as well
	}
	// An insert that is refused counts as an error of its interval, and is made again.
	p["core_workload_insertion_retry_limit"], p["core_workload_insertion_retry_interval"] = "60", "1s"
	for st.Loaded < st.Records {
		n := min(part, st.Records-st.Loaded)
		p["insertstart"], p["insertcount"] = strconv.FormatInt(st.Loaded, 10), strconv.FormatInt(n, 10)
		db, err := s.db(p)
		if err != nil {
			return err
		}
		before, err := s.engines(ctx)
		if err != nil {
			return err
		}
		began := time.Now()
		if _, err := ycsb.Load(ctx, ycsb.Config{DB: timed{newBatches(db, s.shardd, splits), t}, Name: "load", Properties: p}); err != nil {
			return fmt.Errorf("load: %w", err)
		}
		took := time.Since(began)
		var waited time.Duration
		if !st.Config.NoWait {
			if waited, err = s.compacted(ctx, loadDepth); err != nil {
				return err
			}
		}
		after, err := s.engines(ctx)
		if err != nil {
			return err
		}
		st.Loaded, st.Seconds, st.Waited = st.Loaded+n, st.Seconds+took.Seconds(), st.Waited+waited.Seconds()
		st.Load = st.Load.plus(after.minus(before))
		fmt.Printf("loaded %d of %d records, %.0f a second\n", st.Loaded, st.Records, float64(st.Loaded)/st.Seconds)
		if err := writeJSON(filepath.Join(work, "state.json"), st); err != nil {
			return err
		}
	}
	return nil
}

// loadDepth is how many sublevels of L0 a load may leave to compactions before it goes on, unless --no-wait leaves
// that to the nodes.
const loadDepth = 16

// sublevels is the depth of the deepest L0 of any node.
func (s *system) sublevels(ctx context.Context) (deepest float64, err error) {
	for _, addr := range s.http {
		d, err := metricAt(ctx, addr, "shardd_engine_l0_sublevels")
		if err != nil {
			return 0, err
		}
		deepest = max(deepest, d)
	}
	return deepest, nil
}

// compacted waits until no node's L0 is deeper.
func (s *system) compacted(ctx context.Context, depth float64) (time.Duration, error) {
	began := time.Now()
	for {
		deepest, err := s.sublevels(ctx)
		if err != nil || deepest <= depth {
			return time.Since(began), err
		}
		if !ctxutil.Sleep(ctx, time.Second) {
			return 0, ctx.Err()
		}
	}
}

func (f *bigFile) measure(ctx context.Context, s *system, workload string, cfg bigConfig) error {
	p, err := f.State.properties(workload, cfg.Clients, cfg.Duration)
	if err != nil {
		return err
	}
	db, err := s.db(p)
	if err != nil {
		return err
	}
	before, err := s.engines(ctx)
	if err != nil {
		return err
	}
	fmt.Printf("YCSB %s for %s\n", strings.ToUpper(workload), cfg.Duration)
	spec := cellSpec{workload, cfg.Clients}
	var c *cell
	f.Intervals, err = s.follow(ctx, cfg.Interval, func(t *timeline) (err error) {
		c, err = measureCellWith(ctx, s, ycsb.Config{DB: timed{db, t}, Name: workload, Properties: p, Status: func(st ycsb.Status) {
			f.Rates, f.Errors = append(f.Rates, st.OpsPerSec), append(f.Errors, st.Errors)
		}}, spec)
		return err
	})
	if err != nil {
		return err
	}
	f.Cell = *c
	after, err := s.engines(ctx)
	if err != nil {
		return err
	}
	f.Written = after.minus(before)
	f.UserBytes = float64(c.Report.Op("UPDATE").Count) * recordBytes
	if f.UserBytes > 0 {
		f.Amplification = (f.Written.WAL + f.Written.Flushed + f.Written.Compacted) / (3 * f.UserBytes)
	}
	if f.Disk, err = s.metric(ctx, "shardd_engine_disk_used_bytes"); err != nil {
		return err
	}
	f.pauses()
	return nil
}

// pauses finds the worst seconds; the last one is not a whole one.
func (f *bigFile) pauses() {
	row := 0
	for i, r := range f.Rates {
		if i == len(f.Rates)-1 && i > 0 {
			break
		}
		if i == 0 || r < f.Least {
			f.Least = r
		}
		if row++; r > 0 {
			row = 0
		}
		f.Longest = max(f.Longest, row)
	}
}

// engines is what the nodes' engines have written since they started.
func (s *system) engines(ctx context.Context) (u engineUse, err error) {
	for name, to := range map[string]*float64{
		"shardd_engine_wal_bytes_total": &u.WAL, "shardd_engine_flushed_bytes_total": &u.Flushed,
		"shardd_engine_compacted_bytes_total": &u.Compacted, "shardd_engine_write_stalls_total": &u.Stalls,
		"shardd_engine_write_stall_seconds_total": &u.Stalled,
	} {
		if *to, err = s.metric(ctx, name); err != nil {
			return u, err
		}
	}
	return u, nil
}

// metric is the sum of one metric over all nodes.
func (s *system) metric(ctx context.Context, name string) (sum float64, err error) {
	for _, addr := range s.http {
		v, err := metricAt(ctx, addr, name)
		if err != nil {
			return 0, err
		}
		sum += v
	}
	return sum, nil
}

// metricAt returns one metric of one node. The name includes the labels, if the metric has any.
func metricAt(ctx context.Context, addr, name string) (float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	sc := bufio.NewScanner(resp.Body)
	for sc.Scan() {
		if v, ok := strings.CutPrefix(sc.Text(), name+" "); ok {
			return strconv.ParseFloat(v, 64)
		}
	}
	return 0, errors.Join(fmt.Errorf("node at %s has no metric %s", addr, name), sc.Err())
}

func reportBig(dir string) error {
	var all []*bigFile
	for _, w := range []string{"a", "c"} {
		f := &bigFile{}
		if ok, err := readJSON(filepath.Join(dir, w+".json"), f); err != nil {
			return err
		} else if ok {
			all = append(all, f)
		}
	}
	if len(all) == 0 {
		return errors.New("nothing was measured")
	}
	return writeTable(dir, bigTable(all))
}

func bigTable(all []*bigFile) string {
	var b strings.Builder
	st := &all[0].State
	fmt.Fprintf(&b, "%d records of 1 KiB (%.1f GiB, three copies) in %d shards at the start, %d clients, three processes, durable, on %s; %s, "+
		"%s.", st.Records, float64(st.Records)*recordBytes/(1<<30), st.Config.Shards, all[0].Cell.Clients, all[0].Cell.Report.Machine,
		all[0].Version, all[0].Started.Format("2006-01-02"))
	if st.Note != "" {
		fmt.Fprintf(&b, " %s.", st.Note)
	}
	loaded := 3 * float64(st.Records) * recordBytes
	waiting := fmt.Sprintf("and %.0f of waiting until L0 was no deeper than %d sublevels", st.Waited, loadDepth)
	if st.Config.NoWait {
		waiting = "without waiting for compactions"
	}
	fmt.Fprintf(&b, " Loaded in batches in %.0f s, %s, with a write amplification of %.1f (log %.1f, flushes %.1f, compactions %.1f) and "+
		"%.0f write stalls of %.1f s together.\n\n", st.Seconds, waiting, (st.Load.WAL+st.Load.Flushed+st.Load.Compacted)/loaded, st.Load.WAL/loaded,
		st.Load.Flushed/loaded, st.Load.Compacted/loaded, st.Load.Stalls, st.Load.Stalled)
	b.WriteString("| workload | minutes | ops/s | least in a second | longest seconds without an operation | p99 | write amplification " +
		"(log, flushes, compactions) | write stalls (s) | server CPU us/op | memory MiB | disk GiB | errors |\n")
	b.WriteString("|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n")
	for _, f := range all {
		user := max(3*f.UserBytes, 1)
		amp := "-"
		if f.UserBytes > 0 {
			amp = fmt.Sprintf("%.1f (%.1f, %.1f, %.1f)", f.Amplification, f.Written.WAL/user, f.Written.Flushed/user, f.Written.Compacted/user)
		}
		r := f.Cell.Report
		fmt.Fprintf(&b, "| YCSB %s | %.1f | %.0f | %.0f | %d | %.1f ms | %s | %.0f (%.1f) | %.1f | %.0f | %.1f | %d |\n",
			strings.ToUpper(f.Cell.Workload), r.Seconds/60, r.Total.OpsPerSec, f.Least, f.Longest, r.Total.Latency.P99/1000, amp,
			f.Written.Stalls, f.Written.Stalled, f.Cell.ServerCPU, float64(f.Cell.RSS)/(1<<20), f.Disk/(1<<30), r.Total.ErrorCount)
	}
	b.WriteString("\n| phase | seconds | ops/s | p99 | longest | errors | sublevels of L0 at the end | iowait | steal |\n" +
		"|---|--:|--:|--:|--:|--:|--:|--:|--:|\n")
	writeIntervals(&b, fmt.Sprintf("load, %d clients", st.Config.LoadClients), st.Intervals)
	for _, f := range all {
		writeIntervals(&b, label(f.Cell.Workload), f.Intervals)
	}
	return b.String()
}

func writeIntervals(b *strings.Builder, phase string, intervals []interval) {
	from := 0.0
	for _, i := range intervals {
		fmt.Fprintf(b, "| %s | %.0f-%.0f | %.0f | %.1f ms | %.0f ms | %d | %.0f | %.0f %% | %.0f %% |\n", phase, from, from+i.Seconds,
			i.OpsPerSec, i.P99/1000, i.Max/1000, i.Errors, i.Sublevels, 100*i.IOWait, 100*i.Steal)
		from += i.Seconds
	}
}
