package figures

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// putCluster is three nodes whose clients put random values of 1 KiB under 100,000 keys, which are spread evenly over the shards.
type putCluster struct {
	t      *testing.T
	c      *harness.Cluster
	all    *client.Range
	shards int
	rate   float64 // of the puts of loaded, a second
	puts   atomic.Int64

	ctx    context.Context // of the puts
	cancel context.CancelFunc

	attempts map[string]float64 // at the last call of newAttempts
}

func shardKey(i int) []byte { return fmt.Appendf(nil, "%05d", i) }

// startPutCluster passes each node to prepare before it starts, unless that is nil.
func startPutCluster(t *testing.T, shards int, prepare func(*harness.Node)) *putCluster {
	c := newCluster(t, 4)
	for i, n := range c.Nodes {
		if prepare != nil {
			prepare(n)
		}
		if i < 3 {
			c.Start(i)
		}
	}
	var splits [][]byte
	for i := 1; i < shards; i++ {
		splits = append(splits, shardKey(i))
	}
	c.InitOn(splits, 0, 1, 2)
	r := &putCluster{t: t, c: c, all: c.DB(client.WithTimeout(harness.WaitTimeout)).All(), shards: shards}
	r.ctx, r.cancel = context.WithCancel(t.Context())
	return r
}

// metrics returns the sums over the nodes that have been started.
func (r *putCluster) metrics() map[string]float64 {
	sums := make(map[string]float64)
	for _, n := range r.c.Nodes {
		if n.Proc != nil {
			for name, v := range harness.Scrape(r.t, n.HTTP) {
				sums[name] += v
			}
		}
	}
	return sums
}

// newAttempts returns the attempts at a snapshot or a cut since the last call, by their outcome.
func (r *putCluster) newAttempts() map[string]float64 {
	now, outcomes := r.metrics(), make(map[string]float64)
	for name, n := range now {
		if outcome, ok := strings.CutPrefix(name, `shardd_view_tries_total{outcome="`); ok {
			outcomes[strings.TrimSuffix(outcome, `"}`)] = n - r.attempts[name]
		}
	}
	r.attempts = now
	return outcomes
}

// kill gives up the puts in flight, and ends all nodes with SIGKILL.
func (r *putCluster) kill() {
	r.cancel()
	r.c.KillAll()
}

func (r *putCluster) put(shard int) {
	value := make([]byte, 1<<10)
	for i := 0; i < len(value); i += 8 {
		binary.LittleEndian.PutUint64(value[i:], rand.Uint64())
	}
	if _, err := r.all.Put(r.ctx, fmt.Appendf(shardKey(shard), "/%d", rand.N(100_000/r.shards)), value); err != nil && r.ctx.Err() == nil {
		r.t.Error(err)
	}
	r.puts.Add(1)
}

// saturated has clients put as fast as they can until work returns.
func (r *putCluster) saturated(clients int, work func()) {
	var stopped atomic.Bool
	var wg sync.WaitGroup
	for range clients {
		wg.Go(func() {
			for first := true; first || !stopped.Load(); first = false {
				r.put(rand.N(r.shards))
			}
		})
	}
	work()
	stopped.Store(true)
	wg.Wait()
}

// fill writes to every shard, which also warms the cluster up.
func (r *putCluster) fill() {
	var next atomic.Int64
	var wg sync.WaitGroup
	for range sized(4, 64) {
		wg.Go(func() {
			for n := int(next.Add(1)); n <= max(r.shards, sized(0, 30_000)); n = int(next.Add(1)) {
				r.put(n * 7919 % r.shards) // a prime scatters the puts over all shards
			}
		})
	}
	wg.Wait()
}

// measureCapacity sets the rate to half of what 64 clients reach.
func (r *putCluster) measureCapacity() {
	r.fill()
	before, began := r.puts.Load(), time.Now()
	r.saturated(sized(4, 64), func() { time.Sleep(sized(50*time.Millisecond, 2*time.Second)) })
	r.rate = float64(r.puts.Load()-before) / time.Since(began).Seconds() / 2
	r.t.Logf("half the capacity is %.0f puts a second", r.rate)
}

// loaded starts puts at a fixed rate until work returns. A put's latency counts from the time at which it was due.
func (r *putCluster) loaded(work func()) (p99 time.Duration) {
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

// balanced adds a fourth node, and runs work under load while two workers each make splits and merges, moves, and leadership transfers.
func (r *putCluster) balanced(work func()) {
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
	p99 := r.loaded(work)
	stop()
	wg.Wait()
	r.t.Logf("in %.0f s: %d splits with a merge, %d moves, %d transfers; p99 of puts %s",
		time.Since(began).Seconds(), done[0].Load(), done[1].Load(), done[2].Load(), p99.Round(100*time.Microsecond))
}

func (r *putCluster) runJob(ctx context.Context, spec *sharddv1.JobSpec) error {
	id, err := r.c.Begin(ctx, spec)
	if err != nil {
		return err
	}
	job, err := r.c.Await(ctx, id, harness.WaitTimeout)
	if err == nil && job.GetState() != admin.JobDone {
		err = fmt.Errorf("job j%d is %s", id, harness.Steps(job))
	}
	return err
}

func (r *putCluster) splitAndMerge(ctx context.Context, i int, s *sharddv1.ShardInfo) error {
	if err := r.runJob(ctx, harness.Split(s.ShardId, append(shardKey(i), "/5"...))); err != nil {
		return err
	}
	return r.runJob(ctx, harness.Merge(s.ShardId, 0))
}

// move moves a random replica to the node that has none.
func (r *putCluster) move(ctx context.Context, _ int, s *sharddv1.ShardInfo) error {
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

func (r *putCluster) transfer(ctx context.Context, _ int, s *sharddv1.ShardInfo) error {
	others := slices.DeleteFunc(slices.Clone(s.Replicas), func(rep *sharddv1.ReplicaInfo) bool { return rep.NodeId == s.Leader })
	to := others[rand.N(len(others))].NodeId
	_, err := r.c.Admin.TransferLeader(ctx, s.ShardId, to)
	if err == nil {
		s.Leader = to
	}
	return err
}
