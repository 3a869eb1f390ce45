package apply

import (
	"bytes"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// The shard's side of a replay (docs/design/backup.md). The highest epoch that a shard has seen keeps out the late writes of a
// worker that was given up (H8). The closed span keeps out all other writers while the cluster is a standby (H9). Splits copy both, and
// merges keep the newer ones. The keys of an unfinished restore keep out readers too (G4), and a merge keeps those of both shards.

func (r *run) replay(op *wire.Op) {
	st, d := &r.m.state, r.m.desc
	if op.Arg < st.Atomic.ReplayEpoch {
		r.failed(op, wire.Failure{}, current{version: st.Atomic.ReplayEpoch})
		return
	}
	replay, _ := wire.DecodeReplay(op.Value) // validated
	if len(r.m.participants.Locked()) > 0 {
		footprint := op.Footprint()
		if holder := r.m.participants.Holder(&footprint); holder != nil {
			r.respond(op, Locked(holder))
			return
		}
	}
	st.Atomic.ReplayEpoch, st.Timestamp = op.Arg, max(st.Timestamp, replay.Floor+1)
	switch replay.Action {
	case wire.SetClosed:
		st.Atomic.Closed = engine.ClosedSpan{Epoch: op.Arg, Start: string(replay.Keys.Start), End: string(replay.Keys.End)}
	case wire.BeginRestore:
		st.Atomic.Restoring = wire.Union(append(restoringIn(d, st), replay.Keys)).Within(d.Start, d.End).Pack()
	case wire.EndRestore:
		st.Atomic.Restoring = restoringIn(d, st).Without(wire.Spans{replay.Keys}).Pack()
	}
	for _, step := range wire.Steps(replay.Steps) {
		if step, ok := step.Within(d.Start, d.End); ok {
			r.write(&step, st.Timestamp)
		}
	}
	if r.sink != nil {
		r.respond(op, wire.Response{Code: wire.OK, Arg: st.Timestamp, Payload: bytes.Clone(d.End)})
	}
}

// refuseClosed rejects a client's write to the closed span. Rows still expire there.
func (r *run) refuseClosed(op *wire.Op) bool {
	if !op.Code.IsPlainWrite() && op.Code != wire.OpPrepare {
		return false
	}
	closed := &r.m.state.Atomic.Closed
	if !op.Footprint().Writes.Meets(wire.Spans{{Start: []byte(closed.Start), End: []byte(closed.End)}}) {
		return false
	}
	r.invalid(op, func() string {
		return "this cluster is a standby for these keys, so they cannot be written until `shardctl backup promote`"
	})
	return true
}

// restoringIn returns the keys of unfinished restores in a shard.
func restoringIn(d *base.Descriptor, st *engine.AppliedState) wire.Spans {
	return st.Atomic.Restoring.Unpack().Within(d.Start, d.End)
}

// Restoring returns the keys of unfinished restores. Those outside the shard do not count.
func (m *Machine) Restoring() wire.PackedSpans { return m.state.Atomic.Restoring }

// Closed returns the keys that only a replay may write.
func (m *Machine) Closed() engine.ClosedSpan { return m.state.Atomic.Closed }

// refuseRestoring rejects a client's write that changes keys of an unfinished restore, or depends on them.
func (r *run) refuseRestoring(op *wire.Op) bool {
	if !op.Code.IsPlainWrite() && op.Code != wire.OpPrepare {
		return false
	}
	keys, used := restoringIn(r.m.desc, &r.m.state), op.Footprint()
	if !keys.Meets(used.Writes) && !keys.Meets(used.Reads) {
		return false
	}
	r.invalid(op, func() string { return wire.RestoringText })
	return true
}

// newerClosed returns the closed span that was set later.
func newerClosed(a, b engine.ClosedSpan) engine.ClosedSpan {
	if b.Epoch > a.Epoch {
		return b
	}
	return a
}
