package changelog

import (
	"bytes"
	"iter"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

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
	recordOverhead  = 96
	skipOverhead    = 96
)

// Recent keeps the changes of the last seconds to all keys of a store, watched or not, for watches that start in the past
// and for reads at a version (rows.go). Readers can have it keep some of them for longer (keep.go).
//
// The changes alone would not do. A reader names the version of a row, which may be years old, and a put does not read the row
// that it replaces. So the changes are kept in segments, and each segment pins the rows as they were when it began. The pinned
// rows prove that the reader has missed nothing before the segment (N3), and the segments have everything since (N8).
//
// INVARIANT(recent): a change that is committed after a segment has pinned the rows is in that segment or a later one, or a
// skip in one of them covers its key, or its key is in keyspaceRows and leftOut is set. If that segment was dropped, the one
// before the gap has its skips and its lowest version.
// TestAPastBeginsAfterASkipAndCountsRemovalsThatItsRowsMayShow tests the first two cases, and
// TestChangesOfKeyspacesAreLeftOutAndTheirRowsHaveNoPast tests the third.
//
// A store without writes has no segment and no timer. Recent is safe for concurrent use. A nil Recent keeps nothing.
type Recent struct {
	limit     int64
	blockSize int
	pin       func() *engine.Pin
	leftOut   atomic.Bool // Takes has declined a change of keyspaceRows

	// disk is locked during a tick, so that no tick uses the engine after Close. It is locked before mu.
	disk struct {
		sync.Mutex
		engine *engine.Engine // nil: no limit
		limit  uint64
	}

	// spare has the blocks of dropped segments until the store is idle. A sync.Pool would lose them to the GC before they are needed.
	spare struct {
		sync.Mutex
		blocks [][]byte
	}

	mu struct {
		sync.Mutex
		segments []*segment // the oldest first
		last     uint64     // number of the newest segment so far
		bytes    int64
		removed  feed.Removals // by changes that are in no segment
		inFlight map[base.ShardID]announcement
		timer    *time.Timer
		closed   bool

		dropped        []*segment // for unlock to release
		high           uint64     // the highest version so far that was announced, skipped or left out
		unknown        time.Time  // of the last change that is in no segment, or of the start
		keptUntil      time.Time  // the end of the last Keep
		leftOutRemoved uint64     // the highest stamp of a removal that was left out
	}
}

// segment is the changes that were appended during some time. Recent.mu guards its fields, and its slices only grow.
type segment struct {
	number  uint64
	rows    *engine.Pin
	records []record
	skips   []skip
	blocks  [][]byte
	free    []byte // the rest of the last block, with length 0
	bytes   int64
	ticks   int
	refs    atomic.Int32 // Recent itself, and each reader

	high     uint64    // Recent.mu.high when the rows were pinned, so they show no higher version
	low      uint64    // the lowest version in records
	lost     uint64    // the lowest version in the dropped segments between this one and the next
	leftOut  uint64    // the lowest version that was left out before the next segment began
	changed  time.Time // by the last Append
	removals bool      // one of the records has some

	keptUntil   time.Time // the end of the last Keep with this base
	keptVersion uint64    // the highest version of such a Keep
	keptFiles   uint64    // the least Engine.KeptBytes that a tick has seen

	// Readers build the indexes. Each has its own lock.
	byKey   keyIndex
	removed removalIndex
}

// skip says that a span has changes that are in no record. Their versions are at least low.
type skip struct {
	wire.Span
	low uint64
}

// record is consecutive events of one shard. It is immutable.
type record struct {
	shard    *base.Descriptor
	events   []byte
	ticket   Ticket
	removals bool // it has an event other than a put
}

