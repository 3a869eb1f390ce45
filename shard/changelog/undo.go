package changelog

import (
	"bytes"
	"cmp"
	"errors"
	"iter"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// These are about the memory of a record, a zone and a view of the engine beside their keys and values.
	oldRowOverhead = 160
	zoneOverhead   = 320
	viewOverhead   = 2 << 10
	// maxEras bounds the views of the engine.
	maxEras   = 64
	undoSweep = time.Second
)

// Undo keeps the rows that writes replace, for the ranges in which somebody reads the past.
//
// A reader announces its range first, which makes the range a zone of the present era. From then on, apply reads each row of the
// zone before it replaces the row. The row of a key at a version is in the first record of that key above the version. If there is
// no such record, it is the stored row. Writes outside the zones pay nothing.
//
// Once the records of an era have their share of the memory, the era ends. It opens a view of the engine, which stands for the stored
// rows from then on, so it needs no further records. The next era begins without zones. A long reader thus costs a fixed amount of
// memory however much is written, and then disk space, as a read snapshot does.
//
// INVARIANT(undo): a zone has a record of every change above its floor that the stored rows of its era show.
// TestUndoReturnsTheTruthOrNothing tests this.
//
// Zones belong to keys and not to replicas, so they outlast splits, merges and elections. Undo is safe for concurrent use.
type Undo struct {
	limit     int64
	diskLimit uint64
	engine    *engine.Engine
	active    atomic.Bool // the present era has zones

	mu struct {
		sync.Mutex
		present    *era
		ended      []*era
		endedBytes int64
		timer      *time.Timer // runs while there are zones
		closed     bool
	}
}

// era is the history for the readers that began during some time.
type era struct {
	id      uint32                // never 0; it begins at random, so that it means nothing to another node or process run
	zones   *btree.BTreeG[zoneAt] // disjoint
	records *btree.BTreeG[*OldRow]

	zoneBytes, recordBytes int64
	probed, renewed        time.Time // by the last reader that has done so; a probe renews too

	view       *engine.MultiView // nil until it ends
	keptBefore uint64            // the least of Engine.KeptBytes that a sweep has seen since then
}

func newEra(id uint32) *era {
	return &era{
		id: max(id, 1), keptBefore: math.MaxUint64,
		zones: btree.NewG(16, func(a, b zoneAt) bool { return bytes.Compare(a.start, b.start) < 0 }),
		records: btree.NewG(16, func(a, b *OldRow) bool {
			return cmp.Or(bytes.Compare(a.Key, b.Key), cmp.Compare(a.until, b.until)) < 0
		}),
	}
}

func (e *era) size() int64 { return e.zoneBytes + e.recordBytes }

// neglect is higher the less likely an era still has readers. Their pauses between renewals grow with their age, so it stays below about 1
// while there are any, and falls as they get older. Most readers end before their first renewal, so an era without one starts at 2.
func (e *era) neglect(now time.Time) float64 {
	overdue := float64(now.Sub(e.renewed)) / float64(e.renewed.Sub(e.probed)+wire.FirstRenewal)
	if e.renewed.Equal(e.probed) {
		return 2 + overdue
	}
	return overdue
}

// OldRow is the record of one change. Its row has version 0 if the key was absent. It is immutable.
type OldRow struct {
	wire.Row
	until uint64 // the version of the change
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

	// The versions of the last changes, as a ring. No other change has a version above forgotten.
	latest    [16]uint64
	changes   int
	forgotten uint64
}

func (z *zone) size() int64 { return int64(zoneOverhead + len(z.Start) + len(z.End)) }

func (z *zone) keepUntil(t time.Time) {
	if t.After(z.expires) {
		z.expires = t
	}
}

// NewUndo returns an Undo for the rows of an engine. It takes at most limit bytes of memory, and each of its views keeps at most diskLimit
// bytes of obsolete files. A diskLimit of 0 means a quarter of the disk.
func NewUndo(limit int64, diskLimit uint64, e *engine.Engine) *Undo {
	u := &Undo{limit: limit, diskLimit: diskLimit, engine: e}
	u.mu.present = newEra(rand.Uint32())
	return u
}

