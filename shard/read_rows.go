package shard

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/changelog"
	"github.com/shardd/shardd/shard/internal/isolation"
	"github.com/shardd/shardd/shard/internal/sweep"
)

// Reading rows. Every get and page passes the replica's isolation.Gate, and reads the present rows. A read at a version is done then,
// unless something has changed above that version. Only in that case does it read the history.

// maxScanBytes is the most that a client may ask for in one page, keys and values.
const maxScanBytes = 4 << 20

// These bound a page if the client does not.
const defaultScanRows, defaultScanBytes = 1000, 64 << 10

// Read appends the whole encoded response of a Get or Scan to buf. It reads what is applied here. For a linearizable
// read, ReadIndex must have completed with OK before. After a response with wire.FlagLocked, AwaitLocks says when to
// read again. A page that has reached the limit of its work may have no rows, and names the key at which to continue.
func (s *Store) Read(op *wire.Op, buf []byte) []byte {
	if op.Past == wire.Timestamp {
		return appendResponse(buf, op, 0, s.timestamp(op))
	}
	if op.AsksFormerReplica() {
		return s.readDeparted(op, buf)
	}
	r := s.replicas.serving(op.Shard)
	if r == nil {
		return appendResponse(buf, op, 0, s.absentFor(op))
	}
	if why, bad := r.faultReason(); bad {
		return appendResponse(buf, op, 0, textResponse(wire.Failed, why))
	}
	if err := op.Validate(); err != nil {
		return appendResponse(buf, op, 0, textResponse(wire.Invalid, err.Error()))
	}
	if !op.Code.IsRead() {
		return appendResponse(buf, op, 0, textResponse(wire.Invalid, fmt.Sprintf("%s is not a read", op.Code)))
	}
	if refusal, refused := s.refuseSummary(op); refused {
		return appendResponse(buf, op, 0, refusal)
	}
	if op.Summary == wire.OpEstimate {
		epoch := r.desc.Load().Epoch.Version
		return appendResponse(buf, op, epoch, s.estimate(r, op, epoch))
	}
	if op.Code == wire.OpScan && !op.ReadsPage() {
		resp := s.probe(r, op)
		return appendResponse(buf, op, r.desc.Load().Epoch.Version, resp)
	}
	at, t := len(buf), r.beginRead()
	buf = s.readRows(r, op, buf)
	r.endRead(t, op, buf[at:])
	return buf
}

// ReadNow is ReadIndex and Read in one, for a Get at a leader whose lease holds and that has applied everything that it
// knows to be committed. It needs no message, no sync and no other goroutine. If these conditions do not hold, it
// returns buf unchanged and false, and the caller has to use ReadIndex. op must be valid, and now a clock value from
// before this call. It is safe for concurrent use.
//
// The order of the steps matters (V5, V6): the commit index is compared with the applied one, the view is opened,
// descriptor and freeze are checked, and the lease is checked again by a clock that is read after all of this. That
// last check notices a pause at any point before.
func (s *Store) ReadNow(op *wire.Op, buf []byte, now time.Duration) ([]byte, bool) {
	if op.Past == wire.Timestamp {
		if resp := s.timestamp(op); resp.Code == wire.OK {
			return appendResponse(buf, op, 0, resp), true
		}
		return buf, false
	}
	if op.Code != wire.OpGet || s.live == nil {
		return buf, false
	}
	r := s.replicas.serving(op.Shard)
	if r == nil {
		return buf, false
	}
	l := r.leaseAt(now)
	if l == nil || r.applied.Load() < max(r.commit.Load(), l.first) || r.faulted.Load() != nil {
		return buf, false
	}
	at := len(buf)
	t := r.beginRead()
	out := s.readRows(r, op, buf)
	if !r.stillHolds(l.term) || wire.IsLocked(out[at:]) {
		return out[:at], false
	}
	if op.MaxAge > 0 {
		r.followerReads.noteLeased(r, r.applied.Load(), time.Duration(op.MaxAge)*time.Millisecond, now)
	}
	r.endRead(t, op, out[at:])
	s.leaseReads.Add(1)
	return out, true
}

// beginRead counts a read, and times it if it is sampled.
func (r *replica) beginRead() timed {
	r.store.changes.mark(r)
	if !r.load.CountRead() {
		return timed{}
	}
	return timed{start: r.store.clock.Boot()}
}

// endRead counts a read. response is the whole encoded response.
func (r *replica) endRead(t timed, op *wire.Op, response []byte) {
	l := &r.load
	l.CountResponse(len(response))
	if t.start == 0 {
		return
	}
	now := r.store.clock.Boot()
	l.CountReadTime(now - t.start)
	if l.UpdateDue(now) {
		r.store.foldLoad(r, now)
	}
	if sm := l.Sampler(); sm != nil {
		sm.Read(op, response, now)
	}
}

