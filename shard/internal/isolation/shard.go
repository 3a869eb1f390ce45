package isolation

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Replica is what a Shard needs of its owner. No method blocks.
type Replica interface {
	Store() *Store
	Status() Status
	Applied() Applied
	// BelowCeiling reports whether the replica leads, and every later leader will start with a floor of at least version.
	BelowCeiling(version uint64) bool
	// NotLeader returns the refusal that sends a client to the leader.
	NotLeader() wire.Response
	// Watched reports whether a watch waits for the replica's rows.
	Watched() bool
	// Wake has the replica propose the requests that it has taken.
	Wake()
	// LogEntry has the leader propose an entry soon.
	LogEntry()
}

// Status is what a replica has published about itself.
type Status struct {
	Epoch, Term   uint64
	Leads, Frozen bool
}

// Applied is the part of a replica's applied state that concerns versions.
type Applied struct{ Timestamp, Term, OpenIntent uint64 }

// Store is what the shards of one store share.
type Store struct {
	Clock clock.Clock
	// Queued counts the bytes of all requests that wait. They may take StoreQueue bytes, and GroupQueue in one shard.
	Queued                 *atomic.Int64
	GroupQueue, StoreQueue int64
	// Busy counts and returns the refusal for a limit that is reached. ms is the pause that the client should make.
	Busy func(limit string, ms uint64) wire.Response
	// Waited is told how long a request has waited for locks.
	Waited func(wire.OpCode, time.Duration)

	logged   atomic.Uint64 // see Logged
	floor    atomic.Uint64 // of all shards
	reshaped atomic.Uint64 // Logged at the last NoteBoundary

	mu struct {
		sync.Mutex          // held from the choice of a write's lowest version until it is in inFlight, or reads wait for it
		inFlight   []*Entry // of all shards, if they have operations
	}
}

// Waiter receives the one response to a request.
type Waiter interface {
	Complete(req uint64, resp wire.Response)
}

// Request is a request that may have to wait.
type Request struct {
	Epoch, ID uint64
	Deadline  time.Duration // on Clock.Boot
	Waiter    Waiter
	// A write has its encoded operation, and a function that hands it to the replica or returns the refusal.
	Raw     []byte
	Enqueue func(w Waiter, now time.Duration) (refusal wire.Response, ok bool)
}

// Shard is the isolation state of one replica. It is safe for concurrent use. A store has many idle replicas, so all that only
// transactions across shards need is allocated at the first of them.
type Shard struct {
	replica Replica
	locks   atomic.Pointer[locks]

	mu       sync.Mutex
	floor    uint64 // entries get higher versions
	inFlight *Entry // the latest first
}

// locks is the state of a shard that has met a two-phase commit, a claim or an intent.
type locks struct {
	table    atomic.Pointer[lockTable]
	intents  atomic.Pointer[intentTable] // changed under Shard.mu
	intended atomic.Uint64               // the version of the latest intent
	logged   uint64                      // the open intent that the last entry has named; guarded by Shard.mu
	queue    queue
	resolves resolveQueue
}

// Init must be called before any other method.
func (s *Shard) Init(r Replica) { s.replica = r }

// ensureLocks returns the locks, which it makes if there are none.
func (s *Shard) ensureLocks() *locks {
	if s.locks.Load() == nil {
		l := &locks{}
		l.table.Store(&lockTable{})
		l.intents.Store(&intentTable{})
		l.queue.shard, l.queue.locks, l.resolves.shard = s, l, s
		s.locks.CompareAndSwap(nil, l)
	}
	return s.locks.Load()
}

// HasLocks reports whether the shard has ever met a two-phase commit, a claim or an intent.
func (s *Shard) HasLocks() bool { return s.locks.Load() != nil }

func (s *Shard) complete(w Waiter, id uint64, resp wire.Response) {
	resp.Req, resp.Version = id, s.replica.Status().Epoch
	w.Complete(id, resp)
}

// lockTable holds a shard's two-phase commit records at one applied index. They belong to the state machine (apply/participants.go). Apply
// announces the next table before it commits its batch, and publishes it afterwards.
type lockTable struct {
	participants *apply.Participants
	timestamp    uint64 // Store.Logged when it was announced
	next         atomic.Pointer[lockTable]
}

// newest returns the last table that was announced. t may be nil, and the result is then.
func (t *lockTable) newest() *lockTable {
	for t != nil && t.next.Load() != nil {
		t = t.next.Load()
	}
	return t
}

// published returns the table that readers go by, or nil.
func (s *Shard) published() *lockTable {
	if l := s.locks.Load(); l != nil {
		return l.table.Load()
	}
	return nil
}

// Participants returns the published records.
func (s *Shard) Participants() *apply.Participants {
	if t := s.published(); t != nil {
		return t.participants
	}
	return nil
}

// Announce tells readers which records the state machine is about to commit.
func (s *Shard) Announce(participants *apply.Participants) {
	if participants != s.Participants() {
		s.ensureLocks().table.Load().next.Store(&lockTable{participants: participants, timestamp: s.replica.Store().Logged()})
	}
}

// NoteBoundary must be called before a split or merge is published, and before a new leader serves a read.
func (s *Store) NoteBoundary() { Raise(&s.reshaped, s.Logged()) }

// Ordered reports whether the writes of the shard up to a version came before those above it in real time. The caller has read at that
// version. A two-phase commit breaks that order, because it is acknowledged before the shard learns its version. So does an intent,
// which takes effect before the entries in flight. A merge does too, and a split or an election forgets all that.
func (s *Shard) Ordered(version uint64) bool {
	if l := s.locks.Load(); l != nil && l.intended.Load() > version {
		return false
	}
	t := s.published().newest()
	return (t == nil || t.timestamp <= version) && s.replica.Store().reshaped.Load() <= version
}

// Publish makes the announced records the ones that readers go by. If it returns true, the caller must call Advance soon.
func (s *Shard) Publish() bool {
	t := s.published()
	if t == nil || t.next.Load() == nil {
		return false
	}
	s.locks.Load().table.Store(t.next.Load())
	return true
}

// Advance lets the waiting requests go on whose turn has come.
func (s *Shard) Advance() { s.ensureLocks().queue.advance() }

// Close ends the waits at a replica that is disposed of. Its records stay for reads that are in flight.
func (s *Shard) Close() {
	l := s.ensureLocks() // apply may still be at work, and publish a first table
	l.queue.closed.Store(true)
	l.resolves.flush()
	l.queue.advance()
}

// Closed reports whether Close was called.
func (s *Shard) Closed() bool { return s.HasLocks() && s.locks.Load().queue.closed.Load() }

// Settled returns the highest version up to which an applied state has all writes of a span (N2). A prepared participant may commit
// with any version from its own on. The caller has taken the state before.
func (s *Shard) Settled(at Applied, span wire.Span) uint64 {
	version := min(at.Timestamp, at.OpenIntent-1) // 0 wraps around
	for t := s.published(); t != nil; t = t.next.Load() {
		for _, p := range t.participants.Locked() {
			if p.Version <= version && p.Locks.Writes.Meets(wire.Spans{span}) {
				version = p.Version - 1
			}
		}
	}
	return version
}
