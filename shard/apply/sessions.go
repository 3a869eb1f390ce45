package apply

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Sessions. For each slot of a client, a shard keeps the last sequence number and its result. The same number
// gets the same result, and a lower one is refused (A1). Records are dropped by raising the session floor, at or below
// which every write is refused, so no copy outlives its record (A3).

// The limits are part of the log's format: replicas with other ones would differ.
const (
	sessionAge   = 3600 * wire.TimestampSecond // for which a record is kept at least, unless there are too many
	sessionAhead = 60 * wire.TimestampSecond   // by which a session may be born after the shard's timestamp
	maxSessions  = 32 << 10                    // records of a shard; then the older half goes
	maxCopies    = 2 * maxSessions             // records that one split writes
)

// result is the outcome of a write: OK or ConditionFailed.
type result struct {
	code    wire.Code
	detail  uint64 // OK: the number that it has stored. ConditionFailed: u32 cause | u32 step
	version uint64
}

func (res result) response() wire.Response {
	resp := wire.Response{Code: res.code, Arg: res.version}
	if res.code == wire.ConditionFailed {
		resp.Payload = wire.Failure{Cause: wire.Cause(res.detail >> 32), Step: uint32(res.detail)}.Encode()
	} else if res.detail != 0 {
		resp.Payload = wire.Number(int64(res.detail))
	}
	return resp
}

// slot records the last write of a session slot; sequence 0 means that there was none.
type slot struct {
	sequence uint64
	result
}

// sessionRecord holds neighbouring slots, so that one client's writes in one call cost a single insertion into the memtable, at a
// recently used position. born 0 means that there is no record. The slots are stored up to the last slot in use:
//
//	u64 sequence | u8 code | u64 detail | u64 version
type sessionRecord struct {
	born  uint64 // the highest of all its writes
	slots [wire.SlotsPerRecord]slot
}

const slotSize = 25

func decodeSession(s engine.Session) (rec sessionRecord, err error) {
	if len(s.Data)%slotSize != 0 || len(s.Data) > slotSize*len(rec.slots) || s.Born == 0 {
		return rec, fmt.Errorf("session record has an invalid length (%d bytes) or creation timestamp (%d): %w", len(s.Data), s.Born, base.ErrCorrupt)
	}
	rec.born = s.Born
	for i := range len(s.Data) / slotSize {
		b := s.Data[i*slotSize:]
		res := result{wire.Code(b[8]), binary.BigEndian.Uint64(b[9:]), binary.BigEndian.Uint64(b[17:])}
		rec.slots[i] = slot{binary.BigEndian.Uint64(b), res}
	}
	return rec, nil
}

func (rec *sessionRecord) write(b *engine.Batch, shard base.ShardID, id uint64) {
	if rec.born == 0 {
		b.DeleteSession(shard, id)
		return
	}
	data, used := make([]byte, 0, slotSize*len(rec.slots)), 0
	for _, s := range &rec.slots {
		data = append(binary.BigEndian.AppendUint64(data, s.sequence), byte(s.code))
		if data = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(data, s.detail), s.version); s.sequence != 0 {
			used = len(data)
		}
	}
	b.PutSession(shard, engine.Session{ID: id, Born: rec.born, Data: data[:used]})
}

// loadedSession is a session record, including the changes made by the current call.
type loadedSession struct {
	id uint64
	sessionRecord
	changed bool
}

func recordID(slot uint64) uint64 { return slot | (wire.SlotsPerRecord - 1) }

// loadSlot returns the last write of a slot, and makes its record known to record.
func (r *run) loadSlot(slotID uint64) (slot, error) {
	id, n := recordID(slotID), slotID%wire.SlotsPerRecord
	if i, ok := r.sessionIndex[id]; ok {
		return r.sessions[i].slots[n], nil
	}
	rec, ok := r.m.Sessions.get(r.m.cacheID, id)
	if !ok {
		s, found, err := r.m.engine.Session(r.m.desc.Shard, id)
		if found {
			rec, err = decodeSession(s)
		}
		if err != nil {
			return slot{}, err
		}
	}
	r.addSession(id, &rec)
	return rec.slots[n], nil
}

func (r *run) addSession(id uint64, rec *sessionRecord) {
	if r.sessionIndex == nil {
		r.sessionIndex = make(map[uint64]int)
	}
	r.sessionIndex[id] = len(r.sessions)
	r.sessions = append(r.sessions, loadedSession{id: id, sessionRecord: *rec})
}

