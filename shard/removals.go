package shard

import (
	"sync"
	"time"

	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// removalLog records which keys a replica has recently deleted. A read-only transaction uses it to show that no row came and went
// between two reads of an absent key or a range (T9). The log may report a removal that did not happen, which costs the
// transaction another run, but it never misses one.
//
// A replica has a log only while transactions read absent keys or ranges from it.
type removalLog struct {
	mu    sync.Mutex
	floor uint64        // any key may have been removed up to this stamp
	spans feed.Removals // the removals above floor
	used  bool          // since the last check for idleness
}

const (
	// maxRemovals is the number of spans that a log tells apart. A single removal takes two: its own, and the one behind it.
	maxRemovals = 2048
	// maxRemovalKey is the number of bytes of a key that the log keeps.
	maxRemovalKey = 128
	// removalAge is how long a log outlives its last reader.
	removalAge = 10 * time.Second
)

func newRemovalLog() *removalLog {
	return &removalLog{spans: feed.NewRemovals(maxRemovals, maxRemovalKey)}
}

// announceRemovals tells readers which rows the replica's machine is about to remove. The caller owns the machine.
//
// It stores r.removed before it loads the log, and removedWithin does the reverse. So a new log either gets these removals
// here, or has them below its floor.
func (r *replica) announceRemovals() {
	removals, floor := r.machine.TakeRemovals()
	r.removed.Store(r.machine.Removed())
	if l := r.removals.Load(); l != nil {
		l.add(removals, floor)
	}
}

// removedWithin returns a stamp above which no row of a span was removed. The caller has already opened its view.
func (r *replica) removedWithin(span wire.Span) uint64 {
	if l := r.removals.Load(); l != nil {
		return l.highest(span)
	}
	l := newRemovalLog()
	l.mu.Lock()
	defer l.mu.Unlock()
	if r.removals.CompareAndSwap(nil, l) {
		r.dropWhenIdle(l)
	}
	l.floor = r.removed.Load()
	return l.floor
}

func (r *replica) dropWhenIdle(l *removalLog) {
	time.AfterFunc(removalAge, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.used {
			l.used = false
			r.dropWhenIdle(l)
		} else {
			r.removals.Store(nil)
		}
	})
}

func (l *removalLog) highest(span wire.Span) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.used = true
	return max(l.floor, l.spans.Highest(span.Start, span.End))
}

func (l *removalLog) add(removals []apply.Removal, floor uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.floor = max(l.floor, floor)
	for _, x := range removals {
		if x.End == nil {
			x.Span = wire.SpanOf(x.Start)
		}
		l.spans.Add(x.Start, x.End, x.Stamp)
	}
}
