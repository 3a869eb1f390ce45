package changelog

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// changeOverhead is the most memory of a change in a keyIndex, whose nodes may be half empty.
const changeOverhead = 96

// keyIndex finds the changes of a segment by key. Readers build it. It points into the blocks of the segment.
type keyIndex struct {
	records []record // those that are indexed
	points  *btree.BTreeG[change]
	ranges  []change
}

// change is an event in a keyIndex. The versions of a key rise in the order of appending, and are never 0.
type change struct {
	key     []byte
	version uint64
	place   uint64 // the index of its record in the upper half, and its offset there in the lower
}

func (a change) less(b change) bool {
	return cmp.Or(bytes.Compare(a.key, b.key), cmp.Compare(a.version, b.version), cmp.Compare(a.place, b.place)) < 0
}

func (x *keyIndex) event(c change) (e feed.Event) {
	_, _ = e.Decode(x.records[c.place>>32].events[uint32(c.place):]) // encoded by this process
	return e
}

// indexed indexes the records that are new. It returns a copy for one reader, without the range deletions that are not its concern.
func (b borrowed) indexed(span wire.Span, version uint64) keyIndex {
	b.indexing.Lock()
	defer b.indexing.Unlock()
	x := &b.index
	for i := len(x.records); i < len(b.seen); i++ {
		x.records = b.seen[:i+1]
		var e feed.Event
		for rest := b.seen[i].events; len(rest) > 0; {
			place := uint64(i)<<32 | uint64(len(b.seen[i].events)-len(rest))
			rest, _ = e.Decode(rest) // encoded by this process
			if e.IsRange() {
				x.ranges = append(x.ranges, change{e.Key, e.Version, place})
			} else {
				x.points.ReplaceOrInsert(change{e.Key, e.Version, place})
			}
		}
	}
	foreign := func(c change) bool { return c.version > version || !concerns(new(x.event(c)), span) }
	return keyIndex{x.records, x.points.Clone(), slices.DeleteFunc(slices.Clone(x.ranges), foreign)}
}

// Rows is one page of the rows at a version. Its methods mean the same as those of engine.Iter, and it must be closed.
//
// The row of a key is its last change up to the version among those that follow the base of the version. If there is none, it is
// the row that the base has pinned. Only the versions of one key rise in the order of appending, so any segment may have such a change.
//
// The pin may be younger than the version. A pinned row is still right if its own version is not higher, and an absent one if no
// row of the span was removed above the version before the pin. Otherwise the old row is lost.
//
// INVARIANT(rows): Rows yields the rows that the writes up to its version have left, or it fails.
// TestTheHistoryReturnsTheTruthOrNothing tests this.
type Rows struct {
	log      *Log
	base     *baseRows
	segments []borrowed
	span     wire.Span
	spanStop []byte // the stop at the end of span, if that is only a part of what was asked for
	version  uint64
	reverse  bool

	pinned   *engine.Iter
	onPinned bool       // the key at hand is that of pinned, which must not move while its value is in use
	indexes  []keyIndex // of the segments
	from     change     // the changes beyond it, in the direction of the page, have not been visited

	work     engine.Work
	deadline time.Time
	visited  int

	key            []byte     // the last that was visited, or the position of the stop
	row            feed.Event // its Key is not used
	valid, stopped bool
	err            error
}

// Rows returns the rows of a span as the writes with versions up to the given one have left them, or nil if l cannot prove them.
// All changes of the span up to that version must have been appended or skipped. The page stops where keys begin that have arrived at
// the store or left it at another time.
func (l *Log) Rows(span wire.Span, version uint64, reverse bool, work engine.Work) *Rows {
	p := &Rows{log: l, span: span, version: version, reverse: reverse, work: work}
	if !p.acquire() {
		return nil
	}
	open := p.base.rows.NewPage
	p.from.key = p.span.Start
	if reverse {
		open, p.from.key = p.base.rows.NewReversePage, p.span.End
	}
	if p.pinned, p.err = open(p.span.Start, p.span.End, work); p.err != nil { // the engine has just released the pin
		l.release(p.base, p.segments)
		return nil
	}
	for _, s := range p.segments {
		p.indexes = append(p.indexes, s.indexed(p.span, version))
	}
	p.deadline = time.Now().Add(work.Time)
	p.advance()
	return p
}

