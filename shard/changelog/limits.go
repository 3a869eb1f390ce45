package changelog

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// account is who is charged for the memory that readers keep. The zero value is that of all readers without a name.
//
// The history has one rule for its limit: whoever uses the most loses some. The window has a quarter of the limit at most. Watched
// changes and readers share the rest, and the larger of the two gives way. Watches lose their oldest changes. Among the readers, the
// largest accounts give way: one for first pages, and two for each owner, of its paged scans and of its other readers. So a caller
// that never releases its tokens loses its own, and a watch cannot take more than half from readers, nor they from watches.
//
// All programs of one host may be one owner. So an account first loses its idle readers, and then those that were renewed longest ago.
//
// Two simpler orders have failed. When first pages went before all else, any watch displaced them, because watched changes always
// grow to the limit. When the oldest renewal went first, a stream of new tokens outlasted every scan that paused between its pages.
type account struct {
	isNamed, isPaged bool
	owner            string
}

func (r *reader) account() account { return account{true, r.Paged, r.Owner} }

// cost returns the memory of a reader, with its share of its base.
func (r *reader) cost() int64 {
	if r.base == nil {
		return r.size()
	}
	return r.size() + r.base.bytes/int64(r.base.readers)
}

// isIdle reports whether a reader has been silent for more than twice as long as it was in use. One that keeps its pace never is.
func (r *reader) isIdle(now time.Duration) bool {
	return now-r.renewed > 2*(r.renewed-r.began+wire.FirstRenewal)
}

// isKeptForUnnamed reports whether a base is behind the window, and only readers without a name keep it there.
func (b *baseRows) isKeptForUnnamed() bool {
	return !b.inWindow() && b.readers == 0 && max(b.until, b.bestEffort.until) != 0
}

// freeLocked frees some memory, and reports whether it could.
func (l *Log) freeLocked() bool {
	if l.mu.usage.ReaderBytes > l.mu.usage.FollowedBytes {
		return l.dropReadersLocked() || l.dropFollowedLocked()
	}
	return l.dropFollowedLocked() || l.dropReadersLocked()
}

// dropReadersLocked cuts all accounts to seven eighths of the largest. It visits all readers, so it frees enough to be rare. It returns
// false if there are no readers.
func (l *Log) dropReadersLocked() bool {
	used := map[account]int64{}
	for r := range l.eachReaderLocked {
		used[r.account()] += r.cost()
	}
	for _, b := range l.mu.bases {
		if b.isKeptForUnnamed() {
			used[account{}] += b.bytes
		}
	}
	if len(used) == 0 {
		return false
	}
	now, level := l.now(), slices.Max(slices.Collect(maps.Values(used)))*7/8
	for _, b := range l.mu.bases {
		if b.isKeptForUnnamed() && used[account{}] > level {
			used[account{}] -= b.bytes
			l.endBaseLocked(b, wire.LossMemory)
		}
	}
	for _, onlyIdle := range []bool{true, false} {
		for r := range l.eachReaderLocked {
			if used[r.account()] > level && (!onlyIdle || r.isIdle(now)) {
				used[r.account()] -= r.cost()
				l.noteLossLocked(r.Version, r.Version, wire.LossMemory)
				l.removeReaderLocked(r)
			}
		}
	}
	l.dropOldBasesLocked(nil)
	return true
}

// Charge is the account of the obsolete files that one pin keeps, for readers or for a view.
//
// The engine knows only what all pins keep together. A pin cannot keep a file that was obsolete before it, so it is charged with
// what that sum has grown by since, but never with more than the sum. An old pin thus also pays for the younger ones. So before a
// pin is ended for exceeding the limit, first pages and idle readers are, and the engine gets a tick to delete their files.
type Charge struct {
	// Bytes is an upper bound on what the pin keeps.
	Bytes uint64

	total       uint64 // the last Engine.KeptBytes
	isOver      bool
	sparedUntil time.Duration
}

// NewCharge returns the account of a pin that was made when Engine.KeptBytes was total.
func NewCharge(total uint64) Charge { return Charge{total: total} }

// at returns Bytes for a new value of Engine.KeptBytes.
func (c *Charge) at(total uint64) uint64 { return min(c.Bytes+total-min(total, c.total), total) }

// DiskLimit returns the most that a pin may be charged with.
func (l *Log) DiskLimit() uint64 {
	return cmp.Or(l.cfg.DiskLimit, l.cfg.Engine.ViewDiskLimit())
}

// Charge updates the account of a view with the present Engine.KeptBytes, and reports whether the view must end.
func (l *Log) Charge(c *Charge, total uint64) (mustEnd bool) {
	l.mu.Lock()
	defer l.unlock()
	return l.chargeLocked(c, total)
}

func (l *Log) chargeLocked(c *Charge, total uint64) (mustEnd bool) {
	wasOver := c.isOver
	c.Bytes, c.total = c.at(total), total
	c.isOver = c.Bytes > l.DiskLimit()
	if c.isOver && !wasOver {
		l.endIdleLocked()
		c.sparedUntil = l.mu.freeingUntil
	}
	return c.isOver && l.now() >= c.sparedUntil
}

// endIdleLocked frees disk space at the cost of the first pages and idle readers behind the window.
func (l *Log) endIdleLocked() {
	now := l.now()
	for r := range l.eachReaderLocked {
		if r.hasBase() && !r.base.inWindow() && r.isIdle(now) {
			l.noteLossLocked(r.Version, r.Version, wire.LossDiskLimit)
			l.detachLocked(r)
			l.mu.freeingUntil = now + tick
		}
	}
	for _, b := range l.mu.bases {
		if b.isKeptForUnnamed() && b.until <= now {
			l.endBaseLocked(b, wire.LossDiskLimit)
			l.mu.freeingUntil, l.mu.mayHaveOldBases = now+tick, true
		}
	}
}

// ageReadersLocked ends the readers that were not renewed in time, and those whose rows cost too much disk space.
func (l *Log) ageReadersLocked(files uint64, diskLow bool) {
	now := l.now()
	l.mu.files = files
	for _, b := range l.mu.bases {
		switch {
		case b.rows.Released():
			l.endBaseLocked(b, b.cause())
		case b.inWindow():
			b.charge.Bytes, b.charge.total = b.charge.at(files), files
		case l.chargeLocked(&b.charge, files):
			l.endBaseLocked(b, wire.LossDiskLimit)
		case diskLow && b.charge.Bytes > 0:
			l.endBaseLocked(b, wire.LossDiskLow)
		}
	}
	for r := range l.eachReaderLocked {
		if !r.hasBase() {
			r.base = nil
		}
		if now >= r.renewed+wire.ReaderKeeps {
			l.removeReaderLocked(r)
		}
	}
	l.dropOldBasesLocked(nil)
}
