package sweep

import (
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Removal of request records (docs/design/atomic.md#request-ids). A shard's older generation of records gets no new ones until
// the shard rotates or merges. Once a store has seen neither for rotateAfter, all records of that generation are at least so old,
// and the leader proposes a Rotate, which deletes them (A7). The store measures that time on its monotonic clock, so a wall clock
// that jumps forward deletes nothing early. Followers measure it too, so a change of leader does not restart the wait.

const (
	// rotateAfter exceeds the 10 minutes that kv.proto promises, to allow for fast clocks and for repeats that are in flight.
	rotateAfter = 11 * time.Minute
	// RotateInterval is how often a store looks for shards that are due.
	RotateInterval = time.Minute
)

// Rotation is the state of a shard in which a Rotate is valid. Apply rejects a Rotate for any other state.
type Rotation struct {
	Shard     base.ShardID
	Version   uint64 // of the epoch, which every merge raises
	Rotations uint32
}

// Rotations remembers since when each shard has been in its state. It is not safe for concurrent use.
type Rotations struct {
	since map[Rotation]time.Duration
}

// Due takes the states of all shards that have records, and a time from after they were read. It returns the positions of those
// that should rotate. They stay due until their state changes.
func (r *Rotations) Due(states []Rotation, now time.Duration) (due []int) {
	since := make(map[Rotation]time.Duration, len(states))
	for i, state := range states {
		first, seen := r.since[state]
		if !seen {
			first = now
		}
		since[state] = first
		if now-first >= rotateAfter {
			due = append(due, i)
		}
	}
	r.since = since
	return due
}
