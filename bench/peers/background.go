package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/sysinfo"
)

// What background work costs a foreground of gets and puts at half its peak rate, and what yielding costs a long list. The cluster has
// four nodes, so that replicas can move.

type backgroundConfig struct {
	priorityConfig
	Only     []string
	Records  int
	SlowDisk bool
}

const (
	smallValue, largeValue = 100, 1 << 10
	// A slow disk is like the smallest general-purpose volume of a cloud.
	slowDiskBytes, slowDiskOperations = 125_000_000, 3000
)

func backgroundLoads() []string {
	return []string{"list", "scans", "backup", "snapshots", "archive", "import", "reclaim", "flushes"}
}

func backgroundCommand() *cobra.Command {
	cfg := backgroundConfig{priorityConfig: priorityConfig{Shards: 12}}
	c := &cobra.Command{Use: "background", Short: "Gets and puts beside each kind of background work", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cfg.Repeats < 1 || cfg.Records < cfg.Shards || cfg.Duration <= 0 {
				return errors.New("--repeats and --duration must be above 0, and --records at least 12")
			}
			if err := checkNames("--only", cfg.Only, backgroundLoads()); err != nil {
				return err
			}
			debug.SetGCPercent(800)
			ctx := cmd.Context()
			return cfg.Programs.withShardd(ctx, cfg.Work, func(binary, work string) error { return runBackground(ctx, cfg, binary, work) })
		}}
	c.AddCommand(scannerCommand())
	f := c.Flags()
	f.StringSliceVar(&cfg.Only, "only", backgroundLoads(), "the work to measure")
	f.IntVar(&cfg.Records, "records", 200_000, "records of 1 KiB")
	f.BoolVar(&cfg.SlowDisk, "slow-disk", false, "limit each node to 125 MB/s and 3,000 IOPS")
	f.IntVar(&cfg.Repeats, "repeats", 3, "alternating repeats")
	f.DurationVar(&cfg.Duration, "duration", 4*time.Second, "measured time of a repeat")
	f.DurationVar(&cfg.Warmup, "warmup", time.Second, "time for which the load runs beside the work before each measurement")
	f.StringVar(&cfg.Shardctl, "shardctl", "shardctl", "path of the shardctl binary that imports")
	f.StringArrayVar(&cfg.Flags, "shardd-flag", nil, "an extra flag of shardd start; repeatable")
	cfg.Programs.sharddFlag(c)
	workFlag(c, &cfg.Work)
	return c
}

// backgroundRun is a loaded cluster.
type backgroundRun struct {
	*system
	cfg     backgroundConfig
	text    []byte
	backups atomic.Int64
}

// withBackgroundRun starts and loads a cluster, and ends it after f.
func withBackgroundRun(ctx context.Context, cfg backgroundConfig, binary, dir string, f func(*backgroundRun) error) (err error) {
	r, backups := &backgroundRun{cfg: cfg, text: randomText(4 << 20)}, filepath.Join(dir, "backups")
	cluster := sharddCluster{binary: binary, dir: dir, flags: append([]string{"--balance=false", "--backup-dir", backups}, cfg.Flags...)}
	for i := 1; i < cfg.Shards; i++ {
		cluster.splits = append(cluster.splits, fmt.Appendf(nil, "%04d", i))
	}
	cluster.ports, err = freePorts(8)
	if err := errors.Join(err, os.MkdirAll(backups, 0o755)); err != nil {
		return err
	}
	if r.system, err = cluster.start(ctx); err != nil {
		return err
	}
	var groups []*harness.Cgroup
	defer func() {
		err = errors.Join(err, r.close())
		for _, g := range groups {
			err = errors.Join(err, g.Remove())
		}
	}()
	if err := r.write(ctx, 1); err != nil {
		return err
	}
	for i := 0; cfg.SlowDisk && i < len(r.procs); i++ {
		g, err := harness.NewDiskCgroup(fmt.Sprint("shardd-peers-", r.procs[i].Pid()), dir, slowDiskBytes, slowDiskOperations)
		if err != nil {
			return err
		}
		groups = append(groups, g)
		if err := g.Add(r.procs[i]); err != nil {
			return err
		}
	}
	return f(r)
}

