package main

import (
	"log/slog"
	"math"
	"os"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/config"
)

// limitMemory sets the collector up and returns what ends its tuning. Variables that the Go runtime reads itself win
// over our defaults.
//
// GOGC counts what is live, and most of that is caches and memtables: at 400 a node with 600 MiB of them lets 2.4 GiB of
// garbage pile up, which saves nothing over 48 MiB. So the percentage follows what is live.
func limitMemory(cfg *config.Config, log *slog.Logger, table []*config.Setting) (stop func()) {
	given := map[string]bool{}
	for _, s := range table {
		given[s.Name] = s.From != config.FromDefault
	}
	stop = func() {}
	if given["gc-percent"] || given["gc-slack"] || os.Getenv("GOGC") == "" {
		debug.SetGCPercent(cfg.GCPercent)
		if cfg.GCSlack > 0 {
			c := newCollector(cfg.GCPercent, cfg.GCSlack)
			if roomy := availableMemory(cfg.MemoryLimit).bytes >= 2<<30; roomy {
				c.adapts = !given["gc-slack"]
				if cfg.HugePages {
					c.huge = newHugePages()
				}
			}
			stop = tuneCollector(c, time.Second)
		}
	}
	limit := cfg.MemoryLimit
	switch {
	case !given["memory-limit"] && os.Getenv("GOMEMLIMIT") != "", limit == -1:
		return stop
	case limit == 0:
		limit = collectorLimit(machineMemory().bytes)
	}
	if limit > 0 {
		debug.SetMemoryLimit(limit)
		log.Debug("memory limit", "bytes", limit, "gc_percent", cfg.GCPercent, "gc_slack", cfg.GCSlack)
	}
	return stop
}

// collectorLimit is the memory limit of the runtime where none is set: half of the memory, and up to three quarters of a small one.
// Caches, memtables and garbage of the defaults take half of that, and a heap at its limit is collected, and its pages given back
// and taken again, without an end. The rest is for the system's cache of files.
func collectorLimit(memory int64) int64 { return max(memory/2, min(memory/4*3, 3<<29)) }

// slackPerScanned is how much garbage a default lets pile up for each byte that a collection has to walk: with ten thousand
// replicas those are too many for a small slack. It ends at mostScanSlack, or the histories of watches would triple a node.
const (
	slackPerScanned = 3
	mostScanSlack   = 256 << 20
)

// leastSlack is the default slack of a node that allocates little. About one collection a second costs hardly any CPU time, so a
// node that takes longer to fill a larger slack would only waste memory.
const leastSlack = 16 << 20

// slackFor returns the garbage that may pile up beside so many bytes with pointers.
func (c *collector) slackFor(scanned uint64) int64 {
	if !c.adapts {
		return c.slack
	}
	unneeded := max(c.slack-max(c.rate, leastSlack), 0)
	return max(c.slack, min(slackPerScanned*int64(scanned), mostScanSlack)) - unneeded
}

// noteAllocated updates the rate with the bytes that were allocated since the last look. The rate rises at once and falls slowly,
// so that a load that comes in bursts keeps its slack.
func (c *collector) noteAllocated(bytes int64) { c.rate = max(bytes, c.rate-c.rate/8) }

// leastGCPercent bounds how often a large heap is walked for a small slack.
const leastGCPercent = 20

// gcPercentFor is the GOGC at which slack bytes of garbage pile up over live ones, at most most percent of them.
func gcPercentFor(live uint64, slack int64, most int) int {
	if live == 0 || uint64(slack)/live > uint64(most)/100 {
		return most
	}
	return min(most, max(int(float64(slack)/float64(live)*100), leastGCPercent))
}

