package shard

import (
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

// The keys of an unfinished restore are applied state (G4), so apply refuses writes to them by itself. This file publishes them for
// readers. A key is published before its rows can show, and withdrawn only after all of them do. A reader checks the keys before it
// opens its view and again afterwards, because a restore may end or begin in between.

// restoringKeys is what readers know of a replica's unfinished restores. A nil pointer has no keys.
type restoringKeys struct {
	packed wire.PackedSpans
	spans  wire.Spans
}

func (k *restoringKeys) meets(span wire.Span) bool {
	return k != nil && k.spans.Meets(wire.Spans{span})
}

func (k *restoringKeys) equals(packed wire.PackedSpans) bool {
	if k == nil {
		return packed == ""
	}
	return k.packed == packed
}

// announceRestoring adds the keys that the machine is about to commit. The caller owns the machine.
func (r *replica) announceRestoring() {
	old, next := r.restoring.Load(), r.machine.Restoring()
	if old.equals(next) {
		return
	}
	both := next.Unpack()
	if old != nil {
		both = wire.Union(append(both, old.spans...))
	}
	r.restoring.Store(&restoringKeys{both.Pack(), both})
}

// publishRestoring withdraws the keys whose restore has ended. It first ends their history, so that neither a transaction nor a watch
// can read the states that they have passed through. The caller owns the machine.
func (r *replica) publishRestoring() {
	old, next := r.restoring.Load(), r.machine.Restoring()
	if old.equals(next) {
		return
	}
	spans, d := next.Unpack(), r.desc.Load()
	if old != nil {
		for _, ended := range old.spans.Without(spans).Within(d.Start, d.End) {
			r.store.feeds.log.Skip(ended, 0, r.machine.Timestamp(), wire.LossRestore)
		}
	}
	if next == "" {
		r.restoring.Store(nil)
		return
	}
	r.restoring.Store(&restoringKeys{next, spans})
}

// hidesResult reports whether the result of a read speaks of keys that are being restored, or were before it opened its view.
func (r *replica) hidesResult(op *wire.Op, f *found, before *restoringKeys) bool {
	after := r.restoring.Load()
	if before == nil && after == nil || op.Restoring {
		return false
	}
	span := f.span(op)
	return before.meets(span) || after.meets(span)
}

// Restoring reports whether an unfinished restore has some of the keys. A watch must ask before and after it reads them.
func (f Feed) Restoring() bool { return f.r.restoring.Load().meets(f.Span) }

// setFollowed publishes the keys for which the cluster is a standby. Their readers have to choose a version with care (router/standby.go).
func (r *replica) setFollowed(keys engine.ClosedSpan) {
	old := r.followed.Load()
	switch {
	case keys.End == "":
		if old != nil && r.followed.Swap(nil) != nil {
			r.store.locks.standbys.Add(-1)
		}
	case old == nil || string(old.Start) != keys.Start || string(old.End) != keys.End:
		if r.followed.Swap(&wire.Span{Start: []byte(keys.Start), End: []byte(keys.End)}) == nil {
			r.store.locks.standbys.Add(1)
		}
	}
}

// isStandby reports whether the store has a replica of keys for which the cluster is a standby.
func (s *Store) isStandby() bool { return s.locks.standbys.Load() > 0 }

// standbyFlag returns wire.FlagStandby if the result of a read needs it, and otherwise 0.
func (r *replica) standbyFlag(op *wire.Op) uint8 {
	if keys := r.followed.Load(); keys != nil && r.store.isStandby() && (wire.Spans{*keys}).Meets(wire.Spans{op.Span()}) {
		return wire.FlagStandby
	}
	return 0
}
