// Package tracker records which keys were written since a point in time, so that an incremental backup reads only those keys.
// The record is in memory and has a bounded size. It may include keys that were not written, but it never misses a write.
//
// A writer only appends its keys to a list that all trackers share. When the list has grown, a goroutine sorts it and folds it
// into the spans of each tracker. A tracker that outgrows its share of the memory joins neighbouring spans, first where the store
// has the fewest bytes between them. So a busy range becomes one span, and single writes elsewhere stay single.
package tracker

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A WriteTracker knows which keys of a span were written since it began. It belongs to the store and not to a shard: splits and
// merges write no rows, and adding or removing a replica writes its whole range.
//
// INVARIANT(tracked): take two views that were both opened after Track returned. If a row differs between them, then Written
// includes the row once the second view is open. Data changes only by commits and ingestions, which register their keys before
// the keys become visible. Track waits for the writers that may have missed the new tracker.
// TestATrackerWaitsForWritersThatHaveMissedIt tests the wait, and TestATrackerMissesNoWrite in package engine tests the commits.
type WriteTracker struct {
	set      *Set
	span     wire.Span
	recovery uint64   // Set.RecoveryID when the tracker began
	written  spanList // ascending, and no span touches another; guarded by set.folding
	closed   atomic.Bool
}

const (
	// The shared list is folded at 1/freshShare of the budget. At four times that size it is replaced by one span over all keys.
	freshShare = 8
	// maxJoined is the most spans that are joined into one. Each such group costs a lookup in the indexes of the tables.
	maxJoined = 256
	// chunkBytes ends a part of the shared list, so that no writer has to wait while a long list is copied.
	chunkBytes = 1 << 20
)

// Set holds the WriteTrackers of a store. Fill in the exported fields before use. While no tracker is open, a commit costs two
// atomic additions.
type Set struct {
	Budget      func() int // bytes for all trackers together; it may change
	State       *lifecycle.State
	RecoveryID  func() uint64              // changes with each recovery of lost quorums
	ApproxBytes func(lo, hi []byte) uint64 // estimates the stored bytes of a range

	active  atomic.Bool // a tracker is open
	epoch   atomic.Uint32
	writers [2]atomic.Int64 // in flight, by the parity of the epoch in which they began
	running atomic.Bool     // the goroutine that folds is running
	joined  sync.WaitGroup

	// Lock order: starting, folding, mu.
	starting sync.Mutex
	folding  sync.Mutex
	mu       struct {
		sync.Mutex
		open map[*WriteTracker]int // with the bytes of their spans
		// The shared list is earlier and then fresh, in the order of writing. Bytes in them never change.
		earlier      []spanList
		earlierBytes int
		fresh        spanList
	}
}

// Wait waits for the goroutine that folds. Call it after the engine has been marked as closed.
func (ts *Set) Wait() { ts.joined.Wait() }

// Track begins to track the routing keys of a span. It waits for the writes in flight, and fails only with the error of ctx.
func (ts *Set) Track(ctx context.Context, span wire.Span) (*WriteTracker, error) {
	ts.starting.Lock()
	defer ts.starting.Unlock()
	t := &WriteTracker{set: ts, span: span, recovery: ts.RecoveryID()}
	ts.folding.Lock()
	ts.foldLocked() // the new tracker must not see earlier writes
	ts.mu.Lock()
	if ts.mu.open == nil {
		ts.mu.open = make(map[*WriteTracker]int)
	}
	ts.mu.open[t] = 0
	ts.active.Store(true)
	ts.mu.Unlock()
	ts.folding.Unlock()
	for range ts.writers { // wait for both epochs, because an earlier call may have given up
		for old := (ts.epoch.Add(1) - 1) & 1; ts.writers[old].Load() != 0; time.Sleep(100 * time.Microsecond) {
			if err := ctx.Err(); err != nil {
				t.Close()
				return nil, err
			}
		}
	}
	return t, nil
}

// Bytes returns the memory that the trackers use.
func (ts *Set) Bytes() int {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	n := ts.mu.earlierBytes + len(ts.mu.fresh)
	for _, size := range ts.mu.open {
		n += size
	}
	return n
}

// Written returns the parts of a span that may have been written. ok is false if the tracker cannot tell, because it is closed,
// it does not cover the span, or lost quorums were recovered. A recovery may remove rows that this store has never had.
func (t *WriteTracker) Written(span wire.Span) (written wire.Spans, ok bool) {
	ts := t.set
	ts.folding.Lock()
	defer ts.folding.Unlock()
	if len(t.written) <= chunkBytes { // a backup asks for each shard, and each fold copies the whole list
		ts.foldLocked()
	}
	ts.mu.Lock()
	unfolded := append(slices.Clone(ts.mu.earlier), ts.mu.fresh)
	ts.mu.Unlock()
	if t.closed.Load() || !(wire.Spans{t.span}).Covers(span) || t.recovery != ts.RecoveryID() {
		return nil, false
	}
	take := func(s wire.Span) {
		if s, ok := s.Within(span.Start, span.End); ok {
			written = append(written, s) // safe to share: a list is replaced, never changed
		}
	}
	var s wire.Span
	for rest := t.written; len(rest) > 0 && bytes.Compare(rest.start(), span.End) < 0; take(s) {
		s, rest = rest.next()
	}
	for _, rest := range unfolded {
		for ; len(rest) > 0; take(s) {
			s, rest = rest.next()
		}
	}
	return wire.Union(written), true
}

