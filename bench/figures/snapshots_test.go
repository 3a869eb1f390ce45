package figures

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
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
			r.compareTurns()
			r.measureBalancing()
		})
	}
}

// snapshotRun is a cluster of which snapshots are taken.
type snapshotRun struct {
	*putCluster
	views sharddv1.ViewServiceClient

	// Since the last report.
	times  map[string][]time.Duration
	failed int
}

func newSnapshotRun(t *testing.T, shards int) *snapshotRun {
	p := startPutCluster(t, shards, nil)
	cc, err := grpc.NewClient(p.c.Addrs()[0], rpc.DialOptions()...)
	testutil.Must(t, err)
	t.Cleanup(func() { cc.Close() })
	return &snapshotRun{putCluster: p, views: sharddv1.NewViewServiceClient(cc), times: make(map[string][]time.Duration)}
}

// snapshotIn lets a time pass, and takes a snapshot after a fifth of it.
func (r *snapshotRun) snapshotIn(length time.Duration) {
	end := time.Now().Add(length)
	time.Sleep(length / 5)
	defer func() { time.Sleep(time.Until(end)) }()
	ctx, cancel := context.WithTimeout(r.t.Context(), sized(harness.WaitTimeout, 5*time.Second))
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

// report logs the snapshots since the last report.
func (r *snapshotRun) report(title string) {
	r.t.Logf("%s: %d snapshots, %d more failed; attempts: %v", title, len(r.times["whole call"]), r.failed, r.newAttempts())
	if !fullSize() && r.failed > 0 {
		r.t.Error("a snapshot has failed")
	}
	for _, what := range slices.Sorted(maps.Keys(r.times)) {
		ms := func(q float64) float64 { return workload.Quantile(r.times[what], q).Seconds() * 1000 }
		r.t.Logf("  %-12s p50 %7.1f  p90 %7.1f  max %7.1f ms", what, ms(0.5), ms(0.9), ms(1))
	}
	clear(r.times)
	r.failed = 0
}

// compareTurns logs the 99th percentiles of turns with and without a snapshot.
func (r *snapshotRun) compareTurns() {
	turn := sized(50*time.Millisecond, 5*time.Second)
	var without, with []float64
	for range sized(1, 4) {
		without = append(without, r.loaded(func() { time.Sleep(turn) }).Seconds()*1000)
		with = append(with, r.loaded(func() { r.snapshotIn(turn) }).Seconds()*1000)
	}
	r.report("under load")
	r.t.Logf("p99 of puts in ms: without snapshots %.1f, with them %.1f; ratio of the medians %.2f", without, with, median(with)/median(without))
}

// measureBalancing takes a snapshot every 500 ms while the shards change.
func (r *snapshotRun) measureBalancing() {
	r.balanced(func() {
		for began, first := time.Now(), true; first || time.Since(began) < sized(0, 15*time.Second); first = false {
			r.snapshotIn(500 * time.Millisecond)
		}
	})
	r.report("during balancing")
}
