package reclaim

import (
	"sync"
	"time"

	"github.com/shardd/shardd/engine/internal/lsm"
)

// A blob file has values of many shards. When a cluster grows by a fifth, a sixth of each old node's replicas leave, and so a sixth of
// each blob file becomes garbage. Passes tolerate that much, so the new nodes would free no space on the old ones.
//
// The Reclaimer therefore counts the bytes of removed replicas, and makes one pass that frees as many. That pass may rewrite all blob
// files, whatever it frees. So it waits until the removals have stopped, and is made only if they were a large part of the store.
// The count does not survive a restart, after which only the usual tolerance applies.
const (
	// leastDeparted is the fraction of a store that must have left.
	leastDeparted = 1.0 / 16
	// leftAfterDepartures is the fraction of garbage that may stay in the blob files.
	leftAfterDepartures = leastDeparted / 4
	// longestDepartureGap is the time after which a removal no longer belongs to the same series as the previous one.
	longestDepartureGap = 2 * MaxInterval
)

// departures are the removals of replicas whose space no pass has freed yet.
type departures struct {
	mu    sync.Mutex
	bytes uint64
	last  time.Duration // the time of the latest removal
	gap   time.Duration // the longest time between two removals of the latest series
}

// NoteRemoval must be called when the rows of a replica have been deleted.
func (r *Reclaimer) NoteRemoval(keys lsm.Range) {
	size, now := lsm.ApproxBytes(r.DB, keys.Lo, keys.Hi), r.State.Now()
	d := &r.departures
	d.mu.Lock()
	defer d.mu.Unlock()
	if gap := now - d.last; d.bytes > 0 && gap <= longestDepartureGap {
		d.gap = max(d.gap, gap)
	} else {
		d.gap = 0
	}
	d.bytes += size
	d.last = now
}

// due returns the bytes that a pass should free now, or 0. The removals count as stopped after twice their longest gap.
func (d *departures) due(now time.Duration, usedBytes func() uint64) uint64 {
	d.mu.Lock()
	size, stopped := d.bytes, now-d.last >= max(2*d.gap, quietTime)
	d.mu.Unlock()
	if size == 0 || !stopped || float64(size) < leastDeparted*float64(usedBytes()) {
		return 0
	}
	return size
}

// forget subtracts the bytes that a pass has dealt with.
func (d *departures) forget(size uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.bytes -= size
}

// tolerateLessAfterDepartures lowers the tolerance so that the rewrites free the departed bytes. Call it once the references are dropped.
func (p *pass) tolerateLessAfterDepartures() {
	b := p.DB.Metrics().BlobFiles
	all, referenced := float64(b.ValueSize), float64(b.ReferencedValueSize)
	if p.departed == 0 || all-referenced <= leastDeparted*all { // their values had files of their own
		return
	}
	expansion := all / float64(max(b.LiveSize, 1))
	older := max(all-referenced-float64(p.departed)*expansion, 0)
	p.tolerance.values = min(p.tolerance.values, max(older/max(referenced+older, 1), leftAfterDepartures))
}
