// Package loadstats measures the load of one shard. A Meter turns counts of requests into rates. On a busy shard it also samples
// the requests, and from the sample tells which keys are the busiest and which key would divide the load into two halves. The
// package touches no replica, no disk and no clock. A sample that would have to wait for another one is left out.
//
// A Sampler collects for one Window at a time. Queries are answered from the last whole window, so that a response rests
// on the recent past and does not change from call to call.
package loadstats

import (
	"bytes"
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// SampleEvery is how many requests there are to one that is sampled, a power of two. Two looks at the clock cost about as
// much as a read from memory.
const SampleEvery = 32

const (
	// Window is how long requests are collected before queries are answered from them.
	Window = 10 * time.Second
	// windowSpans and windowBytes bound the reservoir of a window: spans, and bytes of their keys.
	windowSpans = 128
	windowBytes = 32 << 10
	// requestWeight is added to a request's bytes, so that small requests count by their number and large ones by their
	// size.
	requestWeight = 1 << 10
)

// Sampler collects samples of one busy shard's requests. It is safe for concurrent use.
type Sampler struct {
	writes atomic.Uint64 // offered to pickWrite

	mu struct {
		sync.Mutex
		rng       *rand.Rand
		cur, last *window
		verdict   *Split // on last; nil until somebody asks
	}
}

// New returns a sampler whose first window begins now.
func New(seed uint64, now time.Duration) *Sampler {
	s := &Sampler{}
	s.mu.rng = rand.New(rand.NewPCG(seed, uint64(now)))
	s.mu.cur = &window{began: now}
	return s
}

// turnLocked starts a new window once the current one is over. A window without requests counts as an empty one.
func (s *Sampler) turnLocked(now time.Duration) {
	cur := s.mu.cur
	d := now - cur.began
	if d < Window {
		return
	}
	old := s.mu.last
	if old == nil {
		old = &window{}
	}
	s.mu.verdict = nil
	s.mu.last = cur
	if d >= 2*Window { // there was no request for a whole window: the samples in cur are too old as well
		cur.reset(now - Window)
	}
	old.reset(now)
	s.mu.cur = old
}

// Read takes a read that was picked for the sample (Picked), and its whole encoded response.
func (s *Sampler) Read(op *wire.Op, response []byte, now time.Duration) {
	var resp wire.Response
	if _, err := wire.DecodeResponse(response, &resp); err != nil || resp.Code != wire.OK && resp.Code != wire.NotFound {
		return
	}
	lo, hi := op.Key, []byte(nil)
	if op.Code == wire.OpScan {
		if lo, hi = scanned(op, &resp); hi == nil {
			return
		}
	}
	s.offer(lo, hi, float64(len(response)+requestWeight), false, now)
}

// scanned returns the span of keys that a scan has read. A scan that stopped early has not touched its whole range.
func scanned(op *wire.Op, resp *wire.Response) (lo, hi []byte) {
	if resp.Flags&wire.FlagMore == 0 {
		return op.Key, op.Value
	}
	var row wire.Row
	resp.CutTrailer(op)
	rows, _ := resp.Page()
	for b := rows; len(b) > 0; {
		rest, err := wire.DecodeRow(b, &row)
		if err != nil {
			return nil, nil
		}
		b = rest
	}
	if row.Key == nil {
		return nil, nil
	}
	if op.Flags&wire.FlagReverse != 0 {
		return row.Key, op.Value
	}
	return op.Key, append(bytes.Clone(row.Key), 0)
}

// Write counts a write that the leader has queued, and samples one in SampleEvery.
func (s *Sampler) Write(op *wire.Op, size int, now time.Duration) {
	if !Picked(s.writes.Add(1)) {
		return
	}
	lo, hi := written(op)
	s.offer(lo, hi, float64(size+requestWeight), op.Code == wire.OpBatch || op.Code == wire.OpPrepare, now)
}

// written returns the key of a valid write, or the span of one that touches several.
func written(op *wire.Op) (lo, hi []byte) {
	switch op.Code {
	case wire.OpDeleteRange:
		return op.Key, op.Value
	case wire.OpBatch, wire.OpPrepare:
		lo, hi = op.Key, op.Key
		var step wire.Sub
		var open []byte // exclusive end of the highest range
		for b := op.Steps(); len(b) > 0; {
			rest, err := wire.DecodeSub(b, &step)
			if err != nil {
				return op.Key, nil
			}
			if bytes.Compare(step.Key, lo) < 0 {
				lo = step.Key
			}
			if bytes.Compare(step.Key, hi) > 0 {
				hi = step.Key
			}
			if step.Code == wire.OpDeleteRange && bytes.Compare(step.Value, open) > 0 {
				open = step.Value
			}
			b = rest
		}
		switch {
		case bytes.Compare(open, hi) > 0:
			return lo, open
		case bytes.Equal(lo, hi):
			return lo, nil
		}
		return lo, append(bytes.Clone(hi), 0)
	}
	return op.Key, nil
}

// offer adds a sampled request on the keys [lo, hi), or on the key lo alone if hi is nil.
func (s *Sampler) offer(lo, hi []byte, weight float64, batch bool, now time.Duration) {
	if !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()
	lo = wire.WithoutPlaceholder(lo)
	s.turnLocked(now)
	w := s.mu.cur
	w.requests++
	if hi == nil {
		w.keys.add(lo)
	}
	w.add(lo, hi, weight, batch, s.mu.rng)
}

// window holds the samples of one period of time.
type window struct {
	began    time.Duration
	requests uint64 // sampled
	keys     sketch

	reservoir
}

func (w *window) reset(now time.Duration) {
	w.began, w.requests = now, 0
	w.keys.reset()
	w.reservoir.reset()
}

// Picked reports whether the nth request is sampled. It picks one in SampleEvery without a pattern: a client that repeats
// a pattern of its own could otherwise have the same request sampled each time. The mix is the finaliser of splitmix64
// (Steele, Lea, Flood, "Fast Splittable Pseudorandom Number Generators", 2014).
func Picked(n uint64) bool {
	n *= 0x9e3779b97f4a7c15
	n = (n ^ n>>30) * 0xbf58476d1ce4e5b9
	n = (n ^ n>>27) * 0x94d049bb133111eb
	return (n^n>>31)&(SampleEvery-1) == 0
}

// HotKey is one of the busiest keys of a shard.
type HotKey struct {
	Key []byte // routing key
	// Share of the shard's requests, at most this; it may be too high by Error, never too low.
	Share, Error float64
}

// HotKeys returns up to n of the busiest keys of the last whole window, busiest first, and the number of samples in it.
func (s *Sampler) HotKeys(n int, now time.Duration) ([]HotKey, uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.turnLocked(now)
	w := s.mu.last
	if w == nil || w.requests == 0 {
		return nil, 0
	}
	top := slices.Clone(w.keys.counters)
	slices.SortFunc(top, func(a, b keyCount) int {
		return cmp.Or(cmp.Compare(b.count, a.count), bytes.Compare(a.key, b.key))
	})
	top = top[:min(n, len(top))]
	out := make([]HotKey, len(top))
	for i, c := range top {
		out[i] = HotKey{
			Key: bytes.Clone(c.key), Share: float64(c.count) / float64(w.requests),
			Error: float64(c.owed) / float64(w.requests),
		}
	}
	return out, w.requests
}