// Close drops all rows. It must be called before the engine is closed.
func (u *Undo) Close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.mu.closed = true
	if u.mu.timer != nil {
		u.mu.timer.Stop()
	}
	u.beginEraLocked()
	u.dropLocked(func(*era) bool { return true })
}

// Bytes returns the memory in use.
func (u *Undo) Bytes() int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.bytesLocked()
}

func (u *Undo) bytesLocked() int64 { return u.mu.present.size() + u.mu.endedBytes }

func (e *era) zoneOf(key []byte) (found *zone) {
	e.zones.DescendLessOrEqual(zoneAt{start: key}, func(z zoneAt) bool {
		if z.Contains(key) {
			found = z.zone
		}
		return false
	})
	return found
}

// zonesOf iterates in key order over the zones that have keys of a span.
func (e *era) zonesOf(span wire.Span) iter.Seq[*zone] {
	return func(yield func(*zone) bool) {
		if z := e.zoneOf(span.Start); z != nil {
			span.Start = z.Start
		}
		e.zones.AscendRange(zoneAt{start: span.Start}, zoneAt{start: span.End}, func(z zoneAt) bool { return yield(z.zone) })
	}
}

func (e *era) addZone(z *zone) {
	z.Span = wire.Span{Start: bytes.Clone(z.Start), End: bytes.Clone(z.End)}
	e.zones.ReplaceOrInsert(zoneAt{z.Start, z})
	e.zoneBytes += z.size()
}

// divide ends a zone at a shard's boundary, because the versions of two shards drift apart.
func (e *era) divide(key []byte) {
	left := e.zoneOf(key)
	if left == nil || bytes.Equal(left.Start, key) {
		return
	}
	right := *left
	right.Start = key
	e.addZone(&right)
	left.End = right.Start
}

// Keep records the changes of a span within a shard for wire.ProbeKeeps. announced must be at least the version of each change for
// which Record has been called. In the result, High is a version from which on the span can be read, Next refers to after, and Settled is
// not set. Only versions that were settled before the call may be read in its era. ok is false if there is no memory for the span.
func (u *Undo) Keep(span, shard wire.Span, announced *atomic.Uint64, after uint64) (p wire.Probe, ok bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.mu.closed {
		return p, false
	}
	defer u.trimLocked()
	u.active.Store(true)
	if u.mu.timer == nil {
		u.mu.timer = time.AfterFunc(undoSweep, u.sweep)
	}
	e, now := u.mu.present, time.Now()
	e.probed, e.renewed = now, now
	e.divide(shard.Start)
	e.divide(shard.End)
	p = wire.Probe{Next: wire.NoChange, Era: e.id}
	for at := span.Start; span.Contains(at); {
		z := e.zoneOf(at)
		if z == nil {
			if e.zoneBytes > u.limit/2 {
				return p, false
			}
			// A call of Record that has missed this zone has announced its versions before.
			z = &zone{Span: u.gapLocked(at, span.End, shard.End), floor: announced.Load()}
			z.forgotten = z.floor
			e.addZone(z)
		}
		z.keepUntil(now.Add(wire.ProbeKeeps))
		p.High = max(p.High, z.floor)
		p.Next = min(p.Next, z.next(after))
		at = z.End
	}
	return p, true
}