// acquire narrows the page to the first part of its span, and borrows the base of that and the changes that it needs. It returns false
// if there is no such base.
func (p *Rows) acquire() bool {
	l, version := p.log, p.version
	l.mu.Lock()
	defer l.unlock()
	if version >= l.mu.high && !l.mu.closed {
		l.prepareLocked() // on an idle store, the past is the present
	}
	p.span, p.spanStop = l.firstPartLocked(p.span, version, p.reverse)
	from := l.baseLocked(p.span, version)
	if from == nil || from.high > version && from.removed.highest(p.span) > version {
		return false
	}
	p.base = from
	from.refs++
	if from.kept != nil {
		p.segments = append(p.segments, from.kept.borrowLocked())
	}
	for _, s := range l.mu.segments[max(slices.Index(l.mu.segments, from.in), 0):] {
		if s.low <= version {
			l.growLocked(s, s.unindexed*changeOverhead) // before the index grows, so that there is room for it
			p.segments, s.unindexed = append(p.segments, s.borrowLocked()), 0
		}
	}
	return true
}

// nextKey returns the first key that has not been visited, and that has a pinned row or a change. It returns nil if there is none.
func (p *Rows) nextKey() (key []byte) {
	if p.pinned.Valid() {
		key = p.pinned.Key()
	}
	take := func(c change) bool {
		if p.span.Contains(c.key) && (key == nil || p.precedes(c.key, key)) {
			key = c.key
		}
		return false
	}
	for _, x := range p.indexes {
		if p.reverse {
			x.points.DescendLessOrEqual(p.from, take)
		} else {
			x.points.AscendGreaterOrEqual(p.from, take)
		}
	}
	return key
}

// precedes reports whether the page visits a before b. Equal keys count as in order only in reverse.
func (p *Rows) precedes(a, b []byte) bool { return (bytes.Compare(a, b) < 0) != p.reverse }

// advance visits keys until one has a row, or the span or the work ends. A page visits at least one key.
func (p *Rows) advance() {
	for p.valid = false; !p.valid; p.visited++ {
		if p.onPinned {
			p.pinned.Next()
		}
		key := p.nextKey()
		end, stopped := p.pinned.StoppedAt()
		switch {
		case p.Err() != nil:
			return
		case key == nil && !stopped:
			p.key, p.stopped = append(p.key[:0], p.spanStop...), p.spanStop != nil
			return
		case stopped && (key == nil || p.precedes(end, key)): // its pinned row is unknown
			p.key, p.stopped = append(p.key[:0], end...), true
			return
		case p.visited > 0 && (p.visited >= p.work.Keys || p.work.Time > 0 && time.Now().After(p.deadline)):
			p.stopped = true
			if p.reverse { // a stop in reverse names a key that the next page visits
				p.key = append(p.key[:0], key...)
			}
			return
		}
		p.key = append(p.key[:0], key...)
		p.visit()
	}
}

// visit finds the row of p.key, and moves p.from past it.
func (p *Rows) visit() {
	p.from = change{key: p.key}
	if !p.reverse {
		p.from = change{p.key, math.MaxUint64, math.MaxUint64}
	}
	p.onPinned = p.pinned.Valid() && bytes.Equal(p.pinned.Key(), p.key)
	p.row = feed.Event{} // no change so far
	for _, x := range p.indexes {
		var last change
		x.points.DescendLessOrEqual(change{p.key, p.version, math.MaxUint64}, func(c change) bool {
			if bytes.Equal(c.key, p.key) {
				last, p.row = c, x.event(c)
			}
			return false
		})
		for _, c := range x.ranges {
			if c.place >= last.place && string(c.key) <= string(p.key) && string(p.key) < string(x.event(c).Value) {
				p.row.Kind = feed.DeleteRange
			}
		}
	}
	if p.row.Kind == 0 && p.onPinned {
		h := p.pinned.Header()
		p.row = feed.Event{Kind: feed.Put, Value: p.pinned.Value(), Version: h.Version, Expiry: h.Expiry}
		if h.Version > p.version {
			p.err = fmt.Errorf("the pinned row of %.64x has version %d, which is above %d", p.key, h.Version, p.version)
		}
	}
	p.valid = p.row.Kind == feed.Put && p.Err() == nil
}

// Valid reports whether the page is at a row. When it turns false, Err and StoppedAt say why.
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

// StoppedAt reports whether the page has stopped before the end of its span, and at which key. See engine.Iter.StoppedAt.
func (p *Rows) StoppedAt() (key []byte, ok bool) { return p.key, p.stopped }

// Err returns the first failure. After one, the history is lost for this page, but the replica need not be damaged.
func (p *Rows) Err() error { return cmp.Or(p.err, p.pinned.Err()) }

// Close releases the page and returns Err. It must not be used afterwards.
func (p *Rows) Close() error {
	p.log.release(p.base, p.segments)
	return cmp.Or(p.err, p.pinned.Close())
}
