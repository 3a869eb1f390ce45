// Package changelog keeps the recent changes of the watched ranges of one store in memory (docs/design/watch.md). A history
// belongs to keys and not to a replica, so splits and merges do not concern it. It knows from which stamp on it is complete.
// Recent keeps the changes of all keys for some seconds, for watches that start in the past and for reads at a version.
// The package never waits for a reader: at its limit it drops the oldest changes.
package changelog

import (
	"bytes"
	"cmp"
	"container/list"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// chunkBytes is the size from which a chunk ends with the operation at hand.
	chunkBytes = 64 << 10
	// chunkOverhead and historyOverhead are about the memory of either beside its keys and events.
	chunkOverhead   = 192
	historyOverhead = 512
	// maxIdle bounds the histories without a reader, since each new one copies the index.
	maxIdle = 4096
	// maxStacked bounds the abandoned histories of one key, since apply copies its changes into each. A history that has had no
	// reader for abandonedAfter is not just between two polls.
	maxStacked     = 16
	abandonedAfter = time.Second
	// maxRead bounds the chunks of one Read, and so the time for which apply may wait for the lock.
	maxRead = 2048
)

// Log holds the change histories of all watched ranges of a store. It is safe for concurrent use.
type Log struct {
	limit  int64
	linger time.Duration
	index  atomic.Pointer[index]

	mu struct {
		sync.Mutex
		bytes  int64
		chunks list.List // of all histories, the oldest first
		idle   list.List // histories without a reader, the oldest first
	}
}

// History holds the changes of one range, in the order in which the store applied them. All readers of a range share it.
type History struct {
	log        *Log
	start, end string
	begun      chan struct{} // closed once the first Open has set the floor

	// Guarded by Log.mu.
	floor   feed.Map[uint64] // it has every change that this store has applied at a higher stamp (N1)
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
	Stamp      uint64 // of the last change
	Events     []byte // range deletions may reach beyond the history
	Count      uint32 // of the events

	ranges                 bool // it has a range deletion
	firstStamp, minVersion uint64
	history                *History
	place                  *list.Element
}

// Follows reports whether Events is just what a reader lacks who has all keys of the chunk at one position.
func (c *Chunk) Follows(p feed.Position) bool {
	return !c.ranges && c.firstStamp > p.Stamp && c.minVersion > p.Mark
}

func (c *Chunk) size() int64   { return int64(chunkOverhead + len(c.Start) + len(c.End) + cap(c.Events)) }
func (h *History) size() int64 { return int64(historyOverhead + len(h.start) + len(h.end)) }

// New returns a Log of at most limit bytes. A history outlives its last reader by linger.
func New(limit int64, linger time.Duration) *Log {
	l := &Log{limit: limit, linger: linger}
	l.index.Store(&index{})
	return l
}

// Size returns the number of histories and their bytes.
func (l *Log) Size() (histories int, bytes int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(*l.index.Load()), l.mu.bytes
}

// Wants reports whether a history has a key of [start, end).
func (l *Log) Wants(start, end []byte) bool {
	return !l.index.Load().each(start, end, func(*History) bool { return false })
}

func (l *Log) find(start, end string) (x index, at int, found bool) {
	x = *l.index.Load()
	at, found = slices.BinarySearchFunc(x, 0, func(h indexed, _ int) int {
		return cmp.Or(cmp.Compare(h.start, start), cmp.Compare(h.end, end))
	})
	return x, at, found
}

func (l *Log) setIndexLocked(x index) {
	x.link()
	l.index.Store(&x)
}

// Open returns the history of a span, which the caller has to Close. For a new one it calls present, once Wants knows of it.
// That returns the stamps above which all changes will be appended.
func (l *Log) Open(span wire.Span, present func() feed.Map[uint64]) *History {
	start, end := string(span.Start), string(span.End)
	l.mu.Lock()
	x, at, found := l.find(start, end)
	if !found {
		h := &History{log: l, start: start, end: end, floor: feed.Map[uint64]{{Start: start, End: end}}, first: 1 + rand.Uint64()>>1}
		h.begun = make(chan struct{})
		x = slices.Concat(x[:at], index{{History: h}}, x[at:])
		l.setIndexLocked(x)
		l.mu.bytes += h.size()
	}
	h := x[at].History
	h.readers++
	if h.endIdleLocked(); !found {
		l.unstackLocked(span.Start)
	}
	l.trimLocked()
	l.mu.Unlock()
	if found {
		<-h.begun
		return h
	}
	defer close(h.begun)
	stamps := present()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range stamps {
		h.raiseLocked(p.Start, p.End, p.Value)
	}
	return h
}

