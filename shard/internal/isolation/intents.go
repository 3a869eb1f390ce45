package isolation

import (
	"math"
	"slices"
	"sync/atomic"

	"github.com/shardd/shardd/internal/wire"
)

// Intent is a lock in a leader's memory, under which a transaction commits with one log entry. The idea is Silo's (Tu et al., SOSP 2013).
// A crash before that entry leaves nothing behind.
//
// The transaction takes effect at an instant at which all its reads were true. That is before its entry is even proposed, so from
// that instant on nobody may see that the entry is missing:
//
//   - Reads at the leader wait for the intent, and so does a follower's request for a read index (T15).
//   - Writers wait in the queue. But the queue does not know the plain writes that are already on their way to the log, and a new
//     leader does not know the intent. So a conflicting entry or an election spoils it (T16).
//   - Its version is fixed before its reads are checked, so that those shards can give later writes higher ones. The entries that
//     overtake it say so, or a watermark would pass it (T20).
//
// The owner must end it with Release or Decided.
type Intent struct {
	place         queued // in the queue, where it counts as a granted Prepare
	version, term uint64
	applied       uint64 // the shard's timestamp when the intent began

	spoiled, proposed bool // guarded by Shard.mu
	unsure            bool // the leader has lost track of the entry; guarded by queue.mu
}

// intentTable has the intents of a shard at one time. As with a lockTable, a reader takes it before it opens its view.
type intentTable struct {
	open []*Intent
	next atomic.Pointer[intentTable]
}

// Intend locks some keys for a batch of so many bytes, and gives it a version above one. It returns nil if that would have to wait.
func (s *Shard) Intend(keys wire.Footprint, raw []byte, above uint64) *Intent {
	l, store, status := s.ensureLocks(), s.replica.Store(), s.replica.Status()
	if !status.Leads || status.Frozen || s.replica.Applied().Term != status.Term { // the entries of earlier leaders are not in the list
		return nil
	}
	q, in := &l.queue, &Intent{term: status.Term, applied: s.replica.Applied().Timestamp}
	in.place = queued{q: q, code: wire.OpPrepare, keys: keys, req: Request{Raw: raw}, since: store.Clock.Boot(), intent: in}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.blockedLocked(&in.place, len(q.mu.list), in.place.since) {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for e := s.inFlight; e != nil; e = e.next {
		if e.Boundary || in.conflictsWith(e.Ops) {
			return nil
		}
	}
	if !q.insertLocked(&in.place, len(q.mu.list)) {
		return nil
	}
	store.mu.Lock()
	defer store.mu.Unlock()
	store.NoteTimestamp(max(above, s.floor, store.Now()))
	in.version, in.place.granted = store.logged.Add(1), true
	l.intended.Store(in.version)
	l.publishIntents(append(slices.Clip(l.intents.Load().open), in))
	return in
}

func (l *locks) publishIntents(open []*Intent) {
	t := &intentTable{open: open}
	l.intents.Load().next.Store(t)
	l.intents.Store(t)
}

// Version returns the version that the batch must have.
func (in *Intent) Version() uint64 { return in.version }

func (in *Intent) conflictsWith(ops []byte) bool { return conflicts(ops, in.applied, &in.place.keys) }

// conflicts reports whether any of some operations, which will get at least a given version, conflicts with a footprint.
func conflicts(ops []byte, version uint64, with *wire.Footprint) bool {
	var op wire.Op
	for len(ops) > 0 {
		_, ops, _ = wire.DecodeOp(ops, &op) // admitted
		if keys := op.FootprintFrom(version); keys.Conflicts(with) {
			return true
		}
	}
	return false
}

// pass spoils the intents that an entry conflicts with. It returns the lowest version of those that may still commit behind it, or 0.
// The caller holds Shard.mu.
func (t *intentTable) pass(e *Entry) uint64 {
	lowest := uint64(math.MaxUint64)
	for _, in := range t.open {
		if in.proposed || in.spoiled {
			continue
		}
		in.spoiled = e.Boundary || in.conflictsWith(e.Ops)
		if !in.spoiled {
			lowest = min(lowest, in.version)
		}
	}
	return lowest % math.MaxUint64
}

// Admit reports whether the batch may follow some operations in the entry that the leader of a term proposes next.
func (in *Intent) Admit(ops []byte, term uint64) bool {
	s := in.place.q.shard
	s.mu.Lock()
	defer s.mu.Unlock()
	in.proposed = !in.spoiled && in.term == term && !in.conflictsWith(ops)
	s.floor = max(s.floor, in.version) // so that the entry shows a follower how high its versions are (T12)
	return in.proposed
}

// Decided ends the intent by the response to its batch. If that was left to another leader, the keys stay locked until it is decided,
// because a read that was confirmed earlier must not miss the batch.
func (in *Intent) Decided(resp wire.Response) {
	if resp.Code != wire.Ambiguous || resp.Flags&wire.FlagRecorded != 0 {
		in.Release()
		return
	}
	in.place.q.mu.Lock()
	defer in.place.q.mu.Unlock()
	in.unsure = true
}

// Release unlocks the keys.
func (in *Intent) Release() {
	q := in.place.q
	q.mu.Lock()
	named := in.endLocked()
	q.mu.Unlock()
	q.advance()
	if named {
		q.shard.replica.LogEntry() // or the watermark of an idle shard would stay below the intent
	}
}

// endLocked reports whether the log may end with an entry that names the intent as open.
func (in *Intent) endLocked() (named bool) {
	s, l := in.place.q.shard, in.place.q.locks
	s.mu.Lock()
	defer s.mu.Unlock()
	l.publishIntents(slices.DeleteFunc(slices.Clone(l.intents.Load().open), func(o *Intent) bool { return o == in }))
	in.place.gone = true
	return l.logged == in.version || s.replica.Applied().OpenIntent == in.version
}

// expireLocked ends an intent whose entry was left to another leader, once that is decided.
func (in *Intent) expireLocked() {
	switch q := in.place.q; {
	case !in.unsure || in.place.gone:
	case q.closed.Load():
		in.place.gone = true
	case q.shard.replica.Applied().Term > in.term:
		in.endLocked()
	}
}

// lastIntent returns the highest version of the open intents, or 0.
func (s *Shard) lastIntent() uint64 {
	if l := s.locks.Load(); l != nil {
		if open := l.intents.Load().open; len(open) > 0 {
			return open[len(open)-1].version
		}
	}
	return 0
}

// HasIntents reports whether an intent is open.
func (s *Shard) HasIntents() bool { return s.lastIntent() != 0 }

// AwaitIntents completes a request with OK once the intents have ended that are open now. Later ones neither delay it, nor wait for it.
func (s *Shard) AwaitIntents(req Request) {
	all := wire.Footprint{Reads: wire.Spans{wire.UserSpan(nil, nil)}}
	s.ensureLocks().queue.addRead(&queued{code: wire.OpGet, keys: all, upTo: max(s.lastIntent(), 1), onlyIntents: true}, req)
}
