package changelog

import (
	"bytes"
	"cmp"
	"iter"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// These are about the memory of a record, a zone and a pin beside their keys and values.
	oldRowOverhead = 160
	zoneOverhead   = 320
	pinOverhead    = 96
	undoSweep      = time.Second
)

// Undo keeps the rows that writes replace, for the ranges in which somebody reads the past.
//
// A reader announces its range first, which makes the range a zone. From then on, apply reads each row of the zone before it
// replaces the row. The row of a key at a version is in the first record of that key above the version. If there is no such record,
// it is the stored row. Writes outside the zones pay nothing, and the engine keeps no old files.
//
// A record is dropped after wire.ProbeKeeps, or earlier for lack of memory. That raises the floor of its zone. A reader that takes
// longer pins its version, which keeps one record for each key that has changed since.
//
// INVARIANT(undo): a zone has a record of every change above its floor. For each of its pins, it has a record of the first change
// of each key above the pin. TestUndoReturnsTheTruthOrNothing tests this.
//
// Zones belong to keys and not to replicas, so they outlast splits, merges and elections. Undo is safe for concurrent use.
type Undo struct {
	limit  int64
	engine *engine.Engine
	active atomic.Bool // there are zones

	mu struct {
		sync.Mutex
		zones   *btree.BTreeG[zoneAt] // disjoint
		records *btree.BTreeG[*OldRow]
		young   []*OldRow // the oldest first
		pinned  []*OldRow // those that only pins keep

		zoneBytes, youngBytes, pinnedBytes int64
		timer                              *time.Timer
	}
}

// OldRow is the record of one change. Its row has version 0 if the key was absent. It is immutable.
type OldRow struct {
	wire.Row
	until uint64 // the version of the change
	added time.Time
}

func (o *OldRow) size() int64 { return int64(oldRowOverhead + len(o.Key) + cap(o.Value)) }

// zoneAt is a zone under its start, so that a look-up allocates nothing.
type zoneAt struct {
	start []byte
	*zone
}

type zone struct {
	wire.Span
	floor   uint64
	expires time.Time
	pins    []pin

	// The versions of the last changes, as a ring. No other change has a version above forgotten.
	latest    [16]uint64
	changes   int
	forgotten uint64
}

type pin struct {
	wire.Span
	at      uint64
	expires time.Time
}

func (p *pin) size() int64 { return int64(pinOverhead + len(p.Start) + len(p.End)) }

func (z *zone) size() int64 {
	n := int64(zoneOverhead + len(z.Start) + len(z.End))
	for i := range z.pins {
		n += z.pins[i].size()
	}
	return n
}

// pinOf returns the pin that keeps the zone's part of a span at a version, or nil.
func (z *zone) pinOf(span wire.Span, at uint64) *pin {
	span, _ = span.Within(z.Start, z.End)
	for i := range z.pins {
		if p := &z.pins[i]; p.at == at && (wire.Spans{p.Span}).Covers(span) {
			return p
		}
	}
	return nil
}

// NewUndo returns an Undo of at most limit bytes for the rows of an engine.
func NewUndo(limit int64, e *engine.Engine) *Undo {
	u := &Undo{limit: limit, engine: e}
	u.mu.zones = btree.NewG(16, func(a, b zoneAt) bool { return bytes.Compare(a.start, b.start) < 0 })
	u.mu.records = btree.NewG(16, func(a, b *OldRow) bool {
		return cmp.Or(bytes.Compare(a.Key, b.Key), cmp.Compare(a.until, b.until)) < 0
	})
	return u
}

// Bytes returns the memory in use.
func (u *Undo) Bytes() int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.bytesLocked()
}

func (u *Undo) bytesLocked() int64 { return u.mu.zoneBytes + u.mu.youngBytes + u.mu.pinnedBytes }

func (u *Undo) zoneOfLocked(key []byte) (found *zone) {
	u.mu.zones.DescendLessOrEqual(zoneAt{start: key}, func(z zoneAt) bool {
		if z.Contains(key) {
			found = z.zone
		}
		return false
	})
	return found
}

