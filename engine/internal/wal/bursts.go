package wal

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// burstGap is the time without background writes that ends a burst.
	burstGap = 100 * time.Millisecond
	// longestPause bounds one pause, because somebody may begin to wait for a flush during it.
	longestPause = 50 * time.Millisecond
	// A burst writes at least keepUp times as fast as the commits do: a byte is flushed once, and repacked about one and a half times.
	keepUp = 3
)

// bursts gives flushes, compactions and spills the pauses that Config.Pause asks for. Concurrent writers pause together.
type bursts struct {
	paused    atomic.Int64 // total, in nanoseconds
	behind    atomic.Bool  // see SetBehind
	unhurried atomic.Int32 // waiters, see Unhurried

	mu      sync.Mutex
	resumed time.Duration // the end of the last pause
	logged  int64         // bytes of commits at the last write
	ahead   int64         // bytes of the burst beyond those that keep up with the commits
}

// Pace is called after each piece that a flush, a compaction or a spill has written. It may pause briefly, unless somebody waits for
// a flush, or flushes or compactions are behind.
func (c *Checkpoints) Pace(written int) {
	if c.cfg.Pause == nil || c.flushes.areUrgent() {
		return
	}
	logged, epoch, b := c.wal.logged.Load(), c.flushes.Epoch(), &c.flushes.bursts
	b.mu.Lock()
	now := c.cfg.State.Now()
	b.ahead += int64(written) - keepUp*(logged-b.logged)
	var pause time.Duration
	if worked := now - b.resumed; worked >= burstGap {
		b.ahead = 0
	} else if b.ahead > 0 {
		pause = min(c.cfg.Pause(worked, epoch.Now > epoch.Flushed && b.unhurried.Load() == 0), longestPause)
	}
	b.ahead = min(b.ahead, c.cfg.MemTableBytes) // the commits may speed up
	b.logged, b.resumed = logged, max(b.resumed, now)+pause
	b.paused.Add(int64(pause))
	pause = b.resumed - now
	b.mu.Unlock()
	time.Sleep(pause)
}

// DeletionRate is the full speed of deleting files, in bytes a second.
const DeletionRate = 512 << 20

// PaceDeletion is called after a table has been deleted. The call was quick, but the disk discards the blocks later, ahead of syncs.
// So the work is judged by the size, and deletions stay twice as fast as the writes that keep up with the commits.
func (c *Checkpoints) PaceDeletion(size int64) {
	const piece, mostPieces = 1 << 20, 32 // so a pause ends within a second
	if c.cfg.Pause == nil || c.cfg.State.Opening() {
		return
	}
	before := c.wal.logged.Load()
	for range min(size/piece, mostPieces) {
		if c.cfg.State.IsClosing() || 2*keepUp*(c.wal.logged.Load()-before) >= size {
			return
		}
		time.Sleep(c.cfg.Pause(time.Second*piece/DeletionRate, false))
	}
}

// lockSoon locks c.mu, and ends the pauses of the spill or flush that holds it, unless the caller is unhurried.
func (c *Checkpoints) lockSoon() {
	defer c.flushes.unwait(c.flushes.wait())
	c.mu.Lock()
}

// SetBehind says whether compactions are behind.
func (f *Flushes) SetBehind(behind bool) { f.bursts.behind.Store(behind) }

// Unhurried wraps Flush or Checkpoints.FlushAll for background work, whose wait does not end the pauses of the flush.
func (f *Flushes) Unhurried(flush func() error) func() error {
	return func() error {
		f.bursts.unhurried.Add(1)
		defer f.bursts.unhurried.Add(-1)
		return flush()
	}
}

// hurryAfter makes the caller an unhurried waiter for a time, or until it calls end.
func (f *Flushes) hurryAfter(d time.Duration) (end func()) {
	f.bursts.unhurried.Add(1)
	hurry := func() { f.bursts.unhurried.Add(-1) }
	timer := time.AfterFunc(d, hurry)
	return func() {
		if timer.Stop() {
			hurry()
		}
	}
}

func (f *Flushes) areUrgent() bool {
	epoch := f.Epoch()
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.waiters) > int(f.bursts.unhurried.Load()) || epoch.Now-epoch.Flushed > 1 || f.bursts.behind.Load()
}

// Paused returns the total time for which finished flushes have paused.
func (f *Flushes) Paused() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.paused
}
