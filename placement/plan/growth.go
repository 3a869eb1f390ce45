package plan

import (
	"fmt"
	"time"

	"github.com/shardd/shardd/internal/defaults"
)

// Unless an operator has chosen a split size, the size follows the largest store, so that a node has a few hundred replicas.
// Fewer replicas put more writes into each Raft entry: on 1,024 shards, an update takes 1.6 times the CPU time that it takes on 128.
// The size only doubles or halves, because each change makes the planner check all shards again.
//
// It stops at 8 GiB, so a store of 4 TiB has 512 to 1,024 replicas. Larger shards would make repairs slower, because a node stages
// 64 GiB of Raft snapshots, and needs about ten streams to receive 1 GiB/s. Also, the log that a leader must keep during a copy grows
// with the square of the size: the copy takes longer, and the shard gets more of the writes.

const (
	// growAt is how many times the split size a store may hold before that size doubles. A shard has between half and all of
	// the split size, so such a store has 256 to 512 replicas.
	growAt = 256
	// shrinkAt takes the place of growAt for a size that has been reached. The gap keeps the size from flapping.
	shrinkAt = growAt * 3 / 4
	// shrinkAfter is how long the stores must be too small for the size before it halves.
	shrinkAfter = 10 * time.Minute

	// leastStreams is how many Raft snapshots even the smallest node receives at a time.
	leastStreams = 2
	// spareMoves is how many moves of a store may be in their other steps while all its streams are busy.
	spareMoves = 2
)

// GrownSplitBytes returns the split size that a cluster has reached once its largest store has grown to so many bytes.
func GrownSplitBytes(storeBytes uint64) uint64 { return splitBytesFor(storeBytes, growAt) }

func splitBytesFor(storeBytes, factor uint64) uint64 {
	size := uint64(defaults.SplitBytes)
	for size < defaults.MaxSplitBytes && storeBytes > factor*size {
		size *= 2
	}
	return size
}

// Growth chooses the split size and the limit on operators from the reports of the stores. A new driver begins with the zero value.
// Nothing is stored.
type Growth struct {
	size       uint64
	storeBytes uint64        // of the largest store
	lasting    uint64        // the size that is left once it has halved as often as the stores demand
	justified  time.Duration // when the stores were last large enough for size
	settled    bool
	stores     int
	excess     uint64 // the size of the largest shard from the time of a higher split size, or 0
}

// Observe updates the size. Call it before each round of a planner, and Settle after it.
//
// It uses the disk usage of the stores instead of the sizes of the shards, because a store reports that even while its shards have
// no leaders.
func (g *Growth) Observe(v *ClusterView, now time.Duration) {
	g.storeBytes = 0
	g.stores = 0
	for _, s := range v.order {
		if s.Commission != Removed {
			g.storeBytes = max(g.storeBytes, s.DiskBytes)
		}
		if s.mustReport() {
			g.stores++
		}
	}
	most := splitBytesFor(g.storeBytes, shrinkAt)
	if g.settled {
		g.size = max(g.size, GrownSplitBytes(g.storeBytes))
	} else {
		g.size = max(g.size, most) // the previous driver may have used this size, and a lower one would split its shards
		g.excess = defaults.MaxSplitBytes
	}
	if g.size <= most {
		g.justified = now
	} else if now-g.justified >= shrinkAfter {
		g.excess = max(g.excess, g.size)
		g.size, g.justified = g.size/2, now
	}
	g.lasting = min(g.size, most)
	if g.excess > g.size {
		largest := uint64(0)
		for _, s := range v.shards {
			largest = max(largest, s.Size)
		}
		g.excess = min(g.excess, largest)
	}
}

// Settle notes the result of a round. Once the planner no longer waits for reports, the size is settled.
func (g *Growth) Settle(r *Round) { g.settled = g.settled || r.Waiting == "" }

// NodeBytes returns the split size to send to the nodes, whose shards reject writes at twice that size. It stays high until the
// stores have had their time to report, and until the shards from the time of a higher size have been split.
func (g Growth) NodeBytes() uint64 {
	if !g.settled {
		return defaults.MaxSplitBytes
	}
	return max(g.size, g.excess)
}

// Sizes returns the split size, and the merge size that goes with it. Once the split size has grown, the merge size is the highest
// that Config allows. Otherwise the shards from the time when the store was small would stay for ever. While the split size is about
// to halve, merges go by the size that will last, because their results would be split again.
func (g Growth) Sizes() (split, merge uint64) {
	split = max(g.size, defaults.SplitBytes)
	if g.lasting <= defaults.SplitBytes {
		return split, defaults.SplitBytes / 10
	}
	return split, g.lasting / 4
}

// Limits returns Config.Operators and Config.StoreSnapshots for a cluster in which nobody has set them. streams is how many Raft
// snapshots a node receives at a time.
func (g Growth) Limits(streams int) (operators, storeSnapshots int) {
	streams = max(streams, leastStreams)
	return max(defaultOperators, streams*g.stores), streams + spareMoves
}

// Boundaries returns Config.Boundaries for a limit on operators. It grows to at most half of that, which leaves room for repairs.
func (g Growth) Boundaries(operators int) int {
	return max(defaultOperators, min(leastStreams*g.stores, operators)) / 2
}

// String says why the split size is what it is.
func (g Growth) String() string {
	size, _ := g.Sizes()
	switch {
	case !g.settled:
		return "automatic; the driver is still waiting for reports"
	case size == defaults.MaxSplitBytes:
		return fmt.Sprintf("automatic; the largest store has %s, and this is the highest automatic size", formatBytes(g.storeBytes))
	}
	return fmt.Sprintf("automatic; the largest store has %s, and the size doubles above %s", formatBytes(g.storeBytes), formatBytes(growAt*size))
}
