package jobs

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
)

// verifiedCluster models nodes that read equal replicas with some workers each.
type verifiedCluster struct {
	nodes, shards, workers int
	shardBytes, workerRate uint64
	// copyset returns the first of the three neighbouring nodes of a shard. If it is nil, a shard is on any node of each zone.
	copyset func(shard int) int
}

// verify runs a verification, and returns its time and the most replicas that have waited at one node.
func (c verifiedCluster) verify(t *testing.T) (took time.Duration, mostWaiting int) {
	b, rng := newBench(t), rand.New(rand.NewPCG(1, 1))
	clear(b.kv.rows)
	clear(b.fakeCluster.mu.shards)
	key := func(i int) []byte { return base.UserKey(fmt.Appendf(nil, "%05d", i)) }
	for i := range c.shards {
		d := &base.Descriptor{
			Shard: base.ShardID(i + 2), Start: key(i), End: key(i + 1), Epoch: base.Epoch{ConfVer: 1, Version: 1}, NextReplicaID: 4,
		}
		for zone := range 3 {
			first := 3 * rng.IntN(c.nodes/3)
			if c.copyset != nil {
				first = c.copyset(i)
			}
			d.Replicas = append(d.Replicas, base.ReplicaDesc{
				Replica: base.ReplicaID(zone + 1), Store: base.StoreID(first + zone + 1), Role: base.RoleVoter,
			})
		}
		own := &rowsKV{rows: make(map[string]placement.Row)} // each scan of b.kv would read all its rows
		testutil.Must(t, placement.NewDirectory(own).PutDescriptor(t.Context(), d))
		maps.Copy(b.kv.rows, own.rows)
		b.fakeCluster.mu.shards[d.Shard] = &placement.ShardStatus{Desc: d}
	}

	var mu sync.Mutex
	freeAt := make([][]time.Time, c.nodes+1) // of each worker of each node
	begins := make([][]time.Time, c.nodes+1) // of the replicas that wait at each node
	for i := range freeAt {
		freeAt[i] = make([]time.Time, c.workers)
	}
	reading := time.Duration(float64(c.shardBytes) / float64(c.workerRate) * float64(time.Second))
	// enqueue returns when the last replica of a shard begins to read.
	enqueue := func(d *base.Descriptor) (last time.Time) {
		mu.Lock()
		defer mu.Unlock()
		now := time.Now()
		for _, r := range d.Replicas {
			workers := freeAt[r.Store]
			begin := slices.MaxFunc([]time.Time{now, workers[0]}, time.Time.Compare)
			freeAt[r.Store] = append(workers[1:], begin.Add(reading))
			begins[r.Store] = slices.DeleteFunc(append(begins[r.Store], begin), func(at time.Time) bool { return !at.After(now) })
			mostWaiting = max(mostWaiting, len(begins[r.Store]))
			if begin.After(last) {
				last = begin
			}
		}
		return last
	}
	b.fakeCluster.mu.verify = func(_ context.Context, id base.ShardID, report func(placement.VerifyProgress)) ([]string, error) {
		const consensus = 20 * time.Millisecond
		time.Sleep(consensus)
		if wait := time.Until(enqueue(b.fakeCluster.mu.shards[id].Desc)); wait > 0 {
			report(placement.VerifyProgress{Total: 3 * c.shardBytes, Waiting: true})
			time.Sleep(wait + min(wait/32, time.Second)) // until the next poll
		}
		report(placement.VerifyProgress{Total: 3 * c.shardBytes})
		time.Sleep(reading)
		return nil, nil
	}

	r, ended := b.stoppedRunner(4), make(chan *placement.Job, 1)
	r.cluster = &fakeNode{fakeCluster: b.fakeCluster, term: 4} // all nodes are alive
	r.poll, r.watch, r.OnEnd = time.Minute, time.Hour, func(j *placement.Job) { ended <- j }
	b.start(r, placement.JobSpec{Kind: placement.JobVerify})
	began := time.Now()
	b.background(r.Run)
	if j := <-ended; j.State != placement.JobDone || j.Done != uint64(c.shards) {
		t.Errorf("the job is %s after %d of %d shards: %s", j.State, j.Done, c.shards, j.Error)
	}
	return time.Since(began), mostWaiting
}

// Each node has 32 CPUs, and its workers share a disk of 1 GiB/s. Run the test with -v to see the times.
func TestThirtyNodesOfFourTerabytesAreVerifiedInFourHours(t *testing.T) {
	const nodes, storeBytes = 30, 4 << 40
	workers := defaults.PerTwoCPUs(32)
	for name, c := range map[string]verifiedCluster{
		"one key range for each copyset": {shardBytes: 8 << 30, copyset: func(shard int) int { return shard / 512 * 3 }},
		"no copysets":                    {shardBytes: 32 << 30}, // fewer shards keep the test quick, and make the job no faster
	} {
		synctest.Test(t, func(t *testing.T) {
			c.nodes, c.shards, c.workers, c.workerRate = nodes, int(storeBytes/c.shardBytes)*nodes/3, workers, 1<<30/uint64(workers)
			took, waiting := c.verify(t)
			t.Logf("%s: %s", name, took.Round(time.Minute))
			if took > 4*time.Hour || waiting > 1 {
				t.Errorf("%s: the job takes %s, and %d large replicas wait at one node", name, took, waiting)
			}
		})
	}
}

func TestSmallShardsDoNotWaitForEachOthersSizes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := verifiedCluster{nodes: 3, shards: 400, workers: 1, shardBytes: 64 << 10, workerRate: 64 << 20}
		// One after the other, their rounds of consensus would take 8 s.
		if took, waiting := c.verify(t); took > 2*time.Second || waiting > verifyWaiting {
			t.Errorf("the job takes %s, and %d replicas wait at one node", took, waiting)
		}
	})
}

func TestACancelledVerifyKeepsWhatItHasFoundBehindAnUnfinishedShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t)
		b.fakeCluster.mu.verify = func(ctx context.Context, id base.ShardID, report func(placement.VerifyProgress)) ([]string, error) {
			report(placement.VerifyProgress{})
			if id == 2 {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return []string{id.String()}, nil
		}
		r := b.stoppedRunner(4)
		j := b.start(r, placement.JobSpec{Kind: placement.JobVerify})
		b.background(r.Run)
		time.Sleep(time.Second)
		_, err := r.Cancel(t.Context(), j.ID)
		testutil.Must(t, err)
		if j = b.await(j.ID, placement.JobCancelled); !slices.Equal(j.Findings, []string{"s3", "s4", "s1"}) || j.Steps[0].Done != 3 {
			t.Errorf("findings %q, steps %v", j.Findings, j.Steps)
		}
	})
}
