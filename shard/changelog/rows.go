package changelog

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// changeOverhead is about the memory of a change in a keyIndex.
const changeOverhead = 64

// place is where an event is in a segment: the index of its record in the upper half, and its offset there in the lower.
type place uint64

// eventsFrom iterates over the events of the records from an index on. An event is valid until the next one.
func eventsFrom(records []record, from int, onlyRemovals bool) iter.Seq2[place, *feed.Event] {
	return func(yield func(place, *feed.Event) bool) {
		var e feed.Event
		for i := from; i < len(records); i++ {
			all := records[i].events
			for rest := all; len(rest) > 0 && (records[i].removals || !onlyRemovals); {
				at := place(i)<<32 | place(len(all)-len(rest))
				rest, _ = e.Decode(rest) // encoded by this process
				if (e.Kind != feed.Put || !onlyRemovals) && !yield(at, &e) {
					return
				}
			}
		}
	}
}

// countIndex counts the memory that a reader has added to an index of a segment.
func (r *Recent) countIndex(s *segment, bytes int) {
	if bytes == 0 {
		return
	}
	r.mu.Lock()
	defer r.unlock()
	if slices.Contains(r.mu.segments, s) {
		r.growLocked(s, bytes)
	}
}

// keyIndex finds the changes of a segment by key. It points into the blocks of the segment.
type keyIndex struct {
	sync.Mutex
	changes
}

// changes is the content of a keyIndex.
type changes struct {
	records []record // those that are indexed
	points  *btree.BTreeG[change]
	ranges  []rangeDeletion
}

// change is a put or the removal of one key. The versions of a key rise in the order of appending.
type change struct {
	key     []byte
	version uint64
	place   place
}

func (a change) less(b change) bool {
	return cmp.Or(bytes.Compare(a.key, b.key), cmp.Compare(a.version, b.version), cmp.Compare(a.place, b.place)) < 0
}

type rangeDeletion struct {
	wire.Span
	version uint64
	place   place
}

// extend indexes the records that are new. It returns a copy for one reader, and the bytes that it has added.
func (x *keyIndex) extend(records []record) (_ changes, added int) {
	x.Lock()
	defer x.Unlock()
	if x.points == nil {
		x.points = btree.NewG(16, change.less)
	}
	for at, e := range eventsFrom(records, len(x.records), false) {
		added += changeOverhead
		if e.IsRange() {
			x.ranges = append(x.ranges, rangeDeletion{wire.Span{Start: e.Key, End: e.Value}, e.Version, at})
		} else {
			x.points.ReplaceOrInsert(change{e.Key, e.Version, at})
		}
	}
	if len(records) > len(x.records) {
		x.records = records
	}
	return changes{x.records, x.points.Clone(), x.ranges}, added
}

// cursor walks over the changed keys of one segment. It has only the range deletions that matter to its reader.
type cursor struct {
	changes
	next []byte // the first key that the reader has not visited, or nil
}

// Rows is one page of the rows at a version. Its methods mean the same as those of engine.Iter, and it must be closed.
//
// The row of a key is its last change up to the version in the base of the version or a later segment. If there is none, it is
// the row that the base has pinned. Only the versions of one key rise in the order of appending, so any segment may have such a change.
//
// INVARIANT(rows): Rows yields the rows that the writes up to its version have left, or it fails.
// TestTheHistoryReturnsTheTruthOrNothing tests this.
type Rows struct {
	recent   *Recent
	segments []*segment
	span     wire.Span
	version  uint64
	reverse  bool

	pinned   *engine.Iter // nil if it could not be opened
	onPinned bool         // the key at hand is that of pinned, which must not move while its value is in use
	cursors  []cursor     // the oldest first

	work     engine.Work
	deadline time.Time
	visited  int

	key        []byte     // the last that was visited, or the position of the cut
	row        feed.Event // its Key is not used
	valid, cut bool
	err        error
}

// Rows returns the rows of a span as the writes with versions up to the given one have left them, or nil if r cannot prove them.
// All changes of the span up to that version must have been appended or skipped.
func (r *Recent) Rows(span wire.Span, version uint64, reverse bool, work engine.Work) *Rows {
	if r == nil {
		return nil
	}
	segments, records := r.acquire(span, version)
	if segments == nil {
		return nil
	}
	p := &Rows{recent: r, segments: segments, span: span, version: version, reverse: reverse, work: work}
	open := segments[0].rows.NewPage
	if reverse {
		open = segments[0].rows.NewReversePage
	}
	if p.pinned, p.err = open(span.Start, span.End, work); p.err != nil {
		return p
	}
	for i, s := range segments {
		all, added := s.byKey.extend(records[i])
		r.countIndex(s, added)
		c := cursor{changes: changes{records: all.records, points: all.points}}
		for _, d := range all.ranges {
			if d.version <= version && overlap(span, d.Span) {
				c.ranges = append(c.ranges, d)
			}
		}
		if reverse {
			p.seek(&c, change{key: span.End})
		} else {
			p.seek(&c, change{key: span.Start})
		}
		p.cursors = append(p.cursors, c)
	}
	p.deadline = time.Now().Add(work.Time)
	p.advance()
	return p
}