// unstackLocked drops the oldest abandoned histories of a key. A reader that keeps watching from its last key on leaves many.
func (l *Log) unstackLocked(key []byte) {
	var abandoned []*History
	l.index.Load().each(key, nil, func(h *History) bool {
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
	h.idle, h.closed, h.expiry = idle, time.Now(), time.AfterFunc(l.linger, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if h.idle == idle {
			h.dropLocked()
		}
	})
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
		l.mu.chunks.Remove(c.place)
		l.mu.bytes -= c.size()
	}
	l.mu.bytes -= h.size()
	h.chunks, h.dropped = nil, true
	x, at, _ := l.find(h.start, h.end)
	l.setIndexLocked(slices.Concat(x[:at], x[at+1:]))
}

func (l *Log) trimLocked() {
	for l.mu.bytes > l.limit && l.mu.chunks.Len() > 0 {
		c := l.mu.chunks.Remove(l.mu.chunks.Front()).(*Chunk)
		h := c.history
		h.raiseLocked(c.Start, c.End, c.Stamp)
		h.chunks[0] = nil
		h.chunks, h.first = h.chunks[1:], h.first+1
		l.mu.bytes -= c.size()
	}
	for l.mu.idle.Len() > maxIdle || l.mu.bytes > l.limit && l.mu.idle.Len() > 0 {
		l.mu.idle.Front().Value.(*History).dropLocked()
	}
}

func (h *History) raiseLocked(start, end string, stamp uint64) {
	h.floor.Update(start, end, func(old uint64) uint64 { return max(old, stamp) })
}

// Append records what the shard of [start, end) has applied. It returns the histories that have grown, for Wake.
func (l *Log) Append(start, end []byte, events []feed.Event) (grown []*History) {
	x, own := l.index.Load(), make(map[*History][]int32)
	for i := range events {
		var to []byte
		if events[i].IsRange() {
			to = events[i].Value
		}
		x.each(events[i].Key, to, func(h *History) bool {
			own[h] = append(own[h], int32(i))
			return true
		})
	}
	var buf []byte
	from, to := string(start), string(end)
	for h, places := range own {
		var c *Chunk
		for n, i := range places {
			e := &events[i]
			if c == nil {
				c = &Chunk{Start: max(from, h.start), End: min(to, h.end), firstStamp: e.Stamp, minVersion: e.Version, history: h}
			}
			c.Count, c.ranges, c.minVersion = c.Count+1, c.ranges || e.IsRange(), min(c.minVersion, e.Version)
			if buf = e.Append(buf); n == len(places)-1 || len(buf) >= chunkBytes && events[places[n+1]].Stamp != e.Stamp {
				c.Stamp, c.Events = e.Stamp, bytes.Clone(buf)
				l.add(c)
				c, buf = nil, buf[:0]
			}
		}
		grown = append(grown, h)
	}
	return grown
}

func (l *Log) add(c *Chunk) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if h := c.history; !h.dropped {
		h.chunks, c.place = append(h.chunks, c), l.mu.chunks.PushBack(c)
		l.mu.bytes += c.size()
		l.trimLocked()
	}
}

// Skip records that [start, end) has reached a stamp by changes that were not appended. It wakes the readers.
func (l *Log) Skip(start, end []byte, stamp uint64) {
	l.index.Load().each(start, end, func(h *History) bool {
		l.mu.Lock()
		h.raiseLocked(string(start), string(end), stamp)
		l.mu.Unlock()
		h.Wake()
		return true
	})
}

// Wake wakes the readers of [start, end).
func (l *Log) Wake(start, end []byte) {
	l.index.Load().each(start, end, func(h *History) bool {
		h.Wake()
		return true
	})
}

// Wake closes the channel that Changed has returned.
func (h *History) Wake() {
	h.log.mu.Lock()
	defer h.log.mu.Unlock()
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
	Floor  feed.Map[uint64] // changes up to these stamps may be missing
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

// index finds histories by key. It is an interval tree stored in a sorted slice, where the root of each subtree is its middle
// element. It is immutable, so apply reads it without a lock.
type index []indexed

type indexed struct {
	*History
	reach string // the highest end in its subtree
}

// link fills in reach, and returns that of the root.
func (x index) link() string {
	if len(x) == 0 {
		return ""
	}
	mid := len(x) / 2
	x[mid].reach = max(x[mid].end, x[:mid].link(), x[mid+1:].link())
	return x[mid].reach
}

// each calls f for the histories that have a key of [start, end), or the key start if end is nil. It returns false as soon as
// f does.
func (x index) each(start, end []byte, f func(*History) bool) bool {
	mid := len(x) / 2
	if len(x) == 0 || x[mid].reach <= string(start) {
		return true
	}
	if !x[:mid].each(start, end, f) {
		return false
	}
	h := x[mid].History
	if h.start > string(start) && h.start >= string(end) {
		return true
	}
	return (h.end <= string(start) || f(h)) && x[mid+1:].each(start, end, f)
}
