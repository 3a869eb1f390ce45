package shard

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Reads of the past (docs/design/atomic.md#reading-the-past). Probe: the leader starts to keep the rows that writes replace, waits
// for the batches that hold locks now, and says how far its writes have come. Read: a replica returns the rows at a settled version.
// Those can never change, so it needs neither a lease nor a lock. Renew: it keeps that version for longer. Nothing is logged. After
// a crash, only the rows that have not changed can be read.

// watermark returns the highest version up to stamp that lies below all open batches. The caller has taken stamp from the applied
// state before. A prepared participant may commit with any version from its own on (N2).
func (r *replica) watermark(stamp uint64, open func(*apply.Part) bool) uint64 {
	for t := r.locks.Load().published(); t != nil; t = t.next.Load() {
		for _, p := range t.parts.Locked() {
			if p.Version <= stamp && open(p) {
				stamp = p.Version - 1
			}
		}
	}
	return stamp
}

// settled returns the highest version up to stamp for which all writes of a span are applied.
func (r *replica) settled(stamp uint64, span wire.Span) uint64 {
	return r.watermark(stamp, func(p *apply.Part) bool { return p.Locks.Writes.Meets(wire.Spans{span}) })
}

// lag returns the wire.Lag for a read that has seen stamp (T11).
func (r *replica) lag(stamp uint64) wire.Lag {
	if !r.store.cfg.Gate.Allows(clusterversion.V6) {
		return 0
	}
	undecided := func(p *apply.Part) bool { return len(p.Locks.Writes) > 0 && !r.locks.Load().resolves.has(p.ID) }
	return wire.LagOf(stamp, r.watermark(stamp, undecided))
}

// readPast appends the response to a valid Get or Scan with a wire.PastMode.
func (s *Store) readPast(r *replica, op *wire.Op, buf []byte) []byte {
	d, span := r.desc.Load(), op.Footprint().Reads[0]
	out := append(buf, make([]byte, wire.AnswerHeaderSize)...)
	var a wire.Answer
	var err error
	switch {
	case !s.cfg.Gate.Allows(clusterversion.V6) || !s.feeds.recent.Keeps(d):
		a = answerText(wire.Invalid, fmt.Sprintf("a read of the past at cluster version %s: %v", s.cfg.Gate.Active(), wire.ErrUnknown))
	case !r.serves(op, d.Epoch.Version):
		a = r.mismatchOf(op)
	case op.Past == wire.PastProbe:
		a = s.probe(r, op, span, wire.Span{Start: d.Start, End: d.End})
	case op.Past == wire.PastRenew:
		s.feeds.undo.Renew(span, op.Era)
	case r.settled(r.appliedState().Stamp, span) < op.At:
		a = r.notLeader() // the replica lags
	case op.Code == wire.OpGet:
		a, out, err = s.getPast(r, op, span, out)
	default:
		a, out, err = s.scanPast(r, op, span, out)
	}
	switch { // after the view (V6)
	case r.dataGoing.Load():
		a = r.notLeader()
	case r.frozen.Load() != nil:
		a = s.merges.frozenAnswer()
	case err != nil:
		s.faults.damaged(r, err)
		a = answerText(wire.Failed, "read: "+err.Error())
	case !r.serves(op, d.Epoch.Version):
		a = r.mismatchOf(op)
	}
	if a.Code != wire.OK {
		return appendAnswer(buf, op, d.Epoch.Version, a)
	}
	a.Req, a.Version = op.Req, d.Epoch.Version
	out = append(out, a.Payload...)
	a.AppendHeader(out[:len(buf)], len(out)-len(buf)-wire.AnswerHeaderSize)
	return out
}

// probe answers a wire.PastProbe (T12). If it has to wait for locks, the Arg of its response is op.Began for the next attempt.
func (s *Store) probe(r *replica, op *wire.Op, span, shard wire.Span) wire.Answer {
	r.barIntents(barForReaders)
	intents := r.locks.Load().openIntents()
	stamp := r.appliedState().Stamp
	settled := r.settled(stamp, span)
	if arrived := cmp.Or(op.Began, stamp); settled < arrived || intents.writesSince(span) {
		a := apply.Locked(nil)
		a.Arg = arrived
		return a
	}
	p, ok := s.feeds.undo.Keep(span, shard, &r.announced, op.At)
	if !ok {
		return wire.Answer{}
	}
	// The stamp is taken again, because a Resolve may have raised it before the locks were checked.
	p.High = max(p.High, r.appliedState().Stamp)
	p.Settled = settled
	return wire.Answer{Arg: uint64(s.cfg.Store), Payload: p.Encode()}
}

// historyLost is the result of a read whose rows have changed and are no longer kept (T13).
func historyLost() wire.Answer { return wire.Answer{Code: wire.ConditionFailed} }

// getPast appends the payload of a Get to buf.
func (s *Store) getPast(r *replica, op *wire.Op, span wire.Span, buf []byte) (wire.Answer, []byte, error) {
	h, out, found, err := s.engine.Get(op.Key, buf)
	if !found || h.Version > op.At {
		changed, stored, complete := s.feeds.undo.Rows(span, op.Era, op.At, false)
		if stored != nil {
			kept, value, failure := stored.Get(op.Key)
			if failure != nil { // the replica is not faulted, because it may no longer use a damaged file
				return historyLost(), buf, err
			}
			h, out = kept, append(buf, value...)
		}
		for old := range changed {
			h = engine.ValueHeader{Version: old.Version, Expiry: old.Expiry}
			out = append(buf, old.Value...)
		}
		if h.Version > op.At || (!complete && r.removedWithin(span) > op.At) {
			return historyLost(), buf, err
		}
	}
	if h.Version == 0 {
		return wire.Answer{Code: wire.NotFound}, buf, err
	}
	if op.Flags&wire.FlagExpiry != 0 {
		out = binary.BigEndian.AppendUint64(out, h.Expiry)
	}
	return wire.Answer{Arg: h.Version}, out, err
}

// scanPast appends the rows of a page to buf. The page may always end early.
func (s *Store) scanPast(r *replica, op *wire.Op, span wire.Span, buf []byte) (a wire.Answer, _ []byte, _ error) {
	rows, size := wire.SplitScanArg(op.Arg)
	p := pastPage{op: op, reverse: op.Flags&wire.FlagReverse != 0, buf: buf, rows: s.pageRows(rows), size: s.pageBytes(size)}
	var err error
	if p.stored, err = s.engine.NewPage(span.Start, span.End, p.reverse, s.cfg.ScanWork); err != nil {
		return answerText(wire.Failed, "open view: "+err.Error()), buf, nil
	}
	changed, stored, complete := s.feeds.undo.Rows(span, op.Era, op.At, p.reverse)
	if stored != nil {
		_ = p.stored.Close() // none of its rows are used
		if p.stored, err = stored.NewPage(span.Start, span.End, p.reverse, s.cfg.ScanWork); err != nil {
			return historyLost(), buf, nil
		}
	}
	p.lost = !complete && r.removedWithin(span) > op.At
	for old := range changed {
		if !p.advanceTo(old.Key) || !p.add(old.Row) {
			break
		}
	}
	p.advanceTo(nil)
	switch next, cut := p.stored.Cut(); {
	case p.lost:
		a = historyLost()
	case p.full:
		a.Flags = wire.FlagMore
	case cut:
		a = wire.Answer{Flags: wire.FlagMore | wire.FlagNext, Arg: uint64(len(next)), Payload: bytes.Clone(next)}
	}
	err = p.stored.Close()
	if err != nil && stored != nil { // as in getPast
		return historyLost(), buf, nil
	}
	return a, p.buf, err
}

// pastPage merges the stored rows with those that writes have replaced.
type pastPage struct {
	op      *wire.Op
	reverse bool
	stored  *engine.Iter

	buf              []byte
	rows, size, used int
	full, lost       bool
}

// advanceTo adds the stored rows that come before a key, or all if it is nil, and skips the row of the key. It reports whether the
// page reaches the key.
func (p *pastPage) advanceTo(key []byte) bool {
	it := p.stored
	for ; it.Valid() && !p.full && !p.lost; it.Next() {
		order := bytes.Compare(it.Key(), key)
		if order == 0 {
			it.Next()
			return true
		}
		if key != nil && (order < 0) == p.reverse {
			return true
		}
		h := it.Header()
		row := wire.Row{Key: it.Key(), Version: h.Version, Expiry: h.Expiry}
		if p.op.Flags&wire.FlagKeysOnly == 0 {
			row.Value = it.Value()
		}
		p.add(row)
	}
	end, cut := it.Cut()
	visited := !cut || (bytes.Compare(key, end) > 0) == p.reverse
	return visited && !p.full && !p.lost
}

// add adds a row unless it is absent, and reports whether the page goes on.
func (p *pastPage) add(row wire.Row) bool {
	if p.op.Flags&wire.FlagKeysOnly != 0 {
		row.Value = nil
	}
	if p.op.Flags&wire.FlagExpiry == 0 {
		row.Expiry = 0
	}
	switch {
	case row.Version == 0:
	case p.rows == 0 || (p.used > 0 && p.used+row.Size() > p.size):
		p.full = true
	case row.Version > p.op.At:
		p.lost = true
	default:
		p.buf = row.Append(p.buf)
		p.used += row.Size()
		p.rows--
	}
	return !p.full && !p.lost
}
