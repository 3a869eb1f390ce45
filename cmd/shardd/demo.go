package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/userfile"
	"github.com/shardd/shardd/node"
)

type demoFlags struct {
	nodes    int
	shards   int
	workload string
	records  int64
	threads  int
	duration time.Duration
	exit     bool
	dataDir  string
	logLevel string

	etcdListen  string
	tlsMode     string
	noBenchmark bool
}

// demoKeyspace is the keyspace that the etcd port of the demo serves.
const demoKeyspace = "demo"

func newDemo() *cobra.Command {
	var f demoFlags
	c := &cobra.Command{
		Use:   "demo",
		Short: "Run a cluster in this process, benchmark it, and keep serving until Ctrl-C",
		Long: `Run a cluster in this process. The nodes use real loopback connections and real files, and every write is synced to
disk on a majority of them. The demo loads YCSB records, runs a workload and prints a summary. It then removes a replica
from one node and adds it again. After that it keeps serving until Ctrl-C, so that you can try shardctl.

With --etcd-listen, the first node serves etcd's API at that address, with a keyspace called demo. The demo then skips
the benchmark, unless you also pass --workload, --records, --threads or --duration.

By default the data is stored in a temporary directory that is removed on exit. With --data-dir, the data is kept and the
next demo reuses it. The exit code is 1 if an operation failed.`,
		Example: `  shardd demo
  shardd demo --etcd-listen 127.0.0.1:2379
  shardd demo --exit --duration 10s --workload b
  shardd demo --nodes 5 --shards 128 --data-dir demo-data`,
		RunE: func(c *cobra.Command, _ []string) error {
			f.noBenchmark = f.etcdListen != "" && !slices.ContainsFunc([]string{"workload", "records", "threads", "duration"}, c.Flags().Changed)
			return f.run(c.Context(), c.OutOrStdout(), c.ErrOrStderr())
		},
	}
	fl := c.Flags()
	fl.SortFlags = false
	fl.IntVar(&f.nodes, "nodes", 3, "number of nodes in the cluster")
	fl.IntVar(&f.shards, "shards", 16, "number of shards that the records are divided into")
	fl.StringVar(&f.workload, "workload", "a", "YCSB core workload, a to f")
	fl.Int64Var(&f.records, "records", 50000, "number of 1 KB records to load")
	fl.IntVar(&f.threads, "threads", 64, "number of concurrent clients")
	fl.DurationVar(&f.duration, "duration", 10*time.Second, "how long to run the workload")
	fl.StringVar(&f.etcdListen, "etcd-listen", "", "host:port at which to serve etcd's API, such as 127.0.0.1:2379")
	fl.StringVar(&f.tlsMode, "tls-mode", "auto", "off lets --etcd-listen serve other machines, all of which then have full access")
	fl.BoolVar(&f.exit, "exit", false, "exit after the summary instead of continuing to serve")
	fl.Var(userfile.PathFlag{To: &f.dataDir}, "data-dir", "directory in which to keep the data (default: a temporary directory)")
	fl.StringVar(&f.logLevel, "log-level", "error",
		"lowest level that the nodes log to standard error: debug, info, warn or error")
	return c
}

func (f *demoFlags) properties() (ycsb.Properties, error) {
	p, err := ycsb.Workload(f.workload)
	if err != nil {
		return nil, cli.Usagef("--workload: %w", err)
	}
	for k, v := range map[string]string{
		"recordcount": fmt.Sprint(f.records), "threadcount": fmt.Sprint(f.threads), "operationcount": "0",
		"maxexecutiontime": f.duration.String(),
	} {
		if err := p.Set(k, v); err != nil {
			return nil, cli.Usagef("%w", err)
		}
	}
	if err := p.Validate(); err != nil {
		return nil, cli.Usagef("%w", err)
	}
	return p, nil
}

