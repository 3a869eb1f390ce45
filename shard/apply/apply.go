package apply

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// Sink receives the response to one operation. ent is the entry's index in the call, op is the operation's index in that entry, and
// req is the request id. The receiver may keep the payload.
type Sink func(ent, op int, req uint64, resp wire.Response)

// Apply adds the effects of committed normal entries to b, ending with the AppliedState of the last one. The entries
// must follow the applied index without a gap; an entry without data only advances it. The batch of the call before
// must have been committed (with or without sync), since conditions read the engine.
//
// sink is called for every operation, in order, during the call; the responses are true once b is committed and must not
// leave before. A nil sink saves the work of responses that nobody waits for and changes nothing else.
//
//	OK               Arg = version timestamp of the write
//	ConditionFailed  Arg = current version of the failed step's key (0: absent), Payload = wire.Failure
//	EpochMismatch    Payload = the shard's descriptor, or what Mismatch makes of it
//	Invalid          Payload = the reason
//	Busy             the shard is frozen: as Frozen. With FlagLocked: a prepared participant is in the way
//	Expired, Sealed  see sessions.go and participants.go
//
// An error means that the replica must be faulted: b holds part of the effects and must be dropped, responses given to
// sink in this call are void, and every further call returns the same error.
func (m *Machine) Apply(b *engine.Batch, ents []raftpb.Entry, sink Sink) error {
	if m.broken != nil {
		return m.broken
	}
	if len(ents) == 0 {
		return nil
	}
	if err := m.Load(); err != nil {
		return err
	}
	r := getRun(m, sink)
	defer putRun(r)
	timeline := m.timelineOf(m.desc.Start, m.desc.End)
	for i := range ents {
		e := &ents[i]
		if err := m.checkNext(e.Index, e.Term); err != nil {
			return m.fault(err)
		}
		r.ent = i
		timestamp, written := m.state.Timestamp, len(r.writes)
		if err := r.entry(e); err != nil {
			return m.fault(fmt.Errorf("entry %d: %w", e.Index, err))
		}
		if timeline != 0 && m.state.Timestamp != timestamp {
			r.recordEntry(b, timeline, e, timestamp, r.writes[written:])
		}
		m.state.Index, m.state.Term = e.Index, e.Term
	}
	r.emitParticipants(b)
	r.emitSessions(b)
	r.requests.emit(b, m.desc)
	if err := r.emitExpiries(b); err != nil {
		return m.fault(err)
	}
	r.emit(b, ents)
	if m.Observe != nil {
		for i := range r.writes {
			m.Observe(r.writes[i].change())
		}
	}
	b.SetApplied(m.desc.Shard, &m.state)
	return nil
}

// run is the work of one Apply call.
type run struct {
	m      *Machine
	sink   Sink
	ent    int    // index of the entry in the call
	op     int    // index of the operation in the entry
	now    uint64 // timestamp of the entry: the time at its leader
	copied int    // bytes of stored values that the entry has written again
	number int64  // that the last Add, Max or Min has stored
	writes []write
	// seen indexes writes that are certain, own those of the Batch at hand.
	seen, own overlay
	readBuf   []byte
	recordBuf []byte
	events    []feed.Event // scratch of recordEntry
	decoded   wire.Op      // the operation at hand: of its own it would be allocated for every entry
	order     []int32      // scratch of emit

	sessions     []loadedSession // that the call has looked at
	sessionIndex map[uint64]int  // into sessions
	requests     requests
	before       *Participants  // as they were before the call, if it has changed them
	lookups      engine.Lookups // in use while many
	many         bool           // expireKeysOf is reading rows
}

// write is one change to a row or range. Its key and value point into the entry, or to immutable memory.
type write struct {
	kind      writeKind
	freed     int32 // bytes of the value that has expired
	ent       int32 // put: index of its entry in the call
	timestamp uint64
	applied   uint64 // timestamp of the shard
	expiry    uint64 // put: of the row; deletion: of the row, if that is why it goes
	key       []byte
	value     []byte // put: user bytes; range deletion: exclusive end
}

type writeKind uint8

const (
	writePut writeKind = iota + 1
	writeDelete
	writeRange
)

