// Package scanskip lets scans skip over runs of deleted keys that compactions have not removed yet. Keys that are used as a queue
// leave such a gap in front of the queue's head, and every scan from the start would otherwise walk over all the tombstones. The
// package never reads the database itself: scans and commits report to it.
package scanskip

import (
	"bytes"
	"math"
	"runtime"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
)

// Gaps remembers key ranges that hold no live key. The zero value is ready to use.
//
// INVARIANT: an iterator that was opened after the gap [lo, hi) was learned has no key in that range. A writer shortens the gaps
// that contain its keys before its write becomes visible, and a scan looks for gaps after it has opened its iterator. A scan
// ignores gaps that were learned after it opened its iterator, because their keys may have been deleted in between.
// TestAWriteShortensAGapAlsoWhileTheGapIsBeingLearned tests this.
//
// A scan finds a gap in a past state of the database. So the scan registers a Watch before it opens its iterator, and waits for
// the writers that may not have seen the Watch. Writers are counted in two alternating turns, as in read-copy-update. Later
// writes are noted in the Watch.
//
// Without gaps and watches, a commit costs two atomic additions. Otherwise the commit also iterates over its keys.
type Gaps struct {
	any     atomic.Bool // there are gaps or watches
	turn    atomic.Uint32
	writers [2]atomic.Int64 // by turn
	learned atomic.Uint64   // how many gaps have been learned; set under mu
	missed  atomic.Uint64   // watches that were refused
	mu      struct {
		sync.Mutex
		list    []gap // in key order, none touches another
		watches []*Watch
		clock   uint64
	}
}

// gap is [lo, hi); the slices are never changed.
type gap struct {
	lo, hi []byte
	used   uint64
	born   uint64 // the value of Gaps.learned when the gap was added
}

// Watch notes the lowest key from lo on that was written since it was registered.
type Watch struct {
	lo, lowest []byte
	lost       bool
}

const (
	maxGaps = 256 // with bounds of at most 4 KiB each
	// gapWait bounds how long a scan waits for writers that have not seen its watch. Past it nothing is learned.
	gapWait = time.Millisecond
	// gapSpins bounds the same wait by the number of yields, because the virtual time of tests does not pass during a spin.
	// On a real clock gapWait ends first.
	gapSpins = 1 << 15
)

// Begin shortens the gaps that contain keys of b. Pass its result to End once the write is visible. If the outcome of the write
// is unknown, never call End.
func (g *Gaps) Begin(b *pebble.Batch) (turn uint32) {
	turn = g.enter()
	if g.any.Load() {
		g.written(b)
	}
	return turn
}

func (g *Gaps) enter() uint32 {
	for {
		t := g.turn.Load()
		g.writers[t&1].Add(1)
		if g.turn.Load() == t {
			return t & 1
		}
		g.writers[t&1].Add(-1)
	}
}

// End reports that the write announced by Begin or BeginAll is visible.
func (g *Gaps) End(turn uint32) { g.writers[turn].Add(-1) }

// BeginAll is begin for a write that may bring any key.
func (g *Gaps) BeginAll() (turn uint32) {
	turn = g.enter()
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.list = nil
	for _, w := range g.mu.watches {
		w.lost = true
	}
	return turn
}

func (g *Gaps) written(b *pebble.Batch) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for r := b.Reader(); ; {
		kind, key, _, ok, err := r.Next()
		if !ok || err != nil {
			return // the commit will say what is wrong with it
		}
		switch kind {
		case pebble.InternalKeyKindSet, pebble.InternalKeyKindSetWithDelete:
			if layout.IsDataKey(key) {
				g.putLocked(key)
			}
		}
	}
}

func (g *Gaps) putLocked(key []byte) {
	if i := g.atLocked(key); i >= 0 {
		if bytes.Equal(g.mu.list[i].lo, key) {
			g.mu.list = slices.Delete(g.mu.list, i, i+1)
		} else {
			g.mu.list[i].hi = bytes.Clone(key)
		}
	}
	for _, w := range g.mu.watches {
		if bytes.Compare(key, w.lo) >= 0 && (w.lowest == nil || bytes.Compare(key, w.lowest) < 0) {
			w.lowest = bytes.Clone(key)
		}
	}
}

// atLocked returns the gap that holds a key, -1 if none does.
func (g *Gaps) atLocked(key []byte) int {
	i := sort.Search(len(g.mu.list), func(i int) bool { return bytes.Compare(g.mu.list[i].lo, key) > 0 }) - 1
	if i >= 0 && bytes.Compare(key, g.mu.list[i].hi) < 0 {
		return i
	}
	return -1
}

// Skip returns the key at which a scan from key may begin. known is the result of Learned from before the scan opened its
// iterator.
func (g *Gaps) Skip(key []byte, known uint64) []byte {
	if !g.any.Load() {
		return key
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	i := g.atLocked(key)
	if i < 0 || g.mu.list[i].born > known {
		return key
	}
	g.mu.clock++
	g.mu.list[i].used = g.mu.clock
	return g.mu.list[i].hi
}

// Watch registers a scan from lo that is about to open its iterator. It returns nil if writers in flight take too long. Learn
// ends the watch.
func (g *Gaps) Watch(lo []byte) *Watch {
	w := &Watch{lo: bytes.Clone(lo)}
	g.mu.Lock()
	t := g.turn.Load()
	if g.writers[(t+1)&1].Load() != 0 {
		g.mu.Unlock()
		g.missed.Add(1)
		return nil
	}
	g.mu.watches = append(g.mu.watches, w)
	g.any.Store(true)
	g.turn.Store(t + 1)
	g.mu.Unlock()
	for start, spins := time.Now(), 0; g.writers[t&1].Load() != 0; runtime.Gosched() {
		if spins++; spins > gapSpins || time.Since(start) > gapWait {
			g.Learn(w, nil)
			g.missed.Add(1)
			return nil
		}
	}
	return w
}

// Learn records that the scan of w found no live key below hi. A nil hi only ends the watch.
func (g *Gaps) Learn(w *Watch, hi []byte) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.watches = slices.DeleteFunc(g.mu.watches, func(o *Watch) bool { return o == w })
	if w.lowest != nil && bytes.Compare(w.lowest, hi) < 0 {
		hi = w.lowest
	}
	if !w.lost && bytes.Compare(w.lo, hi) < 0 {
		g.addLocked(w.lo, bytes.Clone(hi))
	}
	g.any.Store(len(g.mu.list)+len(g.mu.watches) > 0)
}