// zonesLocked iterates in key order over the zones that have keys of a span.
func (u *Undo) zonesLocked(span wire.Span) iter.Seq[*zone] {
	return func(yield func(*zone) bool) {
		if z := u.zoneOfLocked(span.Start); z != nil {
			span.Start = z.Start
		}
		u.mu.zones.AscendRange(zoneAt{start: span.Start}, zoneAt{start: span.End}, func(z zoneAt) bool { return yield(z.zone) })
	}
}

func (u *Undo) addZoneLocked(z *zone) {
	z.Span = cloneSpan(z.Span)
	u.mu.zones.ReplaceOrInsert(zoneAt{z.Start, z})
	u.mu.zoneBytes += z.size()
}

func cloneSpan(s wire.Span) wire.Span {
	return wire.Span{Start: bytes.Clone(s.Start), End: bytes.Clone(s.End)}
}

// divideLocked ends a zone at a shard's boundary, because the versions of two shards drift apart.
func (u *Undo) divideLocked(key []byte) {
	left := u.zoneOfLocked(key)
	if left == nil || bytes.Equal(left.Start, key) {
		return
	}
	right := *left
	right.Start = key
	right.pins = slices.Clone(left.pins)
	u.addZoneLocked(&right)
	left.End = right.Start
}

// Keep records the changes of a span within a shard for wire.ProbeKeeps. announced must be at least the version of each change for
// which Record has been called. Keep returns a version from which on the span can be read, and at most the lowest version of a change
// above after. ok is false if there is no memory for the span.
func (u *Undo) Keep(span, shard wire.Span, announced *atomic.Uint64, after uint64) (floor, next uint64, ok bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	defer u.trimLocked()
	if !u.active.Swap(true) {
		u.mu.timer = time.AfterFunc(undoSweep, u.sweep)
	}
	u.divideLocked(shard.Start)
	u.divideLocked(shard.End)
	next = wire.NoChange
	expires := time.Now().Add(wire.ProbeKeeps)
	for at := span.Start; span.Contains(at); {
		z := u.zoneOfLocked(at)
		if z == nil {
			if u.mu.zoneBytes > u.limit/2 {
				return 0, 0, false
			}
			// A call of Record that has missed this zone has announced its versions before.
			z = &zone{Span: u.gapLocked(at, span.End, shard.End), floor: announced.Load()}
			z.forgotten = z.floor
			u.addZoneLocked(z)
		}
		z.expires = expires
		floor = max(floor, z.floor)
		next = min(next, z.next(after))
		at = z.End
	}
	return floor, next, true
}

// gapLocked returns the span of a new zone. If there are many zones, it reaches as far as it can, to serve later readers too.
func (u *Undo) gapLocked(start, end, shardEnd []byte) wire.Span {
	if u.mu.zoneBytes > u.limit/8 {
		end = shardEnd
	}
	for z := range u.zonesLocked(wire.Span{Start: start, End: end}) {
		return wire.Span{Start: start, End: z.Start}
	}
	return wire.Span{Start: start, End: end}
}

// next returns at most the lowest version of a change above after.
func (z *zone) next(after uint64) uint64 {
	if z.forgotten > after {
		return after + 1
	}
	next := uint64(wire.NoChange)
	for _, v := range &z.latest {
		if v > after {
			next = min(next, v)
		}
	}
	return next
}

// Pin keeps a span readable at a version for wire.RenewalKeeps, as far as it still is readable and there is memory.
func (u *Undo) Pin(span wire.Span, at uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	expires := time.Now().Add(wire.RenewalKeeps)
	for z := range u.zonesLocked(span) {
		if p := z.pinOf(span, at); p != nil {
			p.expires = expires
		} else if at >= z.floor && u.mu.zoneBytes <= u.limit/2 {
			added := pin{cloneSpan(span), at, expires}
			z.pins = append(z.pins, added)
			u.mu.zoneBytes += added.size()
		}
	}
	u.trimLocked()
}

// Skip records that a span has reached a version by changes that were not recorded.
func (u *Undo) Skip(span wire.Span, version uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for z := range u.zonesLocked(span) {
		z.floor = max(z.floor, version)
		z.forgotten = max(z.forgotten, version)
		z.pins = nil
	}
}

