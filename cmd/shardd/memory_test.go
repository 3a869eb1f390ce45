package main

import (
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/config"
)

// Hazard: a node in a container of 256 MiB took the caches of a large machine, and was killed.
func TestDefaultsFitTheMemory(t *testing.T) {
	for _, c := range []struct {
		mib                                   int64
		cache, memtable, entries, rows, slack string
	}{
		{64 << 10, "256MiB", "32MiB", "64MiB", "128MiB", "48MiB"},
		{32 << 10, "256MiB", "32MiB", "32MiB", "64MiB", "48MiB"},
		{2048, "256MiB", "32MiB", "32MiB", "64MiB", "48MiB"},
		{512, "64MiB", "16MiB", "32MiB", "16MiB", "48MiB"},
		{256, "32MiB", "8MiB", "16MiB", "8MiB", "32MiB"},
		{16, "4MiB", "4MiB", "4MiB", "4MiB", "4MiB"},
	} {
		cfg := &config.Config{}
		table := config.Table(cfg)
		fit(table, memory{c.mib << 20, "the cgroup"})
		got := []string{}
		for _, n := range []int64{cfg.CacheBytes, cfg.MemTableBytes, cfg.EntryCacheBytes, cfg.RowCacheBytes, cfg.GCSlack} {
			got = append(got, config.FormatBytes(n))
		}
		if want := []string{c.cache, c.memtable, c.entries, c.rows, c.slack}; !slices.Equal(got, want) {
			t.Errorf("%d MiB: %v, want %v", c.mib, got, want)
		}
	}
}

func TestWhatIsSetIsNotFitted(t *testing.T) {
	cfg := &config.Config{}
	table := config.Table(cfg)
	for _, s := range table {
		if s.Name == "cache" {
			s.From = config.FromFlag
		}
	}
	fit(table, memory{256 << 20, "the cgroup"})
	if cfg.CacheBytes != 256<<20 || cfg.MemTableBytes != 8<<20 {
		t.Errorf("cache %d, memtable %d", cfg.CacheBytes, cfg.MemTableBytes)
	}
	for _, s := range table {
		if why := s.Why; s.Name == "memtable" && why != "default for the 256MiB of the cgroup" || s.Name == "cache" && why != "" {
			t.Errorf("%s: %q", s.Name, why)
		}
	}
}

func TestTheCPUsFollowTheQuota(t *testing.T) {
	for quota, want := range map[float64]int{0: 64, 0.5: 2, 2.5: 3, 8: 8, 100: 64} {
		if got := cpusWithin(64, quota); got != want {
			t.Errorf("a quota of %g CPUs gives %d, want %d", quota, got, want)
		}
	}
}

func TestGOMEMLIMITIsReadAsTheRuntimeReadsIt(t *testing.T) {
	for s, want := range map[string]int64{"": 0, "off": 0, "512MiB": 512 << 20, "1GiB": 1 << 30, "1000B": 1000, "77": 77, "-1": 0} {
		if got := goMemLimit(s); got != want {
			t.Errorf("GOMEMLIMIT=%s: %d, want %d", s, got, want)
		}
	}
}
