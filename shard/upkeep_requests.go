package shard

import (
	"context"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// Removal of request records (docs/design/atomic.md#request-ids). A shard's older generation of records gets no new ones until
// the shard rotates or merges. Once a store has seen neither for rotateAfter, all records of that generation are at least so old,
// and the leader proposes a Rotate, which deletes them (A7). The store measures that time on its monotonic clock, so a wall clock
// that jumps forward deletes nothing early. Followers measure it too, so a change of leader does not restart the wait.

const (
	// rotateAfter exceeds the 10 minutes that kv.proto promises, to allow for fast clocks and for repeats that are in flight.
	rotateAfter = 11 * time.Minute
	// rotateInterval is how often a store looks for shards that are due.
	rotateInterval = time.Minute
)

// rotator proposes the Rotates of a store. Its fields belong to the goroutine of run.
type rotator struct {
	replicas *replicaTable
	write    func([]WriteRequest)
	clock    clock.Clock

	since map[rotation]time.Duration // when the store first saw each state; only of shards that have records
}

// rotation is the state of a shard in which a Rotate is valid. Apply rejects a Rotate for any other state.
type rotation struct {
	shard     base.ShardID
	version   uint64 // of the epoch, which every merge raises
	rotations uint32
}

func (w *rotator) run(ctx context.Context) {
	for ctxutil.Sleep(ctx, clock.UntilAligned(rotateInterval)) {
		w.poll()
	}
}

// poll proposes a Rotate for each shard that is due. If a Rotate fails, the next poll proposes it again.
func (w *rotator) poll() {
	since := make(map[rotation]time.Duration, len(w.since))
	for _, r := range w.replicas.unordered() {
		d, a := r.desc.Load(), r.appliedState().Atomic
		if d == nil || a.Generations == 0 {
			continue
		}
		state, now := rotation{d.Shard, d.Epoch.Version, a.Rotations}, w.clock.Boot()
		first, seen := w.since[state]
		if !seen {
			first = now
		}
		if since[state] = first; now-first >= rotateAfter && r.lead.Load().leads {
			op := wire.Op{Code: wire.OpRotate, Shard: d.Shard, Version: state.version, Key: d.Start, Arg: uint64(state.rotations)}
			w.write([]WriteRequest{{
				Shard: op.Shard, Version: op.Version, Raw: op.Append(nil), Deadline: now + rotateInterval/2,
				Waiter: waiterFunc(func(wire.Answer) {}),
			}})
		}
	}
	w.since = since
}