func (r *run) entry(e *raftpb.Entry) error {
	if e.Type != raftpb.EntryNormal {
		return fmt.Errorf("%s must be applied by the store, not by Apply: %w", e.Type, base.ErrCorrupt)
	}
	if e.Term != r.m.state.Term { // intents end with their leadership
		r.m.state.Atomic.OpenIntent = 0
	}
	if len(e.Data) == 0 {
		return nil
	}
	h, data, err := wire.DecodeEntry(e.Data)
	if err != nil {
		return err
	}
	if h.Kind.Boundary() {
		return fmt.Errorf("boundary entry of kind %d must be applied by the store, not by Apply: %w", h.Kind, base.ErrCorrupt)
	}
	if h.Kind == wire.EntryVerify {
		_, err := wire.DecodeVerify(data) // no effect; the view is the caller's to open
		if err == nil && h.Count != 0 {
			err = fmt.Errorf("a verify entry must have no operations, but has %d: %w", h.Count, base.ErrCorrupt)
		}
		return err
	}
	op := &r.decoded
	r.now, r.copied = h.Timestamp, 0
	r.m.state.Atomic.OpenIntent = 0 // unless an OpRaise repeats it
	if e.Term != r.m.writeTerm && h.Count > 0 && r.m.state.Freeze == nil {
		floor, _ := wire.RaiseOf(e.Data)
		r.m.noteSkip(max(h.Timestamp, floor))
		if h.Timestamp != 0 { // otherwise the entry only logs the floor, and the jump to the leader's clock is yet to come
			r.m.writeTerm = e.Term
		}
	}
	for r.op = 0; len(data) > 0; r.op++ {
		if _, data, err = wire.DecodeOp(data, op); err != nil {
			return fmt.Errorf("operation %d: %w: %w", r.op, err, base.ErrCorrupt)
		}
		if err := r.operation(op); err != nil {
			return fmt.Errorf("operation %d: %w", r.op, err)
		}
	}
	if uint64(r.op) != uint64(h.Count) {
		return fmt.Errorf("the entry has %d operations, but its header says %d: %w", r.op, h.Count, base.ErrCorrupt)
	}
	return nil
}

func (r *run) operation(op *wire.Op) error {
	st := &r.m.state
	if st.Freeze != nil {
		// Not even a timestamp is used up: the state of a frozen shard must not depend on how far its log has come.
		if err := op.Validate(); errors.Is(err, wire.ErrUnknown) {
			return fmt.Errorf("%w: %w", err, base.ErrNewer)
		}
		r.respond(op, Frozen())
		return nil
	}
	if st.Timestamp == math.MaxUint64 {
		return errors.New("the shard has run out of version timestamps")
	}
	st.Timestamp = max(st.Timestamp+1, r.now)
	if err := op.Validate(); err != nil {
		if errors.Is(err, wire.ErrUnknown) {
			return fmt.Errorf("%w: %w", err, base.ErrNewer)
		}
		r.invalid(op, err.Error)
		return nil
	}
	if op.Code == wire.OpRaise {
		st.Timestamp = max(st.Timestamp, op.Arg)
		st.Atomic.OpenIntent = max(st.Atomic.OpenIntent, op.OpenIntent())
		r.ok(op)
		return nil
	}
	d := r.m.desc
	if op.Shard != d.Shard {
		r.invalid(op, func() string { return fmt.Sprintf("an operation for %s is in the Raft log of %s", op.Shard, d.Shard) })
		return nil
	}
	if op.Version != d.Epoch.Version {
		if r.sink != nil {
			resp := wire.Response{Code: wire.EpochMismatch}
			if r.m.Mismatch != nil {
				resp.Payload = r.m.Mismatch(op)
			} else {
				resp.Payload = wire.AppendDescriptors(nil, d)
			}
			r.respond(op, resp)
		}
		return nil
	}
	if op.HasSession() {
		if refused, err := r.refuseCopy(op, op.Key, op.Session); refused || err != nil {
			return err
		}
	}
	if st.Atomic.Closed.End != "" && r.refuseClosed(op) {
		return nil
	}
	if st.Atomic.Restoring != "" && r.refuseRestoring(op) {
		return nil
	}
	if r.m.participants != nil && r.refuseLocked(op) {
		return nil
	}
	switch op.Code {
	case wire.OpPut, wire.OpDelete:
		return r.single(op)
	case wire.OpDeleteRange:
		if !contains(d, op.Key, op.Value) {
			r.outside(op, op.Key)
			return nil
		}
		r.deleteRange(op.Key, op.Value, st.Timestamp)
		r.ok(op)
		return nil
	case wire.OpBatch:
		return r.batch(op)
	case wire.OpFenced:
		return r.fenced(op)
	case wire.OpExpire:
		err := r.expireKeysOf(op.Value)
		r.ok(op)
		return err
	case wire.OpRotate:
		r.rotate(op)
		return nil
	case wire.OpReplay:
		r.replay(op)
		return nil
	case wire.OpClaim:
		r.ok(op) // its owner now reads behind every write that was in flight
		return nil
	case wire.OpPrepare, wire.OpSeal, wire.OpResolve, wire.OpForget, wire.OpSettle:
		return r.participantOp(op)
	}
	r.invalid(op, func() string { return op.Code.String() + " is not allowed in the Raft log" })
	return nil
}

