package loadstats

import (
	"bytes"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

// Where to split a busy shard. The start of each sampled span is a candidate key. Spans that end at or before the key will
// be work for the left half, spans that start at or behind it work for the right half, and spans that reach across it work
// for both. The best key is the one that leaves the busier half the least work. It is good enough if that half has at most
// maxSide of the load. CockroachDB's load-based splitter rests on the same idea. It counts the three kinds for a few
// candidates while requests come in; here every candidate is judged once, from the reservoir.
//
// A batch that the key would cut costs each half more than it costs the whole shard now, because it becomes a two-phase commit.
//
// Some loads cannot be divided. If one key alone has hotShare of the load, the halves would be split again and again, and
// all load would always be on one side: that key is named instead. With long scans every request reaches across every key.

const (
	// maxSide is the most of the load that the busier half may have. A half of three quarters is still relief; the
	// next split divides it again.
	maxSide = 0.75
	// hotShare is from which share of the load on a single key counts as hot.
	hotShare = 0.5
	// minSpans is the fewest samples that say anything. With twenty, a half that seems to have half of the load has
	// between 28 and 72 % of it, in 19 of 20 cases.
	minSpans = 20
	// cutCost is the work that a cut batch adds to each half, in requests: a Resolve, a Forget, and their coordination.
	cutCost = 3
)

// Split says where a busy shard could be split to divide its load.
type Split struct {
	// Key is where to split, a routing key strictly inside the shard; nil if no key divides the load.
	Key []byte
	// Left, Right and Across are the shares of the load that end before the key, start behind it and reach across it.
	Left, Right, Across float64
	// HotKey carries HotShare of the load, at least half; nil if there is none. Then Key is nil.
	HotKey   []byte
	HotShare float64
	// Samples is the number of requests that it rests on.
	Samples int
}

// Divide judges the last whole window. The key that it returns is never inside one of the groups of keys, and never
// inside a keyspace: each of its writes would then need a two-phase commit, and its head row would stay as busy as before.
func (s *Sampler) Divide(d *base.Descriptor, groups []engine.KeyGroup, now time.Duration) Split {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.turnLocked(now)
	if s.mu.last == nil {
		return Split{}
	}
	if len(groups) > 0 { // rarely asked, and for one key
		return s.mu.last.divide(d, groups)
	}
	if s.mu.verdict == nil {
		v := s.mu.last.divide(d, nil)
		s.mu.verdict = &v
	}
	v := *s.mu.verdict
	if v.Key != nil && !inside(v.Key, d) { // the range has changed since
		v = Split{Samples: v.Samples}
	}
	return v
}

func inside(key []byte, d *base.Descriptor) bool {
	return bytes.Compare(key, d.Start) > 0 && bytes.Compare(key, d.End) < 0
}

// divide finds the key that divides the sampled load best.
func (w *window) divide(d *base.Descriptor, groups []engine.KeyGroup) Split {
	out := Split{Samples: len(w.spans)}
	if len(w.spans) < minSpans {
		return out
	}
	spans := slices.Clone(w.spans)
	slices.SortFunc(spans, func(a, b span) int { return bytes.Compare(a.lo, b.lo) })
	var total float64
	loads := make([]float64, len(spans))
	for i := range spans {
		loads[i] = w.estimate(&spans[i])
		total += loads[i]
	}
	if key, share := hottest(spans, loads, total); share >= hotShare {
		out.HotKey, out.HotShare = bytes.Clone(key), share
		return out
	}
	best := maxSide
	var last []byte
	for i := range spans {
		key, ok := engine.GroupStart(spans[i].lo, groups)
		if keyspace := base.KeyspaceOf(key); keyspace != nil {
			key = keyspace
		}
		if !ok || !inside(key, d) || bytes.Equal(key, last) {
			continue
		}
		last = key
		var left, right, cut, cutSpans float64
		for k := range spans {
			switch sp := &spans[k]; {
			case bytes.Compare(sp.lo, key) >= 0:
				right += loads[k]
			case sp.hi == nil || bytes.Compare(sp.hi, key) <= 0:
				left += loads[k]
			case sp.batch:
				cut += loads[k]
				cutSpans++
			}
		}
		left, right = left/total, right/total
		across := max(0, 1-left-right)
		// One standard error is added, or the shard would be split as soon as one window happens to have few of them.
		cut *= 1 + 1/math.Sqrt(max(cutSpans, 1))
		if side := max(left, right) + across + cutCost*cut/total; side <= best {
			best = side
			out.Key, out.Left, out.Right, out.Across = key, left, right, across
		}
	}
	out.Key = bytes.Clone(out.Key)
	return out
}

// hottest returns the key with the most load on it alone, of spans sorted by their start.
func hottest(spans []span, loads []float64, total float64) (key []byte, share float64) {
	var at []byte
	var sum float64
	for i := range spans {
		if spans[i].hi != nil {
			continue
		}
		if !bytes.Equal(spans[i].lo, at) {
			at, sum = spans[i].lo, 0
		}
		if sum += loads[i]; sum/total > share {
			key, share = at, sum/total
		}
	}
	return key, share
}
