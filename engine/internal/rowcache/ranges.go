package rowcache

import (
	"sync"
	"sync/atomic"
)

// KeptRanges is how many changed ranges the cache remembers. Comparing a key with more would cost as much as reading it from Pebble.
const KeptRanges = 256

// rangeLog lists the latest ranges that have changed as a whole, as by a range deletion or an ingestion.
//
// The cache has no order of keys. To drop the rows of a range at once, each deletion of a few keys would have to visit all cached rows,
// which takes milliseconds. So the rows stay, and each notes how far it has been compared with this log. Get compares it with the newer ranges,
// and drops it if one contains it. Get also drops a row that nobody has read during the last KeptRanges changes.
type rangeLog struct {
	mu    sync.Mutex // of writers
	state atomic.Pointer[rangeState]
}

// rangeState is immutable.
type rangeState struct {
	writers int         // changes in progress: no row is admitted while there are any
	count   uint64      // of all ranges so far
	last    [][2]string // [lo, hi) of keys
}

// begin adds the ranges of a change that is about to become visible.
func (l *rangeLog) begin(ranges [][2]string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.state.Load()
	last := append(s.last, ranges[max(len(ranges)-KeptRanges, 0):]...) // older states see only their own part
	l.state.Store(&rangeState{writers: s.writers + 1, count: s.count + uint64(len(ranges)), last: last[max(len(last)-KeptRanges, 0):]})
}

// end says that such a change is visible.
func (l *rangeLog) end() {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := *l.state.Load()
	s.writers--
	l.state.Store(&s)
}

// spares reports whether a key is known to lie in none of the ranges that follow the first count.
func (s *rangeState) spares(key []byte, count uint64) bool {
	since := s.count - count
	if since > uint64(len(s.last)) {
		return false
	}
	for _, r := range s.last[len(s.last)-int(since):] {
		if string(key) >= r[0] && string(key) < r[1] {
			return false
		}
	}
	return true
}