// single applies a Put or Delete, with or without FlagIfVersion.
func (r *run) single(op *wire.Op) error {
	if !r.m.desc.Contains(op.Key) {
		r.outside(op, op.Key)
		return nil
	}
	var expiry uint64 // a compare-and-swap keeps it
	if op.Flags&wire.FlagIfVersion != 0 {
		cur, err := r.lookupLive(op.Key)
		if err != nil {
			return err
		}
		if cur.version != op.Arg {
			r.failed(op, wire.Failure{}, cur)
			return nil
		}
		expiry = cur.expiry
	}
	if op.Code == wire.OpPut {
		r.put(op.Key, op.Value, r.m.state.Timestamp, expiry)
	} else {
		r.delete(op.Key, r.m.state.Timestamp)
	}
	r.ok(op)
	return nil
}

func (r *run) put(key, value []byte, version, expiry uint64) {
	st := &r.m.state
	st.Stats.PutOps++
	st.Stats.PutBytes += uint64(len(key) + len(value))
	r.writes = append(r.writes, write{kind: writePut, ent: int32(r.ent), timestamp: version, applied: st.Timestamp, expiry: expiry, key: key, value: value})
}

func (r *run) delete(key []byte, version uint64) {
	r.m.state.Stats.DeleteOps++
	r.m.removed = r.m.state.Timestamp
	r.writes = append(r.writes, write{kind: writeDelete, timestamp: version, applied: r.m.state.Timestamp, key: key})
}

func (r *run) deleteRange(lo, hi []byte, version uint64) {
	r.m.state.Stats.DeleteOps++
	r.m.removed = r.m.state.Timestamp
	r.writes = append(r.writes, write{kind: writeRange, timestamp: version, applied: r.m.state.Timestamp, key: lo, value: hi})
}

// contains reports whether [lo, hi) lies in the shard's range. lo is below hi.
func contains(d *base.Descriptor, lo, hi []byte) bool {
	return string(lo) >= string(d.Start) && string(hi) <= string(d.End)
}

func (r *run) respond(op *wire.Op, resp wire.Response) {
	if r.sink == nil {
		return
	}
	resp.Req, resp.Version = op.Req, r.m.desc.Epoch.Version
	r.sink(r.ent, r.op, op.Req, resp)
}

// invalid takes the reason as a func so that a replica where nobody waits does not format it.
func (r *run) invalid(op *wire.Op, reason func() string) {
	if r.sink == nil {
		return
	}
	r.respond(op, wire.Response{Code: wire.Invalid, Payload: []byte(reason())})
}

// outside rejects a key that the shard does not have. Released routers match the text, because they do not know the flag.
func (r *run) outside(op *wire.Op, key []byte) {
	if r.sink == nil {
		return
	}
	text := fmt.Appendf(nil, "%s: key %.64q is outside the range of %s", op.Code, key, r.m.desc.Shard)
	r.respond(op, wire.Response{Code: wire.Invalid, Flags: wire.FlagMisrouted, Payload: text})
}

// Batch. Check: every step's range, so that a step out of range refuses the whole. Run: conditions are evaluated and
// writes collected in order. Cut: a failed condition takes the collected writes and their statistics back. There is
// nothing to undo in the engine batch, which is filled at the end of the call.