// announcement is changes of a shard that may be committed already, but have not been appended yet. It is immutable.
type announcement struct {
	span     wire.Span
	ticket   Ticket
	low      uint64 // the lowest version
	stamp    uint64 // of the last change
	removals []byte // the events other than puts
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

// Ticket is the number of the last segment that certainly pinned the rows before a commit.
type Ticket uint64

// NewRecent returns a Recent of at most limit bytes, or nil if limit is 0. pin pins the rows of the store.
func NewRecent(limit int64, pin func() *engine.Pin) *Recent {
	if limit <= 0 {
		return nil
	}
	r := &Recent{limit: limit, blockSize: int(min(blockBytes, limit/16)), pin: pin}
	r.mu.removed, r.mu.inFlight = feed.NewRemovals(maxRemovalPieces, maxRemovalKey), make(map[base.ShardID]announcement)
	r.mu.unknown = time.Now()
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
	defer r.mu.Unlock()
	if time.Now().Before(r.mu.keptUntil) {
		return true
	}
	r.leftOut.Store(true)
	delete(r.mu.inFlight, d.Shard) // the last Keep may have ended since the first call
	low, high := versionsOf(events)
	r.mu.high = max(r.mu.high, high)
	if n := len(r.mu.segments); n > 0 {
		r.mu.segments[n-1].leftOut = min(r.mu.segments[n-1].leftOut, low)
	}
	for i := range events {
		if events[i].Kind != feed.Put {
			r.mu.leftOutRemoved = max(r.mu.leftOutRemoved, events[i].Stamp)
		}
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
	return Ticket(r.mu.last)
}

// Announce must be called before the changes of a shard are committed, and Append after that. Rows that are pinned in between
// may lack a row that the changes remove, and with it the only evidence of an earlier put.
func (r *Recent) Announce(t Ticket, shard *base.Descriptor, events []feed.Event) {
	if len(events) == 0 {
		return
	}
	low, high := versionsOf(events)
	a := announcement{span: wire.Span{Start: shard.Start, End: shard.End}, ticket: t, low: low, stamp: events[len(events)-1].Stamp}
	for i := range events {
		if events[i].Kind != feed.Put {
			a.removals = events[i].Append(a.removals)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.inFlight[shard.Shard] = a
	r.mu.high = max(r.mu.high, high)
}

// newestLocked returns the segment that began last, or nil if it has been dropped.
func (r *Recent) newestLocked() *segment {
	if n := len(r.mu.segments); n > 0 && r.mu.segments[n-1].number == r.mu.last {
		return r.mu.segments[n-1]
	}
	return nil
}

// prepareLocked begins a segment unless the newest one can take more changes.
func (r *Recent) prepareLocked() {
	s := r.newestLocked()
	if s == nil || s.ticks > 0 || s.bytes >= r.limit/segmentsPerLimit || len(s.skips) > 0 || s.rows.Released() {
		r.beginLocked()
	}
}

func (r *Recent) beginLocked() {
	if r.mu.closed {
		return
	}
	r.mu.last++
	const none = wire.NoChange
	s := &segment{number: r.mu.last, rows: r.pin(), high: r.mu.high, low: none, lost: none, leftOut: none, keptFiles: none}
	s.refs.Store(1)
	r.mu.segments = append(r.mu.segments, s)
	if r.growLocked(s, segmentOverhead); r.mu.timer == nil {
		r.mu.timer = time.AfterFunc(tick, r.age)
	}
}

func (r *Recent) growLocked(s *segment, bytes int) {
	s.bytes += int64(bytes)
	r.mu.bytes += int64(bytes)
}

// Append records the committed changes of a shard. It copies them.
func (r *Recent) Append(t Ticket, shard *base.Descriptor, events []feed.Event) {
	size := 0
	for i := range events {
		size += len(events[i].Key) + len(events[i].Value)
	}
	low, high := versionsOf(events)
	now := time.Now()
	r.mu.Lock()
	defer r.unlock()
	delete(r.mu.inFlight, shard.Shard)
	r.mu.high = max(r.mu.high, high)
	if int64(size) > r.limit/2 { // it would only displace the changes of other shards
		r.skipLocked(shard.Start, shard.End, low, events[len(events)-1].Stamp)
		return
	}
	if r.newestLocked() == nil {
		if r.beginLocked(); r.mu.closed {
			return
		}
	}
	s := r.newestLocked()
	s.low, s.changed = min(s.low, low), later(s.changed, now)
	rec := record{shard: shard, events: s.free, ticket: t}
	for i := range events {
		e := &events[i]
		if n := e.Size(); n > cap(rec.events)-len(rec.events) {
			r.addLocked(s, rec)
			rec.events, rec.removals = r.allocateLocked(s, n), false
		}
		rec.events, rec.removals = e.Append(rec.events), rec.removals || e.Kind != feed.Put
	}
	r.addLocked(s, rec)
}

// addLocked adds a record, and keeps the rest of its buffer for the next one.
func (r *Recent) addLocked(s *segment, rec record) {
	if n := len(rec.events); n > 0 {
		s.records, s.free = append(s.records, rec), rec.events[n:]
		s.removals = s.removals || rec.removals
		r.growLocked(s, recordOverhead)
	}
}

// allocateLocked returns an empty buffer with room for at least n bytes.
func (r *Recent) allocateLocked(s *segment, n int) []byte {
	if n > r.blockSize {
		r.growLocked(s, n)
		return make([]byte, 0, n)
	}
	block := r.takeBlock()
	s.blocks = append(s.blocks, block)
	r.growLocked(s, r.blockSize)
	return block
}

func (r *Recent) takeBlock() (block []byte) {
	r.spare.Lock()
	defer r.spare.Unlock()
	last := len(r.spare.blocks) - 1
	if last < 0 {
		return make([]byte, 0, r.blockSize)
	}
	block = r.spare.blocks[last]
	r.spare.blocks = slices.Delete(r.spare.blocks, last, last+1)
	return block
}

// Skip records that [start, end) has reached a stamp by changes that were not appended.
func (r *Recent) Skip(start, end []byte, stamp uint64) {
	if r == nil || string(start) >= string(base.UserEnd()) {
		return
	}
	r.mu.Lock()
	defer r.unlock()
	r.mu.high = max(r.mu.high, stamp)
	r.skipLocked(start, end, 0, stamp)
	// A replica that was removed has not appended its last changes.
	maps.DeleteFunc(r.mu.inFlight, func(_ base.ShardID, a announcement) bool { return overlap(a.span, wire.Span{Start: start, End: end}) })
}

func (r *Recent) skipLocked(start, end []byte, low, stamp uint64) {
	r.mu.removed.Add(start, end, stamp)
	r.mu.unknown = time.Now()
	if n := len(r.mu.segments); n > 0 {
		r.addSkipLocked(r.mu.segments[n-1], skip{wire.Span{Start: bytes.Clone(start), End: bytes.Clone(end)}, low})
	}
}

func (r *Recent) addSkipLocked(s *segment, k skip) {
	s.skips = append(s.skips, k)
	r.growLocked(s, skipOverhead+len(k.Start)+len(k.End))
}

func (s *segment) expired() bool { return s.ticks > int(Window/tick) }

// Close drops all changes. It must be called before the engine is closed.
func (r *Recent) Close() {
	if r == nil {
		return
	}
	r.disk.Lock()
	defer r.disk.Unlock()
	r.mu.Lock()
	defer r.unlock()
	if r.mu.closed = true; r.mu.timer != nil {
		r.mu.timer.Stop()
	}
}

// unlock drops the segments that are too many, and unlocks. Releasing a pin may wait for the engine, so it comes last.
func (r *Recent) unlock() {
	for len(r.mu.segments) > 0 && (r.mu.bytes > r.limit || r.mu.closed) {
		r.dropLocked(r.victimLocked())
	}
	dropped := r.mu.dropped
	r.mu.dropped = nil
	idle := r.mu.timer == nil || r.mu.closed
	r.mu.Unlock()
	if r.release(dropped); idle {
		r.spare.Lock()
		defer r.spare.Unlock()
		r.spare.blocks = nil
	}
}

func (r *Recent) release(segments []*segment) {
	for _, s := range segments {
		if s.refs.Add(-1) == 0 {
			s.rows.Release()
			r.spare.Lock()
			r.spare.blocks = append(r.spare.blocks, s.blocks...)
			r.spare.Unlock()
		}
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
	segments []*segment
	records  [][]record
}

// Past returns the oldest state of a span from which all changes are known, or nil. The caller must Close it.
func (r *Recent) Past(span wire.Span) *Past {
	if r == nil {
		return nil
	}
	p := &Past{recent: r, span: span}
	first := 0 // of the segments that count
	r.mu.Lock()
	r.prepareLocked() // on an idle store, the past is the present
	p.Removed, p.segments = r.mu.removed.Highest(span.Start, span.End), slices.Clone(r.mu.segments)
	for i, s := range p.segments {
		s.refs.Add(1)
		p.records = append(p.records, s.records)
		if s.rows.Released() || r.beforeGapLocked(i) || slices.ContainsFunc(s.skips, func(k skip) bool { return p.overlaps(k.Span) }) {
			first = i + 1
		}
	}
	for _, a := range r.mu.inFlight {
		if a.removals != nil && first < len(p.segments) && uint64(a.ticket) < p.segments[first].number && p.overlaps(a.span) {
			p.Removed = max(p.Removed, a.stamp)
		}
	}
	r.unlock()
	if first == len(p.segments) || r.leftOut.Load() && p.overlaps(keyspaceRows) {
		p.Close()
		return nil
	}
	p.Rows = p.segments[first].rows
	mayBePinned := func(rec *record) bool { return rec.removals && uint64(rec.ticket) < p.segments[first].number }
	for _, e := range p.events(mayBePinned) {
		if e.Kind != feed.Put {
			p.Removed = max(p.Removed, e.Stamp)
		}
	}
	p.records = p.records[first:]
	return p
}

// Close releases the rows and the changes. Chunks stay valid.
func (p *Past) Close() { p.recent.release(p.segments) }

func (p *Past) overlaps(s wire.Span) bool { return overlap(p.span, s) }

// events iterates over the events of the span in some records. An event is valid until the next one.
func (p *Past) events(wanted func(*record) bool) iter.Seq2[*base.Descriptor, *feed.Event] {
	return func(yield func(*base.Descriptor, *feed.Event) bool) {
		var e feed.Event
		for _, records := range p.records {
			for i := range records {
				rec := &records[i]
				if !wanted(rec) || !p.overlaps(wire.Span{Start: rec.shard.Start, End: rec.shard.End}) {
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
}

func everyRecord(*record) bool { return true }

// LastAbsence returns the position after the last operation that has left the only key of the span absent.
func (p *Past) LastAbsence() (stamp, version uint64, ok bool) {
	var last, absent feed.Event
	for _, e := range p.events(everyRecord) {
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
		for d, e := range p.events(everyRecord) {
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
