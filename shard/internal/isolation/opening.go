package isolation

import "github.com/shardd/shardd/internal/wire"

// Reads of the present that learn a version. The applied timestamp is in the log, so every later leader starts above it. A read that
// holds at that version therefore needs neither the floor nor the ceiling, and causes no sync.

// Before returns a version up to which a read of the present sees every write of its keys, if it enters the gate after this call.
func (s *Shard) Before(op *wire.Op) uint64 {
	at := s.replica.Applied()
	for t := s.published(); t != nil; t = t.next.Load() {
		if len(t.participants.Locked()) > 0 {
			return s.Settled(at, op.Span())
		}
	}
	return min(at.Timestamp, at.OpenIntent-1) // 0 wraps around
}

// Due returns a time by which the leader's clock has ended the TTLs, and before which no entry in flight can have extended one. So a row
// that expires up to then in a state that is applied after this call is gone for good.
func (s *Shard) Due() uint64 {
	due := wire.TimestampAt(s.replica.Store().Clock.Wall())
	s.mu.Lock()
	defer s.mu.Unlock()
	for e := s.inFlight; e != nil; e = e.next {
		due = min(due, e.wall-1) // 0 wraps around: an entry without a time starts no TTL
	}
	return due
}

// Due is Shard.Due for all shards that the store leads.
func (s *Store) Due() uint64 {
	due := wire.TimestampAt(s.Clock.Wall())
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, e := range s.mu.inFlight {
		due = min(due, e.wall-1)
	}
	return due
}

// Opening returns a version that includes every acknowledged write of a span, if Clear holds for that span. It is called between Enter and
// Opened. A timestamp from before Enter could lack a batch whose Resolve has removed its locks in between.
func (g *Gate) Opening() wire.Opening {
	due := g.shard.Due()
	return wire.Opening{Version: g.shard.replica.Applied().Timestamp, Due: due}
}

// Clear reports whether no lock or intent meets a span, which may be wider than the keys that were read. It follows Check.
func (g *Gate) Clear(span wire.Span) bool {
	if g.Free() {
		return true
	}
	_, ok := g.Check(span, 0)
	return ok
}