// refuseCopy answers a write that has happened before, or may have. anchor is its lowest key.
func (r *run) refuseCopy(op *wire.Op, anchor []byte, s wire.Session) (refused bool, err error) {
	if s.IsRequest() {
		return r.refuseRepeat(op, anchor, s)
	}
	st := &r.m.state
	if st.Atomic.Sessions >= maxSessions || st.Timestamp > st.Atomic.SessionFloor+2*sessionAge {
		if err := r.expireSessions(); err != nil {
			return false, err
		}
	}
	rec, err := r.loadSlot(s.Slot)
	switch {
	case err != nil:
		return false, err
	case s.Sequence == rec.sequence:
		resp := rec.response()
		resp.Flags = wire.FlagRecorded
		r.respond(op, resp)
	case s.Sequence < rec.sequence:
		r.respond(op, wire.Response{Code: wire.Ambiguous, Flags: wire.FlagRecorded, Payload: []byte("the write's session has " +
			"already been used for a later write")})
	case s.Born <= st.Atomic.SessionFloor || s.Born > st.Timestamp+sessionAhead:
		r.respond(op, wire.Response{Code: wire.Expired, Arg: max(st.Timestamp, st.Atomic.SessionFloor+1)})
	default:
		primary := r.m.participants.primaryOf(s)
		if primary == nil {
			return false, nil
		}
		r.respond(op, Locked(primary)) // an earlier copy is not decided yet (A4)
	}
	return true, nil
}

// ok is decided for a write that has succeeded at the shard's timestamp.
func (r *run) ok(op *wire.Op) { r.decided(op, result{code: wire.OK, version: r.m.state.Timestamp}) }

// failed is decided for a write of which a step has failed on the row cur.
func (r *run) failed(op *wire.Op, f wire.Failure, cur current) {
	if op.Flags&wire.FlagReturnValue != 0 && len(cur.value) > 0 && len(cur.value) <= wire.MaxReturnedValue {
		f.Value = cur.value
	}
	respond := func() wire.Response {
		return wire.Response{Code: wire.ConditionFailed, Arg: cur.version, Payload: f.Encode()}
	}
	switch {
	case !op.HasSession():
	case op.Session.IsRequest():
		r.recordRequest(op.Key, op.Session, respond())
		r.copied += len(f.Value)
	default:
		r.record(op.Session, result{code: wire.ConditionFailed, detail: uint64(f.Cause)<<32 | uint64(f.Step), version: cur.version})
	}
	if r.sink != nil {
		r.respond(op, respond())
	}
}

// decided answers a write with its result, and records that for its copies.
func (r *run) decided(op *wire.Op, res result) {
	switch {
	case !op.HasSession():
	case op.Session.IsRequest():
		r.recordRequest(op.Key, op.Session, res.response())
	default:
		r.record(op.Session, res)
	}
	if r.sink != nil {
		r.respond(op, res.response())
	}
}

// record keeps the result of a write, unless its slot has gone on. The slot was loaded in this call.
func (r *run) record(s wire.Session, res result) {
	at := &r.sessions[r.sessionIndex[recordID(s.Slot)]]
	if at.born == 0 {
		r.m.state.Atomic.Sessions++
	}
	if last := &at.slots[s.Slot%wire.SlotsPerRecord]; last.sequence < s.Sequence {
		*last = slot{s.Sequence, res}
	}
	at.born, at.changed = max(at.born, s.Born), true
}

// expireSessions raises the floor over the records that are old or too many, and drops them.
func (r *run) expireSessions() error {
	st := &r.m.state
	stored, err := r.m.engine.Sessions(r.m.desc.Shard)
	if err != nil {
		return err
	}
	for _, s := range stored {
		if _, ok := r.sessionIndex[s.ID]; !ok {
			rec, err := decodeSession(s)
			if err != nil {
				return err
			}
			r.addSession(s.ID, &rec)
		}
	}
	born := make([]uint64, len(r.sessions))
	for i := range r.sessions {
		born[i] = r.sessions[i].born
	}
	floor := max(st.Atomic.SessionFloor, max(st.Timestamp, sessionAge)-sessionAge, floorFor(born, maxSessions/2))
	st.Atomic.SessionFloor, st.Atomic.Sessions = floor, 0
	for i := range r.sessions {
		if s := &r.sessions[i]; s.born > floor {
			st.Atomic.Sessions++
		} else if s.born != 0 {
			*s = loadedSession{id: s.id, changed: true}
		}
	}
	return nil
}

