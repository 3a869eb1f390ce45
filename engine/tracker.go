package engine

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
	"github.com/shardd/shardd/internal/wire"
)

// A WriteTracker knows which keys of a range were written since it began, so that an incremental backup reads only those. It is
// in memory, and belongs to the store and not to a shard: splits and merges write no rows, and a replica that comes or goes
// writes its whole range.
//
// INVARIANT(tracked): a row that differs between two views, both opened after TrackWrites returned, is in Written when that is
// called after the second was opened. Data changes in three places, Commit, commitAsync and exciseAndIngest, and each notes its
// keys before they are visible. TrackWrites waits for the writers that may have missed it.
//
// A writer only appends its keys to a list that all trackers share. When that has grown, a goroutine sorts it and folds it into
// the set of each tracker. A set that outgrows its share of the memory joins neighbours to wider spans, first where the store
// has the fewest bytes between them. So a busy range becomes one span, and single writes elsewhere stay single.
type WriteTracker struct {
	all      *trackers
	span     wire.Span
	recovery uint64   // see recoveryID
	written  spanList // ascending, none touches another; guarded by all.folding
	closed   atomic.Bool
}

const (
	// The sets of all trackers take this part of the block cache's size, 8 MiB by default.
	trackedShare = 32
	// The shared list is folded when it has this part of that, and given up for one span over all keys at four times as much.
	freshShare = 8
	// maxJoined is how many neighbours become one span. Each such group costs a look at the indexes of tables.
	maxJoined = 256
)

// trackers is the part of an engine that feeds its WriteTrackers. Without any, a commit pays two atomic additions.
type trackers struct {
	e       *Engine
	any     atomic.Bool
	turn    atomic.Uint32
	writers [2]atomic.Int64 // by turn
	running atomic.Bool     // the goroutine that folds
	joined  sync.WaitGroup

	// Lock order: starting, folding, mu.
	starting sync.Mutex
	folding  sync.Mutex
	mu       struct {
		sync.Mutex
		open  map[*WriteTracker]int // with the bytes of their sets
		fresh spanList              // in the order of writing
	}
}

func (ts *trackers) budget() int { return int(ts.e.opts.CacheBytes / trackedShare) }

// TrackWrites begins to track the routing keys of a span. It waits for the writes under way, and fails only with ctx's error.
// The caller closes the tracker.
func (ts *trackers) TrackWrites(ctx context.Context, span wire.Span) (*WriteTracker, error) {
	ts.starting.Lock()
	defer ts.starting.Unlock()
	t := &WriteTracker{all: ts, span: span, recovery: ts.recoveryID()}
	ts.folding.Lock()
	ts.foldLocked() // earlier writes are not the new tracker's
	ts.mu.Lock()
	if ts.mu.open == nil {
		ts.mu.open = make(map[*WriteTracker]int)
	}
	ts.mu.open[t] = 0
	ts.any.Store(true)
	ts.mu.Unlock()
	ts.folding.Unlock()
	for range ts.writers { // both turns: an earlier call may have given up
		for old := (ts.turn.Add(1) - 1) & 1; ts.writers[old].Load() != 0; time.Sleep(100 * time.Microsecond) {
			if err := ctx.Err(); err != nil {
				t.Close()
				return nil, err
			}
		}
	}
	return t, nil
}

// recoveryID changes with each recovery of lost quorums.
func (ts *trackers) recoveryID() uint64 {
	if id, _ := ts.e.Ident(); id.Recovery != nil {
		return id.Recovery.ID
	}
	return 0
}

// TrackedBytes returns the memory that trackers take.
func (ts *trackers) TrackedBytes() int {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	n := len(ts.mu.fresh)
	for _, size := range ts.mu.open {
		n += size
	}
	return n
}

// Written returns the parts of a span that may have been written. ok is false if the tracker cannot tell: it is closed, it does
// not cover the span, or lost quorums were recovered, which takes rows from the cluster that this store has never had.
func (t *WriteTracker) Written(span wire.Span) (written wire.Spans, ok bool) {
	t.all.folding.Lock()
	defer t.all.folding.Unlock()
	t.all.foldLocked()
	if t.closed.Load() || !(wire.Spans{t.span}).Covers(span) || t.recovery != t.all.recoveryID() {
		return nil, false
	}
	for rest := t.written; len(rest) > 0; {
		var s wire.Span
		if s, rest = rest.next(); bytes.Compare(s.Start, span.End) >= 0 {
			break
		} else if s, ok := s.Within(span.Start, span.End); ok {
			written = append(written, s) // a set is replaced, never changed
		}
	}
	return written, true
}