// batch applies a validated OpBatch.
func (r *run) batch(op *wire.Op) error {
	if !r.m.desc.Contains(op.Key) {
		r.outside(op, op.Key)
		return nil
	}
	r.m.state.Timestamp = max(r.m.state.Timestamp, r.versionOf(op))
	r.number = 0
	begin, held, err := r.steps(op, op.Value)
	if held {
		if len(r.writes) != begin.firstWrite+1 {
			r.number = 0
		}
		r.decided(op, result{code: wire.OK, detail: uint64(r.number), version: r.versionOf(op)})
	}
	return err
}

// versionOf returns the version of the rows that a batch writes. A fixed one may lie below the shard's timestamp, as that of a
// two-phase commit may (T20).
func (r *run) versionOf(op *wire.Op) uint64 {
	if op.HasFixedVersion() {
		return op.Arg
	}
	return r.m.state.Timestamp
}

// fenced applies a validated OpFenced (K11).
func (r *run) fenced(op *wire.Op) error {
	floor := &r.m.state.Atomic.SealFloor
	if op.Arg < *floor {
		r.failed(op, wire.Failure{}, current{version: *floor})
		return nil
	}
	*floor = op.Arg
	return r.batch(op)
}

// savepoint is the state before the writes of a Batch.
type savepoint struct {
	firstWrite int // in writes
	stats      engine.Stats
	removed    uint64
}

// errDue ends a run of steps that has met an expired row.
var errDue = errors.New("a row has expired")

// steps runs valid steps. If one is out of range or fails, it leaves none of their writes and answers op.
func (r *run) steps(op *wire.Op, steps []byte) (begin savepoint, held bool, err error) {
	for _, s := range wire.Steps(steps) {
		if !r.inRange(&s) {
			r.outside(op, s.Key)
			return begin, false, nil
		}
		if s.IsStamped() && r.refuseStamped(op, s.Key) {
			return begin, false, nil
		}
	}
	if r.copied >= maxCopied && op.CopiesRows() {
		r.respond(op, wire.Response{Code: wire.Busy, Arg: 1, Payload: []byte("too many large values are being touched or appended " +
			"to at once; try again")})
		return begin, false, nil
	}
	for swept := false; ; swept = true {
		begin = savepoint{len(r.writes), r.m.state.Stats, r.m.removed}
		if held, err = r.runSteps(op, steps, begin.firstWrite, swept); !held {
			r.takeBack(begin)
		}
		if err != errDue {
			return begin, held, err
		}
		if op.HasFixedVersion() { // the removal would get a higher version than the batch that follows it
			r.respond(op, wire.Response{Code: wire.Sealed})
			return begin, false, nil
		}
		// Before the savepoint: a row that a failed condition has called absent must not come back.
		if err := r.expireKeysOf(steps); err != nil {
			return begin, false, err
		}
	}
}

// runSteps evaluates conditions and collects writes, until a step fails.
func (r *run) runSteps(op *wire.Op, steps []byte, firstWrite int, swept bool) (held bool, err error) {
	defer r.own.reset(maxKeptSteps)
	room := r.copied + max(base.MaxBatchSize-len(steps), 0)
	for i, s := range wire.Steps(steps) {
		var cur current
		s = s.Committed(r.versionOf(op))
		switch {
		case s.Code == wire.OpCheckRange:
			held, err = r.rangeHolds(&s, firstWrite)
		case s.Reveals(), s.Code == wire.OpPutFor && s.Arg == 0:
			if cur, err = r.lookup(s.Key, firstWrite); !swept && r.due(cur) {
				err = errDue
			} else if r.overdue(s.Key, cur.expiry) {
				r.respond(op, Locked(nil))
				return false, nil
			}
			held = holds(&s, cur)
		case !s.Modifies():
			r.write(&s, r.versionOf(op))
			continue
		}
		if err != nil {
			return false, err
		}
		why := wire.CauseCondition
		if s.Modifies() {
			why, held = r.modify(&s, cur, r.versionOf(op))
			if r.copied > room {
				why, held = wire.CauseBatchSize, false
			}
		}
		if !held {
			r.failed(op, wire.Failure{Cause: why, Step: uint32(i)}, cur)
			return false, nil
		}
	}
	return true, nil
}

// takeBack drops the writes since a savepoint.
func (r *run) takeBack(to savepoint) {
	clear(r.writes[to.firstWrite:])
	r.writes = r.writes[:to.firstWrite]
	r.m.state.Stats, r.m.removed = to.stats, to.removed
}

