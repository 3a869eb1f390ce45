package figures

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/testutil"
	"github.com/shardd/shardd/transport"
)

// What snapshots of all shards cost the writers of three nodes, and how many attempts succeed. Clients put values of 1 KiB into random
// shards, at half the rate that the cluster can take. Turns of 5 s without a snapshot alternate with turns that have one. Then a
// fourth node joins, and snapshots are taken while shards split, merge, move and change their leaders.
//
// The write pause is the longest time for which any node paused writes, by that node's clock, in any attempt.
func TestFiguresOfSnapshots(t *testing.T) {
	begin(t)
	for _, shards := range sized([]int{8}, []int{16, 1024, 10_000}) {
		t.Run(fmt.Sprint(shards), func(t *testing.T) {
			r := newSnapshotRun(t, shards)
			r.measureCapacity()
			t.Run("load", func(t *testing.T) {
				if ratio := r.compareTurns(); fullSize() && shards <= 1024 && ratio > 1.5 {
					t.Errorf("snapshots make the 99th percentile of puts %.2f times as long, want at most 1.5", ratio)
				}
			})
			t.Run("balancing", func(t *testing.T) {
				if succeeded := r.measureBalancing(); fullSize() && shards > 1024 && succeeded < 0.9 {
					t.Errorf("%.0f %% of the attempts succeed, want at least 90 %%", 100*succeeded)
				}
			})
		})
	}
}

// snapshotRun is a cluster under measurement.
type snapshotRun struct {
	t      *testing.T
	c      *harness.Cluster
	all    *client.Range
	views  sharddv1.ViewServiceClient
	shards int
	rate   float64 // of puts, a second

	// Since the last report.
	times    map[string][]time.Duration
	failed   int
	attempts map[string]float64 // the node's counters at the last report
}

func shardKey(i int) []byte { return fmt.Appendf(nil, "%05d", i) }

func newSnapshotRun(t *testing.T, shards int) *snapshotRun {
	c := newCluster(t, 4)
	for i := range 3 {
		c.Start(i)
	}
	var splits [][]byte
	for i := 1; i < shards; i++ {
		splits = append(splits, shardKey(i))
	}
	c.InitOn(splits, 0, 1, 2)
	cc, err := grpc.NewClient(c.Addrs()[0], transport.DialOptions()...)
	testutil.Must(t, err)
	t.Cleanup(func() { cc.Close() })
	return &snapshotRun{
		t: t, c: c, all: c.DB(client.WithTimeout(harness.Patience)).All(), views: sharddv1.NewViewServiceClient(cc), shards: shards,
		times: make(map[string][]time.Duration),
	}
}

func (r *snapshotRun) put(shard int) {
	value := make([]byte, 1<<10)
	for i := 0; i < len(value); i += 8 {
		binary.LittleEndian.PutUint64(value[i:], rand.Uint64())
	}
	if _, err := r.all.Put(r.t.Context(), fmt.Appendf(shardKey(shard), "/%d", rand.N(100_000/r.shards)), value); err != nil {
		r.t.Error(err)
	}
}

// measureCapacity sets the rate to half of what 64 clients reach. Its first round is a warm-up that writes to every shard.
func (r *snapshotRun) measureCapacity() {
	for round := range 2 {
		var puts atomic.Int64
		var wg sync.WaitGroup
		began, length := time.Now(), sized(50*time.Millisecond, 2*time.Second)
		for range sized(4, 64) {
			wg.Go(func() {
				for first := true; first || time.Since(began) < length || round == 0 && puts.Load() < int64(r.shards); first = false {
					r.put(int(puts.Add(1)) * 7919 % r.shards) // a prime scatters the puts over all shards
				}
			})
		}
		wg.Wait()
		r.rate = float64(puts.Load()) / time.Since(began).Seconds() / 2
	}
	r.t.Logf("half the capacity is %.0f puts a second", r.rate)
}

