package changelog

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

// Which segments stay. A reader needs the base of its version, and those later segments that have a version up to its own. Versions
// follow the clocks, so these are few, however much is written while it reads. The other segments are dropped as usual, and leave
// a gap. A segment is held if only a Keep saves it.
//
// The base is the newest segment whose pinned rows show no higher version. The version of an idle shard may be hours old, and then
// there is no such segment. The base is then the oldest one, which is the likeliest to have been pinned before the rows changed.
// A skip or a gap with changes up to the version ends that search, because no pin before it can serve.

// baseLocked returns the index of the base for a span at a version, or -1.
func (r *Recent) baseLocked(span wire.Span, version uint64) int {
	base := -1
	for i, s := range slices.Backward(r.mu.segments) {
		if s.lost <= version || s.skipped(span, version) {
			break
		}
		if !s.rows.Released() {
			base = i
			if s.high <= version {
				break
			}
		}
	}
	return base
}

// Keep keeps what Rows needs for a version for at least d, as far as memory and disk allow. It cannot bring back
// rows that are lost already.
func (r *Recent) Keep(version uint64, d time.Duration) {
	if r == nil {
		return
	}
	until := time.Since(r.start) + d
	r.mu.Lock()
	defer r.unlock()
	r.mu.keptUntil = max(r.mu.keptUntil, until)
	if s := r.newestLocked(); s != nil && len(s.skips) > 0 {
		s.sealed = true // Takes leaves nothing out from now on
	}
	r.prepareLocked()
	// The spans of the readers are unknown. Those with a skip have their base after it, and the others may have it before.
	base := r.baseLocked(wire.Span{}, version)
	for i := base; i >= 0 && i < len(r.mu.segments); i++ {
		s := r.mu.segments[i]
		if i == base || slices.ContainsFunc(r.mu.segments[i-1].skips, func(k skip) bool { return k.from <= version }) {
			s.keptUntil, s.keptVersion = max(s.keptUntil, until), max(s.keptVersion, version)
			s.rows.Hold(r.start.Add(s.keptUntil))
		}
	}
}

// neededForLocked returns how much longer a Keep needs the segment at an index.
func (r *Recent) neededForLocked(i int, now time.Duration) (d time.Duration) {
	s := r.mu.segments[i]
	for _, base := range r.mu.segments[:i+1] {
		if base == s || s.low <= base.keptVersion {
			d = max(d, base.keptUntil-now)
		}
	}
	return d
}

// HeldBytes returns the memory of the segments that are kept only because of Keep.
func (r *Recent) HeldBytes() (bytes int64) {
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range r.mu.segments {
		if s.expired() {
			bytes += s.bytes
		}
	}
	return bytes
}

// victimLocked returns the index of the oldest segment that no Keep needs, or else of the one whose Keep ends first. Of several
// with the same end it takes the newest, which the fewest versions need. The last segment goes last, since new readers begin there.
func (r *Recent) victimLocked() (victim int) {
	now, least := time.Since(r.start), time.Duration(math.MaxInt64)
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
		before.lost = min(before.lost, s.low, s.lost)
		for _, k := range s.skips {
			r.addSkipLocked(before, k)
		}
	}
	r.mu.unknown = max(r.mu.unknown, s.changed)
	r.mu.bytes -= s.bytes
	r.mu.segments = slices.Delete(r.mu.segments, i, i+1)
	r.releaseLocked(s)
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
	level, files, limit := engine.SpaceOK, uint64(0), uint64(math.MaxUint64)
	e := r.disk.engine
	if e != nil {
		level, _, _, _ = e.Space()
		files, limit = e.KeptBytes(), cmp.Or(r.disk.limit, e.DiskCapacity()/4, limit)
	}

	r.mu.Lock()
	for _, s := range r.mu.segments {
		s.ticks++
		s.keptFiles = min(s.keptFiles, files)
	}
	now, hadReader := time.Since(r.start), false
	for i := 0; i < len(r.mu.segments); {
		s := r.mu.segments[i]
		tooCostly := level != engine.SpaceOK || files-s.keptFiles > limit
		if s.expired() && (tooCostly || r.neededForLocked(i, now) == 0) {
			hadReader = hadReader || s.keptUntil != 0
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
	if r.mu.leftOut && overlap(span, keyspaceRows) {
		return 0
	}
	for _, k := range r.mu.inFlight {
		if k.low <= version && overlap(span, k.Span) {
			return 0
		}
	}
	last := r.mu.unknown
	for _, s := range r.mu.segments {
		if s.low <= version {
			last = max(last, s.changed)
		}
	}
	return time.Since(r.start) - last
}