func (r *run) inRange(s *wire.Sub) bool {
	if end := s.End(); end != nil {
		return contains(r.m.desc, s.Key, end)
	}
	return r.m.desc.Contains(s.Key)
}

// refuseStamped rejects a stamped put unless the shard owns every key that it can get (T21).
func (r *run) refuseStamped(op *wire.Op, placeholder []byte) bool {
	d, version := r.m.desc, r.versionOf(op)
	switch {
	case version > wire.MaxStamped:
		r.invalid(op, func() string {
			return fmt.Sprintf("%s has reached version %d, which is too high for a stamp", d.Shard, version)
		})
	case wire.CutsStamps(d.Start, placeholder, version):
		r.invalid(op, func() string {
			return fmt.Sprintf("%s begins at %.64q, among the next stamped keys of the prefix: merge it with the shard before it, "+
				"and keep other keys out of the prefix", d.Shard, d.Start[1:])
		})
	default:
		return false
	}
	return true
}

// write collects the effect of a step. A condition has none.
func (r *run) write(s *wire.Sub, version uint64) {
	switch s.Code {
	case wire.OpPut:
		r.put(s.Key, s.Value, version, 0)
	case wire.OpPutUntil:
		r.put(s.Key, s.Value, version, s.Arg)
	case wire.OpDelete:
		r.delete(s.Key, version)
	case wire.OpDeleteRange:
		r.deleteRange(s.Key, s.Value, version)
	}
}

// rangeHolds evaluates a CheckRange: first the rows that this call has written, then those of the engine that it has not
// touched.
func (r *run) rangeHolds(s *wire.Sub, firstWrite int) (bool, error) {
	span, left := s.Span(), int64(s.Rows())
	counted := make(map[string]bool)
	for i := range r.writes {
		if w := &r.writes[i]; w.kind == writePut && span.Contains(w.key) && !counted[string(w.key)] {
			counted[string(w.key)] = true
			if cur, _ := r.written(w.key, firstWrite); cur.version > s.Arg || r.overdue(w.key, cur.expiry) {
				return false, nil
			} else if cur.version != 0 {
				left--
			}
		}
	}
	for from := span.Start; from != nil && string(from) < string(span.End) && left >= 0; {
		// A page, for its shortcut over deleted rows. Its work has no limit: the result must not depend on this disk.
		it, err := r.m.engine.NewPage(from, span.End, false, engine.Work{Keys: math.MaxInt})
		if err != nil {
			return false, err
		}
		for from = nil; it.Valid() && left >= 0 && from == nil; it.Next() {
			if _, ok := r.written(it.Key(), firstWrite); ok {
				from = r.seen.deletedUntil(it.Key()) // nothing would bound a walk over these
			} else if left--; it.Header().Version > s.Arg || r.overdue(it.Key(), it.Header().Expiry) {
				left = -1
			}
		}
		if err := it.Close(); err != nil {
			return false, err
		}
	}
	return left == 0, nil
}

// holds evaluates a condition. Versions are never 0, so version 0 stands for absent, in CheckVersion too.
func holds(s *wire.Sub, cur current) bool {
	switch s.Code {
	case wire.OpCheckAbsent:
		return cur.version == 0
	case wire.OpCheckPresent:
		return cur.version != 0
	case wire.OpCheckVersion:
		return cur.version == s.Arg
	case wire.OpCheckValue:
		return cur.version != 0 && bytes.Equal(cur.value, s.Value)
	}
	return false
}

// emit turns the list of writes into engine writes. See the package comment for the order.
func (r *run) emit(b *engine.Batch, ents []raftpb.Entry) {
	from := 0
	for i := range r.writes {
		if w := &r.writes[i]; w.kind == writeRange {
			r.emitPoints(b, ents, from, i)
			b.DeleteRange(w.key, w.value)
			from = i + 1
		}
	}
	r.emitPoints(b, ents, from, len(r.writes))
}