func (f *demoFlags) check() error {
	switch _, _, badAddress := net.SplitHostPort(f.etcdListen); {
	case f.etcdListen != "" && badAddress != nil:
		return cli.Usagef("--etcd-listen %s: want host:port, such as 127.0.0.1:2379", f.etcdListen)
	case f.tlsMode != "auto" && f.tlsMode != "off":
		return cli.Usagef("--tls-mode %s: want auto or off, because the demo has no certificates", f.tlsMode)
	case f.tlsMode != "off" && config.BeyondLoopback(f.etcdListen):
		return cli.Usagef("--etcd-listen %s: the demo has no certificates, but other machines could reach this address: "+
			"use 127.0.0.1; to serve anyone who can connect, add --tls-mode off", f.etcdListen)
	case f.nodes < 1 || f.nodes > 9:
		return cli.Usagef("--nodes %d: want 1 to 9", f.nodes)
	case f.shards < 1 || f.shards > 4096:
		return cli.Usagef("--shards %d: want 1 to 4096", f.shards)
	case f.duration <= 0:
		return cli.Usagef("--duration %s: want more than 0", f.duration)
	case new(slog.Level).UnmarshalText([]byte(f.logLevel)) != nil:
		return cli.Usagef("--log-level %s: want debug, info, warn or error", f.logLevel)
	}
	return nil
}

func (f *demoFlags) run(ctx context.Context, out, errOut io.Writer) (err error) {
	if err := f.check(); err != nil {
		return err
	}
	props, err := f.properties()
	if err != nil {
		return err
	}
	splits, err := ycsb.Splits(props, f.shards)
	if err != nil {
		return cli.Usagef("--shards: %w", err)
	}
	dir := f.dataDir
	if dir == "" {
		if dir, err = os.MkdirTemp("", "shardd-demo-"); err != nil {
			return fmt.Errorf("create the data directory: %w", err)
		}
		defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	}
	log, flush := cli.Logger(errOut, "text", f.logLevel)
	defer flush()
	defer limitMemory(&config.Config{GCPercent: defaults.GCPercent, GCSlack: 256 << 20}, log, nil)()

	cluster, err := newDemoCluster(ctx, dir, f.nodes, f.etcdListen, log)
	if err != nil {
		return err
	}
	ctx = cluster.start()
	defer func() { err = errors.Join(err, cluster.stop()) }()
	fmt.Fprintf(out, "%d nodes in this process, data in %s\n", len(cluster.nodes), dir)
	fmt.Fprintf(out, "Watch them in a browser: %s\n", cluster.nodes[0].ConsoleURL())
	a, err := admin.Open(cluster.addrs())
	if err != nil {
		return err
	}
	defer a.Close()
	if err := cluster.init(ctx, out, a, splits); err != nil {
		return err
	}
	if f.etcdListen != "" {
		if err := cluster.createKeyspace(ctx, out, a); err != nil {
			return fmt.Errorf("create the keyspace: %w", err)
		}
	}
	if !f.noBenchmark {
		if err := f.benchmark(ctx, out, cluster, a, props); err != nil {
			return err
		}
	}
	if f.exit {
		return nil
	}
	f.next(out, cluster.addrs(), cluster.nodes[0].EtcdAddr())
	fmt.Fprintf(out, "The web console: %s\n", cluster.nodes[0].ConsoleURL())
	<-ctx.Done()
	fmt.Fprintln(out, "stopping")
	return nil // a node that failed is in what cluster.stop returns
}

// benchmark runs the workload, and then moves a replica.
func (f *demoFlags) benchmark(ctx context.Context, out io.Writer, cluster *demoCluster, a *admin.Client, props ycsb.Properties) error {
	report, err := f.measure(ctx, out, cluster.addrs(), props)
	if errors.Is(context.Cause(ctx), context.Canceled) {
		return cli.Fail(cli.ExitFailed, "", "interrupted before the workload was done")
	}
	if err != nil {
		return err
	}
	if report.Total.ErrorCount > 0 {
		return cli.Fail(cli.ExitFailed, "", "%d of %d operations failed", report.Total.ErrorCount,
			report.Total.Count+report.Total.ErrorCount)
	}
	if err := cluster.move(ctx, out, a); err != nil {
		return fmt.Errorf("move a replica: %w", err)
	}
	return nil
}

