package figures

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// largeShard is a cluster of three nodes with one large shard, and a fourth node that has no replicas.
type largeShard struct {
	c            *harness.Cluster
	db           *client.DB
	shard, spare uint64
}

// newLargeShard fills the shard of the keys below "1". Further shards begin at the splits.
func newLargeShard(t *testing.T, sizeMiB int, splits [][]byte, flags ...string) *largeShard {
	t.Helper()
	c := newCluster(t, 4)
	for _, n := range c.Nodes {
		n.Args = append(n.Args, flags...)
	}
	for i := range 3 {
		c.Start(i)
	}
	c.InitOn(append([][]byte{[]byte("1")}, splits...), 0, 1, 2)
	r := &largeShard{c: c, db: c.DB(client.WithTimeout(30 * time.Second)), shard: c.ShardOf([]byte("0")).GetShardId(), spare: c.Join(3)}
	began := time.Now()
	workload.Fill(t, r.db, 0, sizeMiB*mib)
	t.Logf("filled s%d with %d MiB in %s", r.shard, sizeMiB, time.Since(began).Round(time.Second))
	return r
}

// One node is down, and the fourth node gets a replica of a shard again and again. That happens in turns on idle nodes and
// beside a steady load on 16 other shards.
func TestFiguresOfRepair(t *testing.T) {
	begin(t)
	size, load := sized(2, 256), newSteadyLoad(t, sized(500, 10_000))
	splits, err := ycsb.Splits(load.properties, sized(2, 16))
	if err != nil {
		t.Fatal(err)
	}
	r := newLargeShard(t, size, splits)
	target, err := ycsb.NewClient(r.db, load.properties)
	if err == nil {
		p := load.properties.Clone()
		p["threadcount"] = "64"
		_, err = ycsb.Load(t.Context(), ycsb.Config{DB: target, Name: "load", Properties: p})
	}
	if err != nil {
		t.Fatal(err)
	}
	if fullSize() {
		if _, err := r.c.Nodes[2].Proc.Stop(harness.WaitTimeout); err != nil {
			t.Fatal(err)
		}
		time.Sleep(5 * time.Second) // until the others know that the node is down
	}
	add, remove := harness.Add(r.shard, r.spare), harness.Remove(r.shard, r.spare)
	add.Learner = true
	repair := func() (mibPerSecond float64) {
		began := time.Now()
		r.c.Do(add)
		return float64(size) / time.Since(began).Seconds()
	}
	var idle, loaded, alone, beside []float64
	for range sized(1, 5) {
		idle = append(idle, repair())
		r.c.Do(remove)
		alone = append(alone, load.alone(r.db, "alone"))
		beside = append(beside, load.during(r.db, "during the repair", func() { loaded = append(loaded, repair()) }))
		r.c.Do(remove)
	}
	t.Logf("idle nodes: %.0f MiB/s, of %.0f", median(idle), idle)
	t.Logf("beside the load: %.0f MiB/s, of %.0f; p99 %.1f ms, and %.1f ms without a repair", median(loaded), loaded, median(beside), median(alone))
	harness.PutResult(t, resultsPath(t, "repair"),
		copyRates{Idle: median(idle), Loaded: median(loaded), P99Before: median(alone), P99During: median(beside)})
}

// One shard of the size that a large store has is moved, repaired after the loss of a node, compared, backed up, restored and split.
func TestFiguresOfALargeShard(t *testing.T) {
	begin(t)
	size := sized(2, 1024)
	r := newLargeShard(t, size, nil, "--split-size=4GiB", "--backup-dir", t.TempDir())
	c := r.c
	timed := func(what string, work func()) {
		began := time.Now()
		work()
		t.Logf("%s of %d MiB: %.1f s", what, size, time.Since(began).Seconds())
	}
	// The shard takes writes during each copy, so the leader must keep its Raft log until the new replica has caught up.
	copyReplica := func(from, to uint64) {
		ctx, cancel := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		defer writer.Wait()
		defer cancel()
		writer.Go(func() {
			for value := make([]byte, 64<<10); ctxutil.Sleep(ctx, 10*time.Millisecond); {
				_, _ = r.db.All().Put(ctx, []byte("0"), value) // it may fail while a node is lost
			}
		})
		c.Do(harness.Move(r.shard, from, to))
	}
	first, lost := c.ID(0), c.ID(1)
	timed("move", func() { copyReplica(first, r.spare) })
	c.Kill(1)
	timed("repair", func() { copyReplica(lost, first) })
	c.Start(1)
	c.WaitHealthy()
	timed("verify", func() { c.MustCtl("verify", "--shard", base.ShardID(r.shard).String(), "--rate", "1GiB", "--wait") })
	timed("backup", func() { c.Backup("create", "large", "--rate", "0") })
	if err := r.db.Prefix([]byte("00/")).DeleteAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	timed("restore", func() { c.Backup("restore", "large", "00/", "--prefix") })
	c.WaitTiles()
	whole := c.ShardOf([]byte("00/fill/000000"))
	timed("split", func() { c.Do(harness.Split(whole.GetShardId())) })
	c.Until("the shard index shows the split", func(context.Context) error {
		if left := c.ShardOf(whole.GetStart()[1:]); bytes.Equal(left.GetEnd(), whole.GetEnd()) {
			return errors.New("the shard has its old range")
		}
		return nil
	})
	workload.CheckFill(t, r.db, 0, size*mib)
}
