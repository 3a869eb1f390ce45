package changelog

import (
	"cmp"
	"container/list"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// chunkBytes is the size from which a chunk ends with the operation at hand.
	chunkBytes = 64 << 10
	// chunkOverhead, batchOverhead and historyOverhead are about the memory of each beside its keys and events.
	chunkOverhead   = 128
	batchOverhead   = 128
	historyOverhead = 640
	// maxIdle bounds the histories without a reader, so that they leave the memory to changes.
	maxIdle = 4096
	// maxStacked bounds the abandoned histories of one key, since apply makes a chunk of its changes for each. A history that has had no
	// reader for abandonedAfter is not just between two watches.
	maxStacked     = 16
	abandonedAfter = time.Second
	// maxRead bounds the chunks of one Read, and so the time for which apply may wait for the lock.
	maxRead = 2048
)

// followers is the part of Log.mu that this file is about.
type followers struct {
	batches list.List // that histories have chunks of, the oldest first
	idle    list.List // histories without a reader, the oldest first
}

// batch holds those changes of one Append that any history has. The window and all these histories share its events.
type batch struct {
	events []byte

	// Guarded by Log.mu.
	chunks []*Chunk
	size   int64 // of the chunks, without what they share
	live   int   // chunks whose history has not been dropped
	place  *list.Element
	refs   int // the histories together, and the window
}

func (b *batch) bytes() int64 { return int64(batchOverhead + cap(b.events)) }

// extent says where in a batch an event is. It is empty if the batch does not have the event.
type extent struct{ start, end int }

func (x extent) size() int { return x.end - x.start }

// History holds the changes of one range, in the order in which the store applied them. All readers of a range share it.
type History struct {
	log        *Log
	start, end string
	priority   uint64        // in the index
	begun      chan struct{} // closed once the first Open has set the floor

	// Guarded by Log.mu.
	floor   feed.Map[uint64] // it has every change that this store has applied at a higher timestamp (N1)
	chunks  []*Chunk
	first   uint64        // offset of chunks[0]. It begins at random, so that offsets of other histories do not fit.
	changed chan struct{} // nil: nobody waits
	readers int
	idle    *list.Element
	closed  time.Time // by its last reader
	expiry  *time.Timer
	dropped bool
}

// Chunk holds the changes of complete operations on one shard. It is immutable.
type Chunk struct {
	Start, End string // the keys that the shard and the history have in common
	Timestamp  uint64 // of the last change
	Events     []byte // range deletions may reach beyond the history
	Count      uint32 // of the events

	ranges                     bool // it has a range deletion
	firstTimestamp, minVersion uint64
	history                    *History
	batch                      *batch
}

// Follows reports whether Events is just what a reader lacks who has all keys of the chunk at one position.
func (c *Chunk) Follows(p feed.Position) bool {
	return !c.ranges && c.firstTimestamp > p.Timestamp && c.minVersion > p.Mark
}

func (h *History) size() int64 { return int64(historyOverhead + len(h.start) + len(h.end)) }

// Follows reports whether a history has a key of [start, end).
func (l *Log) Follows(start, end []byte) bool {
	return !l.followed.Load().each(start, end, func(*History) bool { return false })
}

// Open returns the history of a span, which the caller has to Close. For a new one it calls present, once Follows knows of it.
// That returns the timestamps above which all changes will be appended.
func (l *Log) Open(span wire.Span, present func() feed.Map[uint64]) *History {
	start, end := string(span.Start), string(span.End)
	l.mu.Lock()
	h := l.followed.Load().find(start, end)
	found := h != nil
	if !found {
		h = &History{log: l, start: start, end: end, priority: rand.Uint64(), begun: make(chan struct{})}
		h.floor, h.first = feed.Map[uint64]{{Start: start, End: end}}, 1+rand.Uint64()>>1
		l.followed.Store(l.followed.Load().with(h))
		l.mu.usage.Ranges++
		l.mu.usage.FollowedBytes += h.size()
	}
	h.readers++
	h.endIdleLocked()
	if !found {
		l.unstackLocked(span.Start)
	}
	l.unlock()
	if found {
		<-h.begun
		return h
	}
	defer close(h.begun)
	timestamps := present()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range timestamps {
		h.raiseLocked(p.Start, p.End, p.Value)
	}
	return h
}

// unstackLocked drops the oldest abandoned histories of a key. A reader that keeps watching from its last key on leaves many.
func (l *Log) unstackLocked(key []byte) {
	var abandoned []*History
	l.followed.Load().each(key, nil, func(h *History) bool {
		if h.idle != nil && time.Since(h.closed) > abandonedAfter {
			abandoned = append(abandoned, h)
		}
		return true
	})
	slices.SortFunc(abandoned, func(a, b *History) int { return a.closed.Compare(b.closed) })
	for _, h := range abandoned[:max(len(abandoned)-maxStacked, 0)] {
		h.dropLocked()
	}
}

