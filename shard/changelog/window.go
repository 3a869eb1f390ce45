package changelog

import (
	"bytes"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// The window has the changes of the last seconds to all keys, watched or not. It serves watches that start in the past, and readers
// that have not renewed their version yet.
//
// A watch names the version of a row, which may be years old. The rows of a base prove that it has missed nothing before (N3), and
// the window has everything since (N8). Each base also has the record of removals as it was at its pin, which shows whether the
// pinned rows may lack an earlier row.

const (
	// Window is how long the window keeps a change at least, unless it runs out of memory.
	Window = 10 * time.Second
	// A segment takes changes until the next tick, or until it has its share of the window.
	tick              = Window / 2
	windowsPerLimit   = 4
	segmentsPerWindow = 8
	// The buffers that hold the events have their share of the limit, but at most maxBlockBytes.
	blocksPerLimit = 512
	maxBlockBytes  = 64 << 10
	// segmentOverhead and recordOverhead are about the memory of each beside its events.
	segmentOverhead = 1 << 10
	recordOverhead  = 80
)

// window is the part of Log.mu that this file is about.
type window struct {
	segments    []*segment // the oldest first
	sharedBytes int64      // of their events that Usage.FollowedBytes counts
	// spare has the blocks of dropped segments until the store is idle. A sync.Pool would lose them to the GC before they are needed.
	spare [][]byte
}

// segment is the changes that were appended during some time, or those that a base has kept of them. Log.mu guards its fields, and
// its records only grow.
type segment struct {
	records []record
	low     uint64        // the lowest version in records
	changed time.Duration // by the last Append

	blocks  [][]byte
	free    []byte   // the rest of the last block, with length 0
	batches []*batch // which hold the other events
	bytes   int64    // without shared
	shared  int64    // the events of batches
	ticks   int
	skipped bool // a base must not begin in it, because its earlier changes may no longer be the last ones of their keys
	sealed  bool
	refs    int // the Log itself, and each page

	indexing  sync.Mutex // guards index
	index     keyIndex
	unindexed int // the changes whose place in the index is not yet counted in bytes
}

// record is consecutive events of one shard. It is immutable.
type record struct {
	shard  *base.Descriptor
	events []byte
	low    uint64 // at most their lowest version
}

func newSegment() *segment {
	s := &segment{low: wire.NoChange, refs: 1}
	s.index.points = btree.NewWithFreeListG(16, change.less, btree.NewFreeListG[change](0))
	return s
}

func (l *Log) newestLocked() *segment {
	if n := len(l.mu.segments); n > 0 {
		return l.mu.segments[n-1]
	}
	return nil
}

// prepareLocked returns a segment that can take more changes. It begins a segment or a base if one is due.
func (l *Log) prepareLocked() *segment {
	s := l.newestLocked()
	if s == nil || s.ticks > 0 || s.sealed || s.bytes+s.shared >= l.cfg.Limit/windowsPerLimit/segmentsPerWindow {
		s = newSegment()
		l.mu.segments = append(l.mu.segments, s)
		l.growLocked(s, segmentOverhead)
		l.startTimerLocked()
	}
	if l.baseIsDueLocked(s) {
		if s.skipped {
			s.sealed = true
			return l.prepareLocked()
		}
		l.addBaseLocked(s)
	}
	return s
}

func (l *Log) growLocked(s *segment, bytes int) {
	s.bytes += int64(bytes)
	l.mu.usage.WindowBytes += int64(bytes)
}

// recordLocked adds committed changes to the window. If shared is not nil, it has those events already that encoded lists.
func (l *Log) recordLocked(shard *base.Descriptor, events []feed.Event, shared *batch, encoded []extent) {
	size := 0
	for i := range events {
		size += len(events[i].Key) + len(events[i].Value)
	}
	low, _ := versionsOf(events)
	if int64(size) > l.cfg.Limit/windowsPerLimit/2 { // it would only displace the changes of other shards
		l.skipLocked(skip{Span: wire.Span{Start: shard.Start, End: shard.End}, low: low, cause: wire.LossMemory}, low)
		return
	}
	s := l.prepareLocked()
	s.low, s.changed, s.unindexed = min(s.low, low), l.now(), s.unindexed+len(events)
	l.mu.sinceBase += int64(size + len(events)*changeOverhead)
	add := func(events []byte) {
		s.records = append(s.records, record{shard, events, low})
		l.growLocked(s, recordOverhead)
	}
	if shared == nil {
		l.copyLocked(s, events, add)
		return
	}
	shared.refs++
	s.batches, s.shared = append(s.batches, shared), s.shared+shared.bytes()
	l.mu.sharedBytes += shared.bytes()
	for from, to := 0, 0; from < len(events); from = to {
		isShared := encoded[from].size() > 0
		for to < len(events) && (encoded[to].size() > 0) == isShared {
			to++
		}
		if isShared {
			add(shared.events[encoded[from].start:encoded[to-1].end])
		} else {
			l.copyLocked(s, events[from:to], add)
		}
	}
}

// copyLocked encodes events into the blocks of a segment, and calls add for each contiguous part.
func (l *Log) copyLocked(s *segment, events []feed.Event, add func([]byte)) {
	part := s.free
	for i := range events {
		e := &events[i]
		if n := e.Size(); n > cap(part)-len(part) {
			if len(part) > 0 {
				add(part)
			}
			part = l.allocateLocked(s, n)
		}
		part = e.Append(part)
	}
	add(part)
	s.free = part[len(part):]
}

// allocateLocked returns an empty buffer with room for at least n bytes.
func (l *Log) allocateLocked(s *segment, n int) []byte {
	if n > l.blockSize {
		l.growLocked(s, n)
		return make([]byte, 0, n)
	}
	if len(l.mu.spare) == 0 {
		l.mu.spare = append(l.mu.spare, make([]byte, 0, l.blockSize))
	}
	last := len(l.mu.spare) - 1
	s.blocks = append(s.blocks, l.mu.spare[last])
	l.mu.spare = slices.Delete(l.mu.spare, last, last+1)
	l.growLocked(s, l.blockSize)
	return s.blocks[len(s.blocks)-1]
}

// retireLocked drops the oldest segment. The bases that readers need first copy their changes from it.
func (l *Log) retireLocked() {
	s := l.mu.segments[0]
	l.mu.segments = slices.Delete(l.mu.segments, 0, 1)
	l.dropOldBasesLocked(s)
	l.mu.unknown = max(l.mu.unknown, s.changed)
	l.mu.usage.WindowBytes -= s.bytes
	l.mu.sharedBytes -= s.shared
	for _, b := range s.batches {
		l.releaseBatchLocked(b)
	}
	l.releaseLocked(s)
}

func (l *Log) releaseLocked(s *segment) {
	s.refs--
	if s.refs == 0 {
		l.mu.spare = append(l.mu.spare, s.blocks...)
	}
}

// borrowed is a segment that a page uses, with the records that it had at the time.
type borrowed struct {
	*segment
	seen []record
}

func (s *segment) borrowLocked() borrowed {
	s.refs++
	return borrowed{s, s.records}
}

// release gives back what a page has borrowed.
func (l *Log) release(from *baseRows, segments []borrowed) {
	l.mu.Lock()
	defer l.unlock()
	l.releaseBaseLocked(from)
	for _, b := range segments {
		l.releaseLocked(b.segment)
	}
}

// Age returns a time during which no change of a span with a version up to the given one has been committed. It is a lower bound,
// and the changes of other keys lower it too. A skip and the start of the process count as changes with any version.
func (l *Log) Age(span wire.Span, version uint64) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.leftOut && overlap(span, keyspaceRows) {
		return 0
	}
	for _, k := range l.mu.inFlight {
		if k.low <= version && overlap(span, k.Span) {
			return 0
		}
	}
	last := l.mu.unknown
	for _, s := range l.mu.segments {
		if s.low <= version {
			last = max(last, s.changed)
		}
	}
	return l.now() - last
}