// tuneCollector keeps GOGC in step with what is live, looking every interval, and has the collector rest while the process
// does, until the returned function is called.
func tuneCollector(c *collector, interval time.Duration) (stop func()) {
	done := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		tick := time.NewTimer(clock.UntilAligned(interval))
		defer tick.Stop()
		defer c.wake()
		var collapse <-chan time.Time // nil while there is nothing to collapse
		for {
			select {
			case <-done:
				return
			case <-tick.C:
				tick.Reset(clock.UntilAligned(interval))
				if c.look(); collapse != nil {
					continue
				}
			case <-collapse:
			}
			collapse = nil
			if pause, more := c.huge.collapse(collapseHuge); more {
				collapse = time.After(pause)
			}
		}
	})
	return func() {
		close(done)
		wg.Wait()
	}
}

// Go collects every two minutes even without garbage, and with ten thousand sleeping shards that is a good part of the cost
// of an idle node. Go omits these collections only while GOGC is off. So after such a collection the collector rests: GOGC
// is off, and a memory limit just above the memory in use starts the next collection at the same amount of garbage as the
// percentage would. A collection or much allocation ends the rest.
const (
	// restAfter is how many looks lie between two collections of which the later one came by the time alone.
	restAfter = 110
	// restBelow is how many bytes a process that rests allocates at most between two looks.
	restBelow = 16 << 20
	// restMost is after how many looks a rest ends in any case, for a collection of what little there is.
	restMost = 3600
)

// collector holds what one look at Go's collector needs to know of the look before.
type collector struct {
	most  int
	slack int64
	set   int // GOGC; during a rest, the value that wake restores

	adapts bool       // the slack follows the rate of allocation and what a collection walks
	rate   int64      // the recent peak of the bytes that were allocated between two looks
	huge   *hugePages // nil: none are asked for

	samples []metrics.Sample
	allocs  uint64 // bytes, ever
	cycles  uint64 // collections, ever
	since   int    // looks since the last one
	rested  int    // looks since the collector rests; 0: it does not
	limit   int64  // memory limit outside of a rest
}

func newCollector(most int, slack int64) *collector {
	c := &collector{most: most, slack: slack, set: most}
	for _, name := range []string{
		"/gc/heap/live:bytes", "/gc/heap/allocs:bytes", "/gc/cycles/total:gc-cycles", "/gc/heap/goal:bytes",
		"/memory/classes/heap/objects:bytes", "/memory/classes/total:bytes", "/memory/classes/heap/released:bytes",
		"/gc/scan/heap:bytes",
	} {
		c.samples = append(c.samples, metrics.Sample{Name: name})
	}
	return c
}

// look adjusts GOGC and begins or ends a rest. Each change stops the program for some microseconds, so look omits small ones.
func (c *collector) look() {
	metrics.Read(c.samples)
	at := func(i int) uint64 { return c.samples[i].Value.Uint64() }
	live, allocs, cycles := at(0), at(1), at(2)
	busy, collected, idle := allocs-c.allocs > restBelow, cycles != c.cycles, c.since >= restAfter
	c.noteAllocated(int64(allocs - c.allocs))
	c.huge.follow(allocs-c.allocs > hugeAbove, at(5), at(6))
	c.allocs, c.cycles = allocs, cycles
	if c.since++; collected {
		c.since = 0
	}
	if c.rested > 0 {
		if c.rested++; !busy && !collected && c.rested <= restMost {
			return
		}
		c.wake()
		idle = false
	}
	if p := gcPercentFor(live, c.slackFor(at(7)), c.most); p < c.set-c.set/8 || p > c.set+c.set/8 {
		debug.SetGCPercent(p)
		c.set = p
	}
	goal, objects, used := at(3), at(4), at(5)-at(6)
	if collected && idle && !busy && c.most >= 0 && goal > objects && goal < math.MaxInt64/2 {
		c.rest(int64(used + goal - objects))
	}
}

// rest turns GOGC off and lets a memory limit start the next collection.
func (c *collector) rest(limit int64) {
	c.rested, c.limit = 1, debug.SetMemoryLimit(-1)
	debug.SetMemoryLimit(min(limit, c.limit))
	debug.SetGCPercent(-1)
}

// wake restores GOGC and the memory limit after a rest.
func (c *collector) wake() {
	if c.rested == 0 {
		return
	}
	c.rested = 0
	debug.SetGCPercent(c.set)
	debug.SetMemoryLimit(c.limit)
}
