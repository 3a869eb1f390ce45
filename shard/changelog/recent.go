package changelog

import (
	"bytes"
	"iter"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// Window is how long Recent keeps a change at least, unless it runs out of memory.
	Window = 10 * time.Second
	// A segment takes changes until the next tick, or until it has its share of the memory.
	tick             = Window / 2
	segmentsPerLimit = 8
	// blockBytes is the size of the buffers that hold the events.
	blockBytes = 64 << 10
	// segmentOverhead, recordOverhead and skipOverhead are about the memory of each beside its keys and events.
	segmentOverhead = 2 << 10
	recordOverhead  = 64
	skipOverhead    = 128
)

// Recent keeps the changes of the last seconds to all keys of a store, watched or not, for watches that start in the past
// and for reads at a version (rows.go). Readers can have it keep some of them for longer (keep.go).
//
// The changes alone would not do. A reader names the version of a row, which may be years old, and a put does not read the row
// that it replaces. So the changes are kept in segments, and each segment pins the rows as they were when it began. The pinned
// rows prove that the reader has missed nothing before the segment (N3), and the segments have everything since (N8).
//
// Each segment also has the record of removals as it was at its pin, which shows whether the pinned rows may lack an earlier row.
//
// INVARIANT(recent): a change that is committed after a segment has pinned the rows is in that segment or a later one, or a
// skip in one of them covers its key. If that segment was dropped, the one before the gap has its skips and its lowest version.
// TestTheHistoryReturnsTheTruthOrNothing tests this.
//
// INVARIANT(budget): the segments, their indexes, the spare blocks and the removals take at most the limit. A reader keeps its
// segments beyond that, but only for one page. TestTheHistoryStaysWithinItsMemory tests this.
//
// A store without writes has no segment and no timer. Recent is safe for concurrent use. A nil Recent keeps nothing.
type Recent struct {
	blockSize int
	pin       func() *engine.Pin
	start     time.Time // all other times count from it

	// disk is locked during a tick, so that no tick uses the engine after Close. It is locked before mu.
	disk struct {
		sync.Mutex
		engine *engine.Engine // nil: no limit, or closed
		limit  uint64
	}

	mu struct {
		sync.Mutex
		limit    int64                 // 0 after Close
		segments []*segment            // the oldest first
		bytes    int64                 // of the segments
		removed  removals              // by all changes that were announced, skipped or left out
		high     uint64                // the highest version of those changes
		inFlight map[base.ShardID]skip // changes that may be committed already, but have not been appended yet
		timer    *time.Timer

		leftOut   bool          // Takes has declined a change of keyspaceRows
		unknown   time.Duration // of the last change that is in no segment, or of the start
		keptUntil time.Duration // the end of the last Keep

		// spare has the blocks of dropped segments until the store is idle. A sync.Pool would lose them to the GC before they are needed.
		spare  [][]byte
		unused []*engine.Pin // for unlock to release
	}
}

// segment is the changes that were appended during some time. Recent.mu guards its fields, and its records only grow.
type segment struct {
	rows    *engine.Pin
	high    uint64   // Recent.mu.high at the pin, so the rows show no higher version
	removed removals // Recent.mu.removed at the pin

	records []record
	skips   []skip
	low     uint64        // the lowest version in records
	lost    uint64        // the lowest version in the dropped segments between this one and the next
	changed time.Duration // by the last Append

	blocks [][]byte
	free   []byte // the rest of the last block, with length 0
	bytes  int64
	ticks  int
	sealed bool // the readers of a skipped span need a later pin
	refs   int  // Recent itself, and each reader

	keptUntil   time.Duration // the end of the last Keep with this base
	keptVersion uint64        // the highest version of such a Keep
	keptFiles   uint64        // the least Engine.KeptBytes that a tick has seen

	indexing  sync.Mutex // guards index
	index     keyIndex
	unindexed int // the changes whose place in the index is not yet counted in bytes
}

// skip says that a span has changes that are in no record.
type skip struct {
	wire.Span
	low  uint64 // their versions are at least this
	from uint64 // a later pin cannot show the span at a lower version
}

// record is consecutive events of one shard. It is immutable.
type record struct {
	shard  *base.Descriptor
	events []byte
}

// versionsOf returns the lowest and the highest version of some changes. A prepared batch may commit below earlier changes.
func versionsOf(events []feed.Event) (low, high uint64) {
	low = wire.NoChange
	for i := range events {
		low, high = min(low, events[i].Version), max(high, events[i].Version)
	}
	return low, high
}

func overlap(a, b wire.Span) bool {
	return string(a.Start) < string(b.End) && string(b.Start) < string(a.End)
}

