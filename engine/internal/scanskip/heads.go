package scanskip

import (
	"bytes"
	"math"
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

// Heads tracks the ranges that are scanned repeatedly from the same start key, such as the head of a queue. After many deletions,
// a background goroutine scans those ranges to learn their gaps, so that the next client scan is fast.
type Heads struct {
	gaps  *Gaps
	state *lifecycle.State
	scan  func(lo, hi []byte) (cut bool)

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
func NewHeads(gaps *Gaps, state *lifecycle.State, scan func(lo, hi []byte) (cut bool)) *Heads {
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