// Close ends one Open.
func (h *History) Close() {
	l := h.log
	l.mu.Lock()
	defer l.mu.Unlock()
	if h.readers--; h.readers > 0 {
		return
	}
	idle := l.mu.idle.PushBack(h)
	h.idle, h.closed, h.expiry = idle, time.Now(), time.AfterFunc(l.cfg.Linger, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if h.idle == idle {
			h.dropLocked()
		}
	})
	if l.mu.idle.Len() > maxIdle {
		l.mu.idle.Front().Value.(*History).dropLocked()
	}
}

func (h *History) endIdleLocked() {
	if h.idle != nil {
		h.log.mu.idle.Remove(h.idle)
		h.expiry.Stop()
		h.idle = nil
	}
}

func (h *History) dropLocked() {
	l := h.log
	h.endIdleLocked()
	for _, c := range h.chunks {
		c.batch.live--
		if c.batch.live == 0 {
			l.removeBatchLocked(c.batch)
		}
	}
	l.mu.usage.Ranges--
	l.mu.usage.FollowedBytes -= h.size()
	h.chunks, h.dropped = nil, true
	l.followed.Store(l.followed.Load().without(h))
}

// dropFollowedLocked drops the oldest changes of the histories, or else the oldest history without a reader. It returns false if
// there is neither.
func (l *Log) dropFollowedLocked() bool {
	if oldest := l.mu.batches.Front(); oldest != nil {
		b := oldest.Value.(*batch)
		for _, c := range b.chunks {
			if h := c.history; !h.dropped {
				h.raiseLocked(c.Start, c.End, c.Timestamp)
				h.chunks[0] = nil
				h.chunks, h.first = h.chunks[1:], h.first+1
			}
		}
		l.removeBatchLocked(b)
		return true
	}
	oldest := l.mu.idle.Front()
	if oldest != nil {
		oldest.Value.(*History).dropLocked()
	}
	return oldest != nil
}

// removeBatchLocked is called once no history has a chunk of a batch.
func (l *Log) removeBatchLocked(b *batch) {
	l.mu.batches.Remove(b.place)
	l.mu.usage.FollowedBytes -= b.size
	b.chunks, b.place = nil, nil
	l.releaseBatchLocked(b)
}

func (l *Log) releaseBatchLocked(b *batch) {
	b.refs--
	if b.refs == 0 {
		l.mu.usage.FollowedBytes -= b.bytes()
	}
}

func (h *History) raiseLocked(start, end string, timestamp uint64) {
	h.floor.Update(start, end, func(old uint64) uint64 { return max(old, timestamp) })
}

// encode returns a batch of the events that the histories have, or nil. encoded says for each event where it is in the batch.
func (x *index) encode(shard *base.Descriptor, events []feed.Event) (b *batch, encoded []extent, grown []*History) {
	if x.each(shard.Start, shard.End, func(*History) bool { return false }) {
		return nil, nil, nil
	}
	var own map[*History][]int
	size := 0
	for i := range events {
		var to []byte
		if events[i].IsRange() {
			to = events[i].Value
		}
		x.each(events[i].Key, to, func(h *History) bool {
			if own == nil {
				own, encoded = make(map[*History][]int), make([]extent, len(events))
			}
			if encoded[i].size() == 0 {
				encoded[i] = extent{size, size + events[i].Size()}
				size = encoded[i].end
			}
			if own[h] == nil {
				grown = append(grown, h)
			}
			own[h] = append(own[h], i)
			return true
		})
	}
	if size == 0 {
		return nil, nil, nil
	}
	b = &batch{events: slices.Grow([]byte(nil), size)}
	for i := range events {
		if encoded[i].size() > 0 {
			b.events = events[i].Append(b.events)
		}
	}
	start, end := string(shard.Start), string(shard.End)
	b.size = int64(len(start) + len(end))
	for _, h := range grown {
		for places := own[h]; len(places) > 0; {
			c := &Chunk{Start: max(start, h.start), End: min(end, h.end), history: h, batch: b}
			places = places[b.fill(c, events, encoded, places):]
		}
	}
	return b, encoded, grown
}

// fill adds a chunk with the first of some events, and returns how many it has taken.
func (b *batch) fill(c *Chunk, events []feed.Event, encoded []extent, places []int) (n int) {
	c.firstTimestamp, c.minVersion = events[places[0]].Timestamp, wire.NoChange
	size := 0
	for ; n < len(places) && (size < chunkBytes || events[places[n]].Timestamp == c.Timestamp); n++ {
		e := &events[places[n]]
		c.Timestamp, c.Count, c.ranges, c.minVersion = e.Timestamp, c.Count+1, c.ranges || e.IsRange(), min(c.minVersion, e.Version)
		size += encoded[places[n]].size()
	}
	from, to := encoded[places[0]].start, encoded[places[n-1]].end
	c.Events = b.events[from:to:to]
	if to-from > size { // events of other histories lie in between
		c.Events = make([]byte, 0, size)
		for _, i := range places[:n] {
			c.Events = append(c.Events, b.events[encoded[i].start:encoded[i].end]...)
		}
		b.size += int64(size)
	}
	b.chunks, b.size = append(b.chunks, c), b.size+chunkOverhead
	return n
}