// concerns reports whether an event is about a key of a span.
func concerns(e *feed.Event, span wire.Span) bool {
	return span.Contains(e.Key) || e.IsRange() && overlap(span, wire.Span{Start: e.Key, End: e.Value})
}

// Ticket shows that Prepare has been called. It is not 0.
type Ticket uint64

// NewRecent returns a Recent of at most limit bytes, or nil if limit is 0. pin pins the rows of the store.
func NewRecent(limit int64, pin func() *engine.Pin) *Recent {
	if limit <= 0 {
		return nil
	}
	r := &Recent{start: time.Now(), blockSize: int(min(blockBytes, limit/16)), pin: pin}
	r.mu.limit, r.mu.removed, r.mu.inFlight = limit, newRemovals(limit), make(map[base.ShardID]skip)
	return r
}

// Keeps reports whether the changes of a shard belong in r.
func (r *Recent) Keeps(d *base.Descriptor) bool {
	return r != nil && string(d.Start) < string(base.UserEnd())
}

// keyspaceRows is the span of the rows of all keyspaces.
var keyspaceRows = wire.Span{Start: base.UserKey([]byte(base.KeyspaceRoot)), End: base.PrefixEnd(base.UserKey([]byte(base.KeyspaceRoot)))}

// Takes reports whether some changes of a shard have to be announced and appended. It must be called before they are committed,
// and again after that. The first result is for Announce, and the second for Append.
//
// Keyspaces store their own history, so a copy of their changes would only use memory and displace the changes of other keys.
// Once Takes has declined such changes, their rows have no Past. It takes them only while a Keep lasts, because a reader
// at a version cannot tell the rows of a keyspace from other keys below the same prefix.
func (r *Recent) Takes(d *base.Descriptor, events []feed.Event) bool {
	if len(events) == 0 || !r.Keeps(d) {
		return false
	}
	for i := range events {
		if e := &events[i]; !keyspaceRows.Contains(e.Key) || e.IsRange() && string(e.Value) > string(keyspaceRows.End) {
			return true
		}
	}
	r.mu.Lock()
	defer r.unlock()
	if time.Since(r.start) < r.mu.keptUntil {
		return true
	}
	delete(r.mu.inFlight, d.Shard) // the last Keep may have ended since the first call
	low, high := versionsOf(events)
	r.mu.leftOut, r.mu.high = true, max(r.mu.high, high)
	if slices.ContainsFunc(events, func(e feed.Event) bool { return e.Kind != feed.Put }) {
		r.mu.removed.add(removalOf(keyspaceRows.Start, keyspaceRows.End, events[len(events)-1].Stamp))
	}
	if s := r.newestLocked(); s != nil {
		r.addSkipLocked(s, skip{keyspaceRows, low, low})
	}
	return false
}

// Bytes returns the memory that the changes take.
func (r *Recent) Bytes() int64 {
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.bytes
}

// Prepare must be called before changes are committed, so that the rows are pinned without them.
func (r *Recent) Prepare() Ticket {
	r.mu.Lock()
	defer r.unlock()
	r.prepareLocked()
	return 1
}

// Announce must be called before the changes of a shard are committed, and Append after that. Rows that are pinned in between
// may lack a row that the changes remove, and with it the only evidence of an earlier put.
func (r *Recent) Announce(_ Ticket, shard *base.Descriptor, events []feed.Event) {
	low, high := versionsOf(events)
	found := removalsIn(events)
	r.mu.Lock()
	defer r.unlock()
	r.mu.inFlight[shard.Shard] = skip{Span: wire.Span{Start: shard.Start, End: shard.End}, low: low}
	r.mu.high = max(r.mu.high, high)
	r.mu.removed.add(found...)
}

func (r *Recent) newestLocked() *segment {
	if n := len(r.mu.segments); n > 0 {
		return r.mu.segments[n-1]
	}
	return nil
}

// prepareLocked returns the newest segment if that can take more changes, and otherwise begins one.
func (r *Recent) prepareLocked() *segment {
	if s := r.newestLocked(); s != nil && s.ticks == 0 && s.bytes < r.mu.limit/segmentsPerLimit && !s.sealed && !s.rows.Released() {
		return s
	}
	const none = wire.NoChange
	s := &segment{rows: r.pin(), high: r.mu.high, removed: r.mu.removed, low: none, lost: none, keptFiles: none, refs: 1}
	s.index.points = btree.NewG(16, change.less)
	r.mu.segments = append(r.mu.segments, s)
	r.growLocked(s, segmentOverhead+int(s.removed.bytes()))
	if r.mu.timer == nil {
		r.mu.timer = time.AfterFunc(tick, r.age)
	}
	return s
}

