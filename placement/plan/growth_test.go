package plan

import (
	"testing"
	"time"
)

func TestTheSplitSizeFollowsTheLargestStoreWithoutFlapping(t *testing.T) {
	var g Growth
	v, now := NewView(), time.Hour
	v.ensureStore(1).DiskBytes = 1 << 30
	for i, step := range []struct {
		storeGiB, wantMiB uint64
		after             time.Duration
		newDriver         bool
	}{
		{storeGiB: 1, wantMiB: 256},
		{storeGiB: 192, wantMiB: 256},
		{storeGiB: 193, wantMiB: 512},
		{storeGiB: 145, wantMiB: 512, after: time.Hour},
		{storeGiB: 145, wantMiB: 512, newDriver: true},
		{storeGiB: 1024, wantMiB: 2048},
		{storeGiB: 100_000, wantMiB: 4096},
		{storeGiB: 1, wantMiB: 4096, after: shrinkAfter - time.Second},
		{storeGiB: 1, wantMiB: 2048, after: time.Second},
		{storeGiB: 1, wantMiB: 2048, after: time.Second},
		{storeGiB: 1, wantMiB: 1024, after: time.Hour},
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
		if err := cfg.Validate(); err != nil || cfg.SplitBytes != step.wantMiB<<20 {
			t.Errorf("step %d: %d MiB (%s), want %d: %v", i, cfg.SplitBytes>>20, g, step.wantMiB, err)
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
