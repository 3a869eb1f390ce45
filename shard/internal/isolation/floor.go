package isolation

import (
	"slices"
	"sync/atomic"

	"github.com/shardd/shardd/internal/wire"
)

// The floor (T18). A read at version T raises the shard's floor to T, and each entry that is proposed later starts above the floor. That
// leaves the entries in flight, which a read must wait for if they touch its keys. One lock orders the two, so an entry is either in
// the list that the read looks at, or above its version.
//
// The floor is in memory. So a read may rely on it only up to the applied timestamp, or up to the ceiling that the next leader will
// start from (T19). Beyond both, the read first has an entry logged.

// Raise sets a number that only rises.
func Raise(n *atomic.Uint64, to uint64) {
	for old := n.Load(); old < to && !n.CompareAndSwap(old, to); {
		old = n.Load()
	}
}

// Logged returns at least the version of every write in the store's logs, applied or not (T12).
func (s *Store) Logged() uint64 { return s.logged.Load() }

// NoteTimestamp tells the store of a timestamp that a shard has, or is about to get.
func (s *Store) NoteTimestamp(timestamp uint64) { Raise(&s.logged, timestamp) }

// NoteEntry tells the store of the data of an entry, before that enters a log.
func (s *Store) NoteEntry(data []byte) {
	for old := s.logged.Load(); !s.logged.CompareAndSwap(old, wire.TimestampAfter(old, data)); {
		old = s.logged.Load()
	}
}

// RaiseFloor gives the entries of all shards versions above one from now on, as long as this process leads them. The rows that a
// read returns do not depend on that, but the order of writes does (T24, T25).
func (s *Store) RaiseFloor(version uint64) { Raise(&s.floor, version) }

// Visible raises the floor to a version. It returns the highest version up to that, such that no read that begins later misses a write
// which this process has given such a version (T23).
//
// An entry in flight is the only write that reads can miss. They wait for intents and prepared participants. An entry whose leadership
// has ended is either lost, or applied before the next leader serves a read.
func (s *Store) Visible(version uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.RaiseFloor(version)
	for _, e := range s.mu.inFlight {
		version = min(version, e.low-1)
	}
	return version
}

// Floor returns the highest version that RaiseFloor was given.
func (s *Store) Floor() uint64 { return s.floor.Load() }

// start lists an entry with operations. It returns the floor of that entry, which is at least the given one.
func (s *Store) start(e *Entry, wall, floor uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	floor = max(floor, s.floor.Load())
	e.low, e.wall, e.place = max(wall, floor+1), wall, len(s.mu.inFlight)
	s.mu.inFlight = append(s.mu.inFlight, e)
	return floor
}

func (s *Store) end(e *Entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	last := len(s.mu.inFlight) - 1
	moved := s.mu.inFlight[last]
	s.mu.inFlight[e.place], moved.place = moved, e.place
	s.mu.inFlight = slices.Delete(s.mu.inFlight, last, last+1)
}

// Now returns the highest version that the store knows, and at least its wall clock.
func (s *Store) Now() uint64 {
	return max(s.logged.Load(), s.floor.Load(), wire.TimestampAt(s.Clock.Wall()))
}

// RaiseFloor gives all entries that are proposed from now on versions above one. The owner calls it with the wire.Op.LeastVersion of
// each write. A floor may put a wire.OpRaise into the log.
func (s *Shard) RaiseFloor(version uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.floor = max(s.floor, version)
}

// Entry is a log entry in flight. Its owner calls Shard.Propose before it enters the log. It calls End once the entry's effects are
// published, or the leadership that has proposed it is over.
type Entry struct {
	// Ops are the encoded operations.
	Ops []byte
	// Boundary says that the entry concerns all keys, as a split does.
	Boundary bool

	shard      *Shard
	low        uint64 // at most its lowest version
	wall       uint64 // by which it decides whether a row has expired
	prev, next *Entry
	place      int // in the list of the Store, whose lock guards it
}

// Propose puts an entry in flight, whose Timestamp is wall. If ok is true, the entry must begin with a wire.RaiseOp of the other results.
// An entry without operations stands for a command that takes no timestamp. The owner then logs the raise before that command.
func (s *Shard) Propose(e *Entry, wall uint64) (floor, openIntent uint64, ok bool) {
	store := s.replica.Store()
	s.mu.Lock()
	defer s.mu.Unlock()
	floor = s.floor
	if e.Ops != nil {
		floor = store.start(e, wall, floor)
	} else if !e.Boundary {
		e.low = max(wall, floor+1)
	}
	e.shard, e.next = s, s.inFlight
	if e.next != nil {
		e.next.prev = e
	}
	s.inFlight = e
	store.NoteTimestamp(max(wall, floor))
	store.logged.Add(uint64(len(e.Ops)/wire.SubHeaderSize) + 1) // as in wire.TimestampAfter, but before an intent can take a version
	if l := s.locks.Load(); l != nil {
		openIntent = l.intents.Load().pass(e)
		ok = openIntent != 0 || (e.Ops == nil && l.logged != 0)
		l.logged = openIntent
	}
	return floor, openIntent, ok || (floor >= wall && floor > s.replica.Applied().Timestamp)
}

// End takes the entry out of flight. It does nothing for an entry that is not in flight.
func (e *Entry) End() {
	s := e.shard
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.next != nil {
		e.next.prev = e.prev
	}
	if e.prev != nil {
		e.prev.next = e.next
	} else {
		s.inFlight = e.next
	}
	if e.Ops != nil {
		s.replica.Store().end(e)
	}
	*e = Entry{}
}

// Fix reports whether no entry of this leader or a later one will give a key of a span a version up to one, unless it is applied already.
// Otherwise the owner logs an entry, and tries again.
func (s *Shard) Fix(span wire.Span, version uint64) bool {
	_, ok := s.fix(span, version, version, version)
	return ok
}

// fix returns the highest version from least up to most that no entry will give to a key of a span, unless it is applied already. ok is
// false if there is none until another entry is applied. Without a ceiling, the version must also reach wanted.
func (s *Shard) fix(span wire.Span, least, wanted, most uint64) (version uint64, ok bool) {
	s.mu.Lock()
	s.floor = max(s.floor, most)
	version = most
	for e := s.inFlight; e != nil; e = e.next {
		if e.low <= version && (e.Boundary || wire.Touches(e.Ops, span)) {
			version = max(e.low, 1) - 1
		}
	}
	s.mu.Unlock()

	at := s.replica.Applied()
	applied := min(at.Timestamp, most)
	if status := s.replica.Status(); !status.Leads || status.Term != at.Term { // another leader's intents are not in the table
		applied = min(applied, at.OpenIntent-1)
	}
	if applied == most || !s.replica.BelowCeiling(most) { // asking for the ceiling makes the store sync it
		return applied, applied >= max(least, wanted)
	}
	version = max(version, applied)
	return version, version >= least
}