// Close ends the tracker. It may be called again, and after the engine was closed.
func (t *WriteTracker) Close() {
	ts := t.all
	ts.mu.Lock()
	defer ts.mu.Unlock()
	t.closed.Store(true)
	if delete(ts.mu.open, t); len(ts.mu.open) == 0 {
		ts.any.Store(false)
		ts.mu.fresh = nil
	}
}

// enter counts a writer in. end is called with the result once its write is visible.
func (ts *trackers) enter() (turn uint32) {
	turn = ts.turn.Load() & 1
	ts.writers[turn].Add(1)
	return turn
}

func (ts *trackers) end(turn uint32) { ts.writers[turn].Add(-1) }

// begin is enter for a batch.
func (ts *trackers) begin(b *pebble.Batch) (turn uint32) {
	if turn = ts.enter(); !ts.any.Load() {
		return turn
	}
	ts.mu.Lock()
	for r := b.Reader(); ; {
		kind, key, end, ok, err := r.Next()
		if !ok || err != nil {
			break // the commit will say what is wrong with it
		}
		if kind == pebble.InternalKeyKindRangeDelete && string(end) > string([]byte{layout.DataStart}) {
			ts.mu.fresh = ts.mu.fresh.add(wire.Span{Start: key, End: end})
		} else if layout.IsDataKey(key) {
			ts.mu.fresh = ts.mu.fresh.addKey(key)
		}
	}
	ts.notedAndUnlock()
	return turn
}

// beginSpan is enter for a write that replaces a range.
func (ts *trackers) beginSpan(span pebble.KeyRange) (turn uint32) {
	if turn = ts.enter(); ts.any.Load() {
		ts.mu.Lock()
		ts.mu.fresh = ts.mu.fresh.add(wire.Span(span))
		ts.notedAndUnlock()
	}
	return turn
}

// notedAndUnlock has the shared list folded if it is long. Writers never wait for that.
func (ts *trackers) notedAndUnlock() {
	size, limit := len(ts.mu.fresh), ts.budget()/freshShare
	if size > 4*limit {
		ts.mu.fresh = spanList(nil).add(allData())
	}
	ts.mu.Unlock()
	if size < limit || ts.running.Load() {
		return
	}
	ts.e.state.IfOpen(func() {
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

// foldLocked empties the shared list into the sets.
func (ts *trackers) foldLocked() {
	ts.mu.Lock()
	fresh, open := ts.mu.fresh, slices.Collect(maps.Keys(ts.mu.open))
	ts.mu.fresh = nil
	ts.mu.Unlock()
	if len(fresh) == 0 {
		return
	}
	order := fresh.sorted()
	for _, t := range open {
		t.written = t.written.union(fresh, order, t.span)
		for len(t.written) > ts.budget()/len(open) && ts.coarsen(&t.written) {
		}
		ts.mu.Lock()
		if !t.closed.Load() {
			ts.mu.open[t] = len(t.written)
		}
		ts.mu.Unlock()
	}
}

// coarsen about halves a set, and reports whether it could.
func (ts *trackers) coarsen(set *spanList) bool {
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

// storedIn is ApproxBytes for a caller that may meet Close.
func (ts *trackers) storedIn(s wire.Span) (bytes uint64) {
	ts.e.state.IfOpen(func() {
		if !ts.e.state.PebbleDead() {
			bytes = ts.e.ApproxBytes(s.Start, s.End)
		}
	})
	return bytes
}

// spanList is spans without pointers, so that the collector need not look at them:
//
//	u16 length of the start | u16 length of the end, 0 for one key | the start | the end, or a zero byte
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

// next returns the first span, and the others.
func (l spanList) next() (wire.Span, spanList) {
	n, m, b := int(binary.LittleEndian.Uint16(l)), int(binary.LittleEndian.Uint16(l[2:])), l[spanHeaderLen:]
	if m == 0 {
		return wire.Span{Start: b[:n:n], End: b[: n+1 : n+1]}, b[n+1:]
	}
	return wire.Span{Start: b[:n:n], End: b[n : n+m : n+m]}, b[n+m:]
}

// sorted returns the offsets of the spans, in the order of their starts.
func (l spanList) sorted() (offsets []int) {
	for rest := l; len(rest) > 0; _, rest = rest.next() {
		offsets = append(offsets, len(l)-len(rest))
	}
	slices.SortFunc(offsets, func(a, b int) int { return bytes.Compare(l[a:].start(), l[b:].start()) })
	return offsets
}

// union returns a set with the keys of this one, and those of a list that lie within a span.
func (l spanList) union(other spanList, order []int, within wire.Span) spanList {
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
		if len(order) == 0 || len(l) > 0 && bytes.Compare(l.start(), other[order[0]:].start()) <= 0 {
			s, l = l.next()
			take(s)
			continue
		}
		s, _ = other[order[0]:].next()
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