// loaded starts puts at a fixed rate until work returns. A put's latency counts from the time at which it was due.
func (r *snapshotRun) loaded(work func()) (p99 time.Duration) {
	ctx, stop := context.WithCancel(r.t.Context())
	var wg sync.WaitGroup
	var mu sync.Mutex
	var latencies []time.Duration
	slots := make(chan struct{}, 4096)
	wg.Go(func() {
		for due, first := time.Now(), true; first || ctx.Err() == nil; first = false {
			time.Sleep(time.Until(due))
			slots <- struct{}{}
			began := due
			wg.Go(func() {
				r.put(rand.N(r.shards))
				mu.Lock()
				latencies = append(latencies, time.Since(began))
				mu.Unlock()
				<-slots
			})
			due = due.Add(time.Duration(float64(time.Second) / r.rate))
		}
	})
	work()
	stop()
	wg.Wait()
	return workload.Quantile(latencies, 0.99)
}

// snapshotIn lets a time pass, and takes a snapshot after a fifth of it.
func (r *snapshotRun) snapshotIn(length time.Duration) {
	end := time.Now().Add(length)
	time.Sleep(length / 5)
	defer func() { time.Sleep(time.Until(end)) }()
	ctx, cancel := context.WithTimeout(r.t.Context(), sized(harness.Patience, 5*time.Second))
	defer cancel()
	began := time.Now()
	v, err := r.views.OpenView(ctx, &sharddv1.OpenViewRequest{})
	if err != nil {
		r.t.Log(err)
		r.failed++
		return
	}
	r.times["whole call"] = append(r.times["whole call"], time.Since(began))
	r.times["write pause"] = append(r.times["write pause"], time.Duration(v.HeldUs)*time.Microsecond)
	for phase, us := range v.PhaseUs {
		r.times[phase] = append(r.times[phase], time.Duration(us)*time.Microsecond)
	}
	_, err = r.views.CloseView(r.t.Context(), &sharddv1.CloseViewRequest{ViewId: v.ViewId})
	if err != nil || int(v.Shards) < r.shards {
		r.t.Errorf("%v, %v", v, err)
	}
}

// report logs the snapshots since the last report, and returns the share of the attempts that have succeeded.
func (r *snapshotRun) report(title string) float64 {
	now, outcomes, total := harness.Scrape(r.t, r.c.Nodes[0].HTTP), make(map[string]float64), 0.0
	for name, n := range now {
		if outcome, ok := strings.CutPrefix(name, `shardd_view_tries_total{outcome="`); ok {
			outcomes[strings.TrimSuffix(outcome, `"}`)] = n - r.attempts[name]
			total += n - r.attempts[name]
		}
	}
	r.t.Logf("%s: %d snapshots, %d more failed; attempts: %v", title, len(r.times["whole call"]), r.failed, outcomes)
	if !fullSize() && r.failed > 0 {
		r.t.Error("a snapshot has failed")
	}
	for _, what := range slices.Sorted(maps.Keys(r.times)) {
		ms := func(q float64) float64 { return workload.Quantile(r.times[what], q).Seconds() * 1000 }
		r.t.Logf("  %-12s p50 %7.1f  p90 %7.1f  max %7.1f ms", what, ms(0.5), ms(0.9), ms(1))
	}
	clear(r.times)
	r.attempts, r.failed = now, 0
	return outcomes["ok"] / total
}

// compareTurns returns the ratio of the medians of the turns' 99th percentiles, with and without a snapshot.
func (r *snapshotRun) compareTurns() float64 {
	turn := sized(50*time.Millisecond, 5*time.Second)
	var without, with []float64
	for range sized(1, 4) {
		without = append(without, r.loaded(func() { time.Sleep(turn) }).Seconds()*1000)
		with = append(with, r.loaded(func() { r.snapshotIn(turn) }).Seconds()*1000)
	}
	r.report("under load")
	ratio := median(with) / median(without)
	r.t.Logf("p99 of puts in ms: without snapshots %.1f, with them %.1f; ratio of the medians %.2f", without, with, ratio)
	return ratio
}

