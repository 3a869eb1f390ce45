package main

import (
	"math"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"
)

func TestSlackDoesNotGrowWithWhatIsLive(t *testing.T) {
	const slack, most = 256 << 20, 400
	for _, c := range []struct {
		live uint64
		want int
	}{
		{0, most}, {10 << 20, most}, {64 << 20, most}, {128 << 20, 200}, {256 << 20, 100}, {1 << 30, 25},
		{16 << 30, leastGCPercent},
	} {
		if got := gcPercentFor(c.live, slack, most); got != c.want {
			t.Errorf("%d MiB live: %d percent, want %d", c.live>>20, got, c.want)
		}
	}
	if got := gcPercentFor(1<<30, slack, 10); got != 10 {
		t.Errorf("at most 10 percent asked for, got %d", got)
	}
}

func TestTheDefaultSlackGrowsWithWhatIsScannedUpToABound(t *testing.T) {
	c := newCollector(400, 48<<20)
	if got := c.slackFor(1 << 30); got != 48<<20 {
		t.Errorf("a slack that was set became %d", got)
	}
	c.adapts, c.rate = true, 1<<30
	for scanned, want := range map[uint64]int64{1 << 20: 48 << 20, 30 << 20: 90 << 20, 1 << 30: mostScanSlack} {
		if got := c.slackFor(scanned); got != want {
			t.Errorf("%d MiB scanned: %d, want %d", scanned>>20, got, want)
		}
	}
}

func TestTheDefaultSlackFollowsTheRateOfAllocation(t *testing.T) {
	c := newCollector(400, 48<<20)
	c.adapts = true
	for _, step := range []struct{ allocatedMiB, looks, wantMiB int64 }{
		{1, 1, 16}, {30, 1, 30}, {200, 1, 48}, {0, 5, 48}, {0, 30, 16},
	} {
		for range step.looks {
			c.noteAllocated(step.allocatedMiB << 20)
		}
		if got := c.slackFor(1 << 20); got != step.wantMiB<<20 {
			t.Errorf("after %d looks with %d MiB each, the slack is %d MiB, want %d", step.looks, step.allocatedMiB, got>>20, step.wantMiB)
		}
	}
	for scannedMiB, wantMiB := range map[uint64]int64{14: 16, 70: 178} {
		if got := c.slackFor(scannedMiB << 20); got != wantMiB<<20 {
			t.Errorf("under a light load with %d MiB scanned, the slack is %d MiB, want %d", scannedMiB, got>>20, wantMiB)
		}
	}
}

func TestTheCollectorFollowsALargeHeap(t *testing.T) {
	before := debug.SetGCPercent(400)
	defer debug.SetGCPercent(before)
	stop := tuneCollector(newCollector(400, 16<<20), 300*time.Millisecond) // no idle period begins before the deadline
	large := make([]byte, 64<<20)
	runtime.GC()
	deadline := time.Now().Add(30 * time.Second)
	for {
		sample := []metrics.Sample{{Name: "/gc/gogc:percent"}}
		if metrics.Read(sample); sample[0].Value.Uint64() < 400 {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal("GOGC was not lowered")
		}
		time.Sleep(time.Millisecond)
	}
	runtime.KeepAlive(large)
	stop()
}

// isGCOff reports whether GOGC is off.
func isGCOff() bool {
	sample := []metrics.Sample{{Name: "/gc/gogc:percent"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64() > math.MaxInt64
}

func TestTheCollectorIdlesWithTheProcess(t *testing.T) {
	before, limit := debug.SetGCPercent(400), debug.SetMemoryLimit(-1)
	defer debug.SetGCPercent(before)
	c := newCollector(400, 64<<20)
	defer c.wake()
	idle := func() {
		t.Helper()
		runtime.GC()
		for range idleAfter {
			if c.look(); isGCOff() {
				t.Fatal("it becomes idle soon after a collection")
			}
		}
		if c.look(); !isGCOff() {
			t.Fatal("it does not become idle")
		}
		for range 10 {
			if c.look(); !isGCOff() {
				t.Fatal("a process that does nothing ends its idle period")
			}
		}
		if l := debug.SetMemoryLimit(-1); l >= limit {
			t.Fatalf("nothing limits garbage while it is idle: limit %d", l)
		}
	}
	idle()

	// Garbage beyond what the percentage allows starts a collection, and that ends the idle period.
	sample := []metrics.Sample{{Name: "/gc/cycles/total:gc-cycles"}}
	metrics.Read(sample)
	old, piled := sample[0].Value.Uint64(), 0
	for sample[0].Value.Uint64() == old {
		garbage = make([]byte, 1<<20)
		if piled++; piled > 1024 {
			t.Fatal("1 GiB of garbage, and no collection")
		}
		metrics.Read(sample)
	}
	if c.look(); isGCOff() || debug.SetMemoryLimit(-1) != limit {
		t.Fatal("the idle period did not end, or left its limit behind")
	}
	t.Logf("collected after %d MiB", piled)

	idle()
	debug.SetMemoryLimit(limit) // so that only the allocation can end this idle period
	garbage = make([]byte, idleBelow+1)
	c.look()
	if !isGCOff() {
		t.Fatal("a single burst ends the idle period")
	}
	garbage = make([]byte, idleBelow+1)
	if c.look(); isGCOff() {
		t.Fatal("it is idle while the process allocates")
	}
	idle()
	c.since = idleAfter
	runtime.GC()
	c.look()
	if !isGCOff() {
		t.Fatal("a rare collection ends the idle period")
	}
	c.since, old = idleCollectEvery, c.cycles
	debug.SetMemoryLimit(limit)
	garbage = make([]byte, idleBelow+1)
	if c.look(); c.at(collections) != old {
		t.Fatal("it returns memory during a burst")
	}
	c.look()
	if !isGCOff() || c.at(collections) == old {
		t.Fatal("a long idle period does not collect and go on")
	}
	c.wake()
	if debug.SetMemoryLimit(-1) != limit {
		t.Fatal("the second idle period left the limit of the first behind")
	}
}

func TestAnIdlePeriodReturnsABoundedAmountOfMemory(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	const work = 128 << 20
	for _, bound := range []uint64{mostReturned, work / 8} {
		c := newCollector(400, 16<<20)
		c.mostReturned = bound
		garbage = make([]byte, work)
		debug.FreeOSMemory()
		garbage = nil
		c.look()
		before := int64(c.held())
		for range idleAfter {
			c.look()
		}
		if returned := before - int64(c.held()); !isGCOff() || (returned > work/4*3) != (work < bound) {
			t.Errorf("bound of %d MiB: idle is %v, and %d of %d MiB were returned", bound>>20, isGCOff(), returned>>20, work>>20)
		}
		if slack := int64(c.at(goalBytes) - c.at(liveBytes)); slack < min(int64(c.at(liveBytes)), 12<<20) {
			t.Errorf("the idle period leaves only %d KiB for garbage", slack>>10)
		}
		c.wake()
	}
}

var garbage []byte