// measure loads the records and runs the workload, with a line per second.
func (f *demoFlags) measure(ctx context.Context, out io.Writer, addrs []string,
	p ycsb.Properties) (*ycsb.Report, error) {
	db, err := client.Open(ctx, addrs)
	if err != nil {
		return nil, fmt.Errorf("connect to the demo's own cluster: %w", err)
	}
	defer db.Close()
	store, err := ycsb.NewClient(db, p)
	if err != nil {
		return nil, err
	}
	cfg := ycsb.Config{DB: store, Name: f.workload, Properties: p, Status: func(s ycsb.Status) { fmt.Fprintln(out, s) }}
	name := strings.ToUpper(f.workload)
	fmt.Fprintf(out, "Loading %d records, %d clients\n", f.records, f.threads)
	loaded, err := ycsb.Load(ctx, cfg)
	if err != nil {
		return nil, fmt.Errorf("load: %w", err)
	}
	fmt.Fprintf(out, "loaded in %.1f s: %.0f inserts/s\n\n", loaded.Seconds, loaded.Total.OpsPerSec)
	fmt.Fprintf(out, "Running YCSB %s for %s, %d clients\n", name, f.duration, f.threads)
	report, err := ycsb.Run(ctx, cfg)
	if err != nil {
		return nil, fmt.Errorf("run: %w", err)
	}
	fmt.Fprintf(out, "\nYCSB %s: %.0f operations/s, %d errors\n", name, report.Total.OpsPerSec, report.Total.ErrorCount)
	return report, report.WriteText(out)
}

// next prints what to try on the cluster, as it can be pasted.
func (f *demoFlags) next(out io.Writer, addrs []string, etcdAddr string) {
	ctl := "shardctl"
	exe, err := os.Executable()
	if err == nil {
		switch beside := filepath.Join(filepath.Dir(exe), "shardctl"); {
		case strings.Contains(exe, "go-build"): // `go run`
			ctl = "go run ./cmd/shardctl"
		case exists(beside):
			ctl = beside
		}
	}
	fmt.Fprint(out, "\nThe cluster keeps serving until you press Ctrl-C. Try these commands in another terminal:\n\n")
	if etcdAddr != "" {
		fmt.Fprintf(out, `  export ETCDCTL_ENDPOINTS=%s
  etcdctl put hello world
  etcdctl get hello
  %s --endpoints %s keyspace show %s

`, etcdAddr, ctl, addrs[0], demoKeyspace)
	}
	if f.noBenchmark {
		return
	}
	fmt.Fprintf(out, `  export SHARDCTL_ENDPOINTS=%[1]s
  %[2]s status
  %[2]s shards list
  %[2]s put hello world
  %[2]s get hello
  %[2]s scan user --prefix --limit 3 --keys-only
  %[2]s verify --wait
  %[2]s nodes drain n2 --wait
  %[2]s bench ycsb run --workload b --records %[3]d --threads 64 --duration 10s

`, strings.Join(addrs, ","), ctl, f.records)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// demoCluster is a few nodes in this process. start and stop are called once each, in this order.
type demoCluster struct {
	nodes  []*node.Node
	ctx    context.Context
	cancel context.CancelCauseFunc
	wg     sync.WaitGroup

	mu struct {
		sync.Mutex
		errs []error
	}
}

// errAsked is why the nodes stop when nothing went wrong.
var errAsked = errors.New("asked to stop")

// demoFile remembers the addresses of a demo that keeps its data: its nodes find each other by them.
const demoFile = "demo.json"

type demoState struct {
	Nodes []string `json:"nodes"`
}

// newDemoCluster opens the nodes; they run from start on, until ctx ends or one of them fails.
func newDemoCluster(ctx context.Context, dir string, count int, etcdListen string, log *slog.Logger) (*demoCluster, error) {
	var st demoState
	path := filepath.Join(dir, demoFile)
	b, err := userfile.Read(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		// The demo would load and rearrange a real cluster that it finds there.
		if found, _ := fs.Glob(os.DirFS(dir), "node[1-9]/*"); len(found) > 0 {
			return nil, cli.Usagef("%s has files, but %s is missing, so they may not be a demo's: give another --data-dir",
				filepath.Join(dir, filepath.Dir(found[0])), path)
		}
		if err := errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(path, []byte("{}\n"), 0o644)); err != nil { // a failed start leaves files
			return nil, err
		}
	case err != nil:
		return nil, err
	default:
		if err := json.Unmarshal(b, &st); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		if len(st.Nodes) > 0 && len(st.Nodes) != count {
			return nil, cli.Usagef("%s holds a demo of %d nodes: give --nodes %[2]d or another --data-dir", dir, len(st.Nodes))
		}
	}
	d := &demoCluster{}
	d.ctx, d.cancel = context.WithCancelCause(ctx)
	for i := range count {
		listen := "127.0.0.1:0"
		if len(st.Nodes) > 0 {
			listen = st.Nodes[i]
		}
		var etcd node.Etcd
		if i == 0 && etcdListen != "" {
			etcd = node.Etcd{Listen: etcdListen, Keyspace: demoKeyspace}
		}
		n, err := node.New(node.Config{
			DataDir: filepath.Join(dir, fmt.Sprintf("node%d", i+1)), Listen: listen, HTTP: "127.0.0.1:0", Logger: log,
			Version: cli.ReadVersion().String(), StopTimeout: 5 * time.Second,
			MaxFiles: node.FileLimit() / count,
			Settings: node.Settings{CacheBytes: 64 << 20, MemTableBytes: 32 << 20, EntryCacheBytes: 32 << 20,
				RowCacheBytes: 16 << 20, NoBalance: true}, // the demo moves replicas itself
			Etcd: etcd, Fatal: d.fatal,
			TLS: node.TLS{Mode: "off"}, // demoFlags.check has looked at the only address that the user chooses
		})
		if err != nil {
			return nil, errors.Join(startError(err), d.abandon())
		}
		d.nodes = append(d.nodes, n)
	}
	if b, err = json.Marshal(demoState{Nodes: d.addrs()}); err == nil {
		err = os.WriteFile(path, append(b, '\n'), 0o644)
	}
	if err != nil {
		return nil, errors.Join(err, d.abandon())
	}
	return d, nil
}

