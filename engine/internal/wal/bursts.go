package wal

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine/internal/storefs"
)

const (
	// burstGap is the time without background writes that ends a burst.
	burstGap = 100 * time.Millisecond
	// longestPause bounds one pause of a burst, and longestStretch all of them together.
	longestPause, longestStretch = 10 * time.Millisecond, 5 * time.Second
	// Writes that complete heavySegments within heavyTime leave no time for pauses. By default, that is from 21 MiB/s on.
	heavySegments, heavyTime = 3, 1500 * time.Millisecond
)

// bursts stretches flushes, compactions and spills beside moderate writes. At full speed each takes a core and the disk for some
// tenths of a second, which sets the p99 of a small node. A lagging follower doubles that work, because its entries are spilled.
//
// A burst pauses for twice as long as it works. Pauses are paid from earlier idle time, and end unless the burst writes twice as fast
// as the commits do. There are none while somebody waits for a flush, or while flushes or compactions are behind.
type bursts struct {
	paused atomic.Int64 // total, in nanoseconds
	behind atomic.Bool  // see SetBehind

	mu      sync.Mutex
	resumed time.Duration // the end of the last pause
	pause   time.Duration // its length
	credit  time.Duration // for further pauses
	logged  int64         // bytes of commits at the last write
	ahead   int64         // bytes of the burst, less twice those of the commits
}

// pauseAfter returns the pause after a background write. logged is the running total of the commits' bytes.
func (b *bursts) pauseAfter(written, logged int64, now time.Duration) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	elapsed, committed := now-b.resumed, logged-b.logged
	var pause time.Duration
	if elapsed >= burstGap {
		b.credit, b.ahead = min(b.credit+elapsed, longestStretch), 0
	} else if b.ahead += written - 2*committed; b.ahead > 0 && committed > 0 {
		if elapsed >= 0 {
			b.pause = min(2*elapsed, longestPause)
		} else { // another writer pauses, and this one queues behind it; the pauses shrink until work can be measured again
			b.pause -= b.pause / 16
		}
		pause = min(b.pause, b.credit)
	}
	b.credit, b.logged, b.resumed = b.credit-pause, logged, max(b.resumed, now)+pause
	b.paused.Add(int64(pause))
	return b.resumed - now
}

// hurry ends the pauses of the running burst, and of one that begins now.
func (b *bursts) hurry(now time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.credit, b.resumed = 0, now
}

// Pace is called after each piece that a flush, a compaction or a spill has written. It may pause briefly.
func (c *Checkpoints) Pace(written int) {
	if storefs.InMemory(c.cfg.Disk) {
		return // virtual time stands still while a goroutine waits for the mutex of a spill
	}
	c.wal.mu.Lock()
	end, heavy := c.wal.mu.open.end(), c.wal.completedWithinLocked(heavyTime) >= heavySegments
	c.wal.mu.Unlock()
	if heavy || c.flushes.areUrgent() {
		c.flushes.bursts.hurry(c.cfg.State.Now())
		return
	}
	logged := int64(end.Segment())*int64(c.cfg.SegmentBytes) + int64(end.offset())
	time.Sleep(c.flushes.bursts.pauseAfter(int64(written), logged, c.cfg.State.Now()))
}

// SetBehind says whether compactions are behind.
func (f *Flushes) SetBehind(behind bool) { f.bursts.behind.Store(behind) }

func (f *Flushes) areUrgent() bool {
	epoch := f.Epoch()
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.waiters) > 0 || epoch.Now-epoch.Flushed > 1 || f.bursts.behind.Load()
}

// Paused returns the total time for which finished flushes have paused.
func (f *Flushes) Paused() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.paused
}