// Past is the rows of a span at an earlier instant, and all changes since. The rows may already show the first of the changes.
type Past struct {
	// Rows has the rows of the whole store.
	Rows *engine.Pin
	// Removed is a timestamp above which no row of the span was removed before Rows was pinned.
	Removed uint64

	log      *Log
	span     wire.Span
	base     *baseRows
	segments []borrowed
}

// Past returns the oldest state of a span from which all changes are known, or nil. The caller must Close it.
func (l *Log) Past(span wire.Span) *Past {
	l.mu.Lock()
	defer l.unlock()
	if l.mu.closed || l.mu.leftOut && overlap(span, keyspaceRows) {
		return nil
	}
	l.prepareLocked() // on an idle store, the past is the present
	first := l.lastSkipLocked(span, wire.NoChange, l.mu.nextBase).before
	i := slices.IndexFunc(l.mu.bases, func(b *baseRows) bool { return b.in != nil && b.number >= first && !b.rows.Released() })
	if i < 0 {
		return nil
	}
	b := l.mu.bases[i]
	b.refs++
	p := &Past{Rows: b.rows, Removed: b.removed.highest(span), log: l, span: span, base: b}
	for _, s := range l.mu.segments[slices.Index(l.mu.segments, b.in):] {
		p.segments = append(p.segments, s.borrowLocked())
	}
	p.segments[0].seen = p.segments[0].seen[b.at:]
	return p
}

// Close releases the rows and the changes. Chunks stay valid.
func (p *Past) Close() { p.log.release(p.base, p.segments) }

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
func (p *Past) LastAbsence() (timestamp, version uint64, ok bool) {
	var last, absent feed.Event
	for _, e := range p.events {
		if e.Timestamp != last.Timestamp && last.Kind != feed.Put {
			absent = last
		}
		last = *e
	}
	if last.Kind != feed.Put {
		absent = last
	}
	return absent.Timestamp, absent.Version, absent.Kind != 0
}

// Chunks iterates over copies of the changes above a timestamp.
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
			if e.Timestamp <= after {
				continue
			}
			if c == nil || d != shard || len(buf) >= chunkBytes && e.Timestamp != c.Timestamp {
				if c != nil && !flush() {
					return
				}
				own, _ := p.span.Within(d.Start, d.End)
				c, shard = &Chunk{Start: string(own.Start), End: string(own.End), firstTimestamp: e.Timestamp, minVersion: e.Version}, d
			}
			c.Timestamp, c.Count, c.ranges, c.minVersion = e.Timestamp, c.Count+1, c.ranges || e.IsRange(), min(c.minVersion, e.Version)
			buf = e.Append(buf)
		}
		if c != nil {
			flush()
		}
	}
}