// start runs all nodes. The context that it returns ends with that of newDemoCluster or with the first node that fails.
func (d *demoCluster) start() context.Context {
	for _, n := range d.nodes {
		d.wg.Go(func() {
			if err := n.Run(d.ctx); err != nil && !errors.Is(err, context.Canceled) {
				d.fatal(startError(err))
			}
		})
	}
	return d.ctx
}

// abandon closes nodes that were opened and never run.
func (d *demoCluster) abandon() error {
	d.cancel(errAsked)
	d.start()
	return d.stop()
}

func (d *demoCluster) fatal(err error) {
	d.mu.Lock()
	d.mu.errs = append(d.mu.errs, err)
	d.mu.Unlock()
	d.cancel(err)
}

// stop ends all nodes gracefully and returns what went wrong with any.
func (d *demoCluster) stop() error {
	d.cancel(errAsked)
	d.wg.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	return errors.Join(d.mu.errs...)
}

func (d *demoCluster) addrs() []string {
	var out []string
	for _, n := range d.nodes {
		out = append(out, n.Addr())
	}
	return out
}

// init makes the cluster, or finds the one that the directory holds, and waits until every shard has a leader.
func (d *demoCluster) init(ctx context.Context, out io.Writer, a *admin.Client, splits [][]byte) error {
	from := time.Now()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	r, err := a.Init(ctx, d.addrs(), splits)
	if err != nil {
		return fmt.Errorf("create the cluster: %w", err)
	}
	var last error
	for {
		st, err := a.ClusterStatus(ctx)
		switch {
		case err == nil && st.GetShards() > 0 && st.GetShardsCreating() == 0 && st.GetShardsWithoutLeader() == 0:
			verb := "made"
			if r.GetExisted() {
				verb = "reopened"
			}
			fmt.Fprintf(out, "Cluster %s %s in %.1f s: %d shards with %d replicas each, plus the meta shard\n\n",
				r.GetClusterId(), verb, time.Since(from).Seconds(), st.GetShards()-1, len(d.nodes))
			for _, n := range st.GetNodes() {
				fmt.Fprintf(out, "  n%d  %-21s  http://%s/metrics\n", n.GetNodeId(), n.GetAddress(), n.GetHttpAddress())
			}
			fmt.Fprintln(out)
			return nil
		case err == nil:
			last = fmt.Errorf("%d of %d shards have no leader, and %d are still being created",
				st.GetShardsWithoutLeader(), st.GetShards(), st.GetShardsCreating())
		case ctx.Err() == nil:
			last = err
		}
		if !ctxutil.Sleep(ctx, 50*time.Millisecond) {
			return fmt.Errorf("the cluster did not come up: %w", errors.Join(last, context.Cause(ctx)))
		}
	}
}