func appendResponse(buf []byte, op *wire.Op, version uint64, resp wire.Response) []byte {
	resp.Req, resp.Version = op.Req, version
	return resp.Append(buf)
}

// found is what a read has found in its view.
type found struct {
	wire.Response        // without its payload
	out           []byte // ends with that payload, from start on
	start         int
	next          []byte // of a page; see wire.Response.Page
	newest        uint64 // version of its rows
	due           dueRows
	err           error
}

// readRows appends the response to a valid Get or page.
func (s *Store) readRows(r *replica, op *wire.Op, buf []byte) []byte {
	at, epoch := len(buf), r.desc.Load().Epoch.Version
	f := found{out: append(buf, make([]byte, wire.ResponseHeaderSize)...), start: at + wire.ResponseHeaderSize}
	if refusal, ok := s.find(r, op, epoch, &f); !ok {
		return appendResponse(f.out[:at], op, r.desc.Load().Epoch.Version, refusal)
	}
	f.Req, f.Version = op.Req, epoch
	f.Flags |= r.standbyFlag(op)
	f.AppendHeader(f.out[:at], len(f.out)-f.start) // written over the space that was reserved for it
	return f.out
}

// find takes a read through the gate, in the order that isolation.Gate explains. It fills f, or returns the refusal.
func (s *Store) find(r *replica, op *wire.Op, epoch uint64, f *found) (refusal wire.Response, ok bool) {
	if op.Past != wire.Present && op.Past != wire.PastRead && !s.Trusts(op.At) {
		return isolation.NeedsEntry(op.Began), false
	}
	var timestamps wire.Timestamps
	if op.Flags&wire.FlagTimestamps != 0 && !op.Past.IsVersioned() {
		timestamps.Before = r.isolation.Before(op)
	}
	var gate isolation.Gate
	if refusal, ok = r.isolation.Enter(&gate, op); !ok {
		return refusal, false
	}
	var opening wire.Opening
	if op.Opens && !op.MeetsKeyspaceRoot() { // the rows of keyspaces have a history only after a probe
		opening = gate.Opening()
	}
	restoring := r.restoring.Load()
	if op.Code == wire.OpGet { // the look-up is its own view
		h, out, _, err := s.engine.Get(op.Key, f.out)
		gate.Opened()
		f.out, f.err = out, err
		f.endRow(op, h, s.clock)
	} else if it, err := s.engine.NewPage(op.Key, op.Value, op.Flags&wire.FlagReverse != 0, s.pageWork(op)); err != nil {
		return textResponse(wire.Failed, "open view: "+err.Error()), false
	} else {
		gate.Opened()
		s.readPage(op, it, f)
	}
	if refusal, ok = r.checkView(op, epoch, f.err); !ok {
		return refusal, false
	}
	if r.hidesResult(op, f, restoring) {
		return textResponse(wire.Invalid, wire.RestoringText), false
	}
	if !gate.Free() {
		if refusal, ok = gate.Check(f.span(op), f.newest); !ok && op.Past == wire.Recheck {
			return wire.Response{Code: wire.ConditionFailed}, false
		} else if !ok {
			return refusal, false
		}
	}
	if row := &gate.Committed; row.Version != 0 {
		f.out = append(f.out[:f.start], row.Value...)
		f.endRow(op, engine.ValueHeader{Version: row.Version}, s.clock)
	}
	if f.due.steps != nil {
		return f.due.response(), false
	}
	if opening.Version != 0 && max(f.newest, r.removed.Load()) <= opening.Version && gate.Clear(op.Span()) {
		f.out, f.Lag = opening.Append(f.out), wire.AgeOf(0)
		if limit, _ := wire.SplitScanArg(op.Arg); limit == 0 && f.Flags&wire.FlagMore != 0 { // a second page will follow
			version := opening.Version
			s.feeds.log.Begin(func() uint64 { return version })
		}
	}
	if op.Flags&wire.FlagTimestamps == 0 && !op.Past.IsVersioned() {
		return refusal, true
	}

	removed := r.removedFrom(op, f)
	if !op.Past.IsVersioned() {
		timestamps.Removed = removed
	} else if changed := max(f.newest, removed); changed > gate.Version {
		if !s.readHistory(op, gate.Version, f) {
			return s.historyLost(op, gate.Version), false
		}
		if r.dataGoing.Load() { // the rows may have been pinned after their removal
			return r.notLeader(), false
		}
		if op.Code == wire.OpScan && !gate.Free() { // without the newer rows, the page may reach further keys
			if refusal, ok = gate.Check(f.span(op), f.newest); !ok {
				return refusal, false
			}
		}
		timestamps = wire.Timestamps{Before: gate.Version, Removed: min(r.removedFrom(op, f), gate.Version)}
	} else {
		timestamps = wire.Timestamps{Before: gate.Version, Removed: removed}
		if !gate.Outdated && op.Past != wire.PastRead {
			f.Lag = wire.AgeOf(0)
		}
		if f.Lag != 0 && gate.Committed.Version == 0 {
			f.Lag = wire.AgeOf(s.feeds.log.Age(op.Span(), changed))
		}
	}
	if op.Flags&wire.FlagTimestamps != 0 {
		f.out = timestamps.Append(f.out)
		if op.Code == wire.OpGet && r.isolation.Contended(op.Key) {
			f.Flags = wire.FlagContended
		}
		if op.Past == wire.ReadAt && !r.isolation.Ordered(gate.Version) {
			f.Flags |= wire.FlagUnordered
		}
	}
	return refusal, true
}