// acquire returns the base of a version and the later segments that it needs, with their records. The caller releases them.
func (r *Recent) acquire(span wire.Span, version uint64) (segments []*segment, records [][]record) {
	r.mu.Lock()
	defer r.unlock()
	if version >= r.mu.high {
		r.prepareLocked() // on an idle store, the past is the present
	}
	all := r.fromBaseLocked(version)
	skipped := func(k skip) bool { return k.low <= version && overlap(span, k.Span) }
	for _, s := range all {
		if skipped(skip{keyspaceRows, s.leftOut}) || slices.ContainsFunc(s.skips, skipped) {
			return nil, nil
		}
	}
	for i, s := range all {
		switch {
		case s.low <= version:
			records = append(records, s.records)
		case i == 0:
			records = append(records, nil) // only its pin is needed
		default:
			continue
		}
		s.refs.Add(1)
		segments = append(segments, s)
	}
	return segments, records
}

// seek moves a cursor to the first change beyond a position, in the direction of the page.
func (p *Rows) seek(c *cursor, from change) {
	c.next = nil
	visit := func(found change) bool {
		if p.reverse && !found.less(from) {
			return true
		}
		if p.span.Contains(found.key) {
			c.next = found.key
		}
		return false
	}
	if p.reverse {
		c.points.DescendLessOrEqual(from, visit)
	} else {
		c.points.AscendGreaterOrEqual(from, visit)
	}
}

func (p *Rows) precedes(a, b []byte) bool {
	if p.reverse {
		a, b = b, a
	}
	return bytes.Compare(a, b) < 0
}

// advance visits keys until one has a row, or the span or the work ends.
func (p *Rows) advance() {
	for p.valid = false; !p.valid; p.visited++ {
		if p.onPinned {
			p.pinned.Next()
		}
		var key []byte
		if p.pinned.Valid() {
			key = p.pinned.Key()
		}
		for i := range p.cursors {
			if next := p.cursors[i].next; next != nil && (key == nil || p.precedes(next, key)) {
				key = next
			}
		}
		end, cut := p.pinned.Cut()
		switch {
		case p.Err() != nil, key == nil && !cut:
			return
		case cut && (key == nil || p.precedes(end, key) || p.reverse && bytes.Equal(end, key)): // its pinned row is unknown
			p.key, p.cut = append(p.key[:0], end...), true
			return
		case p.spent():
			if p.cut = true; p.reverse { // a cut in reverse names a key that the next page visits
				p.key = append(p.key[:0], key...)
			}
			return
		}
		p.key = append(p.key[:0], key...)
		p.visit()
	}
}

// spent reports whether the work is used up. A page visits at least one key.
func (p *Rows) spent() bool {
	const keysPerClockReading = 16
	return p.visited > 0 && (p.visited >= p.work.Keys || p.work.Time > 0 && p.visited%keysPerClockReading == 0 && time.Now().After(p.deadline))
}

// visit finds the row of p.key, and moves the cursors past it.
func (p *Rows) visit() {
	p.onPinned = p.pinned.Valid() && bytes.Equal(p.pinned.Key(), p.key)
	p.row = feed.Event{} // no change so far
	for i := range p.cursors {
		c := &p.cursors[i]
		var at place
		if bytes.Equal(c.next, p.key) {
			c.points.DescendLessOrEqual(change{p.key, p.version, math.MaxUint64}, func(last change) bool {
				if bytes.Equal(last.key, p.key) {
					at = last.place
					_, _ = p.row.Decode(c.records[at>>32].events[uint32(at):]) // encoded by this process
				}
				return false
			})
			if p.reverse {
				p.seek(c, change{key: p.key})
			} else {
				p.seek(c, change{p.key, math.MaxUint64, math.MaxUint64})
			}
		}
		if slices.ContainsFunc(c.ranges, func(d rangeDeletion) bool { return d.place >= at && d.Contains(p.key) }) {
			p.row.Kind = feed.DeleteRange
		}
	}
	if p.row.Kind == 0 && p.onPinned {
		h := p.pinned.Header()
		p.row = feed.Event{Kind: feed.Put, Value: p.pinned.Value(), Version: h.Version, Expiry: h.Expiry}
		if h.Version > p.version {
			p.err = fmt.Errorf("the pinned row of %x has version %d, which is above %d", p.key, h.Version, p.version)
		}
	}
	p.valid = p.row.Kind == feed.Put && p.Err() == nil
}

// Valid reports whether the page is at a row. When it turns false, Err and Cut say why.
func (p *Rows) Valid() bool { return p.valid }

// Next moves to the next row, and reports whether there is one.
func (p *Rows) Next() bool {
	if p.valid {
		p.advance()
	}
	return p.valid
}

// Key returns the routing key, valid until the next move.
func (p *Rows) Key() []byte { return p.key }

// Header returns the version and the expiry of the row.
func (p *Rows) Header() engine.ValueHeader {
	return engine.ValueHeader{Version: p.row.Version, Expiry: p.row.Expiry}
}

// Value returns the user's bytes, valid until the next move.
func (p *Rows) Value() []byte { return p.row.Value }

// Cut reports whether the page has stopped because its work was used up, and at which key. See engine.Iter.Cut.
func (p *Rows) Cut() (key []byte, ok bool) { return p.key, p.cut }

// Err returns the first failure. After one, the history is lost for this page, but the replica need not be damaged.
func (p *Rows) Err() error {
	if p.err != nil {
		return p.err
	}
	return p.pinned.Err()
}

// Close releases the page and returns Err. It must not be used afterwards.
func (p *Rows) Close() error {
	p.recent.release(p.segments)
	if p.pinned == nil {
		return p.err
	}
	return cmp.Or(p.err, p.pinned.Close())
}
