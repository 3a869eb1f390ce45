package main

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"os"
	"runtime"
	"slices"
	"strconv"

	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/sysinfo"
)

// This file derives defaults from the memory and the CPUs of the process. docs/howto/sizing.md lists the results.

// memoryShares says which part of the memory each setting gets if nobody has set it, as one in so many bytes. The share small
// applies where it is less than the default: below 2 GiB. Together with four memtables, these shares make a bit more than half of
// the memory. The rest is for connections, requests and replicas, and for the system's cache of the files. The share large applies
// where it is more than the default, up to most bytes. The caches that have one fill only as they are used.
var memoryShares = []struct {
	name               string
	small, large, most int64
}{
	{name: "cache", small: 8},
	{name: "memtable", small: 32},
	{name: "entry-cache", small: 16, large: 1024, most: 256 << 20},
	{name: "row-cache", small: 32, large: 512, most: 1 << 30},
	{name: "gc-slack", small: 8},
}

// leastShare is the least that each setting gets; a smaller cache or memtable is of no use.
const leastShare = 4 << 20

// The block cache and the memtable grow with the store, up to a share of the memory. Even a large store takes only about a fifth of
// the memory for them, which leaves room for the system's cache of the files and for other processes.
const (
	cacheShare, mostCache       = 8, 64 << 30
	memTableShare, mostMemTable = 128, 1 << 30
	// cachePerMemTable keeps the memtables, whose memory Pebble takes from the cache, from taking all of it.
	cachePerMemTable = 8
	// leastCachePerMemTable leaves room for blocks beside the two memtables that Pebble always has: the current one and a recycled one.
	leastCachePerMemTable = 3
)

// fitMachine derives the defaults that depend on the machine, and returns the memory of the process.
func fitMachine(cfg *config.Config, table []*config.Setting) memory {
	m := availableMemory(cfg.MemoryLimit)
	if m.bytes > 0 {
		fit(table, m)
	}
	keepRoomForBlocks(table)
	// The runtime follows the quota of the process's own cgroup, but not that of a group around it.
	cpus := runtime.GOMAXPROCS(0)
	if n := cpusWithin(cpus, sysinfo.CgroupLimits(os.DirFS("/")).CPUs); n < cpus && os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(n)
	}
	explainCPUs(table, runtime.GOMAXPROCS(0))
	return m
}

// cpusWithin returns how many of the CPUs to use under a quota, 0 for none. Like the runtime, it rounds up and keeps at least two.
func cpusWithin(cpus int, quota float64) int {
	if quota == 0 {
		return cpus
	}
	return min(cpus, max(int(math.Ceil(quota)), 2))
}

// fit derives the sizes of caches and memtables from the memory.
func fit(table []*config.Setting, m memory) {
	of := "the " + config.FormatBytes(m.bytes>>20<<20) + " of " + m.from
	share := func(oneIn int64) int64 { return m.bytes / oneIn >> 20 << 20 }
	for _, r := range memoryShares {
		s := setting(table, r.name)
		if s.From != config.FromDefault {
			continue
		}
		usual := sizeOf(s)
		if n := max(share(r.small), leastShare); n < usual {
			derive(s, n, "default for "+of)
		} else if r.large > 0 && share(r.large) > usual {
			derive(s, min(share(r.large), r.most), fmt.Sprintf("1/%d of %s, at most %s", r.large, of, config.FormatBytes(r.most)))
		}
	}
	cache := fitGrowth(table, "cache", min(share(cacheShare), mostCache),
		fmt.Sprintf("1/%d of %s, at most %s", cacheShare, of, config.FormatBytes(mostCache)))
	most, why := min(share(memTableShare), mostMemTable),
		fmt.Sprintf("1/%d of %s, at most %s", memTableShare, of, config.FormatBytes(mostMemTable))
	if cache/cachePerMemTable < most {
		most, why = cache/cachePerMemTable, fmt.Sprintf("1/%d of cache-max", cachePerMemTable)
	}
	fitGrowth(table, "memtable", most, why)
}

// fitGrowth derives the setting NAME-max, up to which the named size grows, and returns its value. A size that the user has set is
// fixed, unless the user has set its maximum too.
func fitGrowth(table []*config.Setting, name string, most int64, why string) int64 {
	least, limit := setting(table, name), setting(table, name+"-max")
	switch given := least.From != config.FromDefault; {
	case sizeOf(limit) != 0:
		if !given && sizeOf(least) > sizeOf(limit) {
			derive(least, sizeOf(limit), "lowered to "+limit.Name)
		} else if sizeOf(least) > sizeOf(limit) {
			derive(limit, sizeOf(least), "raised to "+name)
		}
	case given:
		derive(limit, sizeOf(least), "no growth, because "+name+" is set")
	case most <= sizeOf(least):
		derive(limit, sizeOf(least), "no growth, because "+name+" is not less than "+why)
	default:
		derive(limit, most, why)
	}
	return sizeOf(limit)
}

// keepRoomForBlocks raises a block cache that the memtables would fill, because it would then cache nothing.
func keepRoomForBlocks(table []*config.Setting) {
	for _, suffix := range []string{"", "-max"} {
		cache, memTable := setting(table, "cache"+suffix), setting(table, "memtable"+suffix)
		if least := leastCachePerMemTable * sizeOf(memTable); sizeOf(cache) < least {
			derive(cache, least, fmt.Sprintf("raised to %d times %s, because memtables take their memory from the cache",
				leastCachePerMemTable, memTable.Name))
		}
	}
}

// explainCPUs says what 0 stands for in the settings that follow the number of CPUs.
func explainCPUs(table []*config.Setting, cpus int) {
	for _, name := range []string{"workers", "apply-workers", "max-compactions"} {
		if s := setting(table, name); s.Value.String() == "0" {
			s.Why = fmt.Sprintf("means %d, because the number of usable CPUs is %d", defaults.PerTwoCPUs(cpus), cpus)
		}
	}
}

func setting(table []*config.Setting, name string) *config.Setting {
	return table[slices.IndexFunc(table, func(s *config.Setting) bool { return s.Name == name })]
}

func sizeOf(s *config.Setting) int64 {
	n, _ := config.ParseBytes(s.Value.String()) // the setting is a size
	return n
}

func derive(s *config.Setting, bytes int64, why string) {
	if err := s.Value.Set(strconv.FormatInt(bytes, 10)); err == nil { // the setting is a size
		s.Why = why
	}
}

// logMemory logs the memory of the process and the sizes that follow from it.
func logMemory(ctx context.Context, log *slog.Logger, m memory, cfg *config.Config, table []*config.Setting) {
	level := slog.LevelDebug
	for _, r := range memoryShares {
		if setting(table, r.name).Why != "" {
			level = slog.LevelInfo // not the default that the manual names
		}
	}
	log.Log(ctx, level, "sized the caches for the available memory", "memory", config.FormatBytes(m.bytes), "from", m.from,
		"cache", config.FormatBytes(cfg.CacheBytes), "cache_max", config.FormatBytes(cfg.MaxCacheBytes),
		"memtable", config.FormatBytes(cfg.MemTableBytes), "memtable_max", config.FormatBytes(cfg.MaxMemTableBytes),
		"entry_cache", config.FormatBytes(cfg.EntryCacheBytes), "row_cache", config.FormatBytes(cfg.RowCacheBytes),
		"gc_slack", config.FormatBytes(cfg.GCSlack))
}