// Wants reports whether a zone has keys of a span.
func (u *Undo) Wants(span wire.Span) bool {
	if !u.active.Load() {
		return false
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	for range u.zonesLocked(span) {
		return true
	}
	return false
}

// Record keeps the rows that some changes of one shard replace. It must be called before the changes are committed. If it cannot read
// the rows, or they are too large, the readers of these rows lose their history.
func (u *Undo) Record(events []feed.Event) {
	rec := recording{Undo: u, now: time.Now(), room: u.limit / 2, written: make(map[string]wire.Row)}
	complete := true
	for i := range events {
		e := &events[i]
		span := wire.Span{Start: e.Key, End: e.Value}
		if !e.IsRange() {
			span = wire.SpanOf(e.Key)
		}
		switch {
		case !complete || !u.Wants(span):
		case e.IsRange():
			complete = rec.clear(span, e.Version)
		default:
			complete = rec.change(e)
		}
		if !complete {
			u.Skip(span, e.Version)
		}
	}
}

// recording is one call of Record. Its methods report whether they have recorded everything.
type recording struct {
	*Undo
	now     time.Time
	room    int64               // bounds the work for range deletions
	written map[string]wire.Row // by earlier changes, which the engine does not have yet
}

func (r *recording) change(e *feed.Event) bool {
	old, ok := r.written[string(e.Key)]
	if !ok {
		h, value, _, err := r.engine.GetOnce(e.Key, nil)
		if err != nil {
			return false
		}
		old = wire.Row{Key: e.Key, Value: value, Version: h.Version, Expiry: h.Expiry}
	}
	r.remove(old, e.Version)
	if e.Kind == feed.Put {
		r.written[string(e.Key)] = wire.Row{Key: e.Key, Value: e.Value, Version: e.Version, Expiry: e.Expiry}
	}
	return true
}

func (r *recording) clear(span wire.Span, version uint64) bool {
	r.room -= int64(len(r.written))
	for _, row := range r.written {
		if row.Version != 0 && span.Contains(row.Key) {
			r.remove(row, version)
		}
	}
	it, err := r.engine.NewPage(span.Start, span.End, false, engine.Work{Keys: math.MaxInt})
	if err != nil {
		return false
	}
	for ; it.Valid() && r.room >= 0; it.Next() {
		r.room -= int64(oldRowOverhead + len(it.Key()) + len(it.Value()))
		if _, ok := r.written[string(it.Key())]; !ok {
			h := it.Header()
			r.remove(wire.Row{Key: it.Key(), Value: it.Value(), Version: h.Version, Expiry: h.Expiry}, version)
		}
	}
	return it.Close() == nil && r.room >= 0
}

// remove records that a row has lasted until a version. It copies the row.
func (r *recording) remove(row wire.Row, version uint64) {
	row.Key = bytes.Clone(row.Key)
	row.Value = bytes.Clone(row.Value)
	r.written[string(row.Key)] = wire.Row{Key: row.Key}
	old := &OldRow{Row: row, until: version, added: r.now}

	r.mu.Lock()
	defer r.mu.Unlock()
	z := r.zoneOfLocked(row.Key)
	if z == nil || r.mu.records.Has(old) { // a batch may write a key twice
		return
	}
	slot := &z.latest[z.changes%len(z.latest)]
	z.forgotten = max(z.forgotten, *slot)
	*slot = version
	z.changes++
	r.mu.records.ReplaceOrInsert(old)
	r.mu.young = append(r.mu.young, old)
	r.mu.youngBytes += old.size()
	r.trimLocked()
}

// trimLocked restores the limit. Pins leave a quarter of it to the young records, so that a long reader cannot fail all short ones.
func (u *Undo) trimLocked() {
	for u.bytesLocked() > u.limit && len(u.mu.young)+len(u.mu.pinned) > 0 {
		if len(u.mu.pinned) == 0 || u.mu.youngBytes > u.limit/4 {
			u.ageLocked()
			continue
		}
		old := takeFirst(&u.mu.pinned)
		if z := u.zoneOfLocked(old.Key); z != nil {
			z.pins = slices.DeleteFunc(z.pins, func(p pin) bool { return p.at < old.until && p.Contains(old.Key) })
		}
		u.mu.records.Delete(old)
		u.mu.pinnedBytes -= old.size()
	}
}

func takeFirst(queue *[]*OldRow) *OldRow {
	first := (*queue)[0]
	(*queue)[0] = nil
	*queue = (*queue)[1:]
	return first
}

// ageLocked drops the oldest young record, unless a pin needs it.
func (u *Undo) ageLocked() {
	old := takeFirst(&u.mu.young)
	u.mu.youngBytes -= old.size()
	if z := u.zoneOfLocked(old.Key); z != nil {
		z.floor = max(z.floor, old.until)
		if u.neededLocked(z, old) {
			u.mu.pinned = append(u.mu.pinned, old)
			u.mu.pinnedBytes += old.size()
			return
		}
	}
	u.mu.records.Delete(old)
}

func (u *Undo) neededLocked(z *zone, old *OldRow) bool {
	if len(z.pins) == 0 {
		return false
	}
	var since uint64 // the version of the key's previous record
	u.mu.records.DescendLessOrEqual(old, func(o *OldRow) bool {
		if o != old && bytes.Equal(o.Key, old.Key) {
			since = o.until
		}
		return o == old
	})
	return slices.ContainsFunc(z.pins, func(p pin) bool { return since <= p.at && p.at < old.until && p.Contains(old.Key) })
}

// sweep runs at intervals while there are zones.
func (u *Undo) sweep() {
	now := time.Now()
	for u.dropOld(now) {
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	var ended []zoneAt
	u.mu.zoneBytes = 0
	u.mu.zones.Ascend(func(z zoneAt) bool {
		z.pins = slices.DeleteFunc(z.pins, func(p pin) bool { return now.After(p.expires) })
		if len(z.pins) == 0 && now.After(z.expires) {
			ended = append(ended, z)
		} else {
			u.mu.zoneBytes += z.size()
		}
		return true
	})
	for _, z := range ended {
		u.mu.zones.Delete(z)
	}
	if u.mu.zones.Len() > 0 {
		u.mu.timer.Reset(undoSweep)
		return
	}
	u.active.Store(false)
	u.mu.records.Clear(false)
	u.mu.young, u.mu.youngBytes = nil, 0
	u.mu.pinned, u.mu.pinnedBytes = nil, 0
}

// dropOld drops one record that nobody needs any more, and reports whether there was one. Apply can take the lock between two calls.
func (u *Undo) dropOld(now time.Time) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.mu.young) > 0 && now.Sub(u.mu.young[0].added) > wire.ProbeKeeps {
		u.ageLocked()
		return true
	}
	if len(u.mu.pinned) == 0 {
		return false
	}
	old := u.mu.pinned[0]
	if z := u.zoneOfLocked(old.Key); z != nil && u.neededLocked(z, old) {
		return false
	}
	u.mu.records.Delete(takeFirst(&u.mu.pinned))
	u.mu.pinnedBytes -= old.size()
	return true
}