// createKeyspace creates the keyspace of the etcd port, unless an earlier demo has left it in the directory.
func (d *demoCluster) createKeyspace(ctx context.Context, out io.Writer, a *admin.Client) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	_, err := a.DescribeKeyspace(ctx, demoKeyspace)
	if errors.Is(err, admin.ErrNotFound) {
		_, err = a.CreateKeyspace(ctx, &sharddv1.CreateKeyspaceRequest{
			Name: demoKeyspace, QuotaBytes: defaults.KeyspaceQuota, HistoryAgeMs: defaults.KeyspaceHistoryAge.Milliseconds(),
		})
	}
	if err == nil {
		fmt.Fprintf(out, "Keyspace %s serves etcd's API at %s\n", demoKeyspace, d.nodes[0].EtcdAddr())
	}
	return err
}

// demoShard is the shard whose replica the demo takes away and gives back: the first of the user's.
const demoShard = 2

// move shows that shards move: the last node loses its replica of a shard and gets a new one by snapshot. All nodes of
// the demo hold all shards, so there is no other node that the replica could go to.
func (d *demoCluster) move(ctx context.Context, out io.Writer, a *admin.Client) error {
	if len(d.nodes) < 2 {
		return nil
	}
	nodes, err := a.ListNodes(ctx)
	if err != nil {
		return err
	}
	last := nodes[len(nodes)-1].GetNodeId()
	fmt.Fprintf(out, "\nMoving: n%d drops its replica of s%d and receives a new copy\n", last, demoShard)
	for _, spec := range []*sharddv1.JobSpec{
		{Kind: admin.KindRemoveReplica, ShardId: demoShard, FromNode: last},
		{Kind: admin.KindAddReplica, ShardId: demoShard, ToNode: last},
	} {
		if err := demoJob(ctx, out, a, spec); err != nil {
			return fmt.Errorf("%s of s%d: %w", spec.GetKind(), demoShard, err)
		}
	}
	return nil
}

// demoJob runs a job to its end and prints its steps as they are done.
func demoJob(ctx context.Context, out io.Writer, a *admin.Client, spec *sharddv1.JobSpec) error {
	j, err := a.StartJob(ctx, spec, false)
	if err != nil {
		return err
	}
	from, printed := time.Now(), map[string]bool{}
	for {
		for _, s := range j.GetSteps() {
			if s.GetState() != "done" || printed[s.GetName()] {
				continue
			}
			printed[s.GetName()] = true
			line := s.GetName()
			if n := s.GetBytesDone(); n > 0 {
				line += ", " + cli.Bytes(n)
			}
			fmt.Fprintf(out, "  %4.1f s  %s\n", time.Since(from).Seconds(), line)
		}
		if admin.Ended(j) {
			if j.GetState() != admin.JobDone {
				return fmt.Errorf("job j%d %s: %s", j.GetJobId(), j.GetState(), j.GetError())
			}
			return nil
		}
		if !ctxutil.Sleep(ctx, 50*time.Millisecond) {
			return context.Cause(ctx)
		}
		if j, err = a.GetJob(ctx, j.GetJobId()); err != nil {
			return err
		}
	}
}
