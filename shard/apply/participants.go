package apply

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Participants of batches over several shards (docs/design/atomic.md#batches). Prepare checks the conditions and keeps the steps,
// whose keys are locked from then on. Resolve writes the rows or drops them. The record of a committed participant stays until
// Forget, so that a Seal is never told "not prepared" while a lock of the batch is left anywhere (T4).

// What one shard keeps. The limits are part of the log's format.
const (
	maxLockedParticipants = 1024
	maxParticipantRecords = 16 << 10
	maxParticipantBytes   = 32 << 20
)

// Participant is a shard's record of its participation in a two-phase commit. It is immutable.
type Participant struct {
	wire.Participant
	Locks wire.Footprint // of its steps

	members []wire.Member // of its steps, if it belongs to a group commit
	name    engine.ParticipantName
	record  []byte // encoded; everything above points into it
}

// ParticipantName returns the name under which the record of a participant is stored.
func ParticipantName(id wire.TxnID, number uint16) (name engine.ParticipantName) {
	binary.BigEndian.PutUint16(name[copy(name[:], id[:]):], number)
	return name
}

func decodeParticipant(record []byte) (*Participant, error) {
	p, err := wire.DecodeParticipant(record)
	locks := wire.FootprintFrom(p.Steps, p.Version)
	return &Participant{Participant: p, Locks: locks, members: wire.MembersOf(p.Steps), name: ParticipantName(p.ID, p.Number), record: record}, err
}

// newParticipant returns a record that shares no memory with p, which is valid.
func newParticipant(p wire.Participant) *Participant {
	out, _ := decodeParticipant(p.Encode())
	return out
}

// size is about the memory that the record takes, in bytes.
func (p *Participant) size() int {
	const fixed, span = 320, 64
	return fixed + len(p.record) + span*(len(p.Spans)+len(p.Locks.Reads)+len(p.Locks.Writes))
}

// maxSearchedSteps bounds the work of Stores, in bytes of steps.
const maxSearchedSteps = 64 << 10

// Stores returns the value that the participant leaves under a key if it commits. ok is false if it does not write the key,
// deletes it, gives it a TTL, or is too large to search.
func (p *Participant) Stores(key []byte) (value []byte, ok bool) {
	if len(p.Steps) > maxSearchedSteps {
		return nil, false
	}
	for _, s := range wire.Steps(p.Steps) {
		if s.IsWrite() && (bytes.Equal(s.Key, key) || wire.Span{Start: s.Key, End: s.End()}.Contains(key)) {
			value, ok = s.Value, s.Code == wire.OpPut || s.Code == wire.OpPutUntil && s.Arg == 0
		}
	}
	return value, ok
}

// Participants holds a shard's two-phase commit records at one applied index. It is immutable once a Machine has returned it. nil is
// empty.
type Participants struct {
	all    []*Participant // by name
	locked []*Participant // those with steps, by name
	bytes  int
}

// All returns the records. They must not be changed.
func (t *Participants) All() []*Participant {
	if t == nil {
		return nil
	}
	return t.all
}

// Locked returns the records that hold locks. They must not be changed.
func (t *Participants) Locked() []*Participant {
	if t == nil {
		return nil
	}
	return t.locked
}

// Bytes returns about the memory that the records take.
func (t *Participants) Bytes() int {
	if t == nil {
		return 0
	}
	return t.bytes
}

// Holder returns a participant whose locks conflict with f, or nil.
func (t *Participants) Holder(f *wire.Footprint) *Participant {
	for _, p := range t.Locked() {
		if p.Locks.Conflicts(f) {
			return p
		}
	}
	return nil
}

// HasLocks reports whether an attempt to commit a batch holds locks.
func (t *Participants) HasLocks(id wire.TxnID) bool {
	i, _ := search(t.Locked(), ParticipantName(id, 0))
	return i < len(t.Locked()) && t.locked[i].ID == id
}

// primaryOf returns the prepared primary of an attempt of the write that s names, or nil.
func (t *Participants) primaryOf(s wire.Session) *Participant {
	same := func(o wire.Member) bool { return o.Slot == s.Slot && o.Sequence == s.Sequence }
	for _, p := range t.Locked() {
		if (p.State == wire.ParticipantPrepared && same(wire.Member{Session: p.Session})) || slices.ContainsFunc(p.members, same) {
			return p
		}
	}
	return nil
}

func search(participants []*Participant, name engine.ParticipantName) (int, bool) {
	return slices.BinarySearchFunc(participants, name, func(p *Participant, name engine.ParticipantName) int {
		return bytes.Compare(p.name[:], name[:])
	})
}

// Find returns the record of a participant, or nil.
func (t *Participants) Find(id wire.TxnID, number uint16) *Participant {
	if i, ok := search(t.All(), ParticipantName(id, number)); ok {
		return t.all[i]
	}
	return nil
}

// Of returns a copy of the list of the records of one attempt. After a merge there may be several.
func (t *Participants) Of(id wire.TxnID) []*Participant {
	from, _ := search(t.All(), ParticipantName(id, 0))
	to := from
	for to < len(t.All()) && t.all[to].ID == id {
		to++
	}
	return slices.Clone(t.All()[from:to])
}

func (t *Participants) clone() *Participants {
	return &Participants{all: slices.Clone(t.All()), locked: slices.Clone(t.Locked()), bytes: t.Bytes()}
}

// put adds a record, in place of one with its name.
func (t *Participants) put(p *Participant) {
	t.remove(p.name)
	i, _ := search(t.all, p.name)
	t.all = slices.Insert(t.all, i, p)
	t.bytes += p.size()
	if len(p.Steps) > 0 {
		i, _ = search(t.locked, p.name)
		t.locked = slices.Insert(t.locked, i, p)
	}
}

func (t *Participants) remove(name engine.ParticipantName) {
	if i, ok := search(t.all, name); ok {
		t.bytes -= t.all[i].size()
		t.all = slices.Delete(t.all, i, i+1)
	}
	if i, ok := search(t.locked, name); ok {
		t.locked = slices.Delete(t.locked, i, i+1)
	}
}

// Within returns what belongs to the range of d after a split: steps go with their keys, and the state of a participant with
// its anchor (T1).
func (t *Participants) Within(d *base.Descriptor) *Participants {
	out := &Participants{}
	for _, whole := range t.All() {
		p := whole.Participant
		p.Steps = nil
		for _, s := range wire.Steps(whole.Steps) {
			if s, ok := s.Within(d.Start, d.End); ok {
				p.Steps = s.Append(p.Steps)
			}
		}
		if !d.Contains(p.Span().Start) {
			p.State, p.Spans = wire.ParticipantPiece, p.Spans[:min(p.Number, 1)+1]
		}
		if p.State != wire.ParticipantPiece || len(p.Steps) > 0 {
			out.put(newParticipant(p))
		}
	}
	return out
}

// Merge returns the records after a merge with the right-hand neighbour. Of a participant that both have, the anchor is not on
// the right.
func (t *Participants) Merge(right *Participants) *Participants {
	out := t.clone()
	for _, p := range right.All() {
		if left := t.Find(p.ID, p.Number); left != nil {
			both := left.Participant
			both.Steps = slices.Concat(left.Steps, p.Steps)
			p = newParticipant(both)
		}
		out.put(p)
	}
	return out
}

// Write adds to b what turns the stored records of a shard from old into t, and returns their number.
func (t *Participants) Write(b *engine.Batch, shard base.ShardID, old *Participants) uint32 {
	gone := old.All()
	for _, p := range t.All() {
		for ; len(gone) > 0 && gone[0] != p && bytes.Compare(gone[0].name[:], p.name[:]) <= 0; gone = gone[1:] {
			if gone[0].name != p.name {
				b.DeleteParticipant(shard, gone[0].name)
			}
		}
		if len(gone) > 0 && gone[0] == p {
			gone = gone[1:]
		} else {
			b.PutParticipant(shard, p.name, p.record)
		}
	}
	for _, p := range gone {
		b.DeleteParticipant(shard, p.name)
	}
	return uint32(len(t.All()))
}

// Load reads the participant records of a new machine from the engine. Apply does that by itself. An error means that the
// replica must be faulted.
func (m *Machine) Load() error {
	if m.state.Atomic.Participants == 0 || m.participants != nil {
		return nil
	}
	records, err := m.engine.Participants(m.desc.Shard)
	if err != nil {
		return m.fault(err)
	}
	if len(records) != int(m.state.Atomic.Participants) {
		return m.fault(fmt.Errorf("found %d two-phase commit records, "+
			"want %d: %w", len(records), m.state.Atomic.Participants, base.ErrCorrupt))
	}
	t := &Participants{}
	for _, record := range records {
		p, err := decodeParticipant(record)
		if err != nil {
			return m.fault(fmt.Errorf("%w: %w", err, base.ErrCorrupt))
		}
		t.put(p)
	}
	m.participants = t
	return nil
}

// Participants returns the participant records after the last call, or after Load.
func (m *Machine) Participants() *Participants { return m.participants }

// SetParticipants gives the machine the records that belong to its state, in place of Load or with a boundary step.
func (m *Machine) SetParticipants(t *Participants) {
	if m.participants = t; len(t.All()) == 0 {
		m.participants = nil
	}
}

// changeParticipants returns the records in a copy that nobody else reads.
func (r *run) changeParticipants() *Participants {
	if r.before == nil {
		if r.before = r.m.participants; r.before == nil {
			r.before = &Participants{}
		}
		r.m.participants = r.before.clone()
	}
	return r.m.participants
}

func (r *run) emitParticipants(b *engine.Batch) {
	if m := r.m; r.before != nil {
		m.state.Atomic.Participants = m.participants.Write(b, m.desc.Shard, r.before)
		m.SetParticipants(m.participants)
	}
}

// Locked is the response to an operation that has met the locks of p, or with nil the turn of somebody else. It names no key,
// since the caller may have no right to know.
func Locked(p *Participant) wire.Response {
	resp := wire.Response{Code: wire.Busy, Flags: wire.FlagLocked, Arg: 1}
	if p == nil {
		resp.Payload = []byte("other transactions are waiting for these keys; see `shardctl locks`")
	} else {
		resp.Payload = fmt.Appendf(nil, "locked by batch %s, which %s coordinates; see `shardctl locks`", p.ID, p.Coordinator)
	}
	return resp
}

// refuseLocked answers a plain write that meets a lock. The response is not recorded, so the write may come again.
func (r *run) refuseLocked(op *wire.Op) bool {
	if !op.Code.IsPlainWrite() || len(r.m.participants.locked) == 0 {
		return false
	}
	f := op.FootprintFrom(r.m.state.Timestamp)
	holder := r.m.participants.Holder(&f)
	if holder != nil {
		r.respond(op, Locked(holder))
	}
	return holder != nil
}

func (r *run) participantOp(op *wire.Op) error {
	if !r.m.desc.Contains(op.Key) {
		r.outside(op, op.Key)
		return nil
	}
	switch op.Code {
	case wire.OpPrepare:
		return r.prepare(op)
	case wire.OpSeal:
		r.seal(op)
	case wire.OpResolve:
		return r.resolve(op)
	case wire.OpForget:
		r.forget(op)
	case wire.OpSettle:
		r.failed(op, wire.FailureOf(op.Value), current{version: op.Arg})
	}
	return nil
}

// prepare leaves no trace of a refusal: no second copy of a Prepare is ever sent (T2).
func (r *run) prepare(op *wire.Op) error {
	st, participants := &r.m.state, r.m.participants
	asked, _ := wire.DecodeParticipant(op.Value) // validated
	if asked.Session.Slot != 0 {
		if refused, err := r.refuseCopy(op, op.Key, asked.Session); refused || err != nil {
			return err
		}
	}
	if asked.ID.Born() <= st.Atomic.SealFloor {
		r.respond(op, wire.Response{Code: wire.Sealed, Arg: st.Atomic.SealFloor})
		return nil
	}
	asked.State, asked.Version = wire.ParticipantPrepared, st.Timestamp
	p := newParticipant(asked)
	for _, m := range p.members {
		if refused, err := r.refuseCopy(op, m.Anchor, m.Session); refused || err != nil {
			return err
		}
	}
	if holder := participants.Holder(&p.Locks); holder != nil {
		r.respond(op, Locked(holder))
		return nil
	}
	if len(participants.Locked()) >= maxLockedParticipants || len(participants.All()) >= maxParticipantRecords || participants.Bytes() >= maxParticipantBytes {
		r.respond(op, wire.Response{Code: wire.Busy, Arg: 20, Payload: []byte("too many open batches; see `shardctl locks`")})
		return nil
	}
	begin, held, err := r.steps(op, p.Steps)
	if held {
		puts := asPuts(p.Steps, r.writes[begin.firstWrite:])
		if puts != nil {
			asked.Steps = puts
		}
		if asked.Version = st.Timestamp; puts != nil || asked.Version != p.Version { // rows that have expired took timestamps
			p = newParticipant(asked)
		}
		r.takeBack(begin)
		r.changeParticipants().put(p)
		r.ok(op)
	}
	return err
}

// seal says whether a participant is prepared. If it is not, the seal floor sees to it that it never will be (T3).
func (r *run) seal(op *wire.Op) {
	id := wire.TxnID(op.Value)
	if p := r.m.participants.Find(id, uint16(op.Arg)); p != nil && p.State != wire.ParticipantPiece {
		r.respond(op, wire.Response{Code: wire.OK, Payload: bytes.Clone(p.record[:len(p.record)-len(p.Steps)])})
		return
	}
	floor := &r.m.state.Atomic.SealFloor
	*floor = max(*floor, id.Born())
	r.respond(op, wire.Response{Code: wire.NotFound})
}

// resolve commits or aborts all that the shard has of an attempt. Its response says how far the shard reaches, since a split may
// have taken some of the locks elsewhere (T5).
func (r *run) resolve(op *wire.Op) error {
	for _, p := range r.m.participants.Of(wire.TxnID(op.Value)) {
		switch {
		case len(p.Steps) == 0: // resolved before
		case op.Arg == 0:
			r.changeParticipants().remove(p.name)
		default:
			if err := r.commit(p, op.Arg); err != nil {
				return err
			}
		}
	}
	if r.sink != nil {
		r.respond(op, wire.Response{Code: wire.OK, Payload: bytes.Clone(r.m.desc.End)})
	}
	return nil
}

func (r *run) commit(p *Participant, version uint64) error {
	r.m.state.Timestamp = max(r.m.state.Timestamp, version)
	for _, s := range wire.Steps(p.Steps) {
		s = s.Committed(version)
		r.write(&s, version)
	}
	for _, m := range p.members {
		if m.IsRequest() {
			r.recordRequest(m.Anchor, m.Session, wire.Response{Code: wire.OK, Arg: version})
			continue
		}
		if _, err := r.loadSlot(m.Slot); err != nil {
			return err
		}
		r.record(m.Session, result{code: wire.OK, version: version})
	}
	if p.State == wire.ParticipantPiece {
		r.changeParticipants().remove(p.name)
		return nil
	}
	if p.Session.IsRequest() {
		r.recordRequest(p.Span().Start, p.Session, wire.Response{Code: wire.OK, Arg: version, Payload: wire.Participants(len(p.Spans))})
	} else if p.Session.Slot != 0 {
		if _, err := r.loadSlot(p.Session.Slot); err != nil {
			return err
		}
		r.record(p.Session, result{code: wire.OK, version: version})
	}
	done := p.Participant
	done.State, done.Version, done.Session, done.Steps = wire.ParticipantCommitted, version, wire.Session{}, nil
	r.changeParticipants().put(newParticipant(done))
	return nil
}

func (r *run) forget(op *wire.Op) {
	for id := range slices.Chunk(op.Value, len(wire.TxnID{})) {
		for _, p := range r.m.participants.Of(wire.TxnID(id)) {
			if len(p.Steps) == 0 {
				r.changeParticipants().remove(p.name)
			}
		}
	}
	r.ok(op)
}