// measureBalancing takes a snapshot every 500 ms while two workers each make splits and merges, moves, and leadership transfers. It
// returns the share of the attempts that have succeeded.
func (r *snapshotRun) measureBalancing() float64 {
	r.c.Join(3)
	shards := slices.DeleteFunc(r.c.Shards(), func(s *sharddv1.ShardInfo) bool { return !bytes.HasPrefix(s.Start, base.UserStart()) })
	kinds := []func(context.Context, int, *sharddv1.ShardInfo) error{r.splitAndMerge, r.move, r.transfer}
	done := make([]atomic.Int64, len(kinds))
	ctx, stop := context.WithCancel(r.t.Context())
	var wg sync.WaitGroup
	workers := sized(1, 2) * len(kinds)
	for w := range workers {
		wg.Go(func() {
			for ctxutil.Sleep(ctx, 20*time.Millisecond) {
				i := w + workers*rand.N(r.shards/workers) // no two workers share a shard
				if err := kinds[w%len(kinds)](ctx, i, shards[i]); err == nil {
					done[w%len(kinds)].Add(1)
				}
			}
		})
	}
	began := time.Now()
	p99 := r.loaded(func() {
		for first := true; first || time.Since(began) < sized(0, 15*time.Second); first = false {
			r.snapshotIn(500 * time.Millisecond)
		}
	})
	stop()
	wg.Wait()
	r.t.Logf("in %.0f s: %d splits with a merge, %d moves, %d transfers; p99 of puts %s",
		time.Since(began).Seconds(), done[0].Load(), done[1].Load(), done[2].Load(), p99.Round(100*time.Microsecond))
	return r.report("during balancing")
}

func (r *snapshotRun) runJob(ctx context.Context, spec *sharddv1.JobSpec) error {
	id, err := r.c.Begin(ctx, spec)
	if err != nil {
		return err
	}
	job, err := r.c.Await(ctx, id, harness.Patience)
	if err == nil && job.GetState() != admin.JobDone {
		err = fmt.Errorf("job j%d is %s", id, harness.Steps(job))
	}
	return err
}

func (r *snapshotRun) splitAndMerge(ctx context.Context, i int, s *sharddv1.ShardInfo) error {
	if err := r.runJob(ctx, harness.Split(s.ShardId, append(shardKey(i), "/5"...))); err != nil {
		return err
	}
	return r.runJob(ctx, harness.Merge(s.ShardId, 0))
}

// move moves a random replica to the node that has none.
func (r *snapshotRun) move(ctx context.Context, _ int, s *sharddv1.ShardInfo) error {
	now, err := r.c.Admin.DescribeShard(ctx, s.ShardId)
	if err != nil {
		return err
	}
	free, replicas := []uint64{1, 2, 3, 4}, now.Shard.Replicas
	for _, rep := range replicas {
		free = slices.DeleteFunc(free, func(n uint64) bool { return n == rep.NodeId })
	}
	if len(free) == 0 {
		return fmt.Errorf("s%d is still being moved", s.ShardId)
	}
	return r.runJob(ctx, harness.Move(s.ShardId, replicas[rand.N(len(replicas))].NodeId, free[0]))
}

func (r *snapshotRun) transfer(ctx context.Context, _ int, s *sharddv1.ShardInfo) error {
	others := slices.DeleteFunc(slices.Clone(s.Replicas), func(rep *sharddv1.ReplicaInfo) bool { return rep.NodeId == s.Leader })
	to := others[rand.N(len(others))].NodeId
	_, err := r.c.Admin.TransferLeader(ctx, s.ShardId, to)
	if err == nil {
		s.Leader = to
	}
	return err
}
