package figures

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// repairRun is a cluster with one node down, in which the replica of a large shard is rebuilt again and again.
type repairRun struct {
	*foregroundRun
	name string
	// One value for each repeat: the rate in MiB/s, and the 99th percentile of updates in ms, before and during the repair.
	rates, alone, beside []float64
}

// TestFiguresOfRepair compares a fixed snapshot limit of 32 MiB/s with the adaptive default, in alternating repeats. It
// measures the rate of a repair on idle nodes, and then beside YCSB B at a fixed rate, with the latency of its updates.
func TestFiguresOfRepair(t *testing.T) {
	begin(t)
	f := &foreground{ShardMiB: sized(2, 192), Records: sized(500, 10_000), Clients: sized(8, 32), Target: sized(1000, 3000)}
	runs := []*repairRun{{name: "adaptive", foregroundRun: newForegroundRun(t, f)}}
	if fullSize() {
		fixed := newForegroundRun(t, f, "--snapshot-send-limit=32MiB", "--snapshot-receive-limit=32MiB")
		runs = append(runs, &repairRun{name: "fixed", foregroundRun: fixed})
		for _, r := range runs {
			if _, err := r.c.Nodes[2].Proc.Stop(harness.Patience); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(5 * time.Second) // until the others know that the node is down
	}
	for _, load := range sized([]string{"loaded"}, []string{"idle", "loaded"}) {
		t.Run(load, func(t *testing.T) {
			for range sized(1, 5) {
				for _, r := range runs {
					r.repair(load == "loaded")
				}
			}
			for _, r := range runs {
				t.Logf("%-8s %4.0f MiB/s, of %.0f", r.name, median(r.rates), r.rates)
				if load == "loaded" {
					t.Logf("%-8s update p99 %.2f ms, and %.2f ms without a repair", r.name, median(r.beside), median(r.alone))
				}
			}
			if fullSize() {
				t.Logf("adaptive over fixed: %.2f times the rate", median(runs[0].rates)/median(runs[1].rates))
			}
			for _, r := range runs {
				r.rates = nil
			}
		})
	}
}

// repair gives the fourth node a learner of the large shard, and removes it again.
func (r *repairRun) repair(loaded bool) {
	updateP99 := func() float64 { return r.ycsb("open", time.Second).Op("UPDATE").Latency.P99 / 1000 }
	if loaded {
		r.alone = append(r.alone, updateP99())
	}
	add, remove := harness.Add(r.big, r.extra), harness.Remove(r.big, r.extra)
	add.Learner = true
	took := make(chan time.Duration, 1)
	go func() {
		began := time.Now()
		r.job(add.GetKind(), func(ctx context.Context) (uint64, error) { return r.c.Begin(ctx, add) })
		took <- time.Since(began)
	}()
	var beside []float64
	for loaded && len(took) == 0 {
		beside = append(beside, updateP99())
	}
	r.rates = append(r.rates, float64(r.ShardMiB)/(<-took).Seconds())
	if loaded {
		r.beside = append(r.beside, median(beside))
	}
	r.job(remove.GetKind(), func(ctx context.Context) (uint64, error) { return r.c.Begin(ctx, remove) })
}

// One shard of the size that a large store has is moved, repaired after the loss of a node, compared, backed up, restored and split.
//
//	SHARDD_SHARD_MIB   its size; 1024
func TestFiguresOfALargeShard(t *testing.T) {
	begin(t)
	size, err := strconv.Atoi(cmp.Or(os.Getenv("SHARDD_SHARD_MIB"), sized("2", "1024")))
	if err != nil {
		t.Fatal(err)
	}
	r := newForegroundRun(t, &foreground{ShardMiB: size, Records: 100, Clients: 1}, "--split-size=4GiB", "--backup-dir", t.TempDir())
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
		c.Do(harness.Move(r.big, from, to))
	}
	first, lost := c.ID(0), c.ID(1)
	timed("move", func() { copyReplica(first, r.extra) })
	c.Kill(1)
	timed("repair", func() { copyReplica(lost, first) })
	c.Start(1)
	c.WaitHealthy()
	timed("verify", func() { c.MustCtl("verify", "--shard", base.ShardID(r.big).String(), "--rate", "1GiB", "--wait") })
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