// emitPoints emits the puts and deletes writes[from:to], sorted by key, the last one of each key only. Sorting costs
// some 40 ns a write; an insert into a large memtable, which it saves for every key written twice, 1-2 us (measured
// with BenchmarkApply and BenchmarkApplyCommit; with uniform keys it is neither gain nor loss).
func (r *run) emitPoints(b *engine.Batch, ents []raftpb.Entry, from, to int) {
	r.order = r.order[:0]
	for i := from; i < to; i++ {
		r.order = append(r.order, int32(i))
	}
	slices.SortFunc(r.order, func(i, j int32) int {
		if c := bytes.Compare(r.writes[i].key, r.writes[j].key); c != 0 {
			return c
		}
		return int(i - j)
	})
	for n, i := range r.order {
		w := &r.writes[i]
		if n+1 < len(r.order) && bytes.Equal(w.key, r.writes[r.order[n+1]].key) {
			continue
		}
		if w.kind == writePut {
			b.PutFrom(r.m.desc.Shard, &ents[w.ent], w.key, engine.ValueHeader{Version: w.timestamp, Expiry: w.expiry}, w.value)
		} else {
			b.Delete(w.key)
		}
	}
}

// What a run keeps of its memory for the next one, in writes. The overlay of a Batch is reset once per Batch, so it
// keeps less.
const (
	maxKeptWrites = 16 << 10
	maxKeptSteps  = 256
)

// runs holds scratch memory between calls. It is not in the Machine because a store has thousands of those.
var runs = sync.Pool{New: func() any { return new(run) }}

func getRun(m *Machine, sink Sink) *run {
	r := runs.Get().(*run)
	r.m, r.sink, r.requests.stored = m, sink, m.engine.NewRequestReader()
	return r
}

// putRun drops every reference into entries and the machine.
func putRun(r *run) {
	r.m, r.sink, r.decoded = nil, nil, wire.Op{}
	r.before, r.sessions = nil, r.sessions[:0]
	if len(r.sessionIndex) > maxKeptSteps {
		r.sessions, r.sessionIndex = nil, nil
	}
	clear(r.sessionIndex)
	r.requests.reset()
	r.seen.reset(maxKeptWrites)
	r.own.reset(maxKeptSteps)
	clear(r.writes)
	r.writes = r.writes[:0]
	if cap(r.writes) > maxKeptWrites {
		r.writes, r.order, r.events = nil, nil, nil
	}
	if cap(r.readBuf) > 64<<10 {
		r.readBuf = nil
	}
	runs.Put(r)
}

// Machine is the state machine of one shard. It holds no rows, only the descriptor, the AppliedState and the two-phase commit
// records. These are ahead of the engine by at most the batch of the last call. A Machine belongs to the worker that applies the
// shard, and is not safe for concurrent use.
//
// INVARIANT(applied): state.Index is the index of the last entry whose effects went into a batch.
// TestCutsAndCrashesDoNotShow tests this.
// INVARIANT(timestamp): state.Timestamp is at least the version of every value of the shard.
// TestTimestampsRiseWhateverTheLeadersClockDoes tests this for writes.
type Machine struct {
	engine *engine.Engine
	desc   *base.Descriptor
	state  engine.AppliedState
	broken error // first error; the state is not that of any index any more

	participants *Participants // nil: none, or not loaded yet
	removed      uint64        // no row was removed at a higher timestamp
	cacheID      uint64        // of its entries in Sessions; 0: it has none

	requestBytes uint64 // of the request records that were written, until they are taken

	skips     *Skips
	writeTerm uint64 // of the last entry that has raised the timestamp

	// Sessions spares the machine reads of session records. It may be nil, and changes no result.
	Sessions *SessionCache

	// Observe is told every effect at the end of Apply, in the order of the log. It may be nil. Like responses, the changes are true
	// once the batch is committed.
	Observe func(Change)

	// Mismatch makes the payload of an EpochMismatch for an operation that somebody waits for; nil: the shard's descriptor.
	// It is asked for the response alone, which is no part of the state.
	Mismatch func(op *wire.Op) []byte
}

// New returns the machine of a shard that stands at st under descriptor d, both as loaded from the engine.
func New(e *engine.Engine, d *base.Descriptor, st engine.AppliedState) *Machine {
	return &Machine{engine: e, desc: d, state: st, removed: st.Timestamp}
}

// Removed returns a timestamp above which no row of the shard was removed. It is no part of the state: a new machine knows
// less than an old one.
func (m *Machine) Removed() uint64 { return m.removed }

// Timestamp returns Applied().Timestamp.
func (m *Machine) Timestamp() uint64 { return m.state.Timestamp }

// Applied returns the state after the last call. It is in the engine once that call's batch is committed. Its Conf must
// not be changed.
func (m *Machine) Applied() engine.AppliedState { return m.state }