func (r *Recent) growLocked(s *segment, bytes int) {
	s.bytes += int64(bytes)
	r.mu.bytes += int64(bytes)
}

// Append records the committed changes of a shard. It copies them.
func (r *Recent) Append(_ Ticket, shard *base.Descriptor, events []feed.Event) {
	size := 0
	for i := range events {
		size += len(events[i].Key) + len(events[i].Value)
	}
	low, _ := versionsOf(events)
	r.mu.Lock()
	defer r.unlock()
	delete(r.mu.inFlight, shard.Shard)
	if int64(size) > r.mu.limit/2 { // it would only displace the changes of other shards
		r.skipLocked(skip{wire.Span{Start: shard.Start, End: shard.End}, low, low})
		return
	}
	s := r.prepareLocked()
	s.low, s.changed, s.unindexed = min(s.low, low), time.Since(r.start), s.unindexed+len(events)
	rec := record{shard, s.free}
	for i := range events {
		e := &events[i]
		if n := e.Size(); n > cap(rec.events)-len(rec.events) {
			r.addLocked(s, rec)
			rec.events = r.allocateLocked(s, n)
		}
		rec.events = e.Append(rec.events)
	}
	r.addLocked(s, rec)
}

// addLocked adds a record, and keeps the rest of its buffer for the next one.
func (r *Recent) addLocked(s *segment, rec record) {
	if n := len(rec.events); n > 0 {
		s.records, s.free = append(s.records, rec), rec.events[n:]
		r.growLocked(s, recordOverhead)
	}
}

// allocateLocked returns an empty buffer with room for at least n bytes.
func (r *Recent) allocateLocked(s *segment, n int) []byte {
	if n > r.blockSize {
		r.growLocked(s, n)
		return make([]byte, 0, n)
	}
	if len(r.mu.spare) == 0 {
		r.mu.spare = append(r.mu.spare, make([]byte, 0, r.blockSize))
	}
	last := len(r.mu.spare) - 1
	s.blocks = append(s.blocks, r.mu.spare[last])
	r.mu.spare = slices.Delete(r.mu.spare, last, last+1)
	r.growLocked(s, r.blockSize)
	return s.blocks[len(s.blocks)-1]
}

// Skip records that [start, end) has reached a stamp by changes that were not appended.
func (r *Recent) Skip(start, end []byte, stamp uint64) {
	if r == nil || string(start) >= string(base.UserEnd()) {
		return
	}
	span := wire.Span{Start: bytes.Clone(start), End: bytes.Clone(end)}
	r.mu.Lock()
	defer r.unlock()
	r.mu.high = max(r.mu.high, stamp)
	r.mu.removed.add(removalOf(start, end, stamp))
	r.skipLocked(skip{span, 0, stamp})
	// A replica that was removed has not appended its last changes.
	maps.DeleteFunc(r.mu.inFlight, func(_ base.ShardID, k skip) bool { return overlap(k.Span, span) })
}

func (r *Recent) skipLocked(k skip) {
	r.mu.unknown = time.Since(r.start)
	if s := r.newestLocked(); s != nil {
		s.sealed = true
		r.addSkipLocked(s, k)
	}
}

// addSkipLocked adds a skip, or joins it to the last one. A busy keyspace repeats the same span with every batch.
func (r *Recent) addSkipLocked(s *segment, k skip) {
	if n := len(s.skips) - 1; n >= 0 && bytes.Equal(s.skips[n].Start, k.Start) && bytes.Equal(s.skips[n].End, k.End) {
		s.skips[n].low, s.skips[n].from = min(s.skips[n].low, k.low), min(s.skips[n].from, k.from)
		return
	}
	s.skips = append(s.skips, k)
	r.growLocked(s, skipOverhead+len(k.Start)+len(k.End))
}

// skipped reports whether the segment lacks changes of a span up to a version.
func (s *segment) skipped(span wire.Span, version uint64) bool {
	return slices.ContainsFunc(s.skips, func(k skip) bool { return k.low <= version && overlap(span, k.Span) })
}

func (s *segment) expired() bool { return s.ticks > int(Window/tick) }

// Close drops all changes. It must be called before the engine is closed.
func (r *Recent) Close() {
	if r == nil {
		return
	}
	r.disk.Lock()
	defer r.disk.Unlock()
	r.disk.engine = nil
	r.mu.Lock()
	defer r.unlock()
	r.mu.limit = 0
}

