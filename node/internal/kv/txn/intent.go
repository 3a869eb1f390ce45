package txn

import (
	"context"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A transaction that writes only one shard, which this node leads, needs no two-phase commit (T15 to T17). Lock: its keys there get a
// shard.Intent. Recheck: the leaders of the other shards repeat its reads, and log nothing. Commit: the rest is a plain batch. A crash
// in between leaves nothing to recover. Nothing here waits for a lock. The batch then uses two-phase commit, which knows how to.
//
// This takes reading eight keys and changing one from 1.09 to 0.50 of etcd's CPU time (make bench-atomic).

// recheckTimeout bounds the time for which a silent shard keeps the keys of an intent locked.
const recheckTimeout = baseRecoveryTimeout / 2

// commitWithIntent returns false if nothing has happened, and the batch needs two-phase commit.
func (b *batch) commitWithIntent(ctx context.Context) (wire.Response, bool) {
	resp, obstacle := b.tryIntent(ctx)
	if obstacle != "" {
		b.c.metrics.fallback("intent", obstacle)
	} else if resp.Code == wire.OK {
		b.c.metrics.intents.Inc()
	}
	return resp, obstacle == ""
}

// tryIntent returns the result of the batch, or the reason why it cannot have an intent.
func (b *batch) tryIntent(ctx context.Context) (resp wire.Response, obstacle string) {
	own, reads, ok := b.divide()
	if !ok || b.op.Flags&^wire.FlagSession != wire.FlagAnchored || b.op.Low {
		return resp, "steps"
	}
	intent := b.c.cfg.Store.Intend(&own)
	if intent == nil {
		return resp, "locked"
	}
	resp = b.recheck(ctx, reads, intent.Version())
	if resp.Code == wire.ConditionFailed {
		intent.Release()
		return resp, ""
	} else if resp.Code != wire.OK {
		intent.Release()
		return resp, "recheck"
	}
	deadline, _ := ctx.Deadline()
	select {
	case resp = <-intent.Commit(resp.Arg, time.Until(deadline)):
		if resp.Code.IsResult() || resp.Code == wire.Ambiguous || resp.Code == wire.Expired {
			return resp, ""
		}
		return resp, "refused"
	case <-ctx.Done():
		return textResponse(wire.Ambiguous, "the deadline passed before the write was committed"), ""
	}
}

// remoteRead is a condition on another shard.
type remoteRead struct {
	wire.Sub
	before uint64 // see wire.Timestamps
}

// mayComeAndGo reports whether the condition can be true twice, and false in between.
func (rd *remoteRead) mayComeAndGo() bool { return rd.Code == wire.OpCheckRange || rd.Arg == 0 }

// divide returns the batch for the coordinator's own shard, and the conditions on the others. ok is false if other steps are left.
func (b *batch) divide() (own wire.Op, reads []remoteRead, ok bool) {
	d, ok := b.c.cfg.Store.Descriptor(b.op.Shard)
	if !ok || d.Epoch.Version != b.op.Version {
		return own, nil, false
	}
	own = b.op
	own.Code, own.Value = wire.OpBatch, nil
	own.Flags &^= wire.FlagAnchored
	for _, s := range wire.Steps(b.op.Value) {
		switch {
		case d.Contains(s.Key) && string(s.End()) <= string(d.End):
			own.Value = s.Append(own.Value)
		case s.IsRead():
			reads, own.At = append(reads, remoteRead{Sub: s}), max(own.At, s.Arg)
		default:
			return own, nil, false
		}
	}
	return own, reads, len(own.Value) > 0
}

// recheck returns OK if all reads were true at one instant during the call. Arg is then at least the version of each write that they
// have seen. The instant is the start of the last round. A row's version shows that it has not changed since the client read it, but
// an absent key or a range needs an earlier round (T9). Later writes in the shards that were read get versions above version (T20).
func (b *batch) recheck(ctx context.Context, reads []remoteRead, version uint64) wire.Response {
	ctx, cancel := context.WithTimeout(ctx, recheckTimeout)
	defer cancel()
	var floor uint64
	for _, last := range []bool{false, true} {
		var ops []wire.Op
		var asked []*remoteRead
		for i := range reads {
			if rd := &reads[i]; last || rd.mayComeAndGo() {
				ops = append(slices.Grow(ops, len(reads)-i), rd.op(version, b.c.cfg.Node))
				asked = append(asked, rd)
			}
		}
		failed, unknown := false, false
		b.c.cfg.Router.DoEach(ctx, ops, func(i int, resp wire.Response, err error) {
			rd := asked[i]
			if err != nil || resp.Code == wire.ConditionFailed || resp.Flags&wire.FlagMore != 0 {
				unknown = true
				return
			}
			if rd.mayComeAndGo() {
				timestamps := resp.CutTimestamps()
				unknown = unknown || (last && timestamps.Removed > rd.before)
				rd.before = timestamps.Before
				floor = max(floor, timestamps.Removed)
			}
			failed = failed || !rd.holds(&resp)
			floor = max(floor, rd.Arg)
		})
		switch {
		case failed:
			return conditionFailed(wire.Failure{}, 0)
		case unknown:
			return wire.Response{Code: wire.Unavailable}
		}
	}
	return wire.Response{Code: wire.OK, Arg: floor}
}

func (rd *remoteRead) op(version uint64, issuer base.StoreID) wire.Op {
	op := wire.Op{Code: wire.OpGet, Key: rd.Key, Past: wire.Recheck, At: version, Issuer: uint32(issuer)}
	if rd.Code == wire.OpCheckRange {
		op.Code, op.Flags = wire.OpScan, wire.FlagKeysOnly
		op.Value = rd.End()
		op.Arg = wire.ScanArg(rd.Rows()+1, 0)
	}
	if rd.mayComeAndGo() {
		op.Flags |= wire.FlagTimestamps
	}
	return op
}

// holds evaluates the condition on the complete result of op, without its timestamps.
func (rd *remoteRead) holds(resp *wire.Response) bool {
	if rd.Code != wire.OpCheckRange {
		return resp.Arg == rd.Arg
	}
	rows := uint32(0)
	for rest := resp.Payload; len(rest) > 0; rows++ {
		var row wire.Row
		var err error
		if rest, err = wire.DecodeRow(rest, &row); err != nil || row.Version > rd.Arg {
			return false
		}
	}
	return rows == rd.Rows()
}

// anchorSession prepares an anchored batch for two-phase commit. Its session has to stay in the shard in which a copy with an intent
// would record it (T17).
func (b *batch) anchorSession() {
	if b.op.HasSession() {
		step := wire.SessionStep(b.op.Anchor(), b.op.Session)
		b.op.Value = step.Append(slices.Clip(b.op.Value))
	}
}
