package atomicmodel

import (
	"fmt"
	"iter"
	"math/bits"
	"slices"
)

const (
	maxKeys    = 6
	maxClients = 4 // each has one slot

	sessionAge   = 500 // for which a record is kept, unless there are too many
	sessionAhead = 200 // by which a session may be born after the shard's timestamp
)

// keySet has one bit for each key.
type keySet uint8

func span(lo, hi int) keySet { return 1<<hi - 1<<lo }
func only(key int) keySet    { return 1 << key }

func (s keySet) has(key int) bool     { return s&only(key) != 0 }
func (s keySet) covers(o keySet) bool { return o&^s == 0 }
func (s keySet) first() int           { return bits.TrailingZeros8(uint8(s)) }
func (s keySet) end() int             { return bits.Len8(uint8(s)) }
func (s keySet) String() string       { return fmt.Sprint(slices.Collect(s.all())) }

func (s keySet) all() iter.Seq[int] {
	return func(yield func(int) bool) {
		for rest := s; rest != 0 && yield(rest.first()); {
			rest &= rest - 1
		}
	}
}

// row is zero if the key is absent. Each write has a value of its own.
type row struct{ value, version int }

type rows [maxKeys]row

func (r *rows) copyFrom(from *rows, keys keySet) {
	for k := range keys.all() {
		r[k] = from[k]
	}
}

func (r *rows) equal(o *rows, keys keySet) bool {
	for k := range keys.all() {
		if r[k] != o[k] {
			return false
		}
	}
	return true
}

// summary is all that a condition knows of the rows that were read.
func (r *rows) summary(keys keySet) (count, newest int) {
	for k := range keys.all() {
		if r[k].version != 0 {
			count, newest = count+1, max(newest, r[k].version)
		}
	}
	return count, newest
}

func (r *rows) write(ss steps, version int) {
	for _, s := range ss {
		for k := range s.keys.all() {
			switch s.kind {
			case put:
				r[k] = row{s.value, version}
			case remove:
				r[k] = row{}
			}
		}
	}
}

// change is a write to one key.
type change struct {
	row     row
	version int // also of a removal
	time    int // at which it was applied
}

// history has all changes of each key, in the order of their versions.
type history [maxKeys][]change

func (h *history) add(ss steps, version, time int) {
	var after rows
	after.write(ss, version)
	for k := range ss.writes().all() {
		h[k] = append(h[k], change{after[k], version, time})
	}
}

// at returns the last change of a key up to a version.
func (h *history) at(key, version int) change {
	for _, c := range slices.Backward(h[key]) {
		if c.version <= version {
			return c
		}
	}
	return change{}
}

type stepKind string

const (
	put          stepKind = "put"
	remove       stepKind = "delete" // of a key or a range
	checkVersion stepKind = "check"
	checkRange   stepKind = "check-range"
	member       stepKind = "session"
	putStamped   stepKind = "stamped" // see stamped_test.go
)

type step struct {
	kind          stepKind
	keys          keySet
	value         int     // of a put
	index         int     // of a condition in its batch
	count, newest int     // of a condition
	session       session // of a member
}

func (s step) String() string { return fmt.Sprint(s.kind, s.keys) }

func (s step) holds(w *world, r *rows) bool {
	count, newest := r.summary(s.keys)
	switch s.kind {
	case checkVersion:
		return newest == s.newest
	case checkRange:
		return (count == s.count || !w.has(rangeCount)) && (newest <= s.newest || !w.has(rangeNewest))
	}
	return true
}

type steps []step

func (ss steps) keysOf(kinds ...stepKind) (keys keySet) {
	for _, s := range ss {
		if slices.Contains(kinds, s.kind) {
			keys |= s.keys
		}
	}
	return keys
}

func (ss steps) writes() keySet { return ss.keysOf(put, remove) }
func (ss steps) keys() keySet {
	return ss.keysOf(put, remove, checkVersion, checkRange, member, putStamped)
}
func (ss steps) hasStampedPut() bool { return ss.keysOf(putStamped) != 0 }

