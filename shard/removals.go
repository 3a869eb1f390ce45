package shard

import (
	"bytes"
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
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
	floor uint64          // any key may have been removed up to this stamp
	list  []apply.Removal // the removals above floor, or spans that cover them; the most recent come last
	used  bool            // since the last check for idleness
}

const (
	// A log that has maxRemovals entries replaces the older half of them by removalSummary wider spans.
	maxRemovals    = 512
	removalSummary = 32
	// maxRemovalKey is the number of bytes of a key that the log keeps.
	maxRemovalKey = 128
	// removalAge is how long a log keeps old removals apart, and how long it outlives its last reader.
	removalAge = 10 * time.Second
)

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
	l := &removalLog{}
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
	stamp := l.floor
	for i := len(l.list) - 1; i >= 0; i-- {
		if x := &l.list[i]; x.Stamp > stamp && string(x.Start) < string(span.End) && string(span.Start) < string(x.End) {
			stamp = x.Stamp
		}
	}
	return stamp
}

func (l *removalLog) add(removals []apply.Removal, floor uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.floor = max(l.floor, floor)
	for _, x := range removals {
		if len(l.list) == maxRemovals {
			l.summarize()
		}
		if x.End == nil {
			x.Span = wire.SpanOf(x.Start)
		}
		if len(x.End) > maxRemovalKey {
			x.End = base.PrefixEnd(x.End[:maxRemovalKey]) // not nil: no routing key begins with 0xff
		}
		x.Start, x.End = bytes.Clone(x.Start[:min(len(x.Start), maxRemovalKey)]), bytes.Clone(x.End)
		l.list = append(l.list, x)
	}
}

// summarize replaces the older half of the list by a few spans that cover it. It leaves open the gaps whose two sides have the
// shortest common prefix, so that deletes under one prefix do not affect the readers of another.
func (l *removalLog) summarize() {
	old, recent := l.list[:len(l.list)/2], l.list[len(l.list)/2:]
	slices.SortFunc(old, func(a, b apply.Removal) int { return bytes.Compare(a.Start, b.Start) })
	var spans []apply.Removal // disjoint
	for _, x := range old {
		switch last := len(spans) - 1; {
		case x.Stamp+uint64(removalAge/time.Second)*wire.StampSecond < recent[0].Stamp:
			l.floor = max(l.floor, x.Stamp)
		case last >= 0 && string(x.Start) <= string(spans[last].End):
			extend(&spans[last], x)
		default:
			spans = append(spans, x)
		}
	}
	type gap struct{ before, commonPrefix int } // before is an index of spans
	var gaps []gap
	for i := 1; i < len(spans); i++ {
		gaps = append(gaps, gap{i, base.CommonPrefix(spans[i-1].End, spans[i].Start)})
	}
	slices.SortFunc(gaps, func(a, b gap) int { return cmp.Compare(a.commonPrefix, b.commonPrefix) })
	open := make([]bool, len(spans))
	for _, g := range gaps[:min(len(gaps), removalSummary-1)] {
		open[g.before] = true
	}
	list := old[:0]
	for i, x := range spans {
		if i == 0 || open[i] {
			list = append(list, x)
		} else {
			extend(&list[len(list)-1], x)
		}
	}
	l.list = append(list, recent...)
}

// extend makes x cover next, which does not start below x.
func extend(x *apply.Removal, next apply.Removal) {
	if x.Stamp = max(x.Stamp, next.Stamp); string(next.End) > string(x.End) {
		x.End = next.End
	}
}