// checkView makes the checks of rule V6, which follow the opening of a view. epoch is the descriptor's from before, and err the result of
// reading the view. So a range that was given away before the view was opened is refused.
func (r *replica) checkView(op *wire.Op, epoch uint64, err error) (refusal wire.Response, ok bool) {
	switch {
	case r.dataGoing.Load(): // the view may have found the data gone or replaced
		return r.notLeader(), false
	case r.frozen.Load() != nil: // the left neighbour may have owned the range by then
		return r.store.merges.frozenResponse(), false
	case !r.serves(op, epoch):
		return r.mismatchOf(op), false
	case err == nil:
		return refusal, true
	}
	r.store.faults.damaged(r, err)
	return textResponse(wire.Failed, "read: "+err.Error()), false
}

// removedFrom returns a timestamp above which no row was removed that a read could have found (T9). The read has already opened its view.
func (r *replica) removedFrom(op *wire.Op, f *found) uint64 {
	removed := r.removed.Load()
	hasRow := op.Code == wire.OpGet && f.Code == wire.OK // its version shows by itself whether the row was removed
	switch {
	case hasRow && op.Past.IsVersioned():
		return 0
	case hasRow, removed == 0, !changelog.Keeps(r.desc.Load()):
		return removed
	}
	return min(removed, r.store.feeds.log.Removed(f.span(op)))
}

// historyLost is the response to a read whose rows have changed and are no longer kept (T13).
func (s *Store) historyLost(op *wire.Op, version uint64) wire.Response {
	if op.Past == wire.ReadLatest { // a write has just overtaken it, and a later version will do
		return wire.Response{Code: wire.Busy, Arg: 1, Payload: []byte("the rows keep changing")}
	}
	cause := s.feeds.log.Cause(op.Span(), version, isReverse(op))
	s.feeds.lost[cause].Inc()
	return wire.Response{Code: wire.ConditionFailed, Arg: uint64(cause)}
}

// readDeparted appends the response to a read of the past of keys that the store has given up.
func (s *Store) readDeparted(op *wire.Op, buf []byte) []byte {
	departed := func() bool { return s.feeds.log.Departed(op.Span(), op.At, isReverse(op)) }
	if op.Validate() != nil || !departed() {
		return appendResponse(buf, op, 0, wire.Response{Code: wire.ConditionFailed})
	}
	at := len(buf)
	f := found{out: append(buf, make([]byte, wire.ResponseHeaderSize)...), start: at + wire.ResponseHeaderSize}
	// The departure is forgotten with the last pin that has the rows. A later pin would show them as absent.
	if !s.readHistory(op, op.At, &f) || !departed() {
		return appendResponse(f.out[:at], op, 0, s.historyLost(op, op.At))
	}
	if op.Flags&wire.FlagTimestamps != 0 {
		f.out = wire.Timestamps{Before: op.At, Removed: op.At}.Append(f.out)
	}
	f.Req = op.Req
	f.AppendHeader(f.out[:at], len(f.out)-f.start)
	return f.out
}

func isReverse(op *wire.Op) bool { return op.Code == wire.OpScan && op.Flags&wire.FlagReverse != 0 }

// readHistory replaces f by the rows at a version, and reports whether the store still has them. A failure does not fault the replica,
// which may no longer use the damaged file.
func (s *Store) readHistory(op *wire.Op, version uint64, f *found) bool {
	if op.Key[0] == base.SpaceSystem { // the pins have these rows, but the window lacks their changes
		return false
	}
	work := s.pageWork(op)
	if op.Code == wire.OpGet {
		work = engine.Work{Keys: math.MaxInt}
	}
	rows := s.feeds.log.Rows(op.Span(), version, isReverse(op), work)
	if rows == nil {
		return false
	}
	*f = found{out: f.out[:f.start], start: f.start}
	if op.Past == wire.ReadAt { // the router knows which rows had expired in its state
		past := *op
		past.Past, op = wire.PastRead, &past
	}
	if op.Code == wire.OpScan {
		s.readPage(op, rows, f)
		return f.err == nil
	}
	var h engine.ValueHeader
	if rows.Valid() {
		h, f.out = rows.Header(), append(f.out, rows.Value()...)
	}
	f.endRow(op, h, s.clock)
	return rows.Close() == nil && h.Version <= version
}

