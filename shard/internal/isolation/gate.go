package isolation

import (
	"cmp"
	"slices"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Gate is the passage of one read. A batch may have happened while its rows are not written yet, so the stored row of a key that a
// participant or an intent writes proves nothing. The owner takes these steps in order:
//
//  1. Enter fixes the version, if the read has one, and takes the locks as they are published (T7).
//  2. The owner opens its view of the engine, and calls Opened.
//  3. It checks that the replica still owns the keys (V6), and reads.
//  4. Check compares the keys that it has read with the locks.
//
// For the present row of one key, the published locks are enough: a later one belongs to a batch that happens after the read began.
// Any other read also heeds the locks that came until its view was open. Otherwise it could miss a batch, and have a write that
// followed it.
type Gate struct {
	// Version is that of a read at a version, and otherwise 0.
	Version uint64
	// Outdated says that Check has passed a write above Version, which may have happened.
	Outdated bool
	// Committed is the row of a get if its batch has committed, but is not applied yet (T10). Otherwise it has version 0.
	Committed wire.Row

	shard       *Shard
	get         bool
	mode        wire.PastMode
	first, last *lockTable   // nil: the shard had never had a lock
	intents     *intentTable // nil if first is
}

// Enter begins a valid Get or Scan. If ok is false, the read must not run yet. After a refusal with wire.FlagDue, the owner logs an
// entry and then tries again.
func (s *Shard) Enter(g *Gate, op *wire.Op) (refusal wire.Response, ok bool) {
	*g = Gate{shard: s, get: op.Code == wire.OpGet, mode: op.Past}
	switch {
	case op.Past == wire.PastRead:
		g.Version = op.At
		if s.Settled(s.replica.Applied(), op.Span()) < op.At {
			return s.replica.NotLeader(), false // the replica lags
		}
		return refusal, true
	case op.Past == wire.ReadLatest:
		// An old timestamp would do for this shard, but might lie before the history of others. So the read waits for one entry.
		now := max(op.At, s.replica.Store().Now())
		began := cmp.Or(op.Began, now)
		if g.Version, ok = s.fix(op.Span(), op.At, min(began, now), now); !ok {
			return NeedsEntry(began), false
		}
	case op.Past == wire.ReadAt || (op.Past == wire.Recheck && op.At != 0):
		if g.Version, ok = s.fix(op.Span(), op.At, op.At, op.At); !ok {
			return NeedsEntry(op.Began), false
		}
	}
	if l := s.locks.Load(); l != nil {
		g.intents = l.intents.Load()
		g.first = l.table.Load()
	}
	g.last = g.first
	return refusal, true
}

// NeedsEntry returns the refusal of a read that needs a log entry first. began becomes its Began.
func NeedsEntry(began uint64) wire.Response {
	resp := apply.Locked(nil)
	resp.Flags, resp.Arg, resp.Payload = resp.Flags|wire.FlagDue, began, nil
	return resp
}

// Opened is called once the view is open.
func (g *Gate) Opened() {
	if g.mode != wire.PastRead && !g.plainGet() {
		g.last = g.shard.published().newest()
	}
}

func (g *Gate) plainGet() bool { return g.get && g.mode == wire.Present }

// Free reports whether the read needs no Check.
func (g *Gate) Free() bool {
	return g.last == nil || (g.first == g.last && len(g.last.participants.Locked()) == 0 && len(g.intents.open) == 0 && g.intents.next.Load() == nil)
}

// Check decides a read that speaks of a span. newest is the highest version that it has found there. If ok is false, the read must run
// again after Await.
func (g *Gate) Check(span wire.Span, newest uint64) (refusal wire.Response, ok bool) {
	if g.first == nil { // the first lock has just come
		return apply.Locked(nil), g.last == nil
	}
	keys := wire.Spans{span}
	heeds := func(version uint64) bool {
		heeded := g.mode != wire.ReadAt || version <= g.Version
		g.Outdated = g.Outdated || !heeded
		return heeded
	}
	for t := g.intents; t != nil; t = t.next.Load() {
		if slices.ContainsFunc(t.open, func(in *Intent) bool { return in.place.keys.Writes.Meets(keys) && heeds(in.version) }) {
			return apply.Locked(nil), false
		}
		if g.plainGet() {
			break
		}
	}
	for t := g.first; ; t = t.next.Load() {
		for _, p := range t.participants.Locked() {
			if !p.Locks.Writes.Meets(keys) || !heeds(p.Version) {
				continue
			}
			row, committed := g.shard.locks.Load().resolves.committedRow(p, span.Start)
			if !g.get || !committed || (!g.plainGet() && row.Version <= newest) {
				return apply.Locked(p), false
			}
			if g.mode == wire.ReadLatest && row.Version > g.Version { // the batch may have been acknowledged before the read began
				return NeedsEntry(row.Version), false
			}
			if heeds(row.Version) {
				g.Committed = row
			}
		}
		if t == g.last {
			return refusal, true
		}
	}
}

// Contended reports whether a writer of a key is waiting.
func (s *Shard) Contended(key []byte) bool {
	return s.HasLocks() && s.locks.Load().queue.hasWriter(key)
}

// Probe returns how far the writes of a span have come. It first waits for the batches that may have happened when it was first called.
// Settled equals High only if the applied state had all writes of the span that had happened at one instant. If ok is false, the probe must run
// again after Await, with the Arg of the refusal as its Began.
func (s *Shard) Probe(op *wire.Op) (p wire.Probe, refusal wire.Response, ok bool) {
	var g Gate
	s.Enter(&g, op)
	arrived := cmp.Or(op.Began, max(s.replica.Applied().Timestamp, s.lastIntent()))
	due := s.Due()
	at := s.replica.Applied()
	g.mode, g.Version = wire.ReadAt, arrived
	g.Opened()
	if refusal, ok = g.Check(op.Span(), 0); !ok {
		refusal.Arg = arrived
		return p, refusal, false
	}
	p = wire.Probe{Settled: s.Settled(at, op.Span()), High: at.Timestamp, Due: due}
	if g.Outdated {
		p.Settled = min(p.Settled, p.High-1)
	}
	return p, refusal, true
}

// Await completes a request with OK once a read may run again that has met a lock, or with the response that ends it.
func (s *Shard) Await(op *wire.Op, req Request) {
	e := &queued{code: op.Code, keys: op.Footprint()}
	switch op.Past {
	case wire.ReadAt:
		e.upTo = op.At
	case wire.PastProbe:
		e.upTo = op.Began
	}
	s.ensureLocks().queue.addRead(e, req)
}

// AwaitWriting is Await for a read that needs some keys as a writer does. It reports whether any of them is locked, and otherwise does nothing.
func (s *Shard) AwaitWriting(keys wire.Footprint, req Request) bool {
	locked := s.Participants().Holder(&keys) != nil
	if locked {
		s.locks.Load().queue.addRead(&queued{code: wire.OpGet, keys: keys}, req)
	}
	return locked
}

// AwaitStamped completes a request with OK once the stamped puts are resolved that are prepared now, and may get keys in some spans.
// It delays no writer. It reports whether there are any such puts, and otherwise does nothing.
func (s *Shard) AwaitStamped(spans wire.Spans, req Request) bool {
	var stamps []wire.Span
	var last uint64
	for _, p := range s.Participants().Locked() {
		if p.Locks.Stamps.Meets(spans) {
			stamps, last = append(stamps, p.Locks.Stamps...), max(last, p.Version)
		}
	}
	if stamps != nil {
		s.locks.Load().queue.addRead(&queued{code: wire.OpScan, keys: wire.Footprint{Reads: wire.Union(stamps)}, upTo: last}, req)
	}
	return stamps != nil
}