// addBatchLocked gives the histories their chunks of a batch, which may be nil.
func (l *Log) addBatchLocked(b *batch) {
	if b == nil {
		return
	}
	for _, c := range b.chunks {
		if h := c.history; !h.dropped {
			h.chunks = append(h.chunks, c)
			b.live++
		}
	}
	b.place, b.refs = l.mu.batches.PushBack(b), 1
	l.mu.usage.FollowedBytes += b.size + b.bytes()
}

// Wake wakes the readers of [start, end).
func (l *Log) Wake(start, end []byte) {
	l.followed.Load().each(start, end, func(h *History) bool {
		h.Wake()
		return true
	})
}

// Wake closes the channel that Changed has returned.
func (h *History) Wake() {
	h.log.mu.Lock()
	defer h.log.mu.Unlock()
	h.wakeLocked()
}

func (h *History) wakeLocked() {
	if h.changed != nil {
		close(h.changed)
		h.changed = nil
	}
}

// Changed returns a channel that the next Wake closes.
func (h *History) Changed() <-chan struct{} {
	h.log.mu.Lock()
	defer h.log.mu.Unlock()
	if h.changed == nil {
		h.changed = make(chan struct{})
	}
	return h.changed
}

// Excerpt is a contiguous section of a history.
type Excerpt struct {
	Floor  feed.Map[uint64] // changes up to these timestamps may be missing
	Offset uint64           // of the first chunk
	Chunks []*Chunk
	More   bool
}

// Read returns the chunks from the lowest of some offsets on. One that the history does not have stands for its beginning.
func (h *History) Read(offsets []uint64) Excerpt {
	h.log.mu.Lock()
	defer h.log.mu.Unlock()
	n := uint64(len(h.chunks))
	from := n
	for _, o := range offsets {
		if o < h.first || o > h.first+n {
			o = h.first
		}
		from = min(from, o-h.first)
	}
	to := min(from+maxRead, n)
	return Excerpt{Floor: slices.Clone(h.floor), Offset: h.first + from, Chunks: slices.Clone(h.chunks[from:to]), More: to < n}
}

// index finds histories by key. It is an interval tree, kept balanced as a treap (Seidel and Aragon, 1996). It is immutable, so
// apply reads it without a lock, and a change copies one path. nil is the empty index.
type index struct {
	*History
	left, right *index
	reach       string // the highest end in the tree
}

func newIndex(left *index, h *History, right *index) *index {
	x := &index{h, left, right, h.end}
	for _, side := range []*index{left, right} {
		if side != nil {
			x.reach = max(x.reach, side.reach)
		}
	}
	return x
}

func (h *History) compare(start, end string) int {
	return cmp.Or(cmp.Compare(h.start, start), cmp.Compare(h.end, end))
}

func (x *index) find(start, end string) *History {
	for x != nil {
		switch order := x.compare(start, end); {
		case order < 0:
			x = x.right
		case order > 0:
			x = x.left
		default:
			return x.History
		}
	}
	return nil
}

func (x *index) with(h *History) *index {
	below, above := x.split(h)
	return below.join(newIndex(nil, h, nil)).join(above)
}

func (x *index) without(h *History) *index {
	below, above := x.split(h)
	return below.join(above)
}

// split returns the histories that are ordered before h, and those after it.
func (x *index) split(h *History) (below, above *index) {
	if x == nil {
		return nil, nil
	}
	switch order := x.compare(h.start, h.end); {
	case order < 0:
		below, above = x.right.split(h)
		return newIndex(x.left, x.History, below), above
	case order > 0:
		below, above = x.left.split(h)
		return below, newIndex(above, x.History, x.right)
	}
	return x.left, x.right
}

// join appends histories that are ordered after those of x.
func (x *index) join(above *index) *index {
	switch {
	case x == nil || above == nil:
		return cmp.Or(x, above)
	case x.priority > above.priority:
		return newIndex(x.left, x.History, x.right.join(above))
	}
	return newIndex(x.join(above.left), above.History, above.right)
}

// each calls f for the histories that have a key of [start, end), or the key start if end is nil. It returns false as soon as
// f does.
func (x *index) each(start, end []byte, f func(*History) bool) bool {
	if x == nil || x.reach <= string(start) {
		return true
	}
	if !x.left.each(start, end, f) {
		return false
	}
	if x.start > string(start) && x.start >= string(end) {
		return true
	}
	return (x.end <= string(start) || f(x.History)) && x.right.each(start, end, f)
}