func rowKey(shard, row int) []byte { return fmt.Appendf(nil, "%04d/row/%06d", shard, row) }

func (r *backgroundRun) value(size int) []byte { return r.text[rand.IntN(len(r.text)-size):][:size] }

// write stores every n-th record, and waits until the nodes are idle.
func (r *backgroundRun) write(ctx context.Context, n int) error {
	var shards errgroup.Group
	rows := r.cfg.Records / r.cfg.Shards
	for shard := range r.cfg.Shards {
		shards.Go(func() (err error) {
			for row := 0; row < rows && err == nil; {
				puts := new(client.Batch)
				for end := min(row+100*n, rows); row < end; row += n {
					puts.Put(rowKey(shard, row), r.value(largeValue))
				}
				_, err = r.shardd.All().Batch(ctx, puts)
			}
			return err
		})
	}
	if err := shards.Wait(); err != nil {
		return fmt.Errorf("load: %w", err)
	}
	_, err := r.settle(ctx)
	return err
}

// mixedTurn has the gets and the puts of one measurement.
type mixedTurn struct{ gets, puts putRecorder }

// operate makes a get or a put. Small puts leave the records alone. The latency counts from the call, because the error of a timer is
// larger than a whole get.
func (r *backgroundRun) operate(ctx context.Context, putBytes int, turn *mixedTurn) {
	ctx = context.WithoutCancel(ctx) // or all calls would share one lock
	shard, row := rand.IntN(r.cfg.Shards), rand.IntN(r.cfg.Records/r.cfg.Shards)
	rec, began := &turn.puts, time.Now()
	var err error
	switch {
	case rand.IntN(2) == 0:
		rec = &turn.gets
		_, err = r.shardd.All().Get(ctx, rowKey(shard, row))
	case putBytes == largeValue:
		_, err = r.shardd.All().Put(ctx, rowKey(shard, row), r.value(putBytes))
	default:
		_, err = r.shardd.All().Put(ctx, fmt.Appendf(nil, "%04d/%d", shard, row%500), r.value(putBytes))
	}
	took := time.Since(began)
	rec.mu.Lock()
	defer rec.mu.Unlock()
	rec.turn.latencies = append(rec.turn.latencies, took)
	if err != nil {
		rec.turn.refused++
	}
}

// peak returns the operations a second of 256 clients that never pause.
func (r *backgroundRun) peak(ctx context.Context, putBytes int) float64 {
	var turn mixedTurn
	var clients sync.WaitGroup
	for range 256 {
		clients.Go(func() {
			for began := time.Now(); time.Since(began) < r.cfg.Duration && ctx.Err() == nil; {
				r.operate(ctx, putBytes, &turn)
			}
		})
	}
	clients.Wait()
	return turn.gets.result(r.cfg.Duration).goodput() + turn.puts.result(r.cfg.Duration).goodput()
}

func (r *backgroundRun) offer(ctx context.Context, rate float64, putBytes int, d time.Duration) (gets, puts putTurn) {
	var turn mixedTurn
	atRate(ctx, time.Now(), rate, d, func(time.Time) { r.operate(ctx, putBytes, &turn) })
	return turn.gets.result(d), turn.puts.result(d)
}

