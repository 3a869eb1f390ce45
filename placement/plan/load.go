package plan

import (
	"math"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Only the leader of a shard reports its load, so Shard.Load can be wrong in two ways.
//
// While the shard has no leader, or its leader is down, the load is unknown. Shard.Load then keeps the last report, or zero.
// CurrentLoad hides that value, and such a time does not count as idle for a merge.
//
// A new leader has counted the writes as a follower, but its moving average of the reads starts at zero. A store that has just been
// given a busy shard would look idle, and get the next one too. So the view continues the former leader's average: it adds what would be
// left of that average by now.

const (
	// loadHalfLife is that of the moving averages in package shard.
	loadHalfLife = 10 * time.Second
	// handoverLasts is the time after which a new leader's own average lacks only a sixteenth.
	handoverLasts = 4 * loadHalfLife
)

// handover holds the load of a shard from before its leader changed.
type handover struct {
	former   Load
	at       time.Duration // when former was last current
	reported Load          // by the new leader
}

// CurrentLoad returns the load of a shard, and false if that is unknown.
func (v *ClusterView) CurrentLoad(sh *Shard) (Load, bool) {
	if v.CurrentLeader(sh) == 0 {
		return Load{}, false
	}
	return sh.Load, true
}

// CurrentLeader returns the leader of a shard, unless its store is known to be down.
func (v *ClusterView) CurrentLeader(sh *Shard) base.StoreID {
	if sh.Leader == 0 || v.stores[sh.Leader].silent {
		return 0
	}
	return sh.Leader
}

// loadKnownAt returns the last time at which the load of a shard was known.
func (v *ClusterView) loadKnownAt(sh *Shard) time.Duration {
	switch {
	case sh.Leader == 0:
		return sh.Led
	case v.stores[sh.Leader].silent:
		return v.stores[sh.Leader].Seen
	}
	return v.now
}

// discountUnknownLoad takes the time without a known load out of the time for which a shard has been idle.
func (v *ClusterView) discountUnknownLoad(sh *Shard) {
	sh.Cold += v.now - max(v.loadKnownAt(sh), sh.Cold)
}

// beginHandover must precede the change of a shard's leader.
func (v *ClusterView) beginHandover(sh *Shard) {
	if sh.Load.Reads > 0 {
		v.handovers[sh.ID] = &handover{former: sh.Load, at: v.loadKnownAt(sh)}
	}
}

// withFormerReads returns the load of a shard whose leader has reported the given one.
func (v *ClusterView) withFormerReads(sh *Shard, reported Load) Load {
	h := v.handovers[sh.ID]
	if h == nil {
		return reported
	}
	if v.now-h.at >= handoverLasts || sh.Changed > h.at { // the load of another range says little
		delete(v.handovers, sh.ID)
		return reported
	}
	h.reported = reported
	left := math.Exp2(-float64(v.now-h.at) / float64(loadHalfLife))
	// The new leader may have served some of the reads before, so the sum must not exceed the former rate.
	continued := func(rate, former uint32) uint32 {
		return max(rate, uint32(min(float64(rate)+left*float64(former), float64(former))))
	}
	out := reported
	out.Reads = continued(reported.Reads, h.former.Reads)
	out.ReadBytes = continued(reported.ReadBytes, h.former.ReadBytes)
	out.CPUMicros = continued(reported.CPUMicros, h.former.CPUMicros)
	return out
}

// fadeFormerReads updates the loads of the shards with a new leader. That leader sends no report if the reads have ended.
func (v *ClusterView) fadeFormerReads() {
	for id, h := range v.handovers {
		sh := v.shards[id]
		if sh == nil {
			delete(v.handovers, id)
			continue
		}
		v.setNumbers(sh, sh.Size, sh.Put, v.withFormerReads(sh, h.reported))
	}
}