// unlock drops what exceeds the limit, and unlocks. Releasing a pin may wait for the engine, so it comes last.
func (r *Recent) unlock() {
	limit := r.mu.limit - r.mu.removed.bytes()
	for len(r.mu.segments) > 0 && r.mu.bytes > limit {
		r.dropLocked(r.victimLocked())
	}
	if len(r.mu.segments) == 0 {
		r.mu.spare = nil
	} else if fit := int((limit - r.mu.bytes) / int64(max(r.blockSize, 1))); fit < len(r.mu.spare) {
		r.mu.spare = slices.Delete(r.mu.spare, fit, len(r.mu.spare))
	}
	unused := r.mu.unused
	r.mu.unused = nil
	r.mu.Unlock()
	for _, rows := range unused {
		rows.Release()
	}
}

func (r *Recent) releaseLocked(s *segment) {
	s.refs--
	if s.refs == 0 {
		r.mu.unused, r.mu.spare = append(r.mu.unused, s.rows), append(r.mu.spare, s.blocks...)
	}
}

// borrowed is a segment that a reader uses, with the records that it had at the time.
type borrowed struct {
	*segment
	seen []record
}

func (s *segment) borrowLocked() borrowed {
	s.refs++
	return borrowed{s, s.records}
}

func (r *Recent) release(segments []borrowed) {
	r.mu.Lock()
	defer r.unlock()
	for _, b := range segments {
		r.releaseLocked(b.segment)
	}
}

// Past is the rows of a span at an earlier instant, and all changes since. The rows may already show the first of the changes.
type Past struct {
	// Rows has the rows of the whole store.
	Rows *engine.Pin
	// Removed is a stamp above which no row of the span was removed before Rows was pinned.
	Removed uint64

	recent   *Recent
	span     wire.Span
	segments []borrowed
}

// Past returns the oldest state of a span from which all changes are known, or nil. The caller must Close it.
func (r *Recent) Past(span wire.Span) *Past {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.unlock()
	r.prepareLocked() // on an idle store, the past is the present
	first := 0        // of the segments that count
	for i, s := range r.mu.segments {
		if s.rows.Released() || s.lost != wire.NoChange || s.skipped(span, wire.NoChange) {
			first = i + 1
		}
	}
	if first == len(r.mu.segments) || r.mu.leftOut && overlap(span, keyspaceRows) {
		return nil
	}
	p := &Past{Rows: r.mu.segments[first].rows, Removed: r.mu.segments[first].removed.highest(span), recent: r, span: span}
	for _, s := range r.mu.segments[first:] {
		p.segments = append(p.segments, s.borrowLocked())
	}
	return p
}

// Close releases the rows and the changes. Chunks stay valid.
func (p *Past) Close() { p.recent.release(p.segments) }

// events iterates over the events of the span. An event is valid until the next one.
func (p *Past) events(yield func(*base.Descriptor, *feed.Event) bool) {
	var e feed.Event
	for _, s := range p.segments {
		for _, rec := range s.seen {
			if !overlap(p.span, wire.Span{Start: rec.shard.Start, End: rec.shard.End}) {
				continue
			}
			for rest := rec.events; len(rest) > 0; {
				rest, _ = e.Decode(rest) // encoded by this process
				if concerns(&e, p.span) && !yield(rec.shard, &e) {
					return
				}
			}
		}
	}
}

// LastAbsence returns the position after the last operation that has left the only key of the span absent.
func (p *Past) LastAbsence() (stamp, version uint64, ok bool) {
	var last, absent feed.Event
	for _, e := range p.events {
		if e.Stamp != last.Stamp && last.Kind != feed.Put {
			absent = last
		}
		last = *e
	}
	if last.Kind != feed.Put {
		absent = last
	}
	return absent.Stamp, absent.Version, absent.Kind != 0
}

// Chunks iterates over copies of the changes above a stamp.
func (p *Past) Chunks(after uint64) iter.Seq[*Chunk] {
	return func(yield func(*Chunk) bool) {
		var c *Chunk
		var shard *base.Descriptor // of c
		var buf []byte
		flush := func() bool {
			c.Events, buf = bytes.Clone(buf), buf[:0]
			return yield(c)
		}
		for d, e := range p.events {
			if e.Stamp <= after {
				continue
			}
			if c == nil || d != shard || len(buf) >= chunkBytes && e.Stamp != c.Stamp {
				if c != nil && !flush() {
					return
				}
				own, _ := p.span.Within(d.Start, d.End)
				c, shard = &Chunk{Start: string(own.Start), End: string(own.End), firstStamp: e.Stamp, minVersion: e.Version}, d
			}
			c.Stamp, c.Count, c.ranges, c.minVersion = e.Stamp, c.Count+1, c.ranges || e.IsRange(), min(c.minVersion, e.Version)
			buf = e.Append(buf)
		}
		if c != nil {
			flush()
		}
	}
}