// blocks reports whether the locks of ss keep o out.
func (ss steps) blocks(w *world, o steps) bool {
	return ss.writes()&o.keys() != 0 || ss.keys()&o.writes() != 0 && w.has(sharedLocks)
}

func (ss steps) within(keys keySet) (out steps) {
	for _, s := range ss {
		if s.keys &= keys; s.keys != 0 {
			out = append(out, s)
		}
	}
	return out
}

// session is zero for a write that has none.
type session struct{ slot, sequence, born int }

type sessionRecord struct {
	sequence, born int
	result         result
}

type attemptID struct{ born, random int }

type participantState int

const (
	piece participantState = iota // steps that a split has cut off from their anchor
	prepared
	committed
)

// participant is a shard's record of a participant.
type participant struct {
	id      attemptID
	number  int
	state   participantState
	version int
	session session
	spans   []keySet // in the primary those of all participants, in the others the primary's and their own
	steps   steps    // whose keys are locked
	due     int      // when recovery looks after it
}

func (p *participant) span() keySet { return p.spans[min(p.number, 1)] }

// state is a shard at one index of its log. Readers and snapshots keep old states.
type state struct {
	keys   keySet
	epoch  int
	frozen bool

	rows         rows
	timestamp    int
	removed      [maxKeys]int // no key was removed at a higher timestamp
	unlocked     [maxKeys]int // the timestamp after the last merge, or the last write that held a lock on the key
	open         int          // the lowest version that an intent may still commit with, or 0
	history      history
	sessions     [maxClients]sessionRecord
	sessionFloor int
	participants []participant
	sealFloor    int
	logFrom      int // the shard begins at the stamped key of this version, or 0
	logEnd       int // the version of the last stamped key

	previous, next *state
}

func (st *state) find(id attemptID, number int) *participant {
	for i := range st.participants {
		if p := &st.participants[i]; p.id == id && p.number == number {
			return p
		}
	}
	return nil
}

func (st *state) blocks(w *world, ss steps) bool {
	return slices.ContainsFunc(st.participants, func(p participant) bool { return p.steps.blocks(w, ss) })
}

func (st *state) writeLocks() (keys keySet) {
	for i := range st.participants {
		keys |= st.participants[i].steps.writes()
	}
	return keys
}

// watermark returns a version up to which the shard has applied all writes. Every replica can tell it.
func (st *state) watermark(w *world) int {
	mark := st.timestamp
	for _, p := range st.participants {
		if p.steps.writes() != 0 && w.has(watermarkParticipants) {
			mark = min(mark, p.version-1)
		}
	}
	if st.open != 0 && w.has(t20Open) {
		mark = min(mark, st.open-1)
	}
	return mark
}

func (st *state) apply(w *world, e *entry) response {
	o := &e.op
	passed := o.intent != nil && o.version <= st.timestamp
	heldOpen := st.open != 0 && st.open <= o.version
	st.timestamp, st.open = max(st.timestamp+1, e.lowest()), e.open
	if passed {
		w.seen["intent below the stamp"]++
		if !heldOpen {
			return responseOf(refused)
		}
	}
	if a, isCopy := st.refuseCopy(w, o.session); isCopy {
		return a
	}
	switch o.code {
	case opBatch:
		return st.batch(w, o)
	case opPrepare:
		return st.prepare(w, o)
	case opSeal:
		return st.seal(w, o)
	case opResolve:
		return st.resolve(w, o)
	case opSettle:
		w.seen["settled conflict"]++
		w.oracle.decided(o.write, o.result)
		st.record(w, o.session, o.result)
		return response{result: o.result}
	case opForget:
		st.participants = slices.DeleteFunc(st.participants, func(p participant) bool { return p.id == o.id && len(p.steps) == 0 })
	}
	return responseOf(ok)
}

