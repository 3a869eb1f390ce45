package shard

import (
	"context"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/sweep"
)

// rotator removes old request records, by proposing the Rotates that package sweep calls for. Its fields belong to the goroutine of run.
type rotator struct {
	replicas *replicaTable
	write    func([]WriteRequest)
	clock    clock.Clock
	seen     sweep.Rotations
}

func (w *rotator) run(ctx context.Context) {
	for ctxutil.Sleep(ctx, clock.UntilAligned(sweep.RotateInterval)) {
		w.poll()
	}
}

// poll proposes a Rotate for each shard that is due and is led here. If a Rotate fails, the next poll proposes it again.
func (w *rotator) poll() {
	var states []sweep.Rotation
	var replicas []*replica
	for _, r := range w.replicas.unordered() {
		if d, a := r.desc.Load(), r.appliedState().Atomic; d != nil && a.Generations != 0 {
			states = append(states, sweep.Rotation{Shard: d.Shard, Version: d.Epoch.Version, Rotations: a.Rotations})
			replicas = append(replicas, r)
		}
	}
	now := w.clock.Boot()
	for _, i := range w.seen.Due(states, now) {
		r, state := replicas[i], states[i]
		if !r.lead.Load().leads {
			continue
		}
		op := wire.Op{Code: wire.OpRotate, Shard: state.Shard, Version: state.Version, Key: r.desc.Load().Start, Arg: uint64(state.Rotations)}
		w.write([]WriteRequest{{
			Shard: op.Shard, Version: op.Version, Raw: op.Append(nil), Deadline: now + sweep.RotateInterval/2,
			Waiter: waiterFunc(func(wire.Response) {}),
		}})
	}
}
