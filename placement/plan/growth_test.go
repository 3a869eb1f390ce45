package plan

import (
	"testing"
	"time"
)

func TestTheSplitSizeFollowsTheLargestStoreWithoutFlapping(t *testing.T) {
	var g Growth
	v, now := NewClusterView(), time.Hour
	v.ensureStore(1).DiskBytes = 1 << 30
	for i, step := range []struct {
		storeGiB, wantMiB uint64
		after             time.Duration
		newDriver         bool
	}{
		{storeGiB: 1, wantMiB: 256},
		{storeGiB: 64, wantMiB: 256},
		{storeGiB: 65, wantMiB: 512},
		{storeGiB: 49, wantMiB: 512, after: time.Hour},
		{storeGiB: 49, wantMiB: 512, newDriver: true},
		{storeGiB: 1024, wantMiB: 4096},
		{storeGiB: 100_000, wantMiB: 8192},
		{storeGiB: 1, wantMiB: 8192, after: shrinkAfter - time.Second},
		{storeGiB: 1, wantMiB: 4096, after: time.Second},
		{storeGiB: 1, wantMiB: 4096, after: time.Second},
		{storeGiB: 1, wantMiB: 2048, after: time.Hour},
	} {
		if step.newDriver {
			g = Growth{}
		}
		now += step.after
		v.ensureStore(2).DiskBytes = step.storeGiB << 30
		g.Observe(v, now)
		g.Settle(&Round{})
		var cfg Config
		cfg.SplitBytes, cfg.MergeBytes = g.Sizes()
		cfg = cfg.WithDefaults()
		if cfg.MergeBytes > cfg.SplitBytes/4 || cfg.SplitBytes != step.wantMiB<<20 {
			t.Errorf("step %d: %d MiB (%s), want %d; merges below %d bytes", i, cfg.SplitBytes>>20, g, step.wantMiB, cfg.MergeBytes)
		}
	}
}

func TestShardsTakeWritesUntilTheyAreSplitToALowerSize(t *testing.T) {
	var g Growth
	v, now := NewClusterView(), time.Hour
	large := &Shard{Size: 2 << 30}
	v.shards[7] = large
	for i, step := range []struct {
		storeGiB, shardMiB, wantMiB uint64
		newDriver                   bool
	}{
		{storeGiB: 300, shardMiB: 2000, wantMiB: 2048},
		{storeGiB: 1, shardMiB: 2000, wantMiB: 2000},
		{storeGiB: 1, shardMiB: 2000, wantMiB: 2000},
		{storeGiB: 1, shardMiB: 2000, wantMiB: 2000, newDriver: true},
		{storeGiB: 1, shardMiB: 3000, wantMiB: 2000},
		{storeGiB: 1, shardMiB: 200, wantMiB: 256},
		{storeGiB: 1, shardMiB: 1000, wantMiB: 256},
	} {
		if step.newDriver {
			g = Growth{}
		}
		now += shrinkAfter
		v.ensureStore(1).DiskBytes, large.Size = step.storeGiB<<30, step.shardMiB<<20
		g.Observe(v, now)
		g.Settle(&Round{})
		if got := g.NodeBytes() >> 20; got != step.wantMiB {
			t.Errorf("step %d: the nodes get %d MiB, want %d", i, got, step.wantMiB)
		}
	}
}

func TestASmallCopyMayWaitForALargeOne(t *testing.T) {
	small, large := Config{}.WithDefaults(), Config{SplitBytes: 2 << 30}.WithDefaults()
	move := &Operator{Kind: OpMove, Bytes: 4 << 20}
	if a, b := deadline(move, &small), deadline(move, &large); a != 302*time.Second || b != a+1024*time.Second {
		t.Errorf("the deadlines are %s and %s", a, b)
	}
}

func TestSplitsLeaveHalfOfTheOperatorsOfALargeCluster(t *testing.T) {
	g := Growth{stores: 1000}
	for operators, want := range map[int]int{2000: 1000, 16_000: 1000, 100: 50} {
		if got := g.Boundaries(operators); got != want {
			t.Errorf("splits and merges get %d of %d operators, want %d", got, operators, want)
		}
	}
}