// refuseCopy answers a write that has happened before, or may have.
func (st *state) refuseCopy(w *world, s session) (response, bool) {
	if s.sequence == 0 {
		return response{}, false
	}
	if st.timestamp > st.sessionFloor+2*sessionAge {
		st.expire(st.timestamp - sessionAge)
	}
	same := func(o session) bool { return o.slot == s.slot && o.sequence == s.sequence }
	isPrimary := func(p participant) bool {
		isMember := slices.ContainsFunc(p.steps, func(o step) bool { return same(o.session) })
		return (p.state == prepared && same(p.session)) || (isMember && w.has(t14KeepOut))
	}
	switch rec := st.sessions[s.slot]; {
	case s.sequence == rec.sequence && w.has(a1Same):
		w.seen["answer from a record"]++
		return response{result: rec.result, recorded: true}, true
	case s.sequence < rec.sequence && w.has(a1Lower):
		return response{result: result{status: ambiguous}, recorded: true}, true
	case s.born <= st.sessionFloor && w.has(a3Floor), s.born > st.timestamp+sessionAhead && w.has(a3Ahead):
		w.seen["expired session"]++
		return response{result: result{status: expired, version: max(st.timestamp, st.sessionFloor+1)}}, true
	case slices.ContainsFunc(st.participants, isPrimary) && w.has(a4KeepOut):
		w.seen["copy behind a head"]++
		return responseOf(locked), true
	}
	return response{}, false
}

func (st *state) record(w *world, s session, res result) {
	if s.sequence == 0 {
		return
	}
	rec := &st.sessions[s.slot]
	if rec.sequence < s.sequence {
		rec.sequence, rec.result = s.sequence, res
	}
	if rec.born < s.born || !w.has(a3Highest) {
		rec.born = s.born
	}
}

func (st *state) expire(floor int) {
	st.sessionFloor = max(st.sessionFloor, floor)
	for slot, rec := range st.sessions {
		if rec.born <= st.sessionFloor {
			st.sessions[slot] = sessionRecord{}
		}
	}
}

// check returns what steps would come to.
func (st *state) check(w *world, ss steps) result {
	if st.blocks(w, ss) {
		return result{status: locked}
	}
	if ss.hasStampedPut() && st.timestamp < st.logFrom && w.has(t21Owner) {
		w.seen["stamped put below its shard"]++
		return result{status: refused}
	}
	for _, s := range ss {
		if !s.holds(w, &st.rows) {
			return result{status: conflict, step: s.index}
		}
	}
	return result{status: ok, version: st.timestamp}
}

func (st *state) write(w *world, ss steps, version int) {
	w.oracle.written(ss.writes(), version)
	st.rows.write(ss, version)
	st.history.add(ss, version, w.now)
	st.noteRemoved(ss.keysOf(remove))
	if ss.hasStampedPut() {
		w.oracle.stamped(st, version)
		st.logEnd = max(st.logEnd, version)
	}
}

func (st *state) noteUnlocked(keys keySet) {
	for k := range keys.all() {
		st.unlocked[k] = st.timestamp
	}
}

func (st *state) noteRemoved(keys keySet) {
	for k := range keys.all() {
		st.removed[k] = st.timestamp
	}
}

func (st *state) batch(w *world, o *op) response {
	res := st.check(w, o.steps)
	if res.status == ok && o.intent != nil {
		st.timestamp = max(st.timestamp, o.version)
		st.noteUnlocked(o.steps.writes())
		res.version = o.version
		if !w.has(t20Fixed) {
			res.version = st.timestamp
		}
	}
	if res.status == ok {
		st.write(w, o.steps, res.version)
		o.write.intent = o.intent
	}
	if res.decided() {
		w.oracle.decided(o.write, res)
	}
	if res.status == ok || res.status == conflict && w.has(a1Conflicts) || !w.has(a1OnlyResults) {
		st.record(w, o.session, res)
	}
	return response{result: res}
}

func (st *state) prepare(w *world, o *op) response {
	if o.id.born <= st.sealFloor {
		w.seen["Prepare below the seal floor"]++
		return response{result: result{status: sealed, version: st.sealFloor}}
	}
	for _, s := range o.steps {
		if a, isCopy := st.refuseCopy(w, s.session); isCopy && w.has(t14Check) {
			return a
		}
	}
	res := st.check(w, o.steps)
	if res.status == ok {
		st.participants = slices.DeleteFunc(st.participants, func(p participant) bool { return p.id == o.id && p.number == o.number })
		st.participants = append(st.participants, participant{
			id: o.id, number: o.number, state: prepared, version: st.timestamp, session: o.session, spans: o.spans, steps: o.steps,
			due: w.now + o.recoveryTimeout,
		})
		w.oracle.prepared(o, st.timestamp)
	}
	return response{result: res}
}