// Descriptor returns the descriptor that operations are checked against. It must not be changed.
func (m *Machine) Descriptor() *base.Descriptor { return m.desc }

// ApplyConfState adds the outcome of the conf change entry at index to b: the configuration that raft's ApplyConfChange
// returned, the descriptor if it changed (nil: it did not), and the AppliedState. A conf change that was refused (R8)
// passes a nil conf and a nil d and only advances the index. d must keep the shard, its range and its Epoch.Version:
// changes of the range are boundary commands. An error means that the replica must be faulted; b must be dropped.
func (m *Machine) ApplyConfState(
	b *engine.Batch, index, term uint64, conf *raftpb.ConfState, d *base.Descriptor,
) error {
	if m.broken != nil {
		return m.broken
	}
	if err := m.checkNext(index, term); err != nil {
		return m.fault(err)
	}
	if d != nil {
		if err := m.checkDescriptor(d); err != nil {
			return m.fault(fmt.Errorf("conf change at %d: %w", index, err))
		}
		m.desc = d
		b.SetDescriptor(d)
	}
	if conf != nil {
		m.state.Conf = *conf
	}
	m.state.Index, m.state.Term = index, term
	b.SetApplied(m.desc.Shard, &m.state)
	return nil
}

// ApplyBoundary adds the outcome of the boundary entry at index to b: the descriptor and the AppliedState after it, of
// which Index and Term are filled in. A command that was refused passes nil for both and only advances the index. d must
// keep the shard and its start, as a shard does for lifetime, and must not be older. An error means that the replica must be
// faulted; b must be dropped.
func (m *Machine) ApplyBoundary(
	b *engine.Batch, index, term uint64, st *engine.AppliedState, d *base.Descriptor,
) error {
	if m.broken != nil {
		return m.broken
	}
	if err := m.checkNext(index, term); err != nil {
		return m.fault(err)
	}
	merged := d != nil && string(d.End) > string(m.desc.End)
	if d != nil {
		old := m.desc
		if d.Shard != old.Shard || string(d.Start) != string(old.Start) || old.Epoch.Newer(d.Epoch) {
			return m.fault(fmt.Errorf("boundary entry %d: descriptor %s cannot follow %s", index, d, old))
		}
		m.desc = d
		b.SetDescriptor(d)
	}
	if st != nil {
		if st.Timestamp < m.state.Timestamp {
			return m.fault(fmt.Errorf("boundary entry %d: the version timestamp decreases from "+
				"%d to %d", index, m.state.Timestamp, st.Timestamp))
		}
		if merged {
			m.skips = nil // the other shard may have had those timestamps
		} else if term != m.writeTerm && st.Timestamp > m.state.Timestamp {
			m.noteSkip(st.Timestamp)
			m.writeTerm = term
		}
		m.state = *st
		m.removed, m.cacheID = st.Timestamp, 0 // a merge brings the history and the sessions of another shard
	}
	m.state.Index, m.state.Term = index, term
	b.SetApplied(m.desc.Shard, &m.state)
	return nil
}

// checkDescriptor refuses a descriptor that changes more than the membership.
func (m *Machine) checkDescriptor(d *base.Descriptor) error {
	old := m.desc
	switch {
	case d.Shard != old.Shard || d.Epoch.Version != old.Epoch.Version,
		string(d.Start) != string(old.Start), string(d.End) != string(old.End):
		return fmt.Errorf("descriptor %s changes more than the membership of %s", d, old)
	case d.Epoch.ConfVer < old.Epoch.ConfVer || d.NextReplicaID < old.NextReplicaID:
		return fmt.Errorf("descriptor %s (next replica %d) is older than %s (next replica %d)",
			d, d.NextReplicaID, old, old.NextReplicaID)
	}
	return d.Validate()
}

// checkNext holds the log together: the next entry is the one after the applied one, and terms never fall.
func (m *Machine) checkNext(index, term uint64) error {
	if index != m.state.Index+1 || term < m.state.Term {
		return fmt.Errorf("entry %d of term %d does not follow applied entry %d of term %d",
			index, term, m.state.Index, m.state.Term)
	}
	return nil
}

// fault makes the first error permanent.
func (m *Machine) fault(err error) error {
	m.broken = fmt.Errorf("apply %s: %w", m.desc.Shard, err)
	return m.broken
}
