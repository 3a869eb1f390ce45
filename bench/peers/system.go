package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sort"
	"strconv"
	"time"

	"github.com/prometheus/procfs"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/ctxutil"
)

// system is a cluster of server processes that run started and alone may end.
type system struct {
	name      string
	procs     []*harness.Proc
	env       []string // added to the environment of the processes
	closers   []func() error
	http      []string // addresses of metrics, if it has any
	db        func(ycsb.Properties) (ycsb.DB, error)
	shardd    *client.DB         // nil for others
	admin     *admin.Client      // nil for others
	endpoints []string           // for clients, of shardd and etcd
	etcd      []*clientv3.Client // nil for others
	// background says that the load never ends, so that there is no rest to wait for between two turns.
	background bool
}

// loadClients is how many insert at once: enough for every system to fill its batches.
const loadClients = 512

// load stores the records with single puts. Batches would be quicker, but etcd keeps its last entries in memory by their
// number, and held 2.5 times as much after a load in transactions.
func (s *system) load(ctx context.Context, p ycsb.Properties) error {
	p = p.Clone()
	p["threadcount"] = strconv.Itoa(loadClients)
	db, err := s.db(p)
	if err != nil {
		return err
	}
	if _, err := ycsb.Load(ctx, ycsb.Config{DB: db, Name: "load", Properties: p}); err != nil {
		return fmt.Errorf("load: %w", err)
	}
	return nil
}

// start starts one process with the environment of this one, and appends its output to a file. It dies with this process.
func (s *system) start(logPath, binary string, args ...string) error {
	cmd := exec.Command(binary, args...)
	cmd.Env = append(os.Environ(), s.env...)
	p, err := harness.StartCmd(binary, logPath, cmd)
	if err == nil {
		s.procs = append(s.procs, p)
	}
	return err
}

// wait repeats try for up to two minutes; the system is closed if it never succeeds.
func (s *system) wait(ctx context.Context, try func(context.Context) error) error {
	if err := workload.Until(ctx, 2*time.Minute, try); err != nil {
		return errors.Join(fmt.Errorf("%s did not become ready: %w", s.name, err), s.close())
	}
	return nil
}

func (s *system) close() error {
	var errs []error
	for _, c := range s.closers {
		errs = append(errs, c())
	}
	for _, p := range s.procs {
		p.Kill()
	}
	s.closers, s.procs = nil, nil
	return errors.Join(errs...)
}

// use is the CPU time that all processes have spent, and the memory that they hold.
func (s *system) use() (cpu time.Duration, rss uint64, err error) {
	for _, p := range s.procs {
		c, r, err := processUse(p.Pid())
		if err != nil {
			return 0, 0, fmt.Errorf("%s has ended: %w", s.name, err)
		}
		cpu, rss = cpu+c, rss+r
	}
	return cpu, rss, nil
}

func processUse(pid int) (cpu time.Duration, rss uint64, err error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return 0, 0, err
	}
	stat, statErr := p.Stat()
	status, err := p.NewStatus()
	return time.Duration(stat.CPUTime() * float64(time.Second)), status.VmRSS, errors.Join(statErr, err)
}

// sumOver adds up a figure of all processes of a system. read returns the file in /proc that has the figure.
func sumOver[T any](s *system, read func(procfs.Proc) (T, error), figure func(T) uint64) (sum uint64, err error) {
	for _, p := range s.procs {
		var file T
		proc, err := procfs.NewProc(p.Pid())
		if err == nil {
			file, err = read(proc)
		}
		if err != nil {
			return 0, fmt.Errorf("read the accounts of a process of %s: %w", s.name, err)
		}
		sum += figure(file)
	}
	return sum, nil
}

// anonymous is the resident memory of all processes that is no mapped file.
func (s *system) anonymous() (uint64, error) {
	return sumOver(s, procfs.Proc.NewStatus, func(st procfs.ProcStatus) uint64 { return st.RssAnon })
}

// diskRead returns the bytes that all processes have read from the disk, also through mapped files.
func (s *system) diskRead() (uint64, error) {
	return sumOver(s, procfs.Proc.IO, func(io procfs.ProcIO) uint64 { return io.ReadBytes })
}

// proportional returns the memory that so many copies of the system would use. It counts a page that processes share only once.
func (s *system) proportional(copies float64) (uint64, error) {
	return sumOver(s, procfs.Proc.ProcSMapsRollup, func(m procfs.ProcSMapsRollup) uint64 {
		return m.Pss + uint64((copies-1)*float64(m.PrivateClean+m.PrivateDirty))
	})
}

// metric is the sum of one metric over all nodes. The name includes the labels, if the metric has any.
func (s *system) metric(ctx context.Context, name string) (sum float64, err error) {
	for _, addr := range s.http {
		text, err := harness.Fetch(ctx, "http://"+addr+"/metrics")
		if err != nil {
			return 0, err
		}
		v, ok := harness.ParseMetrics(text)[name]
		if !ok {
			return 0, fmt.Errorf("node at %s has no metric %s", addr, name)
		}
		sum += v
	}
	return sum, nil
}