// gapLocked returns the span of a new zone. If there are many zones, it reaches as far as it can, to serve later readers too.
func (u *Undo) gapLocked(start, end, shardEnd []byte) wire.Span {
	if u.mu.present.zoneBytes > u.limit/8 {
		end = shardEnd
	}
	for z := range u.mu.present.zonesOf(wire.Span{Start: start, End: end}) {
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

// eraLocked returns the ended era with an id. Otherwise it returns the present one, whose floors say whether it can serve a reader.
func (u *Undo) eraLocked(id uint32) *era {
	if i := slices.IndexFunc(u.mu.ended, func(e *era) bool { return e.id == id }); i >= 0 {
		return u.mu.ended[i]
	}
	return u.mu.present
}

// Renew keeps what an era has of a span for wire.RenewalKeeps.
func (u *Undo) Renew(span wire.Span, id uint32) {
	u.mu.Lock()
	defer u.mu.Unlock()
	e := u.eraLocked(id)
	e.renewed = time.Now()
	for z := range e.zonesOf(span) {
		z.keepUntil(e.renewed.Add(wire.RenewalKeeps))
	}
}

// Skip records that a span has reached a version by changes that were not recorded. The views of ended eras may already show them.
func (u *Undo) Skip(span wire.Span, version uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, e := range u.mu.ended {
		for z := range e.zonesOf(span) {
			z.floor = math.MaxUint64
		}
	}
	for z := range u.mu.present.zonesOf(span) {
		z.floor = max(z.floor, version)
		z.forgotten = max(z.forgotten, version)
	}
}

// Wants reports whether a zone has keys of a span.
func (u *Undo) Wants(span wire.Span) bool {
	if !u.active.Load() {
		return false
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	for range u.mu.present.zonesOf(span) {
		return true
	}
	return false
}

// Record keeps the rows that some changes of one shard replace. It must be called before the changes are committed. If it cannot read
// the rows, or they are too large, it ends the era, whose view then has them.
func (u *Undo) Record(events []feed.Event) {
	u.mu.Lock()
	rec := recording{Undo: u, era: u.mu.present, work: u.limit / oldRowOverhead, written: make(map[string]wire.Row)}
	u.mu.Unlock()
	complete := true
	for i := 0; i < len(events) && complete; i++ {
		e := &events[i]
		span := wire.Span{Start: e.Key, End: e.Value}
		if !e.IsRange() {
			span = wire.SpanOf(e.Key)
		}
		switch {
		case !u.Wants(span):
		case e.IsRange():
			complete = rec.clear(span, e.Version)
		default:
			complete = rec.change(e)
		}
	}
	if !complete {
		u.end(rec.era)
	}
}

// recording is one call of Record. Its methods report whether they have recorded everything.
type recording struct {
	*Undo
	era     *era                // the zones of later ones begin above these changes
	work    int64               // the rows that range deletions may still visit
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
	ok = r.remove(old, e.Version)
	if e.Kind == feed.Put {
		r.written[string(e.Key)] = wire.Row{Key: e.Key, Value: e.Value, Version: e.Version, Expiry: e.Expiry}
	}
	return ok
}

func (r *recording) clear(span wire.Span, version uint64) bool {
	r.work -= int64(len(r.written))
	for _, row := range r.written {
		if row.Version != 0 && span.Contains(row.Key) && !r.remove(row, version) {
			return false
		}
	}
	it, err := r.engine.NewPage(span.Start, span.End, false, engine.Work{Keys: math.MaxInt})
	if err != nil {
		return false
	}
	ok := true
	for ; it.Valid() && ok && r.work >= 0; it.Next() {
		r.work -= int64(1 + (len(it.Key())+len(it.Value()))/oldRowOverhead)
		if _, written := r.written[string(it.Key())]; !written {
			h := it.Header()
			ok = r.remove(wire.Row{Key: it.Key(), Value: it.Value(), Version: h.Version, Expiry: h.Expiry}, version)
		}
	}
	return it.Close() == nil && ok && r.work >= 0
}

// remove records that a row has lasted until a version. It copies the row.
func (r *recording) remove(row wire.Row, version uint64) bool {
	row.Key = bytes.Clone(row.Key)
	row.Value = bytes.Clone(row.Value)
	r.written[string(row.Key)] = wire.Row{Key: row.Key}
	old := &OldRow{Row: row, until: version}

	r.mu.Lock()
	defer r.mu.Unlock()
	e := r.era
	z := e.zoneOf(row.Key)
	if z == nil || e.records.Has(old) { // a batch may write a key twice
		return true
	}
	share := max((r.limit-r.mu.endedBytes)/8, r.limit/32)
	if e != r.mu.present || e.recordBytes+old.size() > share {
		return false
	}
	slot := &z.latest[z.changes%len(z.latest)]
	z.forgotten = max(z.forgotten, *slot)
	*slot = version
	z.changes++
	e.records.ReplaceOrInsert(old)
	e.recordBytes += old.size()
	r.trimLocked()
	return true
}

// end ends an era, unless another call has. The view opens under the lock, so that it shows no change without a record, and all that were
// settled before a call of Keep.
func (u *Undo) end(e *era) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if e != u.mu.present {
		return
	}
	defer u.beginEraLocked()
	var ranges []*base.Descriptor
	e.zones.Ascend(func(z zoneAt) bool {
		ranges = append(ranges, &base.Descriptor{Start: z.Start, End: z.End})
		return true
	})
	var err error
	e.view, err = u.engine.OpenMultiView(ranges)
	if errors.Is(err, engine.ErrViewLost) {
		e.view, err = u.engine.OpenMultiView(u.dropExcisedLocked(e, ranges))
	}
	if err != nil {
		return // its readers lose their history
	}
	e.recordBytes += viewOverhead
	u.mu.ended = append(u.mu.ended, e)
	u.mu.endedBytes += e.size()
}

// dropExcisedLocked drops the zones whose rows are being removed or replaced, and returns the ranges of the others.
func (u *Undo) dropExcisedLocked(e *era, ranges []*base.Descriptor) []*base.Descriptor {
	return slices.DeleteFunc(ranges, func(d *base.Descriptor) bool {
		view, err := u.engine.OpenMultiView([]*base.Descriptor{d})
		if err != nil {
			e.zones.Delete(zoneAt{start: d.Start})
			return true
		}
		_ = view.Close() // it was never read
		return false
	})
}

func (u *Undo) beginEraLocked() {
	u.mu.present = newEra(u.mu.present.id + 1)
	u.active.Store(false)
	u.trimLocked()
}

// trimLocked restores the limits.
func (u *Undo) trimLocked() {
	for len(u.mu.ended) > maxEras || (u.bytesLocked() > u.limit && len(u.mu.ended) > 0) {
		now := time.Now()
		victim := slices.MaxFunc(u.mu.ended, func(a, b *era) int { return cmp.Compare(a.neglect(now), b.neglect(now)) })
		u.dropLocked(func(e *era) bool { return e == victim })
	}
}

// dropLocked drops the ended eras for which drop returns true.
func (u *Undo) dropLocked(drop func(*era) bool) {
	u.mu.endedBytes = 0
	u.mu.ended = slices.DeleteFunc(u.mu.ended, func(e *era) bool {
		if !drop(e) {
			u.mu.endedBytes += e.size()
			return false
		}
		_ = e.view.Close() // a view that was only read has nothing to lose
		return true
	})
}

// sweep drops what has expired, and the views that keep too many files.
func (u *Undo) sweep() {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.mu.closed {
		return
	}
	now := time.Now()
	if !u.mu.present.expire(now) {
		u.beginEraLocked()
	}
	if len(u.mu.ended) > 0 {
		level, _, _, _ := u.engine.Space()
		kept, limit := u.engine.KeptBytes(), cmp.Or(u.diskLimit, u.engine.DiskCapacity()/4, math.MaxUint64)
		u.dropLocked(func(e *era) bool {
			e.keptBefore = min(e.keptBefore, kept)
			return !e.expire(now) || level != engine.SpaceOK || kept-e.keptBefore > limit
		})
		if len(u.mu.ended) == 0 && kept > 0 {
			_ = u.engine.FreeKept() // the next flush does it otherwise
		}
	}
	if u.bytesLocked() > 0 {
		u.mu.timer.Reset(undoSweep)
	} else {
		u.mu.timer = nil
	}
}

// expire drops the zones that nobody has renewed, and reports whether any are left.
func (e *era) expire(now time.Time) bool {
	var expired []zoneAt
	e.zoneBytes = 0
	e.zones.Ascend(func(z zoneAt) bool {
		if now.After(z.expires) {
			expired = append(expired, z)
		} else {
			e.zoneBytes += z.size()
		}
		return true
	})
	for _, z := range expired {
		e.zones.Delete(z)
	}
	return e.zones.Len() > 0
}

// Rows returns the rows at a version of those keys of a span that have changed since, in key order or in reverse. The caller must
// open its view of the engine first, and must read stored instead if that is not nil. stored may be closed at any time. If ok is false,
// the history is incomplete and there are no rows.
func (u *Undo) Rows(span wire.Span, id uint32, at uint64, reverse bool) (rows iter.Seq[*OldRow], stored *engine.MultiView, ok bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	e := u.eraLocked(id)
	for key := span.Start; span.Contains(key); {
		z := e.zoneOf(key)
		if z == nil || at < z.floor {
			return func(func(*OldRow) bool) {}, nil, false
		}
		key = z.End
	}
	records := e.records.Clone() // copy on write, so that apply does not wait for the reader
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
	}, e.view, true
}