// Rows returns the rows at a version of those keys of a span that have changed since, in key order or in reverse. The caller must
// open its view of the engine first. If ok is false, the history is incomplete and there are no rows.
func (u *Undo) Rows(span wire.Span, at uint64, reverse bool) (rows iter.Seq[*OldRow], ok bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for key := span.Start; span.Contains(key); {
		z := u.zoneOfLocked(key)
		if z == nil || (at < z.floor && z.pinOf(span, at) == nil) {
			return func(func(*OldRow) bool) {}, false
		}
		key = z.End
	}
	records := u.mu.records.Clone() // copy on write, so that apply does not wait for the reader
	return func(yield func(*OldRow) bool) {
		var first *OldRow // of the key at hand
		more := true
		visit := func(o *OldRow) bool {
			if first != nil && !bytes.Equal(first.Key, o.Key) {
				more = yield(first)
				first = nil
			}
			if o.until > at && (first == nil || o.until < first.until) {
				first = o
			}
			return more
		}
		lo, hi := &OldRow{Row: wire.Row{Key: span.Start}}, &OldRow{Row: wire.Row{Key: span.End}}
		if reverse {
			records.DescendRange(hi, lo, visit)
		} else {
			records.AscendRange(lo, hi, visit)
		}
		if more && first != nil {
			yield(first)
		}
	}, true
}
