package node

import (
	"context"
	"fmt"
	"slices"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// setsOfUserShards returns the number of user shards on each set of nodes.
func setsOfUserShards(ctx context.Context, p *proc) (map[string]int, error) {
	list, err := p.admin().ListShards(ctx, &pb.ListShardsRequest{})
	sets := map[string]int{}
	for _, s := range list.GetShards() {
		var on []uint64
		for _, r := range s.Replicas {
			on = append(on, r.NodeId)
		}
		if slices.Sort(on); s.ShardId != 1 {
			sets[fmt.Sprint(on)]++
		}
	}
	return sets, err
}

func TestLargerDisksGetMoreReplicas(t *testing.T) { inVirtualTime(t, testLargerDisksGetMoreReplicas) }

// Init gives both copysets six shards. The disks of the second are four times as large, so it should have nine or ten.
func testLargerDisksGetMoreReplicas(t *testing.T) {
	const shards = 12
	var ps []*proc
	for i := range 6 {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.tune = func(cfg *Config) { cfg.Settings.NoBalance, cfg.Settings.ReserveBytes = false, -1 } // a reserve file would fill memory
		capacity := uint64(1) << (40 + i/3*2)
		p.Disk().SetCapacity(capacity)
		p.Disk().SetFree(capacity)
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, shards)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 20, shards)
	eventually(t, "the small nodes give up replicas", func(ctx context.Context) error {
		voters, _, err := counts(ctx, ps[0])
		for i, p := range ps {
			if n := voters[uint64(p.store())]; err == nil && (i < 3 && n > 4 || i >= 3 && n < 8) {
				err = fmt.Errorf("voters %v", voters)
			}
		}
		return err
	})
	if status := atRest(t, ps[0]); status.Copysets != 2 {
		t.Errorf("the driver reports %d copysets", status.Copysets)
	}
	l.check(t, ps[5])
}

func TestInitAndScatterUseCopysets(t *testing.T) { inVirtualTime(t, testInitAndScatterUseCopysets) }

func testInitAndScatterUseCopysets(t *testing.T) {
	ps := startSettled(t, 6, 2)
	expect := func(want string) {
		t.Helper()
		eventually(t, "the shards are on "+want, func(ctx context.Context) error {
			sets, err := setsOfUserShards(ctx, ps[0])
			if err == nil && fmt.Sprint(sets) != want {
				err = fmt.Errorf("they are on %v", sets)
			}
			return err
		})
	}
	run := func(spec *pb.JobSpec) {
		t.Helper()
		if _, err := ps[0].admin().StartJob(testContext(t), &pb.StartJobRequest{Spec: spec}); err != nil {
			t.Fatal(err)
		}
	}
	expect("map[[1 2 3]:1 [4 5 6]:1]")
	run(&pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey([]byte("a")), base.UserKey([]byte("b"))}})
	expect("map[[1 2 3]:3 [4 5 6]:1]")
	eventually(t, "the split job ends", func(ctx context.Context) error {
		jobs, err := ps[0].admin().ListJobs(ctx, &pb.ListJobsRequest{})
		if err == nil && jobs.Jobs[0].State != "done" {
			err = errPending
		}
		return err
	})
	run(&pb.JobSpec{Kind: "scatter", Start: base.UserStart(), End: base.UserEnd()})
	expect("map[[1 2 3]:2 [4 5 6]:2]")
}