// floorFor returns the lowest floor that leaves at most keep of the timestamps above it.
func floorFor(born []uint64, keep int) uint64 {
	if len(born) <= keep {
		return 0
	}
	slices.Sort(born)
	return born[len(born)-keep-1]
}

// SplitAtomic returns what each of so many right-hand sides of a split inherits, but for the number of its participants. Each
// gets a copy of the session records (A2). If that would be too many for one batch, they get the newest.
func (m *Machine) SplitAtomic(rights int) (engine.Atomic, error) {
	a, keep := m.state.Atomic, maxCopies/rights
	if int(a.Sessions) <= keep {
		return a, nil
	}
	stored, err := m.engine.Sessions(m.desc.Shard)
	born := make([]uint64, len(stored))
	for i := range stored {
		born[i] = stored[i].Born
	}
	a.SessionFloor, a.Sessions = max(a.SessionFloor, floorFor(born, keep)), uint32(keep)
	return a, err
}

// MergeSessions unites, slot by slot, the records that both the shard and its right-hand neighbour have (A2). It follows
// engine.Batch.MergeReplica, which moves the others.
func (m *Machine) MergeSessions(b *engine.Batch, right base.ShardID) error {
	if m.state.Atomic.Sessions == 0 {
		return nil
	}
	ours, err := m.engine.Sessions(m.desc.Shard)
	if err != nil {
		return err
	}
	theirs, err := m.engine.Sessions(right)
	for _, s := range theirs {
		i, both := slices.BinarySearchFunc(ours, s.ID, func(s engine.Session, id uint64) int { return cmp.Compare(s.ID, id) })
		if !both {
			continue
		}
		rec, leftErr := decodeSession(ours[i])
		other, rightErr := decodeSession(s)
		if err := cmp.Or(leftErr, rightErr); err != nil {
			return err
		}
		rec.born = max(rec.born, other.born)
		for n, last := range other.slots {
			if last.sequence > rec.slots[n].sequence {
				rec.slots[n] = last
			}
		}
		rec.write(b, m.desc.Shard, s.ID)
	}
	return err
}

// emitSessions writes the records that have changed.
func (r *run) emitSessions(b *engine.Batch) {
	m := r.m
	if len(r.sessions) > 0 && m.cacheID == 0 && m.Sessions != nil {
		m.cacheID = m.Sessions.ids.Add(1)
	}
	for i := range r.sessions {
		if s := &r.sessions[i]; s.changed {
			m.Sessions.put(m.cacheID, s.id, s.sessionRecord)
			s.write(b, m.desc.Shard, s.id)
		}
	}
}

// SessionCache holds session records for all machines of a store. Each entry belongs to one Machine, so the entries of a discarded
// Machine are never found again. It is safe for concurrent use.
type SessionCache struct {
	ids     atomic.Uint64
	limit   int // entries of a stripe
	stripes [16]struct {
		sync.Mutex
		records map[[2]uint64]sessionRecord
	}
}

// NewSessionCache returns a cache that grows to about so many bytes.
func NewSessionCache(bytes int64) *SessionCache {
	const entryBytes = 320 // with the free room of a map
	c := &SessionCache{}
	c.limit = max(1, int(bytes)/entryBytes/len(c.stripes))
	return c
}

func (c *SessionCache) get(machine, id uint64) (sessionRecord, bool) {
	if c == nil {
		return sessionRecord{}, false
	}
	s := &c.stripes[id/wire.SlotsPerRecord%uint64(len(c.stripes))]
	s.Lock()
	defer s.Unlock()
	rec, ok := s.records[[2]uint64{machine, id}]
	return rec, ok
}

func (c *SessionCache) put(machine, id uint64, rec sessionRecord) {
	if c == nil {
		return
	}
	s := &c.stripes[id/wire.SlotsPerRecord%uint64(len(c.stripes))]
	s.Lock()
	defer s.Unlock()
	if s.records == nil {
		s.records = make(map[[2]uint64]sessionRecord)
	}
	if s.records[[2]uint64{machine, id}] = rec; len(s.records) > c.limit {
		for random := range s.records {
			delete(s.records, random)
			break
		}
	}
}
