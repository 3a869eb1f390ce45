package changelog

import (
	"bytes"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// Undo keeps the rows that writes replace, for the shards in which somebody reads the past. It forgets everything when it
// reaches its limit, and the past of a span when a range deletion covers it. It is safe for concurrent use.
//
// Deprecated: A store no longer uses it. Use Recent, which Undo cannot wrap: it is not told when a change has been committed.
type Undo struct {
	limit  int64
	engine *engine.Engine

	mu      sync.Mutex
	floors  feed.Map[uint64] // the versions from which on the keys can be read; wire.NoChange where nothing is recorded
	records []*OldRow        // in the order of their changes
	bytes   int64
	timer   *time.Timer // forgets everything after the last reader
}

// OldRow is the record of one change. Its row has version 0 if the key was absent. It is immutable.
//
// Deprecated: Use Recent.Rows.
type OldRow struct {
	wire.Row
	until uint64 // the version of the change
}

// NewUndo returns an Undo for the rows of an engine, which takes at most limit bytes of memory. It keeps no files.
//
// Deprecated: Use NewRecent.
func NewUndo(limit int64, diskLimit uint64, e *engine.Engine) *Undo {
	u := &Undo{limit: limit, engine: e}
	u.timer = time.AfterFunc(wire.RenewalKeeps, u.Close)
	u.Close()
	return u
}

// Close drops all rows.
func (u *Undo) Close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.timer.Stop()
	u.forgetLocked()
}

func (u *Undo) forgetLocked() {
	u.floors, u.records, u.bytes = feed.Map[uint64]{{End: "\xff", Value: wire.NoChange}}, nil, 0
}

// Bytes returns the memory in use.
func (u *Undo) Bytes() int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.bytes
}

// floorsLocked returns the lowest and the highest floor in a span.
func (u *Undo) floorsLocked(span wire.Span) (low, high uint64) {
	low = wire.NoChange
	for _, p := range u.floors {
		if p.Start < string(span.End) && string(span.Start) < p.End {
			low, high = min(low, p.Value), max(high, p.Value)
		}
	}
	return low, high
}

// Keep records the changes of a shard for at least wire.ProbeKeeps. announced must be at least the version of each change for which
// Record has been called. In the result, High is a version from which on the span can be read, Next refers to after, and Settled is
// not set. ok is false if there is no memory.
func (u *Undo) Keep(span, shard wire.Span, announced *atomic.Uint64, after uint64) (p wire.Probe, ok bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.timer.Reset(wire.RenewalKeeps)
	last := announced.Load()
	u.floors.Update(string(shard.Start), string(shard.End), func(floor uint64) uint64 { return min(floor, last) })
	p = wire.Probe{Next: wire.NoChange, Era: 1}
	_, p.High = u.floorsLocked(span)
	if last > after {
		p.Next = after + 1
	}
	return p, u.limit > 0
}

// Renew keeps all rows for wire.RenewalKeeps.
func (u *Undo) Renew(span wire.Span, id uint32) { u.timer.Reset(wire.RenewalKeeps) }

// Skip records that a span has reached a version by changes that were not recorded.
func (u *Undo) Skip(span wire.Span, version uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.skipLocked(span, version)
}

func (u *Undo) skipLocked(span wire.Span, version uint64) {
	if low, _ := u.floorsLocked(span); low < version {
		u.floors.Update(string(span.Start), string(span.End), func(floor uint64) uint64 { return max(floor, version) })
		u.growLocked(len(span.Start) + len(span.End))
	}
}

func (u *Undo) growLocked(bytes int) {
	u.bytes += int64(recordOverhead + bytes)
	if u.bytes > u.limit {
		u.forgetLocked()
	}
}

// Wants reports whether the changes of some keys of a span are recorded.
func (u *Undo) Wants(span wire.Span) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	low, _ := u.floorsLocked(span)
	return low != wire.NoChange
}

// Record keeps the rows that some changes of one shard replace. It must be called before the changes are committed.
func (u *Undo) Record(events []feed.Event) {
	u.mu.Lock()
	defer u.mu.Unlock()
	written := make(map[string]bool) // the engine does not have these rows yet
	for _, e := range events {
		h, value, _, err := u.engine.GetOnce(e.Key, nil)
		switch {
		case e.IsRange():
			u.skipLocked(wire.Span{Start: e.Key, End: e.Value}, e.Version)
		case err != nil || written[string(e.Key)]:
			u.skipLocked(wire.SpanOf(e.Key), e.Version)
		default:
			written[string(e.Key)] = true
			u.records = append(u.records, &OldRow{wire.Row{Key: bytes.Clone(e.Key), Value: value, Version: h.Version, Expiry: h.Expiry}, e.Version})
			u.growLocked(len(e.Key) + cap(value))
		}
	}
}

// Rows returns the rows at a version of those keys of a span that have changed since, in key order or in reverse. The caller must
// open its view of the engine first. stored is always nil. If ok is false, the history is incomplete and there are no rows.
func (u *Undo) Rows(span wire.Span, id uint32, at uint64, reverse bool) (rows iter.Seq[*OldRow], stored *engine.MultiView, ok bool) {
	u.mu.Lock()
	_, floor := u.floorsLocked(span)
	records := u.records
	u.mu.Unlock()
	var old []*OldRow
	for _, o := range records {
		if floor <= at && o.until > at && span.Contains(o.Key) {
			old = append(old, o)
		}
	}
	slices.SortStableFunc(old, func(a, b *OldRow) int { return bytes.Compare(a.Key, b.Key) })
	old = slices.CompactFunc(old, func(a, b *OldRow) bool { return bytes.Equal(a.Key, b.Key) })
	if reverse {
		slices.Reverse(old)
	}
	return slices.Values(old), nil, floor <= at
}