// endRow completes a get whose value, if it has found a row, is in f.out.
func (f *found) endRow(op *wire.Op, h engine.ValueHeader, c clock.Clock) {
	f.Code, f.Arg, f.newest, f.due = wire.OK, h.Version, h.Version, dueRows{clock: c}
	if h.Version == 0 {
		f.Code = wire.NotFound
	}
	if h.Expiry != 0 {
		f.due.add(op, op.Key, h.Expiry)
	}
	if op.Past == wire.Recheck {
		f.out = f.out[:f.start]
	}
	if op.Flags&wire.FlagExpiry != 0 {
		f.out = binary.BigEndian.AppendUint64(f.out, h.Expiry)
	}
}

// cursor iterates over the present rows or those of the history; see engine.Iter.
type cursor interface {
	Valid() bool
	Next() bool
	Key() []byte
	Header() engine.ValueHeader
	Value() []byte
	StoppedAt() (at []byte, stopped bool)
	Err() error
	Close() error
}

// readPage reads the page of a scan into f, and closes the cursor.
func (s *Store) readPage(op *wire.Op, it cursor, f *found) {
	rows, size := wire.SplitScanArg(op.Arg)
	page := pageBounds{
		rows: cmp.Or(int(rows), defaultScanRows), size: cmp.Or(int(min(size, maxScanBytes)), defaultScanBytes),
		keysOnly: op.Flags&wire.FlagKeysOnly != 0,
		due:      dueRows{clock: s.clock},
	}
	var out, next []byte
	var more bool
	var err error
	if op.Summary == wire.OpCount {
		out, more, next, err = page.talliesOf(op, it, f.out)
	} else {
		out, more, next, err = page.rowsOf(op, it, f.out)
	}
	f.out, f.newest, f.due = append(out, next...), page.newest, page.due
	f.next = f.out[len(out):]
	f.err = cmp.Or(err, it.Close())
	if more {
		f.Flags = wire.FlagMore
	}
	if len(next) > 0 {
		f.Flags, f.Arg = f.Flags|wire.FlagNext, uint64(len(next))
	}
}

// span returns the keys that the result speaks of.
func (f *found) span(op *wire.Op) wire.Span {
	if f.Flags&wire.FlagMore == 0 || len(f.out) == f.start { // a capped page may be empty
		return op.Span()
	}
	last := wire.Row{Key: f.next}
	for rows := f.out[f.start:]; len(f.next) == 0 && len(rows) > 0; {
		rows, _ = wire.DecodeRow(rows, &last) // encoded here
	}
	if op.Flags&wire.FlagReverse != 0 {
		return wire.Span{Start: last.Key, End: op.Value}
	}
	return wire.Span{Start: op.Key, End: wire.SpanOf(last.Key).End}
}

// rowsOf encodes one page. more reports whether a limit has ended it. If that was the limit of its work, next is the key at which to go on.
func (p *pageBounds) rowsOf(op *wire.Op, it cursor, buf []byte) (out []byte, more bool, next []byte, err error) {
	for used := 0; it.Valid(); it.Next() {
		if p.rows == 0 || len(p.due.steps) >= sweep.ExpireBytes {
			return buf, true, nil, nil
		}
		h := it.Header()
		if h.Expiry != 0 && p.due.add(op, it.Key(), h.Expiry) {
			continue
		}
		row := wire.Row{Key: it.Key(), Version: h.Version}
		if op.Flags&wire.FlagExpiry != 0 {
			row.Expiry = h.Expiry
		}
		if !p.keysOnly {
			row.Value = it.Value()
		}
		n := row.Size() // with its header, or a page of many short keys would outgrow a response
		if (used > 0 || op.Capped) && used+n > p.size {
			return buf, true, nil, nil
		}
		buf = row.Append(buf)
		used += n
		p.rows--
		p.newest = max(p.newest, h.Version)
	}
	if at, stopped := it.StoppedAt(); stopped {
		return buf, true, at, nil
	}
	return buf, false, nil, it.Err()
}

// pageBounds bound one page.
type pageBounds struct {
	rows, size int
	keysOnly   bool
	due        dueRows // if it has any, the page is void
	newest     uint64  // version of its rows
}
