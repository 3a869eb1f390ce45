package changelog

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

// Which segments stay. The base of a version is the newest segment whose pinned rows show no higher version. A reader needs its
// base, and those later segments that have a version up to its own. Versions follow the clocks, so these are few, however much is
// written while it reads. The other segments are dropped as usual, and leave a gap. A segment is held if only a Keep saves it.

// Keep keeps what Rows needs for a version for at least d, as far as memory and disk allow. It does nothing for a version
// that is lost already.
func (r *Recent) Keep(version uint64, d time.Duration) {
	if r == nil {
		return
	}
	until := time.Now().Add(d)
	r.mu.Lock()
	defer r.unlock()
	r.mu.keptUntil = later(r.mu.keptUntil, until)
	r.prepareLocked()
	if s := r.newestLocked(); s != nil && s.leftOut != wire.NoChange {
		r.beginLocked() // Takes leaves nothing out from now on
	}
	if needed := r.fromBaseLocked(version); needed != nil {
		s := needed[0]
		s.keptUntil, s.keptVersion = later(s.keptUntil, until), max(s.keptVersion, version)
		s.rows.Hold(s.keptUntil)
	}
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// fromBaseLocked returns the base of a version and all later segments, or nil if the version is lost.
func (r *Recent) fromBaseLocked(version uint64) []*segment {
	for i, s := range slices.Backward(r.mu.segments) {
		if s.lost <= version {
			break
		}
		if s.high <= version && !s.rows.Released() {
			return r.mu.segments[i:]
		}
	}
	return nil
}

// neededForLocked returns how much longer a Keep needs the segment at an index.
func (r *Recent) neededForLocked(i int, now time.Time) (d time.Duration) {
	s := r.mu.segments[i]
	for _, base := range r.mu.segments[:i+1] {
		if base.keptUntil.After(now) && (base == s || s.low <= base.keptVersion) {
			d = max(d, base.keptUntil.Sub(now))
		}
	}
	return d
}

// beforeGapLocked reports whether a segment was dropped that began after the one at an index.
func (r *Recent) beforeGapLocked(i int) bool {
	return r.mu.last-r.mu.segments[i].number >= uint64(len(r.mu.segments)-i)
}

func (r *Recent) heldLocked(i int) bool { return r.mu.segments[i].expired() || r.beforeGapLocked(i) }

// HeldBytes returns the memory of the segments that are kept only because of Keep.
func (r *Recent) HeldBytes() (bytes int64) {
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, s := range r.mu.segments {
		if r.heldLocked(i) {
			bytes += s.bytes
		}
	}
	return bytes
}

// victimLocked returns the index of the oldest segment that no Keep needs, or else of the one whose Keep ends first. Of several
// with the same end it takes the newest, which the fewest versions need. The last segment goes last, since new readers begin there.
func (r *Recent) victimLocked() (victim int) {
	now, least := time.Now(), time.Duration(math.MaxInt64)
	for i := 0; i < len(r.mu.segments)-1 && least > 0; i++ {
		if d := r.neededForLocked(i, now); d <= least {
			victim, least = i, d
		}
	}
	return victim
}

// dropLocked drops the segment at an index. The one before it notes what its readers now lack.
func (r *Recent) dropLocked(i int) {
	s := r.mu.segments[i]
	if i > 0 {
		before := r.mu.segments[i-1]
		before.lost, before.leftOut = min(before.lost, s.low, s.lost), min(before.leftOut, s.leftOut)
		for _, k := range s.skips {
			r.addSkipLocked(before, k)
		}
	}
	addRemovals(&r.mu.removed, s.records)
	r.mu.unknown = later(r.mu.unknown, s.changed)
	r.mu.bytes -= s.bytes
	r.mu.segments, r.mu.dropped = slices.Delete(r.mu.segments, i, i+1), append(r.mu.dropped, s)
}

// LimitDisk has r drop a held segment once its pin keeps more than limit bytes of obsolete files, or the disk of e is low. A limit
// of 0 means a quarter of the disk. It must be called before r is used.
func (r *Recent) LimitDisk(e *engine.Engine, limit uint64) {
	if r != nil {
		r.disk.engine, r.disk.limit = e, limit
	}
}

// age runs at each tick while there are segments. It drops those that are too old, or keep too many files.
func (r *Recent) age() {
	r.disk.Lock()
	defer r.disk.Unlock()
	r.mu.Lock()
	e, closed := r.disk.engine, r.mu.closed
	r.mu.Unlock()
	if closed {
		return
	}
	level, files, limit := engine.SpaceOK, uint64(0), uint64(math.MaxUint64)
	if e != nil {
		level, _, _, _ = e.Space()
		files, limit = e.KeptBytes(), cmp.Or(r.disk.limit, e.DiskCapacity()/4, limit)
	}

	r.mu.Lock()
	for _, s := range r.mu.segments {
		s.ticks++
		s.keptFiles = min(s.keptFiles, files)
	}
	now, hadReader := time.Now(), false
	for i := 0; i < len(r.mu.segments); {
		s := r.mu.segments[i]
		tooCostly := level != engine.SpaceOK || files-s.keptFiles > limit
		if r.heldLocked(i) && (tooCostly || r.neededForLocked(i, now) == 0) {
			hadReader = hadReader || !s.keptUntil.IsZero()
			r.dropLocked(i)
		} else {
			i++
		}
	}
	if len(r.mu.segments) > 0 {
		r.mu.timer.Reset(tick)
	} else {
		r.mu.timer = nil
	}
	// A flush for each short reader would be too many, but a store that is idle or low on space has no flush of its own.
	noFlushComes := len(r.mu.segments) == 0 || level != engine.SpaceOK
	r.unlock()
	if hadReader && files > 0 && (noFlushComes || files > limit) {
		_ = e.FreeKept() // the next flush does it otherwise
	}
}

// Age returns a time during which no change of a span with a version up to the given one has been committed. It is a lower bound,
// and the changes of other keys lower it too. A skip and the start of the process count as changes with any version.
func (r *Recent) Age(span wire.Span, version uint64) time.Duration {
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.closed || r.leftOut.Load() && overlap(span, keyspaceRows) {
		return 0
	}
	for _, a := range r.mu.inFlight {
		if a.low <= version && overlap(span, a.span) {
			return 0
		}
	}
	last := r.mu.unknown
	for _, s := range r.mu.segments {
		if s.low <= version {
			last = later(last, s.changed)
		}
	}
	return time.Since(last)
}