// Close ends the tracker. It may be called more than once, and after the engine was closed.
func (t *WriteTracker) Close() {
	ts := t.set
	ts.mu.Lock()
	defer ts.mu.Unlock()
	t.closed.Store(true)
	if delete(ts.mu.open, t); len(ts.mu.open) == 0 {
		ts.active.Store(false)
		ts.takeSharedLocked()
	}
}

// takeSharedLocked empties the shared list, and returns its parts. The caller holds mu.
func (ts *Set) takeSharedLocked() []spanList {
	parts := append(ts.mu.earlier, ts.mu.fresh)
	ts.mu.earlier, ts.mu.earlierBytes, ts.mu.fresh = nil, 0, nil
	return parts
}

func (ts *Set) enter() (epoch uint32) {
	epoch = ts.epoch.Load() & 1
	ts.writers[epoch].Add(1)
	return epoch
}

// End must be called with the result of Begin or BeginSpan, once the write is visible.
func (ts *Set) End(epoch uint32) { ts.writers[epoch].Add(-1) }

// Begin registers the keys of a batch that is about to be committed.
func (ts *Set) Begin(b *pebble.Batch) (epoch uint32) {
	if epoch = ts.enter(); !ts.active.Load() {
		return epoch
	}
	ts.mu.Lock()
	for r := b.Reader(); ; {
		kind, key, end, ok, err := r.Next()
		if !ok || err != nil {
			break // the commit reports a malformed batch
		}
		if kind == pebble.InternalKeyKindRangeDelete && string(end) > string([]byte{layout.DataStart}) {
			ts.mu.fresh = ts.mu.fresh.add(wire.Span{Start: key, End: end})
		} else if layout.IsDataKey(key) {
			ts.mu.fresh = ts.mu.fresh.addKey(key)
		}
	}
	ts.unlockAndFold()
	return epoch
}

// BeginSpan registers a range that is about to be replaced.
func (ts *Set) BeginSpan(span pebble.KeyRange) (epoch uint32) {
	if epoch = ts.enter(); ts.active.Load() {
		ts.mu.Lock()
		ts.mu.fresh = ts.mu.fresh.add(wire.Span(span))
		ts.unlockAndFold()
	}
	return epoch
}

// unlockAndFold releases mu, and starts folding the shared list if the list is long. Writers never wait for the folding.
func (ts *Set) unlockAndFold() {
	size, limit := ts.mu.earlierBytes+len(ts.mu.fresh), ts.Budget()/freshShare
	if size > 4*limit {
		ts.takeSharedLocked()
		ts.mu.fresh = spanList(nil).add(allData())
	} else if len(ts.mu.fresh) >= chunkBytes {
		ts.mu.earlier, ts.mu.earlierBytes, ts.mu.fresh = append(ts.mu.earlier, ts.mu.fresh), size, nil
	}
	ts.mu.Unlock()
	if size < limit || ts.running.Load() {
		return
	}
	ts.State.IfOpen(func() {
		if !ts.running.CompareAndSwap(false, true) {
			return
		}
		ts.joined.Go(func() {
			defer ts.running.Store(false)
			ts.folding.Lock()
			defer ts.folding.Unlock()
			ts.foldLocked()
		})
	})
}

// foldLocked empties the shared list into the trackers. The caller holds folding.
func (ts *Set) foldLocked() {
	ts.mu.Lock()
	parts, open := ts.takeSharedLocked(), slices.Collect(maps.Keys(ts.mu.open))
	ts.mu.Unlock()
	fresh := slices.Concat(parts...)
	if len(fresh) == 0 {
		return
	}
	order := fresh.sorted()
	for _, t := range open {
		t.written = t.written.union(fresh, order, t.span)
		for len(t.written) > ts.Budget()/len(open) && ts.coarsen(&t.written) {
		}
		ts.mu.Lock()
		if !t.closed.Load() {
			ts.mu.open[t] = len(t.written)
		}
		ts.mu.Unlock()
	}
}