func (g *Gaps) addLocked(lo, hi []byte) {
	list := g.mu.list
	from := sort.Search(len(list), func(i int) bool { return bytes.Compare(list[i].hi, lo) >= 0 })
	to := from
	for ; to < len(list) && bytes.Compare(list[to].lo, hi) <= 0; to++ { // it touches
		if bytes.Compare(list[to].lo, lo) < 0 {
			lo = list[to].lo
		}
		if bytes.Compare(list[to].hi, hi) > 0 {
			hi = list[to].hi
		}
	}
	g.mu.clock++
	g.mu.list = slices.Replace(list, from, to, gap{lo, hi, g.mu.clock, g.learned.Add(1)})
	if len(g.mu.list) > maxGaps {
		oldest := 0
		for i := range g.mu.list {
			if g.mu.list[i].used < g.mu.list[oldest].used {
				oldest = i
			}
		}
		g.mu.list = slices.Delete(g.mu.list, oldest, oldest+1)
	}
}

// Learned returns how many gaps have been learned so far. A scan reads it before it opens its iterator, and passes it to Skip.
func (g *Gaps) Learned() uint64 { return g.learned.Load() }

// Len returns the numbers of known gaps and of open watches.
func (g *Gaps) Len() (known, watches int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.mu.list), len(g.mu.watches)
}

// Heads tracks the ranges that are scanned repeatedly from the same start key, such as the head of a queue. After many deletions,
// a background goroutine scans those ranges to learn their gaps, so that the next client scan is fast.
type Heads struct {
	gaps  *Gaps
	state *lifecycle.State
	scan  func(lo, hi []byte) (stopped bool)

	deleted atomic.Int64 // keys deleted since the last background scan
	running atomic.Bool
	joined  sync.WaitGroup
	mu      struct {
		sync.Mutex
		of   [16]head
		hand int
	}
}

// NewHeads returns a Heads that learns gaps by calling scan. scan walks a bounded distance towards the first live key of
// [lo, hi), and reports whether it stopped before it found one.
func NewHeads(gaps *Gaps, state *lifecycle.State, scan func(lo, hi []byte) (stopped bool)) *Heads {
	return &Heads{gaps: gaps, state: state, scan: scan}
}

// Wait returns when the goroutine is not running.
func (h *Heads) Wait() { h.joined.Wait() }

type head struct {
	lo, hi []byte
	seen   int // times, at most headMost
}

const (
	// A start key counts as a head after headSeen scans.
	HeadSeen, headMost = 3, 8
	// HeadDeleted is after how many deletions the heads are looked at: a walk of a few milliseconds.
	HeadDeleted = 16 << 10
)

// Visit notes that a scan begins at lo.
func (h *Heads) Visit(lo, hi []byte) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for i := range h.mu.of {
		if x := &h.mu.of[i]; bytes.Equal(x.lo, lo) {
			if x.seen = min(x.seen+1, headMost); x.seen == HeadSeen || !bytes.Equal(x.hi, hi) {
				x.hi = bytes.Clone(hi)
			}
			return
		}
	}
	x := &h.mu.of[h.mu.hand]
	h.mu.hand = (h.mu.hand + 1) % len(h.mu.of)
	if x.seen--; x.seen <= 0 { // those that are scanned often stay
		x.lo, x.hi, x.seen = append(x.lo[:0:0], lo...), nil, 1
	}
}

func (h *Heads) list() (out []head) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, x := range h.mu.of {
		if x.hi != nil && x.seen >= HeadSeen {
			out = append(out, x)
		}
	}
	return out
}

// NoteDeleted counts deletions, and has the heads looked at after many.
func (h *Heads) NoteDeleted(n int) {
	if n == 0 || h.deleted.Add(int64(n)) < HeadDeleted || h.running.Load() {
		return
	}
	h.state.IfOpen(func() {
		if h.running.CompareAndSwap(false, true) {
			h.joined.Go(h.run)
		}
	})
}

func (h *Heads) run() {
	defer h.running.Store(false)
	for h.deleted.Load() >= HeadDeleted {
		n, missed := h.deleted.Swap(0), h.gaps.missed.Load()
		for _, x := range h.list() {
			for h.walk(x) {
			}
		}
		// A write in flight kept a walk from learning its gap. The next deletion triggers another attempt.
		if h.gaps.missed.Load() != missed && h.deleted.Add(n) == n {
			return
		}
	}
}

// walk scans part of the way to the first live key, and reports whether another walk would get further. It reports false while a
// write is stuck: walks learn nothing then, and would take CPU time from whatever the write waits for.
func (h *Heads) walk(x head) bool {
	if !h.state.IfOpen(func() {}) || h.state.Stopped() { // Close waits for this goroutine
		return false
	}
	from := h.gaps.Skip(x.lo, math.MaxUint64)
	return h.scan(x.lo, x.hi) && !bytes.Equal(h.gaps.Skip(x.lo, math.MaxUint64), from)
}
