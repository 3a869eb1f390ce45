// Package freespace is the one rule for free disk space. It derives every default from what a store needs, and none from the size
// of the disk, which the store may share with anything. The engine applies the rule and reports its low threshold. Placement, the
// health checks, the doctor and the alerts all go by that report. The package measures nothing.
//
//	free < Margin     operators are warned, and the node gets no new replicas (but see MinFreeForReplicas)
//	free < low        leaders reject writes that add data, until free reaches Recovery
//	free < critical   followers reject Raft entries too
package freespace

import "cmp"

const (
	// LeastLow is the default low threshold of the smallest store. It holds the requests that a node has already admitted.
	LeastLow = 128 << 20
	// mostHeadroom bounds the parts of the thresholds that grow with the store.
	mostHeadroom = 8 << 30
	// lowMemTables covers what a store still writes after it has rejected a write: four memtables, and their Raft entries.
	lowMemTables = 8
	// storePerLow leaves a large store room to rewrite its files when it reclaims space.
	storePerLow    = 32
	lowPerCritical = 4
)

// Needs describes a store, in bytes.
type Needs struct {
	Store      uint64 // its tables and blob files
	MemTable   uint64 // the size at which a memtable is flushed
	Compaction uint64 // the output of one compaction, which is written before the input is deleted
}

// Thresholds returns the free bytes below which space is low and critical. The arguments are the settings disk-low and
// disk-critical, where 0 selects the default.
//
// The default leaves room for one compaction above critical. Otherwise a store could not compact at the very time when it has to
// drop deleted rows.
func (n Needs) Thresholds(setLow, setCritical uint64) (low, critical uint64) {
	if setLow > 0 {
		return setLow, min(cmp.Or(setCritical, setLow/lowPerCritical), setLow)
	}
	need := min(max(LeastLow, lowMemTables*n.MemTable, n.Store/storePerLow), mostHeadroom)
	critical = cmp.Or(setCritical, need/lowPerCritical)
	return critical + max(need-need/lowPerCritical, n.Compaction), critical
}

// Recovery returns the free bytes with which a store that has fallen below a threshold counts as above it again. The difference
// keeps the level from flapping.
func Recovery(threshold uint64) uint64 { return threshold + threshold/8 }

// Margin returns the free bytes below which a store is close to its low threshold.
func Margin(low uint64) uint64 { return max(low+min(low, mostHeadroom), Recovery(low)) }

// MinFreeForReplicas returns the free bytes below which a store gets no new replicas. isSet says that low is the operator's setting. That
// setting promises replicas down to low, or to a share of the disk if that is more, so the margin ends there.
func MinFreeForReplicas(low, shareOfDisk uint64, isSet bool) uint64 {
	if isSet {
		return min(Margin(low), max(low, shareOfDisk))
	}
	return Margin(low)
}
