package main

import (
	"log/slog"
	"math"
	"os"
	"runtime"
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

// tuneCollector keeps GOGC in step with what is live, looking every interval, and has the collector idle while the process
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
// of an idle node. Go omits these collections only while GOGC is off. So the collector becomes idle shortly before one is due: GOGC
// is off, and a memory limit just above the memory in use starts the next collection at the same amount of garbage as the
// percentage would. Frequent collections or much allocation end the idle period.
const (
	// idleAfter is the number of looks without a collection or lasting work before an idle period begins.
	idleAfter = 110
	// idleBelow is the allocation between two looks above which the process is busy.
	idleBelow = 16 << 20
	// idleCollectEvery is the number of looks between the collections of a long idle period.
	idleCollectEvery = 3600
	// mostReturned bounds the bytes that an idle period returns to the system. Go cannot interrupt that work, and a long stop would cost
	// leases.
	mostReturned = 512 << 20
)

// collector holds what one look at Go's collector needs to know of the look before.
type collector struct {
	most  int
	slack int64
	set   int // GOGC; during an idle period, the value that wake restores

	adapts bool       // the slack follows the rate of allocation and what a collection walks
	rate   int64      // the recent peak of the bytes that were allocated between two looks
	huge   *hugePages // nil: none are asked for

	samples []metrics.Sample
	allocs  uint64 // bytes, ever
	cycles  uint64 // collections, ever
	since   int    // looks since the last one, or since the last lasting work
	busy    bool   // the last look found more than idleBelow
	idle    bool
	limit   int64 // memory limit outside of an idle period

	mostReturned uint64
}

// These constants are the positions of the runtime's metrics in collector.samples.
const (
	liveBytes = iota
	allocatedBytes
	collections
	goalBytes
	objectBytes
	freeBytes
	mappedBytes
	releasedBytes
	scannedBytes
)

func newCollector(most int, slack int64) *collector {
	return &collector{most: most, slack: slack, set: most, mostReturned: mostReturned, samples: []metrics.Sample{
		liveBytes:      {Name: "/gc/heap/live:bytes"},
		allocatedBytes: {Name: "/gc/heap/allocs:bytes"},
		collections:    {Name: "/gc/cycles/total:gc-cycles"},
		goalBytes:      {Name: "/gc/heap/goal:bytes"},
		objectBytes:    {Name: "/memory/classes/heap/objects:bytes"},
		freeBytes:      {Name: "/memory/classes/heap/free:bytes"},
		mappedBytes:    {Name: "/memory/classes/total:bytes"},
		releasedBytes:  {Name: "/memory/classes/heap/released:bytes"},
		scannedBytes:   {Name: "/gc/scan/heap:bytes"},
	}}
}

func (c *collector) at(sample int) uint64 { return c.samples[sample].Value.Uint64() }

// held returns the bytes that count against the memory limit.
func (c *collector) held() uint64 { return c.at(mappedBytes) - c.at(releasedBytes) }

// look adjusts GOGC and begins or ends an idle period.
func (c *collector) look() {
	metrics.Read(c.samples)
	allocated, cycles := c.at(allocatedBytes)-c.allocs, c.at(collections)-c.cycles
	c.allocs, c.cycles = c.at(allocatedBytes), c.at(collections)
	c.noteAllocated(int64(allocated))
	c.huge.follow(allocated > hugeAbove, c.at(mappedBytes), c.at(releasedBytes))
	c.since++
	// The end of an idle period costs further collections. So an idle period outlasts a rare collection, and a single burst such as a walk
	// of all shards.
	collected, busy := cycles > 0, allocated > idleBelow
	frequent := cycles > 1 || collected && c.since < idleAfter
	working := frequent || busy && (collected || c.busy)
	if working {
		c.wake()
	}
	if working || collected {
		c.since = 0
	}
	c.busy = busy
	switch {
	case c.idle && c.since < idleCollectEvery:
	case c.since >= idleAfter && c.most >= 0:
		if !busy { // a burst may be the start of a load, which would need the returned memory again
			c.enterIdle()
		}
	default:
		c.adjust()
	}
}

// adjust sets GOGC for what is live. Each change stops the program for some microseconds, so adjust omits small ones.
func (c *collector) adjust() {
	if p := gcPercentFor(c.at(liveBytes), c.slackFor(c.at(scannedBytes)), c.most); p < c.set-c.set/8 || p > c.set+c.set/8 {
		debug.SetGCPercent(p)
		c.set = p
	}
}

// shrink collects, and returns the free memory to the system unless there is too much of it. Go returns memory only after further
// collections, so the process would keep the peak of its last work during an idle period.
func (c *collector) shrink() {
	if c.held() > c.mostReturned {
		runtime.GC()
		metrics.Read(c.samples)
	}
	if c.at(freeBytes) <= c.mostReturned {
		debug.FreeOSMemory()
		metrics.Read(c.samples)
	}
}

// enterIdle collects, turns GOGC off and lets a memory limit start the next collection.
func (c *collector) enterIdle() {
	c.shrink()
	c.wake()
	c.adjust()
	metrics.Read(c.samples)
	c.cycles, c.since = c.at(collections), 0
	goal, objects := c.at(goalBytes), c.at(objectBytes)
	if goal <= objects || goal >= math.MaxInt64/2 {
		return
	}
	margin := max(goal/32, 1<<20) // Go aims this far below a memory limit
	c.idle, c.limit = true, debug.SetMemoryLimit(-1)
	debug.SetMemoryLimit(min(int64(c.held()+goal-objects+margin), c.limit))
	debug.SetGCPercent(-1)
}

// wake restores GOGC and the memory limit after an idle period.
func (c *collector) wake() {
	if !c.idle {
		return
	}
	c.idle = false
	debug.SetGCPercent(c.set)
	debug.SetMemoryLimit(c.limit)
}