func runBackground(ctx context.Context, cfg backgroundConfig, binary, work string) error {
	return withBackgroundRun(ctx, cfg, binary, filepath.Join(work, "paced"), func(r *backgroundRun) error {
		fmt.Printf("%s. Four nodes, %d records of 1 KiB, and equal numbers of gets and puts. Medians and ranges of %d alternating "+
			"repeats of %s.\n\n", sysinfo.DescribeMachine(), cfg.Records, cfg.Repeats, cfg.Duration)
		if slices.Contains(cfg.Only, "list") {
			cfg.Flags = append(slices.Clip(cfg.Flags), "--admission=false")
			err := withBackgroundRun(ctx, cfg, binary, filepath.Join(work, "unpaced"), func(unpaced *backgroundRun) error {
				return r.compareLists(ctx, unpaced)
			})
			if err != nil || len(cfg.Only) == 1 {
				return err
			}
		}
		rate := r.peak(ctx, smallValue) / 2
		fmt.Println("| work | ops/s | p99 of gets, ms | of that alone | p90 of puts | p99 | of that alone | failed |")
		fmt.Println("|---|--:|--:|--:|--:|--:|--:|--:|")
		for _, name := range backgroundLoads()[1:] {
			if !slices.Contains(cfg.Only, name) {
				continue
			}
			if err := r.measure(ctx, name, rate); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
		return nil
	})
}

// compareLists scans both clusters in turns, beside a load that takes about half of the CPU time.
func (r *backgroundRun) compareLists(ctx context.Context, unpaced *backgroundRun) error {
	rate, busy := 1000.0, 0.5
	for range 4 {
		rate *= 0.5 / busy
		before, _, beforeErr := r.use()
		before += ownCPU()
		r.offer(ctx, rate, smallValue, time.Second)
		after, _, err := r.use()
		if err := errors.Join(beforeErr, err); err != nil {
			return err
		}
		busy = max((after+ownCPU()-before).Seconds()/float64(runtime.NumCPU()), 0.05)
	}
	var speeds [2][]float64
	for range r.cfg.Repeats {
		for i, side := range []*backgroundRun{r, unpaced} {
			read, stop, err := startScans(ctx, 1, side.endpoints)
			if err != nil {
				return err
			}
			side.offer(ctx, rate, smallValue, r.cfg.Warmup)
			before := read()
			side.offer(ctx, rate, smallValue, r.cfg.Duration)
			speeds[i] = append(speeds[i], float64(read()-before)/(1<<20)/r.cfg.Duration.Seconds())
			if err := stop(); err != nil {
				return err
			}
		}
	}
	fmt.Printf("Beside %.0f operations a second, which take %.0f %% of the CPU, a list reads %.0f MiB/s. It takes %s of its time "+
		"without pacing.\n\n", rate, 100*busy, median(speeds[0]), ratioOf(speeds[1], speeds[0]).inWords())
	return nil
}

// measure prints the row of one kind of work. Flushes come from the load itself. Their row therefore compares large puts at half
// their peak with small puts at the same rate, which cause few flushes.
func (r *backgroundRun) measure(ctx context.Context, name string, rate float64) error {
	putBytes := smallValue
	if name == "flushes" {
		putBytes = largeValue
		rate = r.peak(ctx, putBytes) / 2
	}
	length := r.cfg.Duration
	if name == "reclaim" { // a pass has several steps
		length *= 3
	}
	var gets, puts [2]putRow // alone, and beside the work
	turn := func(i, putBytes int) {
		g, p := r.offer(ctx, rate, putBytes, length)
		gets[i].turns, puts[i].turns = append(gets[i].turns, g), append(puts[i].turns, p)
	}
	for range r.cfg.Repeats {
		if _, err := r.settle(ctx); err != nil {
			return err
		}
		turn(0, smallValue)
		err := r.beside(ctx, name, func() {
			r.offer(ctx, rate, putBytes, r.cfg.Warmup)
			turn(1, putBytes)
		})
		if err != nil {
			return err
		}
	}
	tail := func(rows [2]putRow) string {
		p99 := func(t putTurn) float64 { return t.percentile(99) }
		return fmt.Sprintf("%.1f | %s", rows[1].median(p99), ratioOf(values(rows[1].turns, p99), values(rows[0].turns, p99)).inWords())
	}
	failed := total(slices.Concat(gets[1].turns, puts[1].turns), func(t putTurn) float64 { return t.refused })
	fmt.Printf("| %s | %.0f | %s | %.1f | %s | %.0f |\n", name, rate, tail(gets), puts[1].percentile(90), tail(puts), failed)
	return nil
}

// beside calls load while the named work runs.
func (r *backgroundRun) beside(ctx context.Context, name string, load func()) error {
	repeat := func(step func(context.Context) error) error {
		var over atomic.Bool
		var work errgroup.Group
		work.Go(func() (err error) {
			for err == nil && !over.Load() {
				err = step(ctx)
			}
			return err
		})
		load()
		over.Store(true)
		return work.Wait()
	}
	switch name {
	case "scans":
		_, stop, err := startScans(ctx, 64, r.endpoints)
		if err != nil {
			return err
		}
		load()
		return stop()
	case "import":
		importer := priorityRun{system: r.system, cfg: r.cfg.priorityConfig}
		return importer.withImport(ctx, func(context.Context) error { load(); return nil })
	case "backup":
		return repeat(r.backUp)
	case "snapshots":
		return repeat(r.moveReplicas)
	case "reclaim":
		if err := r.write(ctx, 3); err != nil {
			return err
		}
		return repeat(r.reclaim)
	case "archive":
		schedule := &pb.BackupSchedule{Name: name, Spec: r.newBackup(), Cron: "@yearly", Keep: 1, Continuous: true}
		if _, err := r.admin.SetBackupSchedule(ctx, schedule); err != nil {
			return err
		}
		load()
		return r.admin.RemoveBackupSchedule(ctx, name)
	}
	load()
	return nil
}

func (r *backgroundRun) newBackup() *pb.BackupSpec {
	return &pb.BackupSpec{Url: fmt.Sprint("backup", r.backups.Add(1))}
}

func (r *backgroundRun) backUp(ctx context.Context) error {
	job, err := r.admin.CreateBackup(ctx, r.newBackup())
	if err == nil {
		_, err = r.admin.WaitBackup(ctx, job.GetId(), nil)
	}
	return err
}

// reclaim has all nodes make a pass at the same time.
func (r *backgroundRun) reclaim(ctx context.Context) error {
	var nodes errgroup.Group
	for i := range uint64(len(r.procs)) {
		nodes.Go(func() error {
			status, err := r.admin.StartReclaim(ctx, i+1)
			for err == nil && status.GetStep() != "done" {
				ctxutil.Sleep(ctx, 200*time.Millisecond)
				status, err = r.admin.ReclaimStatus(ctx, i+1)
			}
			return err
		})
	}
	return nodes.Wait()
}

// moveReplicas moves one follower each of three shards to the node that lacks the shard.
func (r *backgroundRun) moveReplicas(ctx context.Context) error {
	var moves errgroup.Group
	var shards []*pb.ShardInfo
	for shard, err := range r.admin.ListShards(ctx) {
		if err != nil {
			return err
		}
		if len(shard.GetReplicas()) == 3 && shard.GetLeader() != 0 && shard.GetShardId() != uint64(base.MetaShard) {
			shards = append(shards, shard)
		}
	}
	for _, i := range rand.Perm(len(shards))[:min(len(shards), 3)] {
		shard := shards[i]
		moves.Go(func() error {
			move := &pb.JobSpec{Kind: admin.KindMove, ShardId: shard.GetShardId(), ToNode: 1 + 2 + 3 + 4}
			for _, replica := range shard.GetReplicas() {
				move.ToNode -= replica.GetNodeId()
				if replica.GetNodeId() != shard.GetLeader() {
					move.FromNode = replica.GetNodeId()
				}
			}
			job, err := r.admin.StartJob(ctx, move, false)
			for err == nil && !admin.Ended(job) {
				ctxutil.Sleep(ctx, 50*time.Millisecond)
				job, err = r.admin.GetJob(ctx, job.GetJobId())
			}
			if job.GetError() != "" {
				return errors.New(job.GetError())
			}
			return err
		})
	}
	return moves.Wait()
}