// coarsen shrinks a list to about half its size, and reports whether it could.
func (ts *Set) coarsen(set *spanList) bool {
	type group struct {
		spans spanList
		hull  wire.Span
		cost  uint64
		join  bool
	}
	count := 0
	for rest := *set; len(rest) > 0; count++ {
		_, rest = rest.next()
	}
	var groups []*group
	for rest, size := *set, min(max(count/64, 2), maxJoined); len(rest) > 0; {
		g := &group{spans: rest}
		g.hull, rest = rest.next()
		n := 1
		for ; n < size && len(rest) > 0; n++ {
			var s wire.Span
			s, rest = rest.next()
			g.hull.End = s.End
		}
		g.spans, g.cost = g.spans[:len(g.spans)-len(rest)], ts.storedIn(g.hull)
		if n == 1 {
			g.cost = math.MaxUint64 // there is nothing to gain
		}
		groups = append(groups, g)
	}
	cheapest := slices.SortedStableFunc(slices.Values(groups), func(a, b *group) int { return cmp.Compare(a.cost, b.cost) })
	for _, g := range cheapest[:(len(groups)+1)/2] {
		g.join = true
	}
	out := make(spanList, 0, len(*set)/2)
	for _, g := range groups {
		if g.join {
			out = out.add(g.hull)
		} else {
			out = append(out, g.spans...)
		}
	}
	*set = out
	return count > 1
}

// storedIn is ApproxBytes for a caller that may race with the engine's Close.
func (ts *Set) storedIn(s wire.Span) (n uint64) {
	ts.State.IfOpen(func() {
		if !ts.State.PebbleDead() {
			n = ts.ApproxBytes(s.Start, s.End)
		}
	})
	return n
}

// spanList is a list of spans without pointers, so that the garbage collector need not scan it. Each span is encoded as:
//
//	u16 length of the start | u16 length of the end, or 0 for a single key | the start | the end, or a zero byte
type spanList []byte

const spanHeaderLen = 4

func allData() wire.Span {
	return wire.Span{Start: []byte{layout.DataStart}, End: []byte{layout.DataEnd}}
}

func (l spanList) addKey(key []byte) spanList {
	if len(key) > math.MaxUint16 {
		return l.add(allData())
	}
	return append(append(append(l, byte(len(key)), byte(len(key)>>8), 0, 0), key...), 0)
}

func (l spanList) add(s wire.Span) spanList {
	switch n := len(s.Start); {
	case len(s.End) == n+1 && s.End[n] == 0 && bytes.Equal(s.End[:n], s.Start):
		return l.addKey(s.Start)
	case max(n, len(s.End)) > math.MaxUint16:
		s = allData()
	}
	l = binary.LittleEndian.AppendUint16(binary.LittleEndian.AppendUint16(l, uint16(len(s.Start))), uint16(len(s.End)))
	return append(append(l, s.Start...), s.End...)
}

func (l spanList) start() []byte { return l[spanHeaderLen:][:binary.LittleEndian.Uint16(l)] }

// next returns the first span and the rest of the list.
func (l spanList) next() (wire.Span, spanList) {
	n, m, b := int(binary.LittleEndian.Uint16(l)), int(binary.LittleEndian.Uint16(l[2:])), l[spanHeaderLen:]
	if m == 0 {
		return wire.Span{Start: b[:n:n], End: b[: n+1 : n+1]}, b[n+1:]
	}
	return wire.Span{Start: b[:n:n], End: b[n : n+m : n+m]}, b[n+m:]
}

// place is where a span lies in a list. head has the first bytes in which the starts of the list differ, and decides most comparisons.
type place struct {
	head   uint64
	offset int
}

// sorted returns the places of the spans of a list that is not empty, in the order of their starts.
func (l spanList) sorted() []place {
	shared, count := l.start(), 0
	for rest := l; len(rest) > 0; _, rest = rest.next() {
		shared, count = shared[:base.CommonPrefix(shared, rest.start())], count+1
	}
	places := make([]place, 0, count)
	for rest := l; len(rest) > 0; _, rest = rest.next() {
		var head [8]byte
		copy(head[:], rest.start()[len(shared):])
		places = append(places, place{binary.BigEndian.Uint64(head[:]), len(l) - len(rest)})
	}
	slices.SortFunc(places, func(a, b place) int {
		if a.head != b.head {
			return cmp.Compare(a.head, b.head)
		}
		return bytes.Compare(l[a.offset:].start(), l[b.offset:].start())
	})
	return places
}

// union merges the sorted list l with the parts of other that lie in the span within. order is the result of other.sorted.
func (l spanList) union(other spanList, order []place, within wire.Span) spanList {
	out := make(spanList, 0, len(l)+len(other))
	var last wire.Span // not in out yet
	take := func(s wire.Span) {
		switch {
		case last.End == nil:
			last = s
		case bytes.Compare(last.End, s.Start) < 0:
			out, last = out.add(last), s
		case bytes.Compare(last.End, s.End) < 0:
			last.End = s.End
		}
	}
	for len(l) > 0 || len(order) > 0 {
		var s wire.Span
		if len(order) == 0 || len(l) > 0 && bytes.Compare(l.start(), other[order[0].offset:].start()) <= 0 {
			s, l = l.next()
			take(s)
			continue
		}
		s, _ = other[order[0].offset:].next()
		if s, ok := s.Within(within.Start, within.End); ok {
			take(s)
		}
		order = order[1:]
	}
	if last.End != nil {
		out = out.add(last)
	}
	return out
}
