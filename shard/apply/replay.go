package apply

import (
	"bytes"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

// The shard's side of a replay (docs/design/archive.md). The highest epoch that a shard has seen keeps out the late writes of a
// worker that was given up (H8). The closed span keeps out all other writers while the cluster is a standby (H9). Splits copy both, and
// merges keep the newer ones.

func (r *run) replay(op *wire.Op) {
	st, d := &r.m.state, r.m.desc
	if op.Arg < st.Atomic.ReplayEpoch {
		r.failed(op, wire.Failure{}, current{version: st.Atomic.ReplayEpoch})
		return
	}
	replay, _ := wire.DecodeReplay(op.Value) // validated
	if len(r.m.parts.Locked()) > 0 {
		footprint := op.Footprint()
		if holder := r.m.parts.Holder(&footprint); holder != nil {
			r.answer(op, Locked(holder))
			return
		}
	}
	st.Atomic.ReplayEpoch, st.Stamp = op.Arg, max(st.Stamp, replay.Floor+1)
	if replay.SetsClosed {
		st.Atomic.Closed = engine.ClosedSpan{Epoch: op.Arg, Start: string(replay.Closed.Start), End: string(replay.Closed.End)}
	}
	for _, step := range wire.Steps(replay.Steps) {
		if step, ok := step.Within(d.Start, d.End); ok {
			r.write(&step, st.Stamp)
		}
	}
	if r.sink != nil {
		r.answer(op, wire.Answer{Code: wire.OK, Arg: st.Stamp, Payload: bytes.Clone(d.End)})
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

// newerClosed returns the closed span that was set later.
func newerClosed(a, b engine.ClosedSpan) engine.ClosedSpan {
	if b.Epoch > a.Epoch {
		return b
	}
	return a
}