func (st *state) seal(w *world, o *op) response {
	for _, p := range st.participants {
		if p.id == o.id && p.state != piece && (p.number == o.number || !w.has(t1Number)) {
			return response{result: result{status: ok}, participant: p}
		}
	}
	if w.has(t3Floor) {
		st.sealFloor = max(st.sealFloor, o.id.born)
	}
	return responseOf(notPrepared)
}

func (st *state) resolve(w *world, o *op) response {
	kept := st.participants[:0]
	for _, p := range st.participants {
		if p.id != o.id || len(p.steps) == 0 {
			kept = append(kept, p)
			continue
		}
		if o.version == 0 {
			continue
		}
		if w.has(commitTimestamp) {
			st.timestamp = max(st.timestamp, o.version)
		}
		st.write(w, p.steps, o.version)
		st.noteUnlocked(p.steps.writes())
		for _, s := range p.steps {
			if w.has(t14Record) {
				st.record(w, s.session, result{status: ok, version: o.version})
			}
		}
		if p.state != piece && w.has(a4Record) {
			st.record(w, p.session, result{status: ok, version: o.version})
		}
		if p.state != piece && w.has(t4Remember) {
			p.state, p.version, p.session, p.steps = committed, o.version, session{}, nil
			kept = append(kept, p)
		}
	}
	st.participants = kept
	return response{result: result{status: ok}, reach: st.keys.end()}
}

// split keeps the keys below key, and returns the state of the others.
func (st *state) split(w *world, key int) *state {
	st.epoch = w.newID()
	st.noteRemoved(st.keys)
	right := *st
	right.previous = nil
	st.narrow(span(0, key))
	right.narrow(span(key, maxKeys))
	switch w.removed {
	case a2Split:
		right.sessions = [maxClients]sessionRecord{}
	case a3Split:
		right.sessionFloor = 0
	case t3Split:
		right.sealFloor = 0
	case t1Locks:
		right.participants = slices.DeleteFunc(right.participants, func(p participant) bool { return p.state == piece })
	case t1Anchor:
		for i := range right.participants {
			right.participants[i].state = piece
		}
	}
	return &right
}

func (st *state) narrow(keys keySet) {
	whole := st.participants
	st.keys, st.participants = st.keys&keys, nil
	for _, p := range whole {
		if p.steps = p.steps.within(st.keys); !st.keys.has(p.span().first()) {
			p.state, p.spans = piece, p.spans[:min(p.number, 1)+1]
		}
		if p.state != piece || len(p.steps) > 0 {
			st.participants = append(st.participants, p)
		}
	}
}

func (st *state) merge(w *world, right *state) {
	st.keys, st.epoch, st.timestamp = st.keys|right.keys, w.newID(), max(st.timestamp, right.timestamp)
	st.noteRemoved(st.keys)
	st.noteUnlocked(st.keys)
	st.rows.copyFrom(&right.rows, right.keys)
	st.logEnd = max(st.logEnd, right.logEnd)
	for k := range right.keys.all() {
		st.history[k] = right.history[k]
	}
	if w.has(a3Merge) {
		st.sessionFloor = max(st.sessionFloor, right.sessionFloor)
	}
	if w.has(t3Merge) {
		st.sealFloor = max(st.sealFloor, right.sealFloor)
	}
	for slot, theirs := range right.sessions {
		ours := &st.sessions[slot]
		born := max(ours.born, theirs.born)
		if ours.sequence == 0 || ours.sequence < theirs.sequence && w.has(a2Sequence) {
			*ours = theirs
		}
		if w.has(a2Born) {
			ours.born = born
		}
	}
	for _, p := range right.participants {
		if ours := st.find(p.id, p.number); ours == nil {
			st.participants = append(st.participants, p)
		} else if w.has(t1Unite) {
			w.seen["part split and united"]++
			ours.steps = slices.Concat(ours.steps, p.steps)
		}
	}
}