// profile writes a CPU profile of each node.
func (s *system) profile(ctx context.Context, dir, name string, d time.Duration) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	var nodes errgroup.Group
	for i, addr := range s.http {
		nodes.Go(func() error {
			profile, err := harness.Fetch(ctx, fmt.Sprintf("http://%s/debug/pprof/profile?seconds=%.0f", addr, max(1, d.Seconds())))
			if err != nil {
				return err
			}
			return os.WriteFile(filepath.Join(dir, fmt.Sprintf("%s-%d.pprof", name, i)), []byte(profile), 0o644)
		})
	}
	return nodes.Wait()
}

// ownCPU is the CPU time of this process: the clients'.
func ownCPU() time.Duration {
	cpu, _, err := processUse(os.Getpid())
	if err != nil {
		return 0
	}
	return cpu
}

func freePorts(n int) ([]string, error) {
	var out []string
	for range n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer l.Close() // held until all are known, so that none comes twice
		out = append(out, l.Addr().String())
	}
	return out, nil
}

// contender is a system that run measures. What it promises is printed with its figures, which mean little without it.
type contender struct {
	name, title string
	pkg         string // of its server, as this module names it
	module      string // whose version is the system's
	// further says that the system is measured on --peer-only and --peer-repeats.
	further                     bool
	setup, writes, reads, scans string // scans is "" if it has none
}

func contenders() []contender {
	const synced = "a majority has synced it to the Raft log, and "
	return []contender{
		{name: "etcd", title: "etcd", pkg: "./etcdnode", module: "go.etcd.io/etcd/server/v3",
			setup:  "its defaults, one Raft group; clientv3, which spreads calls over the members; keeps every revision",
			writes: synced + "the member that was asked has applied it",
			reads:  "linearizable, by ReadIndex",
			scans:  "of one revision"},
		{name: "shardd", title: "Shardd",
			setup:  "its defaults and its Go client",
			writes: synced + "the leader has applied it",
			reads:  "linearizable, by the leader's lease, else by ReadIndex",
			scans:  "of one state"},
		{name: "nats", title: "NATS KV", pkg: "github.com/nats-io/nats-server/v2", module: "github.com/nats-io/nats-server/v2", further: true,
			setup: "a bucket for each shard, three replicas, file storage, `sync_interval: always` (the default syncs every two " +
				"minutes); nats.go, connected to each bucket's leader",
			writes: synced + "the leader has stored it",
			reads: "**not linearizable**: a replica answers a direct get from what it has, and NATS does not promise that a client " +
				"reads its own writes"},
		{name: "dragonboat", title: "dragonboat", pkg: "./dragonboatnode", module: "github.com/lni/dragonboat/v4", further: true,
			setup: "a library, here with one Raft log for all shards (its default of 16 syncs more often), a state machine on Pebble " +
				"and a pipelined TCP protocol to each shard's leader; fixed shards, no versions of keys, no detection of repeated writes",
			writes: synced + "the node that was asked has applied it",
			reads:  "linearizable, by ReadIndex",
			scans:  "shard by shard"},
	}
}

// contenderOf returns one without a name if there is none.
func contenderOf(name string) contender {
	for _, c := range contenders() {
		if c.name == name {
			return c
		}
	}
	return contender{}
}

// start starts three servers, with shards over the records of load.
func (c contender) start(ctx context.Context, binary, dir string, cfg config, load ycsb.Properties) (*system, error) {
	splits, err := ycsb.Splits(load, cfg.Shards)
	if err != nil {
		return nil, err
	}
	switch c.name {
	case "etcd":
		return startEtcd(ctx, binary, dir)
	case "shardd":
		return sharddCluster{binary: binary, dir: dir, splits: splits, flags: cfg.Flags}.start(ctx)
	case "nats":
		return startNATS(ctx, binary, dir, splits)
	case "dragonboat":
		return startDragonboat(ctx, binary, dir, splits, cfg.DragonboatFlags)
	default:
		return nil, fmt.Errorf("there is no system %q", c.name)
	}
}

// shardOf is the number of the range that holds a key; splits are the first keys of all ranges but the first, ascending.
func shardOf(splits [][]byte, key []byte) int {
	return sort.Search(len(splits), func(i int) bool { return bytes.Compare(splits[i], key) > 0 })
}

// settle waits until the servers are nearly idle, so that their compactions do not slow down the turn of another system. It returns
// the CPU time that they have used by then.
func (s *system) settle(ctx context.Context) (time.Duration, error) {
	const step, limit = 200 * time.Millisecond, time.Minute
	cpu, _, err := s.use()
	for waited := time.Duration(0); err == nil && !s.background; waited += step {
		if waited >= limit {
			note("%s is still busy %s after its turn", s.name, limit)
			break
		}
		if !ctxutil.Sleep(ctx, step) {
			return 0, ctx.Err()
		}
		before := cpu
		if cpu, _, err = s.use(); cpu-before <= step/10 {
			break
		}
	}
	return cpu, err
}
